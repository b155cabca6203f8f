//! Converts frameworks' calls to commands, and checks each command before it is proposed.
//!
//! The check runs `State::check` under a panic guard. A command that panics is refused and never
//! logged, because a panic on apply would stop every master on every restart.

use mete_model::Code;
use mete_state::{Caller, Command, Preview, Stamped, State, Verdict};

use crate::guard;
use crate::leader::counters::Counters;
use crate::request::{FrameworkAction, Refusal};

/// Runs `State::check` under the panic guard.
pub(crate) fn check(
    state: &State,
    stamped: &Stamped,
    counters: &mut Counters,
) -> Result<Preview, Refusal> {
    match guard::run_guarded_inline(|| state.check(stamped)) {
        Ok(checked) => checked.map_err(Refusal::from),
        Err(panic) => {
            counters.quarantined = counters.quarantined.saturating_add(1);
            tracing::error!(%panic, ?stamped, "refused a command whose check panicked");
            let detail = format!(
                "internal error: checking this call panicked ({panic}); nothing was changed; \
                 please report this bug together with the call"
            );
            Err(Refusal::new(Code::Internal, detail))
        }
    }
}

/// The command for a framework's action; `None` for actions that are handled separately.
pub(crate) fn framework_command(caller: Caller, action: FrameworkAction) -> Option<Command> {
    Some(match action {
        FrameworkAction::UpdateDemand {
            version,
            upsert,
            remove,
        } => Command::UpdateDemand {
            caller,
            version,
            upsert,
            remove,
        },
        FrameworkAction::Suppress { roles, suppressed } => Command::Suppress {
            caller,
            roles,
            suppressed,
        },
        FrameworkAction::UpdateFramework { settings } => {
            Command::UpdateFramework { caller, settings }
        }
        FrameworkAction::Kill {
            runs,
            grace,
            reason,
        } => Command::Kill {
            caller,
            runs,
            grace,
            reason,
        },
        FrameworkAction::RecordTimeLimit {
            runs,
            limit,
            labels,
        } => Command::RecordTimeLimit {
            caller,
            runs,
            limit,
            labels,
        },
        FrameworkAction::SetPreemptionCost { runs, cost } => {
            Command::SetPreemptionCost { caller, runs, cost }
        }
        FrameworkAction::Resize { run, size } => Command::Resize { caller, run, size },
        FrameworkAction::AnswerReclaim {
            ticket,
            response: answer,
        } => Command::AnswerReclaim {
            caller,
            ticket,
            response: answer,
        },
        FrameworkAction::Acknowledge { items } => Command::Acknowledge { caller, items },
        FrameworkAction::WriteStore { puts, deletes } => Command::WriteStore {
            caller,
            puts,
            deletes,
        },
        FrameworkAction::Teardown => Command::Teardown { caller },
        FrameworkAction::Accept(_)
        | FrameworkAction::Grant(_)
        | FrameworkAction::Decline { .. }
        | FrameworkAction::Read => return None,
    })
}

/// The verdict for a dry run of an operator's command that would change the state.
pub(crate) fn dry_run_verdict(state: &State, command: &Command) -> Verdict {
    let is_new = |path| state.role(path).is_none();
    if let Command::KillByOperator { runs, .. } = command {
        Verdict::Killed(
            runs.iter()
                .map(|(id, run)| state.kill_verdict(*id, run))
                .collect(),
        )
    } else if let Command::SetRole { path, .. } = command {
        Verdict::RoleSet {
            created: is_new(path),
        }
    } else if let Command::ChangeRoles(change) = command {
        let created = change
            .roles
            .iter()
            .any(|(path, patch)| patch.is_some() && is_new(path));
        Verdict::RoleSet { created }
    } else {
        Verdict::Done
    }
}

/// A cordon needs a paired agent.
fn check_cordon(state: &State, agent: mete_model::AgentId) -> Result<(), Refusal> {
    let inventory = state.agent(agent).map(|it| &it.inventory);
    if !inventory.is_some_and(|it| it.labels.contains_key(mete_proto::kubelet::NODE_LABEL)) {
        let detail = "the node is not paired with a kubelet; use mete node drain";
        return Err(Refusal::new(Code::Denied, detail));
    }
    Ok(())
}

/// Checks what the state cannot know about an operator's command.
///
/// # Errors
/// `NOT_FOUND` for an unknown master, which `SetMaster` would otherwise register, or why a cordon
/// is refused.
pub(crate) fn operator_command(state: &State, command: Command) -> Result<Command, Refusal> {
    if let Command::SetMaster(set) = &command
        && state.master(set.node).is_none()
    {
        let known: Vec<String> = state.masters().map(|it| it.node.to_string()).collect();
        let (node, known) = (set.node, known.join(", "));
        let detail = format!("master {node} does not exist; the masters are {known}");
        return Err(Refusal::new(Code::NotFound, detail));
    }
    if let Command::DrainAgent { agent, actor, .. }
    | Command::EndDrain { agent, actor }
    | Command::DeactivateAgent { agent, actor, .. } = &command
        && actor == mete_state::Drain::CORDON
    {
        check_cordon(state, *agent)?;
    }
    Ok(command)
}
