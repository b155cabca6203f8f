//! Slurm's options that mean the same as one of mete's [`JobFlags`].

use std::mem::discriminant;

use mete_common::values::{self, some_text};
use mete_jobs::submit::flags::JobFlags;
use mete_jobs::submit::mail::Event;
use mete_jobs::submit::moments::Moment;
use mete_jobs::submit::rules::{SignalAhead, Switches};
use mete_jobs::submit::values::exact_size;
use mete_sdk::model::{Bytes, Span};

/// One job option, named after its flag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum JobOption {
    Name(String),
    Reservation(String),
    Array(String),
    Begin(u64),
    Deadline(u64),
    Dependency(String),
    Chdir(String),
    Out(String),
    Err(String),
    Constraint(String),
    Licence(String),
    Priority(i32),
    Time(Span),
    TimeMin(Span),
    Signal(SignalAhead),
    Checkpoint(String),
    Switches(Switches),
    MailOn(Vec<Event>),
    MailTo(String),
    Disk(Bytes),
    GpuModels(String),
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

    pub(crate) fn set(&self, job: &mut JobFlags) -> Result<(), String> {
        match self {
            Self::Name(text) => job.name = some_text(text).ok(),
            Self::Reservation(text) => job.needs.reservation = some_text(text).ok(),
            Self::Array(text) => job.array = Some(some_text(text)?),
            Self::Begin(ms) => job.when.begin = Some(Moment(*ms)),
            Self::Deadline(ms) => job.when.deadline = Some(Moment(*ms)),
            Self::Dependency(text) => job.when.dependency = Some(some_text(text)?),
            Self::Chdir(text) => job.needs.chdir = Some(some_text(text)?.into()),
            Self::Out(text) => job.files.out = Some(some_text(text)?),
            Self::Err(text) => job.files.err = Some(some_text(text)?),
            Self::Constraint(text) => job.places.constraint.push(some_text(text)?),
            Self::Licence(text) => job.needs.licences.push(values::licence(text)?),
            Self::Priority(it) => job.needs.priority = Some(*it),
            Self::Time(span) => job.time = Some(*span),
            Self::TimeMin(span) => job.time_min = Some(*span),
            Self::Signal(ahead) => job.ends.signal = Some(*ahead),
            Self::Switches(it) => job.places.switches = Some(*it),
            Self::MailOn(events) => job.mail.on.clone_from(events),
            Self::MailTo(text) => job.mail.to = Some(text.clone()),
            Self::Disk(size) => job.needs.disk = Some(values::bytes(&exact_size(size.0))?),
            Self::GpuModels(text) => job.needs.gpu_model = Some(values::gpu_models(text)?),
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
