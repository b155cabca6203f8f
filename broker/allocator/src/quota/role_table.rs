//! The role tree as a table of usage, demand, guarantees and targets.
//!
//! Each role has a row and each resource kind a column. Rows are in path order, so parents precede
//! their children. Work charged directly to a role with children gets its own row, as a child
//! without guarantee or limit.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::Charge;
use mete_model::{AgentId, RolePath, Span};

use crate::view::kinds::{Amounts, amount};
use crate::view::{RoleEntry, View};

/// Amounts by role and kind.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rows {
    pub(super) kinds: usize,
    cells: Vec<u64>,
}

impl Rows {
    pub(super) fn new(roles: usize, kinds: usize) -> Self {
        Self {
            kinds,
            cells: vec![0; roles.saturating_mul(kinds)],
        }
    }

    pub(super) fn filled(&self, amount: u64) -> Self {
        Self {
            kinds: self.kinds,
            cells: vec![amount; self.cells.len()],
        }
    }

    pub(super) fn is_zero(&self) -> bool {
        self.cells.iter().all(|cell| *cell == 0)
    }

    fn at(&self, role: usize) -> usize {
        role.saturating_mul(self.kinds)
    }

    pub(crate) fn row(&self, role: usize) -> &[u64] {
        let from = self.at(role);
        let to = from.saturating_add(self.kinds);
        self.cells.get(from..to).unwrap_or_default()
    }

    pub(crate) fn get(&self, role: usize, kind: usize) -> u64 {
        let cell = self.cells.get(self.at(role).saturating_add(kind));
        cell.filter(|_| kind < self.kinds).copied().unwrap_or(0)
    }

    pub(crate) fn cell(&mut self, role: usize, kind: usize) -> Option<&mut u64> {
        let at = self.at(role).saturating_add(kind);
        self.cells.get_mut(at).filter(|_| kind < self.kinds)
    }

    pub(crate) fn add(&mut self, role: usize, kind: usize, more: u64) {
        if let Some(sum) = self.cell(role, kind) {
            *sum = sum.saturating_add(more);
        }
    }

    pub(super) fn set(&mut self, role: usize, kind: usize, amount: u64) {
        if let Some(cell) = self.cell(role, kind) {
            *cell = amount;
        }
    }
}

/// A row's links in the tree.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Node {
    /// Its number in the view.
    pub(super) number: usize,
    pub(super) parent: Option<usize>,
    pub(super) first_child: Option<usize>,
    pub(super) next: Option<usize>,
    /// The row holds the direct work of its parent role.
    pub(super) is_own_work: bool,
}

/// A role's index in the view, and one task's charge by kind.
pub(crate) type RoleTask<'a> = (usize, &'a [(usize, u64)]);

/// A kind's precedence as the leading kind of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lead {
    /// Never leads.
    Model,
    Space,
    Other,
    Gpu,
}

/// Sums over subtrees. They are empty while no agent is owned or unreachable.
#[derive(Clone, Debug, Default)]
pub(super) struct TenancySums {
    /// The capacity of owned nodes.
    pub(super) capacity: Rows,
    /// What their owners hold of it.
    pub(super) used: Rows,
    /// Usage on owned or unreachable nodes.
    pub(super) uncounted: Rows,
    /// The part of it on nodes of the user's role or its ancestors.
    pub(super) resident: Rows,
    /// By kind: what is free on owned nodes.
    pub(super) free: Amounts,
    /// Owners that will use their free room once they have answered their offers.
    pub(super) closed: BTreeSet<RolePath>,
}

/// The idle reserves of a role tree, by row and kind.
#[derive(Clone, Debug)]
pub(super) struct Reserves {
    /// The part of the role's own reserve that is neither used nor reserved further down.
    pub(super) unused: Rows,
    /// The sum of `unused` over the role's subtree.
    pub(super) idle: Rows,
    /// The sum of `unused` over all roles.
    pub(super) total: Amounts,
    /// The earmarks that count as free room, if the reserves are taken without them.
    pub(super) earmarked: Amounts,
}

/// The part of a row's reserve on one agent.
#[derive(Clone, Debug)]
pub(super) struct Piece {
    pub(super) row: usize,
    /// The kind that brings the others along.
    pub(super) kind: usize,
    pub(super) amounts: Amounts,
}

/// Where the idle reserves are.
#[derive(Clone, Debug, Default)]
pub(super) struct ReservedRoom {
    pub(super) pieces: BTreeMap<AgentId, Vec<Piece>>,
    /// What was booked since the view was patched.
    pub(super) taken: BTreeMap<AgentId, Amounts>,
    /// The total of the reserves when they were located.
    pub(super) total: Amounts,
}

/// A role's index, one task's charge by kind, and the number of withheld tasks.
pub(super) type WithheldTasks = (usize, Vec<(usize, u64)>, u32);

