//! The jobs of a trace, and the choice of its format and of each job's role.

pub mod checkpoints;
mod csv;
mod dates;
mod history;
mod sacct;
mod swf;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use clap::{Args, ValueEnum};
use mete_cli::error::{CliError, Outcome};
use mete_common::values;
use mete_model::policy::Policy;
use mete_model::{Bytes, ClassPath, MilliCpu, RolePath, Span, Timestamp};
use mete_proto::batch::v1::QueriedJob;
use mete_proto::types::v1::Constraints;
use mete_simulator::random::Rng;

use crate::input;

/// The most tasks of a gang.
pub(crate) const MAX_TASKS: u32 = 10_000;

/// The most jobs of a trace, counting each element of an array.
const MAX_JOBS: u64 = 2_000_000;

/// [`Trace::jittered`] delays a submission by fewer seconds than this.
const JITTER_SECONDS: u64 = 60;

/// What the processors of an SWF trace are.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Processor {
    /// One CPU
    #[default]
    Cpu,
    /// One GPU and one CPU
    Gpu,
}

/// What decides the role of a job that names none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum RoleBy {
    /// Each user is a role
    #[default]
    User,
    /// Each group is a role
    Group,
    /// Jobs are in the policy's default role, or else in the role batch
    None,
}

/// How to interpret a trace.
#[derive(Clone, Debug, Default, Args)]
pub struct Options {
    /// What a processor of an SWF trace is
    #[arg(long, value_name = "KIND", value_enum, default_value_t)]
    pub processor: Processor,
    /// What decides the role of a job that names none
    #[arg(long, value_name = "FIELD", value_enum, default_value_t)]
    pub role_by: RoleBy,
    /// Put the jobs of this user, group or role of the trace in another role; repeatable
    #[arg(long, value_name = "NAME=ROLE", value_delimiter = ',', value_parser = values::key_value)]
    pub map: Vec<(String, String)>,
    /// The site policy, which has the default roles, partitions and QOS.
    #[arg(skip)]
    pub policy: Arc<Policy>,
}

/// What all tasks of a job need together.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size {
    /// CPUs.
    pub cpu: MilliCpu,
    /// Memory.
    pub memory: Bytes,
    /// The class of its GPUs, and their number in thousandths.
    pub gpus: Option<(ClassPath, u64)>,
    /// The number of equal tasks; `None` for the fewest that fit the nodes.
    pub tasks: Option<u32>,
}

/// A job's place in an array, whose elements follow each other in the trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Element {
    /// From 0.
    pub index: u32,
    /// The size of the array.
    pub count: u32,
}

/// Where and under which rules a job runs. Names may be empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Request {
    /// The user's group.
    pub group: String,
    /// Partitions, separated by commas.
    pub partition: String,
    /// The QOS.
    pub qos: String,
    /// The trace states no CPUs.
    pub default_cpus: bool,
    /// As in a job's spec.
    pub band: i32,
    /// Its conditions on nodes and devices.
    pub constraints: Option<Arc<Constraints>>,
}

/// One job, or one element of an array. Its times are whole seconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// Empty if the trace names none.
    pub user: String,
    /// The role that is charged.
    pub role: RolePath,
    /// Since the first submission.
    pub submitted: Span,
    /// How long it runs unless it is stopped.
    pub runtime: Span,
    /// The time limit.
    pub time_limit: Option<Span>,
    /// Its resources.
    pub size: Size,
    /// Higher goes first within the role.
    pub priority: i32,
    /// All its tasks need the same value of the node label `rack`.
    pub one_rack: bool,
    /// A preemption ends it for good.
    pub no_requeue: bool,
    /// When it saves its state, from which a later attempt goes on.
    pub checkpoint: Option<mete_model::task::Checkpoint>,
    /// A policy that chooses suspension applies to it.
    pub is_suspendable: bool,
    /// `None` unless it is an element of an array.
    pub element: Option<Element>,
    /// Its partition and the like.
    pub request: Request,
    /// How long it really waited, if the trace says.
    pub recorded_wait: Option<Span>,
}

/// The contents of a trace file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// In the order of their submission.
    pub jobs: Vec<Job>,
    /// The number of records that cannot be replayed, by reason.
    pub skipped: BTreeMap<&'static str, usize>,
    /// Likely mistakes.
    pub warnings: Vec<String>,
    /// The date of the first submission, if the trace has dates.
    pub start: Option<Timestamp>,
}

/// A job, or why its record is skipped.
type Record = Result<Job, &'static str>;

const NEVER_STARTED: &str = "never started";
const NO_RUNTIME: &str = "no run time";
const NO_RESOURCES: &str = "no CPUs or GPUs";

impl Trace {
    /// Reads an SWF, CSV or `sacct` file, by its extension or else by its first line.
    ///
    /// # Errors
    /// The file cannot be read, is too large, has an invalid line or has no job that ran.
    pub fn read(path: &Path, options: &Options) -> Outcome<Self> {
        Self::parse(path, &Self::load(path)?, options)
    }

    /// The text of a file, for parsing it under several policies.
    ///
    /// # Errors
    /// It cannot be read, or is too large.
    pub fn load(path: &Path) -> Outcome<String> {
        input::read(path)
    }

