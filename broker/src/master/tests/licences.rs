//! Licences and other cluster-wide counted resources, from the root's total to running tasks.

use std::collections::BTreeMap;

use mete_model::quota::{CountedName, Kind, RolePatch, RootPatch};
use mete_model::{Claim, Code, Counts, MilliCpu, Span, TaskPhase};
use mete_state::TicketPhase;

use super::offers::audits;
use super::world::*;
use crate::request::{AcceptLaunch, FrameworkAction, Grant};

fn matlab(count: u64) -> Counts {
    let name = CountedName::new("matlab").unwrap();
    [(name, count)].into_iter().collect()
}

fn kind() -> Kind {
    "count/matlab".parse().unwrap()
}

/// Tasks of one core and one licence.
fn licensed(id: &str, in_role: &str, count: u32) -> Claim {
    let mut claim = claim(id, in_role, 1000, count);
    claim.shape.counted = matlab(1);
    claim
}

fn task(name: &str, of_claim: &str) -> AcceptLaunch {
    let mut task = launch(name, of_claim, 1000);
    task.resources.counted = matlab(1);
    task
}

/// A cluster with licences, of which role b owns some.
fn world(count: u64, owned: u64) -> World {
    let mut world = World::new();
    let guarantee = BTreeMap::from([(kind(), Some(owned).filter(|owned| *owned > 0))]);
    let patch = RolePatch {
        guarantee,
        grace: Some(Span::seconds(30)),
        ..RolePatch::default()
    };
    let roles = BTreeMap::from([
        (role("a"), Some(RolePatch::default())),
        (role("b"), Some(patch)),
    ]);
    let root = RootPatch {
        counted: BTreeMap::from([(kind(), Some(count))]),
        ..RootPatch::default()
    };
    world.change_roles(roles, root);
    world
}

impl World {
    fn licences(&self, in_role: &str) -> u64 {
        let used = |state: &mete_state::State| state.used_by_role(&role(in_role)).get(&kind());
        self.master.read_state(used)
    }

    /// Accepts all that is offered, a task for each slot; returns their names.
    fn take_licensed(&mut self, framework: &mut Framework, of_claim: &str) -> Vec<String> {
        let mut tasks = Vec::new();
        for (id, offer) in framework.offers() {
            let offered = &offer.resources.as_ref().unwrap().counted;
            assert_eq!(offered[0].kind, "count/matlab");
            assert_eq!(offered[0].amount, Some(u64::from(offer.slots)));
            let names: Vec<String> = (0..offer.slots)
                .map(|slot| format!("{of_claim}-{}-{slot}", id.number))
                .collect();
            let launches = names.iter().map(|name| task(name, of_claim)).collect();
            let verdicts = self.accept(framework, &[id], launches);
            assert!(verdicts.iter().all(|it| it.grant.is_some()), "{verdicts:?}");
            tasks.extend(names);
        }
        tasks
    }

    /// Launches whatever is offered for a claim while one agent is there; returns the tasks.
    fn take_all(
        &mut self,
        framework: &mut Framework,
        claim: &str,
        agent: &mut Agent,
    ) -> Vec<String> {
        let mut running = Vec::new();
        for _ in 0..9 {
            running.extend(self.take_licensed(framework, claim));
            self.pass_alive(1000, &mut [&mut *agent]);
        }
        running
    }

    fn reason(&self, framework: &Framework, of_claim: &str) -> Option<Code> {
        let leader = self.master.leader().unwrap();
        let id = mete_model::ClaimId::new(of_claim).unwrap();
        leader.reasons().get(framework.id, &id).map(|it| it.reason)
    }
}

