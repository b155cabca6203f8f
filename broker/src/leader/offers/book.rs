//! The offer book: the outstanding offers of one term, and a bounded history of ended ones.
//!
//! It only keeps records; the allocator decides what to offer, and `accept` validates accepts.
//! [`OfferBook::take_touched`] reports changes for the allocator's view. Offers are not replicated
//! and end with the term. The caller supplies the time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use mete_model::quota::Charge;
use mete_model::{
    AgentId, ClaimId, FrameworkId, Offer, OfferId, Resources, RolePath, Span, Timestamp,
};

use crate::event::Monotonic;

mod bundles;

const MAX_HISTORY: usize = 10_000;

/// A framework's offer cap halves after this many consecutive expiries.
const EXPIRIES_TO_HALVE: u32 = 3;

const MAX_HALVINGS: u32 = 10;

/// Why an offer was rescinded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RescindReason {
    /// Its agent is lost or has changed.
    Agent,
    /// The framework left the role.
    RoleLeft,
    /// The role is suppressed.
    Suppressed,
    /// The claim was withdrawn or needs no more offers.
    ClaimWithdrawn,
    /// The claim asks for something else.
    ClaimChanged,
    /// An operator rescinded it.
    Operator,
    /// The framework disconnected, was superseded, or does not read its stream.
    FrameworkAway,
    /// The framework took its resources by a direct grant.
    Granted,
}

impl RescindReason {
    /// The reason code on the wire.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Agent => "AGENT",
            Self::RoleLeft => "ROLE_LEFT",
            Self::Suppressed => "SUPPRESSED",
            Self::ClaimWithdrawn => "CLAIM_WITHDRAWN",
            Self::ClaimChanged => "CLAIM_CHANGED",
            Self::Operator => "OPERATOR",
            Self::FrameworkAway => "FRAMEWORK_AWAY",
            Self::Granted => "GRANTED",
        }
    }
}

/// How an offer ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OfferOutcome {
    /// An accept used it.
    Accepted,
    /// The framework declined it, with this reason.
    Declined(String),
    /// The leader rescinded it.
    Rescinded(RescindReason),
    /// It expired.
    Expired,
}

/// An offer that has ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// The offer.
    pub offer: Offer,
    /// How it ended.
    pub outcome: OfferOutcome,
    /// When it ended.
    pub at: Timestamp,
}

/// An outstanding offer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OutstandingOffer {
    /// The offer.
    pub offer: Offer,
    /// When it expires.
    pub expires: Monotonic,
    /// Its accept is in flight, so it can neither expire nor be rescinded.
    pub accepted: bool,
    /// It is only a placeholder for a direct grant in flight.
    pub direct: bool,
}

/// The contents of an offer to be made.
#[derive(Clone, Debug)]
pub struct OfferSpec {
    /// The recipient.
    pub framework: FrameworkId,
    /// The role that is charged.
    pub role: RolePath,
    /// `None` for a plain offer.
    pub claim: Option<ClaimId>,
    /// The number of tasks that fit.
    pub slots: u32,
    /// The agent.
    pub agent: AgentId,
    /// The agent's topology epoch.
    pub topology_epoch: u64,
    /// The resources, with cores and devices by name.
    pub resources: Resources,
}

/// The agents, frameworks and claims whose outstanding offers have changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Touched {
    /// Agents whose offers changed.
    pub agents: BTreeSet<AgentId>,
    /// Frameworks whose offers changed.
    pub frameworks: BTreeSet<FrameworkId>,
    /// Frameworks of which an offer ended.
    pub relieved: BTreeSet<FrameworkId>,
    /// Claims whose offers changed.
    pub claims: BTreeSet<(FrameworkId, ClaimId)>,
}

/// Counters by outcome since the term began, of all offers or of those to one framework.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Made.
    pub made: u64,
    /// Used by an accept.
    pub accepted: u64,
    /// Declined.
    pub declined: u64,
    /// Rescinded.
    pub rescinded: u64,
    /// Expired.
    pub expired: u64,
    /// The total time for which ended offers were outstanding, in milliseconds.
    pub held: u64,
}

