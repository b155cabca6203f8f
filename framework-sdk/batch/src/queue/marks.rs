//! Marks the attempts whose tasks are stuck, are suspended or leave their GPUs idle. The mark is not stored,
//! because the masters keep it.

use mete_proto::batch::v1::MailEvent;
use mete_sdk::model::Timestamp;
use mete_sdk::{Code, RunId};

use super::Queue;
use crate::allocation::split_run;

const MARKS: [Code; 3] = [Code::TaskStuck, Code::GpuIdle, Code::Suspended];

impl Queue {
    /// Sets or clears the mark according to a status of any of an attempt's runs.
    pub(crate) fn update_mark(
        &mut self,
        run: &RunId,
        (reason, message): (Option<Code>, &str),
        now: Timestamp,
    ) -> Option<()> {
        let (run, _rank) = split_run(run);
        self.jobs.live_attempt(&run)?;
        let (number, at) = self.jobs.locate(&run)?;
        let current = self.jobs.attempt_mut(number, at)?;
        (current.reason, current.message) = match reason {
            Some(code) if MARKS.contains(&code) => (code.to_string(), message.to_owned()),
            _ if MARKS.iter().any(|it| current.reason == it.as_str()) => Default::default(),
            _ => return None,
        };
        if reason == Some(Code::GpuIdle) {
            self.mails.notify(
                &mut self.jobs,
                &mut self.dirty,
                (number, at),
                MailEvent::GpuIdle,
                now,
            );
        }
        self.outbox.bump_revision();
        Some(())
    }
}
