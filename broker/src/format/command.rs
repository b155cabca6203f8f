//! Encodes commands as log entries and decodes them.

use mete_model::quota::TicketId;
use mete_model::{AgentId, FrameworkId, RunId, Span, Status, Timestamp};
use mete_proto::convert::{
    At, Faults, read_claim, read_cost, read_inventory, read_phase, read_role, read_role_change,
    read_root_patch, read_run, read_size, write_claim, write_cost, write_inventory, write_phase,
    write_role_change, write_root_patch, write_run, write_size,
};
use mete_proto::internal::v1 as stored;
use mete_proto::internal::v1::stored_command::Command as Stored;
use mete_proto::types::v1 as wire;
use mete_state::access::AccessWrite;
use mete_state::command::{
    AddMaster, AdmitAgent, HeldRun, SetMaster, StoreDelete, StorePut, Subscribe,
};
use mete_state::{Caller, ChangeRoles, Command, Stamped};
use prost::Message;
use prost::bytes::Bytes;

use super::accounting::{put_idle_gpus, read_idle_gpus};
use super::launch::{put_launch, put_together, read_launch, read_together};
use super::read::{
    Positions, agent, at_position, caller, claims, condition, each, framework, membership,
    node_key, put_caller, put_condition, put_membership, put_roles, put_span, put_uuid, required,
    roles, span,
};
use super::settings::{put_settings, read_settings};
use super::status::{put_status, read_status};
use super::ticket::{put_answer, put_open, put_revisions, read_answer, read_open, read_revisions};
use super::{COMMAND_FORMAT, FormatError, check_format};

const WHAT: &str = "command";

/// Encodes a command as the content of a log entry.
///
/// Equal commands have equal bytes.
#[must_use]
pub fn encode_command(stamped: &Stamped) -> Vec<u8> {
    stored::StoredCommand {
        format: COMMAND_FORMAT,
        at_ms: stamped.at.0,
        command: Some(put(&stamped.command)),
    }
    .encode_to_vec()
}

/// Reads the content of a log entry.
///
/// # Errors
/// [`FormatError`] if the bytes are corrupt, invalid or from a newer release.
pub fn decode_command(bytes: &[u8]) -> Result<Stamped, FormatError> {
    let message = stored::StoredCommand::decode(bytes).map_err(|source| FormatError::Damaged {
        what: WHAT,
        size: bytes.len(),
        source,
    })?;
    check_format(WHAT, message.format, COMMAND_FORMAT)?;
    let mut faults = Faults::new();
    let command = required(message.command, At::root("command"), &mut faults)
        .and_then(|command| read(command, &mut faults));
    let command = faults
        .finish(command)
        .map_err(|faults| FormatError::Meaningless { what: WHAT, faults })?;
    Ok(Stamped {
        at: Timestamp(message.at_ms),
        command,
    })
}

