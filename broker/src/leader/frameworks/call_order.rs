//! A reorder buffer that releases one framework's calls in numbered order.
//!
//! An early call waits up to two seconds for its predecessors, and a repeated call joins the one in
//! flight. Numbering resumes after the client's last answered call, so a new leader needs no state
//! from the old one. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use mete_state::Caller;

use super::fingerprint;
use crate::byte_budget::{Budget, BytePermit};
use crate::event::{Monotonic, ReplyTo};
use crate::request::FrameworkAction;

/// Calls that may be unanswered at once.
pub const WINDOW: u64 = 1024;

/// Bytes of buffered calls per framework.
pub const MAX_BUFFERED_BYTES: usize = 32 << 20;

/// Bytes of buffered calls for all frameworks together.
pub const MAX_TOTAL_BUFFERED_BYTES: usize = 256 << 20;

/// How long to wait for a missing call, in milliseconds.
pub const GAP_TIMEOUT: u64 = 2000;

/// A call that waits for its predecessors.
#[derive(Debug)]
pub struct BufferedCall {
    /// The request.
    pub action: FrameworkAction,
    /// Its header's `answered`.
    pub answered: u64,
    /// One reply channel per copy received.
    pub replies: Vec<ReplyTo>,
    /// When it times out.
    pub until: Monotonic,
    /// Its share of the framework's byte budget and of the global one.
    pub permits: [BytePermit; 2],
}

/// What to do with a call that has arrived.
#[derive(Debug)]
pub enum Arrived {
    /// Handle it now: it is next in order, or repeats an older call that is not in flight.
    Now(FrameworkAction, ReplyTo),
    /// It was buffered, or joined the same call in flight.
    Waits,
    /// More calls are unanswered than the window holds.
    WindowFull(ReplyTo),
    /// The buffer's byte budget is exhausted.
    BufferFull(ReplyTo),
}

/// The calls of one incarnation.
#[derive(Debug)]
pub struct CallOrder {
    /// The framework's budget and the global one.
    budgets: [Budget; 2],
    /// The number of the next call in order.
    next: u64,
    buffered: BTreeMap<u64, BufferedCall>,
    /// Calls that got a retryable refusal. Later calls wait for their retries.
    awaiting_retry: BTreeSet<u64>,
    /// Calls in flight, each with the reply channels of its duplicates.
    in_flight: BTreeMap<u64, Vec<ReplyTo>>,
    /// The fingerprints of the unanswered calls that this leader has received.
    fingerprints: BTreeMap<u64, u64>,
}

impl CallOrder {
    /// An order whose first call is number 1.
    #[must_use]
    pub fn new(all: &Budget) -> Self {
        Self {
            budgets: [Budget::new(MAX_BUFFERED_BYTES), all.clone()],
            next: 1,
            buffered: BTreeMap::new(),
            awaiting_retry: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            fingerprints: BTreeMap::new(),
        }
    }

    /// Whether a different call with this number is pending or applied. If not, records this one.
    pub fn is_reused(
        &mut self,
        caller: Caller,
        action: &FrameworkAction,
        is_applied: impl FnOnce() -> bool,
    ) -> bool {
        let (call, Some(new)) = (caller.call, fingerprint::of(action)) else {
            return false;
        };
        if self.fingerprints.get(&call).is_some_and(|old| *old != new)
            && (self.in_flight.contains_key(&call)
                || self.buffered.contains_key(&call)
                || is_applied())
        {
            return true;
        }
        self.fingerprints.insert(call, new);
        self.fingerprints = self
            .fingerprints
            .split_off(&caller.answered.saturating_add(1));
        if self.fingerprints.len() as u64 > WINDOW {
            self.fingerprints.pop_last();
        }
        false
    }

