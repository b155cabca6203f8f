//! A master, its disk and its clocks, and scripted agents and frameworks around it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::quota::{RolePatch, RootPatch};
use mete_model::{
    AgentId, Bytes, Claim, ClaimId, ClaimTerms, Code, FrameworkId, Inventory, MilliCpu, NodeKey,
    OfferId, Resources, RolePath, RunId, Shape, Span, Status, StatusSource, TaskId, TaskPhase,
    TaskSpec, Timestamp,
};
use mete_proto::agent::v1::master_message::Message;
use mete_proto::framework::v1::{self as wire, event};
use mete_state::command::{AdmitAgent, FrameworkSettings, HeldRun};
use mete_state::{AgentCondition, Caller, ChangeRoles, Command, LaunchVerdict, State, Verdict};
use tokio::sync::oneshot;

use crate::config::{Config, Storage};
use crate::error::RunError;
use crate::event::{Event, LinkId, LoopInput, Monotonic, StreamId, SubscribeRequest, SubscribeTo};
use crate::ids::SeededIds;
use crate::leader::LeaderTerm;
use crate::master::Master;
use crate::output::Output;
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Refusal, Refuse, Reply, Request};
use crate::session::OUTBOX_BYTES;
use crate::session::agent::{AgentOutbox, AgentQueue};
use crate::session::framework::{FrameworkOutbox, FrameworkQueue};
use crate::session::outbox::{Outbox, Popped, Queue};
use crate::store::{Fault, FaultPlan, MemoryDisk, MemoryStore};

const START: u64 = 1_700_000_000_000;

pub(super) struct World {
    pub(super) master: Master,
    disk: MemoryDisk,
    milliseconds: u64,
    /// The wall clock's offset, in addition to the elapsed time.
    pub(super) clock_offset: u64,
    /// The failover timeout of new subscriptions.
    pub(super) failover_timeout: Span,
    principal: String,
    /// The labels of new agents.
    pub(super) labels: BTreeMap<String, String>,
    last_stream: u64,
    restarts: u64,
}

pub(super) struct Agent {
    pub(super) link: LinkId,
    pub(super) outbox: Arc<AgentOutbox>,
    pub(super) key: NodeKey,
    pub(super) name: String,
    progress: u64,
}

/// An agent's hello that is not delivered yet.
pub(super) struct Hello {
    pub(super) link: LinkId,
    pub(super) outbox: Arc<AgentOutbox>,
    pub(super) event: Event,
}

/// A subscription that is not delivered yet.
pub(super) struct Subscription {
    pub(super) stream: StreamId,
    pub(super) outbox: Arc<FrameworkOutbox>,
    request: SubscribeRequest,
}

impl Subscription {
    pub(super) fn event(&self, reply: SubscribeTo) -> Event {
        Event::Subscribe {
            stream: self.stream,
            request: Box::new(self.request.clone()),
            outbox: Arc::clone(&self.outbox),
            reply,
        }
    }
}

/// A subscription that awaits its reply.
pub(super) struct Subscribing {
    stream: StreamId,
    pub(super) outbox: Arc<FrameworkOutbox>,
    name: String,
    answer: oneshot::Receiver<Result<FrameworkId, Refusal>>,
}

pub(super) struct Framework {
    pub(super) id: FrameworkId,
    pub(super) incarnation: u64,
    pub(super) stream: StreamId,
    pub(super) outbox: Arc<FrameworkOutbox>,
    pub(super) name: String,
    pub(super) calls: u64,
    pub(super) demand: u64,
}

pub(super) fn role(name: &str) -> RolePath {
    RolePath::new(name).unwrap()
}

pub(super) fn actor() -> String {
    "ops".to_owned()
}

pub(super) fn set_role(name: &str, weight_milli: Option<u32>) -> Command {
    Command::SetRole {
        path: role(name),
        weight_milli,
        actor: actor(),
    }
}

pub(super) fn run(name: &str) -> RunId {
    RunId::new(TaskId::new(name).unwrap(), 1)
}

pub(super) fn cpu(milli: u64) -> Resources {
    Resources {
        cpu: MilliCpu(milli),
        memory: Bytes(milli << 20),
        ..Resources::default()
    }
}

