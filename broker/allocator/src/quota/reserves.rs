//! Idle reserves, and how much they leave to each role.
//!
//! A reserve is an amount, not a place. A role may use the reserves on its own path. All others
//! stay free, both in the cluster and under every limit above them.

use super::role_table::{RoleTable, Rows};
use crate::view::View;
use crate::view::kinds::{Amounts, add, amount};

/// The idle reserves of a role tree, by place and kind.
#[derive(Clone, Debug)]
pub(super) struct Reserves {
    /// The part of the role's own reserve that is neither used nor reserved further down.
    unused: Rows,
    /// The sum of `unused` over the role's subtree.
    idle: Rows,
    /// The sum of `unused` over all roles.
    total: Amounts,
}

/// What a role may take of `available`, of which `idle` is reserved and `own` of that for the role.
pub(crate) fn beside_reserves(available: u64, idle: u64, own: u64) -> u64 {
    let foreign = idle.saturating_sub(own);
    available.saturating_sub(foreign).max(available.min(own))
}

impl Reserves {
    /// The reserves now, once the victims of open tickets have left, and once their claims have
    /// started. A task must respect all of them. Empty if no role has a reserve.
    pub(super) fn of(tree: &RoleTable, view: &View) -> Vec<Self> {
        if tree.reserve.is_zero() {
            return Vec::new();
        }
        let mut held = tree.held.clone();
        let mut all = vec![Self::beside(tree, &held)];
        let changes = [
            (&view.promised.leaving, u64::saturating_sub as fn(_, _) -> _),
            (&view.promised.arriving, u64::saturating_add),
        ];
        for (by_role, change) in changes.into_iter().filter(|it| !it.0.is_empty()) {
            for (place, kind, amount) in tree.cells(view, by_role) {
                held.set(place, kind, change(held.get(place, kind), amount));
            }
            all.push(Self::beside(tree, &held));
        }
        all
    }

    fn beside(tree: &RoleTable, held: &Rows) -> Self {
        let rows = Rows::new(tree.places().len(), tree.kinds);
        let mut reserves = Self {
            unused: rows.clone(),
            idle: rows,
            total: Amounts::new(),
        };
        for place in tree.places().rev() {
            for kind in 0..tree.kinds {
                let below = reserves.idle.get(place, kind);
                let taken = held.get(place, kind).saturating_add(below);
                let unused = tree.reserve.get(place, kind).saturating_sub(taken);
                reserves.unused.set(place, kind, unused);
                reserves.idle.add(place, kind, unused);
                add(&mut reserves.total, kind, unused);
                if let Some(above) = tree.above(place) {
                    reserves.idle.add(above, kind, below.saturating_add(unused));
                }
            }
        }
        reserves
    }

    /// Books an amount for a place, which uses up the reserves on its path from the bottom.
    pub(super) fn take(&mut self, tree: &RoleTable, place: usize, (kind, amount): (usize, u64)) {
        let mut used: u64 = 0;
        for place in tree.path(place) {
            let unused = self.unused.get(place, kind);
            let here = unused.min(amount.saturating_sub(used));
            used = used.saturating_add(here);
            self.unused.set(place, kind, unused.saturating_sub(here));
            let idle = self.idle.get(place, kind);
            self.idle.set(place, kind, idle.saturating_sub(used));
        }
        if let Some(total) = self.total.get_mut(kind) {
            *total = total.saturating_sub(used);
        }
    }

    /// What a place may take when `free` is free in the cluster; `None` if no reserve is idle.
    pub(super) fn room(
        &self,
        tree: &RoleTable,
        place: Option<usize>,
        (kind, free): (usize, u64),
    ) -> Option<u64> {
        let total = Some(amount(&self.total, kind)).filter(|total| *total > 0)?;
        let (mut own, mut room) = (0_u64, u64::MAX);
        for place in place.into_iter().flat_map(|place| tree.path(place)) {
            own = own.saturating_add(self.unused.get(place, kind));
            let left = (tree.limit(place, kind)).saturating_sub(tree.held.get(place, kind));
            room = room.min(beside_reserves(left, self.idle.get(place, kind), own));
        }
        Some(room.min(beside_reserves(free, total, own)))
    }
}
