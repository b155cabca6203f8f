//! The CPU slots, quota and jobs of the Kubernetes demo.

use mete_cli::client::{Cluster, admin};
use mete_cli::error::Outcome;
use mete_model::quota::{Kind as Amount, RolePatch};
use mete_model::{MilliCpu, Span};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{ChangeRolesRequest, Filter, Kind, Ticket};
use mete_proto::batch::v1::{CancelRequest, JobSpec, SubmitRequest};
use mete_proto::convert::write_role_patch;
use mete_proto::types::v1::{RoleChange, Shape};

use super::checks::{expect, numbers, until};
use super::print_line;

/// The smallest node is divided into this many equal slots, whatever its size.
const SLOTS_PER_NODE: u64 = 10;

/// Grace period of a preempted task.
pub(super) const GRACE: Span = Span::seconds(2);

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

async fn set_role(cluster: &Cluster, role: &str, patch: &RolePatch) -> Outcome {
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
    let spec = JobSpec {
        name: name.to_owned(),
        command: ["sleep", "600"].map(str::to_owned).into(),
        shape: Some(shape),
        array: format!("1-{count}"),
        user: "demo".to_owned(),
        ..JobSpec::default()
    };
    let request = SubmitRequest {
        spec: Some(spec),
        ..SubmitRequest::default()
    };
    let answer = cluster.batch().await?.submit(request).await?;
    Ok(answer.into_inner().job)
}

pub(super) async fn cancel(cluster: &Cluster, job: String) -> Outcome {
    let request = CancelRequest {
        jobs: vec![job],
        dry_run: false,
    };
    cluster.batch().await?.cancel(request).await?;
    Ok(())
}

pub(super) async fn until_used(cluster: &Cluster, role: &str, milli: u64) -> Outcome {
    let claim = format!("{role} uses {} CPUs", MilliCpu(milli));
    until(&claim, || async {
        Ok((numbers(cluster, role, "cpu").await?.used == milli).then_some(()))
    })
    .await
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
