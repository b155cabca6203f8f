//! The job options that Slurm's options translate to. Each can be set in [`JobFlags`], or written
//! as the flag of a `#BATCH` line.

use std::mem::discriminant;

use clap::{Args, ValueEnum};
use mete_common::values::{self, DeviceCount, some_text};
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::mail::Event;
use mete_jobs::submit::rules::{SignalAhead, Switches};
use mete_jobs::submit::values::exact_size;
use mete_sdk::model::quantity::LARGEST;
use mete_sdk::model::{Bytes, MilliCpu, Span};

/// One job option, named after its flag. A text is the script's own and is not yet validated,
/// because a later line may replace it and `mete batch convert` copies it as it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum JobOption {
    Name(String),
    Role(String),
    Reservation(String),
    Array(String),
    Begin(String),
    Deadline(String),
    Dependency(String),
    Chdir(String),
    Out(String),
    Err(String),
    Constraint(String),
    Licence(String),
    Priority(String),
    Time(Span),
    TimeMin(Span),
    Signal(SignalAhead),
    Checkpoint(String),
    Switches(Switches),
    MailOn(Vec<Event>),
    MailTo(String),
    OneCpu,
    Cores(u32),
    Memory(Bytes),
    Disk(Bytes),
    /// The count and the model, which may be empty.
    Gpus(u32, String),
    GpuModels(String),
    Gang(u32),
    SpreadOverNodes,
    OnePerNode,
    Launcher,
    SlurmNames,
    Hold,
    Requeue(bool),
    WholeCores,
    KeepUnmet,
    Append,
}

impl JobOption {
    /// Whether a job may have several of this kind.
    fn is_repeatable(&self) -> bool {
        matches!(self, Self::Constraint(_) | Self::Licence(_))
    }

    /// Whether this option overrides an earlier one.
    pub(crate) fn replaces(&self, earlier: &Self) -> bool {
        !self.is_repeatable() && discriminant(self) == discriminant(earlier)
    }

    /// The flag's name and its value, if it takes one.
    fn flag(&self) -> (&'static str, Option<String>) {
        let (name, value) = match self {
            Self::Name(text) => ("name", text.clone()),
            Self::Role(text) => ("role", text.clone()),
            Self::Reservation(text) => ("reservation", text.clone()),
            Self::Array(text) => ("array", text.clone()),
            Self::Begin(text) => ("begin", text.clone()),
            Self::Deadline(text) => ("deadline", text.clone()),
            Self::Dependency(text) => ("dependency", text.clone()),
            Self::Chdir(text) => ("chdir", text.clone()),
            Self::Out(text) => ("out", text.clone()),
            Self::Err(text) => ("err", text.clone()),
            Self::Constraint(text) => ("constraint", text.clone()),
            Self::Licence(text) => ("licence", text.clone()),
            Self::Priority(text) => ("priority", text.clone()),
            Self::Time(span) => ("time", exact_time(*span)),
            Self::TimeMin(span) => ("time-min", exact_time(*span)),
            Self::Signal(it) => ("signal", format!("{}@{}s", it.signal, it.before.0 / 1000)),
            Self::Switches(Switches { max, wait }) => {
                let wait = wait
                    .map(|it| format!("@{}s", it.0 / 1000))
                    .unwrap_or_default();
                ("switches", format!("{max}{wait}"))
            }
            Self::MailOn(events) => {
                let words = events.iter().filter_map(ValueEnum::to_possible_value);
                let words: Vec<String> = words.map(|it| it.get_name().to_owned()).collect();
                ("mail-on", words.join(","))
            }
            Self::Checkpoint(text) => ("checkpoint", text.clone()),
            Self::MailTo(text) => ("mail-to", text.clone()),
            Self::OneCpu => ("cpus", "1".to_owned()),
            Self::Cores(count) => ("cores", count.to_string()),
            Self::Memory(size) => ("memory", exact_size(size.0)),
            Self::Disk(size) => ("disk", exact_size(size.0)),
            Self::Gpus(count, model) if model.is_empty() => ("gpus", count.to_string()),
            Self::Gpus(count, model) => ("gpus", format!("{count}:{model}")),
            Self::GpuModels(text) => ("gpu-model", text.clone()),
            Self::Gang(count) => ("gang", count.to_string()),
            Self::SpreadOverNodes => ("spread", "node".to_owned()),
            Self::OnePerNode => ("spread", "node:1".to_owned()),
            Self::Launcher => return ("launcher", None),
            Self::SlurmNames => return ("slurm-names", None),
            Self::Hold => return ("hold", None),
            Self::Requeue(true) => return ("requeue", None),
            Self::Requeue(false) => return ("no-requeue", None),
            Self::WholeCores => return ("whole-cores", None),
            Self::KeepUnmet => return ("keep-unmet", None),
            Self::Append => return ("append", None),
        };
        (name, Some(value))
    }

