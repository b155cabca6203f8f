//! Derives the events that `mete events` shows from each applied command and its outcome.
//!
//! Events hold ids and are rendered only when read, because the feed may keep a million.

use std::collections::BTreeMap;

use mete_model::quota::{Cause, TicketId};
use mete_model::{
    AgentId, Code, Exit, FrameworkId, RolePath, RunId, StatusSource, TaskPhase, Timestamp,
};
use mete_proto::events::v1 as wire;
use mete_state::command::Launch;
use mete_state::{
    Agent, AgentCondition, Change, Command, DesiredMembership, Outcome, State, TicketPhase, Verdict,
};

use super::ticket_events;
use crate::machine::AppliedCommand;

/// One event; several may share a revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterEvent {
    /// Position inside the revision.
    pub number: u32,
    /// The leader's timestamp of the command.
    pub at: Timestamp,
    /// The kind of event and its subject.
    pub kind: EventKind,
}

/// The kind of an event, with its subject.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "the kinds and their texts stand together in `write` below"
)]
pub enum EventKind {
    NodeAdmitted(AgentId),
    NodeReturned(AgentId),
    NodeReady(AgentId),
    NodeUnreachable(AgentId),
    TasksReplaceable(AgentId, u32),
    NodeRemoved(AgentId, Box<str>),
    /// With the reason and the actor.
    NodeDeactivated(AgentId, Box<str>, Box<str>),
    NodeReactivated(AgentId, Box<str>),
    FrameworkConnected(FrameworkId, u64),
    FrameworkDisconnected(FrameworkId),
    FrameworkChanged(FrameworkId),
    FrameworkTornDown(FrameworkId, Box<str>),
    DemandChanged(FrameworkId, u32, u32),
    RolesSuppressed(FrameworkId, Box<str>, Box<str>),
    RolesRevived(FrameworkId, Box<str>, Box<str>),
    RoleSet(RolePath, Option<u32>, bool, Box<str>),
    RoleRemoved(RolePath, Box<str>),
    /// An entry's name, its description unless it was removed, and the actor.
    CalendarChanged(Box<str>, Option<Box<str>>, Box<str>),
    /// A preemption began under this rule; the text says who takes what from whom.
    TicketOpened(TicketId, Cause, Box<str>),
    /// A ticket's deadline has passed, so its remaining victims are evicted.
    TicketEvicts(TicketId),
    /// A ticket closed, with its final phase and the actor who closed it, if any.
    TicketOver(TicketId, TicketPhase, Box<str>),
    /// A drain started (`true`) or ended.
    NodeDrained(AgentId, bool, Box<str>),
    TaskLaunched(FrameworkId, RunId, AgentId),
    TaskKillAsked(FrameworkId, RunId, Box<str>, Box<str>),
    TaskEnded(FrameworkId, RunId, TaskPhase, Option<Code>, Option<Exit>),
    MasterSet(u64, Box<str>, DesiredMembership, Box<str>),
    MasterRemoved(u64, Box<str>),
}

impl EventKind {
    /// Whether events of this kind come at the rate of tasks or claims.
    pub(super) fn is_frequent(&self) -> bool {
        if let Self::RolesSuppressed(.., actor) | Self::RolesRevived(.., actor) = self {
            return actor.is_empty();
        }
        matches!(
            self,
            Self::TaskLaunched(..)
                | Self::TaskKillAsked(..)
                | Self::TaskEnded(..)
                | Self::DemandChanged(..)
        )
    }
}

/// The events of an applied command, in order. `state` is the state after its batch.
#[must_use]
pub fn events(done: &AppliedCommand, outcome: &Outcome, state: &State) -> Vec<ClusterEvent> {
    // A repeated call changes nothing and produces no second event.
    let is_calendar = matches!(&done.command, Command::ChangeRoles(it) if !it.calendar.is_empty());
    if outcome.changes.is_empty() && !is_calendar || outcome.revision != done.revision {
        return Vec::new();
    }
    let at = done.at;
    let mut list = by_command(done, outcome, state);
    list.extend(ended_runs(done, outcome, state));
    list.extend(tickets(done, outcome, state));
    (0..)
        .zip(list)
        .map(|(number, kind)| ClusterEvent { number, at, kind })
        .collect()
}

