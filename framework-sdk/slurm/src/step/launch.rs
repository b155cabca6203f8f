//! Creates a step, and describes each node's tasks: their variables and commands.

use std::io;

use mete_common::hostlist;
use mete_jobs::slurm_variables::{tres_bind, tres_per_task};
use mete_jobs::submit::export::{self, Environment};
use rustix::fs::Mode;
use rustix::process::{getrlimit, umask};
use rustix::termios::tcgetwinsize;

use super::binding::Binding;
use super::components::Part;
use super::link::Link;
use super::placement::{self, Demand, NO_NODES, Node, Share};
use super::registry::Registry;
use super::settings::Settings;
use super::tasks::LIMITS;
use super::wire::{Identity, Launch, Reply, Request, Task, WindowSize};
use super::wrapper::Wrapper;
use super::{join, x11};
use crate::options::Options;
use crate::table::Command;
use crate::{inputs, mpi};

/// A step that has its resources.
#[derive(Debug)]
pub struct Step {
    /// At least one. The first decides about streams, signals and limits.
    pub(super) parts: Vec<Part>,
    pub(super) shares: Vec<Share>,
    pub(super) id: u32,
    nodes: Vec<Node>,
}

impl Step {
    /// Waits until the job has free resources for the step. `first` leads to the job's first node.
    ///
    /// # Errors
    /// The step can never fit, or the job has ended.
    pub async fn create(parts: Vec<Part>, first: &mut Link) -> Result<Self, String> {
        let Part {
            settings,
            environment,
            ..
        } = parts.first().ok_or("No command given to execute.")?;
        let job = environment.get("SLURM_JOB_ID").cloned().unwrap_or_default();
        let failed = |why: String| format!("Unable to create step for job {job}: {why}");
        let nodes = placement::nodes(environment).map_err(failed)?;
        let demand = |part: &Part| {
            let range = part.nodes.clone().unwrap_or(0..nodes.len());
            let own = nodes.get(range.clone()).ok_or(NO_NODES)?;
            Ok(part
                .settings
                .demand(own, &part.environment)?
                .shifted(range.start))
        };
        let mut more: Vec<Demand> = parts
            .iter()
            .map(demand)
            .collect::<Result<_, _>>()
            .map_err(failed)?;
        let (name, demand) = (settings.name.clone(), more.remove(0));
        let timeout = Settings::immediate(&settings.options)?;
        let mut reply = first
            .call(&Request::Reserve { name, demand, more })
            .await
            .map_err(failed)?;
        let has_waited = matches!(reply, Reply::Busy);
        if has_waited {
            const BUSY: &str = "Requested nodes are busy";
            settings.info(&format!(
                "Job {job} step creation temporarily disabled, retrying ({BUSY})"
            ));
            let next =
                tokio::time::timeout(timeout.unwrap_or(std::time::Duration::MAX), first.receive());
            reply = next
                .await
                .map_or_else(
                    |_| Err(BUSY.to_owned()),
                    |reply| reply.map_err(String::from),
                )
                .map_err(failed)?
                .0;
        }
        let Reply::Reserved { id, shares } = reply else {
            return Err(failed(
                "Job/step already completing or completed".to_owned(),
            ));
        };
        if has_waited {
            settings.info(&format!("Step created for StepId={job}.{id}"));
        }
        Ok(Self {
            parts,
            shares,
            id,
            nodes,
        })
    }

    /// A step that runs a command in the run `node` of the caller's own job, and reserves nothing.
    /// `None` if the caller's run has no steps.
    #[must_use]
    pub fn remote_shell(job: &str, node: &str, command: Vec<String>) -> Option<Self> {
        let id = Registry::of_run().ok()?.next_id().ok()?;
        let words = "--mpi=none --input=none --quiet --disable-status --wait-for-children --job-name=remote";
        let words = words.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let (options, _) = Options::parse(Command::Srun, &words, &Environment::new()).ok()?;
        let mut settings = Settings::new(options, command).ok()?;
        settings.is_remote_shell = true;
        let environment = [("SLURM_JOB_ID".to_owned(), job.to_owned())].into();
        Some(Self {
            parts: vec![Part {
                settings,
                nodes: None,
                environment,
                group: 0,
            }],
            shares: vec![Share {
                ranks: vec![0],
                ..Share::default()
            }],
            id,
            nodes: vec![Node {
                name: node.to_owned(),
                cpus: 1,
                memory: 0,
                gpus: 0,
            }],
        })
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.parts[0].settings
    }

    pub(super) fn part_on(&self, node: usize) -> &Part {
        let has_node = |part: &&Part| part.nodes.as_ref().is_some_and(|it| it.contains(&node));
        self.parts.iter().find(has_node).unwrap_or(&self.parts[0])
    }

    /// The positions in the job of the step's nodes, apart from the job's first.
    pub fn other_nodes(&self) -> impl Iterator<Item = usize> {
        self.shares
            .iter()
            .map(|share| share.node)
            .filter(|node| *node != 0)
    }

