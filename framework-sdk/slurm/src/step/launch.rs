//! Creates a step, and describes each node's tasks: their variables, commands and streams.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use mete_batch::hostlist;
use mete_batch::pattern::Names;
use mete_batch::submit::export::{self, Environment};
use rustix::fs::Mode;
use rustix::process::{getrlimit, umask};
use rustix::termios::tcgetwinsize;

use super::binding::Binding;
use super::join;
use super::link::Link;
use super::placement::{self, Node, Share};
use super::settings::Settings;
use super::streams::{open_input, open_output};
use super::tasks::LIMITS;
use super::wire::{Endpoint, Launch, Reply, Request, Task, WindowSize};
use crate::mpi;

/// A step that has its resources.
#[derive(Debug)]
pub struct Step {
    pub(super) settings: Settings,
    pub(super) shares: Vec<Share>,
    id: u32,
    nodes: Vec<Node>,
    environment: Environment,
}

/// The value of `--input`, `--output` or `--error`.
enum Route<'a> {
    All,
    None,
    Task(u32),
    /// One file, which `srun` opens.
    Shared(&'a str),
    /// A file per task or node, which is opened there.
    Separate(&'a str),
}

impl Step {
    /// Waits until the job has free resources for the step. `first` leads to the job's first node,
    /// and `environment` includes the job's variables.
    ///
    /// # Errors
    /// The step can never fit, or the job has ended.
    pub async fn create(
        settings: Settings,
        environment: Environment,
        first: &mut Link,
    ) -> Result<Self, String> {
        let job = environment.get("SLURM_JOB_ID").cloned().unwrap_or_default();
        let failed = |why: String| format!("Unable to create step for job {job}: {why}");
        let nodes = placement::nodes(&environment).map_err(failed)?;
        let demand = settings.demand(&nodes).map_err(failed)?;
        let timeout = Settings::immediate(&settings.options)?;
        let name = settings.name.clone();
        let mut reply = first
            .call(&Request::Reserve { name, demand })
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
                .unwrap_or_else(|_| Err(BUSY.to_owned()))
                .map_err(failed)?
                .0;
        }
        let Reply::Reserved { id, shares } = reply else {
            return Err(failed(
                "Job/step already completing or completed".to_owned(),
            ));
        };
        if has_waited {
            settings.info(&format!("Step created for job {job}"));
        }
        Ok(Self {
            settings,
            shares,
            id,
            nodes,
            environment,
        })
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
        self.environment
            .insert("SLURM_LAUNCH_NODE_IPADDR".to_owned(), address.to_string());
    }

    /// `JOB.STEP`.
    pub(super) fn full_id(&self) -> String {
        format!("{}.{}", self.variable("SLURM_JOB_ID"), self.id)
    }

    pub(super) fn node_name(&self, node: usize) -> &str {
        self.nodes.get(node).map_or("", |node| &node.name)
    }

    fn variable(&self, name: &str) -> &str {
        self.environment.get(name).map_or("", String::as_str)
    }

    fn task_count(&self) -> usize {
        self.shares.iter().map(|share| share.ranks.len()).sum()
    }

    fn appends(&self) -> bool {
        let mode = self.settings.options.get("open-mode");
        mode.unwrap_or(self.variable("SLURM_OPEN_MODE"))
            .starts_with(['a', 'A'])
    }

    fn routes(&self) -> [Route<'_>; 3] {
        let option = |name| self.settings.options.get(name);
        [
            option("input"),
            option("output"),
            option("error").or(option("output")),
        ]
        .map(|text| {
            let text = text.unwrap_or("all");
            let other = Names {
                node: "-",
                node_id: 1,
                task: 1,
                ..Names::default()
            };
            match (text.to_lowercase().as_str(), text.parse::<u32>()) {
                _ if self.settings.has_terminal() => Route::Task(0),
                ("all" | "-", _) => Route::All,
                ("none", _) => Route::None,
                (_, Ok(rank)) if (rank as usize) < self.task_count() => Route::Task(rank),
                _ if other.fill(text) == Names::default().fill(text) => Route::Shared(text),
                _ => Route::Separate(text),
            }
        })
    }

    fn names(&self) -> Names<'_> {
        let id = self.variable("SLURM_JOB_ID").parse().unwrap_or(0);
        Names {
            job: self.variable("SLURM_ARRAY_JOB_ID").parse().unwrap_or(id),
            id,
            index: self.variable("SLURM_ARRAY_TASK_ID").parse().ok(),
            step: Some(self.id),
            restarts: self.variable("SLURM_RESTART_COUNT").parse().unwrap_or(0),
            name: self
                .settings
                .options
                .get("job-name")
                .unwrap_or(self.variable("SLURM_JOB_NAME")),
            user: self.variable("SLURM_JOB_USER"),
            ..Names::default()
        }
    }

    /// What `srun` itself reads for the tasks, and where it writes their stdout and stderr.
    pub(super) fn open_streams(&self) -> io::Result<(Option<File>, [File; 2])> {
        let path = |pattern| self.settings.directory.join(self.names().fill(pattern));
        let own = |fd: BorrowedFd<'_>| fd.try_clone_to_owned().map(File::from);
        let [stdin, stdout, stderr] = self.routes();
        let input = match stdin {
            Route::All | Route::Task(_) => Some(own(io::stdin().as_fd())?),
            Route::Shared(pattern) => Some(open_input(&path(pattern))?),
            Route::None | Route::Separate(_) => None,
        };
        let output = |route, fd: BorrowedFd<'_>| {
            if let Route::Shared(pattern) = route {
                open_output(&path(pattern), self.appends())
            } else {
                own(fd)
            }
        };
        Ok((
            input,
            [
                output(stdout, io::stdout().as_fd())?,
                output(stderr, io::stderr().as_fd())?,
            ],
        ))
    }

    pub(super) fn mpi_plan(&self) -> mpi::Plan {
        let nodes = self
            .shares
            .iter()
            .map(|it| (self.node_name(it.node).to_owned(), it.ranks.clone()));
        mpi::Plan::new(self.settings.mpi, nodes.collect())
    }

    /// The variables that all tasks share.
    fn variables(&self, mask: u32) -> Result<Environment, String> {
        let options = &self.settings.options;
        let mut all = self.environment.clone();
        if let Some(list) = options
            .get("export")
            .filter(|it| !it.eq_ignore_ascii_case("all"))
        {
            all.retain(|name, _| name.starts_with("SLURM") || name == mete_proto::exec::STEPS);
            all.extend(export::select(Some(list), &self.environment)?);
        }
        for stale in ["SLURM_TASK_PID", "SLURM_STEP_GPUS", "SLURM_GPUS_ON_NODE"] {
            all.remove(stale);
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
        let mut set =
            |name: &str, value: &str| drop(all.insert(format!("SLURM_{name}"), value.to_owned()));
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
        Ok(all)
    }

    /// One launch per share.
    pub(super) fn launches(&self, plan: &mpi::Plan) -> Result<Vec<Launch>, String> {
        let mask = umask(Mode::RWXG | Mode::RWXO);
        umask(mask);
        let (settings, common) = (&self.settings, self.variables(mask.as_raw_mode())?);
        let has_gpus = !settings
            .options
            .get("gres")
            .is_some_and(|it| it.eq_ignore_ascii_case("none") || it.ends_with(":0"));
        let reserves_gpus = self.shares.iter().any(|share| !share.gpus.is_empty());
        let launch = |(position, mut share): (usize, Share)| {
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
            let mut environment = common.clone();
            environment.extend(
                own.into_iter()
                    .map(|(name, value)| (name.to_owned(), value)),
            );
            Ok(Launch {
                position,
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
        let (routes, node) = (self.routes(), self.node_name(share.node));
        let width = (self.task_count() - 1).to_string().len();
        let task = |&rank: &u32| {
            let names = Names {
                node,
                node_id,
                task: rank as usize,
                ..self.names()
            };
            Ok(Task {
                rank,
                command: self.settings.command(rank)?,
                label: if self.settings.is_on("label") {
                    format!("{rank:width$}: ")
                } else {
                    String::new()
                },
                streams: routes.each_ref().map(|route| match route {
                    Route::Task(only) if *only == rank => Endpoint::Srun,
                    Route::All | Route::Shared(_) => Endpoint::Srun,
                    Route::None | Route::Task(_) => Endpoint::Null,
                    Route::Separate(pattern) => Endpoint::File(names.fill(pattern)),
                }),
                terminal: (rank == 0 && self.settings.has_terminal()).then(window_size),
            })
        };
        share.ranks.iter().map(task).collect()
    }
}

pub(super) fn window_size() -> WindowSize {
    tcgetwinsize(io::stdin()).map_or((24, 80), |size| (size.ws_row, size.ws_col))
}
