//! The order of one framework's calls: by number, whatever order they arrived in.
//!
//! Pure: time is given. A call that comes too early waits for the ones before it, but no longer
//! than two seconds; one that comes again joins the one that is on its way. Numbers begin where the
//! client says that everything before is answered, so a new leader needs no memory of the old one.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use crate::event::{Monotonic, ReplyTo};
use crate::request::FrameworkAction;
use crate::weight::{Budget, Room};

/// Calls that may be unanswered at once.
pub const WINDOW: u64 = 1024;

/// Bytes of one framework's calls that may wait for others before them.
pub const HELD_BYTES: usize = 32 << 20;

/// Bytes of all frameworks' calls that may.
pub const HELD_BYTES_IN_ALL: usize = 256 << 20;

/// How long a gap is waited for, in milliseconds.
pub const GAP: u64 = 2000;

/// A call that waits for those before it.
#[derive(Debug)]
pub struct Held {
    /// What it wants.
    pub action: FrameworkAction,
    /// Its header's `answered`.
    pub answered: u64,
    /// Everyone who sent it.
    pub replies: Vec<ReplyTo>,
    /// When it is refused.
    pub until: Monotonic,
    /// What it takes of the framework's bytes, and of all.
    pub rooms: [Room; 2],
}

/// What to do with a call that has arrived.
#[derive(Debug)]
pub enum Arrived {
    /// Do it now (in order, or a repeat of an older one that is not on its way).
    Now(FrameworkAction, ReplyTo),
    /// It waits; or it is on its way already and its answer goes to both.
    Waits,
    /// More calls are unanswered than the window holds.
    WindowFull(ReplyTo),
    /// More bytes wait for calls before them than are kept.
    TooMuch(ReplyTo),
}

/// The calls of one incarnation.
#[derive(Debug)]
pub struct Order {
    /// Of this framework, and of all.
    budgets: [Budget; 2],
    /// The number of the next call in order.
    next: u64,
    held: BTreeMap<u64, Held>,
    /// Refused for now, and to come again before any after them.
    again: BTreeSet<u64>,
    /// Logged and not applied yet; with those who sent the same call again meanwhile.
    on_the_way: BTreeMap<u64, Vec<ReplyTo>>,
}

impl Order {
    /// An order whose first call is number 1.
    #[must_use]
    pub fn new(all: &Budget) -> Self {
        Self {
            budgets: [Budget::new(HELD_BYTES), all.clone()],
            next: 1,
            held: BTreeMap::new(),
            again: BTreeSet::new(),
            on_the_way: BTreeMap::new(),
        }
    }

    /// Takes a call in. `call` is not 0.
    pub fn arrive(
        &mut self,
        call: u64,
        answered: u64,
        action: FrameworkAction,
        reply: ReplyTo,
        now: Monotonic,
    ) -> Arrived {
        self.next = self.next.max(answered.saturating_add(1));
        self.again = self.again.split_off(&answered.saturating_add(1));
        if let Some(others) = self.on_the_way.get_mut(&call) {
            others.push(reply);
            return Arrived::Waits;
        }
        let in_turn = call < self.next || (call == self.next && self.held.is_empty());
        if in_turn && !self.is_before(call) {
            self.goes_on(call);
            return Arrived::Now(action, reply);
        }
        if call.saturating_sub(answered) > WINDOW {
            return Arrived::WindowFull(reply);
        }
        // The one that the others wait for: it goes on at once, and is what makes room.
        let is_missing = call <= self.next && !self.is_before(call);
        match self.held.entry(call) {
            Entry::Occupied(mut held) => held.get_mut().replies.push(reply),
            Entry::Vacant(place) => {
                let bytes = action.bytes();
                let taken = self.budgets.each_ref().map(|budget| {
                    let room = budget.take(bytes);
                    room.or_else(|| is_missing.then(|| budget.take_anyway(bytes)))
                });
                let [Some(own), Some(all)] = taken else {
                    return Arrived::TooMuch(reply);
                };
                place.insert(Held {
                    rooms: [own, all],
                    action,
                    answered,
                    replies: vec![reply],
                    until: now.after(GAP),
                });
            }
        }
        Arrived::Waits
    }

