//! Schedules allocation rounds, and turns their results into offers and waiting reasons.
//!
//! A round is incremental after each change, and full at a fixed interval while claims wait.

use std::collections::BTreeMap;

use mete_allocator::{Limits, Placement, Round, allocate};
use mete_model::{ClaimId, FrameworkId, OfferId, Span};
use mete_proto::convert::write_offer;
use mete_proto::framework::v1::{Offer as WireOffer, Offers};
use mete_state::State;
use prost::Message as _;

use crate::event::Monotonic;
use crate::leader::offers::book::{OfferSpec, RescindReason};
use crate::leader::offers::view::ViewSources;
use crate::leader::preemption::above_limit;
use crate::leader::{LeaderTerm, Now};

/// Bounds the work of one round. The next round continues it.
const LIMITS: Limits = Limits {
    placements: 5_000,
    agents: 500_000,
};

/// Approximate size limit of one event with offers.
const EVENT_BYTES: usize = 1 << 20;

/// When rounds ran.
#[derive(Debug, Default)]
pub(crate) struct Rounds {
    last_full: Option<Monotonic>,
}

impl LeaderTerm {
    /// Updates the view and makes offers. Returns whether another round should follow at once.
    pub fn round(&mut self, state: &State, now: Now) -> bool {
        self.look_at_earmarked(state, now);
        self.kept.set_clock(now.at);
        self.patch(state, PatchMode::MarkDirty);
        if self.offers_stopped {
            return false;
        }
        // Earmarks go first, so that their claims are not offered other resources.
        self.offer_earmarks(state, now);
        self.patch(state, PatchMode::MarkDirty);
        let full_is_due = self
            .rounds
            .last_full
            .is_none_or(|last| now.monotonic.since(last) >= self.timing.full_round.0);
        if full_is_due && (self.reasons.anything_waits() || above_limit(state).next().is_some()) {
            self.kept.mark_all_dirty();
        }
        if !self.kept.is_dirty() {
            // There is nothing to offer, but targets may still have changed.
            self.publish_targets(state, now);
            return false;
        }
        self.update_reservations(state, now);
        let dirty = self.kept.take_dirty();
        if dirty.all {
            self.rounds.last_full = Some(now.monotonic);
            self.counters.full_rounds = self.counters.full_rounds.saturating_add(1);
        }
        let round = allocate(self.kept.view(), &dirty, LIMITS);
        self.counters.rounds = self.counters.rounds.saturating_add(1);
        let examined = u64::try_from(round.agents_examined).unwrap_or(u64::MAX);
        self.counters.agents_examined = self.counters.agents_examined.saturating_add(examined);
        let unfinished = round.unfinished;
        let looked_at = dirty.claims;
        self.carry_out(round, state, now);
        for (framework, claim) in looked_at {
            self.maybe_served(framework, &claim, state);
        }
        self.patch(state, PatchMode::Quiet);
        self.publish_targets(state, now);
        if unfinished {
            self.kept.mark_all_dirty();
        } else if dirty.all {
            self.renew_targets(state, now);
            self.plan_preemption(state, now);
        }
        unfinished
    }

    /// Stops or resumes new offers. Everything else continues.
    pub fn stop_offers(&mut self, stopped: bool) {
        self.offers_stopped = stopped;
    }

    /// Whether offers are stopped because the replicated state may be corrupt.
    #[must_use]
    pub fn are_offers_stopped(&self) -> bool {
        self.offers_stopped
    }

    /// Brings the view up to date between two rounds.
    pub(crate) fn look(&mut self, state: &State) {
        self.patch(state, PatchMode::MarkDirty);
    }

    fn patch(&mut self, state: &State, patching: PatchMode) {
        self.grants.invalidate_quota();
        self.stale.touched(self.book.take_touched());
        self.stale.declined(self.declines.take_touched());
        let stale = std::mem::take(&mut self.stale);
        self.published.is_stale |= !stale.is_empty();
        let (presence, streams, reclaim) = (&self.presence, &self.streams, &self.reclaim);
        let facts = ViewSources {
            state,
            book: &self.book,
            declines: &self.declines,
            agent_is_here: &|agent| presence.link(agent).is_some(),
            framework_is_here: &|framework| streams.is_connected(framework),
            penalty_of: &|framework| reclaim.penalty_of(framework),
            offered_of_ticket: &|ticket, agent| reclaim.offered(ticket, agent),
        };
        let counted = self.kept.view().counted().total.clone();
        match patching {
            PatchMode::MarkDirty => self.kept.patch(stale, facts),
            PatchMode::Quiet => self.kept.patch_quietly(stale, facts),
        }
        // Counted totals are set at the root, which commands do not report as a changed object.
        self.published.is_stale |= counted != self.kept.view().counted().total;
    }

