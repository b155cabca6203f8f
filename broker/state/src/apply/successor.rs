//! Passes an owner's ticket to another claim of its role when its own claim stops waiting.
//!
//! Otherwise a role whose jobs are shorter than its grace would never get its guarantee back. The
//! leader cancels the ticket once the role has what it owns.

use std::cmp::Reverse;

use mete_model::quota::{Cause, Charge};
use mete_model::{Claim, Resources};

use super::answer::{admits, rules, topology};
use crate::SHARING_LEVEL;
use crate::record::ClaimRecord;
use crate::state::State;
use crate::ticket::{Claimant, Ticket};

/// Gives a taken-out ticket to the first claim in its role's queue that can use its slots.
pub(super) fn pass_on(state: &State, ticket: &mut Ticket) {
    let Some(Claimant { framework, claim }) = ticket.claimant.clone() else {
        return;
    };
    if state.level() < SHARING_LEVEL
        || !matches!(ticket.cause, Cause::R1 | Cause::R1L)
        || ticket.slots() == 0
        || state
            .claim(framework, &claim)
            .is_some_and(|it| it.remaining() > 0)
    {
        return;
    }
    let may_succeed = |record: &&ClaimRecord| {
        let Claim {
            id, role, terms, ..
        } = &record.claim;
        let promised = || {
            state
                .tickets_of_claim(framework, id)
                .map(Ticket::slots)
                .sum()
        };
        Some(role) == ticket.role.as_ref()
            && !terms.job().is_some_and(|it| it.alternative)
            && record.remaining() as usize > promised()
            && !(terms.constraints.mind_others() || terms.no_reclaim || terms.sets.is_some())
            && (!terms.is_gang() || state.start_together(record) as usize == ticket.slots())
    };
    let mut queue: Vec<&ClaimRecord> = state.claims(framework).filter(may_succeed).collect();
    queue.sort_by_key(|it| {
        (
            Reverse((it.claim.terms.band, it.claim.priority)),
            it.submitted,
        )
    });
    let next = queue
        .into_iter()
        .find_map(|it| Some((it.claim.id.clone(), slots_for(state, ticket, it)?)));
    if let Some((claim, slots)) = next {
        ticket.claimant = Some(Claimant { framework, claim });
        for (old, new) in ticket
            .places
            .iter_mut()
            .flat_map(|it| &mut it.slots)
            .zip(slots)
        {
            *old = new;
        }
    }
}

/// One task of a claim in each of the ticket's slots. It must need all their devices, or the victims
/// could be out of proportion.
fn slots_for(state: &State, ticket: &Ticket, record: &ClaimRecord) -> Option<Vec<Resources>> {
    let (claim, terms) = (
        &record.claim,
        state.terms_of(record.framework, &record.claim),
    );
    let slots = ticket
        .places
        .iter()
        .flat_map(|it| it.slots.iter().map(|slot| (it.agent, slot)));
    let is_open = state.open_nodes(claim, &terms, ticket.deadline);
    let tasks = slots.map(|(agent, slot)| {
        let task = rules(state)
            .fit_on(&claim.shape, slot, topology(state, agent).as_deref())
            .ok()?;
        let mut more = Charge::of(&task);
        more.subtract(&Charge::of(slot));
        let is_named = |it| terms.constraints.is_open_to(&claim.shape, it);
        let suits = more.is_zero()
            && (!state.has_safe_sharing() || slot.devices.iter().all(is_named))
            && task.devices == slot.devices
            && admits(state, &terms.constraints, agent)
            && is_open(agent);
        suits.then_some(task)
    });
    tasks.collect()
}
