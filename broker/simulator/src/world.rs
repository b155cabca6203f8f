//! The state of a simulation and its event loop.
//!
//! A single thread dispatches each [`SimEvent`] to the module that owns it (`masters`, `agents`,
//! `clients`, `operator`, `faults`), which may schedule further events. The checkers only observe.

mod agents;
mod checker;
mod clients;
mod faults;
mod masters;
mod operator;
mod peers;
mod reader;
mod settings;
mod streams;
mod workload;

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_broker::config::{FlapPolicy, Timing};
use mete_broker::replica::Outgoing;
use mete_broker::request::{Refusal, Reply, Request};
use mete_model::{FrameworkId, Span, Timestamp};
use parking_lot::Mutex;

use crate::event_queue::{EventQueue, MILLISECOND, SECOND, Time};
use crate::network::{Endpoint, Network, Stream};
use crate::plan::Plan;
use crate::random::{Digest, Rng};
use crate::variant::Variant;
use crate::world::agents::{AgentInput, AgentProcess, HostStep};
use crate::world::checker::Checkers;
use crate::world::clients::Client;
use crate::world::faults::Fault;
use crate::world::masters::MasterProcess;
use crate::world::operator::Operator;
use crate::world::peers::Sending;
use crate::world::reader::Reader;
use crate::world::streams::{Down, Up};
use crate::{Options, Stats, Violation};

/// The wall clock at the start: 2026-01-01.
pub(crate) const START: Timestamp = Timestamp(1_767_225_600_000);

/// The simulated cluster's id.
pub(crate) const CLUSTER: [u8; 16] = *b"a simulated one!";

/// Shorter than the defaults but in the same proportions, so that a minute covers many timeouts.
pub(crate) fn timing() -> Timing {
    Timing {
        offer_lifetime: Span::seconds(3),
        heartbeat: Span::seconds(1),
        beacon: Span::seconds(1),
        silence: Span::seconds(5),
        full_round: Span(500),
        // Agents are lost here all the time, and must be given work as soon as the faults are over.
        flaps: FlapPolicy {
            losses: 0,
            ..FlapPolicy::default()
        },
        ..Timing::default()
    }
}

/// A simulation event.
#[derive(Debug)]
pub(crate) enum SimEvent {
    /// A tick of a master's process is due.
    MasterTick { node: u64, generation: u64 },
    /// A busy or paused master resumes.
    MasterWakes { node: u64, generation: u64 },
    /// A master starts on its existing disk.
    MasterStarts { node: u64 },
    /// A master sends a message or snapshot.
    PeerSend {
        from: u64,
        generation: u64,
        outgoing: Outgoing,
    },
    /// A frame arrives.
    Frame { from: u64, to: u64, bytes: Vec<u8> },
    /// The content of a snapshot has arrived, or the connection broke.
    TransferEnds(Box<crate::world::peers::Transfer>),
    /// The sender learns how the transfer ended.
    TransferReported { sending: Sending, finished: bool },
    /// A master sends its handshake to the others.
    Handshake { node: u64, generation: u64 },
    /// A stream message arrives at a master.
    Up { stream: u64, payload: Up },
    /// A stream message arrives at a client.
    Down { stream: u64, payload: Down },
    /// The client detects a broken stream.
    ClientNotices { stream: u64 },
    /// The master detects a broken stream.
    MasterNotices { stream: u64 },
    /// A call arrives.
    Call {
        from: Endpoint,
        call: u64,
        to: u64,
        request: Box<Request>,
    },
    /// Its answer arrives.
    Answer {
        to: Endpoint,
        call: u64,
        answer: Box<Result<Answer, Refusal>>,
    },
    /// An agent's loop ticks.
    AgentTick { agent: usize, generation: u64 },
    /// A paused agent resumes.
    AgentWakes { agent: usize, generation: u64 },
    /// An agent process starts.
    AgentStarts { agent: usize },
    /// A run starts or ends on a machine.
    Host {
        agent: usize,
        boot: u64,
        step: HostStep,
    },
    /// A delayed input reaches an agent's loop.
    AgentInput {
        agent: usize,
        generation: u64,
        input: AgentInput,
    },
    /// A framework process takes its next step.
    ClientTick { client: usize },
    /// The operator takes its next step.
    OperatorTick,
    /// A scheduled step of a fault.
    Fault(Fault),
    /// The next fault is chosen.
    ChooseFault,
    /// The periodic checks run.
    Check,
}

