//! A disk that is slow, not broken.

use super::trio::Trio;

#[test]
fn slow_leader_transfers_once() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    for node in [1, 2, 3] {
        trio.set_flush_time(node, 2);
    }
    trio.write_for(70_000);
    assert_eq!(trio.leader(), Some(1), "all is well, and it stays");
    assert!(trio.master(1).health_of(1).is_healthy());

    trio.set_flush_time(1, 200);
    trio.write_for(15_000);
    let transferee = trio.leader().expect("one leads");
    assert_ne!(transferee, 1, "it has handed over");
    let health = trio.master(transferee).health_of(1);
    assert_eq!((health.disk_slow, health.flush_us), (true, 200_000));

    // The new leader's disk is now the slow one, but it serves its minimum term first.
    trio.set_flush_time(1, 2);
    trio.set_flush_time(transferee, 300);
    trio.write_for(40_000);
    assert_eq!(
        trio.leader(),
        Some(transferee),
        "no leadership goes to and fro"
    );
    trio.write_for(30_000);
    assert_ne!(trio.leader(), Some(transferee));
}

#[test]
fn equally_slow_peers_cause_no_transfer() {
    let mut trio = Trio::new();
    let leader = trio.leader();
    for node in [1, 2, 3] {
        trio.set_flush_time(node, 100);
    }
    trio.write_for(90_000);
    assert_eq!(trio.leader(), leader);
    let master = trio.master(leader.expect("one leads"));
    assert!(master.flush_times().slow);
}

#[test]
fn failed_transfer_backs_off() {
    let mut trio = Trio::new();
    trio.make_leader(1);
    trio.refuse_transfers();
    trio.set_flush_time(1, 200);
    trio.write_for(75_000);
    assert_eq!(trio.leader(), Some(1));
    assert!(trio.master(1).flush_times().slow);

    // Nothing new is logged during a transfer.
    let written = trio.write_success_percent();
    assert!((80..100).contains(&written), "{written}");
}
