//! The input and output types of [`crate::replica::Replica::step`].
//!
//! They are plain data, so the event loop, the simulator and tests drive a replica in the same way.
//! Peer messages leave through a callback during the step, because some must be sent before the
//! flush and some after it.

use std::collections::VecDeque;

use crate::replica::membership::Change;
use crate::store::Manifest;

/// The caller's name for one of its proposals or reads. Must be unique while it is outstanding.
pub type Token = u64;

/// The input of one step. The default is empty.
#[derive(Debug, Default)]
pub struct Input {
    /// One tick of 20 ms is due. Several missed ticks count as one, else a stall starts elections.
    pub tick: bool,
    /// Commands to replicate, in this order. All of them share one flush.
    pub proposals: Vec<Proposal>,
    /// At most one change of the membership at a time; `None` most of the time.
    pub change: Option<(Token, Change)>,
    /// Frames of other replicas as they came from the network, length and peer already checked.
    pub messages: Vec<Vec<u8>>,
    /// Snapshots that arrived whole (written through
    /// [`crate::replica::Replica::receive_snapshot`]), each with the frame that announced it.
    pub received: Vec<Received>,
    /// Reads that want a linearizable point in the log.
    pub reads: Vec<Token>,
    /// Peers whose connection failed.
    pub unreachable: Vec<u64>,
    /// Peers whose process seems to have ended. For the leader, this skips the election timeout. A
    /// wrong guess costs at most an election.
    pub gone: Vec<u64>,
    /// Ends of snapshot transfers to peers: finished or failed, always reported.
    pub transfers: Vec<Transfer>,
    /// Hand the leadership to this peer (a graceful stop).
    pub transfer_to: Option<u64>,
}

/// One command to replicate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// Comes back with the outcome, the refusal or "unknown".
    pub token: Token,
    /// The encoded command.
    pub command: Vec<u8>,
}

/// A snapshot that arrived whole from the leader.
#[derive(Debug)]
pub struct Received {
    /// What the receiving writer's `finish` returned.
    pub manifest: Manifest,
    /// The frame that announced the transfer.
    pub message: Vec<u8>,
}

/// How the sending of a snapshot ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Transfer {
    /// The receiving peer.
    pub to: u64,
    /// The snapshot's index.
    pub index: u64,
    /// True when the peer has it whole; false on any failure, a lost connection included.
    pub finished: bool,
}

/// A message or snapshot for another replica.
#[derive(Debug)]
pub enum Outgoing {
    /// An ordinary frame. May be lost; never reorder frames to one peer on purpose.
    Message {
        /// Receiving replica.
        to: u64,
        /// The frame.
        bytes: Vec<u8>,
    },
    /// The peer needs a snapshot: send the announcement and the file's pieces over a call of their
    /// own, then report the end as a [`Transfer`], also when it failed.
    Snapshot {
        /// Receiving replica.
        to: u64,
        /// The announcing frame, to be handed over together with the finished file.
        announcement: Vec<u8>,
        /// Which snapshot; open it with [`crate::replica::Replica::snapshot`].
        manifest: Manifest,
    },
}

/// The result of one step. Every token is returned exactly once, in this step or a later one.
#[derive(Debug)]
pub struct Progress<O> {
    /// Commands applied in log order, also those that other replicas proposed.
    pub applied: Vec<Applied<O>>,
    /// Proposals that were not taken: nothing was logged.
    pub refused: Vec<(Token, NotLogged)>,
    /// Proposals whose outcome this replica can no longer determine. They may or may not commit, so
    /// the caller must retry with the same key.
    pub unknown: Vec<Token>,
    /// Reads that may be answered from the machine now, with the index they are good for.
    pub reads: Vec<(Token, u64)>,
    /// Reads that were dropped (no leader, leader changed): ask again.
    pub reads_dropped: Vec<Token>,
    /// A received snapshot at this index replaced the machine, which invalidates all views of it.
    pub restored: Option<u64>,
    /// Set when role, leader or term changed during the turn: the state after it.
    pub status: Option<RaftStatus>,
    /// Set when the membership changed.
    pub members: Option<crate::replica::membership::Members>,
    /// Peer frames that were not taken, with the reason, for a log line. Harmless.
    pub frames_refused: Vec<String>,
}

impl<O> Default for Progress<O> {
    fn default() -> Self {
        Self {
            applied: Vec::new(),
            refused: Vec::new(),
            unknown: Vec::new(),
            reads: Vec::new(),
            reads_dropped: Vec::new(),
            restored: None,
            status: None,
            members: None,
            frames_refused: Vec::new(),
        }
    }
}

/// The most recent outcomes that were replayed from the log at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replayed<O> {
    /// All outcomes after this log index are included.
    pub after: u64,
    /// Each with its log index, in order.
    pub outcomes: VecDeque<(u64, O)>,
}

impl<O> Replayed<O> {
    /// Outcomes that are kept. They take no more than the log, which is in memory too.
    const MAX_OUTCOMES: usize = 10_000;

    pub(super) fn begin(after: u64) -> Self {
        Self {
            after,
            outcomes: VecDeque::new(),
        }
    }

    pub(super) fn push(&mut self, index: u64, outcome: O) {
        if self.outcomes.len() >= Self::MAX_OUTCOMES
            && let Some((dropped, _)) = self.outcomes.pop_front()
        {
            self.after = dropped;
        }
        self.outcomes.push_back((index, outcome));
    }
}

/// One applied command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied<O> {
    /// Its log index.
    pub index: u64,
    /// The term it was proposed in.
    pub term: u64,
    /// The proposal's token if it was proposed here and in the current term.
    pub token: Option<Token>,
    /// The machine's outcome. `None` for a membership change.
    pub outcome: Option<O>,
}

/// Why a proposal was not logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NotLogged {
    /// This replica does not lead; `leader` does, as far as it knows.
    NotLeader {
        /// The leader's node id.
        leader: Option<u64>,
        /// The term this was known in.
        term: u64,
    },
    /// Too many bytes wait for the majority, or the leadership is being handed over: try later.
    Busy,
    /// The disk is nearly full, so new commands are refused until there is space.
    SpaceLow,
    /// The command is larger than the limit.
    TooLarge {
        /// Its size.
        bytes: usize,
        /// The maximum size.
        limit: usize,
    },
    /// A membership change is in flight, or the current membership does not allow this one.
    ChangePending,
}

/// A peer's replication progress, as the leader sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Peer {
    /// Its node id.
    pub node: u64,
    /// Its log equals the leader's up to this index.
    pub matched: u64,
    /// It has responded within the last election timeout.
    pub active: bool,
    /// It is being sent a snapshot.
    pub in_snapshot: bool,
}

/// A replica's Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Campaigns in an election.
    Candidate,
    /// Leads.
    Leader,
}

/// Role, leader and term of a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RaftStatus {
    /// This replica's role.
    pub role: Role,
    /// The leader, if known.
    pub leader: Option<u64>,
    /// The current term.
    pub term: u64,
    /// True when this replica leads and has applied everything committed before its own term: only
    /// then may it decide by reading the machine.
    pub ready: bool,
}
