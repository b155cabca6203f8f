//! Names the node overhead that makes a claim infeasible.

use mete_model::{Claim, Code, fit_on};
use mete_state::State;

/// Completes the message of `INFEASIBLE` if a node would be large enough without its overhead.
pub(super) fn named(message: String, code: Code, claim: &Claim, state: &State) -> String {
    if code != Code::Infeasible {
        return message;
    }
    let culprit = state.agents().find_map(|agent| {
        let topology = agent.inventory.topology.as_deref();
        let mut overhead = state.overhead_on(agent.id).peekable();
        overhead.peek()?;
        let mut left = agent.inventory.total.clone();
        fit_on(&claim.shape, &left, topology).ok()?;
        overhead
            .find(|run| {
                left.saturating_subtract(&run.resources);
                fit_on(&claim.shape, &left, topology).is_err()
            })
            .map(|run| (&agent.node_name, run))
    });
    match culprit {
        Some((node, run)) => format!(
            "{message}; the rest of {node} is node overhead, such as task {}, which is never \
             preempted",
            run.id
        ),
        None => message,
    }
}
