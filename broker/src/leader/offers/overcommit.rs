//! Measures how far a kubelet's pods have overcommitted a node.

use mete_model::quota::Charge;
use mete_model::{AgentId, Resources};
use mete_state::{Run, State, Ticket};

/// Whether preemption must examine the agent: it is overcommitted, or has a ticket for that.
pub(super) fn needs_planning(state: &State, agent: AgentId) -> bool {
    !excess(state, agent, |_| true).is_zero()
        || state.tickets_on(agent).any(Ticket::is_for_overcommit)
}

/// The CPU, memory and disk by which the runs that `stays` names exceed the agent's total.
///
/// It is zero without pods, since a node that shrinks preempts nothing. What pods alone hold beyond
/// the total is left out, because their kubelet has found room for them.
pub(crate) fn excess(state: &State, agent: AgentId, stays: impl Fn(&Run) -> bool) -> Charge {
    let Some((inventory, granted)) = state
        .agent(agent)
        .map(|it| &it.inventory)
        .zip(state.granted(agent))
    else {
        return Charge::default();
    };
    let above_total = |used: &Resources| {
        Charge::of(&Resources {
            cpu: used.cpu.saturating_sub(inventory.total.cpu),
            memory: used.memory.saturating_sub(inventory.total.memory),
            disk: used.disk.saturating_sub(inventory.total.disk),
            ..Resources::default()
        })
    };
    if above_total(granted).is_zero() {
        return Charge::default();
    }
    let (mut all, mut pods) = (Resources::default(), Resources::default());
    for run in state.runs_on(agent).filter(|run| stays(run)) {
        all.add(&run.resources);
        if state.is_pod(&run.spec) {
            pods.add(&run.resources);
        }
    }
    if pods.is_zero() {
        return Charge::default();
    }
    let mut excess = above_total(&all);
    excess.subtract(&above_total(&pods));
    excess
}
