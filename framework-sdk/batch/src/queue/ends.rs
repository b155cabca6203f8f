//! Bookkeeping at the end of an attempt: its reason, usage and setup failures.

use mete_sdk::model::Timestamp;
use mete_sdk::{Code, TaskUpdate};

use super::Queue;
use crate::element::{Attempt, SetupFailures};
use crate::retry::{End, Next, is_unprepared};

impl Queue {
    /// Propagates the end of an attempt to its gang or session.
    pub(super) fn follow_end(
        &mut self,
        (number, at): (u64, usize),
        (next, update): (Next, &TaskUpdate),
        now: Timestamp,
    ) {
        self.follow_gang(number, next, now);
        self.executor_ended((number, at), update);
    }
}

/// Records how a run ended. A requested kill gets no reason.
pub(super) fn note_end(present: &mut Attempt, update: &TaskUpdate, cancelling: bool) {
    let asked_for = |code: &Code| cancelling && *code == Code::KilledByFramework;
    let reason = update.reason.filter(|code| !asked_for(code));
    present.ended = update.at;
    present.reason = reason.map_or_else(String::new, |code| code.as_str().to_owned());
    present.message.clone_from(&update.message);
    present.usage = update.usage;
}

/// Counts consecutive setup failures, including this attempt, and their distinct nodes.
pub(super) fn note_unprepared(
    known: &mut Option<Box<SetupFailures>>,
    end: End,
    node: String,
) -> (u8, u8) {
    if !is_unprepared(end) {
        *known = None;
        return (0, 0);
    }
    let unprepared = known.get_or_insert_default();
    unprepared.attempts = unprepared.attempts.saturating_add(1);
    unprepared.nodes.insert(node);
    let nodes = u8::try_from(unprepared.nodes.len()).unwrap_or(u8::MAX);
    (unprepared.attempts, nodes)
}

/// The message for an element that failed setup too often.
pub(super) fn given_up(unprepared: &SetupFailures, message: &str) -> String {
    let nodes: Vec<&str> = unprepared.nodes.iter().map(String::as_str).collect();
    format!(
        "gave up after {} attempts in a row failed during setup (on {}); check the job's \
         requests, such as its memory; last error: {message}",
        unprepared.attempts,
        nodes.join(", ")
    )
}
