//! A role's limit holds under every leader, even before all agents have reconnected.

use std::collections::BTreeMap;

use mete_model::quota::RolePatch;

use super::quota::cores;
use super::world::*;

fn limit(world: &mut World, name: &str, milli: u64) {
    let patch = RolePatch {
        limit: cores(milli),
        ..RolePatch::default()
    };
    world.change_role(name, patch);
}

/// CPU that is offered to each role, in thousandths.
fn offered(framework: &Framework) -> BTreeMap<String, u64> {
    let mut offered = BTreeMap::new();
    for (_, offer) in framework.offers() {
        let resources = offer.resources.unwrap();
        *offered.entry(offer.role).or_default() += resources.cpu_milli;
    }
    offered
}

#[test]
fn limit_set_without_agents_survives_failover() {
    let mut world = World::new();
    limit(&mut world, "a", 2000);
    let mut world = world.restart();
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 4)]);
    let mut agent = world.agent("n1", 8000);
    world.pass_alive(2000, &mut [&mut agent]);
    assert_eq!(offered(&framework), [("a".to_owned(), 2000)].into());
}

/// One-core nodes: a role at its limit uses 40, and a role that may use 20 more uses 50. A tenth of
/// the agents reconnect to the new leader.
#[test]
fn limits_hold_during_partial_reconnect() {
    let mut world = World::new();
    limit(&mut world, "a", 40_000);
    limit(&mut world, "b", 70_000);
    let name = |number: u32| format!("n{number:02}");
    let mut agents: Vec<Agent> = (0..100)
        .map(|number| world.agent(&name(number), 1000))
        .collect();
    for (framework, in_role, wanted) in [("full", "a", 60), ("roomy", "b", 50)] {
        let mut framework = world.framework(framework, &[in_role]);
        world.demand(&mut framework, vec![claim("c", in_role, 1000, wanted)]);
        while world.take(&mut framework, "c") > 0 {
            world.pass(1000);
        }
    }
    assert_eq!((world.used("a"), world.used("b")), (40, 50));

    let (free, busy): (Vec<u32>, Vec<u32>) =
        (0..100).partition(|number| world.held_by(&name(*number)).is_empty());
    let reconnected: Vec<u32> = free
        .into_iter()
        .take(5)
        .chain(busy.into_iter().take(5))
        .collect();
    for _ in 0..5 {
        world = world.restart();
        let full = world.framework("full", &["a"]);
        let mut below_limit = world.framework("roomy", &["b"]);
        world.demand(&mut below_limit, vec![claim("c", "b", 1000, 80)]);
        agents = agents
            .into_iter()
            .map(|agent| {
                if !reconnected.iter().any(|it| name(*it) == agent.name) {
                    return agent;
                }
                let held = world.held_by(&agent.name);
                world.reconnect_agent(agent, 1000, held)
            })
            .collect();
        world.pass(1000);
        assert_eq!(offered(&full), BTreeMap::new());
        assert_eq!(offered(&below_limit), [("b".to_owned(), 5000)].into());
        assert_eq!((world.used("a"), world.used("b")), (40, 50));
    }
}

#[test]
fn lowered_limit_preempts_without_demand() {
    let (mut world, mut agent, mut framework) = World::with_claim(8000, 4);
    while world.take(&mut framework, "c") > 0 {
        world.pass(1000);
    }
    assert_eq!(world.used("a"), 4);
    limit(&mut world, "a", 2000);
    let ending = |world: &World| {
        let is_ending = |run: &&mete_state::Run| run.kill.is_some();
        let of_all = |state: &mete_state::State| state.runs(framework.id).filter(is_ending).count();
        let tickets = |state: &mete_state::State| state.open_tickets().count();
        (world.read(tickets), world.read(of_all))
    };
    world.pass_alive(58_000, &mut [&mut agent]);
    assert_eq!(ending(&world), (0, 0));
    world.pass_alive(5000, &mut [&mut agent]);
    assert_eq!(ending(&world), (1, 0));
    world.pass_alive(32_000, &mut [&mut agent]);
    assert_eq!(ending(&world), (1, 2));
}
