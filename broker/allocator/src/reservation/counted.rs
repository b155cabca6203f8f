//! Reserves cluster-wide counted resources, such as licences, for claims that are overdue.

use mete_model::Timestamp;
use mete_model::quota::Charge;

use super::{End, Head, NEVER, Reserver};
use crate::view::kinds::Sums;
use crate::view::{QuotaReservation, View};

impl Head<'_> {
    pub(super) fn lacks_counted(&self, view: &View) -> bool {
        view.tasks_within_counted(self.shape.entry, &Sums::default()) < self.min_tasks
    }
}

impl Reserver<'_> {
    /// When enough is free for the tasks; `None` if permanent runs hold it.
    pub(super) fn counted_at(&mut self, view: &View, head: &Head<'_>) -> Option<Timestamp> {
        let mut at = view.now;
        for (kind, task) in &head.shape.entry.counted {
            let wanted = task.saturating_mul(head.min_tasks.into());
            let mut missing = wanted.saturating_sub(view.free.get(*kind));
            let mut returns = self.returns(view, head, *kind).into_iter();
            while missing > 0 {
                let (end, amount) = returns.next()?;
                (at, missing) = (at.max(end), missing.saturating_sub(amount));
            }
        }
        Some(at)
    }

    /// What a claim reserves for a start at `until`.
    pub(super) fn counted(
        &mut self,
        view: &View,
        head: &Head<'_>,
        until: Timestamp,
    ) -> Vec<QuotaReservation> {
        let reserved = head.shape.entry.counted.iter().map(|(kind, task)| {
            let returns = self.returns(view, head, *kind).into_iter();
            let in_time = returns.filter(|(at, _)| *at <= until);
            QuotaReservation {
                kind: *kind,
                wanted: task.saturating_mul(head.min_tasks.into()),
                ended: in_time
                    .map(|(_, amount)| amount)
                    .fold(0, u64::saturating_add),
            }
        });
        reserved.collect()
    }

    /// When runs return how much of a kind, earliest first.
    fn returns(&mut self, view: &View, head: &Head<'_>, kind: usize) -> Vec<(Timestamp, u64)> {
        let amount = |end: &End<'_>| {
            view.kind_name(kind)
                .map_or(0, |it| Charge::of(end.resources).get(it))
        };
        let mut returns = Vec::new();
        for (path, role, entry) in view.role_entries.iter() {
            let held = self.held_by(role, kind);
            if entry.parent.is_some() || held == 0 {
                continue;
            }
            let Some(ends) = self.ends_of(path) else {
                returns.push((NEVER, held));
                continue;
            };
            let ends = ends
                .iter()
                .filter(|it| !it.resources.counted.is_empty() && !head.is_permanent(it, view.now));
            returns.extend(ends.map(|end| (end.at, amount(end))));
        }
        returns.sort_unstable();
        returns
    }
}