#[test]
fn licences_are_offered_once_and_reused() {
    let mut world = world(3, 0);
    let mut small = world.agent("n1", 2000);
    let mut one = world.framework("one", &["a"]);
    let mut other = world.framework("other", &["b"]);
    world.demand(&mut one, vec![licensed("c", "a", 2)]);
    let running = world.take_all(&mut one, "c", &mut small);
    // Tasks that the first node is too small for.
    let mut wide = world.agent("n2", 16_000);
    let mut large = licensed("d", "b", 5);
    large.shape.cpu = MilliCpu(3000);
    world.demand(&mut other, vec![large]);
    for _ in 0..5 {
        world.take_licensed(&mut other, "d");
        world.pass_alive(1000, &mut [&mut small, &mut wide]);
        let (patched, rebuilt) = audits(&world);
        assert_eq!(patched, rebuilt);
    }
    assert_eq!((world.licences("a"), world.licences("b")), (2, 1));
    assert_eq!(world.reason(&other, "d"), Some(Code::NoCapacity));

    // A licence comes free on the small node, and is offered on the other one in the same moment.
    world.report(&small, one.id, &running[0], TaskPhase::Finished);
    assert_eq!(world.take_licensed(&mut other, "d").len(), 1);
    assert_eq!((world.licences("a"), world.licences("b")), (1, 2));
}

#[test]
fn direct_grants_respect_licence_total() {
    let mut world = world(1, 0);
    let agent = world.agent("n1", 8000);
    let mut first = world.framework("first", &["a"]);
    let mut second = world.framework("second", &["b"]);
    let at = world.id_of(&agent);
    let mut grant = |framework: &mut Framework, in_role: &str, name: &str| {
        let launches = [task(name, "none")].map(|task| AcceptLaunch {
            claim: None,
            agent: Some(at),
            ..task
        });
        let grant = Grant {
            role: role(in_role),
            launches: launches.to_vec(),
            each_alone: false,
            topology_epochs: BTreeMap::new(),
        };
        let verdicts = launched(world.call(framework, FrameworkAction::Grant(grant)));
        (verdicts[0].code, verdicts[0].detail.clone())
    };
    assert_eq!(grant(&mut first, "a", "t1").0, Code::Ok);
    let (code, detail) = grant(&mut second, "b", "t2");
    assert_eq!(code, Code::NotEnough);
    assert!(
        detail.contains("wants 1 of count/matlab, but only 0 are"),
        "{detail}"
    );
}

#[test]
fn owner_reclaims_licences_across_nodes() {
    let mut world = world(2, 1);
    let mut busy = world.agent("n1", 2000);
    let mut borrower = world.framework("borrower", &["a"]);
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut borrower, vec![licensed("many", "a", 9)]);
    world.take_all(&mut borrower, "many", &mut busy);
    // This node has free capacity, but no licence is free.
    let mut idle = world.agent("n2", 1000);
    world.demand(&mut owner, vec![licensed("back", "b", 2)]);
    world.pass_alive(2000, &mut [&mut busy, &mut idle]);
    let victims = |state: &mete_state::State| {
        let open = state.open_tickets();
        open.map(|ticket| (ticket.live().count(), ticket.slots()))
            .collect::<Vec<_>>()
    };
    assert_eq!(world.read(victims), [(1, 1)]);
    assert_eq!(world.reason(&owner, "back"), Some(Code::Reclaiming));
    world.pass_alive(31_000, &mut [&mut busy, &mut idle]);
    let killed = world.read(|state| {
        let killed = state.runs(borrower.id).filter(|run| run.kill.is_some());
        killed
            .map(|run| run.id.task.to_string())
            .collect::<Vec<_>>()
    });
    assert_eq!(killed.len(), 1, "{killed:?}");
    world.report(&busy, borrower.id, &killed[0], TaskPhase::Killed);
    world.pass_alive(1000, &mut [&mut busy, &mut idle]);
    assert_eq!(world.take_licensed(&mut owner, "back").len(), 1);
    world.pass_alive(60_000, &mut [&mut busy, &mut idle]);
    assert_eq!((world.licences("a"), world.licences("b")), (1, 1));
    let phases = world.read(|state| {
        let tickets = state.closed_tickets().chain(state.open_tickets());
        tickets.map(|ticket| ticket.phase).collect::<Vec<_>>()
    });
    assert_eq!(phases, [TicketPhase::Consumed]);
}
