//! `srun`: runs a step in the current job, in the one that `--jobid` names, or in a new one.

use std::net::IpAddr;

use futures_util::{StreamExt, TryStreamExt, stream};
use mete_batch::submit::export::{self, Environment};
use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::output::{note, out};
use mete_cli::sessions::terminal::Raw;
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::OnceCell;

use super::allocation::Allocation;
use super::job_nodes::JobNodes;
use super::{usage, version};
use crate::mpi;
use crate::options::{self, Options};
use crate::step::{Link, Settings, Step, local_node};
use crate::table::Command;

/// Slurm's exit code for a mistake in an option.
const BAD_OPTION: u8 = 255;

const MAX_CONCURRENT_CONNECTS: usize = 32;

/// The options that a new job has already satisfied, and that must not narrow its step.
const JOB_OPTIONS: [&str; 11] = [
    "nodes",
    "nodelist",
    "exclusive",
    "time",
    "mem",
    "mem-per-cpu",
    "mem-per-gpu",
    "gres",
    "gpus",
    "gpus-per-node",
    "cpus-per-gpu",
];

/// Parses the arguments of `srun` or `salloc`. The inner `Err` is an exit code to return at once.
pub(super) fn parse(
    command: Command,
    words: &[String],
    environment: &Environment,
) -> Outcome<Result<(Options, Vec<String>), u8>> {
    let name = if command == Command::Srun {
        "srun"
    } else {
        "salloc"
    };
    let (options, operands) = match Options::parse(command, words, environment) {
        Ok(parsed) => parsed,
        Err(error) => {
            note(&format!("{name}: error: {error}"));
            return Ok(Err(BAD_OPTION));
        }
    };
    if options.has("version") {
        return version().map(Err);
    }
    if options.has("help") || options.has("usage") {
        return out(&options::help(command)).map(|()| Err(0));
    }
    if options.get("mpi") == Some("list") {
        return out(mpi::LIST).map(|()| Err(0));
    }
    let shown = options.names().filter(|_| options.has("verbose"));
    let shown = shown.map(|it| format!("{it:20}: {}", options.get(it).unwrap_or_default()));
    for line in shown
        .chain(options.notes())
        .filter(|_| !options.has("quiet"))
    {
        note(&format!("{name}: {line}"));
    }
    Ok(Ok((options, operands)))
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    let mut environment = export::environment();
    let (options, command) = match parse(Command::Srun, words, &environment)? {
        Ok(parsed) => parsed,
        Err(code) => return Ok(code),
    };
    let mut settings = Settings::new(options.clone(), command.clone()).map_err(usage)?;
    if options.has("pty") && !settings.has_terminal() {
        note("srun: error: Not using a pseudo-terminal, disregarding --pty option");
    }
    let client = Client::new(globals)?;
    let current = environment
        .get("SLURM_JOB_ID")
        .or(environment.get("SLURM_JOBID"))
        .cloned();
    let Some(id) = options
        .get("jobid")
        .or(current.as_deref())
        .filter(|id| !id.is_empty())
    else {
        let mut allocation = Box::pin(Allocation::new(
            &client,
            "srun",
            &options,
            &environment,
            &command,
        ))
        .await?;
        environment.extend(allocation.variables().await?);
        // Slurm sets these only in the jobs of sbatch and salloc.
        environment.retain(|name, _| {
            !matches!(name.as_str(), "SLURM_MEM_PER_NODE" | "SLURM_NODE_ALIASES")
        });
        let id = allocation.nodes.id.clone();
        let job = Job {
            client: &client,
            id: &id,
            local: None,
            nodes: OnceCell::new(),
        };
        let step = async {
            let settings = settings_in_job(words, &environment, &JOB_OPTIONS)?;
            job.run(settings, environment, job.connect(0).await?).await
        };
        let mut step = Box::pin(step);
        let outcome = tokio::select! {
            outcome = &mut step => outcome,
            () = allocation.hold() => step.await,
        };
        Box::pin(allocation.release(*outcome.as_ref().unwrap_or(&exit::FAILED))).await;
        return outcome;
    };
    let is_current = current.as_deref() == Some(id);
    let local = local_node(&environment).filter(|_| is_current);
    let job = Job {
        client: &client,
        id,
        local,
        nodes: OnceCell::new(),
    };
    let mut first = job.connect(0).await?;
    if local.is_none() {
        let mut variables = first.job_variables().await.map_err(usage)?;
        if is_current {
            // The user may have changed or removed the others on purpose.
            variables.retain(|name, _| name.starts_with("METE_") || name.starts_with("SLURM_JOB"));
        } else {
            settings = settings_in_job(words, &without_layout(&environment), &[])?;
        }
        environment.extend(variables);
    }
    Box::pin(job.run(settings, environment, first)).await
}

/// The caller's own job says nothing about a step in another.
fn without_layout(environment: &Environment) -> Environment {
    let mut rest = environment.clone();
    rest.retain(|name, _| {
        !["SLURM_NTASKS", "SLURM_NPROCS", "SLURM_GPU"]
            .iter()
            .any(|it| name.starts_with(it))
    });
    rest
}

/// Parses the arguments again, because the job's variables supply defaults.
fn settings_in_job(
    words: &[String],
    environment: &Environment,
    ignored: &[&str],
) -> Outcome<Settings> {
    let (mut options, command) =
        Options::parse(Command::Srun, words, environment).map_err(usage)?;
    ignored.iter().for_each(|name| options.remove(name));
    Settings::new(options, command).map_err(usage)
}

/// The job of a step. The cluster is asked only for nodes other than `local`.
struct Job<'a> {
    client: &'a Client,
    id: &'a str,
    local: Option<usize>,
    nodes: OnceCell<JobNodes<'a>>,
}

impl Job<'_> {
    async fn connect(&self, node: usize) -> Outcome<Link> {
        if self.local == Some(node) {
            return Link::local()
                .map_err(|error| usage(format!("cannot start the step helper: {error}")));
        }
        let nodes = self
            .nodes
            .get_or_try_init(|| JobNodes::find(self.client, self.id));
        nodes.await?.connect(node).await
    }

    async fn run(
        &self,
        settings: Settings,
        environment: Environment,
        mut first: Link,
    ) -> Outcome<u8> {
        let has_terminal = settings.has_terminal();
        let mut step = Step::create(settings, environment, &mut first)
            .await
            .map_err(usage)?;
        let others = stream::iter(step.other_nodes()).map(|node| self.connect(node));
        let others = others
            .buffered(MAX_CONCURRENT_CONNECTS)
            .try_collect()
            .await?;
        if let Some(address) = self.own_address().await {
            step.set_launch_address(address);
        }
        let _raw = has_terminal.then(Raw::begin);
        step.run(first, others).await.map_err(usage)
    }

    /// This host's address on the route to the job's nodes, or else to a master. Sends nothing.
    async fn own_address(&self) -> Option<IpAddr> {
        let node = self.nodes.get().and_then(|nodes| nodes.runs.last());
        let peer = node
            .map(|run| &run.node_address)
            .or(self.client.chosen.masters.first())?;
        let peer = lookup_host(peer).await.ok()?.next()?;
        let socket = UdpSocket::bind(if peer.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })
        .await
        .ok()?;
        socket.connect(peer).await.ok()?;
        Some(socket.local_addr().ok()?.ip())
    }
}
