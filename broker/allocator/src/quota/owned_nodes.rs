//! Owned nodes in the role table: their capacity, the work on them, and who may use them.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, RolePath};

use super::role_table::{RoleTable, RoleTask, Rows, TenancySums};
use crate::round::Pass;
use crate::view::View;
use crate::view::kinds::{Sums, add, amount};

/// The owned nodes that a claim may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Nodes<'a> {
    /// Those of exactly this role.
    Of(&'a RolePath),
    /// Those of its role and that role's ancestors.
    Own,
    All,
}

/// How many tasks of a claim each agent may take, given its owner and the reserves on it.
#[derive(Clone, Debug)]
pub(crate) struct Access<'a> {
    role: &'a RolePath,
    nodes: Nodes<'a>,
    /// Tasks on all unowned agents together.
    pub(crate) outside: u32,
    /// Tasks on each agent that holds another role's reserve.
    pub(crate) beside_reserves: BTreeMap<AgentId, u32>,
    closed: BTreeSet<RolePath>,
}

impl Access<'_> {
    pub(crate) fn tasks_on(&self, view: &View, agent: AgentId) -> u32 {
        let Some(owner) = view.owner(agent) else {
            return self
                .beside_reserves
                .get(&agent)
                .map_or(self.outside, |it| self.outside.min(*it));
        };
        let is_open = match self.nodes {
            Nodes::Of(role) => role == owner,
            Nodes::Own => self.role.is_within(owner),
            Nodes::All => self.role.is_within(owner) || !self.closed.contains(owner),
        };
        if is_open { u32::MAX } else { 0 }
    }
}

impl RoleTable {
    pub(super) fn load_tenancies(&mut self, view: &View) {
        let all = &view.tenancies;
        if all.owners.is_empty() && all.uncounted.is_empty() {
            return;
        }
        let owners = || all.owners.iter();
        self.tenancy = TenancySums {
            capacity: self.subtree_sums(
                view,
                owners().map(|(role, it)| (role, &it.capacity)),
                false,
            ),
            used: self.subtree_sums(view, owners().map(|(role, it)| (role, &it.used)), false),
            uncounted: self.subtree_sums(view, all.uncounted.iter(), true),
            resident: self.subtree_sums(view, all.resident.iter(), true),
            ..TenancySums::default()
        };
        for (kind, free) in owners().flat_map(|(_, it)| view.pairs(&it.free)) {
            add(&mut self.tenancy.free, kind, free);
        }
    }

