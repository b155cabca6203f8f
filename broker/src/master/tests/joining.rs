//! Adding a master to a cluster that has just started.

use mete_model::Code;
use mete_state::command::AddMaster;
use mete_state::{Command, DesiredMembership};

use super::world::*;

#[test]
fn add_waits_for_leaders_own_record() {
    let add = || {
        Command::AddMaster(AddMaster {
            address: "second:7443".to_owned(),
            membership: DesiredMembership::Voter,
            replaces: 0,
            above: 0,
            actor: actor(),
        })
    };
    let mut world = World::unsettled();
    while world.master.leader.is_none() {
        world.pass(20);
    }
    assert!(world.read(|state| state.master(1).is_none()));

    assert_eq!(world.operate(add()).unwrap_err().code(), Code::NoLeader);

    world.pass(300);
    world.operate(add()).unwrap();
    assert!(!world.read(|state| state.has_left(1)));
}
