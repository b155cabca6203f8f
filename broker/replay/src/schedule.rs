//! The result of a replay: when each job ran and how it ended. Times count from the first
//! submission.

use std::collections::BTreeMap;

use mete_model::quota::{Cause, Charge};
use mete_model::{Code, RolePath, Span};

/// What happened in a replay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// In the order of the trace's jobs.
    pub jobs: Vec<History>,
    /// The resources of all nodes.
    pub capacity: Charge,
    /// Each role's guarantee and grace period.
    pub roles: BTreeMap<RolePath, (Charge, Span)>,
    /// Likely mistakes in the configuration.
    pub warnings: Vec<String>,
}

/// What happened to one job.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    /// Oldest first.
    pub attempts: Vec<Attempt>,
    /// How it ended.
    pub end: End,
}

/// A period in which a job's tasks ran. A suspension ends one without a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attempt {
    /// When they started.
    pub started: Span,
    /// When they ended, or the replay did.
    pub ended: Span,
    /// The rule of the preemption that ended it, if any.
    pub preempted_by: Option<Cause>,
    /// The run time that the preemption has cost: all of it, or what followed the last checkpoint.
    pub lost: Span,
    /// What its tasks were granted. The policy may change what the job asked for.
    pub held: Charge,
}

impl Attempt {
    /// The run time that a later attempt need not repeat.
    pub(crate) fn kept(&self) -> Span {
        self.preempted_by.map_or(Span::ZERO, |_| {
            Span(self.ended.0 - self.started.0 - self.lost.0)
        })
    }
}

/// How a job ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// It ran for its whole run time.
    Completed,
    /// It was stopped for good, such as at its time limit.
    Stopped(Code),
    /// Its submission was refused.
    Refused(Code),
    /// It was still in the queue when the replay ended, with this waiting reason.
    Unfinished(Code),
    /// It was running when the replay reached its time limit.
    Running,
}

impl History {
    /// When its last attempt ended, if the job did too.
    #[must_use]
    pub fn ended(&self) -> Option<Span> {
        let has_ended = matches!(self.end, End::Completed | End::Stopped(_));
        self.attempts
            .last()
            .filter(|_| has_ended)
            .map(|it| it.ended)
    }

    /// All its time in the queue, also after preemptions; `None` unless it has ended.
    #[must_use]
    pub fn wait(&self, submitted: Span) -> Option<Span> {
        let ran: u64 = self
            .attempts
            .iter()
            .map(|it| it.ended.0 - it.started.0)
            .sum();
        Some(Span(self.ended()?.0.saturating_sub(submitted.0 + ran)))
    }

    /// How much later it ended than on an idle cluster: its wait, and the work that was lost.
    #[must_use]
    pub fn delay(&self, submitted: Span) -> Option<Span> {
        let last = self.ended().and(self.attempts.last())?;
        let earlier = self.attempts.iter().rev().skip(1);
        let kept: u64 = earlier.map(|it| it.kept().0).sum();
        Some(Span(last.started.0.saturating_sub(submitted.0 + kept)))
    }

    /// How often it was preempted.
    #[must_use]
    pub fn preemptions(&self) -> usize {
        self.attempts
            .iter()
            .filter(|it| it.preempted_by.is_some())
            .count()
    }
}
