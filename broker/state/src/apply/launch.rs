//! Validates launches against the ledger and grants their resources.
//!
//! This is the authoritative check; offers are unknown here. A launch's tasks are checked together,
//! so no two get the same core, and one refusal refuses all unless `each_alone` is set. A refused
//! task leaves no record, and its verdict names what is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::AWAIT_OFFER;
use mete_model::quota::Charge;
use mete_model::resources::Shortage;
use mete_model::{
    AgentId, ClaimId, Code, Counters, Counts, FrameworkId, GrantId, Resources, RunId, TaskSpec,
};

use super::billing::{self, Quote};
use super::role_tree::{self, Limit};
use super::validate::{Faults, bytes_of};
use super::{ApplyContext, Plan, calls, gangs, policy, preview_of, replace, tickets};
use crate::caps::LaunchCaps;
use crate::command::{AgentCondition, Caller, Launch, LaunchTask, LaunchTogether};
use crate::cow_map::CowMap;
use crate::effect::{Change, Effect, LaunchVerdict, Verdict};
use crate::limits::{LABEL_BYTES, RUNS_OF_A_FRAMEWORK, SPEC_BYTES, TASKS_OF_A_LAUNCH};
use crate::record::{Places, Replacement, Resizing, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::texts::Texts;

/// A launch with a verdict for each task; grants are numbered when it is written.
#[derive(Debug)]
pub(crate) struct Launching<'a> {
    /// Several only for a gang that starts on several agents.
    launches: Vec<&'a Launch>,
    verdicts: Vec<LaunchVerdict>,
    quotes: Vec<Quote>,
    passes: bool,
}

pub(crate) fn launch<'a>(state: &State, launch: &'a Launch) -> Result<Launching<'a>, Rejection> {
    check_tasks(state, vec![launch])
}

/// Launches on several agents, all or nothing.
pub(crate) fn together<'a>(
    state: &State,
    together: &'a LaunchTogether,
) -> Result<Launching<'a>, Rejection> {
    gangs::validate(together)?;
    check_tasks(state, together.parts().collect())
}

/// Validates launches that share a caller and role. Usually there is only one.
fn check_tasks<'a>(state: &State, launches: Vec<&'a Launch>) -> Result<Launching<'a>, Rejection> {
    let Some(launch) = launches.first().copied() else {
        return Err(Rejection::field("launches", "at least one is needed"));
    };
    let framework = calls::find(state, launch.caller.framework)?;
    validate(&launches)?;
    if framework
        .settings
        .roles
        .binary_search(&launch.role)
        .is_err()
    {
        return Err(Rejection::new(
            Code::Denied,
            format!(
                "framework '{}' does not hold role '{}'",
                framework.name, launch.role
            ),
        ));
    }
    let held = state.runs.get(&framework.id).map_or(0, CowMap::len);
    let tasks = launches.iter().flat_map(|launch| &launch.tasks);
    if tasks.clone().any(|task| !task.resources.ports().is_empty()) {
        super::masters::require_level(state, crate::PORTS_LEVEL, "ports")?;
    }
    let execs = tasks.clone().map(|task| &task.spec.exec);
    let mut files = execs.flat_map(|it| it.script.iter().chain(&it.files));
    if state.level() < crate::BYTES_LEVEL && files.any(|it| str::from_utf8(&it.content).is_err()) {
        super::masters::require_level(state, crate::BYTES_LEVEL, "files that are not UTF-8")?;
    }
    if held.saturating_add(tasks.clone().count()) > RUNS_OF_A_FRAMEWORK {
        return Err(Rejection::new(
            Code::Busy,
            format!(
                "{held} runs are live or not acknowledged, and the limit is \
                 {RUNS_OF_A_FRAMEWORK}; acknowledge those that have ended"
            ),
        ));
    }
    let mut validator = Validator::new(state, launch);
    let mut verdicts: Vec<LaunchVerdict> = Vec::with_capacity(tasks.clone().count());
    let quotes = billing::quotes(state, &launches);
    let mut rest = quotes.iter();
    for (at, launch) in launches.iter().enumerate() {
        if at > 0 {
            validator.switch_agent(launch);
        }
        verdicts.extend(
            launch
                .tasks
                .iter()
                .zip(&mut rest)
                .map(|(task, quote)| validator.verdict(task, quote)),
        );
    }
    let is_ok = |verdict: &LaunchVerdict| verdict.code == Code::Ok;
    // If one refusal refuses all, report its cause rather than the resulting incomplete gang.
    if launch.each_alone || verdicts.iter().all(is_ok) {
        gangs::enforce_minimum(state, launch.caller.framework, tasks, &mut verdicts);
    }
    if !launch.each_alone && !verdicts.iter().all(is_ok) {
        for verdict in verdicts.iter_mut().filter(|verdict| is_ok(verdict)) {
            let detail = "another task of the same launch was refused".to_owned();
            *verdict = refused(Code::NotAlone, detail);
        }
    }
    let passes = verdicts.iter().any(is_ok);
    Ok(Launching {
        launches,
        verdicts,
        quotes,
        passes,
    })
}