impl Counts {
    fn ended(&mut self, outcome: &OfferOutcome, held: Span) {
        let count = match outcome {
            OfferOutcome::Accepted => &mut self.accepted,
            OfferOutcome::Declined(_) => &mut self.declined,
            OfferOutcome::Rescinded(_) => &mut self.rescinded,
            OfferOutcome::Expired => &mut self.expired,
        };
        *count = count.saturating_add(1);
        self.held = self.held.saturating_add(held.0);
    }

    /// How long an offer was outstanding on average.
    #[must_use]
    pub fn average_hold(&self) -> Span {
        let answered = self.accepted.saturating_add(self.declined);
        let unanswered = self.rescinded.saturating_add(self.expired);
        let over = answered.saturating_add(unanswered);
        Span(self.held.checked_div(over).unwrap_or(0))
    }
}

#[derive(Clone, Debug, Default)]
struct ByFramework {
    numbers: BTreeSet<u64>,
    offered: BTreeMap<RolePath, Charge>,
    expiries_in_a_row: u32,
    halvings: u32,
    slots: u32,
    counts: Counts,
    /// The framework was removed. This entry is dropped with its last offer.
    is_removed: bool,
}

/// The offers of one term.
#[derive(Debug)]
pub struct OfferBook {
    term: u64,
    last_number: u64,
    lifetime: Span,
    booked: BTreeMap<u64, OutstandingOffer>,
    by_expiry: BTreeSet<(Monotonic, u64)>,
    by_agent: BTreeMap<AgentId, (BTreeSet<u64>, Resources)>,
    by_framework: BTreeMap<FrameworkId, ByFramework>,
    slots: BTreeMap<(FrameworkId, ClaimId), u32>,
    history: VecDeque<Ended>,
    /// Each ended offer's position in the history, counted from the start of the term.
    ended: BTreeMap<u64, u64>,
    dropped_from_history: u64,
    touched: Touched,
    counts: Counts,
    /// Offered amounts of cluster-wide counted resources, such as licences.
    pub(super) counted: mete_model::Counts,
}

impl OfferBook {
    /// An empty book for `term`, whose offers live for `lifetime`.
    #[must_use]
    pub fn new(term: u64, lifetime: Span) -> Self {
        Self {
            term,
            last_number: 0,
            lifetime,
            booked: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            by_agent: BTreeMap::new(),
            by_framework: BTreeMap::new(),
            slots: BTreeMap::new(),
            history: VecDeque::new(),
            ended: BTreeMap::new(),
            dropped_from_history: 0,
            touched: Touched::default(),
            counts: Counts::default(),
            counted: mete_model::Counts::NONE,
        }
    }

    /// Books an offer and returns its id.
    pub fn make(&mut self, spec: OfferSpec, now: Timestamp, monotonic: Monotonic) -> OfferId {
        self.make_part(spec, None, now, monotonic)
    }

    /// Books a placeholder for a direct grant until [`Self::settle`] releases it. A placeholder
    /// appears in neither the counters nor the history.
    pub fn hold(&mut self, spec: OfferSpec, now: Timestamp, monotonic: Monotonic) -> OfferId {
        let mut booked = self.booked_of(spec, None, now, monotonic);
        let id = booked.offer.id;
        booked.direct = true;
        self.book(booked);
        self.accept(id);
        id
    }

    fn make_part(
        &mut self,
        spec: OfferSpec,
        bundle: Option<OfferId>,
        now: Timestamp,
        monotonic: Monotonic,
    ) -> OfferId {
        let framework = spec.framework;
        let booked = self.booked_of(spec, bundle, now, monotonic);
        let id = booked.offer.id;
        self.counts.made = self.counts.made.saturating_add(1);
        self.book(booked);
        if let Some(by) = self.by_framework.get_mut(&framework) {
            by.counts.made = by.counts.made.saturating_add(1);
        }
        id
    }

