//! Schedules allocation rounds, and turns their results into offers and waiting reasons.
//!
//! A round is incremental after each change, and full at a fixed interval while claims wait.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::{Dirty, Limits, Placement, Round, Targets, View, Waiting, unavailable};
use mete_model::quota::Charge;
use mete_model::{AgentId, ClaimId, FrameworkId, OfferId, Span};
use mete_proto::convert::write_offer;
use mete_proto::framework::v1::Offer as WireOffer;
use mete_state::State;
use prost::Message as _;

use super::balance::above_limit;
use super::book::OfferSpec;
use super::calendar::Upcoming;
use super::caps::Budget;
use super::view::ViewSources;
use super::{Context, Offers, slots};
use crate::leader::clock::Now;
use crate::leader::counters::Counters;

/// Bounds the work of one round. The next round continues it.
const LIMITS: Limits = Limits {
    placements: 5_000,
    agents: 500_000,
    ..Limits::NONE
};

/// Approximate size limit of one event with offers.
const EVENT_BYTES: usize = 1 << 20;

/// How a round ended.
pub(crate) enum RoundEnd {
    /// It was incremental, or there was nothing to do.
    Partial,
    /// It considered every claim, so the waiting reasons and targets are current.
    Full,
    /// It reached its work limit. Another round should follow at once.
    Unfinished,
}

impl Offers {
    fn is_interval_over(&self, now: Now) -> bool {
        let interval = self.timing.full_round.max(self.throttle.min_round_interval);
        self.last_full_round
            .is_none_or(|last| now.monotonic.since(last) >= interval.0)
    }

    /// Whether the next round is the periodic one, which considers everything.
    pub(crate) fn is_full_round_due(&self, state: &State, now: Now) -> bool {
        self.is_interval_over(now)
            && (self.reasons.anything_waits()
                || self.is_plan_due
                || above_limit(state).next().is_some()
                || self.overcommitted().next().is_some())
    }

    /// Makes the next round consider these agents.
    pub(crate) fn revisit(&mut self, agents: impl Iterator<Item = AgentId>) {
        self.cache.mark_dirty(agents);
    }

    /// Makes the next round consider the agents of the open tickets.
    pub(crate) fn revisit_tickets(&mut self, state: &State) {
        let places = state.open_tickets().flat_map(|it| &it.places);
        self.revisit(places.map(|it| it.agent));
    }

