//! What a start by a reservation means for its role's later claims outlasts the leader.

use mete_model::quota::{Holdback, Kind, RolePatch};
use mete_model::{Span, TaskPhase};
use mete_state::Command;

use super::world::*;

#[test]
fn start_of_a_starving_gang_is_logged() {
    let mut world = World::new();
    let mut agent = world.agent("n1", 4000);
    let patch = RolePatch {
        starve_after: Some(Span::seconds(10)),
        ..RolePatch::default()
    };
    world.change_role("a", patch);
    let mut stream = world.framework("stream", &["b"]);
    world.demand(&mut stream, vec![claim("small", "b", 1000, 1000)]);
    let mut wide = world.framework("wide", &["a"]);
    for second in 0..60 {
        world.take(&mut stream, "small");
        if second == 2 {
            world.demand(&mut wide, vec![gang_claim("gang", "a", 4)]);
        }
        world.take(&mut wide, "gang");
        let held = world.held_by("n1").into_iter();
        let oldest = held.filter(|it| it.framework == stream.id && !it.phase.is_terminal());
        if let Some(held) = oldest.min_by_key(|it| it.run.clone()) {
            world.report(
                &agent,
                stream.id,
                held.run.task.as_str(),
                TaskPhase::Finished,
            );
        }
        world.second(&mut [&mut agent]);
    }
    assert_eq!(world.used("a"), 4);
    let logged = world.read(|it| it.holdbacks().to_vec());
    assert_eq!((logged[0].role.as_str(), logged[0].width.len()), ("a", 1));
    assert_eq!(logged[0].cooldown, Span::minutes(1));
}

#[test]
fn new_leader_continues_with_them() {
    let (mut world, _agent, mut framework) = World::with_claim(4000, 1);
    let (role, claim) = world.read(|it| {
        let claim = &it.claims(framework.id).next().unwrap().claim;
        (claim.role.clone(), claim.id.clone())
    });
    assert_eq!(world.take(&mut framework, claim.as_str()), 1);
    let cpus = |milli| [(Kind::Cpu, milli)].into();
    let holdbacks = vec![Holdback {
        role,
        cooldown: Span::minutes(120),
        width: [].into(),
        claim: Some((framework.id, claim)),
        need: cpus(1000),
        room: cpus(3500),
    }];
    world
        .operate(Command::SetHoldbacks(holdbacks.clone()))
        .unwrap();
    let mut world = world.restart();
    world.pass(5000);
    assert_eq!(world.leader().view().holdbacks(), holdbacks);
}