    fn booked_of(
        &mut self,
        spec: OfferSpec,
        bundle: Option<OfferId>,
        now: Timestamp,
        monotonic: Monotonic,
    ) -> OutstandingOffer {
        self.last_number = self.last_number.saturating_add(1);
        let id = OfferId {
            term: self.term,
            number: self.last_number,
        };
        OutstandingOffer {
            expires: monotonic.after(self.lifetime.0),
            accepted: false,
            direct: false,
            offer: Offer {
                id,
                framework: spec.framework,
                role: spec.role,
                claim: spec.claim,
                slots: spec.slots,
                bundle,
                agent: spec.agent,
                topology_epoch: spec.topology_epoch,
                resources: spec.resources,
                made: now,
                expires: now.after(self.lifetime),
            },
        }
    }

    /// The offer, if it is outstanding.
    #[must_use]
    pub fn get(&self, id: OfferId) -> Option<&OutstandingOffer> {
        (id.term == self.term)
            .then(|| self.booked.get(&id.number))
            .flatten()
    }

    /// How an offer of this term ended, as far as it is remembered.
    #[must_use]
    pub fn ended(&self, id: OfferId) -> Option<&Ended> {
        if id.term != self.term {
            return None;
        }
        let position = self.ended.get(&id.number)?;
        let at = position.checked_sub(self.dropped_from_history)?;
        self.history.get(usize::try_from(at).ok()?)
    }

    /// The term whose offers these are.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Whether this offer was ever made in this term.
    #[must_use]
    pub fn was_made(&self, id: OfferId) -> bool {
        id.term == self.term && id.number >= 1 && id.number <= self.last_number
    }

    /// Marks an open offer as accepted; false if it is not open.
    pub fn accept(&mut self, id: OfferId) -> bool {
        let Some(booked) = self.open_mut(id) else {
            return false;
        };
        booked.accepted = true;
        let key = (booked.expires, id.number);
        self.by_expiry.remove(&key);
        true
    }

    /// Ends an offer whose accept has applied or was rejected. `used` counts towards restoring the
    /// framework's offer cap.
    pub fn settle(&mut self, id: OfferId, used: bool, now: Timestamp) {
        let Some(booked) = self.unbook(id).filter(|booked| !booked.direct) else {
            return;
        };
        if used && let Some(by) = self.by_framework.get_mut(&booked.offer.framework) {
            by.expiries_in_a_row = 0;
            by.halvings = by.halvings.saturating_sub(1);
            self.touched.frameworks.insert(booked.offer.framework);
        }
        self.end(booked.offer, OfferOutcome::Accepted, now);
    }

    /// Reopens an offer whose accept was not logged. It keeps its expiry time.
    pub fn reopen(&mut self, id: OfferId) {
        if self.get(id).is_some_and(|booked| booked.direct) {
            self.unbook(id);
            return;
        }
        if id.term == self.term
            && let Some(booked) = self.booked.get_mut(&id.number)
            && booked.accepted
        {
            booked.accepted = false;
            self.by_expiry.insert((booked.expires, id.number));
        }
    }

    /// Reopens an accepted offer that launched nothing, so that it can be declined. Returns whether
    /// it is open.
    pub fn decline_accepted(&mut self, id: OfferId) -> bool {
        self.reopen(id);
        self.open_mut(id).is_some()
    }

    /// Declines an open offer; `None` if it is not open.
    pub fn decline(&mut self, id: OfferId, reason: &str, now: Timestamp) -> Option<Offer> {
        self.open_mut(id)?;
        let booked = self.unbook(id)?;
        if let Some(by) = self.by_framework.get_mut(&booked.offer.framework) {
            by.expiries_in_a_row = 0;
        }
        self.end(
            booked.offer.clone(),
            OfferOutcome::Declined(reason.to_owned()),
            now,
        );
        Some(booked.offer)
    }

    /// Rescinds open offers and the rest of their bundles, and returns them.
    pub fn rescind(&mut self, ids: &[OfferId], why: RescindReason, now: Timestamp) -> Vec<Offer> {
        let mut rescinded = Vec::new();
        for id in &self.with_bundles(ids) {
            if self.open_mut(*id).is_none() {
                continue;
            }
            if let Some(booked) = self.unbook(*id) {
                self.end(booked.offer.clone(), OfferOutcome::Rescinded(why), now);
                rescinded.push(booked.offer);
            }
        }
        rescinded
    }

