//! Gives up on the pods of a kubelet that does not stop one, so that claims take other victims.

use mete_model::{Span, Timestamp};
use mete_state::{Command, Run, State, Ticket};

/// How long a pod may outlast its kill grace.
const TIMEOUT: Span = Span(30_000);

/// Whether a run is a pod that should have ended by now. Only the framework can delete a pod, so the
/// time counts from when that connected.
pub(super) fn is_overdue_pod(state: &State, run: &Run, now: Timestamp) -> bool {
    let due = || {
        let killed = run.kill.as_ref().filter(|_| state.is_pod(&run.spec))?.since;
        let framework = state.framework(run.framework)?;
        let since = killed.max(framework.subscribed);
        let due = since.after(run.kill_grace()).after(TIMEOUT);
        framework.away.is_none().then_some(due)
    };
    due().is_some_and(|due| due <= now)
}

/// Cancels the claims' tickets that wait for a pod of an agent with such a run.
pub(super) fn cancel_waiting(state: &State, now: Timestamp) -> impl Iterator<Item = Command> {
    let tickets = state.open_tickets().filter(|it| it.claimant.is_some());
    tickets.filter_map(move |ticket| {
        let victims = ticket
            .live()
            .filter_map(|(_, it)| state.run(it.framework, &it.run));
        let mut pods = victims.filter(|run| state.is_pod(&run.spec));
        let is_overdue = |run| is_overdue_pod(state, run, now);
        let agent = pods
            .find(|it| state.runs_on(it.agent).any(is_overdue))?
            .agent;
        if has_given_up(state, ticket) {
            return None;
        }
        let node = &state.agent(agent)?.node_name;
        Some(Command::CancelTicket {
            ticket: ticket.id,
            keep: 0,
            reason: format!("the kubelet of {node} has not stopped a pod in time"),
            actor: String::new(),
        })
    })
}

/// Whether a pod that an earlier ticket of the claim has killed still runs. Then the API server may be
/// down, and every further victim would be lost when it returns.
fn has_given_up(state: &State, ticket: &Ticket) -> bool {
    let claim = |ticket: &Ticket| ticket.claimant.clone().map(|it| (it.framework, it.claim));
    let own = claim(ticket);
    let earlier = state.closed_tickets().filter(|it| claim(it) == own);
    let victims = earlier.flat_map(|it| &it.places).flat_map(|it| &it.victims);
    victims
        .filter_map(|it| state.run(it.framework, &it.run))
        .any(|run| {
            run.kill.is_some()
                && !run.phase.is_terminal()
                && state.ticket_of_run(run.framework, &run.id).is_none()
        })
}
