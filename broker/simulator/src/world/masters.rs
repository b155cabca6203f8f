//! Simulated masters: the real event loop and store on an in-memory disk.
//!
//! A loop iteration takes no virtual time, but its flushes do. Messages produced before a flush are
//! sent immediately, and those that depend on it when it completes. The process receives nothing
//! meanwhile, and if it crashes, its unsent messages are lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_broker::admin::Feed;
use mete_broker::event::{Event, LoopInput, Monotonic, PeerHealth};
use mete_broker::ids::SeededIds;
use mete_broker::machine::AppliedCommand;
use mete_broker::master::{ApplyObserver, Master};
use mete_broker::output::Outlet;
use mete_broker::output::Output;
use mete_broker::replica::{self, Outgoing, Role};
use mete_broker::request::{Refusal, Reply};
use mete_broker::store::{Fault, FaultPlan, MemoryDisk, MemoryStore};
use mete_model::{FrameworkId, Timestamp};
use mete_state::State;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::disk;
use crate::event_queue::{MILLISECOND, Time};
use crate::network::{Endpoint, Stream};
use crate::variant::{self, Variant};
use crate::world::checker::{expiry, tickets};
use crate::world::clients::Client;
use crate::world::peers::Sending;
use crate::world::settings::settings;
use crate::world::{Answer, CLUSTER, START, SimEvent, World};

/// The interval between a process's ticks.
const TICK: Time = 20 * MILLISECOND;

/// A torn write leaves fewer bytes than this on the disk.
const MAX_TORN_BYTES: usize = 600;

/// One master's disk and its current process.
#[derive(Debug)]
pub(crate) struct MasterProcess {
    pub(crate) disk: MemoryDisk,
    pub(crate) faults: FaultPlan,
    pub(crate) founders: Vec<u64>,
    /// Identifies the store on the disk; 0 = unknown.
    pub(crate) store_id: u64,
    /// The process's generation, incremented at each start.
    pub(crate) generation: u64,
    pub(crate) running: Option<Running>,
    /// Never starts again: taken out of the cluster, or its disk is lost.
    pub(crate) retired: bool,
    /// Its wall clock's offset, in milliseconds.
    pub(crate) clock_offset: i64,
    /// How long one flush takes.
    pub(crate) flush: Time,
    /// The highest level of its release.
    pub(crate) level: u32,
}

impl MasterProcess {
    /// Sets the flush time, which the store also reports.
    pub(crate) fn set_flush(&mut self, flush: Time) {
        self.flush = flush;
        self.faults.flush_time = Duration::from_micros(flush);
        self.disk.set_faults(self.faults.clone());
    }

    /// Makes the disk fake its flushes if this variant requires it.
    fn with_variant(mut self, variant: Option<Variant>) -> Self {
        self.faults.skip_flushes = variant == Some(Variant::AcknowledgeBeforeDurable);
        self.faults.skip_snapshot_syncs = variant == Some(Variant::SnapshotBeforeDurable);
        self.disk.set_faults(self.faults.clone());
        self
    }
}

/// A running master process.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) master: Master,
    started: Time,
    inbox: Vec<Event>,
    ticks: u64,
    pub(super) sent: Arc<Mutex<Sent>>,
    reports: Arc<Mutex<Vec<ReplicaReport>>>,
    /// Outputs that wait for a flush to complete.
    unsent: Vec<Output>,
    has_unsent: bool,
    blocked_until: Time,
    wake_at: Option<Time>,
    /// The role and term that were last logged.
    logged_role: (Role, u64),
    /// Whether it has been a candidate since this was last cleared.
    pub(crate) was_candidate: bool,
    calls: BTreeMap<u64, (Endpoint, oneshot::Receiver<Result<Reply, Refusal>>)>,
    pub(crate) subscribing: BTreeMap<u64, oneshot::Receiver<Result<FrameworkId, Refusal>>>,
    pub(super) taken: Vec<(oneshot::Receiver<()>, Sending, bool)>,
    /// The change feed for watchers.
    pub(crate) feed: Arc<Feed>,
}

impl Running {
    fn new(
        master: Master,
        now: Time,
        sent: Arc<Mutex<Sent>>,
        reports: Arc<Mutex<Vec<ReplicaReport>>>,
        feed: Arc<Feed>,
    ) -> Self {
        Self {
            master,
            started: now,
            inbox: Vec::new(),
            ticks: 0,
            sent,
            reports,
            unsent: Vec::new(),
            has_unsent: false,
            blocked_until: now,
            wake_at: None,
            logged_role: (Role::Follower, 0),
            was_candidate: false,
            calls: BTreeMap::new(),
            subscribing: BTreeMap::new(),
            taken: Vec::new(),
            feed,
        }
    }

