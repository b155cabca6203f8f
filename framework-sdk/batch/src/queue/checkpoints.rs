//! Records when running elements have saved their state, and how much work preemptions have cost a job.

use mete_sdk::model::{Span, Timestamp};
use mete_sdk::{Code, PreemptionCost};

use super::Queue;
use crate::job::Job;
use crate::job::element::State;
use crate::records;
use crate::refused::Refused;

/// The most that one time takes in a job's record.
const STORED_BYTES: usize = 20;

impl Job {
    /// The ranks of a gang save together.
    fn save_key(&self, at: usize) -> u32 {
        u32::try_from(if self.spec.gang { 0 } else { at }).unwrap_or(u32::MAX)
    }

    /// What preempting the element at a position costs.
    pub(super) fn cost_at(&self, at: usize) -> PreemptionCost {
        let saved_at = self.attempts.saved_at_ms.get(&self.save_key(at));
        self.preemption_cost()
            .saved_at(saved_at.copied().map(Timestamp))
    }

    /// Counts what an attempt has lost by its eviction.
    pub(super) fn note_loss(&mut self, at: usize) {
        let current = self.elements.get(at).and_then(|it| it.current.as_deref());
        // A fixed gang ends as a whole, so one rank stands for all.
        let counts = at == 0 || !self.spec.gang || self.is_elastic();
        let Some(current) = current.filter(|it| counts && it.started.0 > 0) else {
            return;
        };
        let paused = self.suspended_ms(at, current.ended);
        let ran = Span(
            current
                .ended
                .since(current.started)
                .0
                .saturating_sub(paused),
        );
        let lost = self.cost_at(at).unsaved(ran, current.ended);
        if lost > Span::ZERO && self.spec.session.is_none() {
            self.attempts.losses = self.attempts.losses.saturating_add(1);
            self.attempts.lost_ms = self.attempts.lost_ms.saturating_add(lost.0);
        }
    }

    /// Drops the time of an element whose attempt has ended. A gang's is harmless, since it precedes
    /// all later attempts.
    pub(super) fn forget_save(&mut self, at: usize) {
        if !self.spec.gang {
            let key = self.save_key(at);
            self.attempts.saved_at_ms.remove(&key);
        }
    }
}

impl Queue {
    /// Records that the selected elements that run have saved their state.
    pub(super) fn record_checkpoint(
        &mut self,
        selector: &str,
        dry_run: bool,
        now: Timestamp,
    ) -> Result<(), Refused> {
        let (number, mut positions) = self.jobs.select(selector)?;
        let job = self.jobs.named(&number.to_string())?;
        if job.is_in_session() || job.spec.session.is_some() {
            let detail = format!("'{selector}' runs in executors, which are preempted as a whole");
            return Err(Refused::new(Code::Unsupported, detail));
        }
        positions.retain(|at| {
            job.elements
                .get(*at)
                .is_some_and(|it| it.state == State::Running)
        });
        if positions.is_empty() {
            return Err(Refused::new(
                Code::NotReady,
                format!("'{selector}' is not running"),
            ));
        }
        let keys = Vec::from_iter(positions.into_iter().map(|at| job.save_key(at)));
        let added = keys
            .iter()
            .filter(|it| !job.attempts.saved_at_ms.contains_key(it))
            .count();
        if added > 0 && records::job_bytes(job) + added * STORED_BYTES > records::MAX_JOB_BYTES {
            let detail =
                "too many elements have recorded a checkpoint; state an interval with --checkpoint";
            return Err(Refused::field("jobs", detail));
        }
        if let Some(job) = self.jobs.get_mut(&number).filter(|_| !dry_run) {
            job.attempts
                .saved_at_ms
                .extend(keys.into_iter().map(|it| (it, now.0)));
            self.dirty.mark_job(number);
        }
        Ok(())
    }
}
