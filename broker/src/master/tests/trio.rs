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

/// Behind version and cluster each frame names its kind; this one makes its receiver stand at once.
const STAND_NOW: (usize, [u8; 2]) = (17, [8, 14]);

type Answer = oneshot::Receiver<Result<Reply, Refusal>>;

/// What one master gave for the others since it was looked at.
#[derive(Default)]
struct Sent {
    frames: BTreeMap<u64, Vec<Vec<u8>>>,
    health: Option<PeerHealth>,
}

struct Way(Arc<Mutex<Sent>>);

impl Outlet for Way {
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

struct One {
    master: Master,
    disk: MemoryDisk,
    sent: Arc<Mutex<Sent>>,
    arrived: Vec<Event>,
}

/// See the module.
pub(super) struct Trio {
    masters: BTreeMap<u64, One>,
    milliseconds: u64,
    roles: u32,
    /// Nothing comes from them or to them.
    cut_off: BTreeSet<u64>,
    /// Whoever is to take over is never told.
    refuses_transfers: bool,
}

impl Trio {
    /// Three that have a leader.
    pub(super) fn new() -> Self {
        Self::with(|_| {})
    }

    /// The same with other settings.
    pub(super) fn with(tune: fn(&mut Config)) -> Self {
        let masters = NODES.map(|node| {
            let others = NODES.into_iter().filter(|other| *other != node);
            let hellos = others.map(|other| Event::Peer(PeerEvent::Hello(facts(other))));
            let mut one = start(node, tune);
            one.arrived = hellos.collect();
            (node, one)
        });
        let mut trio = Self {
            masters: BTreeMap::from(masters),
            milliseconds: 0,
            roles: 0,
            cut_off: BTreeSet::new(),
            refuses_transfers: false,
        };
        trio.until("one leads", |trio| trio.leader().is_some());
        trio
    }

    pub(super) fn master(&self, node: u64) -> &Master {
        &self.masters[&node].master
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let mut masters = self.masters.iter();
        let leads = masters.find(|(_, one)| one.master.leader().is_some());
        leads.map(|(node, _)| *node)
    }

    /// Its flushes take so long from now on.
    pub(super) fn set_flush_time(&mut self, node: u64, milliseconds: u64) {
        self.masters[&node].disk.set_faults(FaultPlan {
            flush_time: Duration::from_millis(milliseconds),
            ..FaultPlan::default()
        });
    }

    /// This one is gone, as far as the others can tell.
    pub(super) fn cut_off(&mut self, node: u64) {
        self.cut_off.insert(node);
    }

    /// All reach each other again.
    pub(super) fn join_all(&mut self) {
        self.cut_off.clear();
    }

    /// From now on no hand-over comes off.
    pub(super) fn refuse_transfers(&mut self) {
        self.refuses_transfers = true;
    }

    /// It asks the others for their votes.
    pub(super) fn stands(&self, node: u64) -> bool {
        self.master(node).replica().standing().role == replica::Role::Candidate
    }

    /// That comes to this one.
    pub(super) fn comes(&mut self, to: u64, event: Event) {
        self.masters.get_mut(&to).unwrap().arrived.push(event);
    }

    /// This one has said that of itself.
    pub(super) fn says(&mut self, from: u64, health: PeerHealth) {
        self.tell_others(from, || PeerEvent::Health { from, health });
    }

    /// This one has connected anew.
    pub(super) fn says_hello(&mut self, from: u64) {
        self.tell_others(from, || PeerEvent::Hello(facts(from)));
    }

    fn tell_others(&mut self, from: u64, event: impl Fn() -> PeerEvent) {
        for (_, one) in self.masters.iter_mut().filter(|(node, _)| **node != from) {
            one.arrived.push(Event::Peer(event()));
        }
    }

    /// A command is applied on this one alone, as a defect would do it.
    pub(super) fn meddle(&mut self, node: u64) {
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

    /// A record of this one alone breaks a rule, as a defect of its memory would do it.
    pub(super) fn break_rules(&mut self, node: u64) {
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

    /// One tick of every master.
    pub(super) fn turn(&mut self) {
        self.milliseconds += 20;
        let mut arriving: Vec<(u64, u64, Event)> = Vec::new();
        for (node, one) in &mut self.masters {
            let turn = LoopInput {
                now: Timestamp(1_700_000_000_000 + self.milliseconds),
                monotonic: Monotonic(self.milliseconds),
                tick: true,
                events: std::mem::take(&mut one.arrived),
            };
            for output in one.master.step(turn).unwrap() {
                match output {
                    Output::Reply { to, answer } => drop(to.send(answer)),
                    Output::Subscribed { to, answer } => drop(to.send(answer)),
                    Output::SnapshotTaken { .. } | Output::Removed { .. } | Output::Stopped => {}
                }
            }
            let from = *node;
            let sent = std::mem::take(&mut *one.sent.lock());
            for (to, mut frames) in sent.frames {
                let (at, kind) = STAND_NOW;
                frames.retain(|frame| !self.refuses_transfers || !frame[at..].starts_with(&kind));
                arriving.push((from, to, Event::Peer(PeerEvent::Frames { from, frames })));
            }
            for to in NODES.into_iter().filter(|to| *to != from) {
                let told = sent.health.map(|health| PeerEvent::Health { from, health });
                arriving.extend(told.map(|told| (from, to, Event::Peer(told))));
            }
        }
        arriving.retain(|(from, to, _)| ![from, to].iter().any(|node| self.cut_off.contains(node)));
        for (_, to, event) in arriving {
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

    /// Has a new role written ten times a second; gives how many of a hundred were.
    pub(super) fn written_of_a_hundred(&mut self) -> usize {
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

    /// Has a new role written, if there is a leader to ask.
    pub(super) fn write(&mut self) -> Option<Answer> {
        self.roles += 1;
        let command = set_role(&format!("r{}", self.roles % 100), Some(1 + self.roles));
        self.ask(Request::operator(command))
    }

    fn ask(&mut self, request: Request) -> Option<Answer> {
        let (reply, answer) = oneshot::channel();
        let one = self.masters.get_mut(&self.leader()?)?;
        one.arrived.push(Event::Call { request, reply });
        Some(answer)
    }

    /// Lets time pass until that is so, a minute at the most.
    pub(super) fn until(&mut self, what: &str, mut is_so: impl FnMut(&Self) -> bool) {
        for _ in 0..3_000 {
            if is_so(self) {
                return;
            }
            self.turn();
        }
        panic!("it did not come to this: {what}");
    }

    /// Makes this one lead.
    pub(super) fn make_leader(&mut self, to: u64) {
        for _ in 0..100 {
            if self.leader() == Some(to) {
                return;
            }
            let answer = self.ask(Request::TransferLeadership {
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

fn facts(node: u64) -> PeerIdentity {
    PeerIdentity {
        node,
        address: address(node),
        version: String::new(),
        level: mete_state::LEVEL,
        birth: 0,
    }
}

fn start(node: u64, tune: fn(&mut Config)) -> One {
    let disk = MemoryDisk::new();
    let store = MemoryStore::found(&disk, [7; 16], node).unwrap();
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
    master.connect(Box::new(Way(Arc::clone(&sent))));
    One {
        master,
        disk,
        sent,
        arrived: Vec::new(),
    }
}
