//! One Raft replica: drives the `raft` crate between a [`LogStore`] and a [`Machine`].
//!
//! The event loop calls [`Replica::step`] with all pending input and acts on the result. The
//! proposals of one step share one message and one flush. The replica is synchronous and has no
//! clock or network: ticks and frames are inputs. Its only thread encodes snapshots.
//!
//! Promises: an outcome is reported only after its command is durable on a majority and applied
//! here. Every accepted proposal is answered once, possibly with "unknown". A follower refuses
//! proposals and names the leader; it never forwards them.
//!
//! Failed maintenance, such as a snapshot on a full disk, is undone and retried; see
//! [`MaintenanceFailure`]. A [`Fault`] or a panic is fatal, because memory and disk may disagree
//! afterwards.

mod backoff;
mod busy;
mod config;
mod log_bridge;
mod machine;
pub mod membership;
mod open;
mod pending;
mod ready;
mod snapshot;
mod tail;
mod turn;
mod wire;

pub use backoff::MaintenanceFailure;
pub use config::{Config, Encoding, Timers};
pub use machine::{Image, Machine, RestoreError};
pub use open::{OpenError, bootstrap_from, highest_member};
pub use turn::{
    Applied, Input, NotLogged, Outgoing, Peer, Progress, Proposal, RaftStatus, Received, Replayed,
    Role, Token, Transfer,
};
pub use wire::{FRAME_LIMIT, FrameError};

use std::collections::BTreeMap;
use std::time::Duration;

use raft::{RawNode, StateRole};

use crate::store::{
    self, Fault, HardState, Identity, LogStore, MaintenanceError, Manifest, Origin,
};
use backoff::Backoff;
use membership::{Change, Members};
use pending::{Proposals, Reads};
use ready::error_text;
use snapshot::{IDLE_CHECK_TICKS, IDLE_LOG_BYTES, Snapshots};
use tail::Tail;

/// The maximum number of uncommitted proposals.
const MAX_PENDING_PROPOSALS: usize = 65_536;

/// Ticks between two checks of the free disk space: one second by default.
const SPACE_CHECK_TICKS: u64 = 50;

/// Ticks until the other replicas have also noticed that a process has ended.
const DEATH_NOTICE_TICKS: usize = 2;

/// The names of the maintenance tasks in messages.
const SNAPSHOT: &str = "write a snapshot";
const COMPACTION: &str = "compact the log";

/// A Raft replica with its store and state machine.
pub struct Replica<M: Machine> {
    node: RawNode<Tail>,
    store: Box<dyn LogStore>,
    machine: M,
    config: Config,
    identity: Identity,
    /// The newest hard state, as it was or will be written.
    hard: HardState,
    /// Index and term of the last applied entry.
    applied: (u64, u64),
    members: Members,
    manifest: Option<Manifest>,
    proposals: Proposals,
    /// This replica's membership change in flight: index, term, token.
    change: Option<(u64, u64, Token)>,
    reads: Reads,
    snapshots: Snapshots,
    status: RaftStatus,
    /// Ticks since the start.
    ticks: u64,
    /// The commit index that was last broadcast without entries.
    commit_broadcast: u64,
    /// The last index of the log at the last tick.
    last_at_tick: u64,
    snapshot_backoff: Backoff,
    compaction_backoff: Backoff,
    /// The leader's last entries were dropped because the disk is full.
    takes_no_entries: bool,
    busy: BTreeMap<u64, busy::BusyPeer>,
    /// The outcomes replayed at startup, until they are taken.
    replayed: Replayed<M::Outcome>,
}

impl<M: Machine> std::fmt::Debug for Replica<M> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Replica")
            .field("identity", &self.identity)
            .field("standing", &self.status)
            .field("applied", &self.applied)
            .field("hard", &self.hard)
            .field("members", &self.members)
            .finish_non_exhaustive()
    }
}

impl<M: Machine> Replica<M> {
    /// Takes the outcomes replayed at startup.
    pub fn take_replayed(&mut self) -> Replayed<M::Outcome> {
        std::mem::replace(&mut self.replayed, Replayed::begin(self.applied.0))
    }

