//! Non-default Raft heartbeat intervals.

use super::trio::Trio;

#[test]
fn long_interval_does_not_lose_leader() {
    let mut trio = Trio::with(|config| {
        let timers = &mut config.replica.timers;
        timers.heartbeat_ticks = 30;
        timers.election_ticks = 100;
        timers.first_campaign_ticks = 102;
    });
    let leader = trio.leader().expect("one leads");
    let follower = if leader == 1 { 2 } else { 1 };
    for _ in 0..500 {
        trio.turn();
        let master = trio.master(follower);
        assert!(
            master
                .peers
                .has_recent_contact(leader, master.now().monotonic)
        );
    }
}
