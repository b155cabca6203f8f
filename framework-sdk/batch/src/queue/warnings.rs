//! Warning signals (`--signal`), sent ahead of an element's time limit or eviction, and signals
//! that users send.

use std::collections::{BTreeMap, BTreeSet};

use mete_common::clock::Step;
use mete_jobs::step_helper::Target;
use mete_proto::batch::v1::{JobSpec, Warned};
use mete_sdk::model::quota::TicketId;
use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, RunId, TaskPhase, TaskUpdate};

use crate::job::Job;
use crate::job::element::{Attempt, State};
use crate::job::retry::End;
use crate::job::table::JobTable;
use crate::launch::LAUNCHED_LABEL;
use crate::launch::argv::has_steps;
use crate::records::dirty::DirtyRecords;
use crate::refused::Refused;

/// Deadlines arrive as remaining time, so two within this many milliseconds count as the same.
const SAME_DEADLINE: u64 = 1_000;

/// Maximum number of eviction warnings in a job's record.
const MAX_STORED: usize = 512;

/// Maximum number of elements signalled in one call.
const MAX_SIGNALLED: usize = 10_000;

/// The schedule of warning signals.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// Time, job, position and attempt.
    due: BTreeSet<(Timestamp, u64, usize, u32)>,
    /// The warning time and deadline of each run that will be evicted.
    evicted: BTreeMap<(u64, usize, u32), (Timestamp, Timestamp)>,
    /// The ticket that each of them is evicted for, as the broker describes it.
    tickets: BTreeMap<(u64, usize, u32), String>,
    /// The runs in the latest notice of each ticket.
    notices: BTreeMap<TicketId, BTreeSet<(u64, usize, u32)>>,
    /// Signals that are due.
    signals: Vec<Signal>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Signal {
    pub run: RunId,
    /// The node API of its agent.
    pub node_address: String,
    pub number: u8,
    pub target: Target,
    /// For the warning of a preemption, the time until then.
    pub notice: Option<Span>,
}

/// A run's launch time from its labels; 0 if unknown.
pub(super) fn launched(labels: &BTreeMap<String, String>) -> Timestamp {
    let launched = labels.get(LAUNCHED_LABEL).and_then(|at| at.parse().ok());
    Timestamp(launched.unwrap_or(0))
}

/// The placeholder ranks of a launcher job get no signals, which would kill them.
fn takes_signals(job: &Job, at: usize) -> bool {
    !job.spec.launcher || at == 0
}

/// Adds an eviction warning to the job's record.
fn store_warning(job: &mut Job, at: usize, attempt: u32, (from, until): (Timestamp, Timestamp)) {
    job.attempts.warned.push(Warned {
        position: u32::try_from(at).unwrap_or(u32::MAX),
        attempt,
        from_ms: from.0,
        until_ms: until.0,
    });
    let surplus = job.attempts.warned.len().saturating_sub(MAX_STORED);
    job.attempts.warned.drain(..surplus);
}

