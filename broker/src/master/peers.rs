//! Tracks the other masters: their addresses, health and last contact, and the network events for
//! the replica's next step. None of this is replicated.
//!
//! It also drives Raft membership changes. The state holds the desired membership and the log the
//! actual one; [`crate::reconfiguration`] computes the next step from the facts gathered here.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::Code;
use mete_state::{Command, DesiredMembership, State, Verdict};

use super::Master;
use super::leader_transfer::LeaderTransfer;
use crate::config::Config;
use crate::event::{Event, Monotonic, PeerEvent, PeerHealth, PeerIdentity};
use crate::leader::Now;
use crate::output::{Outlet, Output};
use crate::reconfiguration::{self, MemberReport, MembershipView, Peer, Step};
use crate::replica::membership::Change;
use crate::replica::{Input, Outgoing, Received, Transfer};
use crate::request::{Refusal, Reply, Request};

/// How many connected masters that are not in the state are remembered.
const MAX_UNKNOWN_PEERS: usize = 32;

/// Milliseconds between two membership checks.
const CHECK_INTERVAL: u64 = 100;

/// A peer has caught up if it has the log that the leader had this many milliseconds ago.
const CAUGHT_UP_WITHIN: u64 = 1_000;

/// A joint configuration older than this many milliseconds was abandoned by its leader.
const STUCK_AFTER: u64 = 2_000;

/// Milliseconds to wait for the leadership transfer at shutdown.
const SHUTDOWN_TRANSFER_TIMEOUT: u64 = 1_500;

/// Recent ends of the log, which decide whether a peer has caught up.
#[derive(Clone, Copy, Debug, Default)]
struct LogMark {
    /// When the newest mark was set, and where the log ended then.
    newest: Option<(Monotonic, u64)>,
    /// The one before: at least [`CAUGHT_UP_WITHIN`] old.
    before: Option<u64>,
}

/// Timeouts for peers, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerTimeouts {
    /// After this a peer counts as unresponsive. Ten heartbeats.
    silent: u64,
    /// After this, clients are not redirected to the leader. Three heartbeats, and at most the
    /// election timeout.
    missed: u64,
    /// After this a leadership transfer is abandoned.
    transfer: u64,
}

impl PeerTimeouts {
    pub(super) fn of(config: &Config) -> Self {
        let (heartbeat, election) = (config.peer_heartbeat().0, config.peer_election().0);
        Self {
            silent: heartbeat.saturating_mul(10),
            missed: heartbeat.saturating_mul(3).min(election),
            transfer: election,
        }
    }
}

/// This master's view of its peers.
pub(super) struct Peers {
    outlet: Box<dyn Outlet>,
    timeouts: PeerTimeouts,
    last_contact: BTreeMap<u64, Monotonic>,
    /// Peers whose connection has failed since their last message.
    broken: BTreeSet<u64>,
    /// Each peer's last acknowledgement. Kept by the leader only.
    acknowledged: BTreeMap<u64, Monotonic>,
    /// What each peer reported when it connected.
    identities: BTreeMap<u64, PeerIdentity>,
    /// Each peer's last health report.
    health: BTreeMap<u64, PeerHealth>,
    /// This master's last health report.
    own_health: PeerHealth,
    /// The addresses of all masters, this one included.
    directory: BTreeMap<u64, String>,
    next_check: Monotonic,
    mark: LogMark,
    changing_since: Option<Monotonic>,
    messages: Vec<Vec<u8>>,
    unreachable: Vec<u64>,
    gone: Vec<u64>,
    transfers: Vec<Transfer>,
    received: Vec<Received>,
    change: Option<Change>,
    pub(super) transfer: LeaderTransfer,
    /// A member reported that this master was removed.
    removed: bool,
}

impl Peers {
    /// Makes the next iteration check the membership.
    pub(super) fn check_now(&mut self) {
        self.next_check = Monotonic::default();
    }