    /// Puts a call back that could not be judged yet: it is the next again.
    pub fn put_back(
        &mut self,
        call: u64,
        answered: u64,
        (action, replies): (FrameworkAction, Vec<ReplyTo>),
        now: Monotonic,
    ) {
        self.next = self.next.min(call);
        let bytes = action.bytes();
        let held = Held {
            rooms: self
                .budgets
                .each_ref()
                .map(|budget| budget.take_anyway(bytes)),
            action,
            answered,
            replies,
            until: now.after(GAP),
        };
        self.held.insert(call, held);
    }

    /// The next call, if it is here.
    pub fn take_next(&mut self) -> Option<(u64, Held)> {
        // Numbers that the client has since declared answered are passed.
        let first = *self.held.first_key_value()?.0;
        if first > self.next || self.is_before(first) {
            return None;
        }
        let (call, held) = self.held.pop_first()?;
        self.goes_on(call);
        Some((call, held))
    }

    /// Its turn has come. Only now: one that has arrived and waits may be refused again, and then
    /// none after it may pass either.
    fn goes_on(&mut self, call: u64) {
        self.again.remove(&call);
        self.next = self.next.max(call.saturating_add(1));
    }

    /// The call is logged and on its way.
    pub fn sent(&mut self, call: u64) {
        self.on_the_way.insert(call, Vec::new());
    }

    /// The call is applied, or will never be: gives everyone who sent it again meanwhile.
    pub fn done(&mut self, call: u64) -> Vec<ReplyTo> {
        self.on_the_way.remove(&call).unwrap_or_default()
    }

    /// The call was refused for now and comes again: until then none after it may pass. Those that
    /// have passed already stay where they are. Does nothing for a call without a number.
    pub fn comes_again(&mut self, call: u64) {
        if call != 0 && call < self.next {
            self.again.insert(call);
        }
    }

    /// Says whether one that comes again is to be done before this one.
    fn is_before(&self, call: u64) -> bool {
        self.again.first().is_some_and(|first| *first < call)
    }

