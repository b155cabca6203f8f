//! Checks on the objects of admin and agent calls, after their names are resolved.

use mete_client::Caller;
use mete_client::security::rights::RightsExt as _;
use mete_client::security::wire::{MemberKind, Rank};
use mete_model::quota::RootPatch;
use mete_model::{AgentId, FrameworkId, RolePath};
use mete_proto::admin::v1::{Object, object};
use mete_state::command::AdmitAgent;
use mete_state::{ChangeRoles, Command, Drain, State};
use tonic::Status;

use super::frameworks::{NEEDS_PRIVILEGE, owns};
use crate::leader::agents::deactivation;

/// Checks an operator's command. `state` must be the leader's.
pub(crate) fn check_command(
    state: &State,
    caller: &Caller,
    command: &Command,
) -> Result<(), Status> {
    let Some(rights) = caller.rights().filter(|it| !it.holds(Rank::Operator, "")) else {
        return Ok(());
    };
    if let Command::SetRole { path, .. } | Command::RemoveRole { path, .. } = command {
        return check_role(caller, path);
    }
    if let Command::DrainAgent { actor, .. }
    | Command::EndDrain { actor, .. }
    | Command::DeactivateAgent { actor, .. }
    | Command::ReactivateAgent { actor, .. } = command
        && actor == Drain::CORDON
    {
        return match &rights.daemon {
            Some(daemon) if daemon.privileged => Ok(()),
            _ => Err(caller.deny("cordon a node", NEEDS_PRIVILEGE)),
        };
    }
    if let Command::DeactivateAgent { agent, .. } | Command::ReactivateAgent { agent, .. } = command
        && let Some(own) = state.agent(*agent).filter(|it| it.node_name == rights.node)
    {
        // Root controls the agent and its hooks, so their requests count as root's own.
        let by_other = own
            .deactivation()
            .filter(|it| it.actor != rights.identity && it.actor != deactivation::ACTOR);
        return by_other.map_or(Ok(()), |it| {
            let why = format!("only an operator may, because it is {it}");
            Err(caller.deny("change its node", &why))
        });
    }
    if let Command::ChangeRoles(change) = command {
        return check_role_change(caller, change);
    }
    if let Command::KillByOperator { runs, .. } = command {
        return runs.iter().try_for_each(|(framework, id)| {
            match state
                .run(*framework, id)
                .or_else(|| state.past_run(*framework, id))
            {
                Some(run) if caller.acts_for(&run.spec.user) => Ok(()),
                run => {
                    let role = run.map_or("", |it| it.role.as_str());
                    caller.require(
                        Rank::Operator,
                        role,
                        &format!("kill {id}, which is not its own"),
                    )
                }
            }
        });
    }
    let is_own = |framework| owns(state, &rights, framework) == Some(true);
    if let Command::OpenTicket(open) = command
        && open
            .places
            .iter()
            .flat_map(|it| &it.victims)
            .all(|it| is_own(it.0))
    {
        return Ok(());
    }
    if let Command::CancelTicket { ticket, .. } = command
        && let Some(ticket) = state.ticket(*ticket).filter(|it| it.is_for_conflict())
        && ticket.victims().all(|(_, it)| is_own(it.framework))
    {
        return Ok(());
    }
    if let Command::RemoveFramework { framework, .. } = command
        && is_own(*framework)
    {
        return Ok(());
    }
    caller.require(
        Rank::Operator,
        "",
        &format!("change {}", describe(state, command)),
    )
}

/// The operator of a subtree divides its quota, and cannot change the subtree's own.
fn check_role(caller: &Caller, path: &RolePath) -> Result<(), Status> {
    let (parent, _) = path.as_str().rsplit_once('/').unwrap_or_default();
    let above = if parent.is_empty() {
        "the whole cluster"
    } else {
        parent
    };
    let action = format!("change role '{path}' without being an operator of its parent, {above}");
    caller.require(Rank::Operator, parent, &action)
}