/// A call's result as its caller sees it.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    /// For a read: the value and revision of each of [`crate::world::clients::KEYS`].
    pub(crate) values: Vec<Option<(u64, u64)>>,
}

/// The event trace, if enabled.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trace(Option<Arc<Mutex<Vec<String>>>>);

impl Trace {
    pub(crate) fn new(enabled: bool) -> Self {
        Self(enabled.then(Arc::default))
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let lines = self.0.as_ref();
        lines.map_or_else(Vec::new, |lines| lines.lock().clone())
    }

    pub(crate) fn log(&self, now: Time, line: impl FnOnce() -> String) {
        if let Some(lines) = &self.0 {
            let line = format!("{:>10} {}", millis(now), line());
            lines.lock().push(line);
        }
    }
}

fn millis(time: Time) -> String {
    format!("{}.{:03}", time / MILLISECOND, time % MILLISECOND)
}

/// One simulated cluster with its clients, network and checkers.
pub(crate) struct World {
    pub(crate) queue: EventQueue<SimEvent>,
    pub(crate) rng: Rng,
    pub(crate) plan: Plan,
    pub(crate) variant: Option<Variant>,
    pub(crate) network: Network,
    pub(crate) masters: BTreeMap<u64, MasterProcess>,
    pub(crate) agents: Vec<AgentProcess>,
    pub(crate) clients: Vec<Client>,
    pub(crate) operator: Operator,
    pub(crate) reader: Reader,
    /// Frameworks whose stores were used, in the order in which they first were.
    pub(crate) stores: Vec<FrameworkId>,
    pub(crate) streams: BTreeMap<u64, Stream>,
    pub(crate) last_stream: u64,
    pub(crate) last_call: u64,
    pub(crate) checkers: Checkers,
    pub(crate) trace: Trace,
    pub(crate) digest: Digest,
    /// Fault injection has ended.
    pub(crate) faults_ended: bool,
    pub(crate) events_processed: u64,
    /// The counts that no checker tracks.
    pub(crate) stats: Stats,
}

impl World {
    pub(crate) fn new(seed: u64, options: &Options, trace: Trace) -> Self {
        let rng = Rng::new(seed);
        let plan = Plan::new(&mut rng.fork("plan"));
        let mut world = Self {
            queue: EventQueue::new(),
            network: Network::new(rng.fork("network")),
            operator: Operator::new(rng.fork("operator")),
            reader: Reader::new(rng.fork("reader")),
            plan,
            variant: options.variant,
            masters: BTreeMap::new(),
            agents: Vec::new(),
            clients: Vec::new(),
            stores: Vec::new(),
            streams: BTreeMap::new(),
            last_stream: 0,
            last_call: 0,
            checkers: Checkers::default(),
            trace,
            digest: Digest::default(),
            faults_ended: false,
            events_processed: 0,
            stats: Stats::default(),
            rng,
        };
        world.populate();
        world
    }

