//! Simulated agents: the real agent core, a host loop that writes records before it acts, and
//! simulated machines.
//!
//! Three lifetimes are modelled separately. An agent crash loses its memory, a reboot also loses
//! the running tasks, and a wiped disk also loses the records.

use std::collections::BTreeMap;

use mete_agent::core::{
    Action, AgentCore, Ending, Event, Found, FoundState, Record, RecordedRun, RunEnd, RunKey,
    StartTask,
};
use mete_agent::link::wire::incoming;
use mete_model::{Inventory, NodeKey, Resources, Span, Status, Timestamp};
use mete_proto::agent::v1::master_message::Message;
use mete_state::command::{AdmitAgent, HeldRun};

use crate::event_queue::{MILLISECOND, SECOND, Time};
use crate::network::Endpoint;
use crate::random::Rng;
use crate::variant::Variant;
use crate::world::masters::node_of;
use crate::world::streams::{Down, Up};
use crate::world::{SimEvent, World};

/// Interval between an idle agent's loop iterations.
const TICK: Time = 500 * MILLISECOND;
/// The agent drops a stream on which the master has been silent for this long.
const HEARTBEAT_TIMEOUT: Time = 4 * SECOND;

/// A machine and its current agent process.
#[derive(Debug)]
pub(crate) struct AgentProcess {
    pub(crate) name: String,
    pub(crate) key: NodeKey,
    pub(crate) inventory: Inventory,
    rng: Rng,
    /// The process's generation, incremented at each start.
    pub(crate) generation: u64,
    pub(crate) boot: u64,
    rebooted: bool,
    pub(crate) core: Option<AgentCore>,
    paused_until: Time,
    /// Its wall clock's offset, in milliseconds.
    pub(crate) clock_offset: i64,
    deferred: Vec<AgentInput>,
    /// On the disk.
    records: BTreeMap<RunKey, RecordedRun>,
    /// On the machine.
    pub(crate) processes: BTreeMap<RunKey, Process>,
    stream: Option<u64>,
    last_received: Time,
    retry_at: Time,
    redirect: Option<u64>,
    iterations: u64,
    beacon_due: Time,
    failures: u32,
    /// An injected crash: record writes left until it, and whether that write still completes.
    pub(crate) die_at_record: Option<(u64, bool)>,
}

/// An input to an agent's loop.
#[derive(Clone, Debug)]
pub(crate) enum AgentInput {
    Message(u64, Box<Message>),
    Ended(u64),
    Core(Box<Event>),
}

/// A run on a machine.
#[derive(Clone, Debug)]
pub(crate) struct Process {
    pub(crate) start: StartTask,
    pub(crate) state: ProcessState,
    stop_requested: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ProcessState {
    Preparing,
    Held,
    Alive,
    Ended(RunEnd),
}

/// A run's start or end on its machine, which happens with or without an agent.
#[derive(Clone, Debug)]
pub(crate) enum HostStep {
    Starts(RunKey),
    Ends(RunKey, RunEnd),
}

impl World {
    pub(crate) fn add_agent(&mut self, agent: usize) {
        let mut rng = self.rng.fork(&format!("agent {agent}"));
        let cores = rng.between(2, 6);
        let process = AgentProcess {
            name: format!("node-{agent}"),
            key: NodeKey(uuid::Uuid::from_u64_pair(rng.next(), 1)),
            inventory: inventory(0, cores, agent),
            rng,
            generation: 0,
            boot: 1,
            rebooted: false,
            core: None,
            paused_until: 0,
            clock_offset: 0,
            deferred: Vec::new(),
            records: BTreeMap::new(),
            processes: BTreeMap::new(),
            stream: None,
            last_received: 0,
            retry_at: 0,
            redirect: None,
            iterations: 0,
            beacon_due: 0,
            failures: 0,
            die_at_record: None,
        };
        self.agents.push(process);
        self.queue
            .after(10 * MILLISECOND, SimEvent::AgentStarts { agent });
    }

