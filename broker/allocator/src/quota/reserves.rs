//! Idle reserves, and how much they leave to each role.
//!
//! A role may use the reserves on its own path. The amounts of all others stay free, both in the
//! cluster and under every limit above them. [`super::reserved_room`] chooses their agents.

use super::role_table::{Reserves, RoleTable, Rows};
use crate::view::View;
use crate::view::kinds::{Amounts, add, amount};

/// What a role may take of `available`, of which `idle` is reserved and `own` of that for the role.
pub(crate) fn after_reserves(available: u64, idle: u64, own: u64) -> u64 {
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
        let mut earmarked = Amounts::new();
        for (row, kind, amount) in tree.cells(view, &view.promised.earmarked) {
            held.add(row, kind, amount);
            if tree.parent(row).is_none() {
                add(&mut earmarked, kind, amount);
            }
        }
        let mut all = vec![Self::with_usage(tree, &held)];
        // An earmark counts against no limit, so there it does not fill a reserve.
        if !earmarked.is_empty() {
            all.push(Self {
                earmarked,
                ..Self::with_usage(tree, &tree.held)
            });
        }
        let changes = [
            (&view.promised.leaving, u64::saturating_sub as fn(_, _) -> _),
            (&view.promised.arriving, u64::saturating_add),
        ];
        for (by_role, change) in changes.into_iter().filter(|it| !it.0.is_empty()) {
            for (row, kind, amount) in tree.cells(view, by_role) {
                held.set(row, kind, change(held.get(row, kind), amount));
            }
            all.push(Self::with_usage(tree, &held));
        }
        all
    }

    fn with_usage(tree: &RoleTable, held: &Rows) -> Self {
        let rows = Rows::new(tree.rows().len(), tree.kinds);
        let mut reserves = Self {
            unused: rows.clone(),
            idle: rows,
            total: Amounts::new(),
            earmarked: Amounts::new(),
        };
        for row in tree.rows().rev() {
            for kind in 0..tree.kinds {
                let below = reserves.idle.get(row, kind);
                let taken = held.get(row, kind).saturating_add(below);
                let unused = tree.reserve.get(row, kind).saturating_sub(taken);
                reserves.unused.set(row, kind, unused);
                reserves.idle.add(row, kind, unused);
                add(&mut reserves.total, kind, unused);
                if let Some(parent) = tree.parent(row) {
                    reserves
                        .idle
                        .add(parent, kind, below.saturating_add(unused));
                }
            }
        }
        reserves
    }

    /// The idle reserves below `level` that its descendant `row` may not use.
    pub(super) fn of_others(
        &self,
        tree: &RoleTable,
        (row, level): (usize, usize),
        kind: usize,
    ) -> u64 {
        let own = tree
            .path(row)
            .take_while(|it| *it >= level)
            .map(|it| self.unused.get(it, kind));
        own.fold(self.idle.get(level, kind), u64::saturating_sub)
    }

    /// Charges an amount to a row, which uses up the reserves on its path from the bottom.
    pub(super) fn take(&mut self, tree: &RoleTable, row: usize, (kind, amount): (usize, u64)) {
        let mut used: u64 = 0;
        for row in tree.path(row) {
            let unused = self.unused.get(row, kind);
            let consumed = unused.min(amount.saturating_sub(used));
            used = used.saturating_add(consumed);
            self.unused.set(row, kind, unused.saturating_sub(consumed));
            let idle = self.idle.get(row, kind);
            self.idle.set(row, kind, idle.saturating_sub(used));
        }
        if let Some(total) = self.total.get_mut(kind) {
            *total = total.saturating_sub(used);
        }
    }

    /// How much a row may take when `free` is free in the cluster; `None` if no reserve is idle.
    pub(super) fn available(
        &self,
        tree: &RoleTable,
        row: Option<usize>,
        (kind, free): (usize, u64),
    ) -> Option<u64> {
        let total = Some(amount(&self.total, kind)).filter(|total| *total > 0)?;
        let (mut own, mut available) = (0_u64, u64::MAX);
        for row in row.into_iter().flat_map(|row| tree.path(row)) {
            own = own.saturating_add(self.unused.get(row, kind));
            let left = (tree.limit(row, kind)).saturating_sub(tree.held.get(row, kind));
            available = available.min(after_reserves(left, self.idle.get(row, kind), own));
        }
        let free = free.saturating_add(amount(&self.earmarked, kind));
        Some(available.min(after_reserves(free, total, own)))
    }
}
