//! Detects preemption cycles: without outside changes, a cluster must never return to an earlier
//! placement.

use std::collections::BTreeMap;

use mete_model::{AgentId, ClaimId};
use mete_state::State;

/// Tasks by claim and node.
pub(super) type Placement = BTreeMap<(ClaimId, AgentId), u32>;

/// The stable placements since the last outside change.
#[derive(Debug, Default)]
pub(super) struct CycleDetector(Vec<Placement>);

impl CycleDetector {
    /// Forgets the earlier placements after an outside change.
    pub(super) fn reset(&mut self) {
        self.0.clear();
    }

    /// Records a placement and returns whether it closes a cycle.
    pub(super) fn is_cycle(&mut self, placement: Placement) -> bool {
        if self.0.last() == Some(&placement) {
            return false;
        }
        let is_cycle = self.0.contains(&placement);
        self.0.push(placement);
        is_cycle
    }
}

/// The current placement, unless a task is stopping or a ticket is open.
pub(super) fn stable_placement(state: &State) -> Option<Placement> {
    let mut placement = Placement::new();
    if state.open_tickets().next().is_some() {
        return None;
    }
    for run in state.all_runs().filter(|run| !run.phase.is_terminal()) {
        if run.kill.is_some() {
            return None;
        }
        if let Some(claim) = &run.claim {
            *placement.entry((claim.clone(), run.agent)).or_default() += 1;
        }
    }
    Some(placement)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detects_repeated_placement() {
        let at = |tasks| {
            let claim = ClaimId::new("c").expect("a name");
            Placement::from([((claim, AgentId(uuid::Uuid::nil())), tasks)])
        };
        let mut detector = CycleDetector::default();
        let seen: Vec<bool> = [1, 1, 2, 2, 3, 1]
            .map(|tasks| detector.is_cycle(at(tasks)))
            .into();
        assert_eq!(seen, [false, false, false, false, false, true]);
        detector.reset();
        assert!(!detector.is_cycle(at(2)));
    }
}
