//! Detects preemption cycles: without outside changes, a cluster must never return to an earlier
//! placement.

use std::collections::BTreeMap;

use mete_model::{AgentId, ClaimId};
use mete_state::State;

/// Tasks by claim and node.
pub(super) type Places = BTreeMap<(ClaimId, AgentId), u32>;

/// The stable placements since the last outside change.
#[derive(Debug, Default)]
pub(super) struct CycleDetector(Vec<Places>);

impl CycleDetector {
    /// Forgets the earlier placements after an outside change.
    pub(super) fn disturb(&mut self) {
        self.0.clear();
    }

    /// Records a placement and returns whether it closes a cycle.
    pub(super) fn is_back(&mut self, places: Places) -> bool {
        if self.0.last() == Some(&places) {
            return false;
        }
        let is_back = self.0.contains(&places);
        self.0.push(places);
        is_back
    }
}

/// The current placement, unless a task is stopping or a ticket is open.
pub(super) fn places(state: &State) -> Option<Places> {
    let mut places = Places::new();
    if state.open_tickets().next().is_some() {
        return None;
    }
    for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
        if run.kill.is_some() {
            return None;
        }
        if let Some(claim) = &run.claim {
            *places.entry((claim.clone(), run.agent)).or_default() += 1;
        }
    }
    Some(places)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_comes_back_without_anything_from_outside_goes_in_circles() {
        let at = |tasks| {
            let claim = ClaimId::new("c").expect("a name");
            Places::from([((claim, AgentId(uuid::Uuid::nil())), tasks)])
        };
        let mut rest = CycleDetector::default();
        let seen: Vec<bool> = [1, 1, 2, 2, 3, 1]
            .map(|tasks| rest.is_back(at(tasks)))
            .into();
        assert_eq!(seen, [false, false, false, false, false, true]);
        rest.disturb();
        assert!(!rest.is_back(at(2)));
    }
}
