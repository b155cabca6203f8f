//! A three-master test cluster. Each message arrives in the recipient's next iteration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mete_model::{Code, Timestamp};
use mete_state::{Command, Part, Stamped, State};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::world::{role, set_role};
use crate::config::{Config, Storage};
use crate::event::{Event, LoopInput, Monotonic, PeerEvent, PeerHealth, PeerIdentity};
use crate::ids::SeededIds;
use crate::master::Master;
use crate::output::{Outlet, Output};
use crate::replica::{self, Encoding, Outgoing};
use crate::request::{Refusal, Reply, Request};
use crate::store::{FaultPlan, MemoryDisk, MemoryStore};

pub(super) const NODES: [u64; 3] = [1, 2, 3];

/// The type of Raft's `MsgTimeoutNow`, which follows the version and the cluster id in a frame.
const TIMEOUT_NOW: (usize, [u8; 2]) = (17, [8, 14]);

type Answer = oneshot::Receiver<Result<Reply, Refusal>>;

/// A master's outgoing messages since they were last collected.
#[derive(Default)]
struct Sent {
    frames: BTreeMap<u64, Vec<Vec<u8>>>,
    health: Option<PeerHealth>,
}

struct TestOutlet(Arc<Mutex<Sent>>);

impl Outlet for TestOutlet {
    fn send(&mut self, outgoing: Outgoing) {
        if let Outgoing::Message { to, bytes } = outgoing {
            self.0.lock().frames.entry(to).or_default().push(bytes);
        }
    }

    fn directory(&mut self, _addresses: &BTreeMap<u64, String>) {}

    fn health(&mut self, health: PeerHealth) {
        self.0.lock().health = Some(health);
    }
}

struct Node {
    master: Master,
    disk: MemoryDisk,
    sent: Arc<Mutex<Sent>>,
    arrived: Vec<Event>,
}

/// Three masters and their network.
pub(super) struct Trio {
    masters: BTreeMap<u64, Node>,
    milliseconds: u64,
    roles: u32,
    /// Masters that neither send nor receive.
    cut_off: BTreeSet<u64>,
    /// Drops `MsgTimeoutNow`, so that leadership transfers fail.
    refuses_transfers: bool,
    /// How far each master's wall clock is ahead.
    pub(super) clock_offsets: BTreeMap<u64, u64>,
}

impl Trio {
    /// Starts three masters and elects a leader.
    pub(super) fn new() -> Self {
        Self::with(|_| {})
    }

    /// Like [`Self::new`], with other settings.
    pub(super) fn with(tune: fn(&mut Config)) -> Self {
        let masters = NODES.map(|node| {
            let others = NODES.into_iter().filter(|other| *other != node);
            let hellos = others.map(|other| Event::Peer(PeerEvent::Hello(identity(other))));
            let mut member = start(node, tune);
            member.arrived = hellos.collect();
            (node, member)
        });
        let mut trio = Self {
            masters: BTreeMap::from(masters),
            milliseconds: 0,
            roles: 0,
            cut_off: BTreeSet::new(),
            refuses_transfers: false,
            clock_offsets: BTreeMap::new(),
        };
        trio.until("one leads", |trio| trio.leader().is_some());
        trio
    }

    pub(super) fn master(&self, node: u64) -> &Master {
        &self.masters[&node].master
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let mut masters = self.masters.iter();
        let leader = masters.find(|(_, member)| member.master.leader().is_some());
        leader.map(|(node, _)| *node)
    }

    /// Sets the duration of a master's flushes.
    pub(super) fn set_flush_time(&mut self, node: u64, milliseconds: u64) {
        self.masters[&node].disk.set_faults(FaultPlan {
            flush_time: Duration::from_millis(milliseconds),
            ..FaultPlan::default()
        });
    }

    /// Isolates a master.
    pub(super) fn cut_off(&mut self, node: u64) {
        self.cut_off.insert(node);
    }

    /// Heals all partitions.
    pub(super) fn join_all(&mut self) {
        self.cut_off.clear();
    }

    /// Makes all further leadership transfers fail.
    pub(super) fn refuse_transfers(&mut self) {
        self.refuses_transfers = true;
    }

    /// Whether this master is campaigning.
    pub(super) fn is_campaigning(&self, node: u64) -> bool {
        self.master(node).replica().status().role == replica::Role::Candidate
    }

    /// Delivers an event to a master.
    pub(super) fn deliver(&mut self, to: u64, event: Event) {
        self.masters.get_mut(&to).unwrap().arrived.push(event);
    }

    /// Sends a master's health report to the others.
    pub(super) fn report_health(&mut self, from: u64, health: PeerHealth) {
        self.broadcast(from, || PeerEvent::Health { from, health });
    }

    /// Sends a master's hello to the others.
    pub(super) fn send_hello(&mut self, from: u64) {
        self.broadcast(from, || PeerEvent::Hello(identity(from)));
    }

    fn broadcast(&mut self, from: u64, event: impl Fn() -> PeerEvent) {
        for (_, member) in self.masters.iter_mut().filter(|(node, _)| **node != from) {
            member.arrived.push(Event::Peer(event()));
        }
    }

    /// Applies a command on one master only, so that it diverges.
    pub(super) fn diverge(&mut self, node: u64) {
        let state = self.master(node).shared_state();
        let mut state = state.write();
        let (revision, at) = (state.revision(), state.clock());
        let command = Command::SetRole {
            path: role("nowhere-else"),
            weight_milli: None,
            actor: String::new(),
        };
        state.apply(revision, &Stamped { at, command }).unwrap();
    }