    /// The health that it reports to its peers.
    pub(super) fn health(&self) -> PeerHealth {
        self.sent.lock().health
    }
}

/// The loop's output for its peers.
#[derive(Debug)]
pub(super) struct Sent {
    disk: MemoryDisk,
    outgoing: Vec<(Outgoing, u64)>,
    pub(super) directory: BTreeMap<u64, String>,
    pub(super) health: PeerHealth,
}

#[derive(Debug)]
struct CapturingOutlet(Arc<Mutex<Sent>>);

impl Outlet for CapturingOutlet {
    fn send(&mut self, outgoing: Outgoing) {
        let mut sent = self.0.lock();
        let flushes = sent.disk.operations().1;
        sent.outgoing.push((outgoing, flushes));
    }

    fn health(&mut self, health: PeerHealth) {
        self.0.lock().health = health;
    }

    fn directory(&mut self, addresses: &BTreeMap<u64, String>) {
        self.0.lock().directory.clone_from(addresses);
    }
}

/// What a replica reports about its state machine.
#[derive(Debug)]
pub(crate) enum ReplicaReport {
    Applied(Box<AppliedCommand>),
    Digest { revision: u64, digest: u64 },
}

#[derive(Debug)]
struct Listener(Arc<Mutex<Vec<ReplicaReport>>>);

impl ApplyObserver for Listener {
    fn applied(&mut self, _state: &State, applied: &AppliedCommand) {
        self.0
            .lock()
            .push(ReplicaReport::Applied(Box::new(applied.clone())));
    }

    fn complete(&mut self, state: &State, revision: u64) {
        // A digest walks over the whole state: every eighth index is enough.
        if revision.is_multiple_of(8) {
            let digest = state.digest();
            self.0
                .lock()
                .push(ReplicaReport::Digest { revision, digest });
        }
    }

    fn restored(&mut self, state: &State, _revision: u64) {
        // A joining master starts with an empty state, unlike the initial members.
        if state.revision() > 0 {
            let (revision, digest) = (state.revision(), state.digest());
            self.0
                .lock()
                .push(ReplicaReport::Digest { revision, digest });
        }
    }
}

pub(crate) fn address(node: u64) -> String {
    format!("master-{node}:7443")
}

pub(crate) fn node_of(address: &str) -> Option<u64> {
    address
        .strip_prefix("master-")?
        .strip_suffix(":7443")?
        .parse()
        .ok()
}

impl World {
    /// Adds a master with an empty disk. Initial members know each other; later ones join.
    pub(crate) fn create_master(&mut self, node: u64, founders: Vec<u64>) {
        let mut rng = self.rng.fork(&format!("master {node}"));
        let level = if rng.chance(self.plan.old_release) {
            mete_state::PREVIOUS_LEVEL
        } else {
            mete_state::LEVEL
        };
        // A store without an id cannot be distinguished from its predecessor.
        let reused = self.variant == Some(Variant::NodeIdReused);
        let store_id = if reused { 0 } else { self.now() + 1 };
        let process = MasterProcess {
            store_id,
            disk: MemoryDisk::new(),
            faults: FaultPlan::default(),
            founders,
            generation: 0,
            running: None,
            retired: false,
            clock_offset: 0,
            flush: rng.between(100, 900),
            level,
        };
        if let Err(error) = MemoryStore::bootstrap_with_id(&process.disk, CLUSTER, node, store_id) {
            self.violated(
                "store",
                format!("cannot create the store of master {node}: {error}"),
            );
            return;
        }
        let process = process.with_variant(self.variant);
        self.masters.insert(node, process);
        self.queue.after(1, SimEvent::MasterStarts { node });
    }

