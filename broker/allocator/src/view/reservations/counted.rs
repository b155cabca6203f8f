//! Checks tasks against reservations of cluster-wide counted resources.

use mete_model::{ClaimId, FrameworkId};

use super::Requester;
use crate::view::View;
use crate::view::kinds::Sums;
use crate::view::reserved::Key;

impl View {
    /// The most tasks that leave each reservation what it needs, and the tightest reservation.
    /// Those in `served` are ignored.
    pub(crate) fn tasks_beside_counted(
        &self,
        (requester, served): (&Requester<'_>, &[(FrameworkId, &ClaimId)]),
        task: &[(usize, u64)],
        taken: &Sums,
    ) -> Option<(u32, &Key)> {
        let bounds = self.reservations.with_counted.iter().filter_map(|key| {
            let reservation = self.reservations.by_claim.get(key)?;
            let tasks = reservation.counted.iter().filter_map(|part| {
                let (kind, want) = task.iter().find(|(kind, _)| *kind == part.kind)?;
                let free = self.free.get(*kind).saturating_sub(taken.get(*kind));
                free.saturating_add(part.ended)
                    .saturating_sub(part.wanted)
                    .checked_div(*want)
            });
            let tasks = u32::try_from(tasks.min()?).unwrap_or(u32::MAX);
            // Otherwise two reservations could each keep the other's claim from starting.
            let is_first = self
                .reservations_of(requester.role)
                .any(|own| requester.is(own) && self.goes_before(own, key));
            let is_free = is_first
                || served.contains(&(key.0, &key.1))
                || self.may_ignore(requester, key, reservation);
            (!is_free).then_some((tasks, key))
        });
        bounds.min()
    }

    pub(in crate::view) fn invalidate_counted(&mut self) {
        let all = &mut self.reservations;
        let affected = all
            .with_counted
            .iter()
            .filter_map(|key| all.by_claim.get(key));
        all.stale.extend(affected.map(|it| it.role.clone()));
    }
}