fn put(command: &Command) -> Stored {
    match command {
        Command::AdmitAgent(admit) => Stored::AdmitAgent(put_admit(admit)),
        Command::SetAgentCondition { agent, condition } => {
            Stored::SetAgentCondition(stored::StoredSetAgentCondition {
                agent: put_uuid(agent.0),
                condition: put_condition(*condition),
            })
        }
        Command::MarkReplaceable { agent } => {
            Stored::MarkReplaceable(stored::StoredMarkReplaceable {
                agent: put_uuid(agent.0),
            })
        }
        Command::RemoveAgent { agent, actor } => Stored::RemoveAgent(stored::StoredRemoveAgent {
            agent: put_uuid(agent.0),
            actor: actor.clone(),
        }),
        Command::DeactivateAgent {
            agent,
            pause,
            reason,
            actor,
        } => Stored::DeactivateAgent(stored::StoredDeactivateAgent {
            agent: put_uuid(agent.0),
            pause_ms: pause.map(|pause| pause.0),
            reason: reason.clone(),
            actor: actor.clone(),
        }),
        Command::ReactivateAgent { agent, actor } => {
            Stored::ReactivateAgent(stored::StoredReactivateAgent {
                agent: put_uuid(agent.0),
                actor: actor.clone(),
            })
        }
        Command::Subscribe(subscribe) => Stored::Subscribe(put_subscribe(subscribe)),
        Command::Disconnect {
            framework,
            incarnation,
        } => Stored::Disconnect(stored::StoredDisconnect {
            framework: put_uuid(framework.0),
            incarnation: *incarnation,
        }),
        Command::UpdateFramework { caller, settings } => {
            Stored::UpdateFramework(stored::StoredUpdateFramework {
                caller: put_caller(caller),
                settings: put_settings(settings),
            })
        }
        Command::UpdateDemand {
            caller,
            version,
            upsert,
            remove,
        } => Stored::UpdateDemand(stored::StoredUpdateDemand {
            caller: put_caller(caller),
            version: *version,
            upsert: upsert.iter().map(write_claim).collect(),
            remove: remove
                .iter()
                .map(|claim| claim.as_str().to_owned())
                .collect(),
        }),
        Command::Suppress {
            caller,
            roles,
            suppressed,
        } => Stored::Suppress(stored::StoredSuppress {
            caller: put_caller(caller),
            roles: put_roles(roles),
            suppressed: *suppressed,
        }),
        Command::SuppressByOperator {
            framework,
            suppress,
            revive,
            persists,
            actor,
        } => Stored::SuppressByOperator(stored::StoredSuppressByOperator {
            framework: put_uuid(framework.0),
            suppress: put_roles(suppress),
            revive: put_roles(revive),
            persists: *persists,
            actor: actor.clone(),
        }),
        Command::Launch(launch) => Stored::Launch(put_launch(launch)),
        Command::LaunchTogether(together) => Stored::LaunchTogether(put_together(together)),
        Command::Kill {
            caller,
            runs,
            grace,
            reason,
        } => Stored::Kill(stored::StoredKill {
            caller: put_caller(caller),
            runs: runs.iter().map(write_run).collect(),
            grace_ms: put_span(*grace),
            reason: reason.clone(),
        }),
        Command::KillByOperator {
            runs,
            grace,
            reason,
            actor,
        } => Stored::KillByOperator(stored::StoredKillByOperator {
            runs: runs.iter().map(put_run_ref).collect(),
            grace_ms: put_span(*grace),
            reason: reason.clone(),
            actor: actor.clone(),
        }),
        Command::RecordStatuses { agent, statuses } => {
            Stored::RecordStatuses(put_statuses(*agent, statuses))
        }
        Command::Acknowledge { caller, items } => {
            Stored::Acknowledge(put_acknowledge(caller, items))
        }
        Command::WriteStore {
            caller,
            puts,
            deletes,
        } => Stored::WriteStore(put_store(caller, puts, deletes)),
        Command::Teardown { caller } => Stored::Teardown(stored::StoredTeardown {
            caller: put_caller(caller),
        }),
        Command::RemoveFramework { framework, actor } => {
            Stored::RemoveFramework(stored::StoredRemoveFramework {
                framework: put_uuid(framework.0),
                actor: actor.clone(),
            })
        }
        Command::ExpireFramework {
            framework,
            incarnation,
        } => Stored::ExpireFramework(stored::StoredExpireFramework {
            framework: put_uuid(framework.0),
            incarnation: *incarnation,
        }),
        Command::SetRole {
            path,
            weight_milli,
            actor,
        } => Stored::SetRole(stored::StoredSetRole {
            path: path.as_str().to_owned(),
            weight_milli: *weight_milli,
            actor: actor.clone(),
        }),
        Command::ChangeRoles(change) => Stored::ChangeRoles(put_change_roles(change)),
        Command::OpenTicket(open) => Stored::OpenTicket(put_open(open)),
        Command::ReviseTickets(revisions) => Stored::ReviseTickets(put_revisions(revisions)),
        Command::AnswerReclaim {
            caller,
            ticket,
            response: answer,
        } => Stored::AnswerReclaim(stored::StoredAnswerReclaim {
            caller: put_caller(caller),
            ticket: ticket.0,
            said: Some(put_answer(answer)),
        }),
        Command::RecordTimeLimit {
            caller,
            runs,
            limit,
            labels,
        } => Stored::RecordTimeLimit(stored::StoredRecordTimeLimit {
            caller: put_caller(caller),
            runs: runs.iter().map(write_run).collect(),
            time_limit_ms: put_span(*limit),
            labels: labels.clone(),
        }),
        Command::SetPreemptionCost { caller, runs, cost } => {
            Stored::SetPreemptionCost(stored::StoredSetPreemptionCost {
                caller: put_caller(caller),
                runs: runs.iter().map(write_run).collect(),
                cost: cost.as_ref().map(write_cost),
            })
        }
        Command::Resize { caller, run, size } => Stored::Resize(stored::StoredResize {
            caller: put_caller(caller),
            run: Some(write_run(run)),
            size: Some(write_size(size)),
        }),
        Command::EvictTicket { ticket } => {
            Stored::EvictTicket(stored::StoredTicketRef { ticket: ticket.0 })
        }
        Command::ExpireTicket { ticket } => {
            Stored::ExpireTicket(stored::StoredTicketRef { ticket: ticket.0 })
        }
        Command::CancelTicket {
            ticket,
            keep,
            reason,
            actor,
        } => Stored::CancelTicket(stored::StoredCancelTicket {
            ticket: ticket.0,
            keep: *keep,
            reason: reason.clone(),
            actor: actor.clone(),
        }),
        Command::DrainAgent {
            agent,
            within,
            kill_grace,
            actor,
        } => Stored::DrainAgent(stored::StoredDrainAgent {
            agent: put_uuid(agent.0),
            within_ms: within.0,
            kill_grace_ms: kill_grace.0,
            actor: actor.clone(),
        }),
        Command::EndDrain { agent, actor } => Stored::EndDrain(stored::StoredEndDrain {
            agent: put_uuid(agent.0),
            actor: actor.clone(),
        }),
        Command::RemoveRole { path, actor } => Stored::RemoveRole(stored::StoredRemoveRole {
            path: path.as_str().to_owned(),
            actor: actor.clone(),
        }),
        Command::AddMaster(add) => Stored::AddMaster(put_add_master(add)),
        Command::SetMaster(set) => Stored::SetMaster(put_set_master(set)),
        Command::RemoveMaster { node, actor } => Stored::RemoveMaster(stored::StoredRemoveMaster {
            node: *node,
            actor: actor.clone(),
        }),
        Command::RaiseLevel { level } => {
            Stored::RaiseLevel(stored::StoredRaiseLevel { level: *level })
        }
        Command::WriteAccess(writes) => {
            let writes = writes.iter().cloned().map(|it| stored::StoredAccessWrite {
                key: it.key,
                old: it.old.into(),
                new: it.new.into(),
            });
            Stored::WriteAccess(stored::StoredWriteAccess {
                writes: writes.collect(),
            })
        }
        Command::SetUsageRetention { retention, actor } => {
            Stored::SetUsageRetention(stored::StoredSetUsageRetention {
                retention_ms: retention.0,
                actor: actor.clone(),
            })
        }
        Command::SetPolicy {
            policy,
            expected_revision,
            is_whole,
            actor,
        } => Stored::SetPolicy(stored::StoredSetPolicy {
            policy: Some(mete_proto::convert::policy::write_policy(policy)),
            is_whole: *is_whole,
            expected_revision: *expected_revision,
            actor: actor.clone(),
        }),
        Command::MoveClock { by, outage, actor } => Stored::MoveClock(stored::StoredMoveClock {
            by_ms: *by,
            outage: *outage,
            actor: actor.clone(),
        }),
        Command::SetAgentTimeout(timeout) => Stored::SetAgentTimeoutMs(timeout.0),
        Command::MarkRuns(marks) => Stored::MarkRuns(super::marks::put_marks(marks)),
        Command::MoveRun {
            run,
            to,
            within,
            actor,
        } => Stored::MoveRun(stored::StoredMoveRun {
            run: Some(put_run_ref(run)),
            to: put_uuid(to.0),
            within_ms: within.0,
            actor: actor.clone(),
        }),
        Command::EndSuspensions { runs, evicts } => {
            Stored::EndSuspensions(stored::StoredEndSuspensions {
                runs: runs.iter().map(put_run_ref).collect(),
                evicts: *evicts,
            })
        }
        Command::ChargeIdleGpus(times) => Stored::ChargeIdleGpus(put_idle_gpus(times)),
        Command::SetHoldbacks(all) => Stored::SetHoldbacks(super::holdbacks::put(all)),
        Command::Tick => Stored::Tick(stored::StoredTick {}),
    }
}

