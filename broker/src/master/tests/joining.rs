//! Adding and removing masters.

use mete_model::Code;
use mete_state::command::AddMaster;
use mete_state::{Command, DesiredMembership};

use super::trio::Trio;
use super::world::*;
use crate::event::PeerEvent;
use crate::leader::Now;
use crate::request::Request;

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

#[test]
fn frames_of_removed_master_are_dropped() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.write_for(1_000);
    let _answer = trio.send_call(Request::operator(Command::RemoveMaster {
        node: 3,
        actor: "test".into(),
    }));
    trio.until("it is removed", |it| {
        it.master(1).read_state(|state| state.has_left(3))
    });
    let master = trio.master_mut(1);
    for (from, is_kept) in [(3, false), (2, true)] {
        let frames = vec![vec![0]];
        master.take_peer(PeerEvent::Frames { from, frames }, Now::default());
        assert_eq!(master.peers.has_messages(), is_kept, "from {from}");
    }
}