    /// Gives the tasks the address of the host where `srun` runs.
    pub fn set_launch_address(&mut self, address: std::net::IpAddr) {
        for part in &mut self.parts {
            part.environment
                .insert("SLURM_LAUNCH_NODE_IPADDR".to_owned(), address.to_string());
        }
    }

    /// `JOB.STEP`.
    pub(super) fn full_id(&self) -> String {
        format!("{}.{}", self.variable("SLURM_JOB_ID"), self.id)
    }

    pub(super) fn node_name(&self, node: usize) -> &str {
        self.nodes.get(node).map_or("", |node| &node.name)
    }

    pub(super) fn variable(&self, name: &str) -> &str {
        self.parts[0]
            .environment
            .get(name)
            .map_or("", String::as_str)
    }

    pub(super) fn task_count(&self) -> usize {
        self.shares.iter().map(|share| share.ranks.len()).sum()
    }

    pub(super) fn mpi_plan(&self) -> mpi::Plan {
        let nodes = self
            .shares
            .iter()
            .map(|it| (self.node_name(it.node).to_owned(), it.ranks.clone()));
        let mut plan = mpi::Plan::new(self.settings().mpi, nodes.collect());
        plan.appears_as_root = self
            .settings()
            .wrapper
            .as_ref()
            .is_some_and(Wrapper::remaps_root);
        plan
    }

    /// The variables that all tasks of a part share.
    fn variables(&self, part: &Part, mask: u32) -> Result<Environment, String> {
        let options = &part.settings.options;
        let mut all = part.environment.clone();
        if let Some(list) = options
            .get("export")
            .filter(|it| !it.eq_ignore_ascii_case("all"))
        {
            all.retain(|name, _| name.starts_with("SLURM") || name == mete_proto::exec::STEPS);
            all.extend(export::select(Some(list), &part.environment)?);
        }
        for stale in ["SLURM_TASK_PID", "SLURM_STEP_GPUS", "SLURM_GPUS_ON_NODE"] {
            all.remove(stale);
        }
        if let Some(display) = &self.settings().x11 {
            all.insert(x11::VARIABLE.to_owned(), display.nodes.to_owned());
        }
        if options.has("interactive") {
            // The shell's own steps would take these as options.
            return Ok(all);
        }
        let names: Vec<&str> = self
            .shares
            .iter()
            .map(|it| self.node_name(it.node))
            .collect();
        let runs = self.shares.chunk_by(|a, b| a.ranks.len() == b.ranks.len());
        let per_node = join(runs.map(|run| match run {
            [first, _, ..] => format!("{}(x{})", first.ranks.len(), run.len()),
            _ => join(run.iter().map(|it| it.ranks.len())),
        }));
        let (tasks, nodes) = (self.task_count().to_string(), names.len().to_string());
        let own_nodes = all.get("SLURM_JOB_NODELIST").cloned().unwrap_or_default();
        let mut set =
            |name: &str, value: &str| drop(all.insert(format!("SLURM_{name}"), value.to_owned()));
        if self.parts.len() > 1 {
            // Tasks that choose a coordinator from the list must agree.
            set("JOB_NODELIST", &hostlist::compress(&names));
            set("NODELIST", &hostlist::compress(&names));
            set("JOB_NUM_NODES", &nodes);
        } else if part.nodes.is_some() {
            set("NODELIST", &own_nodes);
        }
        set("STEP_ID", &self.id.to_string());
        set("STEPID", &self.id.to_string());
        set("STEP_NODELIST", &hostlist::compress(&names));
        set("STEP_NUM_NODES", &nodes);
        set("STEP_NUM_TASKS", &tasks);
        set("STEP_TASKS_PER_NODE", &per_node);
        set("UMASK", &format!("{mask:04o}"));
        set(
            "DISTRIBUTION",
            if tasks == nodes { "cyclic" } else { "block" },
        );
        set("PRIO_PROCESS", "0");
        set("TOPOLOGY_ADDR_PATTERN", "node");
        if !options.has("preserve-env") {
            set("NTASKS", &tasks);
            set("NPROCS", &tasks);
            set("NNODES", &nodes);
            set("TASKS_PER_NODE", &per_node);
        }
        for (option, name) in [
            ("cpus-per-task", "CPUS_PER_TASK"),
            ("ntasks-per-node", "NTASKS_PER_NODE"),
            ("job-name", "JOB_NAME"),
            ("distribution", "DISTRIBUTION"),
            ("gpus-per-task", "GPUS_PER_TASK"),
            ("label", "LABELIO"),
            ("overcommit", "OVERCOMMIT"),
        ] {
            if let Some(value) = options.get(option) {
                set(name, if value.is_empty() { "1" } else { value });
            }
        }
        add_request_variables(&part.settings, &mut all);
        Ok(all)
    }