/// Checks that a run may be granted `more`, by the rules of a launch without a claim.
pub(super) fn check_growth(
    state: &State,
    caller: Caller,
    run: &Run,
    more: &Resources,
) -> Result<(), LaunchVerdict> {
    let inventory = state.inventory(run.agent);
    let launch = Launch {
        caller,
        role: run.role.clone(),
        agent: run.agent,
        topology_epoch: inventory.map_or(0, |inventory| inventory.topology_epoch),
        tasks: Vec::new(),
        each_alone: false,
    };
    let mut validator = Validator::new(state, &launch);
    let is_adopted = state.adopts_growth(run, more);
    validator.available(is_adopted)?;
    if is_adopted {
        return validator.take_adopted(more);
    }
    validator.within_limits(more)?;
    policy::admit_growth(state, run, &Charge::of(more))?;
    validator.take(more)
}

/// Checks that a suspended run can have back what it has lent. It is no new work, so its node need not take any.
pub(crate) fn check_return(
    state: &State,
    run: &Run,
    lent: &Resources,
) -> Result<(), LaunchVerdict> {
    let launch = Launch {
        caller: Caller {
            framework: run.framework,
            incarnation: 0,
            call: 0,
            answered: 0,
        },
        role: run.role.clone(),
        agent: run.agent,
        topology_epoch: 0,
        tasks: Vec::new(),
        each_alone: false,
    };
    Validator::new(state, &launch).within_limits(lent)?;
    policy::admit_growth(state, run, &Charge::of(lent))?;
    let shortage = state
        .available(run.agent)
        .unwrap_or_default()
        .shortage(lent);
    shortage.map_or(Ok(()), |it| Err(refused(Code::NotEnough, it.to_string())))
}

pub(crate) fn refused(code: Code, detail: String) -> LaunchVerdict {
    LaunchVerdict {
        code,
        detail,
        grant: None,
    }
}

/// The validation that does not depend on the state.
fn validate(launches: &[&Launch]) -> Result<(), Rejection> {
    let mut faults = Faults::default();
    if launches.iter().any(|launch| launch.tasks.is_empty()) {
        faults.add("launches", "at least one is needed");
    }
    let tasks = launches.iter().flat_map(|launch| &launch.tasks);
    faults.list("launches", tasks.clone().count(), TASKS_OF_A_LAUNCH);
    let mut runs: BTreeSet<&RunId> = BTreeSet::new();
    let mut last: Option<&Arc<TaskSpec>> = None;
    for (at, task) in tasks.enumerate() {
        let field = format!("launches[{at}]");
        if task.run.attempt == 0 {
            faults.add(format!("{field}.run.attempt"), "must be at least 1");
        }
        if !runs.insert(&task.run) {
            let fault = format!("{} is launched twice", task.run);
            faults.add(format!("{field}.run"), fault);
        }
        faults.grant(&format!("{field}.resources"), &task.resources);
        // Tasks share their spec, so validate each copy once.
        if !last.is_some_and(|last| Arc::ptr_eq(last, &task.spec)) {
            faults.spec(&format!("{field}.spec"), &task.spec);
            last = Some(&task.spec);
        }
        let labels = bytes_of(&task.labels).saturating_add(bytes_of(&task.spec.labels));
        if labels > LABEL_BYTES {
            let fault = format!(
                "total {labels} bytes including the spec's labels; the limit is {LABEL_BYTES}"
            );
            faults.add(format!("{field}.labels"), fault);
        }
        if bytes_of(&task.environment) > SPEC_BYTES {
            let fault = format!("exceeds the limit of {SPEC_BYTES} bytes");
            faults.add(format!("{field}.environment"), fault);
        }
    }
    faults.result()
}

