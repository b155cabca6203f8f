//! Converts requests to commands, and checks each command before it is proposed.
//!
//! The check runs `State::check` under a panic guard. A command that panics is refused and never
//! logged, because a panic on apply would stop every master on every restart.

use mete_model::quota::{RolePatch, RootPatch};
use mete_model::{Code, RolePath};
use mete_state::command::{AddMaster, SetMaster};
use mete_state::{Caller, Command, DesiredMembership, Preview, Stamped, State};

use crate::guard;
use crate::leader::counters::Counters;
use crate::request::{FrameworkAction, OperatorAction, Refusal};

/// Runs `State::check` under the panic guard.
pub(crate) fn check(
    state: &State,
    stamped: &Stamped,
    counters: &mut Counters,
) -> Result<Preview, Refusal> {
    match guard::run_guarded_here(|| state.check(stamped)) {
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
        FrameworkAction::Resize { run, size } => Command::Resize { caller, run, size },
        FrameworkAction::AnswerReclaim { ticket, said } => Command::AnswerReclaim {
            caller,
            ticket,
            said,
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

/// The role and its weight, if the change sets nothing else.
fn weight_alone(change: &mete_state::ChangeRoles) -> Option<(RolePath, Option<u32>)> {
    let (path, patch) = change.roles.first_key_value()?;
    let patch = patch.as_ref()?;
    let weight = RolePatch {
        weight_milli: patch.weight_milli,
        ..RolePatch::default()
    };
    let is_alone = change.roles.len() == 1
        && *patch == weight
        && change.root == RootPatch::default()
        && change.extras.is_empty()
        && change.basis.is_none();
    is_alone.then(|| (path.clone(), patch.weight_milli))
}

/// The command for an operator's action; `None` if the action changes no replicated state.
///
/// # Errors
/// `NOT_FOUND` for an unknown master.
pub(crate) fn operator_command(
    state: &State,
    actor: String,
    action: OperatorAction,
) -> Result<Option<Command>, Refusal> {
    Ok(Some(match action {
        OperatorAction::SetRole { path, weight_milli } => Command::SetRole {
            path,
            weight_milli,
            actor,
        },
        OperatorAction::ChangeRoles {
            roles,
            root,
            extras,
            basis,
        } => {
            let change = mete_state::ChangeRoles {
                roles,
                root,
                extras,
                basis,
                actor,
            };
            match weight_alone(&change) {
                // At level 0, masters of an earlier release may be members; they know only this.
                Some((path, weight_milli)) if state.level() == 0 => Command::SetRole {
                    path,
                    weight_milli,
                    actor: change.actor,
                },
                _ => Command::ChangeRoles(change),
            }
        }
        OperatorAction::RemoveRole { path } => Command::RemoveRole { path, actor },
        OperatorAction::KillTasks {
            runs,
            grace,
            reason,
        } => Command::KillByOperator {
            runs,
            grace,
            reason,
            actor,
        },
        OperatorAction::SuppressFramework {
            framework,
            suppress,
            revive,
        } => Command::SuppressByOperator {
            framework,
            suppress,
            revive,
            actor,
        },
        OperatorAction::RemoveFramework { framework } => {
            Command::RemoveFramework { framework, actor }
        }
        OperatorAction::CancelTicket { ticket, reason } => Command::CancelTicket {
            ticket,
            keep: 0,
            reason,
            actor,
        },
        OperatorAction::DrainNode { agent, drain } => match drain {
            Some((within, kill_grace)) => Command::DrainAgent {
                agent,
                within,
                kill_grace,
                actor,
            },
            None => Command::EndDrain { agent, actor },
        },
        OperatorAction::RemoveNode { agent } => Command::RemoveAgent { agent, actor },
        OperatorAction::DeactivateNode { agent, reason } => Command::DeactivateAgent {
            agent,
            pause: None,
            reason,
            actor,
        },
        OperatorAction::ReactivateNode { agent } => Command::ReactivateAgent { agent, actor },
        OperatorAction::AddMaster {
            address,
            learner,
            replaces,
            above,
        } => Command::AddMaster(AddMaster {
            address,
            seat: if learner {
                DesiredMembership::Learner
            } else {
                DesiredMembership::Voter
            },
            replaces: replaces.unwrap_or(0),
            above,
            actor,
        }),
        OperatorAction::PromoteMaster { node } => {
            reseated(state, node, DesiredMembership::Voter, actor)?
        }
        OperatorAction::RemoveMaster { node } => {
            reseated(state, node, DesiredMembership::Leaving, actor)?
        }
        // These need no command.
        OperatorAction::TransferLeadership { .. } | OperatorAction::RescindOffers { .. } => {
            return Ok(None);
        }
    }))
}

fn reseated(
    state: &State,
    node: u64,
    seat: DesiredMembership,
    actor: String,
) -> Result<Command, Refusal> {
    if state.master(node).is_none() {
        let known = state.masters().map(|known| known.node.to_string());
        let known: Vec<String> = known.collect();
        let known = known.join(", ");
        return Err(Refusal::new(
            Code::NotFound,
            format!("master {node} does not exist; the masters are {known}"),
        ));
    }
    Ok(Command::SetMaster(SetMaster {
        node,
        address: None,
        seat: Some(seat),
        replaces: None,
        birth: None,
        actor,
    }))
}