impl Warnings {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        let due = self.due.iter();
        self.due = due
            .map(|&(when, job, at, attempt)| (step.apply(when), job, at, attempt))
            .collect();
        for (from, until) in self.evicted.values_mut() {
            (*from, *until) = (step.apply(*from), step.apply(*until));
        }
    }

    /// Restores the eviction warning that an earlier process sent to a run, if any.
    pub(super) fn recall(&mut self, job: &Job, at: usize, attempt: u32) {
        let is_match =
            |it: &&Warned| usize::try_from(it.position) == Ok(at) && it.attempt == attempt;
        if let Some(warned) = job.attempts.warned.iter().rfind(is_match) {
            self.evicted.insert(
                (job.number, at, attempt),
                (Timestamp(warned.from_ms), Timestamp(warned.until_ms)),
            );
        }
    }

    /// Classifies the end of a run. One that exits after an eviction warning is assumed to have
    /// checkpointed, and counts as evicted whatever its exit code.
    pub(super) fn end_of(
        &mut self,
        (job, at): (u64, usize),
        update: &TaskUpdate,
        current: &mut Attempt,
    ) -> End {
        let ticket = self.tickets.remove(&(job, at, update.attempt));
        let notice = self.evicted.remove(&(job, at, update.attempt));
        let was_warned = notice.is_some_and(|(when, deadline)| {
            !self.due.remove(&(when, job, at, update.attempt))
                && (when..=deadline).contains(&update.at)
        });
        let has_exited = matches!(update.phase, TaskPhase::Finished | TaskPhase::Failed)
            && update.reason != Some(Code::TimeLimit);
        let (phase, reason) = if was_warned && has_exited {
            // The broker saw an ordinary exit, so its status does not name the ticket.
            if let Some(ticket) = ticket.filter(|ticket| !ticket.is_empty()) {
                current.message = format!("preempted by {ticket}; exited after the warning signal");
            }
            (TaskPhase::Killed, Some(Code::Evicted))
        } else {
            (update.phase, update.reason)
        };
        End {
            phase,
            reason,
            exit: update.exit,
        }
    }

    /// Cancels the time-limit warnings of these elements; eviction warnings stay.
    pub(super) fn remove(&mut self, elements: &BTreeSet<(u64, usize)>) {
        self.due.retain(|(when, job, at, attempt)| {
            let eviction = self.evicted.get(&(*job, *at, *attempt));
            !elements.contains(&(*job, *at)) || eviction.is_some_and(|(from, _)| from == when)
        });
    }

    /// Schedules the time-limit warning of a running element.
    pub(super) fn add(&mut self, spec: &JobSpec, (job, at): (u64, usize), current: &Attempt) {
        let Some(warning) = &spec.warning else {
            return;
        };
        let limit = match current.limit_ms {
            0 => crate::job::partitions::time_limit_in(spec, &current.partition),
            own => own,
        };
        if limit > 0 && current.started.0 > 0 {
            let after = limit.saturating_sub(warning.before_ms);
            let when = current.started.after(Span(after));
            self.due.insert((when, job, at, current.attempt));
        }
    }

    /// Schedules warnings for runs that will be evicted at `deadline`.
    pub(super) fn evicted_at(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        runs: &[RunId],
        deadline: Timestamp,
        because: &str,
        now: Timestamp,
    ) {
        for run in runs {
            let Some((number, at)) = jobs.locate(run) else {
                continue;
            };
            let Some(job) = jobs.get_mut(&number) else {
                continue;
            };
            let Some(warning) = job.spec.warning else {
                continue;
            };
            let key = (number, at, run.attempt);
            self.tickets.insert(key, because.to_owned());
            // A notice may be repeated, or the run may pass to another ticket. It is warned once.
            if let Some((from, until)) = self.evicted.get_mut(&key) {
                if until.0.abs_diff(deadline.0) < SAME_DEADLINE {
                    continue;
                }
                let was_sent = !self.due.remove(&(*from, number, at, run.attempt));
                if was_sent && now <= *until {
                    *until = deadline.max(*until);
                    store_warning(job, at, run.attempt, (*from, *until));
                    dirty.mark_job(number);
                    continue;
                }
            }
            let when = Timestamp(deadline.0.saturating_sub(warning.before_ms));
            self.due.insert((when, number, at, run.attempt));
            self.evicted.insert(key, (when, deadline));
        }
    }

    /// Cancels the unsent warnings of the runs that a ticket, and every other, no longer names.
    pub(super) fn spare_others(&mut self, jobs: &JobTable, ticket: TicketId, runs: &[RunId]) {
        let keys = runs.iter().filter_map(|run| {
            let (number, at) = jobs.locate(&crate::allocation::split_run(run).0)?;
            Some((number, at, run.attempt))
        });
        for key in self
            .notices
            .insert(ticket, keys.collect())
            .unwrap_or_default()
        {
            if let Some((when, _)) = self.evicted.get(&key)
                && !self.notices.values().any(|it| it.contains(&key))
                && self.due.remove(&(*when, key.0, key.1, key.2))
            {
                self.evicted.remove(&key);
                self.tickets.remove(&key);
            }
        }
        self.notices
            .retain(|_, keys| keys.iter().any(|key| self.evicted.contains_key(key)));
    }

    /// Queues the warnings that are due. Returns the next timer.
    pub(super) fn queue_due(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        now: Timestamp,
    ) -> Option<Timestamp> {
        while let Some((when, number, at, attempt)) = self.due.first().copied() {
            if when > now {
                return Some(when);
            }
            self.due.pop_first();
            let Some(job) = jobs.get_mut(&number).filter(|job| takes_signals(job, at)) else {
                continue;
            };
            let element = job.elements.get(at);
            let runs = element.filter(|it| it.state == State::Running && it.attempt() == attempt);
            let current = runs.and_then(|element| element.current.as_deref());
            if let (Some(current), Some(warning), Some(run)) =
                (current, &job.spec.warning, job.run(at))
            {
                let notice = self.evicted.get(&(number, at, attempt));
                let notice = notice.filter(|(from, _)| *from == when);
                self.signals.push(Signal {
                    notice: notice.map(|(_, until)| until.since(now)),
                    run,
                    node_address: current.node_address.clone(),
                    number: u8::try_from(warning.signal).unwrap_or(0),
                    target: if warning.steps && has_steps(&job.spec) {
                        Target::Steps(None)
                    } else {
                        Target::Main
                    },
                });
                // Stored before it is sent; after a restart, exit code 0 would look like success.
                if let Some((from, until)) = notice {
                    store_warning(job, at, attempt, (*from, *until));
                    dirty.mark_job(number);
                }
            }
        }
        None
    }

    /// Queues signals for the next delivery.
    pub(super) fn send(&mut self, signals: impl Iterator<Item = Signal>) {
        self.signals.extend(signals);
    }

    /// Signals that have become due since the last call.
    pub(super) fn take_signals(&mut self) -> Vec<Signal> {
        std::mem::take(&mut self.signals)
    }
}