    /// Forgets a removed framework once its accepted offers have ended. The caller rescinds its
    /// open offers first.
    pub fn forget_framework(&mut self, framework: FrameworkId) {
        if let Some(by) = self.by_framework.get_mut(&framework) {
            by.is_removed = true;
            if by.numbers.is_empty() {
                self.by_framework.remove(&framework);
            }
        }
    }

    /// When the newest outstanding offer among these was made; zero if there is none.
    #[must_use]
    pub fn last_made(&self, ids: &[OfferId]) -> Monotonic {
        let booked = ids.iter().filter_map(|id| self.get(*id));
        let made = booked.map(|booked| booked.expires.0.saturating_sub(self.lifetime.0));
        Monotonic(made.max().unwrap_or_default())
    }

    /// An agent's outstanding offers, including those whose accept is in flight.
    pub(super) fn on_agent(&self, agent: AgentId) -> impl Iterator<Item = &Offer> {
        let numbers = self.by_agent.get(&agent).into_iter().flat_map(|it| &it.0);
        numbers.filter_map(|it| Some(&self.booked.get(it)?.offer))
    }

    /// Open offers of an agent.
    #[must_use]
    pub fn open_of_agent(&self, agent: AgentId) -> Vec<OfferId> {
        let numbers = self.by_agent.get(&agent).map(|(numbers, _)| numbers);
        self.open_among(numbers, |_| true)
    }

    /// The framework's open offers that match `predicate`.
    #[must_use]
    pub fn open_of_framework(
        &self,
        framework: FrameworkId,
        predicate: impl Fn(&Offer) -> bool,
    ) -> Vec<OfferId> {
        let numbers = self.by_framework.get(&framework).map(|by| &by.numbers);
        self.open_among(numbers, predicate)
    }

    /// Ends the offers that have expired, and returns them.
    pub fn expire(&mut self, now: Timestamp, monotonic: Monotonic) -> Vec<Offer> {
        let mut lapsed: Vec<Offer> = Vec::new();
        while let Some((expires, number)) = self.by_expiry.first().copied()
            && expires <= monotonic
        {
            let id = OfferId {
                term: self.term,
                number,
            };
            let Some(booked) = self.unbook(id) else {
                self.by_expiry.remove(&(expires, number));
                continue;
            };
            self.end(booked.offer.clone(), OfferOutcome::Expired, now);
            lapsed.push(booked.offer);
        }
        // Offers that expire together were made together, so they count as one expiry.
        let silent: BTreeSet<FrameworkId> = lapsed.iter().map(|offer| offer.framework).collect();
        for framework in silent {
            let Some(by) = self.by_framework.get_mut(&framework) else {
                continue;
            };
            by.expiries_in_a_row = by.expiries_in_a_row.saturating_add(1);
            if by.expiries_in_a_row.is_multiple_of(EXPIRIES_TO_HALVE) {
                by.halvings = by.halvings.saturating_add(1).min(MAX_HALVINGS);
            }
        }
        lapsed
    }

    /// Starts an open offer's lifetime again.
    pub(super) fn renew(&mut self, id: OfferId, now: Timestamp, monotonic: Monotonic) {
        let lifetime = self.lifetime;
        let Some(booked) = self.open_mut(id) else {
            return;
        };
        let expires = monotonic.after(lifetime.0);
        (booked.offer.made, booked.offer.expires) = (now, now.after(lifetime));
        let old = std::mem::replace(&mut booked.expires, expires);
        self.by_expiry.remove(&(old, id.number));
        self.by_expiry.insert((expires, id.number));
    }

    /// When the next offer expires.
    #[must_use]
    pub fn next_expiry(&self) -> Option<Monotonic> {
        self.by_expiry.first().map(|(expires, _)| *expires)
    }

