//! Interprets the options of `srun` for one step.

use std::io::IsTerminal;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use mete_jobs::step_helper::IMPLICIT_GPUS;
use mete_jobs::submit::export::Environment;
use mete_proto::batch::v1::SlurmRequest;

use super::binding::{Binding, Rule};
use super::placement::{Demand, NO_NODES, Node};
use super::wrapper::{Wrapper, hook};
use super::x11::Display;
use super::{inheritance, print};
use crate::options::Options;
use crate::table::Command;
use crate::{mpi, spec, values};

/// The daemons of `mpirun`, which start the real tasks and so need all GPUs of their node.
const MPI_DAEMONS: [&str; 3] = ["orted", "prted", "hydra_pmi_proxy"];

const ARBITRARY: &str = "arbitrary";

const GPU_OPTIONS: [&str; 5] = [
    "gres",
    "gpus",
    "gpus-per-node",
    "gpus-per-task",
    "ntasks-per-gpu",
];

/// A line of a `--multi-prog` file.
#[derive(Debug)]
struct Program {
    ranks: Vec<RangeInclusive<u32>>,
    words: Vec<String>,
}

/// The validated options and command of a step.
#[derive(Debug)]
pub struct Settings {
    pub(super) options: Options,
    pub(super) name: String,
    pub(super) directory: PathBuf,
    pub(super) binding: Binding,
    pub(super) mpi: mpi::Mode,
    pub(super) time_limit: Option<Duration>,
    /// How long the other tasks may run after the first has exited.
    pub(super) wait: Option<Duration>,
    pub(super) wrapper: Option<Wrapper>,
    pub(super) x11: Option<Display>,
    pub(super) is_remote_shell: bool,
    /// This `srun` has created the job.
    pub(crate) owns_job: bool,
    /// It has no GPU option, and so takes what the job asked for.
    inherits_gpus: bool,
    pub(super) amounts: SlurmRequest,
    plane: usize,
    command: Vec<String>,
    programs: Option<Vec<Program>>,
}

impl Settings {
    /// Checks everything that does not depend on the job.
    ///
    /// # Errors
    /// A message that names the invalid option.
    pub fn new(mut options: Options, command: Vec<String>) -> Result<Self, String> {
        let program = command.first().ok_or("No command given to execute.")?;
        let mut name = program.rsplit('/').next().unwrap_or(program).to_owned();
        if options.has("interactive") {
            options = interactive(&options)?;
        }
        let is_mpi_daemon = MPI_DAEMONS.contains(&name.as_str());
        inheritance::prune(&mut options, is_mpi_daemon);
        if let Some(given) = options.get("job-name") {
            given.clone_into(&mut name);
        }
        let amounts = spec::layout(&options)?;
        let directory = std::path::absolute(options.get("chdir").unwrap_or("."));
        let time_limit = options.get("time").map(values::time_limit).transpose()?;
        let wait = number(&options, "wait")?.filter(|it| *it > 0);
        Ok(Self {
            name,
            wrapper: Wrapper::of(&options)?,
            x11: Display::of(&options)?,
            is_remote_shell: false,
            owns_job: false,
            inherits_gpus: !is_mpi_daemon && !GPU_OPTIONS.iter().any(|it| options.has(it)),
            directory: directory.map_err(|error| format!("invalid working directory: {error}"))?,
            binding: binding(&options, &amounts)?,
            mpi: options
                .get("mpi")
                .map(str::parse)
                .transpose()?
                .unwrap_or_default(),
            time_limit: time_limit
                .filter(|ms| *ms > 0)
                .map(|ms| Duration::from_millis(ms.next_multiple_of(60_000))),
            wait: wait.map(|seconds| Duration::from_secs(seconds.into())),
            plane: options.get("distribution").map_or(Ok(0), plane)?,
            programs: options
                .has("multi-prog")
                .then(|| programs(program))
                .transpose()?,
            amounts,
            options,
            command,
        })
    }

    /// How long `--immediate` waits for resources.
    ///
    /// # Errors
    /// Its value is not a number.
    pub fn immediate(options: &Options) -> Result<Option<Duration>, String> {
        let seconds = if options.get("immediate") == Some("") {
            Some(1)
        } else {
            number(options, "immediate")?
        };
        Ok(seconds
            .filter(|it| *it > 0)
            .map(|it| Duration::from_secs(it.into())))
    }

    /// Whether task 0 gets a terminal, for which the caller's must be in raw mode.
    #[must_use]
    pub fn has_terminal(&self) -> bool {
        self.options.has("pty") && std::io::stdin().is_terminal()
    }