pub(super) fn claim(id: &str, in_role: &str, milli: u64, count: u32) -> Claim {
    Claim {
        id: ClaimId::new(id).unwrap(),
        role: role(in_role),
        shape: Shape {
            cpu: MilliCpu(milli),
            memory: Bytes(milli << 20),
            ..Shape::default()
        },
        count,
        priority: 0,
        labels: BTreeMap::new(),
        expected_runtime: None,
        terms: mete_model::Terms::default(),
    }
}

impl World {
    /// A new master before its first step.
    pub(super) fn unsettled() -> Self {
        let disk = MemoryDisk::new();
        let store = MemoryStore::bootstrap(&disk, [7; 16], 1).unwrap();
        Self {
            master: open(Box::new(store), 0, |_| ()).unwrap(),
            disk,
            milliseconds: 0,
            clock_offset: 0,
            failover_timeout: Span::days(7),
            principal: "local".to_owned(),
            labels: BTreeMap::new(),
            last_stream: 0,
            restarts: 0,
        }
    }

    pub(super) fn new() -> Self {
        let mut world = Self::unsettled();
        // It first raises the level and records itself.
        let is_settled =
            |state: &State| state.level() == mete_state::LEVEL && state.master(1).is_some();
        while !world.master.read_state(is_settled) {
            world.pass(20);
        }
        for name in ["a", "b"] {
            world.set_role(name);
        }
        world
    }

    /// Crashes the master and restarts it from its disk.
    pub(super) fn restart(self) -> Self {
        self.restart_with(|_| ()).unwrap()
    }

    /// Like [`Self::restart`], with other settings.
    pub(super) fn restart_with(self, tune: impl FnOnce(&mut Config)) -> Result<Self, RunError> {
        drop(self.master);
        self.disk.crash(0);
        let store = MemoryStore::open(&self.disk).unwrap();
        let restarts = self.restarts + 1;
        let master = open(Box::new(store), restarts, tune)?;
        Ok(Self {
            master,
            restarts,
            ..self
        })
    }

    fn turn(&self, tick: bool, events: Vec<Event>) -> LoopInput {
        LoopInput {
            now: Timestamp(START + self.clock_offset + self.milliseconds),
            monotonic: Monotonic(self.milliseconds),
            tick,
            events,
        }
    }

    pub(super) fn step(&mut self, events: Vec<Event>) {
        self.try_step(events).unwrap();
    }

    pub(super) fn try_step(&mut self, events: Vec<Event>) -> Result<(), Fault> {
        let turn = self.turn(true, events);
        for output in self.master.step(turn)? {
            match output {
                Output::Reply { to, answer } => drop(to.send(answer)),
                Output::Subscribed { to, answer } => drop(to.send(answer)),
                Output::SnapshotTaken { to } => drop(to.send(())),
                Output::Removed { .. } | Output::Stopped => {}
            }
        }
        Ok(())
    }

    /// Moves the clocks on without a turn.
    pub(super) fn skip(&mut self, milliseconds: u64) {
        self.milliseconds += milliseconds;
    }

    /// A world with agent "n1" and framework "f", which claims `count` one-core tasks as "c".
    pub(super) fn with_claim(agent_milli: u64, count: u32) -> (Self, Agent, Framework) {
        let mut world = Self::new();
        let agent = world.agent("n1", agent_milli);
        let mut framework = world.framework("f", &["a"]);
        world.demand(&mut framework, vec![claim("c", "a", 1000, count)]);
        (world, agent, framework)
    }

    /// An acknowledged run "t" on node "n1", so that only its agent's condition is ever resent.
    pub(super) fn running(&mut self) -> (Agent, Framework) {
        self.running_as(launch("t", "c", 1000))
    }