    /// The words of its `#BATCH` line. A value from the script is joined to its flag, because it may
    /// begin with a `-`.
    pub(crate) fn words(&self) -> Vec<String> {
        let is_derived = matches!(
            self,
            Self::Role(_)
                | Self::OneCpu
                | Self::Cores(_)
                | Self::Memory(_)
                | Self::Gpus(..)
                | Self::Gang(_)
                | Self::OnePerNode
        );
        match self.flag() {
            (name, None) => vec![format!("--{name}")],
            (name, Some(value)) if is_derived => vec![format!("--{name}"), value],
            (name, Some(value)) => vec![format!("--{name}={value}")],
        }
    }

    fn set(&self, job: &mut JobFlags) -> Result<(), String> {
        match self {
            Self::Name(text) => job.name = Some(some_text(text)?),
            Self::Role(text) => job.needs.role = Some(some_text(text)?),
            Self::Reservation(text) => job.needs.reservation = some_text(text).ok(),
            Self::Array(text) => job.array = Some(some_text(text)?),
            Self::Begin(text) => job.when.begin = Some(text.parse()?),
            Self::Deadline(text) => job.when.deadline = Some(text.parse()?),
            Self::Dependency(text) => job.when.dependency = Some(some_text(text)?),
            Self::Chdir(text) => job.needs.chdir = Some(text.into()),
            Self::Out(text) => job.files.out = Some(some_text(text)?),
            Self::Err(text) => job.files.err = Some(some_text(text)?),
            Self::Constraint(text) => job.places.constraint.push(some_text(text)?),
            Self::Licence(text) => job.needs.licences.push(values::licence(text)?),
            Self::Priority(text) => job.needs.priority = Some(priority(text)?),
            Self::Time(span) => job.time = Some(*span),
            Self::TimeMin(span) => job.time_min = Some(*span),
            Self::Signal(ahead) => job.ends.signal = Some(*ahead),
            Self::Switches(it) => job.places.switches = Some(*it),
            Self::MailOn(events) => job.mail.on.clone_from(events),
            Self::MailTo(text) => job.mail.to = Some(text.clone()),
            Self::OneCpu => job.needs.cpus = Some(MilliCpu(1000)),
            Self::Cores(count) => job.needs.cores = Some(*count),
            Self::Memory(size) => job.needs.memory = Some(bounded(*size)?),
            Self::Disk(size) => job.needs.disk = Some(bounded(*size)?),
            Self::Gpus(count, model) => {
                let class = match model.as_str() {
                    "" => "gpu".to_owned(),
                    model => format!("gpu/{model}"),
                };
                let milli = u64::from(*count) * 1000;
                job.needs.gpus = Some(DeviceCount { class, milli });
            }
            Self::GpuModels(text) => job.needs.gpu_model = Some(values::gpu_models(text)?),
            Self::Gang(count) => job.gang = Some(*count),
            Self::SpreadOverNodes | Self::OnePerNode => job.places.spread = self.flag().1,
            Self::Launcher => job.launcher = true,
            Self::SlurmNames => job.slurm_names = true,
            Self::Hold => job.when.hold = true,
            Self::Checkpoint(text) => job.ends.checkpoint = Some(text.parse()?),
            Self::Requeue(it) => (job.ends.requeue, job.ends.no_requeue) = (*it, !it),
            Self::WholeCores => job.needs.whole_cores = true,
            Self::KeepUnmet => job.when.keep_unmet = true,
            Self::Append => job.files.append = true,
        }
        Ok(())
    }
}

/// Collects the options. An error has the wording that the same flags get in a `#BATCH` line.
pub(crate) fn collect(options: &[JobOption]) -> Result<JobFlags, String> {
    let mut job = JobFlags::default();
    for option in options {
        let (name, value) = option.flag();
        let value = value.unwrap_or_default();
        if value.is_empty() && matches!(option, JobOption::Chdir(_)) {
            return Err(format!(
                "a value is required for '{}' but none was supplied",
                usage(name)
            ));
        }
        option
            .set(&mut job)
            .map_err(|why| format!("invalid value '{value}' for '{}': {why}", usage(name)))?;
    }
    Ok(job)
}

/// A flag as the help shows it: `--begin <WHEN>`.
fn usage(name: &str) -> String {
    let mut command = JobFlags::augment_args(clap::Command::new("job"));
    command.build();
    let flag = command
        .get_arguments()
        .find(|flag| flag.get_long() == Some(name));
    flag.map(ToString::to_string).unwrap_or_default()
}

fn priority(text: &str) -> Result<i32, String> {
    let number = text.parse::<i64>().map_err(|error| error.to_string())?;
    i32::try_from(number).map_err(|_| format!("{number} is not in {}..={}", i32::MIN, i32::MAX))
}

/// Rejects a size that is too large, with the message of the size parser.
fn bounded(size: Bytes) -> Result<Bytes, String> {
    if size.0 > LARGEST {
        return values::bytes(&exact_size(size.0));
    }
    Ok(size)
}

/// Formats whole seconds without rounding, such as `1d12h30m`.
fn exact_time(span: Span) -> String {
    let (mut seconds, mut text) = (span.0 / 1000, String::new());
    for (unit, length) in [("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1)] {
        if seconds >= length {
            text += &format!("{}{unit}", seconds / length);
            seconds %= length;
        }
    }
    text
}