/// The signals to send for `mete batch signal`.
///
/// # Errors
/// As for a cancel; `NOT_READY` if no selected element is running.
pub(crate) fn user_signals(
    jobs: &JobTable,
    selector: &str,
    number: u8,
    steps: &str,
) -> Result<Vec<Signal>, Refused> {
    let (job, positions) = jobs.select(selector)?;
    let Some(job) = jobs.get(&job) else {
        return Ok(Vec::new());
    };
    if job.is_in_session() {
        let detail = format!("'{selector}' runs in executors, which do not forward signals");
        return Err(Refused::new(Code::Unsupported, detail));
    }
    let target = match (steps, has_steps(&job.spec), steps.parse()) {
        // The command of any other job counts as its only step.
        ("", _, _) | ("all" | "full", false, _) => Target::Main,
        ("full", true, _) => Target::Full,
        ("all", true, _) => Target::Steps(None),
        (_, true, Ok(step)) => Target::Steps(Some(step)),
        _ => {
            return Err(Refused::new(
                Code::NotFound,
                format!("'{selector}' has no step '{steps:.20}'"),
            ));
        }
    };
    let elements = positions.into_iter().filter_map(|at| {
        let element = job.elements.get(at).filter(|_| takes_signals(job, at))?;
        let current = element.current.as_deref()?;
        (element.state == State::Running && current.running).then_some((at, current))
    });
    let signals = elements.filter_map(|(at, current)| {
        Some(Signal {
            run: job.run(at)?,
            node_address: current.node_address.clone(),
            number,
            target,
            notice: None,
        })
    });
    let signals: Vec<Signal> = signals.take(MAX_SIGNALLED.saturating_add(1)).collect();
    if signals.len() > MAX_SIGNALLED {
        let detail =
            format!("more than {MAX_SIGNALLED} elements are running; select a range of them");
        return Err(Refused::field("jobs", detail));
    }
    if signals.is_empty() {
        let over = job.is_over();
        let code = if over {
            Code::AlreadyTerminal
        } else {
            Code::NotReady
        };
        return Err(Refused::new(
            code,
            format!("'{selector}' has no running element"),
        ));
    }
    Ok(signals)
}