    /// Like [`Self::running`], with `task` as the launch of "t".
    pub(super) fn running_as(&mut self, task: AcceptLaunch) -> (Agent, Framework) {
        let agent = self.agent("n1", 8000);
        let mut framework = self.framework("f", &["a"]);
        self.demand(&mut framework, vec![claim("c", "a", 1000, 1)]);
        let offers = framework.offers();
        self.accept(&mut framework, &[offers[0].0], vec![task]);
        self.status(&agent, framework.id, status("t", 1, TaskPhase::Running));
        let items = vec![(run("t"), 1)];
        self.call(&mut framework, FrameworkAction::Acknowledge { items })
            .unwrap();
        framework.receive();
        (agent, framework)
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&State) -> T) -> T {
        self.master.read_state(read)
    }

    pub(super) fn leader(&self) -> &LeaderTerm {
        self.master.leader().unwrap()
    }

    pub(super) fn condition(&self, key: NodeKey) -> AgentCondition {
        self.read(|state| state.agent_of_key(key).unwrap().condition)
    }

    pub(super) fn close_link(&mut self, link: LinkId) {
        self.step(vec![Event::AgentClosed { link }]);
    }

    pub(super) fn close_stream(&mut self, stream: StreamId) {
        self.step(vec![Event::StreamClosed { stream }]);
    }

    /// Lets time pass in ticks.
    pub(super) fn pass(&mut self, milliseconds: u64) {
        let end = self.milliseconds + milliseconds;
        while self.milliseconds < end {
            self.milliseconds = (self.milliseconds + 20).min(end);
            self.step(Vec::new());
        }
    }

    /// Advances time in a single iteration.
    pub(super) fn jump(&mut self, milliseconds: u64) {
        self.milliseconds += milliseconds;
        self.step(Vec::new());
        self.pass(1000);
    }

    /// Advances time while these agents send heartbeats.
    pub(super) fn pass_alive(&mut self, milliseconds: u64, agents: &mut [&mut Agent]) {
        for _ in 0..milliseconds.div_ceil(1000) {
            self.pass(1000);
            self.step(agents.iter_mut().map(|it| it.heartbeat()).collect());
        }
    }

    /// Advances one second in a single iteration, in which these agents send heartbeats.
    pub(super) fn second(&mut self, agents: &mut [&mut Agent]) {
        self.skip(1000);
        self.step(agents.iter_mut().map(|it| it.heartbeat()).collect());
    }

    pub(super) fn send_call(&mut self, request: Request) -> Result<Reply, Refusal> {
        let (reply, mut answer) = oneshot::channel();
        self.step(vec![Event::Call { request, reply }]);
        answer
            .try_recv()
            .unwrap_or_else(|_| panic!("the call was not answered"))
    }

    pub(super) fn operate(&mut self, command: Command) -> Result<Reply, Refusal> {
        self.send_call(Request::operator(command))
    }

    pub(super) fn set_role(&mut self, name: &str) {
        self.operate(set_role(name, None)).unwrap();
    }

    pub(super) fn change_roles(
        &mut self,
        roles: BTreeMap<RolePath, Option<RolePatch>>,
        root: RootPatch,
    ) {
        let change = ChangeRoles {
            roles,
            root,
            actor: actor(),
            ..ChangeRoles::default()
        };
        self.operate(Command::ChangeRoles(change)).unwrap();
    }

    pub(super) fn change_role(&mut self, name: &str, patch: RolePatch) {
        self.change_roles([(role(name), Some(patch))].into(), RootPatch::default());
    }

    pub(super) fn id_of(&self, agent: &Agent) -> AgentId {
        self.read(|state| state.agent_of_key(agent.key).unwrap().id)
    }

    fn next_stream(&mut self) -> u64 {
        self.last_stream += 1;
        self.last_stream
    }

    pub(super) fn agent(&mut self, name: &str, milli: u64) -> Agent {
        let key = NodeKey(uuid::Uuid::from_u128(u128::from(self.last_stream) + 77));
        let agent = Agent {
            link: LinkId(0),
            outbox: Outbox::new(AgentQueue::new(OUTBOX_BYTES)),
            key,
            name: name.to_owned(),
            progress: 0,
        };
        self.reconnect_agent(agent, milli, Vec::new())
    }

    /// Sets whether the disk is nearly full.
    pub(super) fn fill_disk(&mut self, full: bool) {
        self.disk.set_faults(FaultPlan {
            space_low: full,
            ..FaultPlan::default()
        });
    }

    /// Builds a hello without delivering it.
    pub(super) fn hello(
        &mut self,
        key: NodeKey,
        name: &str,
        milli: u64,
        held: Vec<HeldRun>,
    ) -> Hello {
        let link = LinkId(self.next_stream());
        let outbox = Outbox::new(AgentQueue::new(OUTBOX_BYTES));
        let hello = AdmitAgent {
            agent: AgentId(uuid::Uuid::nil()),
            node_key: key,
            node_name: name.to_owned(),
            inventory: Inventory {
                total: cpu(milli),
                labels: self.labels.clone(),
                boot_id: "boot".to_owned(),
                ..Inventory::default()
            },
            held,
        };
        let event = Event::AgentHello {
            problems: Vec::new(),
            link,
            hello: Box::new(hello),
            outbox: Arc::clone(&outbox),
        };
        Hello {
            link,
            outbox,
            event,
        }
    }

    /// Opens a (new) stream for the agent.
    pub(super) fn reconnect_agent(
        &mut self,
        agent: Agent,
        milli: u64,
        held: Vec<HeldRun>,
    ) -> Agent {
        let hello = self.hello(agent.key, &agent.name, milli, held);
        self.step(vec![hello.event]);
        Agent {
            link: hello.link,
            outbox: hello.outbox,
            progress: 0,
            ..agent
        }
    }

    pub(super) fn framework(&mut self, name: &str, roles: &[&str]) -> Framework {
        self.try_subscribe(name, roles, 0).unwrap()
    }

    /// A person's own framework in a secure cluster.
    pub(super) fn personal_framework(
        &mut self,
        name: &str,
        user: &str,
        roles: &[&str],
    ) -> Framework {
        self.principal = format!("user:{user}");
        let framework = self.framework(name, roles);
        self.principal = "local".to_owned();
        framework
    }

    pub(super) fn try_subscribe(
        &mut self,
        name: &str,
        roles: &[&str],
        incarnation: u64,
    ) -> Result<Framework, Refusal> {
        self.try_resume(name, roles, incarnation, 0)
    }

    /// Builds a subscription without delivering it.
    pub(super) fn subscription(
        &mut self,
        name: &str,
        roles: &[&str],
        incarnation: u64,
    ) -> Subscription {
        let roles: Vec<RolePath> = roles.iter().map(|name| role(name)).collect();
        Subscription {
            stream: StreamId(self.next_stream()),
            outbox: Outbox::new(FrameworkQueue::new(OUTBOX_BYTES)),
            request: SubscribeRequest {
                principal: self.principal.clone(),
                name: name.to_owned(),
                incarnation,
                resume_revision: 0,
                describe_slots: false,
                settings: FrameworkSettings {
                    roles,
                    failover_timeout: Some(self.failover_timeout),
                    ..FrameworkSettings::default()
                },
            },
        }
    }

    /// Subscribes from the last revision that the process has seen.
    pub(super) fn try_resume(
        &mut self,
        name: &str,
        roles: &[&str],
        incarnation: u64,
        resume_revision: u64,
    ) -> Result<Framework, Refusal> {
        let (event, subscribing) = self.subscribe(name, roles, incarnation, resume_revision);
        self.step(vec![event]);
        self.subscribed(subscribing)
    }

    /// Builds a subscription's event for the caller to deliver.
    pub(super) fn subscribe(
        &mut self,
        name: &str,
        roles: &[&str],
        incarnation: u64,
        resume_revision: u64,
    ) -> (Event, Subscribing) {
        let mut subscription = self.subscription(name, roles, incarnation);
        subscription.request.resume_revision = resume_revision;
        let (reply, answer) = oneshot::channel();
        let subscribing = Subscribing {
            stream: subscription.stream,
            outbox: Arc::clone(&subscription.outbox),
            name: name.to_owned(),
            answer,
        };
        (subscription.event(reply), subscribing)
    }

    /// The result of a delivered subscription.
    pub(super) fn subscribed(&mut self, subscribing: Subscribing) -> Result<Framework, Refusal> {
        let Subscribing {
            stream,
            outbox,
            name,
            mut answer,
        } = subscribing;
        let id = answer.try_recv().expect("a subscription is answered")?;
        let record = self.read(|state| state.framework(id).cloned()).unwrap();
        Ok(Framework {
            id,
            incarnation: record.incarnation,
            stream,
            outbox,
            name,
            calls: 0,
            demand: record.demand_version,
        })
    }

    pub(super) fn call(
        &mut self,
        framework: &mut Framework,
        action: FrameworkAction,
    ) -> Result<Reply, Refusal> {
        let caller = framework.next_caller();
        self.send_call(Request::Framework { caller, action })
    }

    pub(super) fn demand(&mut self, framework: &mut Framework, upsert: Vec<Claim>) {
        framework.demand += 1;
        let action = FrameworkAction::UpdateDemand {
            version: framework.demand,
            upsert,
            remove: Vec::new(),
        };
        self.call(framework, action).unwrap();
    }

    pub(super) fn accept(
        &mut self,
        framework: &mut Framework,
        offers: &[OfferId],
        launches: Vec<AcceptLaunch>,
    ) -> Vec<LaunchVerdict> {
        let accept = accept_of(offers, launches);
        launched(self.call(framework, FrameworkAction::Accept(accept)))
    }

    pub(super) fn status(&mut self, agent: &Agent, of: FrameworkId, status: Status) {
        self.step(vec![Event::AgentStatuses {
            link: agent.link,
            statuses: vec![(of, status)],
        }]);
    }

    /// The agent reports the first status of a task.
    pub(super) fn report(&mut self, agent: &Agent, of: FrameworkId, name: &str, phase: TaskPhase) {
        self.status(agent, of, status(name, 1, phase));
    }

    pub(super) fn suppress(&mut self, framework: &mut Framework, roles: &[&str], suppressed: bool) {
        let action = FrameworkAction::Suppress {
            roles: roles.iter().map(|name| role(name)).collect(),
            suppressed,
        };
        self.call(framework, action).unwrap();
    }

    pub(super) fn decline(&mut self, framework: &mut Framework, offers: &[OfferId]) -> Vec<Code> {
        let action = FrameworkAction::Decline {
            offers: offers.to_vec(),
            reason: "not now".to_owned(),
            refuse: Refuse::UntilDemandChanges,
        };
        let Ok(Reply::Offers { verdicts }) = self.call(framework, action) else {
            panic!("a decline has a verdict for each offer");
        };
        verdicts.iter().map(|verdict| verdict.code).collect()
    }
}

