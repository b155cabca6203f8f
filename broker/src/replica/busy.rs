//! Suspends Raft's timeouts for peers that report being busy, so that overload causes no election.
//!
//! This affects only liveness: commits and reads still need real answers from a majority.

use super::{Machine, Replica};

/// A report holds for this many election timeouts.
const GRACE: u64 = 3;

#[derive(Clone, Copy, Debug)]
pub(super) struct BusyPeer {
    /// The leader that it knows. A deposed leader or a cut-off follower must not delay an election.
    leader: u64,
    until_tick: u64,
}

impl<M: Machine> Replica<M> {
    /// Records that a peer which knows `leader` is working, but may send its messages late.
    pub fn wait_for_busy_peer(&mut self, peer: u64, leader: u64) {
        let until_tick = self.ticks + GRACE * self.config.timers.election_ticks as u64;
        self.busy.insert(peer, BusyPeer { leader, until_tick });
    }

    /// Counts busy peers as active. Returns whether this leader has a busy follower.
    pub(super) fn excuse_busy_peers(&mut self) -> bool {
        let (is_leader, raft) = (self.is_leader(), &mut self.node.raft);
        self.busy
            .retain(|_, it| self.ticks < it.until_tick && it.leader == raft.leader_id);
        for peer in self.busy.keys() {
            if *peer == raft.leader_id {
                raft.election_elapsed = 0;
            } else if is_leader && let Some(progress) = raft.mut_prs().get_mut(*peer) {
                progress.recent_active = true;
            }
        }
        is_leader && !self.busy.is_empty()
    }
}