    /// The program of `--prolog` or `--epilog`, with the step's command as its arguments.
    pub(super) fn hook(&self, option: &str) -> Option<std::process::Command> {
        let mut command = std::process::Command::new(hook(&self.options, option)?);
        command.args(&self.command);
        Some(command)
    }

    pub(super) fn is_on(&self, option: &str) -> bool {
        self.options.get(option).is_some_and(|value| value != "0")
    }

    /// Prints a message, unless `--quiet` is set.
    pub(super) fn info(&self, text: &str) {
        if !self.options.has("quiet") {
            self.print(&format!("srun: {text}"));
        }
    }

    pub(super) fn print(&self, line: &str) {
        let end = if self.has_terminal() { "\r\n" } else { "\n" };
        print(&format!("{line}{end}"));
    }

    /// The nodes that the step may use, and those that it must use.
    fn select_nodes(&self, nodes: &[Node]) -> Result<(Vec<usize>, Vec<usize>), String> {
        let excluded = self
            .options
            .get("exclude")
            .map(values::node_names)
            .transpose()?
            .unwrap_or_default();
        let first = number(&self.options, "relative")?.unwrap_or(0) as usize;
        let allowed = nodes
            .iter()
            .enumerate()
            .skip(first)
            .filter(|(_, node)| !excluded.contains(&node.name));
        let position =
            |name: &String| Some(allowed.clone().find(|(_, node)| node.name == *name)?.0);
        let required: Option<Vec<usize>> =
            self.amounts.required_nodes.iter().map(position).collect();
        let mut required = required.ok_or(NO_NODES)?;
        required.sort_unstable();
        required.dedup();
        Ok((allowed.map(|(at, _)| at).collect(), required))
    }

    /// The node of each rank, from `SLURM_HOSTFILE` or `--distribution=arbitrary`; otherwise empty.
    fn layout(&self, nodes: &[Node], environment: &Environment) -> Result<Vec<usize>, String> {
        let distribution = self.options.get("distribution");
        let is_arbitrary = distribution.map(|it| it.to_lowercase().starts_with(ARBITRARY));
        let list = self
            .options
            .get("nodelist")
            .filter(|_| self.options.on_command_line("nodelist"));
        let text = match (list, environment.get("SLURM_HOSTFILE"), is_arbitrary) {
            (Some(list), _, Some(true)) if !list.contains('/') => list.to_owned(),
            (Some(path), _, Some(true)) => read_hostfile(path)?,
            (None, Some(path), Some(true) | None) => read_hostfile(path)?,
            (None, None, Some(true)) => {
                return Err(
                    "--distribution=arbitrary needs --nodelist or SLURM_HOSTFILE".to_owned(),
                );
            }
            _ => return Ok(Vec::new()),
        };
        let mut layout = Vec::new();
        for word in text
            .lines()
            .flat_map(|line| line.split('#').next())
            .flat_map(str::split_whitespace)
        {
            let (names, times) = word.split_once('*').unwrap_or((word, "1"));
            let times: u16 = times
                .parse()
                .map_err(|_| format!("invalid node list '{word}'"))?;
            for name in mete_common::hostlist::expand(names).map_err(|it| it.to_string())? {
                let at = nodes
                    .iter()
                    .position(|node| node.name == name)
                    .ok_or(NO_NODES)?;
                layout.extend(std::iter::repeat_n(at, times.into()));
            }
        }
        let (tasks, listed) = (self.amounts.tasks as usize, layout.len());
        if listed == 0 || (tasks > listed && self.options.on_command_line("ntasks")) {
            return Err(format!(
                "Requested {} tasks, but the node list has {listed}",
                tasks.max(1)
            ));
        }
        layout.truncate(if tasks == 0 { listed } else { tasks });
        Ok(layout)
    }

    pub(super) fn demand(
        &self,
        nodes: &[Node],
        environment: &Environment,
    ) -> Result<Demand, String> {
        let layout = self.layout(nodes, environment)?;
        let mut demand = self.demand_by_counts(nodes, layout.len())?;
        if self.amounts.cpus_per_task > 0 {
            demand.exact = true;
            self.warn_about_cpus(environment);
        }
        demand.all_gpus = self.inherits_gpus && !environment.contains_key(IMPLICIT_GPUS);
        if !layout.is_empty() {
            demand.required.clone_from(&layout);
            demand.required.sort_unstable();
            demand.required.dedup();
            demand.allowed.clone_from(&demand.required);
            (demand.min_nodes, demand.max_nodes) = (demand.allowed.len(), demand.allowed.len());
            demand.layout = layout;
        }
        Ok(demand)
    }

