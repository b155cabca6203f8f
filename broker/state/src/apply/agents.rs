//! Admits agents, tracks their reachability and removes them.
//!
//! A machine has one record, however often it registers. On registration the agent's runs are
//! reconciled with the state's: runs that cannot have survived end as `Lost`, unknown ones are
//! discarded, and those that the agent never received are started.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::text::check_node_name;
use mete_model::{AgentId, Code, FrameworkId, Inventory, Resources, RunId, Status, StatusSource};

use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of, replace, runs, unreachable};
use crate::OPERATOR_LEVEL;
use crate::command::{AdmitAgent, AgentCondition, HeldRun};
use crate::deactivation::Deactivation;
use crate::effect::{Change, Effect, Verdict};
use crate::limits::AGENTS;
use crate::record::{Agent, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The reason code and message of a lost run.
type LossReason = (Code, &'static str);

/// A validated registration.
#[derive(Debug)]
pub(crate) struct Admission<'a> {
    admit: &'a AdmitAgent,
    agent: AgentId,
    /// Runs that are lost, with the reasons.
    ends: Vec<(FrameworkId, RunId, LossReason)>,
    discard: Vec<(FrameworkId, RunId)>,
    /// Statuses that bring a restored state up to date with the agent's runs.
    missed_statuses: Vec<(FrameworkId, Status)>,
    changes: bool,
}

pub(crate) fn admit<'a>(state: &State, admit: &'a AdmitAgent) -> Result<Admission<'a>, Rejection> {
    let by_name = state.agent_of_node(&admit.node_name);
    let by_key = state
        .agent_of_key(admit.node_key)
        .filter(|agent| agent.condition != AgentCondition::Gone);
    // Tolerate errors that the agent's record already has under newer rules, since tasks run there.
    // Skip validation for an unchanged agent: thousands return after a failover.
    if !by_key.is_some_and(|known| is_unchanged(known, admit)) {
        let mut faults = faults_of(&admit.node_name, &admit.inventory);
        if let Some(known) = by_key {
            faults.ignore_known(&faults_of(&known.node_name, &known.inventory));
        }
        faults.result()?;
    }
    match (by_key, by_name) {
        (Some(known), Some(other)) if known.id != other.id => Err(Rejection::field(
            "node_name",
            format!(
                "'{}' is the name of agent {}; give this node another name",
                admit.node_name, other.id
            ),
        )),
        (Some(known), _) => Ok(readmit(state, admit, known, false)),
        // This is another machine with the same name, or the same one with a wiped disk. Assuming
        // the latter while the first is reachable would give up its runs.
        (None, Some(known)) if known.condition == AgentCondition::Ready => Err(Rejection::new(
            Code::Busy,
            format!(
                "node name '{}' belongs to agent {}, which is still considered reachable; retry \
                 later, or give this node another name",
                admit.node_name, known.id
            ),
        )),
        // The same name with another key is the same node with an empty disk.
        (None, Some(known)) => Ok(readmit(state, admit, known, true)),
        (None, None) => admit_new(state, admit),
    }
}

fn is_unchanged(known: &Agent, admit: &AdmitAgent) -> bool {
    known.node_name == admit.node_name && *known.inventory == admit.inventory
}

fn faults_of(node_name: &str, inventory: &Inventory) -> Faults {
    let mut faults = Faults::default();
    if let Err(bad) = check_node_name(node_name) {
        faults.add("node_name", bad.rule);
    }
    faults.inventory(inventory);
    faults
}

impl Agent {
    /// The validation error that the agent would get if it registered for the first time under the
    /// current rules, if any.
    #[must_use]
    pub fn outdated(&self) -> Option<String> {
        let faults = faults_of(&self.node_name, &self.inventory);
        faults.result().err().map(|rejection| rejection.detail)
    }
}

fn admit_new<'a>(state: &State, admit: &'a AdmitAgent) -> Result<Admission<'a>, Rejection> {
    if state.agents.contains_key(&admit.agent) {
        let fault = format!("id {} is in use", admit.agent);
        return Err(Rejection::field("agent", fault));
    }
    if state.agents.len() >= AGENTS {
        return Err(Rejection::new(
            Code::Busy,
            format!("the limit of {AGENTS} agents is reached; remove those that are gone"),
        ));
    }
    let held = admit.held.iter();
    Ok(Admission {
        admit,
        agent: admit.agent,
        ends: Vec::new(),
        discard: held
            .map(|held| (held.framework, held.run.clone()))
            .collect(),
        missed_statuses: Vec::new(),
        changes: true,
    })
}

