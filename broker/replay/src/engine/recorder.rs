//! Records the history of each job, and of each element of an array.

use std::collections::BTreeMap;
use std::ops::Range;

use mete_model::task::Checkpoint;
use mete_model::{Code, PreemptionCost, RunId, Span, Status, TaskPhase};

use crate::schedule::{Attempt, End, History};
use crate::session::Session;
use crate::trace::Job;

#[derive(Default)]
pub(super) struct Recorder {
    /// In the order of the trace.
    entries: Vec<Entry>,
    /// The entries of the jobs in the queue, by id. Only an array has several.
    open: BTreeMap<String, Range<usize>>,
    /// The number of entries that have left the queue.
    pub(super) closed: usize,
}

#[derive(Clone, Default)]
struct Entry {
    attempts: Vec<Attempt>,
    end: Option<End>,
    live_tasks: usize,
    /// Why the first task of its last attempt ended.
    reason: Option<Code>,
    checkpoint: Option<Checkpoint>,
    is_suspendable: bool,
    is_suspended: bool,
    /// The first of the periods since its last launch.
    launched: usize,
}

impl Recorder {
    pub(super) fn has_jobs(&self) -> bool {
        !self.open.is_empty()
    }

    /// Adds a job with the id that the queue gave it, or the code of its refusal.
    pub(super) fn add(&mut self, id: Result<String, Code>, job: &Job) {
        let elements = job.element.map_or(1, |it| it.count);
        let entry = Entry {
            checkpoint: job.checkpoint,
            is_suspendable: job.is_suspendable,
            end: id.as_ref().err().map(|code| End::Refused(*code)),
            ..Entry::default()
        };
        let first = self.entries.len();
        self.entries.extend((0..elements).map(|_| entry.clone()));
        if let Ok(id) = id {
            self.open.insert(id, first..self.entries.len());
        }
    }

    /// The index of a run's entry, and whether that is an element of an array.
    fn index(&self, run: &RunId) -> Option<(usize, bool)> {
        let task = run.task.as_str();
        let (id, element) = task.split_once('/').unwrap_or((task, ""));
        let mut range = self.open.get(id)?.clone();
        if range.len() == 1 {
            return Some((range.start, false));
        }
        Some((range.nth(element.parse().ok()?)?, true))
    }

    /// Records the runs of one launch.
    pub(super) fn start(&mut self, runs: &[RunId], now: Span, session: &Session) {
        let is_array = runs
            .iter()
            .any(|it| matches!(self.index(it), Some((_, true))));
        for runs in runs.chunks(if is_array { 1 } else { usize::MAX }) {
            let Some((index, _)) = self.index(&runs[0]) else {
                continue;
            };
            let entry = &mut self.entries[index];
            (entry.live_tasks, entry.reason) = (runs.len(), None);
            (entry.launched, entry.is_suspended) = (entry.attempts.len(), false);
            entry.attempts.push(Attempt {
                started: now,
                ended: now,
                preempted_by: None,
                lost: Span::ZERO,
                held: session.held(runs),
            });
        }
    }

    /// Records a status of a running task, which may say that it is suspended or has resumed.
    pub(super) fn note(&mut self, status: &Status, at: Span, session: &Session) -> Option<()> {
        let (index, _) = self.index(&status.run)?;
        let (entry, is_suspended) = (
            &mut self.entries[index],
            status.reason == Some(Code::Suspended),
        );
        let last = entry
            .attempts
            .last_mut()
            .filter(|_| entry.is_suspended != is_suspended)?;
        entry.is_suspended = is_suspended;
        if is_suspended {
            (last.ended, last.preempted_by) = (at, session.cause(&status.run));
        } else {
            let next = Attempt {
                started: at,
                ended: at,
                preempted_by: None,
                ..last.clone()
            };
            entry.attempts.push(next);
        }
        Some(())
    }

    pub(super) fn is_suspendable(&self, run: &RunId) -> bool {
        self.index(run)
            .is_some_and(|(index, _)| self.entries[index].is_suspendable)
    }

    pub(super) fn end_task(&mut self, status: &Status, at: Span, session: &Session) {
        let Some((index, is_element)) = self.index(&status.run) else {
            return;
        };
        let entry = &mut self.entries[index];
        let Some(attempt) = entry.attempts.last_mut() else {
            return;
        };
        entry.live_tasks = entry.live_tasks.saturating_sub(1);
        entry.reason = entry.reason.or(status.reason);
        if !entry.is_suspended {
            attempt.ended = at;
        }
        if status.phase == TaskPhase::Killed && status.reason == Some(Code::Evicted) {
            attempt.preempted_by = attempt.preempted_by.or(session.cause(&status.run));
        } else if is_element && status.phase == TaskPhase::Finished {
            entry.end = Some(End::Completed);
        } else if is_element {
            entry.end = Some(End::Stopped(status.reason.unwrap_or(Code::Unknown)));
        }
        if attempt.preempted_by.is_some() {
            let cost = PreemptionCost::default().checkpoint(entry.checkpoint);
            let periods = &mut entry.attempts[entry.launched..];
            let length = |it: &Attempt| it.ended.0 - it.started.0;
            let mut lost = cost
                .unsaved(Span(periods.iter().map(length).sum()), status.at)
                .0;
            // The loss reaches back across its suspensions.
            for period in periods.iter_mut().rev() {
                period.lost = Span(lost.min(length(period)));
                lost -= period.lost.0;
            }
        }
    }

    /// The run time that the earlier attempts of a run have saved.
    pub(super) fn saved(&self, run: &RunId) -> Span {
        let attempts = self
            .index(run)
            .into_iter()
            .flat_map(|(index, _)| &self.entries[index].attempts);
        Span(attempts.map(|it| it.kept().0).sum())
    }

    /// Ends a job. If it was stopped, its tasks' reason replaces the one in `end`.
    pub(super) fn close(&mut self, id: &str, end: End) {
        let range = self.open.remove(id).unwrap_or_default();
        self.closed += range.len();
        for entry in &mut self.entries[range] {
            entry.end.get_or_insert(match (end, entry.reason) {
                (End::Stopped(_), Some(reason)) => End::Stopped(reason),
                _ => end,
            });
        }
    }

    /// All histories. `is_cut` says that running jobs could still have ended.
    pub(super) fn finish(mut self, now: Span, is_cut: bool, session: &Session) -> Vec<History> {
        for (id, range) in self.open {
            let reason = session.reason(&id);
            for entry in self.entries[range].iter_mut().filter(|it| it.end.is_none()) {
                if let Some(attempt) = entry.attempts.last_mut().filter(|_| entry.live_tasks > 0) {
                    if !entry.is_suspended {
                        attempt.ended = now;
                    }
                    entry.end = is_cut.then_some(End::Running);
                } else {
                    entry.end = reason.map(End::Unfinished);
                }
            }
        }
        let history = |entry: Entry| History {
            attempts: entry.attempts,
            // Unless it ends or waits, it is being preempted again and again.
            end: entry.end.unwrap_or(End::Unfinished(Code::Evicted)),
        };
        self.entries.into_iter().map(history).collect()
    }
}