    /// One launch per share.
    pub(super) fn launches(&self, plan: &mpi::Plan) -> Result<Vec<Launch>, String> {
        let mask = umask(Mode::RWXG | Mode::RWXO);
        umask(mask);
        let launch = |(position, mut share): (usize, Share)| {
            let part = self.part_on(share.node);
            let (settings, options) = (&part.settings, &part.settings.options);
            let has_gpus = !options
                .get("gres")
                .is_some_and(|it| it.eq_ignore_ascii_case("none") || it.ends_with(":0"));
            let mut same_part = self
                .shares
                .iter()
                .filter(|it| self.part_on(it.node).group == part.group);
            let is_first = same_part
                .clone()
                .next()
                .is_some_and(|it| it.node == share.node);
            let wrapper = settings.wrapper.clone().map(|it| it.saving_if(is_first));
            let reserves_gpus = same_part.any(|it| !it.gpus.is_empty());
            let node = self.node_name(share.node);
            let job_gpus = self.nodes.get(share.node).map_or(0, |node| node.gpus);
            if has_gpus && !reserves_gpus {
                share.gpus = (0..job_gpus).collect();
            }
            let mut own = vec![
                ("SLURMD_NODENAME", node.to_owned()),
                ("SLURM_TOPOLOGY_ADDR", node.to_owned()),
                ("SLURM_NODEID", position.to_string()),
                ("SLURM_GTIDS", join(&share.ranks)),
                ("SLURM_CPUS_ON_NODE", share.cpus.len().to_string()),
            ];
            if !share.gpus.is_empty() {
                own.push(("SLURM_GPUS_ON_NODE", share.gpus.len().to_string()));
            }
            let mut environment = self.variables(part, mask.as_raw_mode())?;
            environment.extend(
                own.into_iter()
                    .map(|(name, value)| (name.to_owned(), value)),
            );
            Ok(Launch {
                position,
                x11: (self.settings().x11.as_ref())
                    .and_then(|it| it.cookie_for(share.node, self.nodes.len())),
                tasks: self.tasks(position, &share)?,
                share,
                environment,
                directory: settings.directory.display().to_string(),
                binding: Binding {
                    job_gpus,
                    ..settings.binding.clone()
                },
                append: self.appends(),
                unbuffered: settings.is_on("unbuffered"),
                whole_lines: self.task_count() > 1 && !settings.is_on("unbuffered"),
                umask: mask.as_raw_mode(),
                limits: LIMITS.map(|it| getrlimit(it).current).into(),
                mpi: plan.clone(),
                step: Some(Identity {
                    job: self.variable("SLURM_JOB_ID").to_owned(),
                    id: self.id,
                    name: self.settings().name.clone(),
                }),
                wrapper,
                waits_for_children: options.has("wait-for-children"),
                is_remote_shell: settings.is_remote_shell,
            })
        };
        self.shares
            .iter()
            .cloned()
            .enumerate()
            .map(launch)
            .collect()
    }

    fn tasks(&self, node_id: usize, share: &Share) -> Result<Vec<Task>, String> {
        let width = (self.task_count() - 1).to_string().len();
        let task = |&rank: &u32| {
            Ok(Task {
                rank,
                command: self.part_on(share.node).settings.command(rank)?,
                label: if self.settings().is_on("label") {
                    format!("{rank:width$}: ")
                } else {
                    String::new()
                },
                streams: self.endpoints(share.node, node_id, rank),
                terminal: (rank == 0 && self.settings().has_terminal()).then(window_size),
            })
        };
        share.ranks.iter().map(task).collect()
    }
}

/// The variables that repeat what the step asked for.
fn add_request_variables(settings: &Settings, all: &mut Environment) {
    let (options, amounts) = (&settings.options, &settings.amounts);
    all.remove("SLURM_GPUS_PER_TASK");
    all.insert("SLURMD_DEBUG".to_owned(), "2".to_owned());
    let group = all.get("SLURM_JOB_GID");
    let group = group.and_then(|it| uzers::get_group_by_gid(it.parse().ok()?));
    let mut set = |name: &str, value: Option<&str>| {
        all.extend(value.map(|it| (inputs::variable("SLURM_", name), it.to_owned())));
    };
    set(
        "JOB_GROUP",
        group.as_ref().and_then(|it| it.name().to_str()),
    );
    set("OOM_KILL_STEP", Some("0"));
    set("TRES_PER_TASK", tres_per_task(amounts).as_deref());
    let shared = options
        .get("ntasks-per-gpu")
        .map(|it| format!("single:{it}"));
    let rule = options.get("gpu-bind").or(shared.as_deref());
    set("TRES_BIND", tres_bind(amounts, rule).as_deref());
    for name in ["gpus", "gpus-per-node", "cpus-per-gpu"] {
        set(name, options.get(name));
    }
    if amounts.memory_per_gpu_bytes > 0 {
        let mib = amounts.memory_per_gpu_bytes >> 20;
        set("MEM_PER_GPU", Some(&mib.to_string()));
    }
    let fills_cpus = amounts.cpus_per_task > 0 && amounts.tasks == 0 && amounts.tasks_per_node == 0;
    if fills_cpus && !settings.owns_job && !options.has("distribution") {
        set("DISTRIBUTION", Some("block"));
    }
}

pub(super) fn window_size() -> WindowSize {
    tcgetwinsize(io::stdin()).map_or((24, 80), |size| (size.ws_row, size.ws_col))
}
