//! Defines a late return, for `mete replay` and the metrics alike, and counts the leader's.
//!
//! Waiting work is an owner's if it fits a guarantee of its role or an ancestor, beside the running
//! and the earlier waiting work there. Its return is late if it has not started shortly after its
//! role's grace. This uses only guarantees and times, so it also catches a fault of the scheduler.

use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{ClaimId, Code, FrameworkId, RolePath, Span};
use mete_state::{ClaimRecord, State};

use super::offers::reasons::Reasons;
use crate::event::Monotonic;

/// The time after the grace for planning, and for the victims to stop.
const TOLERANCE: Span = Span::seconds(30);

/// How often the leader looks at the waiting claims.
const INTERVAL: Span = Span::seconds(5);

/// A claim that waits for one of these reasons would not start with more resources either.
pub(crate) const NOT_SHORT: [Code; 5] = [
    Code::Infeasible,
    Code::FrameworkAway,
    Code::Offered,
    Code::Declined,
    Code::QuotaLimit,
];

/// The longest that an owner with this grace waits for a return that is on time.
#[must_use]
pub fn allowed_wait(grace: Span) -> Span {
    Span(grace.0.saturating_add(TOLERANCE.0))
}

/// How many such tasks fit in a guarantee beside the amounts that are `taken`.
#[must_use]
pub fn tasks_owed(guarantee: &Charge, task: &Charge, taken: impl Fn(&Kind) -> u64) -> u64 {
    let tasks = leading_kind(guarantee, task).and_then(|kind| {
        let room = guarantee.get(kind).checked_sub(taken(kind))?;
        Some(room.checked_div(task.get(kind)).unwrap_or(u64::MAX))
    });
    tasks.unwrap_or(0)
}

/// The kind by which a task is measured: GPUs if it has any, and otherwise CPUs. Its GPU model
/// matters only if the guarantee names models.
fn leading_kind<'a>(guarantee: &'a Charge, task: &Charge) -> Option<&'a Kind> {
    fn gpus(charge: &Charge) -> impl Iterator<Item = &Kind> {
        let kinds = charge.iter().map(|(kind, _)| kind);
        kinds.filter(|kind| matches!(kind, Kind::Device(class) if class.is_gpu()))
    }
    let is_model = |kind: &Kind| matches!(kind, Kind::Device(class) if class.as_str() != "gpu");
    // A class sorts before its models.
    let leading = if gpus(guarantee).any(is_model) {
        gpus(task).last()
    } else {
        gpus(task).next()
    };
    let mut kinds = guarantee.iter().map(|(kind, _)| kind);
    kinds.find(|kind| *kind == leading.unwrap_or(&Kind::Cpu))
}

/// What a guarantee owes a claim.
#[derive(Debug)]
struct Debt {
    since: Monotonic,
    /// The claim's number of launches once it is paid. Tasks that it adds later get their own grace.
    paid_at: u64,
    is_late: bool,
}

/// The late returns of one role's guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Late {
    /// In this term.
    pub(crate) total: u64,
    /// Those that have still not come.
    pub(crate) waiting: u64,
}

#[derive(Debug, Default)]
pub(crate) struct LateReturns {
    checked: Option<Monotonic>,
    debts: BTreeMap<(FrameworkId, ClaimId), Debt>,
    /// Has every role with a guarantee.
    pub(crate) by_role: BTreeMap<RolePath, Late>,
}

impl LateReturns {
    /// Looks at the waiting claims, if that is due.
    pub(crate) fn check(
        &mut self,
        state: &State,
        (targets, reasons): (&Targets, &Reasons),
        now: Monotonic,
    ) {
        if self.checked.is_some_and(|it| now.since(it) < INTERVAL.0) {
            return;
        }
        self.checked = Some(now);
        let owners = targets.roles.iter();
        let owners = owners.filter(|(_, it)| !it.guarantee.is_zero());
        let before = std::mem::take(&mut self.by_role);
        self.by_role.extend(owners.map(|(role, _)| {
            let total = before.get(role).map_or(0, |it| it.total);
            (role.clone(), Late { total, waiting: 0 })
        }));
        let mut before = std::mem::take(&mut self.debts);
        for (record, owner, tasks) in owed(state, targets, reasons) {
            let key = (record.framework, record.claim.id.clone());
            let launched = u64::from(record.launched);
            let unpaid = before.remove(&key).filter(|it| launched < it.paid_at);
            let mut debt = unpaid.unwrap_or(Debt {
                since: now,
                paid_at: u64::MAX,
                is_late: false,
            });
            debt.paid_at = debt.paid_at.min(launched.saturating_add(tasks));
            let role = state.role(&record.claim.role);
            let grace = role.map_or_else(|| RoleQuota::default().grace, |it| it.quota.grace);
            if now.since(debt.since) > allowed_wait(grace).0
                && let Some(late) = self.by_role.get_mut(owner)
            {
                late.total += u64::from(!debt.is_late);
                late.waiting += 1;
                debt.is_late = true;
            }
            self.debts.insert(key, debt);
        }
    }
}

/// The waiting claims of owners, each with the nearest role whose guarantee has room for it, and
/// the number of its tasks that fit there.
fn owed<'a>(
    state: &'a State,
    targets: &'a Targets,
    reasons: &Reasons,
) -> Vec<(&'a ClaimRecord, &'a RolePath, u64)> {
    let mut owners = BTreeMap::new();
    for (role, numbers) in &targets.roles {
        if !numbers.guarantee.is_zero() {
            let mut taken = state.used_by_role(role);
            taken.subtract(&numbers.resident);
            owners.insert(role.as_str(), (role, &numbers.guarantee, taken));
        }
    }
    if owners.is_empty() {
        return Vec::new();
    }
    let mut waiting: Vec<(&ClaimRecord, u64)> = reasons
        .iter()
        .filter(|it| !NOT_SHORT.contains(&it.reason) && it.reason != Code::Capped)
        .filter_map(|it| Some((state.claim(it.framework, &it.claim)?, it.remaining.into())))
        .collect();
    // These jobs have another claim that they prefer, or wait for the start of their booking.
    waiting.retain(|(record, _)| {
        let job = record.claim.terms.job();
        job.is_none_or(|it| !it.alternative && it.reservation.is_empty())
    });
    waiting.sort_by_key(|(record, _)| (record.submitted, record.declared));
    let mut owed = Vec::new();
    for (record, remaining) in waiting {
        let (claim, task) = (&record.claim, Charge::of_shape(&record.claim.shape));
        let all = task.iter();
        let all = all.map(|(kind, amount)| (kind.clone(), amount.saturating_mul(remaining)));
        let all: Charge = all.collect();
        let mut covering = Vec::new();
        for path in claim.role.with_ancestors() {
            let Some((role, guarantee, taken)) = owners.get_mut(path) else {
                continue;
            };
            let tasks = tasks_owed(guarantee, &task, |kind| taken.get(kind)).min(remaining);
            if tasks >= state.start_together(record).max(1).into()
                && (**role == claim.role || !claim.terms.no_reclaim)
            {
                covering.push((record, *role, tasks));
            }
            taken.add(&all);
        }
        owed.extend(covering.into_iter().max_by_key(|it| it.1.as_str().len()));
    }
    owed
}