fn readmit<'a>(state: &State, admit: &'a AdmitAgent, known: &Agent, wiped: bool) -> Admission<'a> {
    let rebooted = known.inventory.boot_id != admit.inventory.boot_id;
    let held: BTreeMap<(FrameworkId, &RunId), &HeldRun> = admit
        .held
        .iter()
        .map(|held| ((held.framework, &held.run), held))
        .collect();
    let own = state.runs_on(known.id);
    let own: BTreeMap<(FrameworkId, &RunId), &Run> =
        own.map(|run| ((run.framework, &run.id), run)).collect();
    let ends: Vec<(FrameworkId, RunId, LossReason)> = own
        .values()
        .filter_map(|run| {
            let held = held.get(&(run.framework, &run.id)).copied();
            let is_older = is_older_than_restore(state, run);
            let why = why_lost(run, held, wiped, rebooted, is_older)?;
            Some((run.framework, run.id.clone(), why))
        })
        .collect();
    let ended: BTreeSet<(FrameworkId, &RunId)> = ends
        .iter()
        .map(|(framework, run, _)| (*framework, run))
        .collect();
    let (mut discard, mut missed_statuses) = (Vec::new(), Vec::new());
    for held in &admit.held {
        let name = (held.framework, &held.run);
        let run = own.get(&name).filter(|run| !run.phase.is_terminal());
        match run.filter(|_| !ended.contains(&name)) {
            Some(run) => {
                let status = missed_status(state, run, held);
                missed_statuses.extend(status.map(|status| (held.framework, status)));
            }
            None => discard.push((held.framework, held.run.clone())),
        }
    }
    let changes = wiped
        || known.condition != AgentCondition::Ready
        || !is_unchanged(known, admit)
        || !ends.is_empty()
        || !discard.is_empty()
        || !missed_statuses.is_empty();
    Admission {
        admit,
        agent: known.id,
        ends,
        discard,
        missed_statuses,
        changes,
    }
}

/// Whether the run was launched before the cluster was restored from a backup.
fn is_older_than_restore(state: &State, run: &Run) -> bool {
    let restored = state.restored();
    restored.is_some_and(|restored| run.launched_at <= restored.revision)
}

/// Builds the status of a live run whose latest statuses were lost in a restore; the agent will not
/// resend them. An ended run needs none, because the agent still holds its terminal status.
fn missed_status(state: &State, run: &Run, held: &HeldRun) -> Option<Status> {
    let restored = state.restored()?;
    let untouched = run.revision <= restored.revision && held.last_sequence > run.sequence;
    (untouched && !held.phase.is_terminal()).then(|| Status {
        run: run.id.clone(),
        sequence: held.last_sequence,
        phase: held.phase,
        reason: None,
        message:
            "as its agent has it; what it said before went to the cluster of before the restore"
                .to_owned(),
        source: StatusSource::Master,
        at: state.clock(),
        exit: None,
        usage: None,
        coalesced: true,
        resized: 0,
        details: Default::default(),
    })
}

/// Why a live run is lost, given what its agent reports; `None` if it is not.
fn why_lost(
    run: &Run,
    held: Option<&HeldRun>,
    wiped: bool,
    rebooted: bool,
    is_older_than_restore: bool,
) -> Option<LossReason> {
    // With a wiped disk, it is unknown whether the run ever started.
    if wiped {
        return Some(WIPED);
    }
    match held {
        // It has ended there, and its statuses will report how.
        Some(held) if held.phase.is_terminal() => None,
        Some(_) if rebooted => Some(REBOOTED),
        Some(_) => None,
        // An unreported, missing run never started, so it may start now. After a restore, however,
        // it may have run and reported to the old cluster.
        None if run.sequence == 0 && !is_older_than_restore => None,
        None if rebooted => Some(REBOOTED),
        None => Some(NOT_ON_NODE),
    }
}