    pub(crate) fn start_master(&mut self, node: u64) {
        let now = self.now();
        let variant = self.variant;
        let Some(process) = self.masters.get_mut(&node) else {
            return;
        };
        if process.running.is_some() || process.retired {
            return;
        }
        variant::use_release_level(variant, process.level);
        process.generation += 1;
        let generation = process.generation;
        let mut rng = self
            .rng
            .fork(&format!("life {generation} of master {node}"));
        let election = (rng.between(0, 1), self.plan.election_step);
        let config = settings(node, process, election);
        let opened = MemoryStore::open(&process.disk)
            .map_err(|error| (None, error.to_string()))
            .and_then(|store| {
                let store = disk::store(store, variant);
                let mint = Box::new(SeededIds::new(rng.next()));
                let opened = Master::open(&config, store, mint, address(node));
                opened.map_err(|error| (too_new(&error), error.to_string()))
            });
        let mut master = match opened {
            Ok(master) => master,
            Err((Some(level), _)) => {
                self.upgrade(node, level);
                self.queue
                    .after(100 * MILLISECOND, SimEvent::MasterStarts { node });
                return;
            }
            Err((None, error)) => {
                let detail = format!("master {node} cannot start on its own disk: {error}");
                self.violated("store", detail);
                return;
            }
        };
        let sent = Arc::new(Mutex::new(Sent {
            disk: process.disk.clone(),
            outgoing: Vec::new(),
            directory: BTreeMap::new(),
            health: PeerHealth::default(),
        }));
        let reports = Arc::new(Mutex::new(Vec::new()));
        master.connect(Box::new(CapturingOutlet(Arc::clone(&sent))));
        master.follow(Box::new(Listener(Arc::clone(&reports))));
        let (feed, follower) = Feed::new(Default::default());
        master.follow_with_log(Box::new(follower));
        process.running = Some(Running::new(master, now, sent, reports, feed));
        self.log(|| format!("master {node} starts, generation {generation}"));
        self.check_reports(node);
        let phase = rng.between(1, TICK);
        self.queue
            .after(phase, SimEvent::MasterTick { node, generation });
        self.queue
            .after(1, SimEvent::Handshake { node, generation });
    }

    /// Kills the process. Some of its unflushed writes may survive.
    pub(crate) fn crash_master(&mut self, node: u64) {
        let Some(process) = self.masters.get_mut(&node) else {
            return;
        };
        process.faults.fail_writes.clear();
        process.faults.fail_flushes.clear();
        process.faults.power_loss_at = None;
        process.disk.set_faults(process.faults.clone());
        let Some(dead) = process.running.take() else {
            return;
        };
        let generation = process.generation;
        let waiting = process.disk.unflushed();
        let surviving = self.rng.index(waiting + 1);
        let is_torn = process
            .disk
            .crash_torn(surviving, self.rng.index(MAX_TORN_BYTES));
        self.stats.torn += usize::from(is_torn);
        self.log(|| {
            let torn = if is_torn { ", plus one torn write" } else { "" };
            format!("master {node} dies; {surviving} of {waiting} unflushed writes survive{torn}")
        });
        // Masters that were sending it a snapshot see the connection break.
        for (_, sending, _) in dead.taken {
            self.report(sending, false);
        }
        let is_own = |stream: &Stream| {
            stream.master == node && stream.master_generation == generation && !stream.broken
        };
        let streams = self.streams.iter().filter(|(_, stream)| is_own(stream));
        let streams: Vec<u64> = streams.map(|(id, _)| *id).collect();
        for stream in streams {
            self.break_stream(stream);
        }
        self.refuse_connections(node, 600);
    }

    pub(crate) fn pause_master(&mut self, node: u64, until: Time) {
        if let Some(running) = self.running(node) {
            running.blocked_until = running.blocked_until.max(until);
            self.log(|| format!("master {node} pauses"));
        }
    }

    pub(crate) fn running(&mut self, node: u64) -> Option<&mut Running> {
        self.masters.get_mut(&node)?.running.as_mut()
    }

    pub(super) fn generation(&self, node: u64) -> Option<u64> {
        let process = self.masters.get(&node)?;
        process.running.as_ref().map(|_| process.generation)
    }

    pub(crate) fn is_current_master(&self, node: u64, generation: u64) -> bool {
        self.generation(node) == Some(generation)
    }

    pub(crate) fn master_tick(&mut self, node: u64, generation: u64) {
        if !self.is_current_master(node, generation) {
            return;
        }
        if let Some(running) = self.running(node) {
            running.ticks += 1;
        }
        self.queue
            .after(TICK, SimEvent::MasterTick { node, generation });
        self.poll_master(node);
    }

    pub(crate) fn master_wakes(&mut self, node: u64, generation: u64) {
        if !self.is_current_master(node, generation) {
            return;
        }
        if let Some(running) = self.running(node) {
            running.wake_at = None;
        }
        self.poll_master(node);
    }

    /// Delivers an event to a master's loop.
    pub(crate) fn deliver(&mut self, node: u64, event: Event) {
        if let Some(running) = self.running(node) {
            running.inbox.push(event);
            self.poll_master(node);
        }
    }