    pub(crate) fn start_agent(&mut self, agent: usize) {
        let (now, wall, variant) = (self.now(), self.agent_wall(agent), self.variant);
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        if process.core.is_some() {
            return;
        }
        process.generation += 1;
        process.inventory.boot_id = format!("boot-{}", process.boot);
        let generation = process.generation;
        let mut core = AgentCore::new(process.inventory.clone());
        let found = process.processes.iter().map(|(key, run)| Found {
            key: key.clone(),
            start: Some(run.start.clone()),
            state: FoundState::Adoptable,
        });
        let mut found: Vec<Found> = found.collect();
        if variant == Some(Variant::StartedTwice) {
            for found in &mut found {
                found.state = FoundState::NeverStarted;
            }
        }
        let recorded = process.records.values().cloned().collect();
        let rebooted = process.rebooted;
        let actions = core.restore(recorded, found, rebooted, wall);
        process.core = Some(core);
        process.deferred.clear();
        process.paused_until = 0;
        process.stream = None;
        process.failures = 0;
        process.retry_at = now + process.rng.below(100) * MILLISECOND;
        let phase = process.rng.below(TICK);
        self.log(|| format!("agent {agent} starts, generation {generation}"));
        self.execute_actions(agent, actions);
        // The reboot counts as handled once the runs that it ended are recorded.
        if let Some(process) = self.agents.get_mut(agent).filter(|it| it.core.is_some()) {
            process.rebooted = false;
        }
        self.queue
            .after(phase, SimEvent::AgentTick { agent, generation });
    }

    /// Kills the agent's process. Its machine and tasks keep running.
    pub(crate) fn crash_agent(&mut self, agent: usize) {
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        if process.core.take().is_none() {
            return;
        }
        process.die_at_record = None;
        let stream = process.stream.take();
        self.log(|| format!("agent {agent} dies"));
        if let Some(stream) = stream {
            self.break_stream(stream);
        }
    }

    /// The machine loses its power, and with `wiped` also its disk.
    pub(crate) fn reboot_agent(&mut self, agent: usize, wiped: bool) {
        self.crash_agent(agent);
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        process.boot += 1;
        process.rebooted = true;
        let lost: Vec<RunKey> = process.processes.keys().cloned().collect();
        process.processes.clear();
        let recorded: Vec<RunKey> = process.records.keys().cloned().collect();
        if wiped {
            process.records.clear();
            process.key = NodeKey(uuid::Uuid::from_u64_pair(process.rng.next(), 1));
        }
        self.log(|| format!("machine {agent} loses its power, wiped: {wiped}"));
        for key in lost.into_iter().chain(recorded) {
            self.checkers.status.excuse(&key);
        }
        self.checkers.status.machine_failed(agent, self.queue.now());
    }

    pub(crate) fn pause_agent(&mut self, agent: usize, until: Time) {
        if let Some(process) = self.agents.get_mut(agent) {
            process.paused_until = process.paused_until.max(until);
            let generation = process.generation;
            self.queue
                .at(until, SimEvent::AgentWakes { agent, generation });
        }
    }

    fn is_current_agent(&self, agent: usize, generation: u64) -> bool {
        let process = self.agents.get(agent);
        process.is_some_and(|process| process.generation == generation && process.core.is_some())
    }

    pub(crate) fn agent_wakes(&mut self, agent: usize, generation: u64) {
        if !self.is_current_agent(agent, generation) {
            return;
        }
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        for input in std::mem::take(&mut process.deferred) {
            self.deliver_to_agent(agent, generation, input);
        }
    }

    pub(crate) fn agent_tick(&mut self, agent: usize, generation: u64) {
        if !self.is_current_agent(agent, generation) {
            return;
        }
        self.queue
            .after(TICK, SimEvent::AgentTick { agent, generation });
        let now = self.now();
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        if now < process.paused_until {
            return;
        }
        self.step_agent(agent, Event::Tick);
        self.maintain_stream(agent);
    }

