//! Slows allocation while the leader is behind.
//!
//! Each offered task later costs a launch, statuses and acknowledgements. A window therefore limits
//! the tasks in each framework's unanswered offers, and follows the lag as TCP's congestion window
//! follows loss. Rounds still consider every claim, so order, reasons and preemption are unchanged.

use std::collections::BTreeMap;

use mete_model::{FrameworkId, Span};
use mete_state::State;

use super::Offers;
use super::book::Touched;
use crate::load::{Load, TARGET_LAG};

const MIN_WINDOW: u32 = 64;

/// An unused window returns to this size, which bounds the next burst.
const RESTING_WINDOW: u32 = 4_096;

/// Under overload, the time between full rounds is this multiple of the lag, up to a limit.
const ROUND_SPACING: u64 = 8;
const MAX_ROUND_INTERVAL: Span = Span::seconds(10);

#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// `None` if the lag is not measured.
    window: Option<u32>,
    /// The frameworks whose windows the last round left full.
    full: Vec<FrameworkId>,
    /// Whether a window was full since the last probe.
    was_full: bool,
    pub(super) min_round_interval: Span,
}

fn next_window(window: u32, lag: Span, was_full: bool, is_overloaded: bool) -> u32 {
    if lag > TARGET_LAG {
        let scaled = u64::from(window) * TARGET_LAG.0 / lag.0;
        return u32::try_from(scaled)
            .unwrap_or(window)
            .max(window / 2)
            .max(MIN_WINDOW);
    }
    let step = match is_overloaded {
        true => window / 16,
        false if lag.0 < TARGET_LAG.0 / 4 => window,
        false => window / 4,
    };
    match (was_full, is_overloaded) {
        (true, _) => window.saturating_add(step),
        (false, true) => window,
        (false, false) => (window - window / 8).max(RESTING_WINDOW),
    }
}

impl Offers {
    pub(crate) fn set_load(&mut self, load: Load) {
        let throttle = &mut self.throttle;
        let spacing = if load.is_overloaded { ROUND_SPACING } else { 0 };
        throttle.min_round_interval =
            Span(load.peak.0.saturating_mul(spacing)).min(MAX_ROUND_INTERVAL);
        let window = throttle.window.get_or_insert(RESTING_WINDOW);
        let Some(lag) = load.sample else { return };
        let was_full = std::mem::take(&mut throttle.was_full) || !throttle.full.is_empty();
        let before = std::mem::replace(
            window,
            next_window(*window, lag, was_full, load.is_overloaded),
        );
        if *window > before {
            let relieved: std::collections::BTreeSet<_> = throttle.full.drain(..).collect();
            self.stale.touched(Touched {
                frameworks: relieved.clone(),
                relieved,
                ..Touched::default()
            });
        }
    }

    fn offer_room(&self, state: &State) -> BTreeMap<FrameworkId, u32> {
        let room = |id| {
            Some((
                id,
                self.throttle
                    .window?
                    .saturating_sub(self.book.slots_offered_to(id)),
            ))
        };
        state.frameworks().map_while(|it| room(it.id)).collect()
    }

    /// Applies the windows to the next round.
    pub(super) fn begin_throttled_round(&mut self, state: &State) {
        let room = self.offer_room(state);
        self.cache.view_mut().set_offer_room(room);
    }

    /// Notes the full windows. Explanations, which read the view between rounds, must not see them.
    pub(super) fn end_throttled_round(&mut self, state: &State) {
        let room = self.offer_room(state).into_iter();
        self.throttle.full = room.filter(|it| it.1 == 0).map(|it| it.0).collect();
        self.throttle.was_full |= !self.throttle.full.is_empty();
        self.cache.view_mut().set_offer_room(BTreeMap::new());
    }
}