const WIPED: (Code, &str) = (
    Code::AgentWiped,
    "its node came back with an empty state directory",
);
const REBOOTED: (Code, &str) = (Code::NodeRebooted, "its node was started anew");
const REMOVED: (Code, &str) = (
    Code::GoneByOperator,
    "an operator removed its agent for good",
);
const NOT_ON_NODE: (Code, &str) = (Code::NotOnNode, "its agent came back without it");

impl Admission<'_> {
    fn verdict(&self) -> Verdict {
        Verdict::Admitted {
            agent: self.agent,
            discard: self.discard.clone(),
        }
    }
}

impl Plan for Admission<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &self.verdict())
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let verdict = self.verdict();
        if !self.changes {
            return verdict;
        }
        let (id, admit) = (self.agent, self.admit);
        if state
            .inventory(id)
            .is_some_and(|it| it.boot_id != admit.inventory.boot_id)
        {
            unreachable::refund(state, ctx, id, |_| true);
        } else {
            unreachable::refund_overdue(state, id, ctx.at);
        }
        let lost_at = unreachable::lost_at(state, id, ctx.at);
        let was_ready = put_agent(state, ctx, id, admit);
        for (framework, status) in self.missed_statuses {
            runs::record(state, ctx, framework, status);
        }
        for (framework, run, why) in &self.ends {
            runs::lose(state, ctx, *framework, run, *why, lost_at);
        }
        replace::settle(state, ctx, id, Some(&admit.held));
        if !was_ready {
            notify_frameworks(state, ctx, id, AgentCondition::Ready);
        }
        // A run that the agent has needs no start, though nothing was reported of it yet.
        let held = admit.held.iter().map(|held| (held.framework, &held.run));
        let held: BTreeSet<(FrameworkId, &RunId)> = held.collect();
        for effect in state.owed_to_agent(id) {
            let is_started = matches!(&effect, Effect::StartTask { framework, run, .. }
                if held.contains(&(*framework, run)));
            if !is_started {
                ctx.owe(effect);
            }
        }
        state.refresh_agent(id);
        verdict
    }
}

/// Keeps new tasks off a removed machine that registers again, unless it was enrolled again.
/// Refusing it instead would leave its old tasks running.
fn after_removal(state: &State, ctx: &ApplyContext, admit: &AdmitAgent) -> Option<Deactivation> {
    // `by_node` has no removed agents, and which of them `by_key` has differs between replicas.
    let was_removed = state.level() >= OPERATOR_LEVEL
        && state.agents.len() > state.by_node.len()
        && state.agents().any(|it| it.node_key == admit.node_key);
    let member = crate::access::member_key("agent", &admit.node_name);
    (was_removed && !state.access.contains_key(&member)).then(|| Deactivation {
        since: ctx.at,
        until: None,
        ended: None,
        actor: "node rm".to_owned(),
        reason: "the agent registered again after its node was removed".to_owned(),
        times: 0,
    })
}

/// Writes the agent's record. Returns whether it was already known and ready.
fn put_agent(state: &mut State, ctx: &mut ApplyContext, id: AgentId, admit: &AdmitAgent) -> bool {
    let before = state.agents.get(&id);
    let was_ready = before.is_some_and(|agent| agent.condition == AgentCondition::Ready);
    let since = before
        .filter(|_| was_ready)
        .map_or(ctx.at, |agent| agent.since);
    let is_resized = before.is_none_or(|agent| {
        agent.condition == AgentCondition::Gone || agent.inventory.total != admit.inventory.total
    });
    let admitted = before.map_or(ctx.at, |agent| agent.admitted);
    let activity = before.map_or_else(
        || after_removal(state, ctx, admit).into(),
        |agent| agent.activity.clone(),
    );
    let draining = before.map_or_else(Default::default, |agent| agent.draining.clone());
    if let Some(before) = before {
        let (key, name) = (before.node_key, before.node_name.clone());
        state.by_key.remove(&key);
        state.by_node.remove(&name);
    }
    state.by_key.insert(admit.node_key, id);
    state.by_node.insert(admit.node_name.clone(), id);
    state.ledger.set_total(id, &admit.inventory.total);
    if is_resized {
        super::percent::refresh(state, ctx);
    }
    state.agents.insert(
        id,
        Agent {
            id,
            node_key: admit.node_key,
            node_name: admit.node_name.clone(),
            inventory: Arc::new(admit.inventory.clone()),
            condition: AgentCondition::Ready,
            since,
            admitted,
            activity,
            draining,
            revision: ctx.revision,
        },
    );
    ctx.changed(Change::Agent(id));
    was_ready
}

