//! Adding and removing masters.

use mete_state::command::AddMaster;
use mete_state::{ChangeRoles, Command, DesiredMembership};
use tokio::sync::oneshot;

use super::trio::Trio;
use super::world::*;
use crate::event::{Event, PeerEvent};
use crate::leader::Now;
use crate::request::Request;

#[test]
fn first_calls_wait_for_the_level() {
    let add = Command::AddMaster(AddMaster {
        address: "second:7443".to_owned(),
        membership: DesiredMembership::Voter,
        replaces: 0,
        above: 0,
        actor: actor(),
    });
    let quota = Command::ChangeRoles(ChangeRoles {
        roles: super::plans::guarantees("a", 1000),
        actor: actor(),
        ..ChangeRoles::default()
    });
    let mut world = World::unsettled();
    let (mut calls, mut answers) = (Vec::new(), Vec::new());
    for command in [quota, add.clone()] {
        let (request, (reply, answer)) = (Request::operator(command), oneshot::channel());
        calls.push(Event::Call { request, reply });
        answers.push(answer);
    }
    world.step(calls);
    world.pass(3000);

    answers[0].try_recv().unwrap().unwrap();
    // The leader had yet to record itself.
    let early = answers[1].try_recv().unwrap();
    assert_eq!(early.unwrap_err().code(), mete_model::Code::NoLeader);
    world.operate(add).unwrap();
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
