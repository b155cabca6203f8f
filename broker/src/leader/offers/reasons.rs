//! Waiting reasons for `mete why`: the allocator's latest reason for each claim, and a bounded
//! history of earlier ones.
//!
//! A reason dates from the first round that gave it. Later rounds with the same reason update only
//! the time of the decision.

use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

use mete_allocator::{Bound, Short, Waiting};
use mete_common::metrics::{Histogram, start_timer};
use mete_model::policy::CapExcess;
use mete_model::{ClaimId, Code, FrameworkId, Span, Timestamp};

/// Earlier decisions kept, over all claims.
const MAX_HISTORY: usize = 20_000;

static WAIT_DURATION: Histogram = Histogram::waiting(
    "claim_wait_duration_seconds",
    "Time that a claim waited under one leader, until it was served or withdrawn",
);

/// Why a claim waits, as decided in one round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// The claim's framework.
    pub framework: FrameworkId,
    /// The claim.
    pub claim: ClaimId,
    /// Tasks that waited.
    pub remaining: u32,
    /// The dominant reason.
    pub reason: Code,
    /// The wanted and available amounts, if a resource kind is short.
    pub short: Option<Short>,
    /// The quota that blocks the claim, if any.
    pub bound: Option<Bound>,
    /// The claim that goes first, for `ORDER`.
    pub behind: Option<(FrameworkId, ClaimId)>,
    /// The cap that holds it back, for `CAPPED`.
    pub cap: Option<Box<CapExcess>>,
    /// Since when this reason holds.
    pub since: Timestamp,
    /// When it was last decided.
    pub decided: Timestamp,
}

/// The decisions of a term.
#[derive(Debug, Default)]
pub struct Reasons {
    now: BTreeMap<(FrameworkId, ClaimId), Record>,
    ring: VecDeque<Record>,
    /// Since when each claim could have taken an offer.
    pub(super) competes_since: BTreeMap<(FrameworkId, ClaimId), Timestamp>,
    timers: BTreeMap<(FrameworkId, ClaimId), Instant>,
}

impl Reasons {
    /// Records a round's reason for a claim that still waits.
    pub fn note(&mut self, waiting: Waiting, at: Timestamp) {
        let key = (waiting.framework, waiting.claim.clone());
        let since = match self.now.get(&key) {
            Some(before) if before.reason == waiting.reason => before.since,
            Some(before) => {
                let before = before.clone();
                self.remember(before);
                at
            }
            None => {
                self.timers
                    .extend(start_timer().map(|start| (key.clone(), start)));
                at
            }
        };
        if matches!(
            waiting.reason,
            Code::FrameworkAway
                | Code::Declined
                | Code::Infeasible
                | Code::NoAgents
                | Code::Maintenance
                | Code::Booking
                | Code::Capped
        ) {
            self.competes_since.remove(&key);
        } else if since == at {
            self.competes_since.entry(key.clone()).or_insert(at);
        }
        let record = Record {
            framework: waiting.framework,
            claim: waiting.claim,
            remaining: waiting.remaining,
            reason: waiting.reason,
            short: waiting.short,
            bound: waiting.bound,
            behind: waiting.behind,
            cap: None,
            since,
            decided: at,
        };
        self.now.insert(key, record);
    }

    /// Records that a cap holds back so many tasks of a claim.
    pub(super) fn note_capped(
        &mut self,
        key: (FrameworkId, ClaimId),
        (excess, remaining): (&CapExcess, u32),
        at: Timestamp,
    ) {
        let waiting = Waiting {
            framework: key.0,
            claim: key.1.clone(),
            remaining,
            pass: mete_allocator::Pass::Spill,
            reason: Code::Capped,
            short: None,
            bound: None,
            behind: None,
        };
        self.note(waiting, at);
        if let Some(record) = self.now.get_mut(&key) {
            record.cap = Some(Box::new(excess.clone()));
        }
    }

    /// Moves the claim's reason to the history, because it has stopped waiting.
    pub fn served(&mut self, framework: FrameworkId, claim: &ClaimId) {
        let key = (framework, claim.clone());
        self.competes_since.remove(&key);
        if let Some(start) = self.timers.remove(&key) {
            WAIT_DURATION.observe(&[], start.elapsed());
        }
        if let Some(record) = self.now.remove(&key) {
            self.remember(record);
        }
    }

    /// Why the claim waits; `None` when nothing was decided or nothing waits.
    #[must_use]
    pub fn get(&self, framework: FrameworkId, claim: &ClaimId) -> Option<&Record> {
        self.now.get(&(framework, claim.clone()))
    }

    /// How long the claim has been ready for an offer without a break.
    pub(crate) fn waited(&self, framework: FrameworkId, claim: &ClaimId, now: Timestamp) -> Span {
        let since = self.competes_since.get(&(framework, claim.clone()));
        since.map_or(Span::ZERO, |since| now.since(*since))
    }

    /// Earlier decisions about a claim, newest first.
    pub fn earlier<'a>(
        &'a self,
        framework: FrameworkId,
        claim: &'a ClaimId,
    ) -> impl Iterator<Item = &'a Record> {
        self.ring
            .iter()
            .rev()
            .filter(move |record| record.framework == framework && record.claim == *claim)
    }

    /// The last decision about each claim that waits.
    pub fn iter(&self) -> impl Iterator<Item = &Record> {
        self.now.values()
    }

    /// Whether any claim waits.
    #[must_use]
    pub fn anything_waits(&self) -> bool {
        !self.now.is_empty()
    }

    /// How many claims wait.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.now.len()
    }

    fn remember(&mut self, record: Record) {
        if self.ring.len() >= MAX_HISTORY {
            self.ring.pop_front();
        }
        self.ring.push_back(record);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiting(reason: Code) -> Waiting {
        Waiting {
            framework: FrameworkId(uuid::Uuid::from_u128(1)),
            claim: ClaimId::new("c").expect("a claim"),
            remaining: 3,
            pass: mete_allocator::Pass::Spill,
            reason,
            short: None,
            bound: None,
            behind: None,
        }
    }

    #[test]
    fn reason_keeps_start_time_and_history() {
        let (framework, claim) = (waiting(Code::Order).framework, waiting(Code::Order).claim);
        let mut reasons = Reasons::default();
        reasons.note(waiting(Code::NoCapacity), Timestamp(1));
        reasons.note(waiting(Code::NoCapacity), Timestamp(5));
        let record = reasons.get(framework, &claim).expect("it waits");
        assert_eq!((record.since, record.decided), (Timestamp(1), Timestamp(5)));

        reasons.note(waiting(Code::Order), Timestamp(9));
        reasons.served(framework, &claim);

        assert!(reasons.get(framework, &claim).is_none() && !reasons.anything_waits());
        let earlier: Vec<Code> = reasons
            .earlier(framework, &claim)
            .map(|record| record.reason)
            .collect();
        assert_eq!(earlier, [Code::Order, Code::NoCapacity]);
    }
}