    /// Maintains a stream to the leader and sends heartbeats on it.
    fn maintain_stream(&mut self, agent: usize) {
        let now = self.now();
        let masters = self.known_masters();
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        if let Some(stream) = process.stream {
            if now.saturating_sub(process.last_received) > HEARTBEAT_TIMEOUT {
                self.hang_up(stream);
                let generation = self
                    .agents
                    .get(agent)
                    .map_or(0, |process| process.generation);
                self.agent_lost_stream(agent, generation, stream);
            } else if now >= process.beacon_due {
                process.beacon_due = now + SECOND;
                process.iterations += 1;
                let progress = process.iterations;
                self.send_up(stream, Up::Beacon(progress));
            }
            return;
        }
        if now < process.retry_at {
            return;
        }
        let target = process
            .redirect
            .take()
            .or_else(|| process.rng.pick(&masters));
        let (Some(target), Some(core)) = (target, &process.core) else {
            return;
        };
        let held = core.held().into_iter().map(|held| HeldRun {
            framework: held.key.framework,
            run: held.key.run,
            phase: held.phase,
            last_sequence: held.last_sequence,
        });
        let hello = AdmitAgent {
            agent: mete_model::AgentId(uuid::Uuid::nil()),
            node_key: process.key,
            node_name: process.name.clone(),
            inventory: core.inventory().clone(),
            held: held.collect(),
        };
        let generation = process.generation;
        process.last_received = now;
        let endpoint = Endpoint::Agent(agent);
        let stream = self.open_stream(endpoint, generation, target, Up::Hello(Box::new(hello)));
        if let Some(process) = self.agents.get_mut(agent) {
            process.stream = Some(stream);
        }
    }

    pub(crate) fn agent_lost_stream(&mut self, agent: usize, generation: u64, stream: u64) {
        self.deliver_to_agent(agent, generation, AgentInput::Ended(stream));
    }

    pub(crate) fn agent_receives(
        &mut self,
        agent: usize,
        generation: u64,
        stream: u64,
        payload: Down,
    ) {
        match payload {
            Down::Agent(message) => {
                self.deliver_to_agent(agent, generation, AgentInput::Message(stream, message))
            }
            Down::End => self.deliver_to_agent(agent, generation, AgentInput::Ended(stream)),
            Down::Framework(_) | Down::Subscribed(_) => {}
        }
    }

    pub(crate) fn deliver_to_agent(&mut self, agent: usize, generation: u64, input: AgentInput) {
        if !self.is_current_agent(agent, generation) {
            return;
        }
        let now = self.now();
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        if now < process.paused_until {
            process.deferred.push(input);
            return;
        }
        match input {
            AgentInput::Core(event) => self.step_agent(agent, *event),
            AgentInput::Ended(stream) if process.stream == Some(stream) => {
                process.stream = None;
                process.failures = (process.failures + 1).min(5);
                let bound = 100 << process.failures;
                let wait = process.rng.between(50, bound) * MILLISECOND;
                process.retry_at = now + if process.redirect.is_some() { 0 } else { wait };
                self.step_agent(agent, Event::LinkLost);
            }
            AgentInput::Message(stream, message) if process.stream == Some(stream) => {
                process.last_received = now;
                if let Message::Redirect(redirect) = message.as_ref() {
                    process.redirect = node_of(&redirect.leader_address);
                    return;
                }
                process.failures = 0;
                for event in incoming(*message) {
                    self.step_agent(agent, event);
                }
            }
            // The input is from an abandoned stream.
            AgentInput::Ended(_) | AgentInput::Message(..) => {}
        }
    }

    /// This machine's wall clock.
    fn agent_wall(&self, agent: usize) -> Timestamp {
        let error = self.agents.get(agent).map_or(0, |it| it.clock_offset);
        Timestamp(self.wall().0.saturating_add_signed(error))
    }

