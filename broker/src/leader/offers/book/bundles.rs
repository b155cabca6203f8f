//! Bundles: offers on several agents that are accepted, declined and rescinded together.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{AgentId, ClaimId, FrameworkId, OfferId, Timestamp};

use super::{OfferBook, OfferSpec};
use crate::event::Monotonic;

impl OfferBook {
    /// Books offers as one bundle.
    pub fn make_bundle(
        &mut self,
        specs: Vec<OfferSpec>,
        now: Timestamp,
        monotonic: Monotonic,
    ) -> Vec<OfferId> {
        let first = OfferId {
            term: self.term,
            number: self.last_number.saturating_add(1),
        };
        let bundle = (specs.len() > 1).then_some(first);
        let parts = specs.into_iter();
        parts
            .map(|specs| self.make_part(specs, bundle, now, monotonic))
            .collect()
    }

    /// Expands each offer to its whole bundle. Every bundle appears once, contiguously.
    #[must_use]
    pub fn with_bundles(&self, ids: &[OfferId]) -> Vec<OfferId> {
        let mut all = Vec::with_capacity(ids.len());
        let mut bundles: BTreeSet<OfferId> = BTreeSet::new();
        for id in ids {
            let Some(bundle) = self.get(*id).and_then(|booked| booked.offer.bundle) else {
                all.push(*id);
                continue;
            };
            if bundles.insert(bundle) {
                let offers = self.booked.range(bundle.number..);
                let offers = offers.map(|(_, booked)| &booked.offer);
                let parts = offers.take_while(|offer| offer.bundle == Some(bundle));
                all.extend(parts.map(|offer| offer.id));
            }
        }
        all
    }

    /// The number of tasks offered to a claim on each agent.
    #[must_use]
    pub fn slots_by_agent(
        &self,
        framework: FrameworkId,
        claim: &ClaimId,
    ) -> BTreeMap<AgentId, u32> {
        let mut slots: BTreeMap<AgentId, u32> = BTreeMap::new();
        if self.slots_of(framework, claim) == 0 {
            return slots;
        }
        let numbers = self.by_framework.get(&framework).map(|by| &by.numbers);
        for number in numbers.into_iter().flatten() {
            let booked = self.booked.get(number).map(|booked| &booked.offer);
            if let Some(offer) = booked.filter(|offer| offer.claim.as_ref() == Some(claim)) {
                let tasks = slots.entry(offer.agent).or_default();
                *tasks = tasks.saturating_add(offer.slots);
            }
        }
        slots
    }
}