    /// Runs one loop iteration if the process has work and is neither flushing nor paused.
    fn poll_master(&mut self, node: u64) {
        let now = self.now();
        let Some(running) = self.running(node) else {
            return;
        };
        if now < running.blocked_until {
            let at = running.blocked_until;
            if running.wake_at.is_none_or(|scheduled| scheduled > at) {
                running.wake_at = Some(at);
                self.schedule_wake(node, at);
            }
            return;
        }
        if std::mem::take(&mut running.has_unsent) {
            let outputs = std::mem::take(&mut running.unsent);
            self.send_outputs(node, outputs);
        }
        let variant = self.variant;
        let Some(running) = self.running(node) else {
            return;
        };
        if running.inbox.is_empty() && running.ticks == 0 {
            return;
        }
        let ticks = std::mem::take(&mut running.ticks);
        let mut events = std::mem::take(&mut running.inbox);
        let iterations = match variant {
            Some(Variant::TickBurst) => ticks.max(1),
            // Several waiting ticks count as one.
            Some(_) | None => 1,
        };
        for _ in 0..iterations {
            let events = std::mem::take(&mut events);
            if !self.step(node, ticks > 0, events) {
                return;
            }
        }
    }

    fn schedule_wake(&mut self, node: u64, at: Time) {
        if let Some(generation) = self.generation(node) {
            self.queue
                .at(at, SimEvent::MasterWakes { node, generation });
        }
    }

    /// Calls the loop once. Returns false if the process crashed.
    fn step(&mut self, node: u64, tick: bool, events: Vec<Event>) -> bool {
        let now = self.now();
        let Some(process) = self.masters.get_mut(&node) else {
            return false;
        };
        variant::use_release_level(self.variant, process.level);
        let (flush, generation) = (process.flush, process.generation);
        let wall = START.0 + now / MILLISECOND;
        let wall = wall.saturating_add_signed(process.clock_offset);
        let before = process.disk.operations().1;
        let Some(running) = &mut process.running else {
            return false;
        };
        let input = LoopInput {
            now: Timestamp(wall),
            monotonic: Monotonic((now - running.started) / MILLISECOND),
            tick,
            events,
        };
        let result = running.master.step(input);
        let flushes = process.disk.operations().1 - before;
        let busy = flush * flushes;
        let outgoing = std::mem::take(&mut running.sent.lock().outgoing);
        running.blocked_until = running.blocked_until.max(now + busy);
        running.was_candidate |= running.master.replica().status().role == Role::Candidate;
        for (outgoing, flushed) in outgoing {
            let at = now + flush * flushed.saturating_sub(before);
            let event = SimEvent::PeerSend {
                from: node,
                generation,
                outgoing,
            };
            self.queue.at(at, event);
        }
        self.check_reports(node);
        let is_gone = self.masters.get(&node).is_some_and(|it| it.disk.is_gone());
        self.stats.power_cuts += usize::from(is_gone);
        match result {
            // A failed snapshot does not end the process, but a power cut does.
            Ok(_) if is_gone => {
                self.crash_master(node);
                let delay = self.rng.between(20, 2_000) * MILLISECOND;
                self.queue.after(delay, SimEvent::MasterStarts { node });
                return false;
            }
            Ok(outputs) => self.outputs(node, outputs, now + busy),
            Err(fault) => {
                self.log(|| format!("master {node} ends: {fault}"));
                self.crash_master(node);
                if let Fault::TooNew(found) = &fault {
                    self.upgrade(node, found.level);
                }
                let delay = self.rng.between(20, 2_000) * MILLISECOND;
                self.queue.after(delay, SimEvent::MasterStarts { node });
                return false;
            }
        }
        true
    }

    fn outputs(&mut self, node: u64, outputs: Vec<Output>, at: Time) {
        if at <= self.now() {
            self.send_outputs(node, outputs);
            return;
        }
        if let Some(running) = self.running(node) {
            running.unsent.extend(outputs);
            running.has_unsent = true;
            running.wake_at = Some(at);
            self.schedule_wake(node, at);
        }
    }

    /// Sends an iteration's answers, and the messages in the streams' outboxes.
    fn send_outputs(&mut self, node: u64, outputs: Vec<Output>) {
        let mut answered = false;
        let mut removed = None;
        for output in outputs {
            match output {
                Output::Reply { to, answer } => {
                    answered = true;
                    let _gone = to.send(answer);
                }
                Output::Subscribed { to, answer } => {
                    answered = true;
                    let _gone = to.send(answer);
                }
                Output::SnapshotTaken { to } => {
                    let _gone = to.send(());
                }
                Output::Removed { by } => removed = Some(by),
                Output::Stopped => {}
            }
        }
        if answered {
            self.send_answers(node);
        }
        self.report_taken(node);
        self.drain_outboxes(node);
        if let Some(by) = removed {
            self.log(|| format!("master {node} exits: {by:?} reports that it was removed"));
            self.crash_master(node);
            self.retire(node);
        }
    }

