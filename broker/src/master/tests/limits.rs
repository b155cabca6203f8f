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

/// Case 17.
#[test]
fn a_limit_that_was_set_without_any_agent_holds_for_the_first_one_after_a_failover() {
    let mut world = World::new();
    limit(&mut world, "a", 2000);
    let mut world = world.restart();
    let mut framework = world.framework("f", &["a"]);
    world.demand(&mut framework, vec![claim("c", "a", 1000, 4)]);
    let mut agent = world.agent("n1", 8000);
    world.pass_alive(2000, &mut [&mut agent]);
    assert_eq!(offered(&framework), [("a".to_owned(), 2000)].into());
}

/// Case 25. Nodes of one core: 40 are used by a role at its limit, 50 by one with room for 20 more.
#[test]
fn a_leader_to_whom_a_tenth_of_the_agents_came_back_keeps_limits_and_offers_what_is_free_there() {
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
    let back: Vec<u32> = free
        .into_iter()
        .take(5)
        .chain(busy.into_iter().take(5))
        .collect();
    for _ in 0..5 {
        world = world.restart();
        let full = world.framework("full", &["a"]);
        let mut roomy = world.framework("roomy", &["b"]);
        world.demand(&mut roomy, vec![claim("c", "b", 1000, 80)]);
        agents = agents
            .into_iter()
            .map(|agent| {
                if !back.iter().any(|it| name(*it) == agent.name) {
                    return agent;
                }
                let held = world.held_by(&agent.name);
                world.agent_back(agent, 1000, held)
            })
            .collect();
        world.pass(1000);
        assert_eq!(offered(&full), BTreeMap::new());
        assert_eq!(offered(&roomy), [("b".to_owned(), 5000)].into());
        assert_eq!((world.used("a"), world.used("b")), (40, 50));
    }
}

#[test]
fn what_a_role_has_above_a_lowered_limit_ends_after_delay_and_grace_though_nothing_waits() {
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
