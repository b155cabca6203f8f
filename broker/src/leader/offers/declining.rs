//! Handles declines, and the revives and new demand that lift them.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::{AgentId, Code, FrameworkId, OfferId, Resources, RolePath, Shape};
use mete_state::{Caller, Change, ItemVerdict, State};

use super::book::OfferOutcome;
use super::declines::{CallPosition, DeclinedResources, Declines, Key};
use super::{Offers, accept};
use crate::event::Monotonic;
use crate::leader::clock::Now;
use crate::request::Refuse;

impl Offers {
    /// Declines offers and records the decline.
    pub(crate) fn decline(
        &mut self,
        caller: Caller,
        offers: &[OfferId],
        (refuse, reason): (Refuse, &str),
        state: &State,
        now: Now,
    ) -> Vec<ItemVerdict> {
        let mut returned: BTreeMap<Key, Resources> = BTreeMap::new();
        let offered_at = (self.book.last_made(offers), Some(CallPosition::of(caller)));
        let mut verdicts = Vec::with_capacity(offers.len());
        // Declining one offer of a bundle declines the whole bundle.
        let bundled = self.book.with_bundles(offers);
        let bundled = bundled.into_iter().filter(|id| !offers.contains(id));
        let bundled: Vec<OfferId> = bundled.collect();
        for id in offers.iter().chain(&bundled) {
            let is_callers = self
                .book
                .get(*id)
                .is_some_and(|booked| booked.offer.framework == caller.framework);
            // Declining an earmark cancels its ticket, which a refused accept must not do.
            let keeps_earmark = matches!(refuse, Refuse::Backoff | Refuse::Release)
                && self.earmarks.is_earmarked(*id);
            let declined = if is_callers && !keeps_earmark {
                self.book.decline(*id, reason, now.at)
            } else {
                None
            };
            let (code, detail) = match declined {
                Some(offer) => {
                    let key = (offer.framework, offer.role, offer.agent);
                    returned.entry(key).or_default().add(&offer.resources);
                    (Code::Ok, String::new())
                }
                None => self.why_not_declined(caller, *id),
            };
            verdicts.push(ItemVerdict { code, detail });
        }
        verdicts.truncate(offers.len());
        if returned.is_empty() || refuse == Refuse::Release {
            return verdicts;
        }
        let refuse = self.pacing.resolve(caller.framework, refuse, now.monotonic);
        for (key, resources) in returned {
            let returned = self.declined_resources(state, key.2, resources, offered_at);
            self.declines
                .note(key, returned, refuse, reason, now.monotonic);
        }
        verdicts
    }

    /// Describes declined resources, together with everything now free on their agent.
    pub(super) fn declined_resources(
        &self,
        state: &State,
        agent: AgentId,
        resources: Resources,
        (offered_at, position): (Monotonic, Option<CallPosition>),
    ) -> DeclinedResources {
        let mut free = state.free(agent).cloned().unwrap_or_default();
        if let Some(offered) = self.book.offered_of_agent(agent) {
            free.saturating_subtract(offered);
        }
        DeclinedResources {
            resources,
            free,
            offered_at,
            position,
        }
    }

    fn why_not_declined(&self, caller: Caller, id: OfferId) -> (Code, String) {
        let ended = self.book.ended(id);
        let declined_before = ended.is_some_and(|ended| {
            ended.offer.framework == caller.framework
                && matches!(ended.outcome, OfferOutcome::Declined(_))
        });
        if declined_before {
            return (Code::Ok, String::new());
        }
        match self.book.get(id) {
            Some(booked) if booked.offer.framework == caller.framework => (
                Code::OfferRescinded,
                format!("offer {id} is already used by an earlier accept"),
            ),
            Some(_) => (
                Code::NotFound,
                format!("offer {id} was made to another framework"),
            ),
            // A disconnected agent makes no difference to a decline.
            None => accept::why_not_outstanding(&self.book, id, caller.framework, &|_| true),
        }
    }

    /// Lets new or changed claims be offered resources that were declined before.
    pub(crate) fn demand_changed(&mut self, caller: Caller, changes: &[Change], state: &State) {
        let mut by_role: BTreeMap<&RolePath, BTreeSet<Shape>> = BTreeMap::new();
        for change in changes {
            if let Change::Claim(framework, claim) = change
                && let Some(record) = state.claim(*framework, claim)
            {
                let shapes = by_role.entry(&record.claim.role).or_default();
                shapes.insert(record.claim.shape.clone());
            }
        }
        for (role, shapes) in by_role {
            let by = CallPosition::of(caller);
            self.declines
                .demand_changed(caller.framework, role, &shapes, by);
        }
    }

    /// Lifts the declines of the revived roles, or of all roles if none is named.
    pub(crate) fn revived(&mut self, caller: Caller, roles: &[RolePath]) {
        let by = CallPosition::of(caller);
        if roles.is_empty() {
            self.declines.revived_all(caller.framework, by);
        }
        for role in roles {
            self.declines.revived(caller.framework, role, by);
        }
        self.stale.framework(caller.framework);
    }

    /// Lifts all declines of these roles.
    pub(crate) fn lift_declines(&mut self, framework: FrameworkId, roles: &[RolePath]) {
        for role in roles {
            self.declines
                .revived(framework, role, CallPosition::default());
        }
    }

    pub(crate) fn forget_declines_of(&mut self, framework: FrameworkId) {
        self.declines.forget_framework(framework);
    }

    pub(crate) fn forget_declines_on(&mut self, agent: AgentId) {
        self.declines.forget_agent(agent);
    }

    /// Starts a dry run from the declines of the real leader.
    pub(crate) fn restore_declines(&mut self, declines: Declines) {
        self.stale
            .declined(declines.iter().map(|(key, _)| key.clone()).collect());
        self.declines = declines;
    }
}
