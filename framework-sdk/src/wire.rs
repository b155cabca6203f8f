//! Converts protobuf messages to the SDK's types.
//!
//! [`mete_proto::convert`] converts the individual values, and this module assembles them. Unlike
//! the master, the client parses leniently: an enum value, code or limit from a newer release must
//! not break the event stream.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::{
    AgentId, ClaimId, Device, Enforcement, Exit, OfferId, Resources, RolePath, RunId, TaskPhase,
    Timestamp, Topology,
};
use mete_proto::convert::{
    At, Faults, read_agent, read_claim, read_device, read_enforcement, read_exit, read_offer_id,
    read_phase, read_resources, read_run, read_source, read_status_details, read_topology,
    read_usage, whole,
};
use mete_proto::framework::v1 as fw;
use mete_proto::types::v1 as pb;
use tokio::time::Instant;

use crate::error::{Error, Reason, Result};
use crate::event::{AgentChanged, Reclaim, Replaceable};
use crate::offer::Offer;
use crate::task::{AgentCondition, ClaimInfo, RunInfo, TaskUpdate};

fn malformed(what: &str, why: impl std::fmt::Display) -> Error {
    Error::Protocol(format!("{what}: {why}"))
}

/// Reads a required value. The error lists every invalid field.
fn read<T>(what: &str, read: impl FnOnce(At<'_>, &mut Faults) -> Option<T>) -> Result<T> {
    whole(|faults| read(At::root(what), faults)).map_err(|faults| malformed(what, faults))
}

/// Reads an informational value, or `None` if it is invalid.
fn read_lenient<T>(read: impl FnOnce(At<'_>, &mut Faults) -> Option<T>) -> Option<T> {
    whole(|faults| read(At::root(""), faults)).ok()
}

pub(crate) fn run_from(run: Option<pb::Run>) -> Result<RunId> {
    read("run", |at, faults| read_run(run, at, faults))
}

pub(crate) fn offer_id_from(id: Option<pb::OfferId>) -> Result<OfferId> {
    let id = id.unwrap_or_default();
    read("offer id", |at, faults| read_offer_id(id, at, faults))
}

/// Reads an agent's topology. An invalid one counts as unknown.
pub(crate) fn topology_from(topology: Option<pb::Topology>) -> Option<Arc<Topology>> {
    read_lenient(|at, faults| read_topology(topology, at, faults)).flatten()
}

pub(crate) fn devices_from(devices: Vec<pb::Device>) -> Vec<Device> {
    let read = |device| read_lenient(|at, faults| read_device(device, at, faults));
    devices.into_iter().filter_map(read).collect()
}

pub(crate) fn resources_from(resources: Option<pb::Resources>) -> Result<Resources> {
    read("resources", |at, faults| {
        read_resources(resources, at, faults)
    })
}

pub(crate) fn claim_from(status: pb::ClaimStatus) -> Result<ClaimInfo> {
    let claim = status.claim.unwrap_or_default();
    Ok(ClaimInfo {
        claim: read("claim", |at, faults| read_claim(claim, at, faults))?,
        launched: status.launched,
    })
}

/// `None` for a phase that this release does not know.
pub(crate) fn phase_from(phase: i32) -> Option<TaskPhase> {
    read_lenient(|at, faults| read_phase(phase, at, faults))
}

/// Reads an exit status; `None` if it is out of range.
pub(crate) fn exit_from(exit: Option<pb::Exit>) -> Option<Exit> {
    read_lenient(|at, faults| read_exit(exit, at, faults)).flatten()
}

pub(crate) fn status_from(wire: pb::Status) -> Result<TaskUpdate> {
    let run = run_from(wire.run.and_then(|reference| reference.run))?;
    let phase = phase_from(wire.phase)
        .ok_or_else(|| malformed("status", format!("{run} is in an unknown phase")))?;
    Ok(TaskUpdate {
        task: run.task,
        attempt: run.attempt,
        sequence: wire.sequence,
        phase,
        reason: wire.reason.parse().ok(),
        message: wire.message,
        source: read_source(wire.source),
        at: Timestamp(wire.at_ms),
        exit: exit_from(wire.exit),
        usage: read_lenient(|at, faults| read_usage(wire.usage, at, faults)).flatten(),
        coalesced: wire.coalesced,
        agent: agent_from(&wire.agent_id),
        claim: None,
        details: read_status_details(wire.details.as_deref()),
    })
}

pub(crate) fn agent_from(text: &str) -> Option<AgentId> {
    read_lenient(|at, faults| read_agent(text, at, faults))
}

pub(crate) fn condition_from(wire: i32) -> AgentCondition {
    match fw::AgentCondition::try_from(wire) {
        Ok(fw::AgentCondition::Recovering) => AgentCondition::Recovering,
        Ok(fw::AgentCondition::Unreachable) => AgentCondition::Unreachable,
        Ok(fw::AgentCondition::Gone) => AgentCondition::Gone,
        // This release cannot act on a condition from a newer one.
        Ok(fw::AgentCondition::Ready | fw::AgentCondition::Unspecified) | Err(_) => {
            AgentCondition::Ready
        }
    }
}

/// A run in a snapshot, with its acknowledged sequence number and later updates.
pub(crate) struct SnapshotRun {
    pub info: RunInfo,
    pub started: Option<Timestamp>,
    pub suspension: Option<mete_model::task::Suspension>,
    pub acknowledged: u64,
    pub unacknowledged: Vec<TaskUpdate>,
}

/// Reads a run leniently, needing only its name. An omitted run would be considered lost.
pub(crate) fn run_status_from(wire: fw::RunStatus) -> Result<SnapshotRun> {
    let run = run_from(wire.run)?;
    let mut unacknowledged = Vec::with_capacity(wire.unacknowledged.len());
    for status in wire.unacknowledged {
        match status_from(status) {
            Ok(update) => unacknowledged.push(update),
            // Not acknowledged: a newer release of this framework may understand it.
            Err(error) => tracing::warn!(%run, %error, "skipped an unreadable status update"),
        }
    }
    let resources = resources_from(wire.resources).unwrap_or_else(|error| {
        tracing::warn!(%run, %error, "could not read a run's resources");
        Resources::default()
    });
    Ok(SnapshotRun {
        info: RunInfo {
            run,
            phase: phase_from(wire.phase).unwrap_or(TaskPhase::Staging),
            role: RolePath::new(&wire.role).ok(),
            claim: ClaimId::new(&wire.claim).ok(),
            agent: agent_from(&wire.agent_id),
            node: wire.node,
            node_address: wire.node_address,
            resources,
            labels: wire.labels,
            agent_condition: condition_from(wire.agent_condition),
            replaceable: (wire.replaceable_since_ms > 0)
                .then_some(Timestamp(wire.replaceable_since_ms)),
            replaces: wire.replaces.and_then(|old| run_from(Some(old)).ok()),
        },
        started: (wire.started_ms > 0).then_some(Timestamp(wire.started_ms)),
        suspension: wire
            .suspension
            .as_ref()
            .map(mete_proto::convert::read_suspension),
        acknowledged: wire.acknowledged_sequence,
        unacknowledged,
    })
}

pub(crate) fn ownership_from(
    wire: fw::RunOwnership,
) -> Option<(RunId, Option<mete_model::quota::Ownership>)> {
    let ownership = wire.ownership.map(|it| RolePath::new(&it.owner).ok());
    Some((
        run_from(wire.run).ok()?,
        ownership.map(mete_model::quota::Ownership::new),
    ))
}

pub(crate) fn agent_changed_from(wire: fw::AgentChanged) -> Result<AgentChanged> {
    Ok(AgentChanged {
        agent: agent_from(&wire.agent_id)
            .ok_or_else(|| malformed("agent change", "has no agent id"))?,
        node: wire.node,
        condition: condition_from(wire.condition),
        since: Timestamp(wire.since_ms),
        topology_epoch: wire.topology_epoch,
        deactivated: wire.deactivated,
    })
}

pub(crate) fn replaceable_from(wire: fw::RunsReplaceable) -> Result<Replaceable> {
    let runs = wire.runs.into_iter().map(|run| run_from(Some(run)));
    Ok(Replaceable {
        agent: agent_from(&wire.agent_id)
            .ok_or_else(|| malformed("replaceable runs", "have no agent id"))?,
        since: Timestamp(wire.since_ms),
        runs: runs.collect::<Result<_>>()?,
    })
}

pub(crate) fn waiting_from(waiting: fw::ClaimWaiting) -> Option<crate::event::Waiting> {
    let reason = Reason {
        code: waiting.code,
        detail: waiting.detail,
        ..Reason::default()
    };
    Some(crate::event::Waiting {
        claim: mete_model::ClaimId::new(&waiting.claim).ok()?,
        reason: Some(reason).filter(|reason| !reason.code.is_empty()),
        infeasible: waiting.infeasible,
    })
}

pub(crate) fn reclaim_from(wire: fw::Reclaim) -> Result<Reclaim> {
    let runs = wire.runs.into_iter().map(|run| run_from(Some(run)));
    let invalid = |_| malformed("preemption notice", "has an invalid ticket or cause");
    Ok(Reclaim {
        ticket: wire.ticket.parse().map_err(invalid)?,
        cause: wire.cause.parse().map_err(invalid)?,
        deadline: Instant::now() + Duration::from_millis(wire.within_ms),
        runs: runs.collect::<Result<_>>()?,
        because: wire.because,
    })
}

/// Reads enforcement by kind. An invalid map reads as empty.
pub(crate) fn enforcement_from(kinds: &BTreeMap<String, i32>) -> BTreeMap<String, Enforcement> {
    read_lenient(|at, faults| read_enforcement(kinds, at, faults)).unwrap_or_default()
}

/// Converts a verdict to `Ok` or the reason for the refusal.
pub(crate) fn verdict_from(wire: Option<pb::Verdict>) -> Result<(), Reason> {
    let Some(wire) = wire else {
        return Err(Reason::new(
            mete_model::Code::Internal,
            "the master's response has no verdict field",
        ));
    };
    if wire.code == mete_model::Code::Ok.as_str() {
        return Ok(());
    }
    Err(Reason {
        code: wire.code,
        detail: wire.detail,
        facts: wire.facts,
    })
}

pub(crate) fn offer_from(wire: fw::Offer, now: Instant) -> Result<Offer> {
    Ok(Offer {
        id: offer_id_from(wire.id)?,
        role: RolePath::new(&wire.role)?,
        claim: match wire.claim.as_str() {
            "" => None,
            id => Some(ClaimId::new(id)?),
        },
        slots: wire.slots,
        bundle: match wire.bundle {
            None => None,
            id => Some(offer_id_from(id)?),
        },
        bundle_offers: wire.bundle_offers,
        longest: wire.longest_ms.map(Duration::from_millis),
        windows: wire
            .windows
            .into_iter()
            .map(|it| crate::offer::CalendarWindow {
                name: it.name,
                role: it.role.parse().ok(),
                start: Timestamp(it.start_ms),
                end: (it.end_ms > 0).then_some(Timestamp(it.end_ms)),
            })
            .collect(),
        agent: agent_from(&wire.agent_id)
            .ok_or_else(|| Error::Protocol("an offer has no agent id".to_owned()))?,
        node: wire.node,
        node_address: wire.node_address,
        topology_epoch: wire.topology_epoch,
        resources: resources_from(wire.resources)?,
        topology: topology_from(wire.topology),
        devices: devices_from(wire.devices),
        labels: wire.labels,
        enforcement: enforcement_from(&wire.enforcement),
        deadline: now + Duration::from_millis(wire.expires_in_ms),
    })
}
