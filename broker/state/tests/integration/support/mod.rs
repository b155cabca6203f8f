//! Helpers for golden scripts and property tests: inventories, command builders and a step that
//! checks all general properties.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use mete_model::quota::CountedName;
use mete_model::{
    AgentId, Bytes, Claim, ClaimId, ClassPath, Code, Counters, Counts, DeviceId, DeviceShare,
    DeviceWant, FrameworkId, Inventory, MilliCpu, NodeKey, Resources, RolePath, RunId, Shape,
    Status, StatusSource, TaskPhase, TaskSpec, Timestamp,
};
use mete_state::command::{AdmitAgent, FrameworkSettings, Launch, LaunchTask, Subscribe};
use mete_state::{
    Caller, Change, Command, Outcome, Preview, Rejection, RestoreParams, Stamped, State, Ticket,
    Verdict, invariants,
};
use uuid::Uuid;

/// Ids in tests: a letter for the kind, a number.
pub(crate) fn agent_id(number: u128) -> AgentId {
    AgentId(Uuid::from_u128(0xa000_0000 + number))
}

pub(crate) fn framework_id(number: u128) -> FrameworkId {
    FrameworkId(Uuid::from_u128(0xf000_0000 + number))
}

pub(crate) fn node_key(number: u128) -> NodeKey {
    NodeKey(Uuid::from_u128(0xe000_0000 + number))
}

pub(crate) fn role(path: &str) -> RolePath {
    RolePath::new(path).expect("a role path")
}

pub(crate) fn claim_id(id: &str) -> ClaimId {
    ClaimId::new(id).expect("a claim id")
}

pub(crate) fn run_id(text: &str) -> RunId {
    text.parse().expect("a run")
}

pub(crate) fn device(id: &str, milli: u32) -> DeviceShare {
    DeviceShare {
        id: DeviceId::new(id).expect("a device id"),
        class: ClassPath::new("gpu/t4").expect("a class"),
        milli,
    }
}

/// A command may lower the total, but never grants more than it.
fn check_licence_totals(before: &State, after: &State) {
    let (had, total) = (before.used_in_all().counted(), after.counted_total());
    for (name, used) in after.used_in_all().counted().iter() {
        let max = total.get(name).max(had.get(name));
        assert!(used <= max, "{used} of {} are used", name.as_str());
    }
}

/// Adds licences to a task's resources.
pub(crate) fn licensed(resources: Resources, count: u64) -> Resources {
    Resources {
        counted: licences(count),
        ..resources
    }
}

pub(crate) fn licences(count: u64) -> Counts {
    let name = CountedName::new("matlab").expect("a name");
    [(name, count)].into_iter().collect()
}

pub(crate) fn resources(
    cpu: u64,
    memory: u64,
    cores: &str,
    devices: Vec<DeviceShare>,
) -> Resources {
    Resources {
        cpu: MilliCpu(cpu),
        memory: Bytes(memory),
        disk: Bytes(0),
        cores: cores.parse().expect("cores"),
        devices,
        ..Resources::default()
    }
}

/// Four cores, 1000 bytes, two GPUs.
pub(crate) fn machine(boot: &str) -> Inventory {
    Inventory {
        total: resources(
            4000,
            1000,
            "0-3",
            vec![device("g1", 1000), device("g2", 1000)],
        ),
        topology_epoch: 1,
        boot_id: boot.to_owned(),
        ..Inventory::default()
    }
}

/// Makes one of the two GPUs a partition of the other. It applies to agent 1 and any agent that
/// registers with its key.
pub(crate) fn split(mut inventory: Inventory, has_parts: bool) -> Inventory {
    if !has_parts {
        return inventory;
    }
    let id = |text| DeviceId::new(text).expect("a device id");
    let draws = [(id("g1"), licences(2)), (id("g2"), licences(1))];
    inventory.total.counters = Counters::of_total(licences(2), draws.into_iter().collect());
    inventory
}

pub(crate) fn admit(number: u128, inventory: Inventory) -> AdmitAgent {
    AdmitAgent {
        agent: agent_id(number),
        node_key: node_key(number),
        node_name: format!("n{number}"),
        inventory,
        held: Vec::new(),
    }
}

pub(crate) fn settings(roles: &[&str]) -> FrameworkSettings {
    FrameworkSettings {
        roles: roles.iter().map(|path| role(path)).collect(),
        ..FrameworkSettings::default()
    }
}

