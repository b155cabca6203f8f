//! The timers of allocation rounds, for a simulated master that skips idle time.

use mete_state::State;

use super::Offers;
use super::balance::above_limit;
use crate::event::Monotonic;
use crate::leader::clock::Now;

impl Offers {
    /// Whether the next iteration may have work, apart from a full round for waiting claims.
    pub(crate) fn is_busy(&self, state: &State) -> bool {
        self.published.is_stale
            || self.cache.is_dirty()
            || !self.stale.is_empty()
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

    /// Moves the reservations' times forward, as a full round at `then` would have.
    pub(crate) fn renew_reservations(&mut self, state: &State, then: Now) {
        if self.view().reservations().next().is_some() {
            self.cache.set_clock(then.at);
            self.cache.mark_all_dirty();
            self.update_reservations(state, then);
            self.cache.take_dirty();
        }
    }
}
