//! The stored form of the bills of runs and the meters of budgets.

use mete_model::policy::Scope;
use mete_model::{Span, Timestamp};
use mete_proto::convert::policy::{read_scope, write_scope};
use mete_proto::convert::{At, Faults};
use mete_proto::internal::v1 as stored;
use mete_state::bill::{Bill, BudgetMeter, Integral, SetAside};
use mete_state::snapshot::Part;

pub(super) fn put_bill(bill: &Bill) -> Option<stored::SnapshotBill> {
    let (set_aside_until_ms, set_aside_ms) = match bill.set_aside {
        SetAside::Until(end) => (Some(end.0), 0),
        SetAside::For(time) => (None, time.0),
    };
    (*bill != Bill::default()).then_some(stored::SnapshotBill {
        rate: bill.rate,
        budget_rate: bill.budget_rate,
        set_aside_until_ms,
        set_aside_ms,
        settled_ms: bill.settled.0,
        has_partition: bill.has_partition,
        has_qos: bill.has_qos,
    })
}

pub(super) fn read_bill(bill: stored::SnapshotBill) -> Bill {
    let until = bill.set_aside_until_ms.map(Timestamp);
    Bill {
        rate: bill.rate,
        budget_rate: bill.budget_rate,
        set_aside: until.map_or(SetAside::For(Span(bill.set_aside_ms)), SetAside::Until),
        settled: Span(bill.settled_ms),
        has_partition: bill.has_partition,
        has_qos: bill.has_qos,
    }
}

pub(super) fn put_budget(scope: &Scope, meter: &BudgetMeter) -> stored::SnapshotBudget {
    let [net, weighted] =
        [meter.spent.net, meter.spent.weighted].map(|it| it.to_le_bytes().to_vec().into());
    stored::SnapshotBudget {
        scope: Some(write_scope(scope)),
        since_ms: meter.since.0,
        renews_ms: meter.renews.map(|it| it.0),
        net,
        weighted,
    }
}

pub(super) fn read_budget(
    budget: stored::SnapshotBudget,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Part> {
    let sums = [&budget.net, &budget.weighted].map(|it| it[..].try_into().map(i128::from_le_bytes));
    let [Ok(net), Ok(weighted)] = sums else {
        faults.add(at, "needs two sums of 16 bytes");
        return None;
    };
    let meter = BudgetMeter {
        since: Timestamp(budget.since_ms),
        renews: budget.renews_ms.map(Timestamp),
        spent: Integral { net, weighted },
    };
    Some(Part::Budget(
        read_scope(budget.scope, at.field("scope"), faults)?,
        meter,
    ))
}