    pub(super) fn new(outlet: Box<dyn Outlet>, timeouts: PeerTimeouts) -> Self {
        Self {
            outlet,
            timeouts,
            last_contact: BTreeMap::new(),
            broken: BTreeSet::new(),
            acknowledged: BTreeMap::new(),
            identities: BTreeMap::new(),
            health: BTreeMap::new(),
            own_health: PeerHealth::default(),
            directory: BTreeMap::new(),
            next_check: Monotonic::default(),
            mark: LogMark::default(),
            changing_since: None,
            messages: Vec::new(),
            unreachable: Vec::new(),
            gone: Vec::new(),
            transfers: Vec::new(),
            received: Vec::new(),
            change: None,
            transfer: LeaderTransfer::new(timeouts.transfer),
            removed: false,
        }
    }

    pub(super) fn connect(&mut self, outlet: Box<dyn Outlet>) {
        self.outlet = outlet;
        self.outlet.directory(&self.directory);
        self.outlet.health(self.own_health);
    }

    /// This master's last health report.
    pub(super) fn own_health(&self) -> PeerHealth {
        self.own_health
    }

    /// Reports this master's health to its peers, and returns the previous report.
    pub(super) fn publish_health(&mut self, health: PeerHealth) -> PeerHealth {
        let before = std::mem::replace(&mut self.own_health, health);
        if health != before {
            self.outlet.health(health);
        }
        before
    }

    pub(super) fn send(&mut self, outgoing: Outgoing) {
        self.outlet.send(outgoing);
    }

    fn record_contact(&mut self, node: u64, at: Monotonic) {
        self.last_contact.insert(node, at);
        self.broken.remove(&node);
    }

    /// Records a peer's hello. Unknown masters may be about to join, so a few are remembered.
    fn record_hello(&mut self, identity: PeerIdentity, state: &State) {
        let unnamed = |node: &u64| state.master(*node).is_none();
        let unknown =
            self.identities.keys().filter(|node| unnamed(node)).count() < MAX_UNKNOWN_PEERS;
        if unknown || !unnamed(&identity.node) || self.identities.contains_key(&identity.node) {
            self.identities.insert(identity.node, identity);
        }
    }

    pub(super) fn identities(&self, node: u64) -> Option<&PeerIdentity> {
        self.identities.get(&node)
    }

    /// Whether the peer sent something very recently and its connection has not failed since.
    pub(super) fn has_recent_contact(&self, node: u64, now: Monotonic) -> bool {
        let last_contact = self.last_contact_at(node);
        !self.broken.contains(&node)
            && last_contact.is_some_and(|at| now.since(at) < self.timeouts.missed)
    }

    /// Whether the peer is responsive, so that its health report is current.
    pub(super) fn is_reachable(&self, node: u64, now: Monotonic) -> bool {
        let last_contact = self.last_contact_at(node);
        last_contact.is_some_and(|at| now.since(at) < self.timeouts.silent)
    }

    pub(super) fn last_contact_at(&self, node: u64) -> Option<Monotonic> {
        self.last_contact.get(&node).copied()
    }

    pub(super) fn address(&self, node: u64) -> Option<&str> {
        let address = self.directory.get(&node).map(String::as_str);
        address.filter(|address| !address.is_empty())
    }

    /// Moves the buffered network events and membership requests into the replica's input.
    pub(super) fn fill(&mut self, input: &mut Input, change_token: Option<u64>) {
        input.messages.append(&mut self.messages);
        input.unreachable.append(&mut self.unreachable);
        input.gone.append(&mut self.gone);
        input.transfers.append(&mut self.transfers);
        input.received.append(&mut self.received);
        input.transfer_to = self.transfer.take();
        input.change = change_token.zip(self.change.take());
    }

    pub(super) fn wants_change(&self) -> bool {
        self.change.is_some()
    }

    /// Whether Raft messages are buffered.
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// Whether a membership change or a transfer waits for the replica's next step.
    pub(super) fn has_work(&self) -> bool {
        self.change.is_some() || self.transfer.waits()
    }