fn launched<'a>(launch: &'a Launch, outcome: &'a Outcome) -> impl Iterator<Item = EventKind> + 'a {
    let framework = launch.caller.framework;
    let passed = launch.tasks.iter().filter(move |task| {
        let change = Change::Run(framework, task.run.clone());
        outcome.changes.binary_search(&change).is_ok()
    });
    passed.map(move |task| EventKind::TaskLaunched(framework, task.run.clone(), launch.agent))
}

fn roles_changed(
    change: &mete_state::ChangeRoles,
    outcome: &Outcome,
    done: &AppliedCommand,
    state: &State,
) -> Vec<EventKind> {
    let changed = outcome.changes.iter().filter_map(|changed| {
        let Change::Role(path) = changed else {
            return None;
        };
        let actor = change.actor.as_str().into();
        Some(match change.roles.get(path)? {
            Some(patch) => {
                let role = state.role(path);
                let created = role.is_some_and(|role| role.created == done.at);
                EventKind::RoleSet(path.clone(), patch.weight_milli, created, actor)
            }
            None => EventKind::RoleRemoved(path.clone(), actor),
        })
    });
    let entries = change.calendar.iter().map(|(name, entry)| {
        let text = entry
            .as_ref()
            .map(|it| mete_client::calendar::describe(it).into());
        EventKind::CalendarChanged(name.as_str().into(), text, change.actor.as_str().into())
    });
    changed.chain(entries).collect()
}

