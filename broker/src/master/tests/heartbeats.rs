//! Non-default Raft heartbeat intervals.

use super::trio::Trio;

#[test]
fn a_leader_whose_heartbeats_come_seldom_by_its_settings_is_not_missed_between_them() {
    let mut trio = Trio::with(|config| {
        let timers = &mut config.replica.timers;
        timers.heartbeat_ticks = 30;
        timers.election_ticks = 100;
        timers.first_stand_ticks = 102;
    });
    let leader = trio.leader().expect("one leads");
    let follower = if leader == 1 { 2 } else { 1 };
    for _ in 0..500 {
        trio.turn();
        let master = trio.master(follower);
        assert!(master.peers.is_heard(leader, master.now().monotonic));
    }
}
