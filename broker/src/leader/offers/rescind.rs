//! Ends offers that the framework has not answered: on expiry, and when their agent, framework or
//! claim changes.

use std::collections::BTreeMap;

use mete_model::{AgentId, ClaimId, Code, FrameworkId, OfferId, Resources};
use mete_state::{AgentCondition, ItemVerdict};

use super::book::RescindReason;
use super::{Context, Offers, view};
use crate::event::Monotonic;
use crate::leader::clock::Now;
use crate::leader::frameworks::Frameworks;
use crate::request::Refuse;

impl Offers {
    /// Rescinds open offers and notifies their frameworks.
    pub(super) fn rescind(
        &mut self,
        ids: &[OfferId],
        why: RescindReason,
        frameworks: &Frameworks,
        now: Now,
    ) {
        let rescinded = self.book.rescind(ids, why, now.at);
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        for offer in rescinded {
            by_framework
                .entry(offer.framework)
                .or_default()
                .push(offer.id);
        }
        for (framework, offers) in by_framework {
            frameworks.send_rescinded(framework, &offers, why.as_str());
        }
    }

    /// Rescinds open offers without notice, because their framework never received them.
    pub(crate) fn rescind_undelivered(&mut self, ids: &[OfferId], now: Now) {
        self.book.rescind(ids, RescindReason::FrameworkAway, now.at);
    }

    /// Rescinds a framework's open offers without notice, because the stream that carried them has
    /// ended.
    pub(crate) fn stream_ended(&mut self, framework: FrameworkId, now: Now) {
        let open = self.book.open_of_framework(framework, |_| true);
        self.rescind_undelivered(&open, now);
    }

    /// Rescinds a framework's open offers and forgets it.
    pub(crate) fn framework_removed(
        &mut self,
        framework: FrameworkId,
        frameworks: &Frameworks,
        now: Now,
    ) {
        let open = self.book.open_of_framework(framework, |_| true);
        self.rescind(&open, RescindReason::FrameworkAway, frameworks, now);
        self.book.forget_framework(framework);
        self.grants.forget(framework);
        self.forget_declines_of(framework);
    }

    /// Rescinds the open offers of a disconnected agent.
    pub(crate) fn agent_disconnected(&mut self, agent: AgentId, frameworks: &Frameworks, now: Now) {
        let open = self.book.open_of_agent(agent);
        self.rescind(&open, RescindReason::Agent, frameworks, now);
        self.stale.agent(agent);
    }

    /// Rescinds an agent's offers if it is not ready, its topology has changed, or they exceed its
    /// free resources.
    pub(crate) fn agent_changed(&mut self, agent: AgentId, cx: Context<'_>) {
        let record = cx.state.agent(agent);
        let epoch = record
            .filter(|record| {
                record.condition == AgentCondition::Ready && cx.state.takes_some_work(record)
            })
            .map(|record| record.inventory.topology_epoch);
        let earmarks = &self.earmarks;
        let free = view::for_offers(cx.state, agent, &|ticket, agent| {
            earmarks.offered(ticket, agent)
        });
        let offered = self.book.offered_of_agent(agent);
        let fits = offered.is_none_or(|offered| free.contains(offered));
        let outdated = |id: &OfferId| {
            let booked = self.book.get(*id);
            // Earmarked offers stay; the others give way.
            let is_excess = !fits && !earmarks.is_earmarked(*id);
            booked.is_some_and(|booked| is_excess || Some(booked.offer.topology_epoch) != epoch)
        };
        let outdated: Vec<OfferId> = self
            .book
            .open_of_agent(agent)
            .into_iter()
            .filter(outdated)
            .collect();
        self.rescind(&outdated, RescindReason::Agent, cx.frameworks, cx.now);
    }

    /// Rescinds offers for roles that the framework has left or suppressed.
    pub(crate) fn settings_changed(&mut self, framework: FrameworkId, cx: Context<'_>) {
        let Some(record) = cx.state.framework(framework) else {
            return;
        };
        let settings = &record.settings;
        self.stale.framework(framework);
        let left = self
            .book
            .open_of_framework(framework, |offer| !settings.roles.contains(&offer.role));
        self.rescind(&left, RescindReason::RoleLeft, cx.frameworks, cx.now);
        let suppressed = self
            .book
            .open_of_framework(framework, |offer| record.is_suppressed(&offer.role));
        self.rescind(
            &suppressed,
            RescindReason::Suppressed,
            cx.frameworks,
            cx.now,
        );
        let plain = settings.plain_offers;
        let unwanted = self
            .book
            .open_of_framework(framework, |offer| offer.claim.is_none() && !plain);
        self.rescind(
            &unwanted,
            RescindReason::ClaimWithdrawn,
            cx.frameworks,
            cx.now,
        );
    }