    /// Processes the input, persists with one flush, sends messages and applies committed entries.
    ///
    /// `outlet` is called during the turn for each message to a peer; it must not block and may
    /// drop. Returns what the turn did, and whether another turn has work at once.
    ///
    /// # Errors
    /// [`Fault`] when this machine's disk fails. Final: end the process.
    pub fn step(
        &mut self,
        input: Input,
        outlet: &mut dyn FnMut(Outgoing),
    ) -> Result<(Progress<M::Outcome>, bool), Fault> {
        let mut progress = Progress::default();
        if input.tick {
            self.ticks += 1;
            let has_busy_follower = self.excuse_busy_peers();
            self.node.tick();
            self.broadcast_commit();
            if !has_busy_follower {
                self.reads.tick(&mut progress.reads_dropped);
            }
        }
        for frame in &input.messages {
            self.take_frame(frame, &mut progress);
        }
        for peer in input.unreachable {
            self.busy.remove(&peer);
            self.node.report_unreachable(peer);
        }
        for peer in input.gone {
            self.busy.remove(&peer);
            self.on_peer_exit(peer);
        }
        for Transfer {
            to,
            index,
            finished,
        } in input.transfers
        {
            // Ignore a transfer that a later one to the same peer has replaced.
            if !self.snapshots.transfer_ends(to, index) {
                continue;
            }
            let status = [raft::SnapshotStatus::Failure, raft::SnapshotStatus::Finish];
            self.node.report_snapshot(to, status[usize::from(finished)]);
            // The log that was kept for the transfer can be trimmed.
            self.trim()?;
        }
        for received in input.received {
            self.take_received(received, &mut progress, outlet)?;
        }
        self.propose(input.proposals, &mut progress);
        if let Some((token, change)) = input.change {
            self.propose_change(token, change, &mut progress);
        }
        self.request_reads(input.reads, &mut progress);
        if let Some(peer) = input.transfer_to {
            self.node.transfer_leader(peer);
        }
        // A frame may have ended the leadership while proposals were pending.
        self.settle_callers(&mut progress);
        let more = self.drain(&mut progress, &mut None, outlet)?;
        self.keep_rank();
        self.reads.serve(self.applied.0, &mut progress.reads);
        if input.tick && self.ticks.is_multiple_of(IDLE_CHECK_TICKS) && self.snapshots.check_idle()
        {
            self.trim()?;
        }
        self.maintain()?;
        let current = self.current_status();
        if current != self.status {
            self.status = current;
            progress.status = Some(current);
        }
        Ok((progress, more))
    }

    /// Broadcasts the commit index at the first tick without new entries, which otherwise carry it.
    fn broadcast_commit(&mut self) {
        let (committed, last) = (self.node.raft.raft_log.committed, self.last_index());
        let is_quiet = std::mem::replace(&mut self.last_at_tick, last) == last;
        if is_quiet && committed != self.commit_broadcast {
            self.commit_broadcast = committed;
            // Does nothing on a follower.
            self.node.ping();
        }
    }

    fn take_frame(&mut self, frame: &[u8], progress: &mut Progress<M::Outcome>) {
        let message = wire::decode_frame(&self.identity.cluster, self.identity.node, frame);
        let refused = match message {
            Ok(message) if wire::announced(&message).is_some() => {
                "a snapshot was announced without its content".to_owned()
            }
            // The raft crate would treat this as a lost log and panic.
            Ok(message) if wire::committed_by(&message) > self.last_index() => {
                "a heartbeat commits entries that this master never received".to_owned()
            }
            // Raft treats this as a lost message and resends it. Votes and heartbeats still pass,
            // so the replica resumes as soon as there is space.
            Ok(message) if !self.has_space(wire::entry_bytes(&message)) => {
                "the disk has no space for its entries".to_owned()
            }
            Ok(message) => match self.node.step(message) {
                Ok(()) => return,
                Err(error) => error.to_string(),
            },
            Err(error) => error.to_string(),
        };
        progress.frames_refused.push(refused);
    }

    fn has_space(&mut self, bytes: u64) -> bool {
        if bytes == 0 {
            return true;
        }
        let fits = self.store.has_space_for(bytes);
        self.takes_no_entries = !fits;
        fits
    }

    /// Passes a received snapshot to Raft, which installs it unless it is obsolete.
    fn take_received(
        &mut self,
        received: Received,
        progress: &mut Progress<M::Outcome>,
        outlet: &mut dyn FnMut(Outgoing),
    ) -> Result<(), Fault> {
        let Received { manifest, message } = received;
        let (cluster, node) = (&self.identity.cluster, self.identity.node);
        let decoded =
            wire::decode_frame(cluster, node, &message).map_err(|error| error.to_string());
        let fits = |message: wire::RaftMessage| match wire::announced(&message) {
            Some(at) if at == manifest.at => Ok(message),
            Some(_) | None => Err("snapshot and Raft message differ in log position".to_owned()),
        };
        let stepped = decoded
            .and_then(fits)
            .and_then(|message| self.node.step(message).map_err(|error| error.to_string()));
        if let Err(refused) = stepped {
            progress.frames_refused.push(refused);
            self.store.discard_snapshot(&manifest);
            return Ok(());
        }
        let mut arrived = Some(manifest);
        self.drain(progress, &mut arrived, outlet)?;
        if let Some(unused) = arrived {
            self.store.discard_snapshot(&unused);
        }
        Ok(())
    }