    /// Says whether a call waits for those before it.
    #[must_use]
    pub fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Says whether a call is on its way through the log.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        !self.on_the_way.is_empty()
    }

    /// The highest call number that is proposed but not applied yet.
    #[must_use]
    pub fn last_proposed(&self) -> Option<u64> {
        self.on_the_way.keys().next_back().copied()
    }

    /// Calls whose gap was waited for long enough: to be refused with `CALL_GAP`.
    pub fn take_overdue(&mut self, now: Monotonic) -> Vec<(u64, Held)> {
        if self.held.values().all(|held| held.until > now) || self.is_busy() {
            return Vec::new();
        }
        let overdue: Vec<u64> = self
            .held
            .iter()
            .filter(|(_, held)| held.until <= now)
            .map(|(call, _)| *call)
            .collect();
        overdue
            .into_iter()
            .filter_map(|call| self.held.remove(&call).map(|held| (call, held)))
            .collect()
    }

    /// The number that is missing.
    #[must_use]
    pub fn next(&self) -> u64 {
        self.again
            .first()
            .map_or(self.next, |first| self.next.min(*first))
    }

    /// Everyone who waits for an answer, when the incarnation or the term is over.
    pub fn into_replies(self) -> impl Iterator<Item = ReplyTo> {
        let held = self.held.into_values().flat_map(|held| held.replies);
        held.chain(self.on_the_way.into_values().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    fn order() -> Order {
        Order::new(&Budget::new(HELD_BYTES_IN_ALL))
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
    fn large_calls_behind_one_that_is_missing_are_held_within_bytes() {
        let all = Budget::new(HELD_BYTES + HELD_BYTES / 2);
        let (mut one, mut other) = (Order::new(&all), Order::new(&all));
        let held = |order: &mut Order| {
            let calls = 2..=WINDOW;
            let arrived = calls.map(|call| order.arrive(call, 0, large(), reply(), Monotonic(0)));
            let (held, refused): (Vec<Arrived>, Vec<Arrived>) =
                arrived.partition(|arrived| matches!(arrived, Arrived::Waits));
            assert!(matches!(refused[..], [Arrived::TooMuch(_), ..]));
            held.len()
        };
        assert_eq!(held(&mut one), 7, "as many as are below the bytes of one");
        assert_eq!(held(&mut other), 4, "and of all");
        // The one that is missing is never refused, and gives the rest its turn.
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
    fn a_call_that_was_refused_for_now_is_not_passed_by_later_ones() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Now(..)));
        order.sent(1);
        order.done(1);
        order.comes_again(1);

        assert!(matches!(arrive(&mut order, 2, 0, 1), Arrived::Waits));
        assert!(order.take_next().is_none(), "call 2 waits for call 1");
        assert_eq!(order.next(), 1);
        assert!(matches!(arrive(&mut order, 1, 0, 2), Arrived::Now(..)));
        assert!(matches!(order.take_next(), Some((2, _))));
        assert!(matches!(arrive(&mut order, 3, 0, 3), Arrived::Now(..)));
    }

    #[test]
    fn one_that_came_again_and_waited_in_vain_is_not_passed_by_later_ones_either() {
        let mut order = order();
        for call in [1, 2] {
            assert!(matches!(arrive(&mut order, call, 0, 0), Arrived::Now(..)));
        }
        order.comes_again(1);
        order.comes_again(2);
        // The second is back, waits for the first, and is refused since that does not come.
        assert!(matches!(arrive(&mut order, 2, 0, 10), Arrived::Waits));
        assert_eq!(order.take_overdue(Monotonic(10 + GAP)).len(), 1);

        assert!(matches!(arrive(&mut order, 3, 0, 3_000), Arrived::Waits));
        assert!(matches!(arrive(&mut order, 1, 0, 3_001), Arrived::Now(..)));
        assert!(order.take_next().is_none(), "call 3 waits for call 2");
        assert!(matches!(arrive(&mut order, 2, 0, 3_002), Arrived::Now(..)));
        assert!(matches!(order.take_next(), Some((3, _))));
    }

    #[test]
    fn one_that_comes_again_does_not_take_back_those_that_passed_it() {
        let mut order = order();
        for call in 1..=5 {
            assert!(matches!(arrive(&mut order, call, 0, 0), Arrived::Now(..)));
        }
        order.comes_again(4);
        order.comes_again(2);

        assert!(matches!(arrive(&mut order, 6, 0, 1), Arrived::Waits));
        assert!(matches!(arrive(&mut order, 4, 0, 1), Arrived::Waits));
        assert!(order.take_next().is_none(), "2 comes first");
        assert!(matches!(arrive(&mut order, 2, 0, 2), Arrived::Now(..)));
        let (fourth, sixth) = (order.take_next(), order.take_next());
        assert!(matches!((fourth, sixth), (Some((4, _)), Some((6, _)))));

        // The client has its answer from elsewhere.
        order.comes_again(3);
        assert!(matches!(arrive(&mut order, 7, 6, 3), Arrived::Now(..)));
    }

    fn arrive(order: &mut Order, call: u64, answered: u64, now: u64) -> Arrived {
        order.arrive(
            call,
            answered,
            FrameworkAction::Read,
            reply(),
            Monotonic(now),
        )
    }

    #[test]
    fn calls_are_done_in_the_order_of_their_numbers() {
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
    fn a_gap_is_waited_for_two_seconds_and_then_refused_alone() {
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
    fn a_new_leader_begins_where_the_client_says_that_all_is_answered() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 501, 500, 0), Arrived::Now(..)));
        // A repeat of a call that another leader has answered is done again, by its key.
        assert!(matches!(arrive(&mut order, 7, 6, 0), Arrived::Now(..)));
    }

    #[test]
    fn a_repeat_joins_the_call_that_is_on_its_way() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Now(..)));
        order.sent(1);
        assert!(matches!(arrive(&mut order, 1, 0, 0), Arrived::Waits));
        assert_eq!(order.done(1).len(), 1);
        assert!(!order.is_busy());
    }

    #[test]
    fn the_window_bounds_what_waits() {
        let mut order = order();
        assert!(matches!(arrive(&mut order, 1024, 0, 0), Arrived::Waits));
        assert!(matches!(
            arrive(&mut order, 1025, 0, 0),
            Arrived::WindowFull(_)
        ));
    }
}
