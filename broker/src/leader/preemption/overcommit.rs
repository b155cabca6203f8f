//! Decides when borrowed work must leave a node that a kubelet's pods have overcommitted.

use mete_model::quota::{Charge, RoleQuota};
use mete_model::{AgentId, Span};
use mete_state::{AgentCondition, Command, Run, State};

use crate::leader::offers::Offers;
use crate::leader::offers::overcommit::excess;

/// What an agent must free, beyond the runs that are leaving anyway.
pub(super) struct Overcommit {
    pub(super) agent: AgentId,
    pub(super) excess: Charge,
    /// The grace of the newest pod's role.
    pub(super) grace: Span,
}

/// The agents that need a ticket.
pub(super) fn unresolved(offers: &Offers, state: &State) -> Vec<Overcommit> {
    let stays =
        |run: &Run| run.kill.is_none() && state.ticket_of_run(run.framework, &run.id).is_none();
    let found = offers.overcommitted().filter_map(|agent| {
        let is_ready = state.agent(agent)?.condition == AgentCondition::Ready;
        let excess = Some(excess(state, agent, stays)).filter(|it| is_ready && !it.is_zero())?;
        let pods = state.runs_on(agent).filter(|run| state.is_pod(&run.spec));
        let role = state.role(&pods.max_by_key(|run| run.launched_at)?.role);
        let grace = role.map_or_else(|| RoleQuota::default().grace, |it| it.quota.grace);
        Some(Overcommit {
            agent,
            excess,
            grace,
        })
    });
    found.collect()
}

/// Cancels the tickets whose victims fit again. One that has begun to end runs is left to finish,
/// since they may be part of a gang.
pub(super) fn cancel_resolved(state: &State) -> impl Iterator<Item = Command> {
    let resolved = state.open_tickets().filter(|ticket| {
        let mut places = ticket.places.iter();
        ticket.is_for_overcommit()
            && ticket.reclaimed() == 0
            && places.all(|place| excess(state, place.agent, |_| true).is_zero())
    });
    resolved.map(|ticket| Command::CancelTicket {
        ticket: ticket.id,
        keep: 0,
        reason: "the node is no longer overcommitted".to_owned(),
        actor: String::new(),
    })
}
