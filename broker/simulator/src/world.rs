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

/// What the wall clock shows when a world begins: 2026-01-01.
pub(crate) const START: Timestamp = Timestamp(1_767_225_600_000);

/// The simulated cluster's id.
pub(crate) const CLUSTER: [u8; 16] = *b"a simulated one!";

/// Shorter than the shipped ones, in the same proportions, so that a minute shows much.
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
    MasterTick { node: u64, life: u64 },
    /// A master that was busy or stopped may go on.
    MasterWakes { node: u64, life: u64 },
    /// A process starts on the disk that is there.
    MasterStarts { node: u64 },
    /// A message or snapshot leaves the process that made it.
    Leaves {
        from: u64,
        life: u64,
        outgoing: Outgoing,
    },
    /// A frame arrives.
    Frame { from: u64, to: u64, bytes: Vec<u8> },
    /// The content of a snapshot has arrived, or the connection broke.
    TransferEnds(Box<crate::world::peers::TransferOnTheWay>),
    /// The sender learns how the transfer ended.
    TransferReported { sending: Sending, finished: bool },
    /// A master says who it is to the others.
    Introduces { node: u64, life: u64 },
    /// Something arrives at a master on a stream.
    Up { stream: u64, what: Up },
    /// Something arrives at a client's end of a stream.
    Down { stream: u64, what: Down },
    /// The client's end finds out that a stream is broken.
    ClientNotices { stream: u64 },
    /// The master's end does.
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
    /// The loop of an agent goes round.
    AgentTick { agent: usize, life: u64 },
    /// A stopped agent goes on.
    AgentWakes { agent: usize, life: u64 },
    /// An agent process starts.
    AgentStarts { agent: usize },
    /// Something of a run happens on a machine.
    Host {
        agent: usize,
        boot: u64,
        step: HostStep,
    },
    /// Something reaches an agent's loop at last.
    AgentHears {
        agent: usize,
        life: u64,
        heard: AgentInput,
    },
    /// A framework's process does what its script says.
    ClientTick { client: usize },
    /// The operator takes its next step.
    OperatorTick,
    /// A scheduled step of a fault.
    Goes(Fault),
    /// The next fault is chosen.
    ChooseFault,
    /// The periodic checks run.
    Look,
}

/// What a call gave, as its caller sees it.
#[derive(Clone, Debug)]
pub(crate) struct Answer {
    pub(crate) reply: Reply,
    /// For a read: what the store's keys hold, in the order of [`crate::world::clients::KEYS`].
    pub(crate) values: Vec<Option<(u64, u64)>>,
}

/// Lines of what happened, when somebody wants them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trace(Option<Arc<Mutex<Vec<String>>>>);

impl Trace {
    pub(crate) fn new(wanted: bool) -> Self {
        Self(wanted.then(Arc::default))
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        let lines = self.0.as_ref();
        lines.map_or_else(Vec::new, |lines| lines.lock().clone())
    }

    pub(crate) fn say(&self, now: Time, line: impl FnOnce() -> String) {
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
    pub(crate) agenda: EventQueue<SimEvent>,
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
    pub(crate) quiet: bool,
    pub(crate) happened: u64,
    /// What happened, as far as only the world knows it.
    pub(crate) facts: Stats,
}

impl World {
    pub(crate) fn new(seed: u64, options: &Options, trace: Trace) -> Self {
        let rng = Rng::new(seed);
        let plan = Plan::new(&mut rng.fork("plan"));
        let mut world = Self {
            agenda: EventQueue::new(),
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
            quiet: false,
            happened: 0,
            facts: Stats::default(),
            rng,
        };
        world.furnish();
        world
    }