/// Notifies the frameworks that have runs on the agent of its condition.
fn notify_frameworks(
    state: &State,
    ctx: &mut ApplyContext,
    agent: AgentId,
    condition: AgentCondition,
) {
    for framework in state.frameworks_on(agent) {
        ctx.owe(Effect::NotifyAgent {
            framework,
            agent,
            condition,
        });
    }
}

#[derive(Debug)]
pub(crate) struct Condition {
    agent: AgentId,
    condition: AgentCondition,
    changes: bool,
}

pub(crate) fn set_condition(
    state: &State,
    agent: AgentId,
    condition: AgentCondition,
) -> Result<Condition, Rejection> {
    let known = find(state, agent)?;
    if condition == AgentCondition::Gone {
        let fault = "cannot be set to gone; remove the agent instead";
        return Err(Rejection::field("condition", fault));
    }
    if known.condition == AgentCondition::Gone {
        return Err(Rejection::new(
            Code::AgentUnavailable,
            format!("agent '{}' was removed; register it again", known.node_name),
        ));
    }
    Ok(Condition {
        agent,
        condition,
        changes: known.condition != condition,
    })
}

pub(crate) fn find(state: &State, agent: AgentId) -> Result<&Agent, Rejection> {
    state
        .agents
        .get(&agent)
        .ok_or_else(|| Rejection::new(Code::NotFound, format!("agent {agent} not found")))
}

impl Plan for Condition {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let Some(agent) = state.agents.get_mut(&self.agent).filter(|_| self.changes) else {
            return Verdict::Done;
        };
        agent.condition = self.condition;
        agent.since = ctx.at;
        agent.revision = ctx.revision;
        ctx.changed(Change::Agent(self.agent));
        notify_frameworks(state, ctx, self.agent, self.condition);
        if self.condition == AgentCondition::Ready {
            replace::settle(state, ctx, self.agent, None);
            for effect in state.owed_to_agent(self.agent) {
                ctx.owe(effect);
            }
        }
        state.refresh_agent(self.agent);
        Verdict::Done
    }
}

#[derive(Debug)]
pub(crate) struct Remove {
    agent: AgentId,
    changes: bool,
}

pub(crate) fn remove(state: &State, agent: AgentId, actor: &str) -> Result<Remove, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    let changes = find(state, agent)?.condition != AgentCondition::Gone;
    Ok(Remove { agent, changes })
}

impl Plan for Remove {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let id = self.agent;
        unreachable::refund(state, ctx, id, |_| true);
        let lost_at = unreachable::lost_at(state, id, ctx.at);
        let Some(agent) = state.agents.get_mut(&id).filter(|_| self.changes) else {
            return Verdict::Done;
        };
        agent.condition = AgentCondition::Gone;
        agent.since = ctx.at;
        agent.revision = ctx.revision;
        let name = agent.node_name.clone();
        state.by_node.remove(&name);
        state
            .access
            .remove(&crate::access::member_key("agent", &name));
        ctx.changed(Change::Agent(id));
        let frameworks = state.frameworks_on(id);
        let lost: Vec<(FrameworkId, RunId)> = state
            .runs_on(id)
            .map(|run| (run.framework, run.id.clone()))
            .collect();
        for (framework, run) in &lost {
            runs::lose(state, ctx, *framework, run, REMOVED, lost_at);
        }
        // Its capacity no longer counts.
        state.ledger.set_total(id, &Resources::default());
        super::percent::refresh(state, ctx);
        for framework in frameworks {
            ctx.owe(Effect::NotifyAgent {
                framework,
                agent: id,
                condition: AgentCondition::Gone,
            });
        }
        state.refresh_agent(id);
        state.drop_surplus_agents(ctx);
        Verdict::Done
    }
}