    fn step_agent(&mut self, agent: usize, event: Event) {
        let wall = self.agent_wall(agent);
        let Some(core) = self.agents.get_mut(agent).and_then(|it| it.core.as_mut()) else {
            return;
        };
        let description = format!("{event:?}");
        let actions = core.step(event, wall);
        if !description.starts_with("Tick") {
            self.log(|| {
                let description: String = description.chars().take(200).collect();
                let count = actions.len();
                format!("agent {agent} <- {description} ({count} actions)")
            });
        }
        self.execute_actions(agent, actions);
    }

    /// Writes the records, then performs the other actions in order. The process may crash in
    /// between.
    fn execute_actions(&mut self, agent: usize, actions: Vec<Action>) {
        let early = self.variant == Some(Variant::ActsBeforeRecord);
        let (records, rest): (Vec<Action>, Vec<Action>) = actions
            .into_iter()
            .partition(|action| matches!(action, Action::Record(_)));
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        let mut dies = None;
        if let Some((count, after)) = &mut process.die_at_record
            && !records.is_empty()
        {
            *count = count.saturating_sub(1);
            dies = (*count == 0).then_some(*after);
        }
        if dies != Some(false) {
            for record in records {
                if let Action::Record(record) = record {
                    process.record(record);
                }
            }
        }
        if dies.is_none() || early {
            self.act(agent, rest);
        }
        if dies.is_some() {
            self.crash_agent(agent);
            let delay = self.rng.between(10, 1_500) * MILLISECOND;
            self.queue.after(delay, SimEvent::AgentStarts { agent });
        }
    }

    fn act(&mut self, agent: usize, actions: Vec<Action>) {
        for action in actions {
            match action {
                Action::Record(_)
                | Action::Resize { .. }
                | Action::Pause(..)
                | Action::Reclaims(_) => {}
                Action::Prepare(start) => self.prepare(agent, *start),
                Action::Open(key) => self.starts_in(MILLISECOND, agent, key),
                Action::Stop { key, grace } => self.stop_run(agent, &key, grace),
                Action::Adopt(key) => self.adopt(agent, key),
                Action::Release(key) => {
                    if let Some(process) = self.agents.get_mut(agent) {
                        process.processes.remove(&key);
                    }
                }
                Action::Send(statuses) => self.send_statuses(agent, statuses),
                Action::SendInventory(inventory) => {
                    let process = self.agents.get(agent).filter(|process| process.is_linked());
                    if let Some(stream) = process.and_then(|process| process.stream) {
                        self.send_up(stream, Up::Inventory(inventory));
                    }
                }
            }
        }
    }

    fn send_statuses(&mut self, agent: usize, statuses: Vec<(mete_model::FrameworkId, Status)>) {
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        let (stream, generation) = (process.stream, process.generation);
        if self.variant == Some(Variant::StatusForgotten) {
            for (framework, status) in &statuses {
                let key = RunKey {
                    framework: *framework,
                    run: status.run.clone(),
                };
                let sequence = status.sequence;
                let input = AgentInput::Core(Box::new(Event::Forget { key, sequence }));
                self.queue.after(
                    1,
                    SimEvent::AgentInput {
                        agent,
                        generation,
                        input,
                    },
                );
            }
        }
        if let Some(stream) = stream {
            for status in statuses {
                // One message each, so that a link has something to lose in between.
                self.send_up(stream, Up::Statuses(vec![status]));
            }
        }
    }

    fn prepare(&mut self, agent: usize, start: StartTask) {
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        let key = start.key.clone();
        let slow = process.rng.chance(100);
        let max = if slow { 1_800 } else { 120 };
        let delay = process.rng.between(5, max) * MILLISECOND;
        let state = ProcessState::Preparing;
        let run = Process {
            start,
            state,
            stop_requested: false,
        };
        process.processes.insert(key.clone(), run);
        self.starts_in(delay, agent, key);
    }

