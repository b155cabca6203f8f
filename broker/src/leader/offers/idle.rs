//! The timers of allocation rounds, for a simulated master that skips idle time.

use std::collections::BTreeMap;

use mete_allocator::reservation::idle;
use mete_model::{ClaimId, FrameworkId, Span, Timestamp};
use mete_state::State;

use super::Offers;
use super::balance::above_limit;
use crate::event::Monotonic;
use crate::leader::clock::Now;

/// What later rounds depend on besides the state.
#[derive(Clone, Debug)]
pub(crate) struct RoundMemory {
    reservations: idle::Checkpoint,
    starts: super::starts::Starts,
    usage: super::usage::UsageReading,
    ranks: super::users::UserRanks,
    competes_since: BTreeMap<(FrameworkId, ClaimId), Timestamp>,
    last_full_round: Option<Monotonic>,
}

impl Offers {
    pub(crate) fn memory(&self) -> RoundMemory {
        RoundMemory {
            reservations: idle::Checkpoint::of(self.view()),
            starts: self.starts.clone(),
            usage: self.usage.clone(),
            ranks: self.jobs.ranks.clone(),
            competes_since: self.reasons.competes_since.clone(),
            last_full_round: self.last_full_round,
        }
    }

    /// Restores what the first round builds on.
    pub(crate) fn restore_order(&mut self, memory: RoundMemory, now: Now) {
        memory.reservations.restore(self.cache.view_mut());
        (self.starts, self.jobs.ranks) = (memory.starts, memory.ranks);
        self.jobs.ranks.copied_at = Some(now.at);
        self.reasons.competes_since = memory.competes_since;
    }

    /// Restores the timers that the first round has reset.
    pub(crate) fn restore_timers(&mut self, memory: RoundMemory) {
        (self.usage, self.last_full_round) = (memory.usage, memory.last_full_round);
        self.is_forecast = true;
    }

    /// Whether the next iteration may have work, apart from a full round for waiting claims.
    pub(crate) fn is_busy(&self, state: &State) -> bool {
        self.published.is_stale
            || self.is_plan_due
            || self.cache.is_dirty()
            || !self.stale.is_empty()
            || self.jobs.is_behind(state)
            || !self.book.is_empty()
            || self.declines.iter().any(|(_, it)| it.until.is_some())
            || above_limit(state).next().is_some()
            || self.overcommitted().next().is_some()
    }

    /// When the next full round is due; `None` while no claim waits.
    pub(crate) fn next_full_round(&self) -> Option<Monotonic> {
        let next = self
            .last_full_round
            .map(|last| last.after(self.timing.full_round.0));
        self.reasons
            .anything_waits()
            .then(|| next.unwrap_or_default())
    }

    /// Counts the full rounds up to the one at `last` as done.
    pub(crate) fn skip_full_rounds(&mut self, last: Monotonic) {
        self.last_full_round = Some(last);
    }

    /// Updates the reservations as the skipped rounds would have, the last of which was at `last`.
    pub(crate) fn catch_up(&mut self, state: &State, rounds: u64, last: Now) {
        let (view, interval) = (self.cache.view_mut(), self.timing.full_round.0);
        let times = (0..rounds)
            .rev()
            .map(|ago| Timestamp(last.at.0 - ago * interval));
        idle::charge_rounds(view, self.published.for_rounds(), times);
        if view.reservations().next().is_none() {
            return;
        }
        if view.claims().all(|(.., it)| it.lasts.is_none())
            && state
                .all_runs()
                .all(|it| it.spec.time_limit.is_none() && it.kill.is_none())
        {
            idle::postpone(view, Span(rounds * interval));
        } else {
            self.cache.set_clock(last.at);
            self.cache.mark_all_dirty();
            self.update_reservations(state, last);
            self.cache.take_dirty();
        }
    }
}