/// The first subscription of the framework `f<number>`.
pub(crate) fn new_framework(number: u128, roles: &[&str]) -> Subscribe {
    Subscribe {
        framework: framework_id(number),
        principal: "p".to_owned(),
        name: format!("f{number}"),
        incarnation: 0,
        settings: settings(roles),
    }
}

pub(crate) fn set_role(path: &str) -> Command {
    Command::SetRole {
        path: role(path),
        weight_milli: None,
        actor: String::new(),
    }
}

/// The caller of a call that has no number.
pub(crate) fn unnumbered(framework: FrameworkId, incarnation: u64) -> Caller {
    Caller {
        framework,
        incarnation,
        call: 0,
        answered: 0,
    }
}

/// Records one status from an agent.
pub(crate) fn report(agent: AgentId, framework: FrameworkId, status: Status) -> Command {
    let statuses = vec![(framework, status)];
    Command::RecordStatuses { agent, statuses }
}

pub(crate) fn claim(id: &str, role_path: &str, cpu: u64, count: u32) -> Claim {
    Claim {
        id: claim_id(id),
        role: role(role_path),
        shape: Shape {
            cpu: MilliCpu(cpu),
            ..Shape::default()
        },
        count,
        priority: 0,
        labels: BTreeMap::new(),
        expected_runtime: None,
        terms: mete_model::Terms::default(),
    }
}

pub(crate) fn want(class: &str, count: u32, milli: u32) -> DeviceWant {
    DeviceWant {
        class: ClassPath::new(class).expect("a class"),
        count,
        milli,
    }
}

pub(crate) fn task(run: RunId, claim: Option<ClaimId>, resources: Resources) -> LaunchTask {
    LaunchTask {
        run,
        claim,
        resources,
        spec: Arc::new(TaskSpec {
            command: vec!["true".to_owned()],
            ..TaskSpec::default()
        }),
        environment: BTreeMap::new(),
        labels: BTreeMap::new(),
        replaces: None,
    }
}

fn group() -> mete_model::ContainerGroup {
    mete_model::ContainerGroup::single(mete_model::Container {
        name: "main".to_owned(),
        image: "image".to_owned(),
        ..Default::default()
    })
}

/// Makes a task one container.
pub(crate) fn contain(task: &mut LaunchTask) {
    let spec = Arc::make_mut(&mut task.spec);
    (spec.command, spec.containers) = (Vec::new(), Some(Box::new(group())));
}

/// Resizes a container task.
pub(crate) fn resize(caller: Caller, run: RunId, resources: Resources) -> Command {
    let size = Box::new(mete_model::Size {
        resources,
        group: mete_model::GroupSize::of(&group()),
        ..Default::default()
    });
    Command::Resize { caller, run, size }
}

pub(crate) fn status(run: RunId, sequence: u64, phase: TaskPhase, reason: Option<Code>) -> Status {
    Status {
        run,
        sequence,
        phase,
        reason,
        message: String::new(),
        source: StatusSource::Agent,
        at: Timestamp(0),
        exit: None,
        usage: None,
        coalesced: false,
        resized: 0,
        details: Default::default(),
    }
}

/// A replica pair and the log index; every step checks what must hold after any command.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) state: State,
    replica: State,
    pub(crate) revision: u64,
    pub(crate) clock: Timestamp,
    /// Copies taken some commands ago, each with the state's digest at that moment.
    copies: VecDeque<(State, u64)>,
}

/// The number of commands after which a copy is checked.
const COPY_AGE: usize = 20;