/// One agent's resources after the launch's earlier tasks.
struct AgentResources<'a> {
    /// Why no task can pass at all.
    unavailable: Option<(Code, String)>,
    total: Resources,
    /// Neither granted nor earmarked for tickets.
    left: Resources,
    /// What tickets hold there for this framework's claims, in addition to `left`.
    earmarked: BTreeMap<&'a ClaimId, Resources>,
}

impl<'a> AgentResources<'a> {
    fn of(state: &'a State, launch: &Launch) -> Self {
        let holdings = state.ledger.holdings(launch.agent);
        Self {
            unavailable: closed_to_all(state, launch.agent),
            total: holdings.map(|held| held.total.clone()).unwrap_or_default(),
            left: state.available(launch.agent).unwrap_or_default(),
            earmarked: earmarked(state, launch),
        }
    }
}

/// Checks tasks in order, tracking what the earlier ones have taken.
struct Validator<'a> {
    state: &'a State,
    launch: &'a Launch,
    agent: AgentResources<'a>,
    /// The launch's other agents.
    other_agents: BTreeMap<AgentId, AgentResources<'a>>,
    claimed: BTreeMap<&'a ClaimId, u32>,
    /// Runs that earlier tasks replace.
    replaced: BTreeSet<&'a RunId>,
    /// Free cluster-wide counted resources.
    counted: Counts,
    sums: Sums,
    limits: Vec<Limit<'a>>,
    caps: LaunchCaps,
}

/// The sums of all grants in the cluster, which must not overflow.
struct Sums {
    cpu: u64,
    memory: u64,
    disk: u64,
}

impl<'a> Validator<'a> {
    fn new(state: &'a State, launch: &'a Launch) -> Self {
        use mete_model::quota::Kind;
        let all = state.ledger.all();
        Self {
            state,
            launch,
            agent: AgentResources::of(state, launch),
            other_agents: BTreeMap::new(),
            claimed: BTreeMap::new(),
            replaced: BTreeSet::new(),
            counted: state.counted_free(),
            sums: Sums {
                cpu: all.get(&Kind::Cpu),
                memory: all.get(&Kind::Memory),
                disk: all.get(&Kind::Disk),
            },
            limits: role_tree::limits_of(state, &launch.role),
            caps: LaunchCaps::default(),
        }
    }

    /// Switches to another agent, keeping the cluster-wide sums.
    fn switch_agent(&mut self, launch: &'a Launch) {
        if launch.agent != self.launch.agent {
            let next = self.other_agents.remove(&launch.agent);
            let next = next.unwrap_or_else(|| AgentResources::of(self.state, launch));
            let left = std::mem::replace(&mut self.agent, next);
            self.other_agents.insert(self.launch.agent, left);
        }
        self.launch = launch;
    }

