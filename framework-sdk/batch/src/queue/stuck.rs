//! Marks the attempts whose tasks are stuck. The mark is not stored, because agents repeat it.

use mete_sdk::{Code, ExtendedUpdate};

use super::Queue;
use crate::allocation::split_run;

impl Queue {
    /// Sets or clears the mark according to a status of any of an attempt's runs.
    pub(super) fn note_stuck(&mut self, update: &ExtendedUpdate) -> Option<()> {
        let (run, _rank) = split_run(&update.run());
        self.live_attempt(&run)?;
        let (number, at) = self.jobs.locate(&run)?;
        let current = self
            .jobs
            .get_mut(&number)?
            .elements
            .get_mut(at)?
            .current
            .as_mut()?;
        (current.reason, current.message) = if update.reason == Some(Code::TaskStuck) {
            (Code::TaskStuck.to_string(), update.message.clone())
        } else if current.reason == Code::TaskStuck.as_str() {
            Default::default()
        } else {
            return None;
        };
        self.outbox.bump_revision();
        Some(())
    }
}
