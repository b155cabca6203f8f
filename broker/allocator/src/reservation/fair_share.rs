//! Keeps ordinary reservations from replacing fair share between roles.
//!
//! In a standing queue, the first claim is always old enough for a reservation. If each held back
//! other roles, capacity would go to the oldest queue, whatever the weights. So a reservation that
//! would take its role beyond the target *yields* to other roles.
//!
//! Whole tasks rarely add up to a target. The task that passes it binds the roles that rank behind
//! by recent usage, so that over time each role gets its fraction of that task.

use mete_model::Timestamp;
use mete_model::quota::Charge;

use super::starvation::Stage;
use super::{Head, Reserver, times};
use crate::view::{Binds, View, Yields};

impl Reserver<'_> {
    /// To whom a claim's ordinary reservation yields. Once it has bound all other roles, it does so
    /// until a task starts, or the drained capacity would be lost.
    pub(super) fn yields(&mut self, view: &View, head: &Head<'_>, stage: Stage) -> Option<Yields> {
        let (wait, terms) = (view.waits.claims.get(head.key)?, &head.claim.terms);
        let is_requested = terms.reserve_after.is_some() && !terms.reserve_in_role;
        let has_bound = head
            .before
            .is_some_and(|it| it.binds == Binds::Borrowers && it.yields.is_none());
        if has_bound || wait.is_owned || is_requested && !wait.has_started {
            return None;
        }
        let need = times(&Charge::of_shape(&head.claim.shape), head.min_tasks);
        let excess = self.excess(view, head, &need);
        let overdue_since = wait.first_seen.after(head.quota.starve_after);
        // Otherwise the role's services, or a stream of its small tasks, would starve the claim.
        if excess.is_zero()
            || stage != Stage::Waiting && !self.ends_cover(view, head, &excess, overdue_since)
        {
            return None;
        }
        let is_below_target = excess.iter().all(|(kind, it)| it < need.get(kind));
        Some(if is_below_target {
            Yields::ByRank
        } else {
            Yields::Always
        })
    }

    /// Whether the role's runs that started by `then`, and that will end, hold `excess`.
    fn ends_cover(
        &mut self,
        view: &View,
        head: &Head<'_>,
        excess: &Charge,
        then: Timestamp,
    ) -> bool {
        let (role, mut rest) = (&head.claim.role, excess.clone());
        for end in self.ends_of(role).into_iter().flatten() {
            if end.role == role && end.started <= then && !head.is_permanent(end, view.now) {
                rest.subtract(&Charge::of(end.resources));
            }
        }
        rest.is_zero()
    }

    /// By how much the claim and its role's earlier reservations would exceed the target. A kind of
    /// which the role has less than the claim needs does not count: the claim is too large for it.
    fn excess(&self, view: &View, head: &Head<'_>, need: &Charge) -> Charge {
        let role = &head.claim.role;
        let Some(figures) = self.input.targets.of_work(role) else {
            return Charge::default();
        };
        let mut held = view.held(role);
        let earlier = view
            .reservations_of(role)
            .filter(|key| view.goes_before(key, head.key));
        for claim in earlier.filter_map(|key| view.claim(key.0, &key.1)) {
            let tasks = claim.terms.min.max(1).min(claim.remaining);
            held.add(&times(&Charge::of_shape(&claim.shape), tasks));
        }
        let excess = need.iter().filter_map(|(kind, need)| {
            let held = held.get(kind);
            let excess = held
                .saturating_add(need)
                .saturating_sub(figures.target.get(kind));
            let is_bounded = view.number(kind).is_some_and(|it| self.is_bounded(it));
            (is_bounded && held >= need && excess > 0).then(|| (kind.clone(), excess))
        });
        excess.collect()
    }
}
