//! Explains why fair share does not preempt for a waiting claim.

use mete_model::quota::{Charge, ReclaimPolicy};
use mete_model::{Claim, Code, RolePath, Timestamp};
use mete_state::{ClaimRecord, Run, State};

use crate::leader::numbers::ByRole;

fn policy(state: &State, role: &RolePath) -> ReclaimPolicy {
    state
        .role(role)
        .map_or(ReclaimPolicy::Fair, |it| it.quota.reclaim)
}

/// Whether fair share may preempt for the role.
pub(super) fn applies(state: &State, role: &str) -> bool {
    RolePath::new(role).is_ok_and(|it| policy(state, &it) == ReclaimPolicy::Fair)
}

/// Whether a claim with this reason would have to borrow, which its terms forbid.
pub(super) fn excludes(claim: &Claim, code: Code) -> bool {
    claim.terms.no_reclaim && matches!(code, Code::FairWait | Code::QuotaBorrowExhausted)
}

/// The rule that holds back a claim with this reason, if one is evident.
pub(super) fn obstacle(
    (state, now): (&State, Timestamp),
    record: &ClaimRecord,
    code: Code,
    numbers: &ByRole,
) -> Option<&'static str> {
    let claim = &record.claim;
    if excludes(claim, code) {
        return Some("with no_reclaim it starts only within its role's guarantee or nodes");
    }
    if code != Code::FairWait {
        return None;
    }
    match policy(state, &claim.role) {
        ReclaimPolicy::Never => return Some("its role has reclaim = never"),
        ReclaimPolicy::Guarantee => return Some("its role preempts nobody for fair share"),
        ReclaimPolicy::Fair => {}
    }
    let task = Charge::of_shape(&claim.shape);
    let is_above_target = |run: &Run| {
        task.iter().any(|(kind, _)| {
            let figures = numbers.get(&run.role).and_then(|kinds| kinds.get(kind));
            figures.is_some_and(|it| it.used > it.target)
        })
    };
    let (mut protected, mut costly, mut has_younger) = (false, false, false);
    for run in state.all_runs() {
        if run.phase.is_terminal() || run.role == claim.role || !is_above_target(run) {
            continue;
        }
        let cost = run.preemption_cost()?;
        let age = run.run_time(now);
        if cost.protected && state.protect_for().is_none_or(|max| age < max) {
            protected = true;
        } else if cost.keeps_work || cost.checkpoint_interval.is_some() {
            return None;
        } else {
            costly = true;
            has_younger |= cost.unsaved(age, now) < now.since(record.submitted);
        }
    }
    // Credit grows by the role's shortfall, and the victims' cost by at least this claim's size.
    let tasks = u64::from(claim.terms.min.max(1));
    let earns_more = task.iter().any(|(kind, need)| {
        let own = numbers.get(&claim.role).and_then(|kinds| kinds.get(kind));
        own.is_some_and(|it| it.target.saturating_sub(it.used) > need.saturating_mul(tasks))
    });
    if costly && !has_younger && !earns_more {
        Some(
            "it will not preempt, because the work that it would end always outweighs its wait; \
             a guarantee or a higher band would preempt after the grace",
        )
    } else if costly {
        Some("fair share preempts only once the role's wait outweighs the work lost")
    } else {
        protected.then_some("the tasks of roles above their share are protected (see protect_for)")
    }
}
