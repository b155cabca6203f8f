//! Lets a scenario's clock jump over the time in which nothing happens.

use mete_broker::event::Monotonic;
use mete_model::Span;
use mete_state::State;

use super::{Cluster, HEARTBEAT_INTERVAL, PAUSE};
use crate::event_queue::MILLISECOND;

/// The master does not announce the timers of its failure detector. They have all run out this long
/// after a connection has opened or closed.
const DETECTION_TIME: Span = Span::minutes(1);

/// How the clock advances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// It jumps to the next tick at which something can happen.
    Skip,
    /// The master runs at every tick, as a live one does. This is the reference for `Skip`.
    Tick,
}

impl Cluster {
    /// The time by the clock to which it may jump on the way to `until`; `None` if it must tick.
    pub(super) fn skip_idle(&mut self, until: Span) -> Option<Span> {
        let (now, tick) = (self.clock().0, self.master.timing().due_turn.0);
        if self.pace == Pace::Tick || now < self.last_link_change.0 + DETECTION_TIME.0 {
            return None;
        }
        let timer = self.master.read_state(State::next_due);
        let ends = [
            // The next step may cut a node off, whose timeout counts from its last regular heartbeat.
            Some(until.0.saturating_sub(HEARTBEAT_INTERVAL.0)),
            self.queue.next().map(|due| due / MILLISECOND),
            timer.map(|due| due.since(self.origin).0),
        ];
        // The master checks its deadlines in its first iteration, and then once per tick. Landing on
        // such a check keeps their phase, so the steps are those of a clock that never jumps.
        let check_until = |time: u64| {
            let check = time.checked_sub(PAUSE.0)? / tick * tick + PAUSE.0;
            (check > now).then_some(check)
        };
        let end = check_until(ends.into_iter().flatten().min()?.checked_sub(1)?)?;
        let next = self.master.skip_idle(Monotonic(end)).map_or(end, |it| it.0);
        check_until(next).map(Span)
    }
}
