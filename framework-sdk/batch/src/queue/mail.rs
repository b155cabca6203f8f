//! Decides which events of jobs are mailed, and holds the mail until the program takes it.
//!
//! A mail is stored with its event, and leaves only after that.

pub(crate) mod message;
pub(crate) mod spool;

use std::collections::BTreeSet;

use mete_common::clock::Step;
use mete_proto::batch::v1::{JobState, MailEvent};
use mete_sdk::model::{Span, Timestamp};

use self::spool::Spool;
use crate::job::element::State;
use crate::job::table::JobTable;
use crate::job::{Job, wire_state};
use crate::records::dirty::DirtyRecords;

const REMINDERS: [(MailEvent, u64); 3] = [
    (MailEvent::TimeLimit50, 50),
    (MailEvent::TimeLimit80, 80),
    (MailEvent::TimeLimit90, 90),
];

#[derive(Debug, Default)]
pub(crate) struct Mails {
    is_enabled: bool,
    pub(crate) spool: Spool,
    /// Time, job, position, attempt and event.
    reminders: BTreeSet<(Timestamp, u64, usize, u32, MailEvent)>,
}

fn wants(job: &Job, event: MailEvent) -> bool {
    event == MailEvent::GpuIdle
        || (job.spec.mail.as_ref()).is_some_and(|it| it.events.contains(&i32::from(event)))
}

/// Whether one mail stands for all the elements of an array or a gang.
fn is_summarized(job: &Job) -> bool {
    let per_element = job.spec.mail.as_ref().is_some_and(|it| it.per_element);
    job.is_array() && (job.spec.gang || !per_element)
}

impl Mails {
    pub(super) fn clock_stepped(&mut self, step: Step) {
        let reminders = self.reminders.iter();
        self.reminders = reminders
            .map(|&(when, job, at, attempt, event)| (step.apply(when), job, at, attempt, event))
            .collect();
    }

    /// Schedules the reminders of a running element's time limit that are still to come.
    pub(super) fn add_reminders(&mut self, job: &Job, at: usize, now: Timestamp) {
        let current = job.elements.get(at).and_then(|it| it.current.as_deref());
        let Some(current) = current.filter(|it| self.is_enabled && it.started.0 > 0) else {
            return;
        };
        let (limit, paused) = (job.time_limit_of(at), job.suspended_ms(at, now));
        for (event, percent) in REMINDERS {
            let after = (limit / 100 * percent).saturating_add(paused);
            let when = current.started.after(Span(after));
            if limit > 0 && when > now && wants(job, event) && !job.is_suspended(at) {
                self.reminders
                    .insert((when, job.number, at, current.attempt, event));
            }
        }
    }

    pub(super) fn remove_reminders(&mut self, elements: &BTreeSet<(u64, usize)>) {
        self.reminders
            .retain(|it| !elements.contains(&(it.1, it.2)));
    }

    /// Returns the previous setting.
    pub(crate) fn set_enabled(&mut self, is_enabled: bool) -> bool {
        std::mem::replace(&mut self.is_enabled, is_enabled)
    }

    /// Mails an event of an element, if its job asks for that.
    pub(super) fn notify(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        (number, at): (u64, usize),
        event: MailEvent,
        now: Timestamp,
    ) {
        let job = jobs.get_mut(&number);
        let Some(job) = job.filter(|it| self.is_enabled && wants(it, event)) else {
            return;
        };
        // A dependency belongs to the whole job, and is evaluated again after a restart.
        let is_whole =
            is_summarized(job) || matches!(event, MailEvent::InvalidDepend | MailEvent::GpuIdle);
        if is_whole && !matches!(event, MailEvent::End | MailEvent::Fail) {
            if job.mailed.contains(&i32::from(event)) {
                return;
            }
            job.mailed.push(event.into());
            dirty.mark_job(number);
        }
        self.spool.add(&job.spec.user, || {
            message::compose(job, (at, is_whole), event, now)
        });
    }

    /// Mails the start of an element's attempt.
    pub(super) fn notify_start(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        (number, at): (u64, usize),
        now: Timestamp,
    ) {
        self.notify(jobs, dirty, (number, at), MailEvent::Begin, now);
        if let Some(job) = jobs.get(&number) {
            self.add_reminders(job, at, now);
        }
    }

    /// Mails the end of an element, or of its job if that was the last one.
    pub(super) fn notify_end(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        (number, at): (u64, usize),
        state: State,
        now: Timestamp,
    ) {
        if state == State::Timeout {
            self.notify(jobs, dirty, (number, at), MailEvent::TimeLimit, now);
        }
        let job = jobs.get(&number).filter(|it| it.spec.mail.is_some());
        let Some(job) = job.filter(|it| it.is_over() || !is_summarized(it)) else {
            return;
        };
        let state = if is_summarized(job) {
            job.state()
        } else {
            wire_state(state)
        };
        let has_failed = !matches!(state, JobState::Completed | JobState::Cancelled);
        let event = if has_failed && wants(job, MailEvent::Fail) {
            MailEvent::Fail
        } else {
            MailEvent::End
        };
        self.notify(jobs, dirty, (number, at), event, now);
    }

    /// Mails the reminders that are due. Returns the next timer.
    pub(super) fn remind(
        &mut self,
        jobs: &mut JobTable,
        dirty: &mut DirtyRecords,
        now: Timestamp,
    ) -> Option<Timestamp> {
        while let Some((when, number, at, attempt, event)) = self.reminders.first().copied() {
            if when > now {
                return Some(when);
            }
            self.reminders.pop_first();
            let element = jobs.get(&number).and_then(|it| it.elements.get(at));
            if element.is_some_and(|it| it.state == State::Running && it.attempt() == attempt) {
                self.notify(jobs, dirty, (number, at), event, now);
            }
        }
        None
    }
}