fn by_command(done: &AppliedCommand, outcome: &Outcome, state: &State) -> Vec<EventKind> {
    let actor = || Box::<str>::from(done.command.actor());
    match &done.command {
        Command::AdmitAgent(_) => admitted(&outcome.verdict, state, done.at),
        Command::SetAgentCondition { agent, condition } => vec![match condition {
            AgentCondition::Ready => EventKind::NodeReady(*agent),
            AgentCondition::Unreachable => EventKind::NodeUnreachable(*agent),
            AgentCondition::Gone => EventKind::NodeRemoved(*agent, actor()),
        }],
        Command::RemoveAgent { agent, .. } => vec![EventKind::NodeRemoved(*agent, actor())],
        Command::DeactivateAgent { agent, .. } => {
            let why = state.agent(*agent).and_then(Agent::deactivation);
            let why = why.map_or_else(String::new, ToString::to_string);
            vec![EventKind::NodeDeactivated(*agent, why.into(), actor())]
        }
        Command::ReactivateAgent { agent, .. } => vec![EventKind::NodeReactivated(*agent, actor())],
        Command::Subscribe(_) => {
            let Verdict::Subscribed {
                framework,
                incarnation,
                ..
            } = &outcome.verdict
            else {
                return Vec::new();
            };
            vec![EventKind::FrameworkConnected(*framework, *incarnation)]
        }
        Command::Disconnect { framework, .. } => vec![EventKind::FrameworkDisconnected(*framework)],
        Command::UpdateFramework { caller, .. } => {
            vec![EventKind::FrameworkChanged(caller.framework)]
        }
        Command::UpdateDemand {
            caller,
            upsert,
            remove,
            ..
        } => {
            let (put, removed) = (count(upsert.len()), count(remove.len()));
            vec![EventKind::DemandChanged(caller.framework, put, removed)]
        }
        Command::Suppress {
            caller,
            roles,
            suppressed,
        } => vec![suppressed_roles(caller.framework, roles, *suppressed, "")],
        Command::SuppressByOperator {
            framework,
            suppress,
            revive,
            actor,
            ..
        } => [(suppress, true), (revive, false)]
            .into_iter()
            .filter(|(roles, _)| !roles.is_empty())
            .map(|(roles, suppressed)| suppressed_roles(*framework, roles, suppressed, actor))
            .collect(),
        Command::LaunchTogether(together) => together
            .parts()
            .flat_map(|part| launched(part, outcome))
            .collect(),
        Command::Launch(launch) => launched(launch, outcome).collect(),
        Command::Kill {
            caller,
            runs,
            reason,
            ..
        } => {
            let runs = runs.iter().map(|run| (caller.framework, run));
            kills(runs, reason, "", outcome)
        }
        Command::KillByOperator { runs, reason, .. } => {
            let runs = runs.iter().map(|(framework, run)| (*framework, run));
            kills(runs, reason, done.command.actor(), outcome)
        }
        Command::Teardown { caller } => {
            vec![EventKind::FrameworkTornDown(caller.framework, actor())]
        }
        Command::RemoveFramework { framework, .. } => {
            vec![EventKind::FrameworkTornDown(*framework, actor())]
        }
        Command::ExpireFramework { framework, .. } => {
            let actor = mete_state::due::FAILOVER_TIMEOUT.into();
            let ended = matches!(outcome.verdict, Verdict::TornDown(_));
            let kind = ended.then_some(EventKind::FrameworkTornDown(*framework, actor));
            kind.into_iter().collect()
        }
        Command::SetRole {
            path, weight_milli, ..
        } => {
            let created = matches!(outcome.verdict, Verdict::RoleSet { created: true });
            let set = EventKind::RoleSet(path.clone(), *weight_milli, created, actor());
            vec![set]
        }
        Command::ChangeRoles(change) => roles_changed(change, outcome, done, state),
        Command::EvictTicket { ticket } => vec![EventKind::TicketEvicts(*ticket)],
        // `tickets` reports these through their effect on the ticket.
        Command::OpenTicket(_)
        | Command::ReviseTickets(_)
        | Command::ExpireTicket { .. }
        | Command::CancelTicket { .. }
        | Command::Resize { .. }
        | Command::RecordTimeLimit { .. }
        | Command::SetPreemptionCost { .. }
        | Command::AnswerReclaim { .. } => Vec::new(),
        Command::DrainAgent { agent, .. } => vec![EventKind::NodeDrained(*agent, true, actor())],
        Command::EndDrain { agent, .. } => vec![EventKind::NodeDrained(*agent, false, actor())],
        Command::RemoveRole { path, .. } => vec![EventKind::RoleRemoved(path.clone(), actor())],
        Command::AddMaster(add) => masters_set(outcome, &add.actor, state),
        // Recording a store id is not an event.
        Command::SetMaster(set) if set.store_id.is_some() => Vec::new(),
        Command::SetMaster(set) => masters_set(outcome, &set.actor, state),
        Command::RemoveMaster { node, .. } => vec![EventKind::MasterRemoved(*node, actor())],
        Command::MarkReplaceable { agent } => {
            let runs = outcome.changes.iter();
            // Runs past their time limit have ended instead.
            let runs = runs.filter(|change| {
                matches!(change, Change::Run(framework, id)
                    if state.run(*framework, id).is_some_and(|run| !run.phase.is_terminal()))
            });
            match count(runs.count()) {
                0 => Vec::new(),
                runs => vec![EventKind::TasksReplaceable(*agent, runs)],
            }
        }
        Command::RecordStatuses { .. }
        | Command::Acknowledge { .. }
        | Command::WriteStore { .. }
        | Command::WriteAccess(_)
        | Command::SetUsageRetention { .. }
        | Command::SetPolicy { .. }
        | Command::RaiseLevel { .. }
        | Command::MoveClock { .. }
        | Command::SetAgentTimeout(_)
        | Command::ChargeIdleGpus(_)
        | Command::MarkRuns(_)
        | Command::EndSuspensions { .. }
        | Command::SetHoldbacks(_)
        | Command::MoveRun { .. }
        | Command::Tick => Vec::new(),
    }
}

fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn admitted(verdict: &Verdict, state: &State, at: Timestamp) -> Vec<EventKind> {
    let Verdict::Admitted { agent, .. } = verdict else {
        return Vec::new();
    };
    let new = state
        .agent(*agent)
        .is_some_and(|record| record.admitted == at);
    vec![if new {
        EventKind::NodeAdmitted(*agent)
    } else {
        EventKind::NodeReturned(*agent)
    }]
}

/// The current records of the masters that a command added or changed.
fn masters_set(outcome: &Outcome, actor: &str, state: &State) -> Vec<EventKind> {
    let set = |change: &Change| {
        let Change::Master(node) = change else {
            return None;
        };
        let master = state.master(*node)?;
        let (address, desired) = (master.address.as_str().into(), master.membership);
        Some(EventKind::MasterSet(*node, address, desired, actor.into()))
    };
    outcome.changes.iter().filter_map(set).collect()
}

fn suppressed_roles(
    framework: FrameworkId,
    roles: &[RolePath],
    suppressed: bool,
    actor: &str,
) -> EventKind {
    let roles: Vec<&str> = roles.iter().map(RolePath::as_str).collect();
    let roles = if roles.is_empty() {
        "all".to_owned()
    } else {
        roles.join(" ")
    };
    if suppressed {
        EventKind::RolesSuppressed(framework, roles.into(), actor.into())
    } else {
        EventKind::RolesRevived(framework, roles.into(), actor.into())
    }
}

