//! Runs that are overhead of their node: never preempted, and left out of what claims can get.

use mete_model::TaskPhase;
use mete_model::quota::RolePatch;
use mete_model::task::NODE_OVERHEAD;
use mete_proto::explain::v1::Subject;

use super::offers::audits;
use super::quota::cores;
use super::why::explain_object;
use super::world::*;

/// A node of 3 CPUs. Role `a` owns nothing and runs `plain`, then `daemon` as overhead, with 1 CPU
/// each. Without its label, the younger `daemon` would be the first victim.
fn cluster() -> (World, Agent, Framework) {
    let mut world = World::new();
    let mut agent = world.agent("n1", 3000);
    let mut framework = world.framework("f", &["a"]);
    for name in ["plain", "daemon"] {
        world.demand(&mut framework, vec![claim(name, "a", 1000, 1)]);
        world.second(&mut [&mut agent]);
        let mut launch = launch(name, name, 1000);
        if name == "daemon" {
            launch
                .labels
                .insert(NODE_OVERHEAD.to_owned(), String::new());
        }
        let offer = framework.offers()[0].0;
        let verdicts = world.accept(&mut framework, &[offer], vec![launch]);
        assert!(verdicts[0].grant.is_some(), "{verdicts:?}");
    }
    (world, agent, framework)
}

pub(super) fn victims(world: &World) -> Vec<String> {
    world.read(|state| {
        let runs = state.agents().flat_map(|agent| state.runs_on(agent.id));
        let preempted = runs.filter(|run| state.ticket_of_run(run.framework, &run.id).is_some());
        preempted.map(|run| run.id.task.to_string()).collect()
    })
}

#[test]
fn guarantee_spares_overhead() {
    let (mut world, mut agent, _framework) = cluster();
    let full_guarantee = RolePatch {
        guarantee: cores(3000),
        ..RolePatch::default()
    };
    world.change_role("b", full_guarantee);
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![claim("all", "b", 1000, 3)]);
    for _ in 0..5 {
        world.take(&mut owner, "all");
        world.second(&mut [&mut agent]);
    }
    assert_eq!(victims(&world), ["plain"]);
}

#[test]
fn overhead_consumes_guarantee() {
    let (mut world, mut agent, _framework) = cluster();
    for (role, owned) in [("a", 1000), ("b", 2000)] {
        let quota = RolePatch {
            guarantee: cores(owned),
            ..RolePatch::default()
        };
        world.change_role(role, quota);
    }
    let mut owner = world.framework("owner", &["b"]);
    world.demand(&mut owner, vec![claim("two", "b", 2000, 1)]);
    world.pass_alive(5000, &mut [&mut agent]);
    assert_eq!(victims(&world), ["plain"]);
}

#[test]
fn lowered_limit_spares_overhead() {
    let (mut world, mut agent, _framework) = cluster();
    let lowered = RolePatch {
        limit: cores(500),
        limit_delay: Some(mete_model::Span::seconds(1)),
        ..RolePatch::default()
    };
    world.change_role("a", lowered);
    world.pass_alive(5000, &mut [&mut agent]);
    assert_eq!(victims(&world), ["plain"]);
}

#[tokio::test]
async fn overhead_makes_whole_node_infeasible() {
    let (mut world, mut agent, framework) = cluster();
    let mut other = world.framework("other", &["b"]);
    world.demand(&mut other, vec![claim("whole", "b", 3000, 1)]);
    world.pass_alive(2000, &mut [&mut agent]);
    let answer = explain_object(&mut world, Subject::Claim, "other/whole").await;
    let reason = &answer.reasons[0];
    assert_eq!(reason.code, "INFEASIBLE");
    let expected =
        "has 2 cpu even when empty; the rest of n1 is node overhead, such as task daemon";
    assert!(reason.detail.contains(expected), "{reason:?}");
    let (patched, rebuilt) = audits(&world);
    assert_eq!(patched, rebuilt);

    for name in ["plain", "daemon"] {
        world.report(&agent, framework.id, name, TaskPhase::Finished);
    }
    world.pass_alive(2000, &mut [&mut agent]);
    assert_eq!(other.offers().len(), 1);
}