fn put_add_master(add: &AddMaster) -> stored::StoredAddMaster {
    stored::StoredAddMaster {
        address: add.address.clone(),
        seat: put_membership(add.membership),
        replaces: add.replaces,
        above: add.above,
        actor: add.actor.clone(),
    }
}

fn put_set_master(set: &SetMaster) -> stored::StoredSetMaster {
    stored::StoredSetMaster {
        node: set.node,
        address: set.address.clone(),
        seat: set.membership.map(put_membership),
        replaces: set.replaces,
        birth: set.store_id,
        actor: set.actor.clone(),
    }
}

fn put_admit(admit: &AdmitAgent) -> stored::StoredAdmitAgent {
    stored::StoredAdmitAgent {
        agent: put_uuid(admit.agent.0),
        node_key: put_uuid(admit.node_key.0),
        node_name: admit.node_name.clone(),
        inventory: Some(write_inventory(&admit.inventory)),
        held: admit
            .held
            .iter()
            .map(|held| stored::StoredHeldRun {
                framework: put_uuid(held.framework.0),
                run: Some(write_run(&held.run)),
                phase: write_phase(held.phase).into(),
                last_sequence: held.last_sequence,
            })
            .collect(),
    }
}

fn put_subscribe(subscribe: &Subscribe) -> stored::StoredSubscribe {
    stored::StoredSubscribe {
        framework: put_uuid(subscribe.framework.0),
        principal: subscribe.principal.clone(),
        name: subscribe.name.clone(),
        incarnation: subscribe.incarnation,
        settings: put_settings(&subscribe.settings),
    }
}