    fn starts_in(&mut self, delay: u64, agent: usize, key: RunKey) {
        let boot = self.agents.get(agent).map_or(0, |process| process.boot);
        let step = HostStep::Starts(key);
        self.queue
            .after(delay, SimEvent::Host { agent, boot, step });
    }

    fn stop_run(&mut self, agent: usize, key: &RunKey, grace: Span) {
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        let boot = process.boot;
        let longest = grace.0.min(2_000);
        let delay = process.rng.between(1, longest.max(1)) * MILLISECOND;
        let Some(run) = process.processes.get_mut(key) else {
            return;
        };
        run.stop_requested = true;
        let mut end = RunEnd::bare(Ending::Signal(15));
        end.stop_asked = true;
        let step = HostStep::Ends(key.clone(), end);
        self.queue
            .after(delay, SimEvent::Host { agent, boot, step });
    }

    /// Reports what happened to a run while the agent was down.
    fn adopt(&mut self, agent: usize, key: RunKey) {
        let Some(process) = self.agents.get(agent) else {
            return;
        };
        let generation = process.generation;
        let event = match process.processes.get(&key).map(|run| &run.state) {
            Some(ProcessState::Ended(end)) => Event::Ended {
                key,
                end: end.clone(),
            },
            Some(ProcessState::Alive) => Event::Started {
                key,
                at: Timestamp(0),
            },
            Some(ProcessState::Held) => Event::Prepared(key),
            Some(ProcessState::Preparing) | None => return,
        };
        let input = AgentInput::Core(Box::new(event));
        self.queue.after(
            MILLISECOND,
            SimEvent::AgentInput {
                agent,
                generation,
                input,
            },
        );
    }

    /// A run begins or ends on its machine, whether or not an agent watches.
    pub(crate) fn host_step(&mut self, agent: usize, boot: u64, step: HostStep) {
        let wall = self.agent_wall(agent);
        let Some(process) = self.agents.get_mut(agent).filter(|it| it.boot == boot) else {
            return;
        };
        let generation = process.generation;
        let event = match step {
            HostStep::Starts(key) => {
                let Some(run) = process.processes.get_mut(&key) else {
                    return;
                };
                if run.state == ProcessState::Preparing && run.start.held {
                    run.state = ProcessState::Held;
                    let input = AgentInput::Core(Box::new(Event::Prepared(key)));
                    return self.deliver_to_agent(agent, generation, input);
                }
                if !matches!(run.state, ProcessState::Preparing | ProcessState::Held) {
                    return;
                }
                run.state = ProcessState::Alive;
                let (spec, resources) = (run.start.spec.fake, run.start.resources.clone());
                self.started(agent, &key, &resources);
                if spec.run != Span::ZERO {
                    let end = RunEnd::bare(Ending::Code(spec.exit_code));
                    let step = HostStep::Ends(key.clone(), end);
                    self.queue.after(
                        spec.run.0 * MILLISECOND,
                        SimEvent::Host { agent, boot, step },
                    );
                }
                Event::Started { key, at: wall }
            }
            HostStep::Ends(key, mut end) => {
                let Some(run) = process.processes.get_mut(&key) else {
                    return;
                };
                if matches!(run.state, ProcessState::Ended(_)) {
                    return;
                }
                end.stop_asked |= run.stop_requested;
                end.at = Some(wall);
                run.state = ProcessState::Ended(end.clone());
                Event::Ended { key, end }
            }
        };
        let input = AgentInput::Core(Box::new(event));
        self.deliver_to_agent(agent, generation, input);
    }

    /// Checks a starting run against the machine's ledger: no resource or run may appear twice.
    fn started(&mut self, agent: usize, key: &RunKey, resources: &Resources) {
        let Some(process) = self.agents.get(agent) else {
            return;
        };
        let alive =
            |(other, run): &(&RunKey, &Process)| *other != key && run.state == ProcessState::Alive;
        let others = process.processes.iter().filter(alive);
        let others = others.map(|(key, run)| (key, &run.start.resources, run.stop_requested));
        let found = self
            .checkers
            .ledger
            .started(agent, key, resources, &process.inventory, others);
        for detail in found {
            self.violated("ledger", detail);
        }
    }