    fn verdict(&mut self, task: &'a LaunchTask, quote: &Quote) -> LaunchVerdict {
        if let Some(exists) = existing(self.state, self.launch.caller.framework, &task.run) {
            return exists;
        }
        #[cfg(debug_assertions)]
        if crate::broken::launches_are_unchecked() {
            return refused(Code::Ok, String::new());
        }
        let is_adopted = self.state.adopts(&task.spec);
        if let Err(verdict) = self
            .available(is_adopted)
            .and_then(|()| self.check_replaces(task))
        {
            return verdict;
        }
        let remaining = match self.remaining(task) {
            Ok(remaining) => remaining,
            Err(verdict) => return verdict,
        };
        let charge = match self.within_limits(&task.resources) {
            Ok(charge) => charge,
            Err(_) if is_adopted => Charge::of(&task.resources),
            Err(verdict) => return verdict,
        };
        let admitted = match policy::admit(self.state, (self.launch, task), quote, &self.caps) {
            Ok(admitted) => admitted,
            Err(_) if is_adopted => None,
            Err(verdict) => return verdict,
        };
        if let Some(short) = self.counted.shortage(&task.resources.counted) {
            return refused(
                Code::NotEnough,
                role_tree::counted_shortage(self.state, short),
            );
        }
        let taken = if is_adopted {
            self.take_adopted(&task.resources)
        } else {
            self.take_earmarked(task)
        };
        if let Err(verdict) = taken {
            return verdict;
        }
        self.counted.subtract(&task.resources.counted);
        if let Some((caps, charge)) = admitted {
            self.caps.add(self.state, caps, charge);
        }
        for limit in &mut self.limits {
            limit.take(&charge);
        }
        if let (Some(claim), Some(remaining)) = (&task.claim, remaining) {
            self.claimed.insert(claim, remaining.saturating_sub(1));
        }
        self.replaced.extend(&task.replaces);
        LaunchVerdict {
            code: Code::Ok,
            detail: String::new(),
            grant: None,
        }
    }

    /// Checks that the agent takes new work. For an adopted pod, it only has to be ready.
    fn available(&self, is_adopted: bool) -> Result<(), LaunchVerdict> {
        let Some((code, why)) = &self.agent.unavailable else {
            return Ok(());
        };
        let agent = self.state.agent(self.launch.agent);
        if is_adopted && agent.is_some_and(|it| it.condition == AgentCondition::Ready) {
            return Ok(());
        }
        Err(refused(*code, why.clone()))
    }

    /// Like [`Self::take`], but shared CPU, memory and disk may exceed what is left.
    fn take_adopted(&mut self, wanted: &Resources) -> Result<(), LaunchVerdict> {
        let before = self.agent.left.clone();
        self.agent.left.add(&Resources {
            cpu: wanted.shared_cpu(),
            memory: wanted.memory,
            disk: wanted.disk,
            ..Resources::default()
        });
        let taken = self.take(wanted);
        self.agent.left = before;
        taken.map(|()| self.agent.left.saturating_subtract(wanted))
    }

    /// Checks that the run which the task replaces is replaceable, and by this task alone.
    fn check_replaces(&self, task: &LaunchTask) -> Result<(), LaunchVerdict> {
        let Some(old) = &task.replaces else {
            return Ok(());
        };
        let why = if self.replaced.contains(old) {
            Some(format!(
                "another task of the same launch takes the place of {old}"
            ))
        } else {
            let framework = self.launch.caller.framework;
            self.state.not_replaceable(framework, old)
        };
        match why {
            Some(why) => Err(refused(Code::NotReplaceable, why)),
            None => Ok(()),
        }
    }

    /// How many of the task's claim may still be launched, at least one; `None` without a claim.
    fn remaining(&self, task: &LaunchTask) -> Result<Option<u32>, LaunchVerdict> {
        let Some(id) = &task.claim else {
            return Ok(None);
        };
        let framework = self.launch.caller.framework;
        let refuse = |detail: String| Err(refused(Code::NotOffered, detail));
        let Some(record) = self.state.claim(framework, id) else {
            return refuse(format!("claim '{id}' is not declared, or was withdrawn"));
        };
        if record.claim.role != self.launch.role {
            let (has, given) = (&record.claim.role, &self.launch.role);
            return refuse(format!(
                "claim '{id}' is of role '{has}', the launch says '{given}'"
            ));
        }
        // No node enforces counted resources, so the launch must include the claim's.
        let counted = &task.resources.counted;
        if let Some((name, want, have)) = counted.shortage(&record.claim.shape.counted) {
            return refuse(format!(
                "a task of claim '{id}' takes {want} of count/{}, the launch names {have}",
                name.as_str()
            ));
        }
        if let Err(miss) = record.claim.shape.ports().pick(task.resources.ports()) {
            return refuse(format!(
                "the launch lacks the ports of claim '{id}': {miss}"
            ));
        }
        let left = self.claimed.get(id).copied();
        match left.unwrap_or_else(|| record.remaining()) {
            0 => refuse(format!(
                "claim '{id}' has count {}, and so many are launched; raise its count",
                record.claim.count
            )),
            left => Ok(Some(left)),
        }
    }

