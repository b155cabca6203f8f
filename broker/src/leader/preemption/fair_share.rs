//! When fair share is planned, and the reason of a claim that waits for it.

use mete_allocator::{Bound, Targets, View};
use mete_model::quota::Charge;
use mete_state::ClaimRecord;

/// Fair share is planned only every fifth round, because it examines the whole cluster. Guarantees
/// are planned in every round.
pub(super) const ROUND_INTERVAL: u64 = 5;

/// The bound to report for a claim that is within its role's target and waits only because other
/// roles exceed their share. The allocator reports this itself for kinds with a guarantee or limit.
pub(super) fn fair_wait(
    record: &ClaimRecord,
    together: u32,
    (targets, view, free): (&Targets, &View, &Charge),
) -> Option<Bound> {
    let claim = &record.claim;
    let (task, tasks) = (Charge::of_shape(&claim.shape), u64::from(together.max(1)));
    let wanted = || {
        task.iter()
            .map(move |(kind, amount)| (kind, amount.saturating_mul(tasks)))
    };
    let (kind, want) = wanted().find(|(kind, want)| free.get(kind) < *want)?;
    let role = targets.of_work(&claim.role)?;
    // The targets are cached, so the usage in them may predate the role's latest offers.
    let held = view.held(&claim.role);
    let is_due =
        wanted().all(|(kind, want)| held.get(kind).saturating_add(want) <= role.target.get(kind));
    let mut others = targets.roles.keys().filter(|it| {
        **it != claim.role && (!claim.role.is_within(it) || targets.own_work.contains_key(*it))
    });
    let is_contested =
        is_due && others.any(|it| targets.of_work(it).is_some_and(|it| it.held.get(kind) > 0));
    is_contested.then(|| Bound {
        role: claim.role.clone(),
        kind: kind.clone(),
        held: held.get(kind),
        want,
        most: role.owned.get(kind),
    })
}
