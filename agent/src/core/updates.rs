//! The outbox of one run: numbers its statuses and keeps them until the masters acknowledge them.

use std::collections::VecDeque;

use mete_model::Status;

/// Statuses of one run that the broker has not confirmed, and the next number.
#[derive(Debug)]
pub(super) struct Updates {
    next_sequence: u64,
    unconfirmed: VecDeque<Status>,
}

impl Default for Updates {
    fn default() -> Self {
        Self {
            next_sequence: 1,
            unconfirmed: VecDeque::new(),
        }
    }
}

impl Updates {
    pub(super) fn restored(next_sequence: u64, unconfirmed: Vec<Status>) -> Self {
        let last = unconfirmed.last().map_or(0, |status| status.sequence);
        Self {
            next_sequence: next_sequence.max(last.saturating_add(1)).max(1),
            unconfirmed: unconfirmed.into(),
        }
    }

    /// The highest number given so far; 0 = none.
    pub(super) fn last_sequence(&self) -> u64 {
        self.next_sequence.saturating_sub(1)
    }

    pub(super) fn number(&mut self, mut status: Status) -> Status {
        status.sequence = self.next_sequence;
        self.next_sequence = self.next_sequence.saturating_add(1);
        self.unconfirmed.push_back(status.clone());
        status
    }

    pub(super) fn unconfirmed(&self) -> impl Iterator<Item = &Status> {
        self.unconfirmed.iter()
    }

    pub(super) fn is_settled(&self) -> bool {
        self.unconfirmed.is_empty()
    }

    /// Drops the statuses up to `sequence`.
    ///
    /// If `sequence` exceeds every number used, the agent has lost its checkpoint and the masters
    /// have seen more. The latest unacknowledged status is then renumbered above `sequence` and
    /// returned for resending.
    pub(super) fn confirm(&mut self, sequence: u64) -> Option<Status> {
        if sequence <= self.last_sequence() {
            while self
                .unconfirmed
                .front()
                .is_some_and(|status| status.sequence <= sequence)
            {
                self.unconfirmed.pop_front();
            }
            return None;
        }
        self.next_sequence = sequence.saturating_add(1);
        let mut last = self.unconfirmed.pop_back()?;
        last.coalesced = last.coalesced || !self.unconfirmed.is_empty();
        let merged = self.unconfirmed.iter().map(|status| status.resized);
        last.resized = merged.fold(last.resized, u64::max);
        self.unconfirmed.clear();
        Some(self.number(last))
    }
}