pub(super) fn accept_of(offers: &[OfferId], launches: Vec<AcceptLaunch>) -> Accept {
    Accept {
        offers: offers.to_vec(),
        launches,
        each_alone: false,
        unused_reason: String::new(),
        unused_refuse: None,
    }
}

pub(super) fn launched(answer: Result<Reply, Refusal>) -> Vec<LaunchVerdict> {
    let Ok(Reply::Applied {
        verdict: Verdict::Launched(verdicts),
        ..
    }) = answer
    else {
        panic!("an accept has a verdict for each launch");
    };
    verdicts
}

pub(super) fn codes(verdicts: &[LaunchVerdict]) -> Vec<Code> {
    verdicts.iter().map(|verdict| verdict.code).collect()
}

pub(super) fn launch(name: &str, of_claim: &str, milli: u64) -> AcceptLaunch {
    AcceptLaunch {
        run: run(name),
        claim: Some(ClaimId::new(of_claim).unwrap()),
        agent: None,
        resources: cpu(milli),
        spec: Arc::new(TaskSpec {
            command: vec!["true".to_owned()],
            ..TaskSpec::default()
        }),
        environment: BTreeMap::new(),
        labels: BTreeMap::new(),
        replaces: None,
    }
}

/// What an agent reports for a running task that has sent one status.
pub(super) fn held_run(framework: &Framework, name: &str) -> HeldRun {
    HeldRun {
        framework: framework.id,
        run: run(name),
        phase: TaskPhase::Running,
        last_sequence: 1,
    }
}