pub(super) fn put_run_ref((framework, run): &(FrameworkId, RunId)) -> stored::StoredRunRef {
    stored::StoredRunRef {
        framework: put_uuid(framework.0),
        run: Some(write_run(run)),
    }
}

fn put_statuses(
    agent: AgentId,
    statuses: &[(FrameworkId, Status)],
) -> stored::StoredRecordStatuses {
    let mut message = stored::StoredRecordStatuses {
        agent: put_uuid(agent.0),
        ..stored::StoredRecordStatuses::default()
    };
    let mut frameworks = Positions::default();
    for (framework, status) in statuses {
        let (position, new) = frameworks.of(*framework);
        if new {
            message.frameworks.push(put_uuid(framework.0));
        }
        message.statuses.push(put_status(status, position, true));
    }
    message
}

fn put_acknowledge(caller: &Caller, items: &[(RunId, u64)]) -> stored::StoredAcknowledge {
    stored::StoredAcknowledge {
        caller: put_caller(caller),
        items: items
            .iter()
            .map(|(run, sequence)| stored::StoredRunSequence {
                run: Some(write_run(run)),
                sequence: *sequence,
            })
            .collect(),
    }
}

fn put_store(
    caller: &Caller,
    puts: &[StorePut],
    deletes: &[StoreDelete],
) -> stored::StoredWriteStore {
    stored::StoredWriteStore {
        caller: put_caller(caller),
        puts: puts
            .iter()
            .map(|put| stored::StoredPut {
                key: Bytes::copy_from_slice(&put.key),
                value: Bytes::copy_from_slice(&put.value),
                expected: put.expected,
            })
            .collect(),
        deletes: deletes
            .iter()
            .map(|delete| stored::StoredDelete {
                key: Bytes::copy_from_slice(&delete.key),
                expected: delete.expected,
            })
            .collect(),
    }
}

