//! The quota part of the demo: one role borrows another's idle guarantee and is preempted when the
//! owner needs it.
//!
//! Each line is printed only after the event that it describes.

use std::time::Duration;

use mete_cli::client::{Cluster, admin};
use mete_cli::error::{CliError, Outcome};
use mete_model::quota::{Kind as Amount, RolePatch};
use mete_model::{Code, MilliCpu, Span};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{ChangeRolesRequest, Filter, Kind, RoleNumbers, Ticket};
use mete_proto::batch::v1::CancelRequest;
use mete_proto::convert::write_role_patch;
use mete_proto::types::v1::{RoleChange, Shape};
use mete_sdk::{Claim, PoolHandle, TaskSpec, Wanted};

use super::{print_line, until};
use crate::daemon::batch;

/// The smallest node is divided into this many equal slots, whatever its size.
const SLOTS_PER_NODE: u64 = 10;

/// Grace period of a preempted task.
pub(super) const GRACE: Span = Span::seconds(2);

/// How long usage must stay unchanged once each role has its guarantee.
const SETTLE_TIME: Duration = Duration::from_millis(1_500);

/// The cluster's CPUs, divided into equal slots of one task each.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slots {
    /// Number of slots in the cluster.
    pub(super) all: u32,
    /// Number of slots guaranteed to each role.
    pub(super) owned: u32,
    /// Size of a slot in milli-CPU.
    pub(super) milli: u64,
}

/// Runs this part of the demo.
///
/// # Errors
/// A call or a check failed.
pub(super) async fn narrate(cluster: &Cluster, pool: &PoolHandle) -> Outcome {
    let slots = slots(cluster).await?;
    let Slots { all, owned, .. } = slots;
    print_line(
        "\nBatch and service are each guaranteed half of the cluster. Unused capacity is lent.",
    )?;
    pool.remove("web");
    until_used(cluster, "service", 0).await?;
    for role in ["batch", "service"] {
        own(cluster, role, slots.of(owned)).await?;
    }
    let job = submit(cluster, "simulate", slots, all).await?;
    until_used(cluster, "batch", slots.of(all)).await?;
    let borrowed = all.saturating_sub(owned);
    until(|| async {
        let counted = numbers(cluster, "batch").await?.borrowed;
        Ok((counted == slots.of(borrowed)).then_some(()))
    })
    .await?;
    print_line(&format!(
        "  the service is idle: batch runs {all} tasks, {borrowed} of them on borrowed capacity"
    ))?;

    let some = owned.saturating_sub(1);
    want(pool, slots, some)?;
    let ticket = until(|| async { open_ticket(cluster).await }).await?;
    print_line(&format!(
        "  the service needs {some} tasks: ticket {} preempts {} batch tasks with a grace period \
         of {GRACE}",
        ticket.id,
        ends(&ticket).len()
    ))?;
    until_used(cluster, "service", slots.of(some)).await?;
    let evicted = evicted(cluster, &ticket.id).await?;
    expect(evicted == some, "only as many tasks are evicted as needed")?;
    print_line(&format!(
        "  {evicted} batch tasks were evicted at the deadline; {some} service tasks run in their \
         place"
    ))?;

    want(pool, slots, owned.saturating_add(3))?;
    until_used(cluster, "service", slots.of(owned)).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    for role in ["batch", "service"] {
        let used = numbers(cluster, role).await?.used;
        expect(
            used == slots.of(owned),
            "each role uses exactly its guarantee",
        )?;
    }
    print_line(
        "  the service needs 4 more: 1 fits its guarantee, and 3 wait without preempting anything",
    )?;

    pool.remove("web");
    until_used(cluster, "batch", slots.of(all)).await?;
    print_line("  the service stops: the preempted batch tasks run again")?;
    cancel(cluster, job).await?;
    until_used(cluster, "batch", 0).await
}

impl Slots {
    pub(super) fn of(self, count: u32) -> u64 {
        self.milli.saturating_mul(count.into())
    }
}

pub(super) async fn slots(cluster: &Cluster) -> Outcome<Slots> {
    let (_, nodes) = cluster.list(Kind::Node, Filter::default()).await?;
    let totals = nodes.into_iter().filter_map(|object| match object.object {
        Some(Row::Node(node)) => node.total.map(|total| total.cpu_milli),
        _ => None,
    });
    let totals: Vec<u64> = totals.collect();
    let milli = totals.iter().min().copied().unwrap_or(0) / SLOTS_PER_NODE;
    let all: u64 = totals.iter().filter_map(|it| it.checked_div(milli)).sum();
    expect(all > 0, "the cluster has CPUs")?;
    let all = u32::try_from(all).unwrap_or(u32::MAX);
    let owned = all / 2;
    Ok(Slots { all, owned, milli })
}

