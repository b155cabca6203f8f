//! Offers the resources that a ticket has freed (its earmark) to the ticket's claim, ahead of the
//! allocator's round.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::Placement;
use mete_model::quota::{Charge, TicketId};
use mete_model::{AgentId, OfferId, Resources, RolePath};
use mete_state::{ClaimRecord, Claimant, Ticket};

use super::book::{OfferBook, OfferOutcome, OfferSpec};
use super::reserves::Reserves;
use super::{Context, Offers, round};

/// The offers made for earmarks.
#[derive(Debug, Default)]
pub(crate) struct Earmarks {
    /// Outstanding offers by ticket and agent.
    offers: BTreeMap<(TicketId, AgentId), Earmarked>,
    /// Tickets that may have an earmark that is not offered yet.
    awake: BTreeSet<TicketId>,
    /// Those of them that lack quota which no victim or offer will free.
    blocked: Vec<TicketId>,
}

#[derive(Debug)]
struct Earmarked {
    offer: OfferId,
    resources: Resources,
    slots: u32,
}

impl Earmarks {
    /// The part of a ticket's earmark on an agent that is currently offered to its claim.
    pub(crate) fn offered(&self, ticket: TicketId, agent: AgentId) -> Option<&Resources> {
        let earmarked = self.offers.get(&(ticket, agent))?;
        Some(&earmarked.resources)
    }

    /// Whether the offer is of an earmark.
    pub(crate) fn is_earmarked(&self, offer: OfferId) -> bool {
        self.offers.values().any(|it| it.offer == offer)
    }

    /// The number of tasks in the offers of these tickets.
    pub(crate) fn slots_of(&self, tickets: &[&Ticket]) -> u32 {
        let all = self.offers.iter();
        let matching = all.filter(|((of, _), _)| tickets.iter().any(|ticket| ticket.id == *of));
        matching.fold(0, |sum, (_, earmarked)| sum.saturating_add(earmarked.slots))
    }
}

impl Offers {
    /// Marks a ticket that may have more to offer.
    pub(crate) fn wake_ticket(&mut self, ticket: TicketId) {
        self.earmarks.awake.insert(ticket);
    }

    /// Forgets earmark offers that have ended, and returns the tickets of the declined ones.
    pub(crate) fn take_declined_earmarks(&mut self) -> Vec<TicketId> {
        let mut declined: Vec<TicketId> = Vec::new();
        let book: &OfferBook = &self.book;
        let awake = &mut self.earmarks.awake;
        self.earmarks.offers.retain(|(ticket, _), earmarked| {
            if book.get(earmarked.offer).is_some() {
                return true;
            }
            awake.insert(*ticket);
            let ended = book.ended(earmarked.offer);
            if ended.is_some_and(|ended| matches!(ended.outcome, OfferOutcome::Declined(_))) {
                declined.push(*ticket);
            }
            false
        });
        declined
    }

    /// The tickets whose earmarks a limit or reserve would withhold until they lapse.
    pub(crate) fn blocked_earmarks(&self) -> &[TicketId] {
        &self.earmarks.blocked
    }

    /// Offers the tickets' earmarked resources to their claims.
    pub(crate) fn offer_earmarks(&mut self, cx: Context<'_>) {
        self.earmarks.blocked.clear();
        for id in std::mem::take(&mut self.earmarks.awake) {
            let ticket = cx.state.ticket(id).filter(|ticket| !ticket.phase.is_over());
            if let Some((ticket, claimant)) =
                ticket.and_then(|it| Some((it, it.claimant.as_ref()?)))
            {
                self.offer_earmark(ticket, claimant, cx);
            }
        }
    }

    fn offer_earmark(&mut self, ticket: &Ticket, claimant: &Claimant, cx: Context<'_>) {
        let (framework, claim) = (claimant.framework, &claimant.claim);
        let registered = cx.state.framework(framework);
        let (Some(record), Some(registered)) = (cx.state.claim(framework, claim), registered)
        else {
            return;
        };
        let role = &record.claim.role;
        if !cx.frameworks.is_connected(framework) || registered.is_suppressed(role) {
            return;
        }
        let parts = if cx.state.missing_sets(record) > 1 {
            self.earmarks_of_sets(record, cx)
        } else {
            self.earmarks_of(ticket, record, cx)
        };
        let (tickets, mut parts): (Vec<TicketId>, Vec<Placement>) = parts.into_iter().unzip();
        if !parts.is_empty()
            && (exceeds_limit(role, &parts, cx) || self.uses_reserve(ticket, &parts, cx))
        {
            let mut victims = cx.state.open_tickets().flat_map(Ticket::live);
            if victims.next().is_none() && self.book.is_empty() {
                self.earmarks.blocked.push(ticket.id);
            }
            return self.wake_ticket(ticket.id);
        }
        self.released_ports.exchange(&mut parts, cx.state, |agent| {
            self.free_on(agent, cx.state).ports().clone()
        });
        let parts: Vec<OfferSpec> = parts
            .into_iter()
            .map(|it| round::offer_spec(it, cx.state))
            .collect();
        let earmarked = parts.iter().zip(tickets).map(|(part, ticket)| {
            let key = (ticket, part.agent);
            (key, part.resources.clone(), part.slots)
        });
        let earmarked: Vec<_> = earmarked.collect();
        let offer_ids = if record.claim.terms.is_gang() && parts.len() > 1 {
            self.book.make_bundle(parts, cx.now.at, cx.now.monotonic)
        } else {
            let parts = parts.into_iter();
            parts
                .map(|part| self.book.make(part, cx.now.at, cx.now.monotonic))
                .collect()
        };
        for ((key, resources, slots), offer) in earmarked.into_iter().zip(&offer_ids) {
            let earmarked = Earmarked {
                offer: *offer,
                resources,
                slots,
            };
            self.earmarks.offers.insert(key, earmarked);
        }
        self.send_offers(framework, (&offer_ids, &BTreeMap::new()), cx);
    }