    /// The sum of an agent's outstanding offers.
    #[must_use]
    pub fn offered_of_agent(&self, agent: AgentId) -> Option<&Resources> {
        self.by_agent.get(&agent).map(|(_, sum)| sum)
    }

    /// The sum of a framework's outstanding offers, by role.
    #[must_use]
    pub fn offered_to(&self, framework: FrameworkId) -> Option<&BTreeMap<RolePath, Charge>> {
        self.by_framework.get(&framework).map(|by| &by.offered)
    }

    /// Offered amounts by role. A role appears once per framework.
    pub fn offered_by_role(&self) -> impl Iterator<Item = (&RolePath, &Charge)> {
        self.by_framework.values().flat_map(|by| &by.offered)
    }

    /// How often the framework's cap is halved.
    #[must_use]
    pub fn halvings(&self, framework: FrameworkId) -> u32 {
        self.by_framework
            .get(&framework)
            .map_or(0, |by| by.halvings)
    }

    /// The number of tasks in a claim's outstanding offers.
    #[must_use]
    pub fn slots_of(&self, framework: FrameworkId, claim: &ClaimId) -> u32 {
        self.slots
            .get(&(framework, claim.clone()))
            .copied()
            .unwrap_or(0)
    }

    /// The number of tasks in the outstanding offers for a framework's claims.
    pub(super) fn slots_offered_to(&self, framework: FrameworkId) -> u32 {
        self.by_framework.get(&framework).map_or(0, |by| by.slots)
    }

    /// What has changed since the last call.
    pub fn take_touched(&mut self) -> Touched {
        std::mem::take(&mut self.touched)
    }

    /// Agents whose offers have changed since the last [`Self::take_touched`].
    #[must_use]
    pub fn touched_agents(&self) -> &BTreeSet<AgentId> {
        &self.touched.agents
    }

    /// The outstanding offers, by number.
    pub fn iter(&self) -> impl Iterator<Item = &OutstandingOffer> {
        self.booked.values().filter(|booked| !booked.direct)
    }

    /// The outstanding offers with a higher number than this.
    pub fn iter_after(&self, number: u64) -> impl Iterator<Item = &OutstandingOffer> {
        let after = (Bound::Excluded(number), Bound::Unbounded);
        let booked = self.booked.range(after).map(|(_, booked)| booked);
        booked.filter(|booked| !booked.direct)
    }

    /// The number of outstanding offers, placeholders included.
    #[must_use]
    pub fn len(&self) -> usize {
        self.booked.len()
    }

