//! `srun`: runs a step in the current job, in the one that `--jobid` names, or in a new one.

use std::fs::File;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::{StreamExt, TryStreamExt, stream};
use mete_cli::command::Client;
use mete_cli::error::{Outcome, exit};
use mete_cli::globals::Globals;
use mete_cli::logs::Source;
use mete_cli::output::{note, out};
use mete_cli::sessions::terminal::Raw;
use mete_jobs::slurm_variables;
use mete_jobs::submit::export::{self, Environment};
use tokio::net::{UdpSocket, lookup_host};
use tokio::sync::OnceCell;

use super::allocation::Allocation;
use super::job_nodes::JobNodes;
use super::step_links::{ABANDON, MAX_CONCURRENT_CONNECTS, StepLinks, abandon, is_lost_to_node};
use super::usage;
use crate::mpi;
use crate::options::{self, Options};
use crate::step::{self, End, Link, Part, Settings, Step, local_node};
use crate::table::Command;

/// Slurm's exit code for a mistake in an option.
const BAD_OPTION: u8 = 255;

/// A program that kills `srun` with all its children may kill the helper first. That is no loss.
const LOSS_DELAY: Duration = Duration::from_secs(1);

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

/// The options of each component, which `:` separates, and the first command.
fn components(
    command: Command,
    words: &[String],
    environment: &Environment,
) -> Result<(Vec<Options>, Vec<String>), String> {
    let (mut all, mut first, mut used) = (Vec::new(), Vec::new(), 0);
    for segment in step::segments(words) {
        let (options, mut operands) = Options::parse(command, segment, environment)?;
        all.push(options);
        used += segment.len();
        if command == Command::Salloc && !operands.is_empty() {
            // The rest belongs to its command.
            operands.extend_from_slice(&words[used..]);
            return Ok((all, operands));
        }
        used += 1;
        first = if first.is_empty() { operands } else { first };
    }
    Ok((all, first))
}

/// The options of each component, and the command.
type Arguments = (Vec<Options>, Vec<String>);

/// Parses the arguments of `srun` or `salloc`. The inner `Err` is an exit code to return at once.
pub(super) async fn parse(
    globals: &Globals,
    command: Command,
    words: &[String],
    environment: &Environment,
) -> Outcome<Result<Arguments, u8>> {
    let name = if command == Command::Srun {
        "srun"
    } else {
        "salloc"
    };
    let (all, operands) = match components(command, words, environment) {
        Ok(parsed) => parsed,
        Err(error) => {
            note(&format!("{name}: error: {error}"));
            return Ok(Err(BAD_OPTION));
        }
    };
    let options = &all[0];
    if options.has("version") {
        return super::syntax::print_version().map(Err);
    }
    if options.has("help") || options.has("usage") {
        return out(&options::help(command)).map(|()| Err(0));
    }
    if options.get("mpi") == Some("list") {
        return out(mpi::LIST).map(|()| Err(0));
    }
    // A step knows its cluster, and must start without the masters.
    let own = environment.get("SLURM_CLUSTER_NAME").map(String::as_str);
    let list = options.get("clusters").filter(|it| Some(*it) != own);
    if !super::clusters::admit(globals, name, list).await? {
        return Ok(Err(BAD_OPTION));
    }
    let shown = all
        .iter()
        .filter(|_| options.has("verbose"))
        .flat_map(Options::listing);
    for line in shown
        .chain(all.iter().flat_map(Options::notes))
        .filter(|_| !options.has("quiet"))
    {
        note(&format!("{name}: {line}"));
    }
    Ok(Ok((all, operands)))
}

pub(super) async fn run(globals: &Globals, words: &[String]) -> Outcome<u8> {
    if let Ok(value) = std::env::var(ABANDON) {
        return Box::pin(abandon(&Client::new(globals)?, &value)).await;
    }
    // `scancel --full` knows Slurm's commands by their names.
    let _unnamed = rustix::thread::set_name(c"srun");
    let mut environment = export::environment();
    let current = environment
        .get("SLURM_JOB_ID")
        .or(environment.get("SLURM_JOBID"))
        .cloned();
    // This may start the command again, so nothing is printed before it.
    let turn = match components(Command::Srun, words, &environment) {
        Ok((all, command)) if all.len() == 1 && !command.is_empty() => {
            step::wait_for_turn(&all[0], &environment)
        }
        _ => None,
    };
    let (components, command) = match parse(globals, Command::Srun, words, &environment).await? {
        Ok(parsed) => parsed,
        Err(code) => return Ok(code),
    };
    let options = &components[0];
    let settings = Settings::new(options.clone(), command.clone()).map_err(usage)?;
    if options.has("pty") && !settings.has_terminal() {
        note("srun: error: Not using a pseudo-terminal, disregarding --pty option");
    }
    let client = Client::new(globals)?;
    let Some(id) = options
        .get("jobid")
        .or(current.as_deref())
        .filter(|id| !id.is_empty())
    else {
        let allocation = Allocation::new(&client, "srun", &components, &environment, &command);
        let allocation = Box::pin(allocation).await?;
        return Box::pin(run_in_new_job(&client, allocation, words, environment)).await;
    };
    let is_current = current.as_deref() == Some(id);
    let job = Job::new(&client, id, local_node(&environment).filter(|_| is_current));
    let mut first = job.connect(0).await?;
    if job.local.is_none() {
        let mut variables = first.job_variables().await.map_err(usage)?;
        if is_current {
            // The user may have changed or removed the others on purpose.
            variables.retain(|name, _| name.starts_with("METE_") || name.starts_with("SLURM_JOB"));
        } else {
            let mut defaults = without_layout(&environment);
            let sizes = variables
                .iter()
                .filter(|it| it.0.starts_with("SLURM_JOB_NUM_NODES_HET"));
            defaults.extend(sizes.map(|(name, value)| (name.clone(), value.clone())));
            let mut parts = step::parts(words, &defaults, &[]).map_err(usage)?;
            parts
                .iter_mut()
                .for_each(|part| part.add_variables(&variables));
            return Box::pin(job.run(parts, first, turn)).await;
        }
        environment.extend(variables);
    }
    let parts = step::parts(words, &environment, &[]).map_err(usage)?;
    Box::pin(job.run(parts, first, turn)).await
}