/// The role tree's figures at one moment.
#[derive(Clone, Debug, Default)]
pub(crate) struct RoleTable {
    pub(super) nodes: Vec<Node>,
    /// Maps the view's role indexes to the rows that their work is charged to.
    pub(super) rows: Vec<Option<usize>>,
    pub(super) first: Option<usize>,
    pub(super) kinds: usize,
    /// Held by the role and its descendants.
    pub(crate) held: Rows,
    pub(crate) guarantee: Rows,
    pub(crate) reserve: Rows,
    /// `u64::MAX` if unset.
    pub(super) limit: Rows,
    pub(crate) useful: Rows,
    pub(crate) idle_reserve: Rows,
    pub(crate) target: Rows,
    pub(crate) owned: Rows,
    /// `owned` plus the role's part of what its ancestors own beyond their children's guarantees.
    pub(crate) inherited: Rows,
    /// What each role holds and waits for; empty for roles with children.
    pub(super) own: Rows,
    /// By kind: what is divided among the roles.
    pub(super) capacity: Amounts,
    /// By kind: what is free on tainted nodes that no waiting claim tolerates.
    pub(super) untolerated: Amounts,
    /// By kind.
    pub(super) leads: Vec<Lead>,
    /// Each device class with its parent.
    pub(super) classes: Vec<(usize, usize)>,
    pub(super) tenancy: TenancySums,
    pub(super) reserved_room: ReservedRoom,
    /// By kind: the sum of `own` and of the reserves.
    pub(super) wanted: Amounts,
    pub(super) reserves: Vec<Reserves>,
    pub(super) guaranteed: Vec<bool>,
    pub(super) managed: Vec<bool>,
    pub(super) weighting: Weighting,
    /// Usage plus waiting demand, capped at the limit.
    pub(crate) demand: Rows,
    /// Tasks withheld at the end of a pass and not yet moved to `withheld`.
    pub(super) withheld_tasks: Vec<WithheldTasks>,
    /// By kind: what is due to frameworks that must answer their offers first.
    pub(super) withheld: Amounts,
    /// The part of `withheld` that guarantees cover.
    pub(super) withheld_guarantees: Amounts,
    /// The same by row; empty if there is none.
    pub(super) due: Rows,
    /// By kind: the shortest grace of a role that has idle guarantee to lend.
    pub(super) graces: Vec<Option<Span>>,
}

impl RoleTable {
    /// All rows, parents before children.
    pub(crate) fn rows(&self) -> std::ops::Range<usize> {
        0..self.nodes.len()
    }

    /// The view's index of a row's role.
    pub(crate) fn number(&self, row: usize) -> Option<usize> {
        self.nodes.get(row).map(|node| node.number)
    }

    /// The settings and usage of a row's role; `None` for a row of own work.
    pub(super) fn entry<'v>(&self, view: &'v View, row: usize) -> Option<&'v RoleEntry> {
        let node = self.nodes.get(row).filter(|node| !node.is_own_work)?;
        view.role_entries.at(node.number)
    }

    pub(super) fn is_own_work(&self, row: usize) -> bool {
        self.nodes.get(row).is_some_and(|node| node.is_own_work)
    }

    /// The row that a role's work is charged to, by the role's index in the view.
    pub(crate) fn row(&self, number: usize) -> Option<usize> {
        *self.rows.get(number)?
    }

    pub(crate) fn parent(&self, row: usize) -> Option<usize> {
        self.nodes.get(row)?.parent
    }

    /// A row and its ancestors.
    pub(crate) fn path(&self, row: usize) -> impl Iterator<Item = usize> + '_ {
        std::iter::successors(Some(row), |row| self.parent(*row))
    }

    pub(crate) fn is_leaf(&self, row: usize) -> bool {
        let node = self.nodes.get(row);
        node.is_some_and(|node| node.first_child.is_none())
    }

    /// The children of a row, or the top-level rows.
    pub(super) fn children(&self, row: Option<usize>) -> impl Iterator<Item = usize> + '_ {
        let first = match row {
            Some(row) => self.nodes.get(row).and_then(|node| node.first_child),
            None => self.first,
        };
        std::iter::successors(first, |row| self.nodes.get(*row)?.next)
    }

    /// Whether any role has a guarantee of a kind.
    pub(crate) fn is_guaranteed(&self, kind: usize) -> bool {
        self.guaranteed.get(kind).copied().unwrap_or(false)
    }

    /// Whether any role has a guarantee or limit of a kind.
    pub(crate) fn is_managed(&self, kind: usize) -> bool {
        self.managed.get(kind).copied().unwrap_or(false)
    }

    /// Whether another role holds, wants or reserves a kind.
    pub(super) fn has_rival(&self, row: usize, kind: usize) -> bool {
        amount(&self.wanted, kind)
            > self
                .own
                .get(row, kind)
                .saturating_add(self.reserve.get(row, kind))
    }

    /// A row's limit; `u64::MAX` if unset.
    pub(crate) fn limit(&self, row: usize, kind: usize) -> u64 {
        self.limit.get(row, kind)
    }

    /// Converts subtree amounts by role to (row, kind, amount).
    pub(super) fn cells(
        &self,
        view: &View,
        by_role: &BTreeMap<RolePath, Charge>,
    ) -> Vec<(usize, usize, u64)> {
        let mut cells = Vec::new();
        for (role, amounts) in by_role {
            let row = view.role_entries.find(role);
            let row = row.and_then(|(_, number)| self.row(number));
            let mut path = row.into_iter().flat_map(|row| self.path(row));
            let row = path.find(|row| !self.is_own_work(*row));
            let cell = |(kind, amount)| Some((row?, view.number(kind)?, amount));
            cells.extend(amounts.iter().filter_map(cell));
        }
        cells
    }
}

/// How the capacity beyond the guarantees is divided.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Weighting {
    /// By tier and weight.
    #[default]
    Configured,
    /// The same, with the weights that recent usage has corrected.
    ByUsage,
    WithoutTiers,
}