fn read(command: Stored, faults: &mut Faults) -> Option<Command> {
    let root = At::root;
    Some(match command {
        Stored::AdmitAgent(admit) => Command::AdmitAgent(read_admit(admit, faults)?),
        Stored::SetAgentCondition(set) => Command::SetAgentCondition {
            agent: agent(&set.agent, root("agent"), faults)?,
            condition: condition(set.condition, root("condition"), faults)?,
        },
        Stored::MarkReplaceable(mark) => Command::MarkReplaceable {
            agent: agent(&mark.agent, root("agent"), faults)?,
        },
        Stored::RemoveAgent(remove) => Command::RemoveAgent {
            agent: agent(&remove.agent, root("agent"), faults)?,
            actor: remove.actor,
        },
        Stored::DeactivateAgent(deactivate) => Command::DeactivateAgent {
            agent: agent(&deactivate.agent, root("agent"), faults)?,
            pause: span(deactivate.pause_ms),
            reason: deactivate.reason,
            actor: deactivate.actor,
        },
        Stored::ReactivateAgent(reactivate) => Command::ReactivateAgent {
            agent: agent(&reactivate.agent, root("agent"), faults)?,
            actor: reactivate.actor,
        },
        Stored::Subscribe(subscribe) => Command::Subscribe(Subscribe {
            framework: framework(&subscribe.framework, root("framework"), faults)?,
            principal: subscribe.principal,
            name: subscribe.name,
            incarnation: subscribe.incarnation,
            settings: read_settings(subscribe.settings, root("settings"), faults)?,
        }),
        Stored::Disconnect(disconnect) => Command::Disconnect {
            framework: framework(&disconnect.framework, root("framework"), faults)?,
            incarnation: disconnect.incarnation,
        },
        Stored::UpdateFramework(update) => Command::UpdateFramework {
            caller: caller(update.caller, faults)?,
            settings: read_settings(update.settings, root("settings"), faults)?,
        },
        Stored::UpdateDemand(demand) => Command::UpdateDemand {
            caller: caller(demand.caller, faults)?,
            version: demand.version,
            upsert: each(demand.upsert, root("upsert"), faults, read_claim)?,
            remove: claims(demand.remove, root("remove"), faults)?,
        },
        Stored::Suppress(suppress) => Command::Suppress {
            caller: caller(suppress.caller, faults)?,
            roles: roles(suppress.roles, root("roles"), faults)?,
            suppressed: suppress.suppressed,
        },
        Stored::SuppressByOperator(suppress) => Command::SuppressByOperator {
            framework: framework(&suppress.framework, root("framework"), faults)?,
            suppress: roles(suppress.suppress, root("suppress"), faults)?,
            revive: roles(suppress.revive, root("revive"), faults)?,
            persists: suppress.persists,
            actor: suppress.actor,
        },
        Stored::Launch(launch) => Command::Launch(read_launch(launch, faults)?),
        Stored::LaunchTogether(launch) => Command::LaunchTogether(read_together(launch, faults)?),
        Stored::Kill(kill) => Command::Kill {
            caller: caller(kill.caller, faults)?,
            runs: runs(kill.runs, root("runs"), faults)?,
            grace: span(kill.grace_ms),
            reason: kill.reason,
        },
        Stored::KillByOperator(kill) => Command::KillByOperator {
            runs: each(kill.runs, root("runs"), faults, read_run_ref)?,
            grace: span(kill.grace_ms),
            reason: kill.reason,
            actor: kill.actor,
        },
        Stored::RecordStatuses(record) => read_statuses(record, faults)?,
        Stored::Acknowledge(acknowledge) => read_acknowledge(acknowledge, faults)?,
        Stored::WriteStore(write) => read_store(write, faults)?,
        Stored::Teardown(teardown) => Command::Teardown {
            caller: caller(teardown.caller, faults)?,
        },
        Stored::RemoveFramework(remove) => Command::RemoveFramework {
            framework: framework(&remove.framework, root("framework"), faults)?,
            actor: remove.actor,
        },
        Stored::ExpireFramework(expire) => Command::ExpireFramework {
            framework: framework(&expire.framework, root("framework"), faults)?,
            incarnation: expire.incarnation,
        },
        Stored::SetRole(set) => Command::SetRole {
            path: read_role(&set.path, root("path"), faults)?,
            weight_milli: set.weight_milli,
            actor: set.actor,
        },
        Stored::ChangeRoles(change) => Command::ChangeRoles(read_change_roles(change, faults)?),
        Stored::OpenTicket(open) => Command::OpenTicket(read_open(open, faults)?),
        Stored::ReviseTickets(revisions) => {
            Command::ReviseTickets(read_revisions(revisions, faults)?)
        }
        Stored::AnswerReclaim(answer) => Command::AnswerReclaim {
            caller: caller(answer.caller, faults)?,
            ticket: TicketId(answer.ticket),
            response: read_answer(answer.said, root("said"), faults)?,
        },
        Stored::RecordTimeLimit(record) => Command::RecordTimeLimit {
            caller: caller(record.caller, faults)?,
            runs: runs(record.runs, root("runs"), faults)?,
            limit: span(record.time_limit_ms),
            labels: record.labels,
        },
        Stored::SetPreemptionCost(set) => Command::SetPreemptionCost {
            caller: caller(set.caller, faults)?,
            runs: runs(set.runs, root("runs"), faults)?,
            cost: read_cost(set.cost, root("cost"), faults)?,
        },
        Stored::Resize(resize) => Command::Resize {
            caller: caller(resize.caller, faults)?,
            run: read_run(resize.run, root("run"), faults)?,
            size: Box::new(read_size(resize.size, root("size"), faults)?),
        },
        Stored::EvictTicket(evict) => Command::EvictTicket {
            ticket: TicketId(evict.ticket),
        },
        Stored::ExpireTicket(expire) => Command::ExpireTicket {
            ticket: TicketId(expire.ticket),
        },
        Stored::CancelTicket(cancel) => Command::CancelTicket {
            ticket: TicketId(cancel.ticket),
            keep: cancel.keep,
            reason: cancel.reason,
            actor: cancel.actor,
        },
        Stored::DrainAgent(drain) => Command::DrainAgent {
            agent: agent(&drain.agent, root("agent"), faults)?,
            within: Span(drain.within_ms),
            kill_grace: Span(drain.kill_grace_ms),
            actor: drain.actor,
        },
        Stored::EndDrain(end) => Command::EndDrain {
            agent: agent(&end.agent, root("agent"), faults)?,
            actor: end.actor,
        },
        Stored::RemoveRole(remove) => Command::RemoveRole {
            path: read_role(&remove.path, root("path"), faults)?,
            actor: remove.actor,
        },
        Stored::AddMaster(add) => Command::AddMaster(read_add_master(add, faults)?),
        Stored::SetMaster(set) => Command::SetMaster(read_set_master(set, faults)?),
        Stored::RemoveMaster(remove) => Command::RemoveMaster {
            node: remove.node,
            actor: remove.actor,
        },
        Stored::RaiseLevel(raise) => Command::RaiseLevel { level: raise.level },
        Stored::WriteAccess(access) => {
            let writes = access.writes.into_iter().map(|it| AccessWrite {
                key: it.key,
                old: it.old.into(),
                new: it.new.into(),
            });
            Command::WriteAccess(writes.collect())
        }
        Stored::SetUsageRetention(set) => Command::SetUsageRetention {
            retention: Span(set.retention_ms),
            actor: set.actor,
        },
        Stored::SetPolicy(set) => Command::SetPolicy {
            policy: mete_proto::convert::policy::read_policy(
                set.policy.unwrap_or_default(),
                root("policy"),
                faults,
            )?
            .into(),
            expected_revision: set.expected_revision,
            is_whole: set.is_whole,
            actor: set.actor,
        },
        Stored::MoveClock(it) => Command::MoveClock {
            by: it.by_ms,
            outage: it.outage,
            actor: it.actor,
        },
        Stored::SetAgentTimeoutMs(timeout) => Command::SetAgentTimeout(Span(timeout)),
        Stored::MarkRuns(it) => Command::MarkRuns(super::marks::read_marks(it, faults)?),
        Stored::MoveRun(it) => Command::MoveRun {
            run: read_run_ref(
                required(it.run, At::root("run"), faults)?,
                At::root("run"),
                faults,
            )?,
            to: agent(&it.to, root("to"), faults)?,
            within: Span(it.within_ms),
            actor: it.actor,
        },
        Stored::EndSuspensions(it) => Command::EndSuspensions {
            runs: each(it.runs, At::root("runs"), faults, read_run_ref)?,
            evicts: it.evicts,
        },
        Stored::ChargeIdleGpus(it) => Command::ChargeIdleGpus(read_idle_gpus(it, faults)?),
        Stored::SetHoldbacks(all) => Command::SetHoldbacks(super::holdbacks::read(all, faults)?),
        Stored::Tick(stored::StoredTick {}) => Command::Tick,
    })
}