impl Cluster {
    /// Applies a command and verifies that `check` predicted it, a refusal changed nothing, the
    /// invariants hold, the replica is equal, and a snapshot round-trips.
    pub(crate) fn step(&mut self, command: Command) -> Result<Outcome, Rejection> {
        let stamped = Stamped {
            at: self.clock,
            command,
        };
        let digest = self.state.digest();
        let revision = self.state.revision();
        let before = self.state.clone();
        let preview = self.state.check(&stamped);
        if let Some(caller) = stamped.command.caller() {
            answered_as_checked(&self.state, *caller);
        }
        self.revision += 1;
        let result = self.state.apply(self.revision, &stamped);
        let replicas = self.replica.apply(self.revision, &stamped);
        assert_eq!(result, replicas, "replicas answer alike");

        match (&preview, &result) {
            (Err(predicted), Err(got)) => {
                assert_eq!(predicted, got, "check and apply refuse alike");
                assert_eq!(self.state.digest(), digest, "a refusal changes nothing");
            }
            (Ok(Preview::Repeat { revision, verdict }), Ok(got)) => {
                assert_eq!((revision, verdict), (&got.revision, &got.verdict));
                assert!(got.effects.is_empty() && got.changes.is_empty(), "{got:?}");
                assert_eq!(self.state.digest(), digest, "a repeat changes nothing");
            }
            (Ok(Preview::NoChange(verdict)), Ok(got)) => {
                assert_eq!(verdict, &got.verdict);
                assert!(got.effects.is_empty() && got.changes.is_empty(), "{got:?}");
            }
            (Ok(Preview::Change), Ok(got)) => {
                assert_eq!(got.revision, self.revision);
                assert!(self.state.revision() > revision);
            }
            (Ok(_), Err(_)) | (Err(_), Ok(_)) => {
                panic!("check said {preview:?}, apply {result:?}");
            }
        }
        if let Ok(outcome) = &result {
            check_changes_are_listed(&before, &self.state, outcome);
            check_licence_totals(&before, &self.state);
            if outcome.revision == self.revision {
                gangs_start_whole(&self.state, &stamped.command, outcome);
            }
        }
        self.verify();
        self.take_copy();
        result
    }

    /// Continues as a cluster restored from a backup of the current state.
    pub(crate) fn restore(&mut self) {
        let params = RestoreParams {
            cluster: [7; 16],
            at: self.clock,
            above: 3,
        };
        let parts = State::from_parts(self.state.to_parts()).expect("its own parts");
        self.state = parts.restored_from_backup(&params);
        self.replica = self.state.clone();
        self.revision = self.state.revision();
        self.copies.clear();
        self.verify();
    }

    /// Checks that later commands do not affect a clone.
    fn take_copy(&mut self) {
        let digest = self.state.digest();
        self.copies.push_back((self.state.clone(), digest));
        if self.copies.len() > COPY_AGE
            && let Some((copy, digest)) = self.copies.pop_front()
        {
            assert_eq!(copy.digest(), digest, "a copy that was taken");
            assert_eq!(invariants::check(&copy), []);
            let rebuilt = State::from_parts(copy.to_parts()).expect("parts of a state");
            assert_eq!(rebuilt.digest(), digest, "the state they make");
        }
    }

    fn verify(&self) {
        let violations = invariants::check(&self.state);
        assert!(violations.is_empty(), "{violations:#?}");
        let digest = self.state.digest();
        assert_eq!(digest, self.replica.digest(), "replicas are equal");
        let rebuilt = State::from_parts(self.state.to_parts()).expect("its own parts");
        assert_eq!(digest, rebuilt.digest(), "a snapshot gives the same state");
        let violations = invariants::check(&rebuilt);
        assert!(violations.is_empty(), "after a snapshot: {violations:#?}");
        assert_eq!(owed(&self.state), owed(&rebuilt));
        assert_eq!(self.state.next_due(), rebuilt.next_due());
        for agent in self.state.agents() {
            assert_eq!(self.state.free(agent.id), rebuilt.free(agent.id));
        }
    }
}

/// Checks that a launch leaves each gang with at least its minimum.
fn gangs_start_whole(state: &State, command: &Command, outcome: &Outcome) {
    let launches: Vec<&Launch> = if let Command::Launch(launch) = command {
        vec![launch]
    } else if let Command::LaunchTogether(together) = command {
        together.parts().collect()
    } else {
        return;
    };
    let Verdict::Launched(verdicts) = &outcome.verdict else {
        panic!("a launch was answered with {:?}", outcome.verdict);
    };
    let tasks = launches.iter().flat_map(|launch| &launch.tasks);
    for (task, verdict) in tasks.zip(verdicts) {
        let Some(id) = task.claim.as_ref().filter(|_| verdict.code == Code::Ok) else {
            continue;
        };
        let framework = launches[0].caller.framework;
        let record = state.claim(framework, id).expect("it was launched for it");
        let (min, live) = (record.claim.terms.min, state.members(framework, id));
        assert!(min < 2 || live >= min, "{live} of {min} tasks of {id} live");
    }
}