fn kills<'a>(
    runs: impl Iterator<Item = (FrameworkId, &'a RunId)>,
    reason: &str,
    actor: &str,
    outcome: &Outcome,
) -> Vec<EventKind> {
    runs.filter(|(framework, run)| {
        let change = Change::Run(*framework, (*run).clone());
        outcome.changes.binary_search(&change).is_ok()
    })
    .map(|(framework, run)| {
        EventKind::TaskKillAsked(framework, run.clone(), reason.into(), actor.into())
    })
    .collect()
}

/// Tickets that this command opened or closed, directly or as a side effect.
fn tickets(done: &AppliedCommand, outcome: &Outcome, state: &State) -> Vec<EventKind> {
    let actor = if let Command::CancelTicket { actor, .. } = &done.command {
        actor.as_str()
    } else {
        ""
    };
    let mut list = Vec::new();
    for change in &outcome.changes {
        let Change::Ticket(id) = change else { continue };
        let Some(ticket) = state.ticket(*id) else {
            continue;
        };
        if ticket.opened == done.at {
            list.push(EventKind::TicketOpened(
                *id,
                ticket.cause,
                ticket_events::transfer(ticket, state).into(),
            ));
        }
        if ticket.ended == Some(done.at) {
            list.push(EventKind::TicketOver(*id, ticket.phase, actor.into()));
        }
    }
    list
}

/// Runs that this command ended, through an agent's status or a decision of the master.
fn ended_runs(done: &AppliedCommand, outcome: &Outcome, state: &State) -> Vec<EventKind> {
    let ended = |framework: FrameworkId, id: &RunId| {
        let run = state
            .run(framework, id)
            .or_else(|| state.past_run(framework, id))?;
        let end = run.end().filter(|_| run.ended == Some(done.at))?;
        let kind = EventKind::TaskEnded(framework, id.clone(), run.phase, end.reason, end.exit);
        Some((kind, end.source))
    };
    let command = &done.command;
    if let Command::RecordStatuses { statuses, .. } = command {
        return statuses
            .iter()
            .filter(|(framework, status)| {
                let change = Change::Run(*framework, status.run.clone());
                status.phase.is_terminal() && outcome.changes.binary_search(&change).is_ok()
            })
            .filter_map(|(framework, status)| ended(*framework, &status.run))
            .map(|(kind, _)| kind)
            .collect();
    }
    if let Command::Acknowledge { .. } | Command::Launch(_) | Command::LaunchTogether(_) = command {
        return Vec::new();
    }
    let ended_by_master = |change: &Change| {
        let Change::Run(framework, id) = change else {
            return None;
        };
        // An agent's status with the same timestamp is reported with its own command.
        let (kind, source) = ended(*framework, id)?;
        (source != StatusSource::Agent).then_some(kind)
    };
    outcome.changes.iter().filter_map(ended_by_master).collect()
}

impl ClusterEvent {
    /// Converts the event for the API. `names` resolves agent and framework ids.
    #[must_use]
    pub fn write(&self, revision: u64, names: &dyn Names) -> wire::Event {
        let (kind, object, message, actor) = self.texts(names);
        wire::Event {
            revision,
            number: self.number,
            at_ms: self.at.0,
            kind: kind.to_owned(),
            object,
            message,
            actor: actor.to_owned(),
            facts: self.attributes(),
        }
    }