    /// Takes a newly received call. `call` is not 0.
    pub fn arrive(
        &mut self,
        call: u64,
        answered: u64,
        action: FrameworkAction,
        reply: ReplyTo,
        now: Monotonic,
    ) -> Arrived {
        self.next = self.next.max(answered.saturating_add(1));
        self.awaiting_retry = self.awaiting_retry.split_off(&answered.saturating_add(1));
        if let Some(others) = self.in_flight.get_mut(&call) {
            others.push(reply);
            return Arrived::Waits;
        }
        let in_turn = call < self.next || (call == self.next && self.buffered.is_empty());
        if in_turn && !self.is_blocked(call) {
            self.release(call);
            return Arrived::Now(action, reply);
        }
        if call.saturating_sub(answered) > WINDOW {
            return Arrived::WindowFull(reply);
        }
        // The call that the others wait for is always admitted, because it drains the buffer.
        let is_missing = call <= self.next && !self.is_blocked(call);
        match self.buffered.entry(call) {
            Entry::Occupied(mut buffered) => buffered.get_mut().replies.push(reply),
            Entry::Vacant(vacant) => {
                let bytes = action.bytes();
                let reserved = self.budgets.each_ref().map(|budget| {
                    let permit = budget.take(bytes);
                    permit.or_else(|| is_missing.then(|| budget.force_take(bytes)))
                });
                let [Some(own), Some(all)] = reserved else {
                    return Arrived::BufferFull(reply);
                };
                vacant.insert(BufferedCall {
                    permits: [own, all],
                    action,
                    answered,
                    replies: vec![reply],
                    until: now.after(GAP_TIMEOUT),
                });
            }
        }
        Arrived::Waits
    }

    /// Puts back a call that could not be evaluated yet, so that it is next again.
    pub fn put_back(
        &mut self,
        call: u64,
        answered: u64,
        (action, replies): (FrameworkAction, Vec<ReplyTo>),
        now: Monotonic,
    ) {
        self.next = self.next.min(call);
        let bytes = action.bytes();
        let buffered = BufferedCall {
            permits: self
                .budgets
                .each_ref()
                .map(|budget| budget.force_take(bytes)),
            action,
            answered,
            replies,
            until: now.after(GAP_TIMEOUT),
        };
        self.buffered.insert(call, buffered);
    }

    /// Takes the next call in order, if it has arrived.
    pub fn take_next(&mut self) -> Option<(u64, BufferedCall)> {
        // Skip numbers that the client has since declared answered.
        let first = *self.buffered.first_key_value()?.0;
        if first > self.next || self.is_blocked(first) {
            return None;
        }
        let (call, buffered) = self.buffered.pop_first()?;
        self.release(call);
        Some((call, buffered))
    }

    /// Advances past a call. This must not happen on arrival: a buffered call may time out, and
    /// later calls must then still wait for it.
    fn release(&mut self, call: u64) {
        self.awaiting_retry.remove(&call);
        self.next = self.next.max(call.saturating_add(1));
    }

    /// Marks the call as in flight.
    pub fn sent(&mut self, call: u64) {
        self.in_flight.insert(call, Vec::new());
    }

    /// The call has applied or was refused. Returns the reply channels of its duplicates.
    pub fn done(&mut self, call: u64) -> Vec<ReplyTo> {
        self.in_flight.remove(&call).unwrap_or_default()
    }

    /// Makes later calls wait for the retry of this one, except those already released. Ignores
    /// unnumbered calls.
    pub fn await_retry(&mut self, call: u64) {
        if call != 0 && call < self.next {
            self.awaiting_retry.insert(call);
        }
    }

    /// Whether an earlier call must be retried first.
    fn is_blocked(&self, call: u64) -> bool {
        self.awaiting_retry
            .first()
            .is_some_and(|first| *first < call)
    }

