//! Tests of leader election and leadership transfer.

use std::collections::BTreeSet;

use crate::replica::tests::net::Net;
use crate::replica::{Input, Replica, Role};

#[test]
fn transfer_skips_election_timeout() {
    let (mut net, old) = Net::settled();
    let transferee = if old == 1 { 2 } else { 1 };

    net.step(
        old,
        Input {
            transfer_to: Some(transferee),
            ..Input::default()
        },
    );
    net.settle();

    assert_eq!(net.leader(), Some(transferee));
}

/// Kills the leader and notifies the others. Returns the ticks without a leader and the dead node.
fn ticks_without_leader(net: &mut Net) -> (u32, u64) {
    let old = net.elect();
    net.settle();
    net.crash(old, 0);
    for node in net.replicas.keys().copied().collect::<Vec<_>>() {
        let input = Input {
            gone: vec![old],
            ..Input::default()
        };
        net.step(node, input);
    }
    let mut ticks = 0;
    while net.leader().is_none() {
        net.tick_all();
        net.settle();
        ticks += 1;
        assert!(ticks < 200, "nobody leads");
    }
    (ticks, old)
}

#[test]
fn leader_exit_triggers_immediate_election() {
    for founders in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        let mut net = Net::new(founders);
        // The others campaign by their rank without the dead leader.
        for _ in 0..4 {
            let (ticks, old) = ticks_without_leader(&mut net);
            assert!(ticks <= 4, "{ticks} ticks after master {old}");
            net.restart(old);
            // One that lacks entries would not be elected.
            net.run_until("the log is the same again", |net| {
                let last_indexes = net.replicas.values().map(Replica::last_index);
                last_indexes.collect::<BTreeSet<_>>().len() == 1
            });
        }
    }
}

#[test]
fn false_exit_notice_is_harmless() {
    let (mut net, leader) = Net::settled();
    let term = net.replicas[&leader].status().term;
    let other = if leader == 1 { 2 } else { 1 };

    for _ in 0..50 {
        let input = Input {
            gone: vec![leader],
            ..Input::default()
        };
        net.step(other, input);
        net.tick_all();
        net.settle();
    }

    let status = net.replicas[&leader].status();
    assert_eq!((status.role, status.term), (Role::Leader, term));
}
