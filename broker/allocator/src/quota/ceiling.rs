//! The most that a role could get by waiting: what limits, reserves, owners and higher tiers leave.

use mete_model::ClaimTerms;

use super::guarantees::Models;
use super::role_table::{RoleTable, RoleTask};
use crate::view::View;
use crate::view::kinds::amount;

impl RoleTable {
    /// Whether some pass would admit `need` once the role's own work and its peers' borrowed work
    /// have ended.
    pub(crate) fn is_attainable(
        &self,
        view: &View,
        (role, need): RoleTask<'_>,
        terms: &ClaimTerms,
    ) -> bool {
        let Some(row) = self.row(role) else {
            return false;
        };
        let terms_permit = if terms.no_reclaim {
            self.covered_tasks(
                (need, Models::Best),
                |kind| self.protected(row, kind),
                |_| 0,
            ) > 0
                || view
                    .role_entries
                    .key(role)
                    .is_some_and(|it| view.tenancies.owners.contains_key(it))
        } else {
            let mut kinds = need.iter().filter(|it| self.is_managed(it.0)).peekable();
            self.stops_in_time(terms, need)
                || kinds.peek().is_some()
                    && kinds.all(|(kind, need)| *need <= self.target.get(row, *kind))
        };
        terms_permit
            && need
                .iter()
                .all(|(kind, need)| *need <= self.ceiling(view, row, *kind))
    }

    /// A role's guarantee of a kind, and what limits, other owners and higher tiers leave to it.
    pub(crate) fn room_to_borrow(&self, view: &View, role: usize, kind: usize) -> Option<[u64; 2]> {
        let row = self.row(role)?;
        let room = self.ceiling(view, row, kind);
        (room < amount(&self.capacity, kind)).then(|| [self.guarantee.get(row, kind), room])
    }

    fn ceiling(&self, view: &View, row: usize, kind: usize) -> u64 {
        let parent = self.parent(row);
        let all = match parent {
            Some(parent) => self.ceiling(view, parent, kind),
            None => amount(&self.capacity, kind),
        };
        let tier = |row| crate::view::tier(self.entry(view, row));
        let own = tier(row);
        let siblings = self.children(parent).filter(|other| *other != row);
        let kept = siblings.map(|other| {
            let max = if tier(other) > own {
                u64::MAX
            } else {
                self.owned
                    .get(other, kind)
                    .saturating_add(self.tenancy.used.get(other, kind))
            };
            self.held
                .get(other, kind)
                .min(max)
                .max(self.reserve.get(other, kind))
        });
        kept.fold(all, u64::saturating_sub)
            .min(self.limit(row, kind))
    }
}