/// Rows and views are patched from an outcome's changes, so these must list every difference.
fn check_changes_are_listed(before: &State, after: &State, outcome: &Outcome) {
    let (before, after) = (objects(before), objects(after));
    for change in before.keys().chain(after.keys()) {
        if before.get(change) != after.get(change) {
            let is_listed = outcome.changes.contains(change);
            assert!(
                is_listed,
                "{change:?} has changed and is not named in {outcome:?}"
            );
        }
    }
}

/// The visible form of every object that a change can name.
fn objects(state: &State) -> BTreeMap<Change, String> {
    let mut objects = BTreeMap::new();
    for agent in state.agents() {
        let shown = format!("{agent:?} {:?}", state.free(agent.id));
        objects.insert(Change::Agent(agent.id), shown);
    }
    for framework in state.frameworks() {
        let used: Vec<_> = state.used_by_framework(framework.id).collect();
        // The answered calls are not visible.
        let shown = (
            &framework.settings,
            framework.incarnation,
            framework.away,
            framework.demand_version,
            state.store_bytes(framework.id),
            state.run_count(framework.id),
        );
        objects.insert(
            Change::Framework(framework.id),
            format!("{shown:?} {used:?}"),
        );
    }
    for tombstone in state.tombstones() {
        let shown = (tombstone.framework, tombstone.torn_down);
        objects.insert(Change::Framework(tombstone.framework), format!("{shown:?}"));
    }
    for role in state.roles() {
        let holders = state
            .frameworks()
            .filter(|it| it.settings.roles.contains(&role.path));
        let holders: Vec<FrameworkId> = holders.map(|framework| framework.id).collect();
        let claims = state.frameworks().flat_map(|it| state.claims(it.id));
        let waiting = claims.filter(|record| record.claim.role == role.path);
        let waiting: u32 = waiting.map(|record| record.remaining()).sum();
        let used = state.used_by_role(&role.path);
        let tickets = state.open_tickets().filter(|it| it.claimant.is_some());
        let tickets = tickets.filter(|it| it.role.as_ref() == Some(&role.path));
        let summary = |it: &Ticket| (it.id, it.deadline, it.live().count());
        let tickets: Vec<_> = tickets.map(summary).collect();
        let shown = format!("{role:?} {used:?} {holders:?} {waiting} {tickets:?}");
        objects.insert(Change::Role(role.path.clone()), shown);
    }
    for framework in state.frameworks() {
        for record in state.claims(framework.id) {
            let change = Change::Claim(framework.id, record.claim.id.clone());
            objects.insert(change, format!("{record:?}"));
        }
    }
    for run in state.all_runs().chain(state.history()) {
        let change = Change::Run(run.framework, run.id.clone());
        objects.insert(change, format!("{run:?}"));
    }
    objects
}

/// Checks that `State::answered` agrees with `State::check` for a caller.
fn answered_as_checked(state: &State, caller: Caller) {
    let probe = Command::Suppress {
        caller,
        roles: Vec::new(),
        suppressed: false,
    };
    let checked = state.check(&Stamped {
        at: state.clock(),
        command: probe,
    });
    let checked = checked.map(|preview| match preview {
        Preview::Repeat { revision, verdict } => Some((revision, verdict)),
        Preview::NoChange(_) | Preview::Change => None,
    });
    assert_eq!(state.answered(&caller), checked);
}

/// All pending effects: first for agents, by run, then for frameworks.
pub(crate) fn owed(state: &State) -> Vec<mete_state::Effect> {
    let runs = state.all_runs().filter(|run| !run.phase.is_terminal());
    let agents = runs.flat_map(|of| {
        let owed = state.owed_to_agent(of.agent).into_iter();
        owed.filter(|effect| {
            let (mete_state::Effect::StartTask { framework, run, .. }
            | mete_state::Effect::ResizeTask { framework, run, .. }
            | mete_state::Effect::SuspendTask { framework, run, .. }
            | mete_state::Effect::OpenGate { framework, run, .. }
            | mete_state::Effect::KillTask { framework, run, .. }) = effect
            else {
                panic!("an agent is owed {effect:?}");
            };
            (*framework, run) == (of.framework, &of.id)
        })
    });
    let frameworks = state.frameworks();
    let frameworks = frameworks.flat_map(|framework| state.owed_to_framework(framework.id));
    agents.chain(frameworks).collect()
}
