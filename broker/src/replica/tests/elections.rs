//! Tests of leader election and leadership transfer.

use std::collections::BTreeSet;

use crate::replica::tests::net::Net;
use crate::replica::{Input, Replica, Role};

#[test]
fn handing_over_the_leadership_needs_no_election_timeout() {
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

/// Ticks until somebody leads after the leader has died and the others were told; and who died.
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
fn when_the_leaders_process_has_ended_the_next_one_stands_at_once() {
    for founders in [&[1, 2, 3][..], &[1, 2, 3, 4, 5]] {
        let mut net = Net::new(founders);
        // Whichever rank led: the others stand by their order without it.
        for _ in 0..4 {
            let (ticks, old) = ticks_without_leader(&mut net);
            assert!(ticks <= 4, "{ticks} ticks after master {old}");
            net.restart(old);
            // One that lacks entries would not be elected.
            net.run_until("the log is the same again", |net| {
                let ends = net.replicas.values().map(Replica::last_index);
                ends.collect::<BTreeSet<_>>().len() == 1
            });
        }
    }
}

#[test]
fn whoever_takes_a_living_leader_for_gone_ends_nothing() {
    let (mut net, leader) = Net::settled();
    let term = net.replicas[&leader].standing().term;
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

    let standing = net.replicas[&leader].standing();
    assert_eq!((standing.role, standing.term), (Role::Leader, term));
}
