//! Keeps the queue's timers and run times on elapsed time when the cluster's time is stepped.
//! The dates of `--begin` and `--deadline` stay as they are.

use mete_common::clock::Step;
use mete_sdk::model::Timestamp;

use super::Queue;
use crate::job::element::State;

impl Queue {
    pub(crate) fn clock_stepped(&mut self, step: Step, now: Timestamp) {
        self.ended_jobs.age_from(now);
        self.pending.clock_stepped(step);
        self.avoidance.clock_stepped(step);
        self.gangs.clock_stepped(step);
        self.warnings.clock_stepped(step);
        self.mails.clock_stepped(step);
        self.sessions.clock_stepped(step);
        // A step back may undo a jump from before the load, which moved no stored time. Times that
        // still precede the load therefore keep their dates.
        let loaded_at = self.loaded_at.take();
        let keep_until = loaded_at
            .filter(|at| step.apply(*at) < *at)
            .map(|at| step.apply(at));
        let shift = |at: Timestamp| match keep_until {
            Some(until) if at <= until => at,
            Some(_) | None => step.apply(at),
        };
        let open = self.jobs.values().filter(|job| !job.is_over());
        for number in open.map(|job| job.number).collect::<Vec<_>>() {
            let Some(job) = self.jobs.get_mut(&number) else {
                continue;
            };
            job.submitted = shift(job.submitted);
            job.started = job.started.map(shift);
            job.wait.since = job.wait.since.map(shift);
            self.outbox.touch(number);
            for warned in &mut job.attempts.warned {
                warned.from_ms = step.apply(Timestamp(warned.from_ms)).0;
                warned.until_ms = step.apply(Timestamp(warned.until_ms)).0;
            }
            for suspension in job
                .attempts
                .suspensions
                .iter_mut()
                .filter(|it| it.since_ms > 0)
            {
                suspension.since_ms = shift(Timestamp(suspension.since_ms)).0;
            }
            for at in 0..job.elements.touched().len() {
                if let Some(element) = job.elements.get_mut(at)
                    && matches!(element.state, State::Running | State::Cancelling)
                    && let Some(current) = &mut element.current
                    && current.started.0 > 0
                {
                    current.started = shift(current.started);
                    if let Some(it) = &mut current.details.suspension {
                        it.since = it.since.map(shift);
                    }
                }
            }
            self.dirty.mark_job(number);
            self.conditions.changed(number);
        }
        self.outbox.bump_revision();
    }
}