    /// Updates the address directory from the state and from the peers' own reports.
    fn update_addresses(&mut self, state: &State, own_id: u64, advertised: &str) {
        self.identities.retain(|node, _| !state.has_left(*node));
        let identities = &self.identities;
        let is_known = |node: &u64| state.master(*node).is_some() || identities.contains_key(node);
        self.last_contact.retain(|node, _| is_known(node));
        self.broken.retain(|node| is_known(node));
        self.acknowledged.retain(|node, _| is_known(node));
        self.health.retain(|node, _| is_known(node));
        let reported = self
            .identities
            .values()
            .filter(|identities| !identities.address.is_empty())
            .map(|identities| (identities.node, identities.address.clone()));
        let recorded = state
            .masters()
            .map(|master| (master.node, master.address.clone()));
        // A peer's own report overrides the state: if all masters have moved, no leader exists to
        // record the new addresses.
        let mut directory: BTreeMap<u64, String> = recorded.chain(reported).collect();
        if !advertised.is_empty() {
            directory.insert(own_id, advertised.to_owned());
        }
        if directory != self.directory {
            self.directory = directory;
            self.outlet.directory(&self.directory);
        }
    }

    /// The addresses of all masters, this one included.
    pub(super) fn addresses(&self) -> Vec<String> {
        let known = self.directory.values();
        known
            .filter(|address| !address.is_empty())
            .cloned()
            .collect()
    }

    fn mark_log_end(&mut self, last_index: u64, now: Monotonic) {
        let LogMark { newest, .. } = self.mark;
        if newest.is_none_or(|(marked_at, _)| now.since(marked_at) >= CAUGHT_UP_WITHIN) {
            self.mark = LogMark {
                newest: Some((now, last_index)),
                before: newest.map(|(_, last)| last),
            };
        }
    }
}

/// Shutdown state. A leader first transfers leadership, within a timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stopping {
    /// No shutdown was requested.
    No,
    /// Stop as soon as another master leads, or at this time.
    Until(Monotonic),
}

impl Master {
    /// Sets the transport for messages to other masters.
    pub fn connect(&mut self, outlet: Box<dyn Outlet>) {
        self.peers.connect(outlet);
    }

    /// A master's address, if known.
    #[must_use]
    pub fn address_of(&self, node: u64) -> Option<&str> {
        self.peers.address(node)
    }

    /// What a master reported when it connected.
    #[must_use]
    pub fn identity_of(&self, node: u64) -> Option<&PeerIdentity> {
        self.peers.identities(node)
    }

    /// A master's own health report. The report of an unresponsive master is stale and ignored.
    #[must_use]
    pub fn health_of(&self, node: u64) -> PeerHealth {
        if node == self.replica.identity().node {
            return self.peers.own_health();
        }
        let is_reachable = self.peers.is_reachable(node, self.now().monotonic);
        let health = self.peers.health.get(&node).filter(|_| is_reachable);
        health.copied().unwrap_or_default()
    }

    /// The time of the last message from a master.
    #[must_use]
    pub fn last_contact_at(&self, node: u64) -> Option<Monotonic> {
        self.peers.last_contact_at(node)
    }

    /// The peers' replication progress and health. Meaningful on the leader only.
    pub(crate) fn peer_statuses(&self) -> Vec<Peer> {
        let mark = self.peers.mark.before;
        let silent = self.peers.timeouts.silent;
        let now = self.now().monotonic;
        let peers = self.replica.peers();
        let peers = peers.iter().map(|peer| {
            let acknowledged = self.peers.acknowledged.get(&peer.node);
            Peer {
                node: peer.node,
                matched: peer.matched,
                health: self.health_of(peer.node),
                may_have_diverged: self.may_have_diverged(peer.node),
                refutes_violation: self.refutes_violation(peer.node),
                // `active` covers acknowledgements since the last check.
                reachable: peer.active || acknowledged.is_some_and(|at| now.since(*at) < silent),
                // No peer has caught up until the first mark is old enough.
                caught_up: mark.is_some_and(|mark| peer.matched >= mark) && !peer.in_snapshot,
            }
        });
        peers.collect()
    }