/// A claim of one-core tasks that start all together or not at all.
pub(super) fn gang_claim(id: &str, in_role: &str, count: u32) -> Claim {
    let terms = ClaimTerms {
        min: count,
        ..ClaimTerms::default()
    };
    Claim {
        terms: terms.into(),
        ..claim(id, in_role, 1000, count)
    }
}

pub(super) fn status(name: &str, sequence: u64, phase: TaskPhase) -> Status {
    Status {
        run: run(name),
        sequence,
        phase,
        reason: None,
        message: String::new(),
        source: StatusSource::Agent,
        at: Timestamp(START),
        exit: None,
        usage: None,
        coalesced: false,
        resized: 0,
        details: Default::default(),
    }
}

fn open(
    store: Box<MemoryStore>,
    restarts: u64,
    tune: impl FnOnce(&mut Config),
) -> Result<Master, RunError> {
    let mut config = Config::single(Storage::Memory);
    tune(&mut config);
    let opened = Master::open(
        &config,
        store,
        Box::new(SeededIds::new(restarts)),
        "here:1".to_owned(),
    );
    opened.map_err(RunError::from)
}

/// Takes the messages queued on an agent's stream.
pub(super) fn queued(outbox: &AgentOutbox) -> Vec<Message> {
    let mut queued = Vec::new();
    while let Popped::Item(Ok(message)) = outbox.put(Queue::pop) {
        queued.extend(message.message);
    }
    queued
}