    fn propose(&mut self, proposals: Vec<Proposal>, progress: &mut Progress<M::Outcome>) {
        if proposals.is_empty() {
            return;
        }
        let (is_leader, raft) = (self.is_leader(), &self.node.raft);
        let refusal = if !is_leader {
            Some(self.not_leader())
        } else if self.store.space_low() {
            Some(NotLogged::SpaceLow)
        } else if self.proposals.len() + proposals.len() > MAX_PENDING_PROPOSALS {
            Some(NotLogged::Busy)
        } else {
            None
        };
        if let Some(refusal) = refusal {
            let refused = proposals
                .into_iter()
                .map(|proposal| (proposal.token, refusal));
            progress.refused.extend(refused);
            return;
        }
        let (first, term) = (raft.raft_log.last_index() + 1, raft.term);
        let limit = self.config.command_bytes;
        let (mut tokens, mut commands) = (Vec::new(), Vec::new());
        for Proposal { token, command } in proposals {
            let bytes = command.len();
            if bytes > limit {
                progress
                    .refused
                    .push((token, NotLogged::TooLarge { bytes, limit }));
                continue;
            }
            tokens.push(token);
            commands.push(command);
        }
        if commands.is_empty() {
            return;
        }
        // One message for all: one append, one flush, one round to the followers.
        match self.node.step(wire::propose(self.identity.node, commands)) {
            Ok(()) => self.proposals.note(first, term, tokens.into_iter()),
            Err(error) => {
                tracing::debug!(%error, "proposals refused");
                progress
                    .refused
                    .extend(tokens.into_iter().map(|token| (token, NotLogged::Busy)));
            }
        }
    }

    fn propose_change(
        &mut self,
        token: Token,
        change: Change,
        progress: &mut Progress<M::Outcome>,
    ) {
        if !self.is_leader() {
            progress.refused.push((token, self.not_leader()));
            return;
        }
        if self.change.is_some() || self.members.check(change).is_err() {
            progress.refused.push((token, NotLogged::ChangePending));
            return;
        }
        let (index, term) = (
            self.node.raft.raft_log.last_index() + 1,
            self.node.raft.term,
        );
        match self
            .node
            .propose_conf_change(Vec::new(), wire::change(change))
        {
            Ok(()) => self.change = Some((index, term, token)),
            Err(_) => progress.refused.push((token, NotLogged::Busy)),
        }
    }

    fn request_reads(&mut self, tokens: Vec<Token>, progress: &mut Progress<M::Outcome>) {
        if tokens.is_empty() {
            return;
        }
        // The raft crate would drop these reads silently.
        if !self.is_leader() || !self.node.raft.commit_to_current_term() {
            progress.reads_dropped.extend(tokens);
            return;
        }
        let context = self.reads.begin(tokens, self.config.timers.election_ticks);
        self.node.read_index(context.to_be_bytes().to_vec());
    }

    /// Publishes a finished snapshot, trims, begins the next one when it is due.
    fn maintain(&mut self) -> Result<(), Fault> {
        self.store.settle()?;
        self.take_snapshot()?;
        self.begin_snapshot();
        if self.ticks.is_multiple_of(SPACE_CHECK_TICKS) {
            // Recreates the disk reserve once there is enough space.
            self.store.has_space_for(0);
        }
        if self.compaction_backoff.is_retry_due(self.ticks) {
            self.compact()?;
        }
        Ok(())
    }

    /// Publishes the snapshot that has been finished, or notes why it was not.
    fn take_snapshot(&mut self) -> Result<(), Fault> {
        let finished = match self.snapshots.poll() {
            Ok(finished) => finished,
            Err(error) => {
                self.snapshot_backoff.failed(SNAPSHOT, &error, self.ticks);
                None
            }
        };
        if let Some(manifest) = finished {
            self.snapshot_backoff.done(SNAPSHOT);
            let live = self.manifest.as_ref().map_or(0, |live| live.at.index);
            if manifest.at.index > live {
                self.store.publish_snapshot(&manifest)?;
                self.node.mut_store().set_live(manifest.at.clone());
                self.manifest = Some(manifest);
                self.trim()?;
            } else {
                // Overtaken by a received snapshot.
                self.store.discard_snapshot(&manifest);
            }
        }
        Ok(())
    }

