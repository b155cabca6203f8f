//! The scenario cluster: drives one master, its agents and its frameworks on virtual time.

mod idle;
pub(super) mod testbed;

use std::collections::BTreeMap;

use mete_agent::core::{Ending, RunEnd, RunKey};
use mete_broker::config::{Config, Storage, Timing};
use mete_broker::event::{Event, LinkId, LoopInput, Monotonic, StreamId};
use mete_broker::ids::SeededIds;
use mete_broker::master::Master;
use mete_broker::output::Output;
use mete_broker::replica::{self, Encoding};
use mete_broker::request::{Refusal, Reply, Request};
use mete_broker::store::{MemoryDisk, MemoryStore};
use mete_model::{ClaimId, RolePath, RunId, Span, Timestamp};
use mete_state::{ChangeRoles, Command};
use tokio::sync::oneshot;

pub use self::idle::Pace;
use super::Stuck;
use super::definition::{ScenarioAction, Work};
use super::framework::Framework;
use super::machine::{Effects, Machine};
use super::observe::{Observer, Refused, Step};
use crate::event_queue::{EventQueue, MILLISECOND};
use crate::world::{CLUSTER, START};

/// The longest time between two iterations of the master's loop: half of its deadline check's
/// interval.
const PAUSE: Span = Span(250);

/// The actor of every operator command.
fn actor() -> String {
    "scenario".to_owned()
}

/// Interval between a node's heartbeats.
const HEARTBEAT_INTERVAL: Span = Span::seconds(3);

/// Time before the first step, in which the master becomes leader and raises the cluster's level.
const WARM_UP: Span = Span::seconds(2);

/// The time of the first step, unless the scenario sets one.
pub const DEFAULT_START: Timestamp = Timestamp(START.0 + WARM_UP.0);

/// Maximum number of loop iterations at one instant.
const MAX_ITERATIONS: usize = 10_000;

/// A scheduled event.
#[derive(Debug)]
enum Due {
    /// A run ends on its machine.
    End(String, RunKey, Box<RunEnd>),
    /// A framework stops tasks that have a preemption notice.
    HandBack(RolePath, Vec<RunId>),
}

/// The master with its agents and frameworks.
#[derive(Debug)]
pub struct Cluster {
    master: Master,
    /// When it started.
    origin: Timestamp,
    queue: EventQueue<Due>,
    /// When all agents next tick and send a heartbeat, by the clock.
    next_heartbeat: Span,
    /// When a node last lost or opened its connection, by the clock.
    last_link_change: Span,
    /// How its clock advances.
    pub pace: Pace,
    inbox: Vec<Event>,
    /// The number of streams opened.
    streams: u64,
    machines: BTreeMap<String, Machine>,
    /// Machines that have ever joined. A new one must not get the key of a removed one.
    joined: u64,
    frameworks: BTreeMap<RolePath, Framework>,
    operator: Vec<oneshot::Receiver<Result<Reply, Refusal>>>,
    refused: Vec<Refused>,
    observer: Observer,
    last: Step,
    /// The state's revision at the last observation.
    observed_revision: u64,
    /// Machines added from here on ignore kills. Used to test the checkers.
    pub ignores_kills: bool,
}

impl Cluster {
    /// A new cluster without nodes.
    pub fn new() -> Result<Self, Stuck> {
        Self::starting_at(None)
    }

    /// The same, with the first step at this time.
    pub fn starting_at(start: Option<Timestamp>) -> Result<Self, Stuck> {
        let mut cluster = Self::open(Timing::default(), start.unwrap_or(DEFAULT_START))?;
        cluster.next_heartbeat = HEARTBEAT_INTERVAL;
        cluster.advance(WARM_UP, &mut |_| ())?;
        Ok(cluster)
    }

