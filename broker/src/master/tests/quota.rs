//! Helpers for quota tests: roles with guarantees or limits, and claims that accept every offer.

use std::collections::BTreeMap;

use mete_model::quota::{Band, Kind, RolePatch};
use mete_state::command::HeldRun;

use super::offers::audits;
use super::world::*;

/// Thousandths of a core.
pub(super) fn cores(milli: u64) -> BTreeMap<Kind, Option<u64>> {
    BTreeMap::from([(Kind::Cpu, Some(milli))])
}

impl World {
    /// Cores that a role uses.
    pub(super) fn used(&self, name: &str) -> u64 {
        let used = |state: &mete_state::State| state.used_by_role(&role(name)).get(&Kind::Cpu);
        self.master.read_state(used) / 1000
    }

    /// Accepts all that is offered, a task of one core for each slot; returns their number.
    pub(super) fn take(&mut self, framework: &mut Framework, of_claim: &str) -> usize {
        let mut count = 0;
        for (id, offer) in framework.offers() {
            let names =
                (0..offer.slots).map(|slot| format!("{of_claim}-{}-{}-{slot}", id.term, id.number));
            let launches = names.map(|name| launch(&name, of_claim, 1000)).collect();
            let verdicts = self.accept(framework, &[id], launches);
            assert!(verdicts.iter().all(|it| it.grant.is_some()), "{verdicts:?}");
            count += verdicts.len();
        }
        count
    }

    /// The runs that a node's agent reports when it reconnects.
    pub(super) fn held_by(&self, node: &str) -> Vec<HeldRun> {
        self.master.read_state(|state| {
            let agent = state.agents().find(|agent| agent.node_name == node);
            let runs = agent.into_iter().flat_map(|agent| state.runs_on(agent.id));
            let held = runs.map(|run| HeldRun {
                framework: run.framework,
                run: run.id.clone(),
                phase: run.phase,
                last_sequence: run.sequence,
            });
            held.collect()
        })
    }
}

#[test]
fn current_max_band_caps_waiting_claims() {
    let mut world = World::new();
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 1)]);
    for band in [Band::Spill, Band::Production] {
        let patch = RolePatch {
            max_band: Some(band),
            ..RolePatch::default()
        };
        world.change_role("a", patch);
        world.pass(20);
        let leader = world.leader();
        let mut claims = leader.view().claims();
        let counts = claims.next().map(|(_, _, claim)| claim.terms.band);
        assert_eq!(counts, Some(band.min(Band::Batch)));
        let (patched, rebuilt) = audits(&world);
        assert_eq!(patched, rebuilt);
    }
}