    /// Begins the next snapshot when it is due.
    fn begin_snapshot(&mut self) {
        if self.snapshot_backoff.is_waiting(self.ticks) {
            return;
        }
        // A snapshot at the live snapshot's index would be identical.
        let live = self.manifest.as_ref().map_or(0, |live| live.at.index);
        let is_requested = self.node.store().take_snapshot_request() && self.applied.0 > live;
        let live_bytes = self.manifest.as_ref().map_or(0, |live| live.bytes);
        if self.snapshots.due(&self.config, live_bytes, is_requested) {
            let at = self.present();
            match self.store.snapshot_writer(&at, Origin::Made) {
                Ok(writer) => {
                    let image = self.machine.image();
                    self.snapshots.begin(image, writer, self.config.encoding);
                }
                Err(error) => {
                    self.snapshot_backoff.failed(SNAPSHOT, &error, self.ticks);
                }
            }
        }
    }

    /// Compacts the store, unless it is backing off after a failure.
    fn compact(&mut self) -> Result<(), Fault> {
        if self.compaction_backoff.is_waiting(self.ticks) {
            return Ok(());
        }
        match self.store.compact(self.snapshots.is_idle())? {
            None => self.compaction_backoff.done(COMPACTION),
            Some(error) => self
                .compaction_backoff
                .failed(COMPACTION, &error, self.ticks),
        }
        Ok(())
    }

    /// Drops the entries that the live snapshot covers, except a tail for slow followers.
    fn trim(&mut self) -> Result<(), Fault> {
        let Some(live) = self.manifest.as_ref().map(|manifest| manifest.at.index) else {
            return Ok(());
        };
        let (tail, config) = (self.node.store(), &self.config);
        // A master without peers needs no tail, but dropping one is not worth a pause under load.
        let drops_tail = self.snapshots.is_idle()
            && self.members.is_alone(self.identity.node)
            && self.members.learners.is_empty()
            && tail.bytes_below(live + 1) >= IDLE_LOG_BYTES;
        let entries = if drops_tail { 0 } else { config.tail_entries };
        let mut first_retained = tail.retention_start(live, entries, config.tail_bytes);
        if let Some(transfer) = self.snapshots.lowest_transfer() {
            // The receiver of that snapshot needs the log from its index on.
            first_retained = first_retained.min(transfer + 1);
        }
        // A few large entries are worth a trim as well as many small ones.
        let is_worthwhile = drops_tail
            || first_retained >= tail.first() + config.trim_entries
            || tail.bytes_below(first_retained) > config.tail_bytes;
        if !is_worthwhile {
            return Ok(());
        }
        self.store.trim(first_retained)?;
        self.node.mut_store().trim(first_retained);
        self.compact()
    }

    /// Keeps the election timeout within this node's rank, to avoid split votes. The raft crate
    /// redraws it from a fixed range on every change of role or term, while ranks follow the
    /// membership.
    fn keep_rank(&mut self) {
        let rank = self.members.rank(self.identity.node);
        let drawn = self.node.raft.randomized_election_timeout();
        let after = self.config.timers.election_timeout(rank, drawn);
        self.node.raft.set_randomized_election_timeout(after);
    }

    /// Handles the death of a peer's process. If it was the leader, the election timeout counts as
    /// expired, so the first remaining rank campaigns next. A pre-candidate that was ignored
    /// retries just as early.
    fn on_peer_exit(&mut self, exited: u64) {
        let (leader, state) = (self.node.raft.leader_id, self.node.raft.state);
        let was_ignored = state == StateRole::PreCandidate;
        if leader != exited && !was_ignored {
            return;
        }
        let own_id = self.identity.node;
        let is_before = self.members.rank(exited) < self.members.rank(own_id);
        let first = usize::from(leader == exited && is_before);
        let (timeout, _) = self.config.timers.election_range(first);
        // The others notice slightly later; a campaign that they ignore would wait a full timeout.
        let silent = timeout.saturating_sub(DEATH_NOTICE_TICKS);
        let raft = &mut self.node.raft;
        raft.election_elapsed = raft.election_elapsed.max(silent);
    }

    fn is_leader(&self) -> bool {
        self.node.raft.state == StateRole::Leader
    }

    fn not_leader(&self) -> NotLogged {
        let RaftStatus { leader, term, .. } = self.current_status();
        NotLogged::NotLeader { leader, term }
    }

    fn current_status(&self) -> RaftStatus {
        let raft = &self.node.raft;
        let role = match raft.state {
            StateRole::Follower => Role::Follower,
            StateRole::Candidate | StateRole::PreCandidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        };
        let ready = role == Role::Leader && self.applied.1 == raft.term;
        RaftStatus {
            role,
            leader: Some(raft.leader_id).filter(|id| *id != 0),
            term: raft.term,
            ready,
        }
    }