fn put_change_roles(change: &ChangeRoles) -> stored::StoredChangeRoles {
    let roles = change
        .roles
        .iter()
        .map(|(path, patch)| write_role_change(path, patch.as_ref()));
    let root = write_root_patch(&change.root);
    stored::StoredChangeRoles {
        roles: roles.collect(),
        calendar: mete_proto::convert::calendar::write_patch(&change.calendar),
        root: (root != wire::RootQuota::default()).then_some(root),
        basis: change.basis,
        actor: change.actor.clone(),
    }
}

fn read_change_roles(
    change: stored::StoredChangeRoles,
    faults: &mut Faults,
) -> Option<ChangeRoles> {
    let list = At::root("roles");
    let roles = each(change.roles, list, faults, |role, at, faults| {
        let role = read_role_change(role, at, faults)?;
        Some((role.path, role.patch))
    })?;
    let root = change.root.unwrap_or_default();
    Some(ChangeRoles {
        roles: roles.into_iter().collect(),
        root: read_root_patch(root, At::root("root"), faults)?,
        calendar: mete_proto::convert::calendar::read_patch(change.calendar, faults)?,
        basis: change.basis,
        actor: change.actor,
    })
}

fn read_add_master(add: stored::StoredAddMaster, faults: &mut Faults) -> Option<AddMaster> {
    Some(AddMaster {
        address: add.address,
        membership: membership(add.seat, At::root("seat"), faults)?,
        replaces: add.replaces,
        above: add.above,
        actor: add.actor,
    })
}