    /// The kind, object, message and actor.
    pub(super) fn texts(&self, names: &dyn Names) -> (&'static str, String, String, &str) {
        let framework = |id: FrameworkId| names.framework(id);
        let by = |actor: &str| {
            if actor.is_empty() {
                String::new()
            } else {
                format!(" by {actor}")
            }
        };
        match &self.kind {
            EventKind::NodeAdmitted(id) => {
                let text = "admitted for the first time".to_owned();
                ("node_admitted", names.node(*id), text, "")
            }
            EventKind::NodeReturned(id) => {
                let text = "re-registered after a restart or a change".to_owned();
                ("node_returned", names.node(*id), text, "")
            }
            EventKind::NodeReady(id) => {
                let text = "is reachable again".to_owned();
                ("node_ready", names.node(*id), text, "")
            }
            EventKind::NodeUnreachable(id) => {
                let text = "missed its heartbeats; its tasks may still be running".to_owned();
                ("node_unreachable", names.node(*id), text, "")
            }
            EventKind::TasksReplaceable(id, tasks) => {
                let text =
                    format!("unreachable for so long that {tasks} of its tasks may be replaced");
                ("tasks_replaceable", names.node(*id), text, "")
            }
            EventKind::NodeRemoved(id, actor) => {
                let text = format!("declared gone{}: its tasks are lost", by(actor));
                ("node_removed", names.node(*id), text, actor)
            }
            EventKind::NodeDeactivated(id, why, actor) => {
                let text = format!("{why}; it gets no new tasks, and running tasks continue");
                ("node_deactivated", names.node(*id), text, actor)
            }
            EventKind::NodeReactivated(id, actor) => {
                let text = format!("reactivated{}", by(actor));
                ("node_reactivated", names.node(*id), text, actor)
            }
            EventKind::FrameworkConnected(id, incarnation) => {
                let text = format!("connected, incarnation {incarnation}");
                ("framework_connected", framework(*id), text, "")
            }
            EventKind::FrameworkDisconnected(id) => {
                let text = "disconnected; its tasks keep running".to_owned();
                ("framework_disconnected", framework(*id), text, "")
            }
            EventKind::FrameworkChanged(id) => {
                let text = "changed its settings".to_owned();
                ("framework_changed", framework(*id), text, "")
            }
            EventKind::FrameworkTornDown(id, actor) => {
                let text = format!("torn down{}: its tasks are being killed", by(actor));
                ("framework_torn_down", framework(*id), text, actor)
            }
            EventKind::DemandChanged(id, put, removed) => {
                let text = format!("{put} claims declared or changed, {removed} withdrawn");
                ("demand_changed", framework(*id), text, "")
            }
            EventKind::RolesSuppressed(id, roles, actor) => {
                let text = format!("offers suppressed for {roles}{}", by(actor));
                ("roles_suppressed", framework(*id), text, actor)
            }
            EventKind::RolesRevived(id, roles, actor) => {
                let text = format!("offers revived for {roles}{}", by(actor));
                ("roles_revived", framework(*id), text, actor)
            }
            EventKind::RoleSet(path, weight, created, actor) => {
                let verb = if *created { "created" } else { "changed" };
                let weight = weight.map_or(String::new(), |weight| {
                    format!(", weight {}", mete_model::MilliCpu(u64::from(weight)))
                });
                let text = format!("{verb}{}{weight}", by(actor));
                ("role_set", path.to_string(), text, actor)
            }
            EventKind::CalendarChanged(name, Some(entry), actor) => (
                "calendar_set",
                name.to_string(),
                format!("set{}: {entry}", by(actor)),
                actor,
            ),
            EventKind::CalendarChanged(name, None, actor) => (
                "calendar_removed",
                name.to_string(),
                format!("removed{}", by(actor)),
                actor,
            ),
            EventKind::TicketOpened(id, cause, transfer) => {
                let text = format!("preempts tasks: {}; {transfer}", cause.label());
                ("ticket_opened", id.to_string(), text, "")
            }
            EventKind::TicketEvicts(id) => {
                let text = "its deadline has passed: the remaining victims are evicted".to_owned();
                ("ticket_evicts", id.to_string(), text, "")
            }
            EventKind::TicketOver(id, phase, actor) => {
                let text = format!("is {}{}", phase.word(), by(actor));
                ("ticket_over", id.to_string(), text, actor)
            }
            EventKind::NodeDrained(id, started, actor) => {
                let verb = if *started {
                    "drain started"
                } else {
                    "drain ended"
                };
                let text = format!("{verb}{}", by(actor));
                ("node_drained", names.node(*id), text, actor)
            }
            EventKind::RoleRemoved(path, actor) => {
                let text = format!("removed{}", by(actor));
                ("role_removed", path.to_string(), text, actor)
            }
            EventKind::TaskLaunched(id, run, agent) => {
                let text = format!("launched on {}", names.node(*agent));
                ("task_launched", task(names, *id, run), text, "")
            }
            EventKind::TaskKillAsked(id, run, reason, actor) => {
                let reason = if reason.is_empty() {
                    String::new()
                } else {
                    format!(": {reason}")
                };
                let text = format!("kill requested{}{reason}", by(actor));
                ("task_kill_asked", task(names, *id, run), text, actor)
            }
            EventKind::TaskEnded(id, run, phase, reason, exit) => {
                let reason = reason.map_or(String::new(), |reason| format!(" ({reason})"));
                let text = format!("{phase}{}{reason}", exit_text(*exit));
                ("task_ended", task(names, *id, run), text, "")
            }
            EventKind::MasterSet(node, address, desired, actor) => {
                let text = format!("at {address}, {}{}", membership_text(*desired), by(actor));
                ("master_set", master(*node), text, actor)
            }
            EventKind::MasterRemoved(node, actor) => {
                let text = format!("removed from the cluster{}", by(actor));
                ("master_removed", master(*node), text, actor)
            }
        }
    }

