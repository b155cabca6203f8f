//! Explains why fair share does not preempt for a waiting claim.

use mete_allocator::schedule::FAIR_SHARE_LOSS;
use mete_model::quota::{Charge, ReclaimPolicy};
use mete_model::{Claim, Code, RolePath, Timestamp};
use mete_state::{ClaimRecord, Run, State};

use crate::leader::numbers::ByRole;

fn policy(state: &State, role: &RolePath) -> ReclaimPolicy {
    state
        .role(role)
        .map_or_else(ReclaimPolicy::default, |it| it.quota.reclaim)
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
        ReclaimPolicy::Guarantee => return Some("it starts as their tasks end"),
        ReclaimPolicy::Fair => {}
    }
    let task = Charge::of_shape(&claim.shape);
    let is_above_target = |run: &Run| {
        task.iter().any(|(kind, _)| {
            let figures = numbers.get(&run.role).and_then(|kinds| kinds.get(kind));
            figures.is_some_and(|it| it.used > it.target)
        })
    };
    let mut rivals = state
        .all_runs()
        .filter(|it| !it.phase.is_terminal() && it.role != claim.role && is_above_target(it));
    let is_spared = |run: &Run| {
        run.unsaved(now) >= FAIR_SHARE_LOSS
            || run.preemption_cost().is_some_and(|it| it.protected)
                && state
                    .protect_for()
                    .is_none_or(|max| run.run_time(now) < max)
    };
    rivals.all(is_spared).then_some(
        "fair share ends no task that is protected or would lose an hour; a guarantee or a higher \
         band would preempt after the grace",
    )
}