    fn open(timing: Timing, start: Timestamp) -> Result<Self, Stuck> {
        let disk = MemoryDisk::new();
        let failed = |error: String| Stuck::Master(error);
        let store =
            MemoryStore::bootstrap(&disk, CLUSTER, 1).map_err(|error| failed(error.to_string()))?;
        let mut config = Config::single(Storage::Memory);
        config.timing = timing;
        config.replica = replica::Config {
            encoding: Encoding::Inline,
            ..config.replica
        };
        let mint = Box::new(SeededIds::new(1));
        let master = Master::open(&config, Box::new(store), mint, "simulated:1".to_owned());
        let mut master = master.map_err(|error| failed(error.to_string()))?;
        master.disable_time_records();
        let cluster = Self {
            master,
            queue: EventQueue::new(),
            next_heartbeat: Span(u64::MAX),
            last_link_change: Span::ZERO,
            pace: Pace::Skip,
            inbox: Vec::new(),
            streams: 0,
            machines: BTreeMap::new(),
            joined: 0,
            frameworks: BTreeMap::new(),
            operator: Vec::new(),
            refused: Vec::new(),
            origin: Timestamp(start.0.saturating_sub(WARM_UP.0)),
            observer: Observer::new(start),
            last: Step::default(),
            observed_revision: 0,
            ignores_kills: false,
        };
        Ok(cluster)
    }

    /// The time since the master started.
    fn clock(&self) -> Span {
        Span(self.queue.now() / MILLISECOND)
    }

    /// The time since the first step.
    pub fn now(&self) -> Span {
        Span(self.clock().0.saturating_sub(WARM_UP.0))
    }

    fn wall(&self) -> Timestamp {
        self.origin.after(self.clock())
    }

    /// Advances time to `at`, counted from the first step. Calls `on_settled` each time the cluster
    /// has settled.
    pub fn advance_to(
        &mut self,
        at: Span,
        on_settled: &mut dyn FnMut(&mut Self),
    ) -> Result<(), Stuck> {
        self.advance(Span(at.0.saturating_add(WARM_UP.0)), on_settled)
    }

    fn advance(&mut self, until: Span, on_settled: &mut dyn FnMut(&mut Self)) -> Result<(), Stuck> {
        while self.clock() < until {
            let next = self.skip_idle(until).unwrap_or_else(|| {
                let tick = Span(self.clock().0.saturating_add(PAUSE.0));
                tick.min(self.next_heartbeat).min(until)
            });
            self.queue.wait_until(next.0.saturating_mul(MILLISECOND));
            self.settle()?;
            // The caller observes the last instant, after performing its actions.
            if self.clock() < until || until < WARM_UP {
                on_settled(self);
            }
        }
        Ok(())
    }

    /// The changes since the last observation, if any.
    pub(super) fn changes(&mut self) -> Option<Step> {
        if self.master.read_state(mete_state::State::revision) == self.observed_revision {
            return None;
        }
        let step = self.snapshot();
        step.differs_from(&self.last).then(|| {
            self.last = step.clone();
            step
        })
    }

    /// Takes the refusals that have not been reported yet.
    pub fn take_refused(&mut self) -> Vec<Refused> {
        std::mem::take(&mut self.refused)
    }

    /// The master, for checks that need more than a [`Step`].
    pub fn master(&self) -> &Master {
        &self.master
    }

    fn dispatch(&mut self, due: Due) {
        let now = self.wall();
        match due {
            Due::End(name, key, end) => {
                let machine = self.machines.get_mut(&name);
                let effects = machine.map(|machine| machine.end(key, *end, now));
                self.add(&name, effects.unwrap_or_default());
            }
            Due::HandBack(role, mut runs) => {
                let Some(framework) = self.frameworks.get_mut(&role) else {
                    return;
                };
                // Spared victims keep running.
                let id = framework.id();
                runs.retain(|run| {
                    self.master.read_state(|state| {
                        id.is_some_and(|id| state.ticket_of_run(id, run).is_some())
                    })
                });
                self.inbox.extend(framework.hand_back(&runs));
            }
        }
    }

    /// After a jump of the clock, one heartbeat stands for all that were passed over. The master
    /// reads it before it looks for silent nodes.
    fn send_heartbeats(&mut self) {
        let (clock, now) = (self.clock(), self.wall());
        if self.next_heartbeat <= clock {
            self.next_heartbeat = Span((clock.0 + 1).next_multiple_of(HEARTBEAT_INTERVAL.0));
            self.each_machine(|machine| machine.heartbeat(now));
        }
    }