    fn warn_about_cpus(&self, environment: &Environment) {
        if self.options.has("whole") {
            self.info("Ignoring --whole since -c/--cpus-per-task used");
        }
        let own = self.amounts.cpus_per_task;
        let of_job = environment.get("SLURM_CPUS_PER_TASK");
        if let Some(of_job) = of_job.filter(|it| it.parse().is_ok_and(|it: u32| it < own)) {
            self.info(&format!(
                "Job step's --cpus-per-task value exceeds that of job ({own} > {of_job}). Job step \
                 may never run."
            ));
        }
    }

    /// `listed` is the number of tasks in a layout, or 0.
    fn demand_by_counts(&self, nodes: &[Node], listed: usize) -> Result<Demand, String> {
        let requested = &self.amounts;
        let (mut allowed, mut required) = self.select_nodes(nodes)?;
        let (mut min, mut max) = (allowed.len(), allowed.len());
        if self.options.on_command_line("nodes") {
            min = requested.min_nodes as usize;
            max = max.min(min.max(requested.max_nodes as usize));
        }
        if min > nodes.len() {
            return Err(format!(
                "Only allocated {} nodes asked for {min}",
                nodes.len()
            ));
        }
        if min > max || max == 0 {
            return Err(NO_NODES.to_owned());
        }
        let first = allowed.iter().take(max).filter_map(|at| nodes.get(*at));
        let tasks = if listed > 0 {
            listed
        } else {
            self.tasks(&first.collect::<Vec<_>>())
        };
        if tasks < min && listed == 0 {
            self.info(&format!(
                "warning: can't run {tasks} processes on {min} nodes, setting nnodes to {tasks}"
            ));
        }
        (min, max) = (min.min(tasks), max.min(tasks));
        let per_node = requested.tasks_per_node as usize;
        if self.options.on_command_line("ntasks-per-node") && tasks > per_node * max {
            self.info(&format!(
                "warning: can't honor --ntasks-per-node set to {per_node} which doesn't match the \
                 requested tasks {tasks} with the maximum number of requested nodes {max}. Ignoring \
                 --ntasks-per-node."
            ));
        }
        if required.len() > max {
            allowed = std::mem::take(&mut required);
        } else if self.options.has("relative") && required.is_empty() {
            allowed.truncate(max);
        }
        let [gpus, gpus_per_node, gpus_per_task] = [
            requested.gpus,
            requested.gpus_per_node,
            requested.gpus_per_task,
        ]
        .map(|it| it as usize);
        let all_gpus = gpus.max(gpus_per_node * max).max(gpus_per_task * tasks);
        let cpus_per_task = match requested.cpus_per_task {
            0 => (all_gpus.saturating_mul(requested.cpus_per_gpu as usize) / tasks).max(1),
            given => given as usize,
        };
        let mib = |bytes: u64| usize::try_from(bytes >> 20).unwrap_or(usize::MAX);
        let exact = ["exact", "cpus-per-task", "cpus-per-gpu"]
            .iter()
            .any(|it| self.options.has(it));
        Ok(Demand {
            min_nodes: min.max(required.len()),
            max_nodes: max,
            allowed,
            required,
            tasks,
            cpus_per_task,
            memory_per_node: mib(requested.memory_per_node_bytes.unwrap_or(0)),
            memory_per_task: mib(requested.memory_per_cpu_bytes)
                .saturating_mul(cpus_per_task)
                .max(mib(requested.memory_per_gpu_bytes).saturating_mul(all_gpus) / tasks),
            gpus,
            gpus_per_node,
            gpus_per_task,
            exact: (exact || requested.exclusive) && !self.options.has("whole"),
            overlap: self.is_on("overlap"),
            overcommit: requested.overcommit,
            plane: self.plane,
            ..Demand::default()
        })
    }

    fn tasks(&self, nodes: &[&Node]) -> usize {
        let requested = &self.amounts;
        let gpus = match requested.gpus {
            0 => nodes.iter().map(|node| node.gpus).sum(),
            given => given as usize,
        };
        let filled = nodes
            .iter()
            .filter_map(|node| node.cpus.checked_div(requested.cpus_per_task as usize));
        let counts = [
            requested.tasks as usize,
            requested.tasks_per_node as usize * nodes.len(),
            requested.tasks_per_gpu as usize * gpus,
            requested
                .gpus
                .checked_div(requested.gpus_per_task)
                .unwrap_or(0) as usize,
        ];
        let count = counts.into_iter().find(|count| *count > 0);
        count.unwrap_or_else(|| nodes.len().max(filled.sum()))
    }

