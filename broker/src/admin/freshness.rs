//! Reports how stale a follower's answer may be.

use mete_proto::admin::v1 as wire;

use crate::master::Master;

/// This master's commit index and the time since it last heard from the leader.
pub(super) fn of(master: &Master) -> wire::Freshness {
    let replica = master.replica();
    let leads = master.leader().is_some();
    let leader = replica.standing().leader;
    let heard = leader.and_then(|leader| master.heard_at(leader));
    wire::Freshness {
        leads,
        committed: replica.committed(),
        leader_heard_ms: if leads {
            Some(0)
        } else {
            heard.map(|at| master.now().monotonic.since(at))
        },
    }
}