    fn each_machine(&mut self, mut action: impl FnMut(&mut Machine) -> Effects) {
        let mut done = Vec::new();
        for (name, machine) in &mut self.machines {
            let effects = action(machine);
            if !effects.events.is_empty() || !effects.ends.is_empty() {
                done.push((name.clone(), effects));
            }
        }
        for (name, effects) in done {
            self.add(&name, effects);
        }
    }

    fn add(&mut self, machine: &str, effects: Effects) {
        self.inbox.extend(effects.events);
        for (after, key, end) in effects.ends {
            let due = Due::End(machine.to_owned(), key, Box::new(end));
            self.queue.after(after.0.saturating_mul(MILLISECOND), due);
        }
    }

    /// Delivers messages until none are left.
    fn settle(&mut self) -> Result<(), Stuck> {
        self.send_heartbeats();
        for turn in 0..MAX_ITERATIONS {
            while self.queue.next().is_some_and(|due| due <= self.queue.now()) {
                if let Some(due) = self.queue.pop() {
                    self.dispatch(due);
                }
            }
            self.step(turn == 0)?;
            if self.is_settled() {
                return Ok(());
            }
        }
        Err(Stuck::Unsettled(self.now()))
    }

    fn is_settled(&self) -> bool {
        self.inbox.is_empty() && self.queue.next().is_none_or(|due| due > self.queue.now())
    }

    /// Runs one iteration of the master, and lets agents and frameworks respond.
    fn step(&mut self, tick: bool) -> Result<(), Stuck> {
        let turn = LoopInput {
            now: self.wall(),
            monotonic: Monotonic(self.clock().0),
            tick,
            events: std::mem::take(&mut self.inbox),
        };
        for output in self.master.step(turn)? {
            match output {
                // Some replies have no receiver.
                Output::Reply { to, answer } => drop(to.send(answer)),
                Output::Subscribed { to, answer } => drop(to.send(answer)),
                Output::SnapshotTaken { to } => drop(to.send(())),
                Output::Removed { .. } | Output::Stopped => {}
            }
        }
        let now = self.wall();
        self.each_machine(|machine| machine.poll(now));
        for (role, framework) in &mut self.frameworks {
            self.inbox.extend(framework.poll(now));
            for (after, runs) in framework.notices.drain(..) {
                let due = Due::HandBack(role.clone(), runs);
                self.queue.after(after.0.saturating_mul(MILLISECOND), due);
            }
        }
        self.poll_answers();
        Ok(())
    }

    fn poll_answers(&mut self) {
        let refused = &mut self.refused;
        let mut refuse = |refusal: Refusal| {
            refused.push(Refused {
                code: refusal.code(),
                detail: refusal.rejection.to_string(),
            });
        };
        self.operator.retain_mut(|answer| {
            let Ok(answer) = answer.try_recv() else {
                return true;
            };
            answer.err().into_iter().for_each(&mut refuse);
            false
        });
        for framework in self.frameworks.values_mut() {
            framework.refused.drain(..).for_each(&mut refuse);
        }
    }

    /// Performs a step's actions and lets the cluster settle.
    pub fn perform(&mut self, actions: &[ScenarioAction]) -> Result<(), Stuck> {
        let is_claim = |action: &ScenarioAction| matches!(action, ScenarioAction::Claim(_));
        for actions in actions.chunk_by(|a, b| is_claim(a) && is_claim(b)) {
            let mut works: Vec<Work> = Vec::new();
            for action in actions {
                if let ScenarioAction::Claim(work) = action {
                    works.push(work.as_ref().clone());
                }
            }
            match actions {
                [action] if works.is_empty() => self.perform_one(action),
                _ => self.claim(works)?,
            }
            self.settle()?;
        }
        Ok(())
    }