    /// Takes the task's resources, first from its claim's earmark and then from the rest.
    fn take_earmarked(&mut self, task: &LaunchTask) -> Result<(), LaunchVerdict> {
        let claim = task.claim.as_ref();
        let earmarked = claim.and_then(|claim| self.agent.earmarked.remove_entry(claim));
        let Some((claim, mut earmarked)) = earmarked else {
            return self.take(&task.resources);
        };
        self.agent.left.add(&earmarked);
        let taken = self.take(&task.resources);
        if taken.is_ok() {
            earmarked.saturating_subtract(&task.resources);
        }
        self.agent.left.saturating_subtract(&earmarked);
        self.agent.earmarked.insert(claim, earmarked);
        taken
    }

    /// The task's charge, if it exceeds no limit of the role or its ancestors.
    fn within_limits(&self, wanted: &Resources) -> Result<Charge, LaunchVerdict> {
        if self.limits.is_empty() {
            return Ok(Charge::default());
        }
        let charge = Charge::of(wanted);
        for limit in &self.limits {
            if let Some(passed) = limit.exceeded_by(&charge) {
                let (code, detail) = role_tree::limit_refusal(limit, passed);
                return Err(refused(code, detail));
            }
        }
        Ok(charge)
    }

    /// Subtracts the resources from those left, or reports the shortage.
    fn take(&mut self, wanted: &Resources) -> Result<(), LaunchVerdict> {
        self.check_epoch(wanted)?;
        let sums = self.sums.with(wanted).ok_or_else(|| {
            let detail = "the sum of all grants would pass the largest number".to_owned();
            refused(Code::NotEnough, detail)
        })?;
        // Check named resources first, since another offer would change them.
        let cores = wanted.cores.difference(&self.agent.left.cores);
        if !cores.is_empty() {
            return Err(self.refuse(Code::NamesTaken, &Shortage::Cores(cores)));
        }
        let names = Resources {
            devices: wanted.devices.clone(),
            ..Resources::default()
        }
        .with_ports(wanted.ports().clone());
        if let Some(shortage) = self.agent.left.shortage(&names) {
            return Err(self.refuse(Code::NamesTaken, &shortage));
        }
        match self.agent.left.subtract(wanted) {
            Ok(()) => {
                self.sums = sums;
                Ok(())
            }
            Err(shortage) => Err(self.refuse(Code::NotEnough, &shortage)),
        }
    }

    /// Refuses cores, ports and devices that the agent does not have at its current epoch.
    fn check_epoch(&self, wanted: &Resources) -> Result<(), LaunchVerdict> {
        let cores = wanted.cores.difference(&self.agent.total.cores);
        let device = wanted.devices.iter().find(|want| {
            let mut has = self.agent.total.devices.iter();
            !has.any(|has| has.id == want.id && has.class == want.class)
        });
        let ports = wanted.ports().difference(self.agent.total.ports());
        let what = match device {
            _ if !cores.is_empty() => format!("cores {cores}"),
            _ if !ports.is_empty() => format!("ports {ports}"),
            Some(device) => format!("device {} of class {}", device.id, device.class),
            None => return Ok(()),
        };
        let current = self.state.inventory(self.launch.agent);
        let current = current.map_or(0, |inventory| inventory.topology_epoch);
        let detail = format!(
            "agent '{}' has no {what} at its epoch {current}, the launch was planned at {}; \
             {AWAIT_OFFER}",
            self.node(),
            self.launch.topology_epoch
        );
        Err(refused(Code::StaleEpoch, detail))
    }

    fn refuse(&self, code: Code, shortage: &Shortage) -> LaunchVerdict {
        let detail = format!("agent '{}': {shortage}; {AWAIT_OFFER}", self.node());
        refused(code, detail)
    }

    fn node(&self) -> &str {
        let agent = self.state.agents.get(&self.launch.agent);
        agent.map_or("", |agent| agent.node_name.as_str())
    }
}