async fn run_in_new_job(
    client: &Client,
    mut allocation: Allocation<'_>,
    words: &[String],
    mut environment: Environment,
) -> Outcome<u8> {
    environment.extend(allocation.variables().await?);
    slurm_variables::configure_mpirun(&mut environment);
    let id = allocation.nodes.id.clone();
    let job = Job::new(client, &id, None);
    let step = async {
        let mut parts = step::parts(words, &environment, &JOB_OPTIONS).map_err(usage)?;
        for part in &mut parts {
            part.settings.owns_job = true;
        }
        let first = job.connect(0).await?;
        job.run(parts, first, None).await
    };
    let mut step = Box::pin(step);
    let outcome = tokio::select! {
        outcome = &mut step => outcome,
        () = allocation.hold() => step.await,
    };
    Box::pin(allocation.release(*outcome.as_ref().unwrap_or(&exit::FAILED))).await;
    outcome
}

/// Inside a job, ends it for a requeue if the step was lost to one of the nodes in `runs`.
pub(super) async fn requeue_if_lost(end: &End, runs: &[Source]) {
    for run in end.lost.iter().filter_map(|node| runs.get(*node)) {
        tokio::time::sleep(LOSS_DELAY).await;
        if Box::pin(is_lost_to_node(run, end.id)).await && step::report_lost_step() {
            // The script must get its SIGTERM before it sees this command exit.
            return tokio::time::sleep(LOSS_DELAY).await;
        }
    }
}

/// Inside a job, ends it for a requeue if a step could not start because the cluster did not answer.
///
/// # Errors
/// That of `outcome`.
pub async fn requeue_after_outage<T>(outcome: Outcome<T>) -> Outcome<T> {
    if let Some(error) = outcome.as_ref().err().filter(|it| it.is_transient()) {
        mete_cli::output::note(&format!("the step gives up: {}", error.message));
        if step::report_lost_step() {
            tokio::time::sleep(LOSS_DELAY).await;
        }
    }
    outcome
}

/// The caller's own job says nothing about a step in another.
fn without_layout(environment: &Environment) -> Environment {
    let prefixes = [
        "SLURM_NTASKS",
        "SLURM_NPROCS",
        "SLURM_GPU",
        "SLURM_CPUS_PER_",
        "SLURM_TRES_",
    ];
    let mut rest = environment.clone();
    rest.retain(|name, _| !prefixes.iter().any(|it| name.starts_with(it)));
    rest
}

/// The job of a step. The cluster is asked only for nodes other than `local`.
struct Job<'a> {
    client: &'a Client,
    id: &'a str,
    local: Option<usize>,
    nodes: OnceCell<JobNodes<'a>>,
    links: OnceCell<StepLinks>,
}

impl<'a> Job<'a> {
    fn new(client: &'a Client, id: &'a str, local: Option<usize>) -> Self {
        Self {
            client,
            id,
            local,
            nodes: OnceCell::new(),
            links: OnceCell::new(),
        }
    }

    async fn nodes(&self) -> Outcome<&JobNodes<'a>> {
        self.nodes
            .get_or_try_init(|| JobNodes::find(self.client, self.id))
            .await
    }

    async fn connect(&self, node: usize) -> Outcome<Link> {
        if self.local == Some(node) {
            return Link::local()
                .map_err(|error| usage(format!("cannot start the step helper: {error}")));
        }
        let run = self.nodes().await?.run(node)?;
        let links = self
            .links
            .get_or_try_init(|| async { StepLinks::new(self.client, self.id, None) });
        Box::pin(links.await?.connect(run)).await
    }

    /// `turn` keeps other commands with the same request waiting.
    async fn run(mut self, parts: Vec<Part>, mut first: Link, turn: Option<File>) -> Outcome<u8> {
        let has_terminal = parts.first().is_some_and(|it| it.settings.has_terminal());
        let mut step = Step::create(parts, &mut first).await.map_err(usage)?;
        drop(turn);
        let others = stream::iter(step.other_nodes()).map(|node| self.connect(node));
        let others = others.buffered(MAX_CONCURRENT_CONNECTS).try_collect().await;
        let others = if self.local.is_some() {
            requeue_after_outage(others).await?
        } else {
            others?
        };
        if let Some(address) = self.own_address().await {
            step.set_launch_address(address);
        }
        let raw = has_terminal.then(Raw::begin);
        let end = Box::pin(step.run(first, others)).await.map_err(usage)?;
        drop(raw);
        if let Some(links) = self.links.get_mut() {
            links.watchdog.dismiss();
        }
        if self.local.is_some() && !end.lost.is_empty() {
            requeue_if_lost(&end, &self.nodes().await?.runs).await;
        }
        Ok(end.code)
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