    /// Changes a machine's cores.
    pub(crate) fn change_inventory(&mut self, agent: usize, cores: u64) {
        let Some(process) = self.agents.get_mut(agent) else {
            return;
        };
        // Shift the core ids, as when part of a machine is taken away.
        let first = process.rng.below(4);
        let mut next = inventory(first, cores, agent);
        next.topology_epoch = process.inventory.topology_epoch + 1;
        next.boot_id.clone_from(&process.inventory.boot_id);
        process.inventory = next.clone();
        let generation = process.generation;
        self.checkers.status.machine_changed(agent);
        self.log(|| format!("machine {agent} has {cores} cores now"));
        let event = Event::Inventory(Box::new(next));
        self.deliver_to_agent(agent, generation, AgentInput::Core(Box::new(event)));
    }
}

impl AgentProcess {
    /// Applies one record to the simulated disk.
    fn record(&mut self, record: Record) {
        match record {
            Record::Run {
                start,
                phase,
                next_sequence,
            } => {
                let run = RecordedRun {
                    start: *start,
                    phase,
                    next_sequence,
                    unconfirmed: Vec::new(),
                    kill: None,
                };
                self.records.insert(run.start.key.clone(), run);
            }
            Record::Update { framework, status } => {
                let run = status.run.clone();
                if let Some(run) = self.records.get_mut(&RunKey { framework, run }) {
                    run.phase = status.phase;
                    run.next_sequence = status.sequence.saturating_add(1);
                    let sequence = status.sequence;
                    run.unconfirmed.retain(|other| other.sequence != sequence);
                    run.unconfirmed.push(*status);
                }
            }
            Record::Confirmed { key, sequence } => {
                if let Some(run) = self.records.get_mut(&key) {
                    run.unconfirmed.retain(|status| status.sequence > sequence);
                    run.next_sequence = run.next_sequence.max(sequence.saturating_add(1));
                }
            }
            Record::Kill { ref key, .. } => {
                let key = key.clone();
                if let Some(run) = self.records.get_mut(&key) {
                    run.kill = Some(record);
                }
            }
            Record::Forget(key) => {
                self.records.remove(&key);
            }
            Record::Epoch(_) => {}
        }
    }

    /// Whether a leader has accepted the current stream.
    pub(crate) fn is_linked(&self) -> bool {
        self.core.as_ref().is_some_and(AgentCore::is_linked)
    }
}

/// The inventory of a machine with `cores` cores, numbered from `first`.
fn inventory(first: u64, cores: u64, agent: usize) -> Inventory {
    use mete_model::device::{ClassPath, Device, DeviceId, DeviceShare};
    let class = ClassPath::new("gpu").ok();
    let device = |number: u64| {
        let id = DeviceId::new(&format!("gpu-{agent}-{number}")).ok()?;
        Some((id, class.clone()?))
    };
    let devices: Vec<(DeviceId, ClassPath)> = (0..2).filter_map(device).collect();
    let shares = devices.iter().map(|(id, class)| DeviceShare {
        id: id.clone(),
        class: class.clone(),
        milli: 1000,
    });
    Inventory {
        total: Resources {
            cpu: mete_model::MilliCpu(cores * 1000),
            memory: mete_model::Bytes(cores << 30),
            disk: mete_model::Bytes(cores << 30),
            cores: (first..first + cores)
                .filter_map(|core| u32::try_from(core).ok())
                .collect(),
            devices: shares.collect(),
            ..Resources::default()
        },
        devices: devices
            .into_iter()
            .map(|(id, class)| Device {
                id,
                class,
                attributes: BTreeMap::new(),
                healthy: true,
            })
            .collect(),
        topology_epoch: 1,
        fake: true,
        ..Inventory::default()
    }
}