/// Sets a role's CPU guarantee and prints the equivalent command.
pub(super) async fn own(cluster: &Cluster, role: &str, milli: u64) -> Outcome {
    let patch = RolePatch {
        guarantee: [(Amount::Cpu, Some(milli))].into(),
        grace: Some(GRACE),
        ..RolePatch::default()
    };
    set_role(cluster, role, &patch).await?;
    let amount = MilliCpu(milli);
    print_line(&format!(
        "  $ mete quota set {role} --guarantee cpu={amount} --grace {GRACE}"
    ))
}

pub(super) async fn set_role(cluster: &Cluster, role: &str, patch: &RolePatch) -> Outcome {
    let request = ChangeRolesRequest {
        roles: vec![RoleChange {
            path: role.to_owned(),
            quota: Some(write_role_patch(patch)),
            remove: false,
        }],
        ..ChangeRolesRequest::default()
    };
    let call = |channel| async { admin(channel).change_roles(request.clone()).await };
    cluster.call(call).await?;
    Ok(())
}

fn want(pool: &PoolHandle, slots: Slots, count: u32) -> Outcome {
    let task = TaskSpec::command("web", ["sleep", "600"]);
    let wanted = Wanted::new(count, Claim::cpu_milli(slots.milli), task);
    pool.set("web", wanted)
        .map_err(|error| batch::from_sdk(&error))
}

/// Submits `count` idle elements of one slot each.
pub(super) async fn submit(
    cluster: &Cluster,
    name: &str,
    slots: Slots,
    count: u32,
) -> Outcome<String> {
    let shape = Shape {
        cpu_milli: slots.milli,
        ..Shape::default()
    };
    let array = format!("1-{count}");
    super::submit(cluster, name, &["sleep", "600"], shape, array).await
}

pub(super) async fn cancel(cluster: &Cluster, job: String) -> Outcome {
    let request = CancelRequest {
        jobs: vec![job],
        dry_run: false,
    };
    cluster.batch().await?.cancel(request).await?;
    Ok(())
}

/// A role's CPU quota and usage.
pub(super) async fn numbers(cluster: &Cluster, role: &str) -> Outcome<RoleNumbers> {
    let (_, objects) = cluster.list(Kind::Role, Filter::default()).await?;
    let mut roles = objects.into_iter().filter_map(|it| match it.object {
        Some(Row::Role(found)) if found.path == role => Some(found.numbers),
        _ => None,
    });
    let numbers = roles.next().into_iter().flatten();
    let mut cpus = numbers.filter(|numbers| numbers.kind == "cpu");
    Ok(cpus.next_back().unwrap_or_default())
}

pub(super) async fn until_used(cluster: &Cluster, role: &str, milli: u64) -> Outcome {
    until(|| async { Ok((numbers(cluster, role).await?.used == milli).then_some(())) }).await
}

async fn tickets(cluster: &Cluster) -> Outcome<Vec<Ticket>> {
    let (_, objects) = cluster.list(Kind::Ticket, Filter::default()).await?;
    let tickets = objects.into_iter().filter_map(|it| match it.object {
        Some(Row::Ticket(ticket)) => Some(ticket),
        _ => None,
    });
    Ok(tickets.collect())
}

pub(super) async fn open_ticket(cluster: &Cluster) -> Outcome<Option<Ticket>> {
    let tickets = tickets(cluster).await?;
    Ok(tickets.into_iter().find(|ticket| ticket.ended_ms == 0))
}

/// The outcome of each victim of a ticket, except those that were spared.
pub(super) fn ends(ticket: &Ticket) -> Vec<&str> {
    let victims = ticket.places.iter().flat_map(|place| &place.victims);
    let ends = victims.map(|victim| victim.end.as_str());
    ends.filter(|end| *end != "spared").collect()
}

async fn evicted(cluster: &Cluster, id: &str) -> Outcome<u32> {
    let tickets = tickets(cluster).await?;
    let ends = tickets.iter().filter(|it| it.id == id).flat_map(ends);
    let evicted = ends.filter(|end| *end == "evicted").count();
    Ok(u32::try_from(evicted).unwrap_or(u32::MAX))
}

pub(super) fn expect(holds: bool, expectation: &str) -> Outcome {
    if holds {
        return Ok(());
    }
    let message = format!("demo check failed: {expectation}");
    Err(CliError::new(Code::Internal, message))
}