impl Sums {
    fn with(&self, wanted: &Resources) -> Option<Self> {
        Some(Self {
            cpu: self.cpu.checked_add(wanted.cpu.0)?,
            memory: self.memory.checked_add(wanted.memory.0)?,
            disk: self.disk.checked_add(wanted.disk.0)?,
        })
    }
}

/// The resources that tickets have earmarked on the agent for the framework's claims.
fn earmarked<'a>(state: &'a State, launch: &Launch) -> BTreeMap<&'a ClaimId, Resources> {
    let mut own: BTreeMap<&ClaimId, Resources> = BTreeMap::new();
    for (ticket, earmarked) in state.earmarked_on(launch.agent) {
        if let Some(claimant) = &ticket.claimant
            && claimant.framework == launch.caller.framework
        {
            own.entry(&claimant.claim).or_default().add(&earmarked);
        }
    }
    own
}

/// Why nothing may be launched on the agent, not even by the calendar's guests.
pub(crate) fn closed_to_all(state: &State, agent: AgentId) -> Option<(Code, String)> {
    let is_closed = || {
        state
            .agent(agent)
            .is_none_or(|it| it.condition != AgentCondition::Ready || !state.takes_some_work(it))
    };
    unavailable(state, agent).filter(|_| is_closed())
}

/// Why ordinary work may not be launched on the agent; `None` if it may.
pub(crate) fn unavailable(state: &State, agent: AgentId) -> Option<(Code, String)> {
    let Some(agent) = state.agents.get(&agent) else {
        let detail = format!("no agent {agent} is known");
        return Some((Code::AgentUnavailable, detail));
    };
    let (code, how) = match agent.condition {
        AgentCondition::Ready => match (agent.drain(), agent.deactivation()) {
            (Some(drain), _) => (Code::AgentDraining, format!("drained by {}", drain.actor)),
            (None, Some(why)) => (Code::AgentUnavailable, why.to_string()),
            (None, None) => return None,
        },
        AgentCondition::Unreachable => (Code::AgentUnavailable, "unreachable".to_owned()),
        AgentCondition::Gone => (Code::AgentUnavailable, "gone".to_owned()),
    };
    Some((code, format!("agent '{}' is {how}", agent.node_name)))
}

/// The `ALREADY_EXISTS` verdict, if this run was launched before.
fn existing(state: &State, framework: FrameworkId, id: &RunId) -> Option<LaunchVerdict> {
    let found = |phase, agent: AgentId, grant: GrantId| LaunchVerdict {
        code: Code::AlreadyExists,
        detail: format!("{id} is {phase} on agent {agent} with grant {grant}"),
        grant: Some(grant),
    };
    if let Some(run) = state.run(framework, id) {
        return Some(found(run.phase, run.agent, run.grant));
    }
    if let Some(past) = state.past_run(framework, id) {
        return Some(found(past.phase, past.agent, past.grant));
    }
    let ended = state.ended_run(framework, id)?;
    Some(found(ended.phase, ended.agent, ended.grant))
}

impl Plan for Launching<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.passes, &Verdict::Launched(self.verdicts.clone()))
    }

    fn write(mut self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let launches = self.launches.into_iter();
        let tasks = launches.flat_map(|launch| launch.tasks.iter().map(move |task| (launch, task)));
        for (((launch, task), quote), verdict) in tasks.zip(self.quotes).zip(&mut self.verdicts) {
            if verdict.code == Code::Ok {
                verdict.grant = Some(book(state, ctx, launch, task, quote));
            }
        }
        Verdict::Launched(self.verdicts)
    }
}

