//! Converts a task's preemption cost and its suspensions.

use mete_model::task::Suspension;
use mete_model::{PreemptionCost, Span, Timestamp};

use super::faults::{At, Faults};
use super::text::read_name;
use crate::types::v1 as wire;

/// Reads a cost. The inner `None` means that none is stated.
pub fn read_cost(
    cost: Option<wire::PreemptionCost>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<PreemptionCost>> {
    let Some(cost) = cost else {
        return Some(None);
    };
    let mut read = PreemptionCost::default()
        .protected(cost.protected)
        .priority(cost.priority)
        .keeps_work(cost.keeps_work)
        .suspendable(cost.suspendable)
        .saved_at((cost.saved_at_ms > 0).then_some(Timestamp(cost.saved_at_ms)));
    read.checkpoint_interval = Some(Span(cost.checkpoint_interval_ms)).filter(|it| it.0 > 0);
    if let Some(group) = cost.group {
        let max_len = PreemptionCost::MAX_GROUP_LEN;
        read.group = Some(read_name(group, max_len, at.field("group"), faults)?);
    }
    Some(Some(read))
}

/// Writes a cost.
#[must_use]
pub fn write_cost(cost: &PreemptionCost) -> wire::PreemptionCost {
    wire::PreemptionCost {
        protected: cost.protected,
        priority: cost.priority,
        group: cost.group.clone(),
        keeps_work: cost.keeps_work,
        suspendable: cost.suspendable,
        checkpoint_interval_ms: cost.checkpoint_interval.map_or(0, |it| it.0),
        saved_at_ms: cost.saved_at.map_or(0, |it| it.0),
    }
}

/// Reads the suspensions of a run.
#[must_use]
pub fn read_suspension(suspension: &wire::Suspension) -> Suspension {
    let mut read = Suspension::default();
    read.since = (suspension.since_ms > 0).then_some(Timestamp(suspension.since_ms));
    (read.earlier, read.number) = (Span(suspension.earlier_ms), suspension.number);
    read
}

/// Writes the suspensions of a run.
#[must_use]
pub fn write_suspension(suspension: &Suspension) -> wire::Suspension {
    wire::Suspension {
        since_ms: suspension.since.map_or(0, |it| it.0.max(1)),
        earlier_ms: suspension.earlier.0,
        number: suspension.number,
    }
}
