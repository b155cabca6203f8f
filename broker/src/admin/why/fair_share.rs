//! Explains why fair share does not preempt for a waiting claim.

use mete_model::quota::{Charge, ReclaimPolicy};
use mete_model::{Claim, Code, RolePath, Timestamp};
use mete_state::{Run, State};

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
    claim: &Claim,
    code: Code,
    numbers: &ByRole,
) -> Option<&'static str> {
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
    let (mut protected, mut costly) = (false, false);
    for run in state.all_runs() {
        if run.phase.is_terminal() || run.role == claim.role || !is_above_target(run) {
            continue;
        }
        let cost = run.preemption_cost()?;
        let age = now.since(run.started.unwrap_or(run.launched));
        if cost.protected && state.protect_for().is_none_or(|max| age < max) {
            protected = true;
        } else if cost.keeps_work {
            return None;
        } else {
            costly = true;
        }
    }
    if costly {
        Some("fair share preempts only once the role's wait outweighs the work lost")
    } else {
        protected.then_some("the tasks of roles above their share are protected (see protect_for)")
    }
}