    /// The command of a task. In a `--multi-prog` file, `%t` is its rank and `%o` its offset among
    /// the ranks of its line.
    pub(super) fn command(&self, rank: u32) -> Result<Vec<String>, String> {
        let Some(programs) = &self.programs else {
            return Ok(self.command.clone());
        };
        let mut lines = programs
            .iter()
            .filter(|it| it.ranks.iter().any(|range| range.contains(&rank)));
        let line = lines
            .next()
            .ok_or_else(|| format!("--multi-prog has no program for task {rank}"))?;
        let offset = line
            .ranks
            .iter()
            .cloned()
            .flatten()
            .take_while(|it| *it != rank)
            .count();
        let fill = |word: &String| {
            word.replace("%t", &rank.to_string())
                .replace("%o", &offset.to_string())
        };
        Ok(line
            .words
            .iter()
            .map(fill)
            .chain(self.command.iter().skip(1).cloned())
            .collect())
    }
}

/// The shell of `salloc` stands in for a batch script: it has all of the job's first node, whatever
/// the job's variables say about tasks, and leaves that to the steps that it starts.
fn interactive(given: &Options) -> Result<Options, String> {
    let words = "--interactive --job-name=interactive --overlap --mpi=none -N1 -n1 -r0 -mblock";
    let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
    let (mut options, _) = Options::parse(Command::Srun, &words, &Environment::new())?;
    options.inherit(&given.only(&["chdir", "pty", "quiet", "x11"]));
    Ok(options)
}

fn read_hostfile(path: &str) -> Result<String, String> {
    std::fs::read_to_string(path)
        .map_err(|error| format!("cannot read the host file {path}: {error}"))
}

fn number(options: &Options, name: &str) -> Result<Option<u32>, String> {
    let parse = |text: &str| {
        text.parse()
            .map_err(|_| format!("Invalid numeric value \"{text}\" for --{name}."))
    };
    options.get(name).map(parse).transpose()
}

fn plane(distribution: &str) -> Result<usize, String> {
    let text = distribution.to_lowercase();
    let plane = match text.split([':', ',']).next().unwrap_or_default() {
        _ if text.ends_with(",pack") => None,
        "block" | "*" | "nopack" | ARBITRARY => Some(0),
        "cyclic" => Some(1),
        other => other
            .strip_prefix("plane=")
            .and_then(|size| size.parse().ok()),
    };
    plane.ok_or_else(|| {
        format!("--distribution={distribution} is not supported; use block, cyclic, arbitrary or plane=N")
    })
}

fn binding(options: &Options, requested: &SlurmRequest) -> Result<Binding, String> {
    let count = requested.cpus_per_task as usize;
    let rule = |name| Rule::parse(name, options.get(name).unwrap_or_default(), count.max(1));
    let cpus = rule("cpu-bind")?;
    Ok(Binding {
        is_implied: cpus.is_none(),
        cpus: cpus.unwrap_or(if count == 0 {
            Rule::None
        } else {
            Rule::Each { tasks: 1, count }
        }),
        gpus: rule("gpu-bind")?.unwrap_or(
            match (
                requested.gpus_per_task as usize,
                requested.tasks_per_gpu as usize,
            ) {
                (0, 0) => Rule::None,
                (0, tasks) => Rule::Each { tasks, count: 1 },
                (count, _) => Rule::Each { tasks: 1, count },
            },
        ),
        job_gpus: 0,
        selects_gpus: ["gres", "gpus", "gpus-per-node", "gpus-per-task", "gpu-bind"]
            .iter()
            .any(|it| options.has(it)),
    })
}

fn programs(path: &str) -> Result<Vec<Program>, String> {
    let text = std::fs::read_to_string(path);
    let text =
        text.map_err(|error| format!("cannot read the --multi-prog file {path}: {error}"))?;
    let range = |text: &str| {
        if text == "*" {
            return Some(0..=u32::MAX);
        }
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    let program = |line: &str| {
        let (ranks, command) = line.split_once(char::is_whitespace)?;
        Some(Program {
            ranks: ranks.split(',').map(range).collect::<Option<_>>()?,
            words: shlex::split(command).filter(|words| !words.is_empty())?,
        })
    };
    text.replace("\\\n", "")
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        .map(|line| {
            program(line)
                .ok_or_else(|| format!("invalid line in the --multi-prog file {path}: {line}"))
        })
        .collect()
}