    /// Only work counts in the rows of own work.
    fn subtree_sums<'a>(
        &self,
        view: &View,
        by_role: impl Iterator<Item = (&'a RolePath, &'a Charge)>,
        is_work: bool,
    ) -> Rows {
        let mut sums = Rows::new(self.rows().len(), self.kinds);
        for (role, charge) in by_role {
            let row = view.role_entries.find(role).and_then(|it| self.row(it.1));
            for (kind, amount) in view.pairs(charge) {
                let path = row.into_iter().flat_map(|row| self.path(row));
                for row in path.filter(|row| is_work || !self.is_own_work(*row)) {
                    sums.add(row, kind, amount);
                }
            }
        }
        sums
    }

    /// The capacity of all owned nodes.
    pub(super) fn node_capacity(&self, kind: usize) -> u64 {
        let roles = self.children(None);
        roles
            .map(|row| self.tenancy.capacity.get(row, kind))
            .fold(0, u64::saturating_add)
    }

    /// Whether it matters to the quota which agent a task gets.
    pub(crate) fn depends_on_agent(&self, view: &View) -> bool {
        view.has_owned_nodes() || !self.reserves.is_empty()
    }

    /// Records the agent of tasks, which [`Self::hold`] charges.
    pub(crate) fn place(
        &mut self,
        view: &View,
        (role, task): RoleTask<'_>,
        (agent, tasks): (AgentId, u32),
    ) {
        if !self.depends_on_agent(view) {
            return;
        }
        let amounts = task
            .iter()
            .map(|it| (it.0, it.1.saturating_mul(tasks.into())));
        let Some(owner) = view.owner(agent) else {
            return self.reserved_room.take(agent, amounts);
        };
        let rows: Vec<usize> = self
            .row(role)
            .into_iter()
            .flat_map(|it| self.path(it))
            .collect();
        let is_owner =
            |row: &usize| self.number(*row).and_then(|it| view.role_entries.key(it)) == Some(owner);
        let owner = rows.iter().rposition(is_owner).unwrap_or(rows.len());
        for (kind, amount) in amounts {
            if let Some(free) = self.tenancy.free.get_mut(kind) {
                *free = free.saturating_sub(amount);
            }
            for (level, row) in rows.iter().enumerate() {
                self.tenancy.uncounted.add(*row, kind, amount);
                if level >= owner {
                    self.tenancy.used.add(*row, kind, amount);
                }
            }
        }
    }

    /// The part of a row's own nodes that its subtree does not hold.
    pub(super) fn node_room(&self, row: usize, kind: usize) -> u64 {
        let own = |sums: &Rows| match sums.get(row, kind) {
            0 => 0,
            all => self
                .children(Some(row))
                .map(|it| sums.get(it, kind))
                .fold(all, u64::saturating_sub),
        };
        own(&self.tenancy.capacity).saturating_sub(own(&self.tenancy.used))
    }

    /// Whether, by amounts, nodes on the role's path would hold the tasks without their borrowers.
    pub(crate) fn has_node_room(
        &self,
        view: &View,
        (role, task): RoleTask<'_>,
        tasks: u32,
    ) -> bool {
        let row = self.row(role).filter(|_| view.has_owned_nodes());
        row.into_iter().flat_map(|it| self.path(it)).any(|row| {
            let kinds = task.iter().filter(|it| !is_counted(view, it.0));
            let room =
                kinds.filter_map(|(kind, want)| self.node_room(row, *kind).checked_div(*want));
            room.min() >= Some(tasks.into())
        })
    }

    /// How much of a kind the reserves leave to a role on its own nodes. Only reserves of counted
    /// resources and those under a common limit concern it there.
    pub(crate) fn unreserved_on_own_nodes(
        &self,
        view: &View,
        taken: &Sums,
        (role, kind): (usize, usize),
    ) -> u64 {
        if is_counted(view, kind) {
            return self.unreserved(view, taken, (role, kind), Pass::Owned);
        }
        let left = self
            .reserves
            .iter()
            .filter_map(|it| it.available(self, self.row(role), (kind, u64::MAX)));
        left.min().unwrap_or(u64::MAX)
    }

    /// How many tasks the quota permits on a role's own nodes.
    pub(crate) fn tasks_on_own_nodes(
        &self,
        view: &View,
        taken: &Sums,
        (role, task): RoleTask<'_>,
    ) -> u32 {
        if view.owners_above(role).next().is_none() {
            return 0;
        }
        let tasks = tasks_within(task, |kind| {
            self.unreserved_on_own_nodes(view, taken, (role, kind))
        });
        tasks.min(self.allowance(role, task, Pass::Spill).tasks)
    }

    /// How many tasks go to the nodes on a role's path before any other work. On an ancestor's nodes, a
    /// role stops at its target while a sibling is below its own.
    pub(crate) fn part_of_nodes(&self, view: &View, (role, task): RoleTask<'_>) -> u32 {
        if self.row(role).is_none() || view.owners_above(role).next().is_none() {
            return 0;
        }
        self.part_beside_siblings((role, task)).unwrap_or(u32::MAX)
    }

    /// The tasks within a role's target, if it shares an ancestor's nodes with a sibling that is below
    /// its own.
    pub(super) fn part_beside_siblings(&self, (role, task): RoleTask<'_>) -> Option<u32> {
        let row = self.row(role)?;
        let due = |row| {
            tasks_within(task, |kind| {
                self.target
                    .get(row, kind)
                    .saturating_sub(self.held.get(row, kind))
            })
        };
        let is_owner = task.iter().any(|(kind, _)| self.node_room(row, *kind) > 0);
        let mut siblings = self
            .parent(row)
            .into_iter()
            .flat_map(|it| self.children(Some(it)));
        (!is_owner && siblings.any(|it| it != row && due(it) > 0)).then(|| due(row))
    }

    /// How many tasks may borrow on unowned nodes, where withheld guarantees must find room.
    pub(crate) fn spare_outside(&self, view: &View, taken: &Sums, task: &[(usize, u64)]) -> u32 {
        tasks_within(task, |kind| self.left_outside(view, taken, kind))
    }

    /// Like [`Self::spare_outside`], as an amount of one kind.
    pub(crate) fn left_outside(&self, view: &View, taken: &Sums, kind: usize) -> u64 {
        match amount(&self.withheld_guarantees, kind) {
            0 => u64::MAX,
            withheld => [withheld, taken.get(kind), amount(&self.tenancy.free, kind)]
                .into_iter()
                .fold(view.free.get(kind), u64::saturating_sub),
        }
    }

    /// Keeps borrowers off the nodes on which a role at its offer cap has room for a task.
    pub(super) fn close_nodes(&mut self, view: &View, (role, task): RoleTask<'_>) {
        for (owner, nodes) in view.owners_above(role) {
            let free = |kind| {
                let name = view.kind_name(kind).filter(|_| !is_counted(view, kind));
                name.map_or(u64::MAX, |it| nodes.free.get(it))
            };
            if tasks_within(task, free).min(self.allowance(role, task, Pass::Spill).tasks) > 0 {
                self.tenancy.closed.insert(owner.clone());
            }
        }
    }

    /// A role's access to agents, regardless of reserves.
    pub(crate) fn access<'a>(
        &self,
        role: &'a RolePath,
        nodes: Nodes<'a>,
        outside: u32,
    ) -> Access<'a> {
        Access {
            role,
            nodes,
            outside,
            beside_reserves: BTreeMap::new(),
            closed: self.tenancy.closed.clone(),
        }
    }
}

fn is_counted(view: &View, kind: usize) -> bool {
    matches!(view.kind_name(kind), Some(Kind::Counted(_)))
}

/// How many tasks fit in what is left of each kind.
pub(super) fn tasks_within(task: &[(usize, u64)], left: impl Fn(usize) -> u64) -> u32 {
    let tasks = task
        .iter()
        .filter_map(|(kind, want)| left(*kind).checked_div(*want));
    u32::try_from(tasks.min().unwrap_or(u64::MAX)).unwrap_or(u32::MAX)
}
