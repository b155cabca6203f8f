//! Applies an answer to all the tickets that share the victims it replaces, or to none.
//!
//! The tickets are planned on a copy of the state, in the order in which they draw on victims.

use std::collections::BTreeSet;

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, RunId};

use super::answer::{Placements, is_replaced, relocate, substitute, victim_roles};
use crate::record::Run;
use crate::rejection::Rejection;
use crate::state::State;
use crate::ticket::Ticket;

/// The victims that the framework may replace.
fn replaceable<'a>(state: &'a State, framework: FrameworkId, ticket: &Ticket) -> Vec<&'a Run> {
    ticket
        .live()
        .filter(|(_, it)| is_replaced(state, framework, it))
        .filter_map(|(_, it)| state.run(framework, &it.run))
        .collect()
}

/// The tickets that name any of these runs, oldest first.
fn tickets_of(state: &State, runs: &[&Run]) -> Vec<TicketId> {
    let by_run = &state.tickets.index.by_run;
    let entries = runs
        .iter()
        .filter_map(|run| by_run.get(&(run.framework, run.id.clone())));
    let ids: BTreeSet<TicketId> = entries.flatten().map(|(_, id)| *id).collect();
    ids.into_iter().collect()
}

fn ids<'a>(runs: &[&'a Run]) -> BTreeSet<&'a RunId> {
    runs.iter().map(|run| &run.id).collect()
}

/// Replaces victims with the chosen runs, which must serve every ticket that loses one.
pub(super) fn accept(
    state: &State,
    framework: FrameworkId,
    answered: &Ticket,
    chosen: &[&Run],
) -> Result<Placements, Rejection> {
    let (mut spared, named) = (replaceable(state, framework, answered), ids(chosen));
    spared.retain(|run| !named.contains(&run.id));
    let (mut draft, mut placements) = (state.clone(), Placements::new());
    let tickets = tickets_of(state, &spared).into_iter();
    let tickets: Vec<Ticket> = tickets.filter_map(|id| draft.tickets.take(id)).collect();
    let spared = ids(&spared);
    for mut ticket in tickets {
        let mut runs = chosen.to_vec();
        if ticket.id != answered.id {
            let (lost, kept): (Vec<&Run>, Vec<&Run>) = replaceable(state, framework, &ticket)
                .into_iter()
                .partition(|run| spared.contains(&run.id));
            let agents: BTreeSet<AgentId> = lost.iter().map(|run| run.agent).collect();
            let (roles, known) = (victim_roles(state, framework, &ticket), ids(&kept));
            runs.retain(|run| {
                agents.contains(&run.agent) && roles.contains(&run.role) && !known.contains(&run.id)
            });
            runs.extend(kept);
        }
        ticket.places = substitute(&draft, framework, &ticket, &runs)?;
        placements.insert(ticket.id, ticket.places.clone());
        draft.tickets.put(ticket);
    }
    Ok(placements)
}

/// Moves the tickets to the proposed agents, unless a victim that one leaves would still end.
pub(super) fn counter(
    state: &State,
    framework: FrameworkId,
    answered: &Ticket,
    agents: &[AgentId],
) -> Placements {
    let peers = tickets_of(state, &replaceable(state, framework, answered));
    let (mut draft, mut placements) = (state.clone(), Placements::new());
    let mut spared = Vec::new();
    for id in &peers {
        let Some(mut ticket) = draft.tickets.take(*id) else {
            continue;
        };
        let places = relocate(&draft, framework, (&ticket, peers.as_slice()), agents);
        if places != ticket.places {
            let before = replaceable(state, framework, &ticket);
            ticket.places.clone_from(&places);
            let after = ids(&replaceable(state, framework, &ticket));
            spared.extend(before.into_iter().filter(|run| !after.contains(&run.id)));
            placements.insert(*id, places);
        }
        draft.tickets.put(ticket);
    }
    if !placements.contains_key(&answered.id) || !tickets_of(&draft, &spared).is_empty() {
        placements.clear();
    }
    placements
}
