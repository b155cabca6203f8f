//! Reports how stale a follower's answer may be.

use mete_proto::admin::v1 as wire;

use crate::master::Master;

/// This master's commit index and the time since it last heard from the leader.
pub(super) fn of(master: &Master) -> wire::Freshness {
    let replica = master.replica();
    let is_leader = master.leader().is_some();
    let leader = replica.status().leader;
    let last_contact = leader.and_then(|leader| master.last_contact_at(leader));
    wire::Freshness {
        leads: is_leader,
        committed: replica.committed(),
        leader_heard_ms: if is_leader {
            Some(0)
        } else {
            last_contact.map(|at| master.now().monotonic.since(at))
        },
    }
}
