//! The leader frees its records of removed frameworks and roles.

use mete_model::TaskPhase;
use mete_state::Command;

use super::offers::audits;
use super::world::*;
use crate::request::{FrameworkAction, Refuse};

/// A leak shows in every cycle, so a few are enough.
const CYCLES: usize = 500;

/// Adds a role and a framework, accepts or declines an offer, and removes both.
fn add_and_remove(world: &mut World, agent: &Agent, cycle: usize) {
    world.set_role("x/y");
    let mut framework = world.framework(&format!("f-{cycle}"), &["x/y"]);
    let claims = vec![
        claim("c", "x/y", 1000, 2),
        claim("too-large", "x/y", 9000, 1),
    ];
    world.demand(&mut framework, claims);
    let offer = framework.offers()[0].0;
    let launches = cycle.is_multiple_of(2);
    if launches {
        let mut accept = accept_of(&[offer], vec![launch("t", "c", 1000)]);
        accept.unused_refuse = Some(Refuse::UntilDemandChanges);
        let granted = launched(world.call(&mut framework, FrameworkAction::Accept(accept)));
        assert_eq!(granted[0].code, mete_model::Code::Ok);
    } else {
        world.decline(&mut framework, &[offer]);
    }
    world
        .call(&mut framework, FrameworkAction::Teardown)
        .unwrap();
    if launches {
        world.report(agent, framework.id, "t", TaskPhase::Killed);
    }
    for path in ["x/y", "x"] {
        let remove = Command::RemoveRole {
            path: role(path),
            actor: actor(),
        };
        // The parent was not created explicitly and may not exist.
        let removed = world.operate(remove);
        assert!(removed.is_ok() || path == "x", "{removed:?}");
    }
    agent.receive();
}

#[test]
fn removed_frameworks_and_roles_do_not_leak() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let mut permanent = world.framework("stays", &["a"]);
    world.demand(&mut permanent, vec![claim("large", "a", 9000, 1)]);
    let sizes = |world: &World| world.leader().sizes();
    world.pass(1000);
    let before = sizes(&world);
    let (view, _) = audits(&world);

    for cycle in 0..CYCLES {
        add_and_remove(&mut world, &agent, cycle);
        if cycle.is_multiple_of(100) {
            world.pass_alive(1000, &mut [&mut agent]);
        }
    }
    world.pass(1000);

    assert_eq!(sizes(&world), before);
    let (patched, rebuilt) = audits(&world);
    assert_eq!(patched, rebuilt);
    assert_eq!(patched, view);
}