    /// Whether these offers would use another role's reserve.
    fn uses_reserve(&self, ticket: &Ticket, parts: &[Placement], cx: Context<'_>) -> bool {
        Reserves::of(cx.state, self).is_some_and(|mut reserves| {
            for (role, offered) in self.book.offered_by_role() {
                reserves.change(role, offered, Charge::add);
            }
            !parts
                .iter()
                .all(|it| reserves.take(ticket, it.agent, &it.resources))
        })
    }

    /// The ticket's ready earmarks that are not offered yet.
    fn earmarks_of(
        &self,
        ticket: &Ticket,
        record: &ClaimRecord,
        cx: Context<'_>,
    ) -> Vec<(TicketId, Placement)> {
        let (framework, claim, role) = (record.framework, &record.claim.id, &record.claim.role);
        // A gang is offered as a whole, so it waits while any of its agents is disconnected.
        let is_unavailable = |(agent, _): &(AgentId, _)| !cx.agents.is_available(*agent);
        if record.claim.terms.is_gang() && cx.state.earmarks(ticket).iter().any(is_unavailable) {
            return Vec::new();
        }
        // A gang declines less than its minimum, which would close the agent to its whole role.
        if ticket.slots() < cx.state.start_together(record) as usize {
            return Vec::new();
        }
        let offered = self.book.slots_of(framework, claim);
        let mut wanted = record.remaining().saturating_sub(offered);
        let mut parts = Vec::new();
        for (agent, slots) in cx.state.earmarks(ticket) {
            let is_offered = self.earmarks.offered(ticket.id, agent).is_some();
            if is_offered || !cx.agents.is_available(agent) {
                continue;
            }
            let count = slots
                .len()
                .min(usize::try_from(wanted).unwrap_or(usize::MAX));
            let slots = slots.get(..count).unwrap_or_default();
            if slots.is_empty() {
                break;
            }
            let mut resources = Resources::default();
            slots.iter().for_each(|slot| resources.add(slot));
            let slots = u32::try_from(count).unwrap_or(u32::MAX);
            wanted = wanted.saturating_sub(slots);
            let placement = Placement {
                framework,
                role: role.clone(),
                claim: Some(claim.clone()),
                agent,
                resources,
                slots,
            };
            parts.push((ticket.id, placement));
        }
        parts
    }

    /// The ready earmarks of a super-gang's sets, once enough sets are ready to start.
    fn earmarks_of_sets(
        &self,
        record: &ClaimRecord,
        cx: Context<'_>,
    ) -> Vec<(TicketId, Placement)> {
        let ready = cx.state.waiting_sets(record).filter_map(|set| {
            let ticket = cx
                .state
                .tickets_of_claim(set.framework, &set.claim.id)
                .next()?;
            Some(self.earmarks_of(ticket, set, cx)).filter(|parts| !parts.is_empty())
        });
        let ready: Vec<_> = ready.collect();
        if ready.len() < cx.state.missing_sets(record) {
            return Vec::new();
        }
        ready.into_iter().flatten().collect()
    }
}

/// Whether launches would be refused for now. A ticket may count on the quota of a task that is
/// stopping by itself, and its claim would be penalised for the offer that it could not use.
fn exceeds_limit(role: &RolePath, parts: &[Placement], cx: Context<'_>) -> bool {
    let mut limited = cx
        .state
        .roles_above(role)
        .filter(|it| !it.quota.limit.is_empty());
    limited.any(|above| {
        let mut need = Charge::default();
        parts
            .iter()
            .for_each(|it| need.add(&Charge::of(&it.resources)));
        let used = cx.state.used_by_role(&above.path);
        let mut limits = above
            .quota
            .limit
            .iter()
            .filter(|(kind, _)| need.get(kind) > 0);
        limits.any(|(kind, limit)| used.get(kind).saturating_add(need.get(kind)) > *limit)
    })
}
