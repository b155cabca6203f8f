//! Moves or drops slots of open tickets, or changes their rule. Their deadlines do not change.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Cause, TicketId};
use mete_model::{AgentId, Resources};

use super::settle::finish;
use super::tickets::{check_form, new_placement, stale};
use super::{ApplyContext, Plan, launch, masters};
use crate::SHARING_LEVEL;
use crate::command::TicketRevision;
use crate::effect::Verdict;
use crate::rejection::Rejection;
use crate::shared_victims::Leftovers;
use crate::state::{Preview, State};
use crate::ticket::{Place, Ticket, TicketPhase, VictimEnd};

/// The tickets as they will be.
#[derive(Debug)]
pub(crate) struct Revised(BTreeMap<TicketId, Ticket>);

pub(crate) fn revise(state: &State, revisions: &[TicketRevision]) -> Result<Revised, Rejection> {
    masters::require_level(state, SHARING_LEVEL, "revising a ticket")?;
    let (mut tickets, mut agents) = (BTreeMap::new(), BTreeSet::new());
    for revision in revisions {
        let slots = check_form(&revision.places, true, true)?;
        let id = revision.ticket;
        let ticket = state.tickets.open.get(&id).filter(|it| {
            it.revision == revision.basis
                && (it.slots() == slots || (state.min_slots(it)..it.slots()).contains(&slots))
                && it.phase < TicketPhase::Releasing
        });
        let ticket = revised(
            ticket.ok_or_else(|| stale(format!("{id} has changed")))?,
            revision,
        );
        for (agent, victim) in ticket.live() {
            let run = state.run(victim.framework, &victim.run);
            let notice = state.ticket_of_run(victim.framework, &victim.run);
            let is_due = notice.is_some_and(|it| it.deadline <= ticket.deadline);
            if !run.is_some_and(|it| {
                it.agent == agent && !it.phase.is_terminal() && (is_due || it.kill.is_some())
            }) {
                return Err(stale(format!(
                    "{} does not end by the deadline of {id}",
                    victim.run
                )));
            }
        }
        agents.extend(
            ticket
                .places
                .iter()
                .filter(|it| !it.slots.is_empty())
                .map(|it| it.agent),
        );
        tickets.insert(id, ticket);
    }
    agents
        .into_iter()
        .try_for_each(|agent| check_room(state, &tickets, agent))?;
    Ok(Revised(tickets))
}

/// A ticket with new slots and victims. Its other victims stay on record.
fn revised(ticket: &Ticket, revision: &TicketRevision) -> Ticket {
    let new = revision
        .places
        .iter()
        .map(|it| (it.agent, new_placement(it)));
    let mut placements: BTreeMap<AgentId, Place> = new.collect();
    for old in ticket.places.iter().filter(|it| !it.victims.is_empty()) {
        let empty = || Place {
            slots: Vec::new(),
            victims: Vec::new(),
            ..old.clone()
        };
        let new = placements.entry(old.agent).or_insert_with(empty);
        new.freed.clone_from(&old.freed);
        for mut victim in old.victims.iter().cloned() {
            if victim.end == VictimEnd::Live {
                victim.end = VictimEnd::Spared;
            }
            if new
                .victims
                .iter()
                .all(|it| (it.framework, &it.run) != (victim.framework, &victim.run))
            {
                new.victims.push(victim);
            }
        }
    }
    Ticket {
        places: placements.into_values().collect(),
        frees_quota: revision.frees_quota.clone(),
        cause: if revision.by_band {
            Cause::R0
        } else {
            ticket.cause
        },
        ..ticket.clone()
    }
}

/// Checks that an agent can serve all its tickets.
fn check_room(
    state: &State,
    revised: &BTreeMap<TicketId, Ticket>,
    agent: AgentId,
) -> Result<(), Rejection> {
    if let Some((_, why)) = launch::closed_to_all(state, agent) {
        return Err(stale(why));
    }
    let tickets = state.tickets_on(agent).chain(revised.values());
    let tickets: BTreeMap<TicketId, &Ticket> = tickets.map(|it| (it.id, it)).collect();
    let (mut leftovers, mut need) = (Leftovers::default(), Resources::default());
    for placement in tickets.values().filter_map(|it| it.placement(agent)) {
        need.add(&leftovers.uncovered(state, placement));
    }
    match state
        .free(agent)
        .cloned()
        .unwrap_or_default()
        .shortage(&need)
    {
        None => Ok(()),
        Some(shortage) => Err(stale(format!("agent {agent}: {shortage}"))),
    }
}

impl Plan for Revised {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        for (id, mut ticket) in self.0 {
            if let Some(before) = state.tickets.take(id) {
                ticket.revision = ctx.revision;
                finish(state, ctx, ticket, &before);
            }
        }
        Verdict::Done
    }
}