impl Agent {
    fn heartbeat(&mut self) -> Event {
        self.progress += 1;
        let (link, progress) = (self.link, self.progress);
        Event::AgentBeacon { link, progress }
    }

    /// Takes the queued messages.
    pub(super) fn receive(&self) -> Vec<Message> {
        queued(&self.outbox)
    }

    /// The task names in the queued start messages.
    pub(super) fn starts(&self) -> Vec<String> {
        let mut names = Vec::new();
        for message in self.receive() {
            if let Message::StartTasks(start) = message {
                names.extend(start.tasks.into_iter().map(|task| {
                    task.run
                        .and_then(|run| run.run)
                        .map(|run| run.task)
                        .unwrap_or_default()
                }));
            }
        }
        names
    }
}

impl Framework {
    pub(super) fn next_caller(&mut self) -> Caller {
        self.calls += 1;
        Caller {
            framework: self.id,
            incarnation: self.incarnation,
            call: self.calls,
            answered: self.calls - 1,
        }
    }

    /// Takes the queued events.
    pub(super) fn receive(&self) -> Vec<wire::Event> {
        let mut events = Vec::new();
        loop {
            match self.outbox.put(Queue::pop) {
                Popped::Item(Ok(event)) => events.push(event),
                Popped::Soon => {}
                Popped::Item(Err(_)) | Popped::Empty | Popped::End => return events,
            }
        }
    }

    /// The queued offers, with their agents' names.
    pub(super) fn offers(&self) -> Vec<(OfferId, wire::Offer)> {
        offers_in(&self.receive())
    }
}

pub(super) fn offers_in(events: &[wire::Event]) -> Vec<(OfferId, wire::Offer)> {
    let mut found = Vec::new();
    for event in events {
        if let Some(event::Event::Offers(offers)) = &event.event {
            for offer in &offers.offers {
                let id = offer.id.unwrap();
                let id = OfferId {
                    term: id.term,
                    number: id.number,
                };
                found.push((id, offer.clone()));
            }
        }
    }
    found
}

pub(super) fn rescinds_in(events: &[wire::Event]) -> Vec<(usize, String)> {
    let rescinds = events.iter().filter_map(|event| match &event.event {
        Some(event::Event::Rescinded(rescinded)) => {
            Some((rescinded.offers.len(), rescinded.reason.clone()))
        }
        _ => None,
    });
    rescinds.collect()
}

pub(super) fn phases_in(events: &[wire::Event]) -> Vec<(String, u64)> {
    let statuses = events.iter().filter_map(|event| match &event.event {
        Some(event::Event::Status(status)) => {
            let run = status.run.clone().and_then(|run| run.run).unwrap();
            Some((run.task, status.sequence))
        }
        _ => None,
    });
    statuses.collect()
}

pub(super) fn moved_in(events: &[wire::Event]) -> Option<String> {
    events.iter().find_map(|event| match &event.event {
        Some(event::Event::Moved(moved)) => Some(moved.code.clone()),
        _ => None,
    })
}