    /// Whether any call is buffered.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        !self.buffered.is_empty()
    }

    /// Whether any call is in flight.
    #[must_use]
    pub fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// The highest call number that is proposed but not applied yet.
    #[must_use]
    pub fn last_proposed(&self) -> Option<u64> {
        self.in_flight.keys().next_back().copied()
    }

    /// Takes the buffered calls that have timed out, to be refused with `CALL_GAP`.
    pub fn take_overdue(&mut self, now: Monotonic) -> Vec<(u64, BufferedCall)> {
        if self.buffered.values().all(|buffered| buffered.until > now) || self.has_in_flight() {
            return Vec::new();
        }
        let overdue: Vec<u64> = self
            .buffered
            .iter()
            .filter(|(_, buffered)| buffered.until <= now)
            .map(|(call, _)| *call)
            .collect();
        overdue
            .into_iter()
            .filter_map(|call| self.buffered.remove(&call).map(|buffered| (call, buffered)))
            .collect()
    }

    /// The number that is missing.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.awaiting_retry
            .first()
            .map_or(self.next, |first| self.next.min(*first))
    }

    /// The reply channels of buffered calls and of duplicates, when the incarnation or term ends.
    pub fn into_replies(self) -> impl Iterator<Item = ReplyTo> {
        let buffered = self
            .buffered
            .into_values()
            .flat_map(|buffered| buffered.replies);
        buffered.chain(self.in_flight.into_values().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    fn order() -> CallOrder {
        CallOrder::new(&Budget::new(MAX_TOTAL_BUFFERED_BYTES))
    }

    fn large() -> FrameworkAction {
        FrameworkAction::WriteStore {
            puts: vec![mete_state::command::StorePut {
                key: vec![1],
                value: vec![0; 4 << 20],
                expected: None,
            }],
            deletes: Vec::new(),
        }
    }

    #[test]
    fn buffer_has_byte_limit() {
        let all = Budget::new(MAX_BUFFERED_BYTES + MAX_BUFFERED_BYTES / 2);
        let (mut one, mut other) = (CallOrder::new(&all), CallOrder::new(&all));
        let buffered = |order: &mut CallOrder| {
            let calls = 2..=WINDOW;
            let arrived = calls.map(|call| order.arrive(call, 0, large(), reply(), Monotonic(0)));
            let (buffered, refused): (Vec<Arrived>, Vec<Arrived>) =
                arrived.partition(|arrived| matches!(arrived, Arrived::Waits));
            assert!(matches!(refused[..], [Arrived::BufferFull(_), ..]));
            buffered.len()
        };
        assert_eq!(
            buffered(&mut one),
            7,
            "as many as are below the bytes of one"
        );
        assert_eq!(buffered(&mut other), 4, "and of all");
        // The missing call is never refused, and it releases the others.
        assert!(matches!(
            one.arrive(1, 0, large(), reply(), Monotonic(0)),
            Arrived::Waits | Arrived::Now(..)
        ));
        while one.take_next().is_some() {}
        drop(one);
        let more = other.arrive(100, 0, large(), reply(), Monotonic(0));
        assert!(
            matches!(more, Arrived::Waits),
            "there is room again: {more:?}"
        );
    }

    fn reply() -> ReplyTo {
        oneshot::channel().0
    }

    #[test]
    fn retryable_refusal_blocks_later_calls() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Now(..)));
        order.sent(1);
        order.done(1);
        order.await_retry(1);

        assert!(matches!(arrive(&mut order, 2, 0, 1), Arrived::Waits));
        assert!(order.take_next().is_none(), "call 2 waits for call 1");
        assert_eq!(order.next(), 1);
        assert!(matches!(arrive(&mut order, 1, 0, 2), Arrived::Now(..)));
        assert!(matches!(order.take_next(), Some((2, _))));
        assert!(matches!(arrive(&mut order, 3, 0, 3), Arrived::Now(..)));
    }

    #[test]
    fn timed_out_retry_blocks_later_calls() {
        let mut order = order();
        for call in [1, 2] {
            assert!(matches!(arrive(&mut order, call, 0, 0), Arrived::Now(..)));
        }
        order.await_retry(1);
        order.await_retry(2);
        // The second is retried, waits for the first, and times out.
        assert!(matches!(arrive(&mut order, 2, 0, 10), Arrived::Waits));
        assert_eq!(order.take_overdue(Monotonic(10 + GAP_TIMEOUT)).len(), 1);

        assert!(matches!(arrive(&mut order, 3, 0, 3_000), Arrived::Waits));
        assert!(matches!(arrive(&mut order, 1, 0, 3_001), Arrived::Now(..)));
        assert!(order.take_next().is_none(), "call 3 waits for call 2");
        assert!(matches!(arrive(&mut order, 2, 0, 3_002), Arrived::Now(..)));
        assert!(matches!(order.take_next(), Some((3, _))));
    }

    #[test]
    fn retry_does_not_block_released_calls() {
        let mut order = order();
        for call in 1..=5 {
            assert!(matches!(arrive(&mut order, call, 0, 0), Arrived::Now(..)));
        }
        order.await_retry(4);
        order.await_retry(2);

        assert!(matches!(arrive(&mut order, 6, 0, 1), Arrived::Waits));
        assert!(matches!(arrive(&mut order, 4, 0, 1), Arrived::Waits));
        assert!(order.take_next().is_none(), "2 comes first");
        assert!(matches!(arrive(&mut order, 2, 0, 2), Arrived::Now(..)));
        let (fourth, sixth) = (order.take_next(), order.take_next());
        assert!(matches!((fourth, sixth), (Some((4, _)), Some((6, _)))));

        // The client has its answer from elsewhere.
        order.await_retry(3);
        assert!(matches!(arrive(&mut order, 7, 6, 3), Arrived::Now(..)));
    }

    fn arrive(order: &mut CallOrder, call: u64, answered: u64, now: u64) -> Arrived {
        order.arrive(
            call,
            answered,
            FrameworkAction::Read,
            reply(),
            Monotonic(now),
        )
    }

    #[test]
    fn calls_run_in_number_order() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 3, 0, 0), Arrived::Waits));
        assert!(matches!(arrive(&mut order, 2, 0, 0), Arrived::Waits));
        assert!(order.take_next().is_none(), "1 is missing");

        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Waits));

        let mut done = Vec::new();
        while let Some((call, _)) = order.take_next() {
            done.push(call);
        }
        assert_eq!(done, [1, 2, 3]);
        assert!(matches!(arrive(&mut order, 4, 0, 0), Arrived::Now(..)));
    }

    #[test]
    fn gap_times_out() {
        let mut order = order();
        arrive(&mut order, 2, 0, 100);
        arrive(&mut order, 3, 0, 1500);

        assert!(order.take_overdue(Monotonic(2099)).is_empty());
        let overdue: Vec<u64> = order
            .take_overdue(Monotonic(2100))
            .into_iter()
            .map(|(call, _)| call)
            .collect();
        assert_eq!(overdue, [2]);
        // Sent again in order, all three are done.
        assert!(matches!(arrive(&mut order, 1, 0, 2200), Arrived::Waits));
        assert!(matches!(order.take_next(), Some((1, _))));
        assert!(matches!(arrive(&mut order, 2, 0, 2200), Arrived::Waits));
        assert!(matches!(order.take_next(), Some((2, _))));
        assert!(matches!(order.take_next(), Some((3, _))));
    }

    #[test]
    fn new_leader_starts_after_answered_calls() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 501, 500, 0), Arrived::Now(..)));
        // A repeat of a call that another leader has answered is done again, by its key.
        assert!(matches!(arrive(&mut order, 7, 6, 0), Arrived::Now(..)));
    }

    #[test]
    fn duplicate_joins_call_in_flight() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Now(..)));
        order.sent(1);
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Waits));
        assert_eq!(order.done(1).len(), 1);
        assert!(!order.has_in_flight());
    }

    #[test]
    fn window_bounds_buffered_calls() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1024, 0, 0), Arrived::Waits));
        assert!(matches!(
            arrive(&mut order, 1025, 0, 0),
            Arrived::WindowFull(_)
        ));
    }
}
