//! Decides when borrowed work must leave a node that a kubelet's pods have overcommitted.

use mete_model::quota::{Charge, RoleQuota};
use mete_model::{AgentId, Span, Timestamp};
use mete_state::{AgentCondition, Command, Run, State};

use crate::leader::offers::Offers;
use crate::leader::offers::overcommit::excess;

/// Another scheduler may not have known of a task that was launched this long before its pod.
const RACE_WINDOW: Span = Span(15_000);

/// What an agent must free, beyond the runs that are leaving anyway.
pub(super) struct Overcommit {
    pub(super) agent: AgentId,
    pub(super) excess: Charge,
    /// The grace of the newest pod's role.
    pub(super) grace: Span,
    /// When the newest pod that did not wait for mete was entered, if that was just now.
    adopted: Option<Timestamp>,
}

impl Overcommit {
    /// Whether a task started at about the same time as such a pod, and can start again elsewhere.
    pub(super) fn lost_race(&self, state: &State, run: &Run) -> bool {
        let is_close = |at| run.launched <= at && at <= run.launched.after(RACE_WINDOW);
        self.adopted.is_some_and(is_close)
            && !state.is_pod(&run.spec)
            && !run.terms.no_reclaim
            && state.is_preemptible(&run.role, &run.terms)
    }
}

/// The agents that need a ticket.
pub(super) fn unresolved(offers: &Offers, state: &State, now: Timestamp) -> Vec<Overcommit> {
    let stays =
        |run: &Run| run.kill.is_none() && state.ticket_of_run(run.framework, &run.id).is_none();
    let found = offers.overcommitted().filter_map(|agent| {
        let is_ready = state.agent(agent)?.condition == AgentCondition::Ready;
        let excess = Some(excess(state, agent, stays)).filter(|it| is_ready && !it.is_zero())?;
        let pods = state.runs_on(agent).filter(|run| state.is_pod(&run.spec));
        let role = state.role(&pods.max_by_key(|run| run.launched_at)?.role);
        let grace = role.map_or_else(|| RoleQuota::default().grace, |it| it.quota.grace);
        let runs = state.runs_on(agent);
        let recent = runs.filter(|run| now <= run.launched.after(RACE_WINDOW));
        let adopted = recent.filter(|run| state.adopts(&run.spec));
        Some(Overcommit {
            agent,
            excess,
            grace,
            adopted: adopted.map(|run| run.launched).max(),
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
