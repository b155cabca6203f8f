//! Bounds what a reservation idles if its start is unknown.
//!
//! Such a drain may never succeed. So it lasts a tenth of the claim's wait, and is tried again
//! whenever that wait has doubled: running jobs of any bounded length are waited for in the end.

use mete_model::quota::{Charge, ReclaimPolicy};
use mete_model::{Span, Timestamp};

use super::{Head, Reserver};
use crate::quota::ownership::owned_tasks;

/// The wait from which the doublings count, and the length of the shortest drain.
const UNIT: Span = Span::minutes(10);

/// Whether a claim drains now, and when that changes.
pub(super) fn phase(submitted: Timestamp, now: Timestamp) -> (bool, Timestamp) {
    let waited = now.since(submitted).0;
    let units = waited.checked_div(UNIT.0).unwrap_or(0);
    let Some(doublings) = units.checked_ilog2() else {
        return (true, submitted.after(UNIT));
    };
    let begins = UNIT.0.saturating_mul(2_u64.saturating_pow(doublings));
    let ends = begins.saturating_add(UNIT.0.max(begins / 10));
    if waited < ends {
        (true, submitted.after(Span(ends)))
    } else {
        (false, submitted.after(Span(begins.saturating_mul(2))))
    }
}

impl Reserver<'_> {
    /// Whether a claim can preempt for `need` once its role's running work has ended. An ancestor's
    /// guarantee gives no right against siblings, so it counts only while they have no work.
    pub(super) fn will_own(&self, head: &Head<'_>, need: &Charge) -> bool {
        let (targets, role) = (self.input.targets, &head.claim.role);
        let demand = targets.of_work(role).map(|it| &it.demand);
        head.quota.reclaim != ReclaimPolicy::Never
            && targets.path(role).any(|it| {
                Some(&it.demand) == demand && owned_tasks(&it.guarantee, need, &|_| 0) > 0
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drains_at_each_doubling() {
        let at = |minutes| Timestamp(0).after(Span::minutes(minutes));
        for (now, is_draining, next) in [
            (0, true, 10),
            (20, true, 30),
            (30, false, 40),
            (319, false, 320),
            (320, true, 352),
            (352, false, 640),
        ] {
            assert_eq!(phase(at(0), at(now)), (is_draining, at(next)), "{now}");
        }
    }
}