    fn furnish(&mut self) {
        let founders: Vec<u64> = (1..=self.plan.masters).collect();
        for node in &founders {
            self.found_master(*node, founders.clone());
        }
        for agent in 0..self.plan.agents {
            self.add_agent(agent);
        }
        for framework in 0..self.plan.frameworks {
            self.start_client(framework);
        }
        self.agenda.after(50 * MILLISECOND, SimEvent::OperatorTick);
        self.agenda.after(2 * SECOND, SimEvent::ChooseFault);
        self.agenda.after(300 * MILLISECOND, SimEvent::Look);
        if let Some((from, lasts)) = self.plan.dark {
            let alone = SimEvent::Goes(Fault::Alone { lasts });
            self.agenda.after(from, alone);
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.agenda.now()
    }

    /// The clock that agents and tasks see.
    pub(crate) fn wall(&self) -> Timestamp {
        START.after(Span(self.now() / MILLISECOND))
    }

    pub(crate) fn say(&self, line: impl FnOnce() -> String) {
        self.trace.say(self.now(), line);
    }

    pub(crate) fn violated(&mut self, checker: &'static str, detail: String) {
        self.say(|| format!("VIOLATION {checker}: {detail}"));
        self.checkers.found.push(Violation { checker, detail });
    }

    /// Processes events until `end` or the first violation.
    pub(crate) fn run_until(&mut self, end: Time) {
        while self.checkers.found.is_empty() {
            let Some(what) = self.agenda.pop() else {
                return;
            };
            if self.now() > end {
                // It still happens, a little late.
                self.agenda.at(self.now(), what);
                return;
            }
            self.happened += 1;
            self.digest.add(self.now());
            self.happen(what);
        }
    }

    fn happen(&mut self, what: SimEvent) {
        match what {
            SimEvent::MasterTick { node, life } => self.master_tick(node, life),
            SimEvent::MasterWakes { node, life } => self.master_wakes(node, life),
            SimEvent::MasterStarts { node } => self.start_master(node),
            SimEvent::Leaves {
                from,
                life,
                outgoing,
            } => self.leaves(from, life, outgoing),
            SimEvent::Frame { from, to, bytes } => self.frame(from, to, bytes),
            SimEvent::TransferEnds(transfer) => self.transfer_ends(*transfer),
            SimEvent::TransferReported { sending, finished } => {
                self.transfer_reported(sending, finished);
            }
            SimEvent::Introduces { node, life } => self.introduces(node, life),
            SimEvent::Up { stream, what } => self.up(stream, what),
            SimEvent::Down { stream, what } => self.down(stream, what),
            SimEvent::ClientNotices { stream } => self.client_notices(stream),
            SimEvent::MasterNotices { stream } => self.master_notices(stream),
            SimEvent::Call {
                from,
                call,
                to,
                request,
            } => self.call_arrives(from, call, to, *request),
            SimEvent::Answer { to, call, answer } => self.answer_arrives(to, call, *answer),
            SimEvent::AgentTick { agent, life } => self.agent_tick(agent, life),
            SimEvent::AgentWakes { agent, life } => self.agent_wakes(agent, life),
            SimEvent::AgentStarts { agent } => self.start_agent(agent),
            SimEvent::Host { agent, boot, step } => self.host_step(agent, boot, step),
            SimEvent::AgentHears { agent, life, heard } => self.agent_hears(agent, life, heard),
            SimEvent::ClientTick { client } => self.client_tick(client),
            SimEvent::OperatorTick => self.operator_tick(),
            SimEvent::Goes(fault) => self.goes(fault),
            SimEvent::ChooseFault => self.choose_fault(),
            SimEvent::Look => {
                self.look();
                self.read_on();
                self.agenda.after(300 * MILLISECOND, SimEvent::Look);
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

    /// Sends a call; the answer comes as a happening, or never.
    pub(crate) fn send_call(&mut self, from: Endpoint, to: u64, request: Request) -> u64 {
        self.last_call += 1;
        let call = self.last_call;
        let (place, now) = (Endpoint::Master(to), self.now());
        for arrival in self.network.arrivals(from, place, now) {
            let request = Box::new(request.clone());
            let arrives = SimEvent::Call {
                from,
                call,
                to,
                request,
            };
            self.agenda.at(arrival, arrives);
        }
        call
    }

    /// Masters that a client may try: those that nobody has taken out.
    pub(crate) fn known_masters(&self) -> Vec<u64> {
        let known = self.masters.iter().filter(|(_, master)| !master.retired);
        known.map(|(node, _)| *node).collect()
    }

    /// The master that leads, by the highest term, as an outsider can see it.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leading = self.masters.iter().filter_map(|(node, process)| {
            let standing = process.running.as_ref()?.master.replica().standing();
            standing.ready.then_some((standing.term, *node))
        });
        leading.max().map(|(_, node)| node)
    }

    /// The name that a framework subscribes under.
    pub(crate) fn framework_name(framework: usize) -> String {
        format!("framework-{framework}")
    }
}