    fn perform_one(&mut self, action: &ScenarioAction) {
        let now = self.wall();
        match action {
            ScenarioAction::Join { node, inventory } => {
                self.joined += 1;
                let mut machine = Machine::new(self.joined, node.clone(), (**inventory).clone());
                machine.ignores_kills = self.ignores_kills;
                self.machines.insert(node.clone(), machine);
                self.connect(node);
            }
            ScenarioAction::Lose(node) => {
                self.last_link_change = self.clock();
                let machine = self.machines.get_mut(node);
                self.inbox
                    .extend(machine.and_then(|machine| machine.hang_up(now)));
            }
            ScenarioAction::Return(node) => self.connect(node),
            ScenarioAction::Remove(node) => {
                let Some(mut machine) = self.machines.remove(node) else {
                    return;
                };
                self.inbox.extend(machine.hang_up(now));
                if let Some(agent) = machine.agent() {
                    self.operate(Command::RemoveAgent {
                        agent,
                        actor: actor(),
                    });
                }
            }
            ScenarioAction::Roles {
                roles,
                root,
                calendar,
            } => {
                self.operate(Command::ChangeRoles(ChangeRoles {
                    roles: roles.clone(),
                    root: root.clone(),
                    calendar: calendar.clone(),
                    basis: None,
                    actor: actor(),
                }));
            }
            ScenarioAction::Withdraw(claim) => {
                self.with_framework_of(claim, |framework| framework.withdraw(claim))
            }
            ScenarioAction::Stop(claim) => {
                self.with_framework_of(claim, |framework| framework.withdraw(claim));
                self.with_framework_of(claim, |framework| framework.kill(claim));
            }
            ScenarioAction::Finish(claim, tasks) => self.finish(claim, *tasks),
            ScenarioAction::Claim(_) => {}
        }
    }

    fn connect(&mut self, node: &str) {
        self.last_link_change = self.clock();
        self.streams += 1;
        let link = LinkId(self.streams);
        let machine = self.machines.get_mut(node);
        self.inbox
            .extend(machine.map(|machine| machine.connect(link)));
    }

    fn operate(&mut self, command: Command) {
        let (reply, answer) = oneshot::channel();
        self.operator.push(answer);
        let request = Request::operator(command);
        self.inbox.push(Event::Call { request, reply });
    }

    /// Sends a request from the framework that has this claim.
    fn with_framework_of(
        &mut self,
        claim: &ClaimId,
        request: impl FnOnce(&mut Framework) -> Option<Event>,
    ) {
        let mut frameworks = self.frameworks.values_mut();
        let framework = frameworks.find(|framework| framework.has(claim));
        self.inbox.extend(framework.and_then(request));
    }

    /// Each role has one framework; new ones come first, so that all claims are declared at once.
    fn claim(&mut self, works: Vec<Work>) -> Result<(), Stuck> {
        let mut by_role: BTreeMap<RolePath, Vec<Work>> = BTreeMap::new();
        for work in works {
            let role = work.claim.role.clone();
            by_role.entry(role).or_default().push(work);
        }
        for role in by_role.keys() {
            if !self.frameworks.contains_key(role) {
                self.streams += 1;
                let stream = StreamId(self.streams);
                let (framework, subscribes) = Framework::new(role.clone(), stream);
                self.frameworks.insert(role.clone(), framework);
                self.inbox.push(subscribes);
            }
        }
        self.settle()?;
        for (role, works) in by_role {
            if let Some(framework) = self.frameworks.get_mut(&role) {
                self.inbox.extend(framework.claim(works));
            }
        }
        Ok(())
    }

    fn finish(&mut self, claim: &ClaimId, tasks: u32) {
        let now = self.wall();
        let mut frameworks = self.frameworks.values();
        let Some(framework) = frameworks.find(|framework| framework.has(claim)) else {
            return;
        };
        let (id, live) = (framework.id(), framework.live(claim));
        let tasks = usize::try_from(tasks).unwrap_or(usize::MAX);
        for run in live.into_iter().take(tasks) {
            let Some(framework) = id else { return };
            let key = RunKey { framework, run };
            self.each_machine(|machine| {
                machine.end(key.clone(), RunEnd::bare(Ending::Code(0)), now)
            });
        }
    }

    /// Observes the cluster after a scenario step.
    pub(super) fn observe(&mut self, moment: Option<usize>) -> Step {
        let mut step = self.snapshot();
        step.moment = moment;
        self.last = step.clone();
        step
    }

    fn snapshot(&mut self) -> Step {
        self.observed_revision = self.master.read_state(mete_state::State::revision);
        let mut step = self.observer.observe(&self.master, self.now());
        step.refused = std::mem::take(&mut self.refused);
        step
    }
}