    /// The jobs that a cluster has run.
    ///
    /// # Errors
    /// None has ended.
    pub fn of_history(jobs: &[QueriedJob], options: &Options) -> Outcome<Self> {
        let records = history::records(jobs, &mut Roles::new(options)?);
        Self {
            start: first_date(&records),
            ..Self::default()
        }
        .with(Path::new("the history of that period"), records)
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// As [`Trace::read`].
    pub fn parse(path: &Path, text: &str, options: &Options) -> Outcome<Self> {
        let mut roles = Roles::new(options)?;
        let has = |name: &str| {
            path.extension()
                .is_some_and(|it| it.eq_ignore_ascii_case(name))
        };
        let starts_like_swf = text
            .trim_start()
            .starts_with(|it: char| it == ';' || it.is_ascii_digit());
        let mut trace = Self::default();
        let records = if sacct::is_export(text) {
            let records = sacct::parse(path, text, &mut roles, &mut trace.warnings)?;
            trace.start = first_date(&records);
            records
        } else if has("swf") || starts_like_swf && !has("csv") {
            swf::parse(path, text, options.processor, &mut roles)?
        } else if options.processor == Processor::Gpu {
            return Err(CliError::flag(
                "--processor",
                "applies only to SWF; a CSV trace has the column gpus",
            ));
        } else {
            csv::parse(path, text, &mut roles, &mut trace.warnings)?
        };
        trace.warnings.extend(
            roles
                .unused
                .iter()
                .map(|name| format!("--map {name} matches no job")),
        );
        trace.with(path, records)
    }

    /// Reads an SWF file of any name. Processors are CPUs, and each user is a role.
    ///
    /// # Errors
    /// As [`Trace::read`].
    pub fn read_swf(path: &Path) -> Outcome<Self> {
        let records = swf::parse(
            path,
            &input::read(path)?,
            Processor::Cpu,
            &mut Roles::default(),
        )?;
        Self::default().with(path, records)
    }

    /// The same jobs, each submitted up to a minute later. An array moves as a whole.
    #[must_use]
    pub fn jittered(&self, seed: u64) -> Self {
        let (mut trace, mut random, mut delay) = (self.clone(), Rng::new(seed), Span::ZERO);
        for job in &mut trace.jobs {
            if job.element.is_none_or(|it| it.index == 0) {
                delay = Span::seconds(random.below(JITTER_SECONDS));
            }
            job.submitted.0 += delay.0;
        }
        // The sort is stable, so the elements of an array still follow each other.
        trace.jobs.sort_by_key(|job| job.submitted);
        // Times still count from the first submission, so no end can precede all jobs.
        let first = trace.jobs.first().map_or(0, |job| job.submitted.0);
        for job in &mut trace.jobs {
            job.submitted.0 -= first;
        }
        trace
    }

    /// Skips the jobs that are submitted after `end`.
    pub fn truncate(&mut self, end: Span) {
        let later = self.jobs.extract_if(.., |job| job.submitted > end).count();
        self.skipped
            .extend((later > 0).then_some(("submitted after the end", later)));
    }

    fn with(mut self, path: &Path, records: Vec<Record>) -> Outcome<Self> {
        let count = |job: &Job| job.element.map_or(1, |it| it.count);
        let counts = records.iter().flatten().map(|job| u64::from(count(job)));
        if counts.sum::<u64>() > MAX_JOBS {
            let fault = format!(" has more than {MAX_JOBS} jobs and array elements");
            return Err(input::invalid(path, fault).detail("replay a part of it"));
        }
        for record in records {
            match record {
                Ok(job) => self.jobs.extend((0..count(&job)).map(|index| Job {
                    element: job.element.map(|it| Element { index, ..it }),
                    ..job.clone()
                })),
                Err(reason) => *self.skipped.entry(reason).or_default() += 1,
            }
        }
        self.jobs.sort_by_key(|job| job.submitted);
        let first = self
            .jobs
            .first()
            .ok_or_else(|| input::invalid(path, " has no job that ran"))?
            .submitted;
        for job in &mut self.jobs {
            job.submitted.0 -= first.0;
            // A simulated task without a run time never ends.
            job.runtime = job.runtime.max(Span::seconds(1));
            job.time_limit = job.time_limit.filter(|limit| *limit > Span::ZERO);
        }
        Ok(self)
    }
}

/// The first submission of records whose times count from the Unix epoch.
fn first_date(records: &[Record]) -> Option<Timestamp> {
    records
        .iter()
        .flatten()
        .map(|it| Timestamp(it.submitted.0))
        .min()
}

/// Assigns roles to jobs.
#[derive(Default)]
struct Roles {
    by: RoleBy,
    map: BTreeMap<String, RolePath>,
    unused: BTreeSet<String>,
    policy: Arc<Policy>,
}

impl Roles {
    fn new(options: &Options) -> Outcome<Self> {
        let mut roles = Self {
            by: options.role_by,
            policy: Arc::clone(&options.policy),
            ..Self::default()
        };
        let map =
            values::once(options.map.clone()).map_err(|fault| CliError::flag("--map", fault))?;
        for (name, role) in map {
            let role = RolePath::new(&role).map_err(|fault| CliError::flag("--map", fault))?;
            roles.unused.insert(name.clone());
            roles.map.insert(name, role);
        }
        Ok(roles)
    }

    /// The role of a job with these fields, each of which may be empty.
    fn of(&mut self, role: &str, user: &str, request: &Request) -> Result<RolePath, String> {
        let (prefix, name) = match self.by {
            RoleBy::User if role.is_empty() => ("user-", user),
            RoleBy::Group if role.is_empty() => ("group-", request.group.as_str()),
            RoleBy::User | RoleBy::Group | RoleBy::None => ("", role),
        };
        if let Some(role) = self.map.get(name) {
            self.unused.remove(name);
            return Ok(role.clone());
        }
        let partition = request.partition.split(',').next().unwrap_or_default();
        let role = match name {
            "" => self
                .policy
                .default_role(user, partition)
                .map_or_else(|| RolePath::new("batch"), Ok),
            id if id.parse::<u64>().is_ok() => RolePath::new(&format!("{prefix}{id}")),
            name => RolePath::new(name),
        };
        role.map_err(|fault| format!("{fault}; choose a role with --map NAME=ROLE"))
    }
}