    fn carry_out(&mut self, round: Round, state: &State, now: Now) {
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        let mut bundles: BTreeMap<(FrameworkId, ClaimId), Vec<OfferSpec>> = BTreeMap::new();
        for placement in round.placements {
            let framework = placement.framework;
            let served = placement.claim.clone();
            let bundle = served.clone().map(|claim| (framework, claim));
            let bundle = bundle.filter(|key| round.bundles.contains(key));
            let wanted = wanted(placement, state);
            if let Some((framework, claim)) = bundle {
                // The sets of a super-gang form one bundle, keyed by the first set.
                let record = state
                    .claim(framework, &claim)
                    .filter(|it| state.missing_sets(it) > 1);
                let first = record.and_then(|record| state.waiting_sets(record).next());
                let bundle = (framework, first.map_or(claim, |it| it.claim.id.clone()));
                bundles.entry(bundle).or_default().push(wanted);
                continue;
            }
            let id = self.book.make(wanted, now.at, now.monotonic);
            by_framework.entry(framework).or_default().push(id);
            if let Some(claim) = served {
                self.maybe_served(framework, &claim, state);
            }
        }
        for ((framework, _), parts) in bundles {
            let ids = self.book.make_bundle(parts, now.at, now.monotonic);
            by_framework.entry(framework).or_default().extend(ids);
        }
        for (framework, claim) in &round.bundles {
            self.maybe_served(*framework, claim, state);
        }
        for (framework, offers) in by_framework {
            self.send_offers(framework, (&offers, &round.holes), state, now);
        }
        let free = self.kept.view().free();
        for waiting in round.waiting {
            let facts = (&self.published.targets, &free);
            let waiting = self.reclaim.explained(waiting, state, facts);
            self.reasons.note(waiting, now.at);
        }
    }

    /// Clears a claim's waiting reason if all its tasks have offers.
    fn maybe_served(&mut self, framework: FrameworkId, claim: &ClaimId, state: &State) {
        let waits = state
            .claim(framework, claim)
            .is_some_and(|record| record.remaining() > self.book.slots_of(framework, claim));
        if !waits {
            self.reasons.served(framework, claim);
        }
    }

    pub(crate) fn send_offers(
        &mut self,
        framework: FrameworkId,
        (ids, holes): (&[OfferId], &BTreeMap<(FrameworkId, ClaimId), Span>),
        state: &State,
        now: Now,
    ) {
        let mut event: Vec<WireOffer> = Vec::new();
        let mut event_ids: Vec<OfferId> = Vec::new();
        let mut bytes: usize = 0;
        // The most recent bundle and its size.
        let mut counted: (Option<OfferId>, u32) = (None, 0);
        for id in ids {
            let Some(booked) = self.book.get(*id) else {
                continue;
            };
            let Some(agent) = state.agent(booked.offer.agent) else {
                continue;
            };
            let bundle = booked.offer.bundle;
            if bundle.is_none() || bundle != counted.0 {
                let parts = bundle.map_or(0, |_| self.book.with_bundles(&[*id]).len());
                counted = (bundle, u32::try_from(parts).unwrap_or(u32::MAX));
            }
            let (node, inventory) = (&agent.node_name, &agent.inventory);
            let mut offer = write_offer(&booked.offer, node, inventory, now.at, counted.1);
            let hole = booked
                .offer
                .claim
                .clone()
                .and_then(|claim| holes.get(&(framework, claim)));
            offer.longest_ms = hole.map(|hole| hole.0);
            bytes = bytes.saturating_add(offer.encoded_len());
            event.push(offer);
            event_ids.push(*id);
            if bytes >= EVENT_BYTES {
                bytes = 0;
                let (offers, ids) = (std::mem::take(&mut event), std::mem::take(&mut event_ids));
                self.push_offers(framework, offers, ids, now);
            }
        }
        if !event.is_empty() {
            self.push_offers(framework, event, event_ids, now);
        }
    }

    fn push_offers(
        &mut self,
        framework: FrameworkId,
        offers: Vec<WireOffer>,
        ids: Vec<OfferId>,
        now: Now,
    ) {
        let dropped = match self.outbox_of(framework) {
            Some(outbox) => {
                outbox
                    .put(|queue| queue.push_offers(Offers { offers }, ids))
                    .dropped_offers
            }
            None => ids,
        };
        self.rescind_quietly(&dropped, RescindReason::FrameworkAway, now);
    }
}

pub(crate) fn wanted(placement: Placement, state: &State) -> OfferSpec {
    let agent = state.agent(placement.agent);
    OfferSpec {
        framework: placement.framework,
        role: placement.role,
        claim: placement.claim,
        slots: placement.slots,
        agent: placement.agent,
        topology_epoch: agent.map_or(0, |agent| agent.inventory.topology_epoch),
        resources: placement.resources,
    }
}

/// Whether a patch marks its changes for the next round.
#[derive(Clone, Copy)]
enum PatchMode {
    MarkDirty,
    Quiet,
}