    /// Rescinds offers for more tasks than the claim still wants, newest first.
    pub(crate) fn rescind_surplus(
        &mut self,
        framework: FrameworkId,
        claim: &ClaimId,
        cx: Context<'_>,
    ) {
        let slots = self.book.slots_of(framework, claim);
        if slots == 0 {
            return;
        }
        let wanted = cx
            .state
            .claim(framework, claim)
            .map_or(0, mete_state::ClaimRecord::remaining);
        let mut surplus = slots.saturating_sub(wanted);
        if surplus == 0 {
            return;
        }
        let mut open = self
            .book
            .open_of_framework(framework, |offer| offer.claim.as_ref() == Some(claim));
        open.sort_unstable();
        let mut rescinded = Vec::new();
        while let Some(id) = open.pop()
            && surplus > 0
        {
            let mut bundle = self.book.with_bundles(&[id]);
            // The other sets of a super-gang are rescinded with it but do not count.
            bundle.retain(|id| {
                self.book
                    .get(*id)
                    .is_some_and(|it| it.offer.claim.as_ref() == Some(claim))
            });
            if bundle.first() != Some(&id) {
                // Consider each bundle once.
                continue;
            }
            let carried = bundle.iter().filter_map(|id| self.book.get(*id));
            let carries = carried.fold(0_u32, |sum, booked| sum.saturating_add(booked.offer.slots));
            // An offer that is needed in part stays whole.
            if carries <= surplus || wanted == 0 {
                surplus = surplus.saturating_sub(carries);
                rescinded.push(id);
            }
        }
        self.rescind(
            &rescinded,
            RescindReason::ClaimWithdrawn,
            cx.frameworks,
            cx.now,
        );
    }

    pub(crate) fn rescind_by_operator(
        &mut self,
        offers: &[OfferId],
        dry_run: bool,
        frameworks: &Frameworks,
        now: Now,
    ) -> Vec<ItemVerdict> {
        let verdicts = offers
            .iter()
            .map(|id| match self.book.get(*id) {
                Some(booked) if booked.accepted => ItemVerdict {
                    code: Code::OfferRescinded,
                    detail: format!("offer {id} is already accepted and cannot be rescinded"),
                },
                Some(_) => ItemVerdict {
                    code: Code::Ok,
                    detail: String::new(),
                },
                None => ItemVerdict {
                    code: Code::NotFound,
                    detail: format!("offer {id} is not outstanding"),
                },
            })
            .collect();
        if !dry_run {
            self.rescind(offers, RescindReason::Operator, frameworks, now);
        }
        verdicts
    }

    /// Ends the offers and declines that have expired.
    pub(crate) fn expire(&mut self, cx: Context<'_>, until: Monotonic) {
        let mut by_framework: BTreeMap<FrameworkId, Vec<OfferId>> = BTreeMap::new();
        for offer in self.book.expire(cx.now.at, until) {
            // An expiry counts as a decline for one offer lifetime. Otherwise a hung framework
            // would be offered the same resources forever while others wait.
            let key = (offer.framework, offer.role.clone(), offer.agent);
            let mut hidden = offer.resources.clone();
            // Include its earlier declines there: together they may fit a task.
            let mut before = Resources::default();
            for decline in self.declines.get(&key) {
                let mut more = decline.resources.clone();
                more.saturating_subtract(&before);
                before.add(&more);
            }
            hidden.add(&before);
            let refuse = Refuse::For(self.timing.offer_lifetime);
            let reason = "an offer expired without an answer";
            let offered_at = until.0.saturating_sub(self.timing.offer_lifetime.0);
            let offered_at = (Monotonic(offered_at), None);
            let returned = self.declined_resources(cx.state, offer.agent, hidden, offered_at);
            self.declines
                .note(key, returned, refuse, reason, cx.now.monotonic);
            by_framework
                .entry(offer.framework)
                .or_default()
                .push(offer.id);
        }
        for (framework, offers) in by_framework {
            cx.frameworks.send_rescinded(framework, &offers, "EXPIRED");
        }
        self.declines.lapse(cx.now.monotonic);
    }
}