    fn attributes(&self) -> BTreeMap<String, String> {
        let mut attributes = BTreeMap::new();
        let mut add = |name: &str, value: String| {
            attributes.insert(name.to_owned(), value);
        };
        match &self.kind {
            EventKind::NodeAdmitted(id)
            | EventKind::NodeReturned(id)
            | EventKind::NodeReady(id)
            | EventKind::NodeUnreachable(id)
            | EventKind::TasksReplaceable(id, _)
            | EventKind::NodeRemoved(id, _)
            | EventKind::NodeDeactivated(id, ..)
            | EventKind::NodeReactivated(id, _) => add("agent_id", id.to_string()),
            EventKind::FrameworkConnected(id, incarnation) => {
                add("framework_id", id.to_string());
                add("incarnation", incarnation.to_string());
            }
            EventKind::FrameworkDisconnected(id)
            | EventKind::FrameworkChanged(id)
            | EventKind::FrameworkTornDown(id, _)
            | EventKind::DemandChanged(id, ..)
            | EventKind::RolesSuppressed(id, ..)
            | EventKind::RolesRevived(id, ..) => add("framework_id", id.to_string()),
            EventKind::RoleSet(_, weight, created, _) => {
                add("created", created.to_string());
                if let Some(weight) = weight {
                    add("weight_milli", weight.to_string());
                }
            }
            EventKind::RoleRemoved(..)
            | EventKind::CalendarChanged(..)
            | EventKind::TicketOpened(..)
            | EventKind::TicketEvicts(_)
            | EventKind::TicketOver(..) => {}
            EventKind::NodeDrained(id, ..) => add("agent_id", id.to_string()),
            EventKind::MasterSet(node, address, ..) => {
                add("node_id", node.to_string());
                add("address", address.to_string());
            }
            EventKind::MasterRemoved(node, _) => add("node_id", node.to_string()),
            EventKind::TaskLaunched(id, run, agent) => {
                add("framework_id", id.to_string());
                add("run", run.to_string());
                add("agent_id", agent.to_string());
            }
            EventKind::TaskKillAsked(id, run, ..) => {
                add("framework_id", id.to_string());
                add("run", run.to_string());
            }
            EventKind::TaskEnded(id, run, phase, reason, exit) => {
                add("framework_id", id.to_string());
                add("run", run.to_string());
                add("phase", phase.to_string());
                if let Some(reason) = reason {
                    add("reason", reason.to_string());
                }
                match exit {
                    Some(Exit::Code(code)) => add("exit_code", code.to_string()),
                    Some(Exit::Signal(signal)) => add("signal", signal.to_string()),
                    None => {}
                }
            }
        }
        attributes
    }
}

/// Resolves ids to display names.
pub trait Names {
    /// The name of an agent's node, or its id when no name is known.
    fn node(&self, id: AgentId) -> String;
    /// The name of a framework, or its id when no name is known.
    fn framework(&self, id: FrameworkId) -> String;
}

fn task(names: &dyn Names, framework: FrameworkId, run: &RunId) -> String {
    format!("{}/{run}", names.framework(framework))
}

fn master(node: u64) -> String {
    format!("master {node}")
}

fn membership_text(desired: DesiredMembership) -> &'static str {
    match desired {
        DesiredMembership::Learner => "set to learner",
        DesiredMembership::Voter => "set to voter once it has caught up",
        DesiredMembership::Leaving => "marked for removal",
    }
}

fn exit_text(exit: Option<Exit>) -> String {
    match exit {
        Some(Exit::Code(code)) => format!(", exit code {code}"),
        Some(Exit::Signal(signal)) => format!(", signal {signal}"),
        None => String::new(),
    }
}