    /// Role, leader and term as they are now.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        self.status
    }

    /// This replica's identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The membership at the applied index.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// The replication progress of the other members. Empty on a follower.
    #[must_use]
    pub fn peers(&self) -> Vec<Peer> {
        if !self.is_leader() {
            return Vec::new();
        }
        let own_id = self.identity.node;
        let others = self.node.raft.prs().iter().filter(|(id, _)| **id != own_id);
        let peers = others.map(|(id, progress)| Peer {
            node: *id,
            matched: progress.matched,
            active: progress.recent_active,
            in_snapshot: progress.state == raft::ProgressState::Snapshot,
        });
        let mut peers: Vec<Peer> = peers.collect();
        peers.sort_unstable_by_key(|peer| peer.node);
        peers
    }

    /// Index of the last entry of the log, committed or not.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.node.raft.raft_log.last_index()
    }

    /// Index of the last entry that is known to be committed.
    #[must_use]
    pub fn committed(&self) -> u64 {
        self.node.raft.raft_log.committed
    }

    /// Index of the first entry that is still kept.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.node.store().first()
    }

    /// Index of the last applied entry: the machine's revision.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.applied.0
    }

    /// A cheap copy of the machine, with its log position.
    #[must_use]
    pub fn copy(&self) -> (M::Image, store::Applied) {
        (self.machine.image(), self.present())
    }

    fn present(&self) -> store::Applied {
        let (index, term) = self.applied;
        let membership = wire::encode_conf(&self.node.raft.prs().conf().to_conf_state());
        store::Applied {
            index,
            term,
            membership,
        }
    }

    /// The machine. It changes only inside [`Replica::step`].
    #[must_use]
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// True when the disk is too full for new commands.
    #[must_use]
    pub fn space_low(&self) -> bool {
        self.store.space_low()
    }

    /// True while the leader's entries are not taken, because the disk is full.
    #[must_use]
    pub fn takes_no_entries(&self) -> bool {
        self.takes_no_entries
    }

    /// The duration of the slowest flush since the last call, if there was one.
    pub fn take_flush_time(&mut self) -> Option<Duration> {
        self.store.take_flush_time()
    }

    /// The maintenance tasks that failed and will be retried.
    #[must_use]
    pub fn maintenance_failures(&self) -> Vec<MaintenanceFailure> {
        let kinds = [
            (SNAPSHOT, &self.snapshot_backoff),
            (COMPACTION, &self.compaction_backoff),
        ];
        let failures = kinds.into_iter();
        failures
            .filter_map(|(task, backoff)| backoff.failure(task, self.ticks))
            .collect()
    }

    /// Bytes that the log and the snapshot take on this master's disk.
    #[must_use]
    pub fn disk_bytes(&self) -> u64 {
        self.store.disk_bytes()
    }

    /// The live snapshot, if the replica was bootstrapped or has received one.
    #[must_use]
    pub fn live_snapshot(&self) -> Option<&Manifest> {
        self.manifest.as_ref()
    }

    /// Opens a snapshot to send it: content bytes, checked as they are read. May move to another
    /// thread.
    ///
    /// # Errors
    /// [`Fault::Snapshot`] if it was replaced meanwhile: report the transfer as failed.
    pub fn snapshot(&self, manifest: &Manifest) -> Result<Box<dyn store::SnapshotSource>, Fault> {
        self.store.open_snapshot(manifest)
    }

    /// Begins to receive the snapshot that `announcement` names. Write the content into it, call
    /// `finish` with the sender's digest, and hand both over as [`Received`]. The writer may move
    /// to another thread.
    ///
    /// # Errors
    /// The frame's error as text for the sender; a [`MaintenanceError`] when there is no space for
    /// it here.
    pub fn receive_snapshot(
        &self,
        announcement: &[u8],
    ) -> Result<Result<Box<dyn store::SnapshotWriter>, FrameError>, MaintenanceError> {
        let (cluster, node) = (&self.identity.cluster, self.identity.node);
        let decoded = wire::decode_frame(cluster, node, announcement);
        let at = decoded.and_then(|message| {
            wire::announced(&message).ok_or(FrameError::Kind("a message that is not a snapshot"))
        });
        match at {
            Ok(at) => self.store.snapshot_writer(&at, Origin::Received).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Ends gracefully: everything written lazily is flushed, and the log's end marked as flushed.
    pub fn close(mut self) -> Result<M, Fault> {
        self.store.close()?;
        Ok(self.machine)
    }
}

#[cfg(test)]
mod tests;