    /// Reads the inputs of membership decisions.
    pub(crate) fn read_membership<T>(&self, read: impl FnOnce(&MembershipView<'_>) -> T) -> T {
        let now = self.now().monotonic;
        let masters: Vec<_> = self.read_state(|state| state.masters().cloned().collect());
        let since = self.peers.changing_since;
        read(&MembershipView {
            leader: self.replica.identity().node,
            masters: &masters,
            members: self.replica.members(),
            peers: &self.peer_statuses(),
            stuck: since.is_some_and(|since| now.since(since) >= STUCK_AFTER),
        })
    }

    /// Updates addresses and health. A leader also moves the Raft membership towards the desired
    /// one.
    pub(super) fn maintain_membership(&mut self, now: Now) {
        if now.monotonic < self.peers.next_check {
            return;
        }
        self.peers.next_check = now.monotonic.after(CHECK_INTERVAL);
        let own_id = self.replica.identity().node;
        self.choose_address();
        let advertised = self.advertised.clone();
        let state = self.shared_state();
        let state = state.read();
        self.peers.update_addresses(&state, own_id, &advertised);
        drop(state);
        self.check_health(now);
        let state = self.shared_state();
        let state = state.read();
        if self.leader.is_none() {
            self.peers.mark = LogMark::default();
            self.peers.acknowledged.clear();
            self.peers.transfer.is_done();
            return;
        }
        for peer in self.replica.peers() {
            if peer.active {
                self.peers.acknowledged.insert(peer.node, now.monotonic);
            }
        }
        self.log_peers(now);
        if let Some(leader) = &mut self.leader {
            leader.set_masters(self.peers.addresses());
        }
        self.peers
            .mark_log_end(self.replica.last_index(), now.monotonic);
        self.peers.changing_since = match self.peers.changing_since {
            _ if !self.replica.members().changing => None,
            None => Some(now.monotonic),
            since => since,
        };
        let level = state.level();
        drop(state);
        let reports = self.member_reports();
        let (commands, step) = self.read_membership(|view| {
            let commands = reconfiguration::corrections(view, &reports, level);
            (commands, reconfiguration::next_step(view))
        });
        let forget = match step {
            Some(Step::Change(change)) => {
                self.peers.change = Some(change);
                None
            }
            Some(Step::TransferLeadership(transferee)) => {
                let why = "this master is being removed";
                self.peers.transfer.attempt(transferee, why, now.monotonic);
                None
            }
            Some(Step::Forget(node)) => Some(Command::RemoveMaster {
                node,
                actor: "the leader".to_owned(),
            }),
            None => None,
        };
        let state = self.shared_state();
        let state = state.read();
        if let Some(leader) = &mut self.leader {
            for command in commands.into_iter().chain(forget) {
                leader.log_own(command, &state, now);
            }
        }
    }

    /// What each known master, this one included, reports about itself.
    fn member_reports(&self) -> Vec<MemberReport<'_>> {
        let others = self.peers.identities.values().map(|peer| MemberReport {
            node: peer.node,
            address: &peer.address,
            level: peer.level,
            store_id: peer.store_id,
        });
        let identity = self.replica.identity();
        let local = MemberReport {
            node: identity.node,
            address: &self.advertised,
            level: self.level,
            store_id: identity.store_id,
        };
        others.chain([local]).collect()
    }

    /// Answers or refuses operator calls that depend on Raft membership. Returns the event if the
    /// leader logic is to handle it.
    pub(super) fn intercept_membership_call(&mut self, event: Event) -> Option<Event> {
        let Event::Call { mut request, reply } = event else {
            return Some(event);
        };
        let Some(answer) = self.membership_answer(&mut request) else {
            return Some(Event::Call { request, reply });
        };
        match &mut self.leader {
            // A transfer is answered at once, because it may depose this leader first.
            Some(leader) if !matches!(answer, Ok(Reply::LeadershipTransferred { .. })) => {
                leader.answer_confirmed(None, vec![reply], answer);
            }
            _ => self.outputs.push(Output::Reply { to: reply, answer }),
        }
        None
    }