fn read_set_master(set: stored::StoredSetMaster, faults: &mut Faults) -> Option<SetMaster> {
    let desired = match set.seat {
        None => None,
        Some(value) => Some(membership(value, At::root("seat"), faults)?),
    };
    Some(SetMaster {
        node: set.node,
        address: set.address,
        membership: desired,
        replaces: set.replaces,
        store_id: set.birth,
        actor: set.actor,
    })
}

fn read_admit(admit: stored::StoredAdmitAgent, faults: &mut Faults) -> Option<AdmitAgent> {
    let held = each(admit.held, At::root("held"), faults, |held, at, faults| {
        Some(HeldRun {
            framework: framework(&held.framework, at.field("framework"), faults)?,
            run: read_run(held.run, at.field("run"), faults)?,
            phase: read_phase(held.phase, at.field("phase"), faults)?,
            last_sequence: held.last_sequence,
        })
    })?;
    Some(AdmitAgent {
        agent: agent(&admit.agent, At::root("agent"), faults)?,
        node_key: node_key(&admit.node_key, At::root("node_key"), faults)?,
        node_name: admit.node_name,
        inventory: read_inventory(admit.inventory, At::root("inventory"), faults)?,
        held,
    })
}

pub(super) fn runs(list: Vec<wire::Run>, at: At<'_>, faults: &mut Faults) -> Option<Vec<RunId>> {
    each(list, at, faults, |run, at, faults| {
        read_run(Some(run), at, faults)
    })
}

pub(super) fn read_run_ref(
    run: stored::StoredRunRef,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<(FrameworkId, RunId)> {
    let framework = framework(&run.framework, at.field("framework"), faults)?;
    Some((framework, read_run(run.run, at.field("run"), faults)?))
}

fn read_statuses(record: stored::StoredRecordStatuses, faults: &mut Faults) -> Option<Command> {
    let list = At::root("frameworks");
    let frameworks = each(record.frameworks, list, faults, |id, at, faults| {
        framework(&id, at, faults)
    })?;
    let list = At::root("statuses");
    let statuses = each(record.statuses, list, faults, |status, at, faults| {
        let field = at.field("framework");
        let framework = *at_position(&frameworks, status.framework, field, faults)?;
        Some((framework, read_status(status, None, at, faults)?))
    })?;
    Some(Command::RecordStatuses {
        agent: agent(&record.agent, At::root("agent"), faults)?,
        statuses,
    })
}

fn read_acknowledge(message: stored::StoredAcknowledge, faults: &mut Faults) -> Option<Command> {
    let list = At::root("items");
    let items = each(message.items, list, faults, |item, at, faults| {
        Some((read_run(item.run, at.field("run"), faults)?, item.sequence))
    })?;
    Some(Command::Acknowledge {
        caller: caller(message.caller, faults)?,
        items,
    })
}

fn read_store(write: stored::StoredWriteStore, faults: &mut Faults) -> Option<Command> {
    Some(Command::WriteStore {
        caller: caller(write.caller, faults)?,
        puts: write
            .puts
            .into_iter()
            .map(|put| StorePut {
                key: put.key.to_vec(),
                value: put.value.to_vec(),
                expected: put.expected,
            })
            .collect(),
        deletes: write
            .deletes
            .into_iter()
            .map(|delete| StoreDelete {
                key: delete.key.to_vec(),
                expected: delete.expected,
            })
            .collect(),
    })
}