    /// Corrupts a record on one master only, so that it violates an invariant.
    pub(super) fn violate_invariant(&mut self, node: u64) {
        let state = self.master(node).shared_state();
        let mut state = state.write();
        let parts = state.to_parts().map(|mut part| {
            if let Part::Master(master) = &mut part {
                master.replaces = 99;
            }
            part
        });
        *state = State::from_parts(parts.collect::<Vec<_>>()).unwrap();
    }

    pub(super) fn master_mut(&mut self, node: u64) -> &mut Master {
        &mut self.masters.get_mut(&node).unwrap().master
    }

    /// One tick of every master.
    pub(super) fn turn(&mut self) {
        self.milliseconds += 20;
        let mut in_flight: Vec<(u64, u64, Event)> = Vec::new();
        for (node, member) in &mut self.masters {
            let offset = self.clock_offsets.get(node).unwrap_or(&0);
            let turn = LoopInput {
                now: Timestamp(1_700_000_000_000 + offset + self.milliseconds),
                monotonic: Monotonic(self.milliseconds),
                tick: true,
                events: std::mem::take(&mut member.arrived),
            };
            for output in member.master.step(turn).unwrap() {
                match output {
                    Output::Reply { to, answer } => drop(to.send(answer)),
                    Output::Subscribed { to, answer } => drop(to.send(answer)),
                    Output::SnapshotTaken { .. } | Output::Removed { .. } | Output::Stopped => {}
                }
            }
            let from = *node;
            let sent = std::mem::take(&mut *member.sent.lock());
            for (to, mut frames) in sent.frames {
                let (at, kind) = TIMEOUT_NOW;
                frames.retain(|frame| !self.refuses_transfers || !frame[at..].starts_with(&kind));
                in_flight.push((from, to, Event::Peer(PeerEvent::Frames { from, frames })));
            }
            for to in NODES.into_iter().filter(|to| *to != from) {
                let health_event = sent.health.map(|health| PeerEvent::Health { from, health });
                in_flight
                    .extend(health_event.map(|health_event| (from, to, Event::Peer(health_event))));
            }
        }
        in_flight
            .retain(|(from, to, _)| ![from, to].iter().any(|node| self.cut_off.contains(node)));
        for (_, to, event) in in_flight {
            self.masters.get_mut(&to).unwrap().arrived.push(event);
        }
    }

    /// Lets time pass while a role is written ten times a second.
    pub(super) fn write_for(&mut self, milliseconds: u64) {
        let end = self.milliseconds + milliseconds;
        while self.milliseconds < end {
            self.write();
            for _ in 0..5 {
                self.turn();
            }
        }
    }

    /// Creates a hundred roles, ten per second, and returns how many succeeded.
    pub(super) fn write_success_percent(&mut self) -> usize {
        let mut answers = Vec::new();
        for _ in 0..100 {
            answers.extend(self.write());
            for _ in 0..5 {
                self.turn();
            }
        }
        let is_written = |answer: &mut Answer| matches!(answer.try_recv(), Ok(Ok(_)));
        answers
            .iter_mut()
            .map(is_written)
            .filter(|written| *written)
            .count()
    }

    /// Creates a role, if there is a leader.
    pub(super) fn write(&mut self) -> Option<Answer> {
        self.roles += 1;
        let command = set_role(&format!("r{}", self.roles % 100), Some(1 + self.roles));
        self.send_call(Request::operator(command))
    }

    pub(super) fn send_call(&mut self, request: Request) -> Option<Answer> {
        let (reply, answer) = oneshot::channel();
        let member = self.masters.get_mut(&self.leader()?)?;
        member.arrived.push(Event::Call { request, reply });
        Some(answer)
    }

    /// Advances time until the condition holds, for at most a minute.
    pub(super) fn until(&mut self, description: &str, mut condition: impl FnMut(&Self) -> bool) {
        for _ in 0..3_000 {
            if condition(self) {
                return;
            }
            self.turn();
        }
        panic!("it did not come to this: {description}");
    }

    /// Makes this master the leader.
    pub(super) fn make_leader(&mut self, to: u64) {
        for _ in 0..100 {
            if self.leader() == Some(to) {
                return;
            }
            let answer = self.send_call(Request::TransferLeadership {
                to: Some(to),
                dry_run: false,
            });
            for _ in 0..50 {
                self.turn();
            }
            let answer = answer.and_then(|mut answer| answer.try_recv().ok());
            if let Some(Err(refusal)) = answer {
                assert_eq!(refusal.code(), Code::Busy, "{refusal:?}");
            }
        }
        panic!("master {to} does not lead");
    }
}

fn address(node: u64) -> String {
    format!("m{node}:1")
}

fn identity(node: u64) -> PeerIdentity {
    PeerIdentity {
        node,
        address: address(node),
        version: String::new(),
        level: mete_state::LEVEL,
        store_id: 0,
    }
}

fn start(node: u64, tune: fn(&mut Config)) -> Node {
    let disk = MemoryDisk::new();
    let store = MemoryStore::bootstrap(&disk, [7; 16], node).unwrap();
    let mut config = Config {
        node,
        founders: NODES.to_vec(),
        masters: NODES.map(|node| (node, address(node))).into(),
        replica: replica::Config {
            encoding: Encoding::Inline,
            ..replica::Config::shipped(NODES.to_vec())
        },
        ..Config::single(Storage::Memory)
    };
    tune(&mut config);
    let mint = Box::new(SeededIds::new(node));
    let mut master = Master::open(&config, Box::new(store), mint, address(node)).unwrap();
    let sent = Arc::new(Mutex::new(Sent::default()));
    master.connect(Box::new(TestOutlet(Arc::clone(&sent))));
    Node {
        master,
        disk,
        sent,
        arrived: Vec::new(),
    }
}
