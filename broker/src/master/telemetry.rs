//! Logs changes of leadership and of the peers' reachability, and times the event loop's work.
//! Nothing here affects a decision.

use std::collections::BTreeSet;
use std::time::Instant;

use mete_common::metrics::{Histogram, start_timer};

use super::Master;
use crate::leader::{Now, Token};
use crate::replica::RaftStatus;

static COMMIT_DURATION: Histogram = Histogram::latency(
    "raft_commit_duration_seconds",
    "Time from proposing a command to applying it, sampled one at a time",
);

pub(super) static FSYNC_DURATION: Histogram =
    Histogram::latency("store_fsync_duration_seconds", "Time to flush the Raft log");

/// Milliseconds that a new leader gives its peers to answer before it reports them.
const FIRST_CONTACT_TIMEOUT: u64 = 2_000;

/// What was last logged, and the commit that is being timed.
#[derive(Debug, Default)]
pub(super) struct Telemetry {
    leader: Option<u64>,
    silent_peers: BTreeSet<u64>,
    commit: Option<(Token, Instant)>,
}

impl Telemetry {
    pub(super) fn proposed(&mut self, token: Token) {
        self.commit = self.commit.or_else(|| Some((token, start_timer()?)));
    }

    /// Tokens ascend, so a later one means that the timed command was lost.
    pub(super) fn applied(&mut self, token: Token) {
        if let Some((timed, start)) = self.commit.take_if(|(timed, _)| *timed <= token)
            && timed == token
        {
            COMMIT_DURATION.observe(&[], start.elapsed());
        }
    }
}

impl Master {
    pub(super) fn log_leader(&mut self, status: RaftStatus) {
        let (before, term) = (
            std::mem::replace(&mut self.telemetry.leader, status.leader),
            status.term,
        );
        if let Some(leader) = status.leader.filter(|it| Some(*it) != before) {
            self.counters.leader_changes = self.counters.leader_changes.saturating_add(1);
            let object = self.master_name(leader);
            tracing::info!(target: "mete::event", kind = "leader_elected", object, "{object}: leads term {term}");
        } else if let (Some(before), None) = (before, status.leader) {
            let object = self.master_name(before);
            tracing::warn!(target: "mete::event", kind = "leader_lost", object, "{object}: no longer leads");
        }
    }

    pub(super) fn log_peers(&mut self, now: Now) {
        let started = self.leader.as_ref().map(|it| it.started().monotonic);
        if started.is_none_or(|started| now.monotonic.since(started) < FIRST_CONTACT_TIMEOUT) {
            return;
        }
        for peer in self.peer_statuses() {
            let object = self.master_name(peer.node);
            let silent = &mut self.telemetry.silent_peers;
            if peer.reachable && silent.remove(&peer.node) {
                tracing::info!(target: "mete::event", kind = "master_ready", object, "{object}: is reachable again");
            } else if !peer.reachable && silent.insert(peer.node) {
                tracing::warn!(target: "mete::event", kind = "master_unreachable", object, "{object}: does not answer");
            }
        }
    }

    fn master_name(&self, node: u64) -> String {
        match self.address_of(node) {
            Some(address) => format!("master {node} at {address}"),
            None => format!("master {node}"),
        }
    }
}