    /// The answer to a call, if the Raft membership decides it. Also fills in `AddMaster::above`.
    fn membership_answer(&mut self, request: &mut Request) -> Option<Result<Reply, Refusal>> {
        if let Request::TransferLeadership { to, dry_run } = request {
            return Some(self.transfer(*to, *dry_run));
        }
        let Request::Operator { command, .. } = request else {
            return None;
        };
        if let Command::MoveClock { by, .. } = &**command {
            return self.check_clock_move(*by).err().map(Err);
        }
        if let Command::AddMaster(add) = &mut **command {
            // An id below the newest that has no record counts as removed, so a first master must
            // record itself before it adds another. Clients retry on this code.
            let own_id = self.replica.identity().node;
            if self.read_state(|state| state.last_master() < own_id) {
                let why = "the leader has not recorded its own address yet";
                return Some(Err(Refusal::new(Code::NoLeader, why)));
            }
            let members = self.replica.members();
            let ids = members.voters.iter().chain(&members.learners);
            add.above = ids.copied().max().unwrap_or(0);
            return self.added_before(&add.address, add.replaces);
        }
        if let Command::SetMaster(set) = &**command
            && set.membership == Some(DesiredMembership::Leaving)
            && let Err(why) =
                self.read_membership(|view| reconfiguration::may_leave(view, set.node))
        {
            return Some(Err(Refusal::new(Code::QuorumLoss, why)));
        }
        None
    }

    /// The answer to an `AddMaster` call that is a repeat or conflicts with a member.
    fn added_before(&self, address: &str, replaces: u64) -> Option<Result<Reply, Refusal>> {
        let existing =
            self.read_membership(|view| reconfiguration::repeated_join(view, address, replaces));
        match existing {
            Ok(None) => None,
            Ok(Some(node)) => Some(Ok(Reply::Applied {
                revision: self.replica.applied_index(),
                verdict: Verdict::MasterAdded { node },
            })),
            Err(why) => Some(Err(Refusal::new(Code::InUse, why))),
        }
    }

    fn transfer(&mut self, to: Option<u64>, dry_run: bool) -> Result<Reply, Refusal> {
        let own_id = self.replica.identity().node;
        let transferee = self.read_membership(|view| {
            let voter = |node: u64| view.members.voters.contains(&node);
            match to {
                None => view.transferee().ok_or_else(|| {
                    let present = view.present();
                    Refusal::new(
                        Code::QuorumLoss,
                        format!("no other voter is both responsive and caught up: {present}"),
                    )
                }),
                Some(node) if node == own_id => Ok(own_id),
                Some(node) if !voter(node) => Err(Refusal::new(
                    Code::NotFound,
                    format!(
                        "master {node} is not a voter; voters: {:?}",
                        view.members.voters
                    ),
                )),
                Some(node) => {
                    let mut peers = view.peers.iter();
                    let ready =
                        peers.any(|peer| peer.node == node && peer.reachable && peer.caught_up);
                    ready.then_some(node).ok_or_else(|| {
                        Refusal::new(
                            Code::Busy,
                            format!(
                                "master {node} does not answer or lags behind; try again later"
                            ),
                        )
                    })
                }
            }
        })?;
        if !dry_run && transferee != own_id {
            self.peers.transfer.demand(transferee, self.now().monotonic);
        }
        Ok(Reply::LeadershipTransferred { to: transferee })
    }

    /// Begins the shutdown. A leader transfers leadership first.
    pub(super) fn begin_to_stop(&mut self, now: Now) {
        let transferee = match &self.leader {
            Some(_) => self.read_membership(|view| view.transferee()),
            None => None,
        };
        if let Some(transferee) = transferee {
            self.peers.transfer.demand(transferee, now.monotonic);
        }
        let wait = if transferee.is_some() {
            SHUTDOWN_TRANSFER_TIMEOUT
        } else {
            0
        };
        self.stopping = Stopping::Until(now.monotonic.after(wait));
    }

    /// Whether the process may end now.
    pub(super) fn may_stop(&self, now: Now) -> bool {
        match self.stopping {
            Stopping::No => false,
            Stopping::Until(latest) => {
                now.monotonic >= latest || (self.leader.is_none() && !self.peers.has_work())
            }
        }
    }