    /// Upgrades a master that is too old for its cluster to a release with this level.
    fn upgrade(&mut self, node: u64, level: u32) {
        if let Some(process) = self.masters.get_mut(&node) {
            process.level = process.level.max(level);
            self.log(|| format!("master {node} is upgraded to feature level {level}"));
        }
    }

    pub(crate) fn retire(&mut self, node: u64) {
        if let Some(process) = self.masters.get_mut(&node) {
            process.retired = true;
        }
    }

    fn send_answers(&mut self, node: u64) {
        let variant = self.variant;
        let Some(running) = self.running(node) else {
            return;
        };
        let mut applied = Vec::new();
        running.calls.retain(|call, (from, answer)| {
            let Ok(answer) = answer.try_recv() else {
                return true;
            };
            applied.push((*call, *from, answer));
            false
        });
        for (call, from, answer) in applied {
            if variant == Some(Variant::StaleReads) && is_read(&answer) {
                continue;
            }
            let answer = answer.map(|reply| self.fill(node, from, reply));
            self.send_answer(node, from, call, answer);
        }
    }

    pub(crate) fn send_answer(
        &mut self,
        node: u64,
        to: Endpoint,
        call: u64,
        answer: Result<Answer, Refusal>,
    ) {
        let now = self.now();
        for arrival in self.network.arrivals(Endpoint::Master(node), to, now) {
            let answer = Box::new(answer.clone());
            let arrives = SimEvent::Answer { to, call, answer };
            self.queue.at(arrival, arrives);
        }
    }

    /// Passes a replica's reports to the checkers.
    fn check_reports(&mut self, node: u64) {
        let Some(running) = self.running(node) else {
            return;
        };
        let reports = std::mem::take(&mut *running.reports.lock());
        let status = running.master.replica().status();
        let (role, term) = (status.role, status.term);
        let has_changed = std::mem::replace(&mut running.logged_role, (role, term)) != (role, term);
        if has_changed {
            self.log(|| format!("master {node} is {role:?} in term {term}"));
        }
        let mut found = Vec::new();
        for report in reports {
            if let ReplicaReport::Applied(applied) = &report
                && let Some(client) =
                    expiry::expired(applied).and_then(|expired| self.connected(expired))
            {
                found.push(format!(
                    "index {} expires the framework of client {client}, which is connected",
                    applied.revision
                ));
            }
            if let ReplicaReport::Applied(applied) = &report {
                for (framework, run) in tickets::evicted(applied) {
                    self.checkers.status.kill_requested(framework, &run);
                }
            }
            found.extend(self.checkers.history.record(node, report));
        }
        if status.role == Role::Leader {
            found.extend(self.checkers.history.leads(node, status.term));
        }
        for detail in found {
            self.violated("history", detail);
        }
    }

    /// A process of this framework and incarnation that has a working stream to the leader.
    fn connected(&self, (framework, incarnation): (FrameworkId, u64)) -> Option<usize> {
        let leader = self.leader()?;
        let is_connected = |client: &Client| {
            let stream = client.stream.and_then(|id| self.streams.get(&id));
            let to_leader = |stream: &Stream| {
                !stream.broken
                    && stream.master == leader
                    && self.is_current_master(leader, stream.master_generation)
            };
            client.alive
                && client.ready
                && client.id == Some(framework)
                && client.incarnation == incarnation
                && stream.is_some_and(to_leader)
        };
        self.clients.iter().position(is_connected)
    }

    pub(crate) fn wait_for_answer(
        &mut self,
        node: u64,
        call: u64,
        from: Endpoint,
        answer: oneshot::Receiver<Result<Reply, Refusal>>,
    ) {
        if let Some(running) = self.running(node) {
            running.calls.insert(call, (from, answer));
        }
    }
}

fn is_read(answer: &Result<Reply, Refusal>) -> bool {
    matches!(answer, Ok(Reply::ReadAt { .. }))
}

/// The cluster's level, if the error says that this release is too old for it.
fn too_new(error: &replica::OpenError) -> Option<u32> {
    if let replica::OpenError::TooNew(found) = error {
        return Some(found.level);
    }
    None
}

/// Makes all writes durable, for the variant with fake flushes.
pub(crate) fn sync(disk: &MemoryDisk, faults: &FaultPlan) {
    let waiting = disk.unflushed();
    // A crash that keeps everything is a flush.
    disk.crash(waiting);
    disk.set_faults(faults.clone());
}