    /// Whether nothing is booked.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.booked.is_empty()
    }

    /// Ended offers, newest first.
    pub fn history(&self) -> impl Iterator<Item = &Ended> {
        self.history.iter().rev()
    }

    /// Ended offers before this history position, newest first, each with its position.
    pub fn history_before(&self, before: u64) -> impl Iterator<Item = (u64, &Ended)> {
        let first = self.dropped_from_history;
        let older = usize::try_from(before.saturating_sub(first)).unwrap_or(usize::MAX);
        let older = self.history.iter().enumerate().take(older).rev();
        older.map(move |(at, ended)| {
            let at = u64::try_from(at).unwrap_or(u64::MAX);
            (first.saturating_add(at), ended)
        })
    }

    /// Counters since the term began.
    #[must_use]
    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Counters for one framework.
    #[must_use]
    pub fn counts_of(&self, framework: FrameworkId) -> Counts {
        let by = self.by_framework.get(&framework);
        by.map(|by| by.counts).unwrap_or_default()
    }

    /// Sizes of the unbounded collections, for leak tests.
    #[cfg(test)]
    pub(crate) fn sizes(&self) -> [usize; 5] {
        [
            self.booked.len(),
            self.by_expiry.len(),
            self.by_agent.len(),
            self.by_framework.len(),
            self.slots.len(),
        ]
    }

    fn open_mut(&mut self, id: OfferId) -> Option<&mut OutstandingOffer> {
        if id.term != self.term {
            return None;
        }
        self.booked
            .get_mut(&id.number)
            .filter(|booked| !booked.accepted)
    }

    fn open_among(
        &self,
        numbers: Option<&BTreeSet<u64>>,
        predicate: impl Fn(&Offer) -> bool,
    ) -> Vec<OfferId> {
        let open = numbers.into_iter().flatten().filter_map(|number| {
            let booked = self.booked.get(number)?;
            (!booked.accepted && predicate(&booked.offer)).then_some(booked.offer.id)
        });
        open.collect()
    }

    fn book(&mut self, booked: OutstandingOffer) {
        let offer = &booked.offer;
        let number = offer.id.number;
        self.by_expiry.insert((booked.expires, number));
        let (numbers, sum) = self.by_agent.entry(offer.agent).or_default();
        numbers.insert(number);
        sum.add(&offer.resources);
        let by = self.by_framework.entry(offer.framework).or_default();
        by.numbers.insert(number);
        by.offered
            .entry(offer.role.clone())
            .or_default()
            .add(&Charge::of(&offer.resources));
        if let Some(claim) = &offer.claim {
            let slots = self
                .slots
                .entry((offer.framework, claim.clone()))
                .or_default();
            *slots = slots.saturating_add(offer.slots);
            by.slots = by.slots.saturating_add(offer.slots);
        }
        self.counted.add(&offer.resources.counted);
        self.touch(&booked);
        self.booked.insert(number, booked);
    }

    fn unbook(&mut self, id: OfferId) -> Option<OutstandingOffer> {
        if id.term != self.term {
            return None;
        }
        let booked = self.booked.remove(&id.number)?;
        let offer = &booked.offer;
        self.by_expiry.remove(&(booked.expires, id.number));
        self.counted.subtract(&offer.resources.counted);
        if let Some((numbers, sum)) = self.by_agent.get_mut(&offer.agent) {
            numbers.remove(&id.number);
            sum.saturating_subtract(&offer.resources);
            if numbers.is_empty() {
                self.by_agent.remove(&offer.agent);
            }
        }
        if let Some(by) = self.by_framework.get_mut(&offer.framework) {
            by.numbers.remove(&id.number);
            by.slots = by
                .slots
                .saturating_sub(offer.claim.as_ref().map_or(0, |_| offer.slots));
            if let Some(charge) = by.offered.get_mut(&offer.role) {
                charge.subtract(&Charge::of(&offer.resources));
                if charge.is_zero() {
                    by.offered.remove(&offer.role);
                }
            }
            if by.is_removed && by.numbers.is_empty() {
                self.by_framework.remove(&offer.framework);
            }
        }
        if let Some(claim) = &offer.claim {
            let key = (offer.framework, claim.clone());
            if let Some(slots) = self.slots.get_mut(&key) {
                *slots = slots.saturating_sub(offer.slots);
                if *slots == 0 {
                    self.slots.remove(&key);
                }
            }
        }
        self.touch(&booked);
        self.touched.relieved.insert(booked.offer.framework);
        Some(booked)
    }

    fn touch(&mut self, booked: &OutstandingOffer) {
        let offer = &booked.offer;
        self.touched.agents.insert(offer.agent);
        self.touched.frameworks.insert(offer.framework);
        if let Some(claim) = &offer.claim {
            self.touched.claims.insert((offer.framework, claim.clone()));
        }
    }

    fn end(&mut self, offer: Offer, outcome: OfferOutcome, at: Timestamp) {
        let held = at.since(offer.made);
        self.counts.ended(&outcome, held);
        if let Some(by) = self.by_framework.get_mut(&offer.framework) {
            by.counts.ended(&outcome, held);
        }
        let held = u64::try_from(self.history.len()).unwrap_or(u64::MAX);
        let position = self.dropped_from_history.saturating_add(held);
        self.ended.insert(offer.id.number, position);
        self.history.push_back(Ended { offer, outcome, at });
        if self.history.len() > MAX_HISTORY
            && let Some(oldest) = self.history.pop_front()
        {
            self.ended.remove(&oldest.offer.id.number);
            self.dropped_from_history = self.dropped_from_history.saturating_add(1);
        }
    }
}

#[cfg(test)]
mod tests;