/// Grants a task its resources, counts it against its claim, and stages it.
fn book(
    state: &mut State,
    ctx: &mut ApplyContext,
    launch: &Launch,
    task: &LaunchTask,
    quote: Quote,
) -> GrantId {
    let framework = launch.caller.framework;
    let grant = GrantId(state.meta.last_grant.0.saturating_add(1));
    state.meta.last_grant = grant;
    let mut resources = task.resources.clone();
    let holdings = state.ledger.holdings(launch.agent);
    resources.counters =
        holdings.map_or(Counters::NONE, |held| held.counters_of(&resources.devices));
    let (bill, terms) = (quote.bill(ctx.at), quote.terms);
    let run = Run {
        framework,
        id: task.run.clone(),
        agent: launch.agent,
        role: launch.role.clone(),
        claim: task.claim.clone(),
        grant,
        resources,
        spec: policy::spec_of(state, (framework, &launch.role, &terms), &task.spec),
        terms,
        environment: Texts::from(&task.environment),
        labels: Texts::from(&task.labels),
        phase: mete_model::TaskPhase::Staging,
        launched: ctx.at,
        launched_at: ctx.revision,
        reported_start: None,
        started: None,
        ended: None,
        sequence: 0,
        acknowledged: 0,
        statuses: Vec::new(),
        kill: None,
        resizing: Resizing::default(),
        suspension: None,
        bill,
        ownership: None,
        replacement: Replacement::from(Places {
            replaces: task.replaces.clone(),
            ..Places::default()
        }),
        revision: ctx.revision,
    };
    let claims = state.claims.get_mut(&framework);
    if let Some(id) = &run.claim
        && let Some(record) = claims.and_then(|claims| claims.get_mut(id))
    {
        record.launched = record.launched.saturating_add(1);
        record.revision = ctx.revision;
        ctx.changed(Change::Claim(framework, id.clone()));
    }
    tickets::launched(state, ctx, &run);
    ctx.holdings_changed(&run);
    ctx.changed(Change::Run(framework, run.id.clone()));
    ctx.owe(Effect::StartTask {
        agent: run.agent,
        framework,
        run: run.id.clone(),
    });
    state.accounting.start(&run, ctx.at);
    state.put_run(run);
    if let Some(old) = &task.replaces {
        replace::replaced(state, ctx, framework, old, &task.run);
    }
    grant
}

impl State {
    /// Stores a run, sharing its strings with other records, and books its resources.
    pub(crate) fn put_run(&mut self, mut run: Run) {
        if self.level() < crate::SHARING_LEVEL && run.preemption_cost().is_some() {
            Arc::make_mut(&mut run.spec).preemption_cost = None;
        }
        if self.level() < crate::CHECKPOINT_LEVEL
            && let Some(cost) = run.preemption_cost().cloned()
        {
            Arc::make_mut(&mut run.spec).preemption_cost = Some(super::cost::readable(self, cost));
        }
        if self.level() < crate::GPU_LEVEL && run.spec.node_group.is_some() {
            Arc::make_mut(&mut run.spec).node_group = None;
        }
        if self.level() < crate::IO_LEVEL && run.spec.io != Default::default() {
            Arc::make_mut(&mut run.spec).io = Default::default();
        }
        if self.level() < crate::KUBELET_GPUS_LEVEL && !run.spec.pod.gpus.is_empty() {
            Arc::make_mut(&mut run.spec).pod.gpus.clear();
        }
        run.spec = self.specs.share(&run.spec);
        let framework = self.frameworks.get(&run.framework);
        let roles = framework.map(|framework| &framework.settings.roles);
        if let Some(roles) = roles
            && let Ok(at) = roles.binary_search(&run.role)
            && let Some(role) = roles.get(at)
        {
            run.role = role.clone();
        }
        let claim = run.claim.as_ref();
        if let Some(record) = claim.and_then(|id| self.claim(run.framework, id)) {
            run.claim = Some(record.claim.id.clone());
            if run.terms == record.claim.terms {
                run.terms = record.claim.terms.clone();
            }
        }
        if let Some(inventory) = self.inventory(run.agent) {
            for share in &mut run.resources.devices {
                let known = &inventory.total.devices;
                if let Ok(at) = known.binary_search_by(|device| device.id.cmp(&share.id))
                    && let Some(device) = known.get(at)
                    && device.class == share.class
                {
                    (share.id, share.class) = (device.id.clone(), device.class.clone());
                }
            }
        }
        run.resources.devices.shrink_to_fit();
        if !run.phase.is_terminal() {
            self.ledger.book(&run);
        }
        let runs = self.runs.entry(run.framework).or_default();
        runs.insert(run.id.clone(), Arc::new(run));
    }
}