    /// Updates the view and makes the offers that `allocate` decides. `explain` refines the reason of
    /// each claim that still waits, given the targets, the view and the free capacity after those offers.
    pub(crate) fn round(
        &mut self,
        cx: Context<'_>,
        allocate: impl FnOnce(&Self, (&Dirty, Limits, &Budget<'_>)) -> Round,
        explain: impl Fn(Waiting, (&Targets, &View, &Charge)) -> Waiting,
        counters: &mut Counters,
    ) -> RoundEnd {
        self.send_deferred(cx);
        self.cache.set_clock(cx.now.at);
        let full_is_due = self.is_interval_over(cx.now);
        if full_is_due {
            self.jobs.sweep(cx.state, &self.reasons, cx.now.at);
        }
        self.patch(cx, PatchMode::MarkDirty);
        if self.stopped {
            return RoundEnd::Partial;
        }
        // A new guarantee may contest this round's offers.
        if self.starts.roles_changed == cx.now.at {
            self.renew_targets(cx.state, cx.now);
        }
        let has_changes = self.cache.is_dirty();
        if self.is_full_round_due(cx.state, cx.now) {
            self.cache.mark_all_dirty();
        }
        if !self.cache.is_dirty() {
            // There is nothing to offer, but targets may still have changed.
            self.publish_targets(cx.state, cx.now);
            return RoundEnd::Partial;
        }
        self.starts
            .note_launches(cx.state, cx.now.at, self.timing.offer_lifetime);
        self.update_usage(cx.state, cx.now, has_changes);
        if full_is_due {
            let starts = Upcoming::of(cx.state, cx.now.at).maintenance_starts(cx.state);
            self.cache.view_mut().set_maintenance(starts);
        }
        self.update_reservations(cx.state, cx.now);
        let dirty = self.cache.take_dirty();
        if dirty.all {
            self.last_full_round = Some(cx.now.monotonic);
            counters.full_rounds = counters.full_rounds.saturating_add(1);
        }
        self.begin_throttled_round(cx.state);
        let budget = Budget::new(&self.jobs.caps, cx.state);
        let limits = Limits {
            explains_first_only: self.is_forecast,
            ..LIMITS
        };
        let round = allocate(self, (&dirty, limits, &budget));
        let refused = budget.into_refused();
        self.jobs.caps.recheck(refused);
        counters.rounds = counters.rounds.saturating_add(1);
        let examined = u64::try_from(round.agents_examined).unwrap_or(u64::MAX);
        counters.agents_examined = counters.agents_examined.saturating_add(examined);
        self.starts.note_round(&round, self.cache.view(), cx.now.at);
        let unfinished = round.unfinished;
        let waiting = self.apply_round(round, cx);
        self.end_throttled_round(cx.state);
        // The allocator saw no claim that was held before, so only these can be among its waiting ones.
        let held = self.patch(cx, PatchMode::Quiet);
        self.publish_targets(cx.state, cx.now);
        let end = if unfinished {
            self.cache.mark_all_dirty();
            RoundEnd::Unfinished
        } else if dirty.all {
            self.renew_targets(cx.state, cx.now);
            RoundEnd::Full
        } else {
            RoundEnd::Partial
        };
        let view = self.cache.view();
        let free = view.free();
        for waiting in waiting {
            let key = (waiting.framework, waiting.claim.clone());
            debug_assert_eq!(held.contains(&key), self.jobs.caps.held(&key).is_some());
            if held.contains(&key) {
                continue;
            }
            let waiting = explain(waiting, (&self.published.targets, view, &free));
            match self.jobs.caps.confining(&key, waiting.reason) {
                Some(cap) => self
                    .reasons
                    .note_capped(key, (cap, waiting.remaining), cx.now.at),
                None => self.reasons.note(waiting, cx.now.at),
            }
        }
        for (framework, claim) in dirty.claims {
            self.maybe_served(framework, &claim, cx.state);
        }
        end
    }

    /// Brings the view up to date. Returns the claims that it has found held by a cap.
    pub(super) fn patch(
        &mut self,
        cx: Context<'_>,
        patching: PatchMode,
    ) -> BTreeSet<(FrameworkId, ClaimId)> {
        self.grants.invalidate_quota();
        self.stale.touched(self.book.take_touched());
        self.stale.declined(self.declines.take_touched());
        let mut stale = std::mem::take(&mut self.stale);
        let reorders = matches!(patching, PatchMode::MarkDirty);
        let changed = (self.jobs).update(&mut stale, (cx.state, &self.book), (cx.now.at, reorders));
        let mut held = BTreeSet::new();
        for key in changed {
            if let Some(cap) = self.jobs.caps.held(&key) {
                self.reasons.note_capped(key.clone(), cap, cx.now.at);
                held.insert(key);
            }
        }
        self.published.is_stale |= !stale.is_empty();
        self.is_plan_due |= !stale.is_empty();
        // A ticket that has changed may give way to other claims now.
        if stale.tickets {
            self.revisit_tickets(cx.state);
        }
        if stale.changes_quota(self.cache.view(), cx.state) {
            self.starts.roles_changed = cx.now.at;
        }
        let (penalties, earmarks) = (&self.penalties, &self.earmarks);
        let sources = ViewSources {
            state: cx.state,
            book: &self.book,
            declines: &self.declines,
            jobs: &self.jobs,
            agent_is_unhealthy: &|agent| cx.agents.unhealthy(agent).is_some(),
            agent_is_connected: &|agent| cx.agents.is_connected(agent),
            framework_is_connected: &|framework| cx.frameworks.is_connected(framework),
            penalty_of: &|framework| penalties.of(framework),
            offered_of_ticket: &|ticket, agent| earmarks.offered(ticket, agent),
        };
        let counted = self.cache.view().counted().total.clone();
        match patching {
            PatchMode::MarkDirty => self.cache.patch(stale, sources),
            PatchMode::Quiet => self.cache.patch_unmarked(stale, sources),
        }
        // Counted totals are set at the root, which commands do not report as a changed object.
        self.published.is_stale |= counted != self.cache.view().counted().total;
        held
    }

    /// Makes the round's offers, and returns the claims that still wait.
    fn apply_round(&mut self, mut round: Round, cx: Context<'_>) -> Vec<Waiting> {
        let Context { state, now, .. } = cx;
        self.released_ports
            .exchange(&mut round.placements, state, |agent| {
                let node = self.cache.view().agent(agent);
                node.map(|it| it.free.ports().clone()).unwrap_or_default()
            });
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        let mut bundles: BTreeMap<(FrameworkId, ClaimId), Vec<OfferSpec>> = BTreeMap::new();
        for placement in round.placements {
            let framework = placement.framework;
            let served = placement.claim.clone();
            let bundle = served.clone().map(|claim| (framework, claim));
            let bundle = bundle.filter(|key| round.bundles.contains(key));
            let offer_spec = offer_spec(placement, state);
            if let Some((framework, claim)) = bundle {
                // The sets of a super-gang form one bundle, keyed by the first set.
                let record = state
                    .claim(framework, &claim)
                    .filter(|it| state.missing_sets(it) > 1);
                let first = record.and_then(|record| state.waiting_sets(record).next());
                let bundle = (framework, first.map_or(claim, |it| it.claim.id.clone()));
                bundles.entry(bundle).or_default().push(offer_spec);
                continue;
            }
            let id = self.book.make(offer_spec, now.at, now.monotonic);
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
            self.send_offers(framework, (&offers, &round.backfill_windows), cx);
        }
        unavailable::refine(self.cache.view(), &mut round.waiting);
        round.waiting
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

    pub(super) fn send_offers(
        &mut self,
        framework: FrameworkId,
        (ids, backfill_windows): (&[OfferId], &BTreeMap<(FrameworkId, ClaimId), Span>),
        cx: Context<'_>,
    ) {
        let mut event: Vec<WireOffer> = Vec::new();
        let mut event_ids: Vec<OfferId> = Vec::new();
        let mut bytes: usize = 0;
        // The most recent bundle and its size.
        let mut counted: (Option<OfferId>, u32) = (None, 0);
        let describes = cx.frameworks.describes_slots(framework);
        let mut budget = slots::DESCRIPTION_BYTES;
        let upcoming = Upcoming::of(cx.state, cx.now.at);
        for id in ids {
            if self.defer(*id, backfill_windows, cx) {
                continue;
            }
            let Some(booked) = self.book.get(*id) else {
                continue;
            };
            let Some(agent) = cx.state.agent(booked.offer.agent) else {
                continue;
            };
            let bundle = booked.offer.bundle;
            if bundle.is_none() || bundle != counted.0 {
                let parts = bundle.map_or(0, |_| self.book.with_bundles(&[*id]).len());
                counted = (bundle, u32::try_from(parts).unwrap_or(u32::MAX));
            }
            let (node, inventory) = (&agent.node_name, &agent.inventory);
            let mut offer = write_offer(&booked.offer, node, inventory, cx.now.at, counted.1);
            let hole = booked
                .offer
                .claim
                .clone()
                .and_then(|claim| backfill_windows.get(&(framework, claim)));
            offer.longest_ms = hole.map(|hole| hole.0);
            upcoming.describe(&mut offer, &booked.offer, cx.state, cx.now.at);
            if describes {
                offer.slot_groups = slots::describe(&booked.offer, cx.state, &mut budget);
                offer.slots = offer.slot_groups.iter().map(|group| group.count).sum();
            }
            bytes = bytes.saturating_add(offer.encoded_len());
            event.push(offer);
            event_ids.push(*id);
            if bytes >= EVENT_BYTES {
                bytes = 0;
                let (offers, ids) = (std::mem::take(&mut event), std::mem::take(&mut event_ids));
                let dropped = cx.frameworks.send_offers(framework, offers, ids);
                self.rescind_undelivered(&dropped, cx.now);
            }
        }
        if !event.is_empty() {
            let dropped = cx.frameworks.send_offers(framework, event, event_ids);
            self.rescind_undelivered(&dropped, cx.now);
        }
    }
}

pub(super) fn offer_spec(placement: Placement, state: &State) -> OfferSpec {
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
pub(super) enum PatchMode {
    MarkDirty,
    Quiet,
}