    /// Handles a network event from a peer.
    pub(super) fn take_peer(&mut self, event: PeerEvent, now: Now) {
        match event {
            PeerEvent::Hello(identity) => {
                self.peers.outlet.arrived(identity.node);
                // The peer will report its health again. After a short break the old report holds.
                if !self.peers.is_reachable(identity.node, now.monotonic) {
                    self.peers.health.remove(&identity.node);
                }
                self.peers.record_contact(identity.node, now.monotonic);
                let state = self.state.read();
                self.peers.record_hello(identity, &state);
            }
            PeerEvent::Frames { from, .. } if self.read_state(|it| it.has_left(from)) => {}
            PeerEvent::Frames { from, mut frames } => {
                self.peers.record_contact(from, now.monotonic);
                self.peers.messages.append(&mut frames);
            }
            PeerEvent::Busy { from, leader } => self.replica.wait_for_busy_peer(from, leader),
            PeerEvent::Health { from, health } => {
                self.peers.record_contact(from, now.monotonic);
                if self.peers.identities(from).is_some() {
                    self.peers.health.insert(from, health);
                }
            }
            PeerEvent::Unreachable { node } => {
                self.peers.broken.insert(node);
                self.peers.unreachable.push(node);
            }
            PeerEvent::Gone { node } => {
                self.peers.broken.insert(node);
                self.peers.unreachable.push(node);
                self.peers.gone.push(node);
            }
            PeerEvent::SnapshotSent {
                to,
                index,
                finished,
            } => self.peers.transfers.push(Transfer {
                to,
                index,
                finished,
            }),
            PeerEvent::SnapshotReceived { received, taken } => {
                self.peers.received.push(*received);
                self.outputs.push(Output::SnapshotTaken { to: taken });
            }
            PeerEvent::Removed { by } => self.removed_by(Some(by)),
        }
    }

    /// Handles this master's removal, reported by a member or by its own log.
    fn removed_by(&mut self, by: Option<u64>) {
        let own_id = self.replica.identity().node;
        if self.leader.is_some() || std::mem::replace(&mut self.peers.removed, true) {
            return;
        }
        tracing::error!(own = own_id, by, "this master was removed from its cluster");
        self.outputs.push(Output::Removed { by });
    }

    /// Detects this master's own removal after a membership change. A joining master has no
    /// membership yet.
    pub(super) fn check_own_membership(&mut self) {
        let (own_id, members) = (self.replica.identity().node, self.replica.members());
        let was_added = self.read_state(|state| own_id <= state.last_master());
        // A joint configuration still needs the members that are leaving.
        if was_added && !members.changing && !members.voters.is_empty() && !members.has(own_id) {
            self.removed_by(None);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Storage;
    use crate::output::Nobody;

    fn alone() -> Peers {
        let timeouts = PeerTimeouts::of(&Config::single(Storage::Memory));
        Peers::new(Box::new(Nobody), timeouts)
    }

    fn identity(node: u64, address: &str) -> PeerIdentity {
        PeerIdentity {
            node,
            address: address.to_owned(),
            version: String::new(),
            level: 0,
            store_id: 0,
        }
    }

    #[test]
    fn reported_address_overrides_record() {
        let recorded = [(1, "a:1"), (2, "b:1"), (3, "c:1")];
        let recorded = recorded.map(|(node, address)| (node, address.to_owned()));
        let state = State::founded(&BTreeMap::from(recorded));
        let mut peers = alone();
        peers.record_hello(identity(2, "moved:1"), &state);
        peers.record_hello(identity(3, ""), &state);

        peers.update_addresses(&state, 1, "own:1");

        let addresses = [1, 2, 3].map(|node| peers.address(node));
        assert_eq!(addresses, [Some("own:1"), Some("moved:1"), Some("c:1")]);
    }

    #[test]
    fn unknown_peers_are_bounded() {
        let state = State::founded(&BTreeMap::from([(1, "a:1".to_owned())]));
        let mut peers = alone();
        for node in 2..1_000 {
            peers.record_hello(identity(node, "x:1"), &state);
        }
        // A recorded master is remembered regardless of the limit.
        peers.record_hello(identity(1, "a:2"), &state);

        assert_eq!(peers.identities.len(), MAX_UNKNOWN_PEERS + 1);
        assert!(peers.identities(1).is_some());
    }
}