    fn populate(&mut self) {
        let founders: Vec<u64> = (1..=self.plan.masters).collect();
        for node in &founders {
            self.create_master(*node, founders.clone());
        }
        for agent in 0..self.plan.agents {
            self.add_agent(agent);
        }
        for framework in 0..self.plan.frameworks {
            self.start_client(framework);
        }
        self.queue.after(50 * MILLISECOND, SimEvent::OperatorTick);
        self.queue.after(2 * SECOND, SimEvent::ChooseFault);
        self.queue.after(300 * MILLISECOND, SimEvent::Check);
        if let Some((from, duration)) = self.plan.outage {
            let event = SimEvent::Fault(Fault::DisconnectFrameworks { duration });
            self.queue.after(from, event);
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.queue.now()
    }

    /// The clock that agents and tasks see.
    pub(crate) fn wall(&self) -> Timestamp {
        START.after(Span(self.now() / MILLISECOND))
    }

    pub(crate) fn log(&self, line: impl FnOnce() -> String) {
        self.trace.log(self.now(), line);
    }

    pub(crate) fn violated(&mut self, checker: &'static str, detail: String) {
        self.log(|| format!("VIOLATION {checker}: {detail}"));
        self.checkers.violations.push(Violation { checker, detail });
    }

    /// Processes events until `end` or the first violation.
    pub(crate) fn run_until(&mut self, end: Time) {
        while self.checkers.violations.is_empty() {
            let Some(event) = self.queue.pop() else {
                return;
            };
            if self.now() > end {
                // Requeue it for the next call.
                self.queue.at(self.now(), event);
                return;
            }
            self.events_processed += 1;
            self.digest.add(self.now());
            self.dispatch(event);
        }
    }

    fn dispatch(&mut self, event: SimEvent) {
        match event {
            SimEvent::MasterTick { node, generation } => self.master_tick(node, generation),
            SimEvent::MasterWakes { node, generation } => self.master_wakes(node, generation),
            SimEvent::MasterStarts { node } => self.start_master(node),
            SimEvent::PeerSend {
                from,
                generation,
                outgoing,
            } => self.peer_send(from, generation, outgoing),
            SimEvent::Frame { from, to, bytes } => self.frame(from, to, bytes),
            SimEvent::TransferEnds(transfer) => self.transfer_ends(*transfer),
            SimEvent::TransferReported { sending, finished } => {
                self.transfer_reported(sending, finished);
            }
            SimEvent::Handshake { node, generation } => self.handshake(node, generation),
            SimEvent::Up { stream, payload } => self.up(stream, payload),
            SimEvent::Down { stream, payload } => self.down(stream, payload),
            SimEvent::ClientNotices { stream } => self.client_notices(stream),
            SimEvent::MasterNotices { stream } => self.master_notices(stream),
            SimEvent::Call {
                from,
                call,
                to,
                request,
            } => self.call_arrives(from, call, to, *request),
            SimEvent::Answer { to, call, answer } => self.answer_arrives(to, call, *answer),
            SimEvent::AgentTick { agent, generation } => self.agent_tick(agent, generation),
            SimEvent::AgentWakes { agent, generation } => self.agent_wakes(agent, generation),
            SimEvent::AgentStarts { agent } => self.start_agent(agent),
            SimEvent::Host { agent, boot, step } => self.host_step(agent, boot, step),
            SimEvent::AgentInput {
                agent,
                generation,
                input,
            } => self.deliver_to_agent(agent, generation, input),
            SimEvent::ClientTick { client } => self.client_tick(client),
            SimEvent::OperatorTick => self.operator_tick(),
            SimEvent::Fault(fault) => self.apply_fault(fault),
            SimEvent::ChooseFault => self.choose_fault(),
            SimEvent::Check => {
                self.check_invariants();
                self.poll_reader();
                self.queue.after(300 * MILLISECOND, SimEvent::Check);
            }
        }
    }

    fn answer_arrives(&mut self, to: Endpoint, call: u64, answer: Result<Answer, Refusal>) {
        match to {
            Endpoint::Client(client) => self.client_answered(client, call, answer),
            Endpoint::Operator => self.operator_answered(call, answer),
            Endpoint::Master(_) | Endpoint::Agent(_) => {}
        }
    }

    /// Sends a call. The answer arrives as a [`SimEvent::Answer`], unless it is lost.
    pub(crate) fn send_call(&mut self, from: Endpoint, to: u64, request: Request) -> u64 {
        self.last_call += 1;
        let call = self.last_call;
        let (endpoint, now) = (Endpoint::Master(to), self.now());
        for arrival in self.network.arrivals(from, endpoint, now) {
            let request = Box::new(request.clone());
            let arrives = SimEvent::Call {
                from,
                call,
                to,
                request,
            };
            self.queue.at(arrival, arrives);
        }
        call
    }

    /// The masters that a client may try: all that are not retired.
    pub(crate) fn known_masters(&self) -> Vec<u64> {
        let known = self.masters.iter().filter(|(_, master)| !master.retired);
        known.map(|(node, _)| *node).collect()
    }

    /// The ready leader with the highest term.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leading = self.masters.iter().filter_map(|(node, process)| {
            let status = process.running.as_ref()?.master.replica().status();
            status.ready.then_some((status.term, *node))
        });
        leading.max().map(|(_, node)| node)
    }

    /// The name that a framework subscribes under.
    pub(crate) fn framework_name(framework: usize) -> String {
        format!("framework-{framework}")
    }
}