pub(crate) fn check_role_change(caller: &Caller, change: &ChangeRoles) -> Result<(), Status> {
    if !change.calendar.is_empty() {
        caller.require(Rank::Operator, "", "change the calendar")?;
    }
    let mut only_delegated = change.root == RootPatch::default();
    for (path, patch) in &change.roles {
        check_role(caller, path)?;
        only_delegated &= patch.clone().unwrap_or_default().only_delegated();
    }
    if only_delegated {
        return Ok(());
    }
    caller.require(
        Rank::Operator,
        "",
        "change more than roles' guarantees, reserves, limits and weights",
    )
}

/// The object of an operator's command, for the audit log.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "operators issue no other commands"
)]
pub(crate) fn describe(state: &State, command: &Command) -> String {
    let node = |id: AgentId| {
        state
            .agent(id)
            .map_or_else(|| id.to_string(), |it| it.node_name.clone())
    };
    let framework = |id: FrameworkId| {
        state
            .framework(id)
            .map_or_else(|| id.to_string(), |it| it.name.clone())
    };
    match command {
        Command::SetRole { path, .. } | Command::RemoveRole { path, .. } => format!("role {path}"),
        Command::ChangeRoles(change) => {
            let root = (change.root != RootPatch::default()).then_some("/");
            let roles: Vec<_> = change
                .roles
                .keys()
                .map(RolePath::as_str)
                .chain(root)
                .collect();
            let entries = change
                .calendar
                .keys()
                .map(|it| format!("; calendar entry {it:.63}"));
            format!("roles {}{}", roles.join(", "), entries.collect::<String>())
        }
        Command::KillByOperator { runs, .. } => {
            let runs: Vec<_> = runs
                .iter()
                .map(|(id, run)| format!("{}/{run}", framework(*id)))
                .collect();
            format!("{} tasks: {}", runs.len(), runs.join(", "))
        }
        Command::SuppressByOperator { framework: id, .. }
        | Command::RemoveFramework { framework: id, .. } => {
            format!("framework {}", framework(*id))
        }
        Command::EndDrain { agent, .. } => format!("node {}, cancelling the drain", node(*agent)),
        Command::DrainAgent { agent, .. }
        | Command::RemoveAgent { agent, .. }
        | Command::DeactivateAgent { agent, .. }
        | Command::ReactivateAgent { agent, .. } => format!("node {}", node(*agent)),
        Command::CancelTicket { ticket, .. } => format!("ticket {ticket}"),
        Command::SetUsageRetention { retention, .. } => format!("usage retention {retention}"),
        Command::SetPolicy { .. } => "the site policy".to_owned(),
        Command::MoveClock { .. } => "the cluster's time".to_owned(),
        Command::AddMaster(add) => format!("master {}", add.address),
        Command::SetMaster(set) => format!("master m{}", set.node),
        _ => "the cluster".to_owned(),
    }
}

/// Removes the command and the status message, which may quote it, from other people's tasks.
pub(crate) fn redact<'a>(caller: &Caller, rows: impl IntoIterator<Item = &'a mut Object>) {
    for row in rows {
        if let Some(object::Object::Task(task)) = &mut row.object
            && !caller.acts_for(&task.user)
        {
            task.command.clear();
            task.files.clear();
            task.message.clear();
            task.details = None;
        }
    }
}

/// An agent registers only as its own node. A master may run simulated ones.
pub(crate) fn check_hello(
    state: &State,
    caller: &Caller,
    hello: &AdmitAgent,
) -> Result<(), Status> {
    let Some(own) = caller
        .subject()
        .filter(|it| it.kind() != MemberKind::Master)
    else {
        return Ok(());
    };
    let by_key = state
        .agent_of_key(hello.node_key)
        .filter(|it| it.condition != mete_state::AgentCondition::Gone);
    let mut names = by_key
        .map(|it| &it.node_name)
        .into_iter()
        .chain([&hello.node_name]);
    names
        .find(|name| **name != own.name)
        .map_or(Ok(()), |other| {
            let why = "an agent acts only as the node that it joined as; join again with --name";
            Err(caller.deny(&format!("register as node '{other}'"), why))
        })
}
