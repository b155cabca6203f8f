//! The quota ledger: what each role is promised, and what it holds in the working copy.
//!
//! Roles are rows, parents first. The cluster is the row [`ROOT`], which covers the tasks that no
//! guarantee does. Work that is charged to a role with children has a row of its own below that role.

use std::collections::BTreeMap;

use mete_model::RolePath;
use mete_model::quota::{Amounts, Charge, Kind, RoleQuota};

use crate::quota::ownership::{is_within, leading_kinds, owned, owned_tasks, parent_class};
use crate::quota::{RoleTargets, Targets};
use crate::view::View;

pub(super) const ROOT: usize = 0;

/// One row. Its sums include its descendants.
#[derive(Clone, Debug, Default)]
pub(super) struct Role<'a> {
    pub(super) path: Option<&'a RolePath>,
    pub(super) parent: Option<usize>,
    pub(super) guarantee: Charge,
    /// What it would own if the capacity were divided among the guarantees that are asked for.
    pub(super) proportion: Charge,
    /// The guarantee, plus its part by weight of what only its ancestors own.
    pub(super) part: Charge,
    /// For a parent's own work: the part of the parent's guarantee that no child owns.
    pub(super) unassigned: Option<&'a Charge>,
    /// It or a descendant owns nodes.
    pub(super) has_nodes: bool,
    pub(super) target: Charge,
    pub(super) limit: Amounts,
    reserve: Charge,
    /// By how much the idle reserves below it were short before the plan. Preemption need not fill them.
    unfilled: Charge,
    /// What counts against its limit.
    pub(super) used: Charge,
    /// What counts against its guarantee, owned or not.
    pub(super) counted: Charge,
    /// The part of that which runs.
    pub(super) running: Charge,
    /// What it or a descendant covers.
    pub(super) covered: Charge,
    /// If it has a reserve: its owned tasks, by the role that covers them.
    owned: BTreeMap<usize, Charge>,
    /// What the slots of tickets will take.
    pub(super) promised: Charge,
}

/// The bounds that a task must respect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bounds {
    /// Limits, and the reserves in the cluster and under each limit.
    All,
    /// The cluster's reserves are not kept on a role's own nodes.
    OnOwnNode,
    /// All, for a task whose victims leave a reserve idle.
    OpeningReserve,
    Limits,
}

#[derive(Clone, Debug)]
pub(super) struct Ledger<'a> {
    pub(super) roles: Vec<Role<'a>>,
    /// The sum of the top-level guarantees.
    pub(super) guaranteed: Charge,
    /// The guarantees that are asked for exceed the capacity.
    pub(super) is_short: bool,
    by_path: BTreeMap<&'a str, usize>,
    /// The row for the own work of each role with children.
    own_work: BTreeMap<usize, usize>,
    /// The rows that have a reserve.
    reserving: Vec<usize>,
    /// What is held or can be offered.
    capacity: Charge,
}

impl<'a> Ledger<'a> {
    pub(super) fn new(view: &View, targets: &'a Targets, counted: &Amounts) -> Self {
        let root = Role {
            limit: counted.clone(),
            ..Role::default()
        };
        let mut ledger = Self {
            roles: vec![root],
            guaranteed: Charge::default(),
            is_short: targets.roles.values().any(RoleTargets::is_short),
            by_path: BTreeMap::new(),
            own_work: BTreeMap::new(),
            reserving: Vec::new(),
            capacity: Charge::default(),
        };
        for (path, numbers) in &targets.roles {
            let above = path.as_str().rsplit_once('/');
            let parent = above.and_then(|(above, _)| ledger.by_path.get(above).copied());
            let limit = view.role(path).map(|it| it.quota.limit.clone());
            let mut role = Role {
                limit: limit.unwrap_or_default(),
                reserve: numbers.reserve.clone(),
                has_nodes: !numbers.nodes.is_zero(),
                guarantee: numbers.guarantee.clone(),
                proportion: numbers.owned.clone(),
                ..Role::new(path, parent.unwrap_or(ROOT), numbers)
            };
            role.part.add(&role.guarantee);
            if parent.is_none() {
                ledger.guaranteed.add(&role.guarantee);
            }
            let row = ledger.roles.len();
            ledger
                .reserving
                .extend((!role.reserve.is_zero()).then_some(row));
            ledger.by_path.insert(path.as_str(), row);
            ledger.roles.push(role);
        }
        for (path, numbers) in &targets.own_work {
            if let Some(parent) = ledger.row(path) {
                ledger.own_work.insert(parent, ledger.roles.len());
                ledger.roles.push(Role {
                    unassigned: Some(&numbers.guarantee),
                    ..Role::new(path, parent, numbers)
                });
            }
        }
        ledger
    }

    /// What each role with a guarantee or nodes covers.
    pub(super) fn covered(&self) -> BTreeMap<RolePath, Charge> {
        let owners = self.roles.iter();
        let owners = owners.filter(|it| it.has_nodes || !it.guarantee.is_zero());
        owners
            .filter_map(|it| Some((it.path?.clone(), it.covered.clone())))
            .collect()
    }

    /// The row of a role with its descendants.
    pub(super) fn row(&self, path: &RolePath) -> Option<usize> {
        self.by_path.get(path.as_str()).copied()
    }

    /// The row that a role's work is charged to.
    pub(super) fn leaf(&self, path: &RolePath) -> Option<usize> {
        let row = self.row(path)?;
        Some(self.own_work.get(&row).copied().unwrap_or(row))
    }

    /// A row and its ancestors, up to and including the root.
    pub(super) fn path(&self, role: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(role), |it| self.roles[*it].parent)
    }

    pub(super) fn is_within(&self, role: usize, top: usize) -> bool {
        self.path(role).any(|it| it == top)
    }

    /// Whether `top` is a proper ancestor of `role`.
    pub(super) fn is_above(&self, top: usize, role: usize) -> bool {
        top != role && self.is_within(role, top)
    }

    /// A row and its ancestors, below the one that it shares with `other`.
    pub(super) fn branch(&self, role: usize, other: usize) -> impl Iterator<Item = usize> {
        self.path(role)
            .take_while(move |it| !self.is_within(other, *it))
    }

    /// Adds or subtracts an amount in one sum of a row and its ancestors.
    pub(super) fn change(
        &mut self,
        role: usize,
        sum: for<'r> fn(&'r mut Role<'a>) -> &'r mut Charge,
        (amount, is_added): (&Charge, bool),
    ) {
        let mut next = Some(role);
        while let Some(role) = next.map(|row| &mut self.roles[row]) {
            apply(sum(role), (amount, is_added));
            next = role.parent;
        }
    }

    /// Adds or subtracts what `cover` covers of a role's tasks.
    pub(super) fn cover(&mut self, role: usize, cover: usize, (amount, is_added): (&Charge, bool)) {
        self.change(cover, |it| &mut it.covered, (amount, is_added));
        for &row in &self.reserving {
            if self.is_within(role, row) {
                apply(
                    self.roles[row].owned.entry(cover).or_default(),
                    (amount, is_added),
                );
            }
        }
    }

    /// Records the room that can be offered, once all running tasks are charged.
    pub(super) fn open(&mut self, free: &Charge) {
        self.capacity = self.roles[ROOT].used.clone();
        self.capacity.add(free);
        self.accept_short_reserves();
    }

    pub(super) fn change_capacity(&mut self, amount: &Charge, is_added: bool) {
        apply(&mut self.capacity, (amount, is_added));
    }

    /// Records by how much the reserves are short now, so that no plan has to make up for that.
    /// Returns what that has added, by row.
    pub(super) fn accept_short_reserves(&mut self) -> Vec<(usize, Charge)> {
        let mut added = Vec::new();
        let kinds = self
            .reserving
            .iter()
            .flat_map(|it| self.roles[*it].reserve.iter());
        let kinds: Vec<Kind> = kinds.map(|(kind, _)| kind.clone()).collect();
        for top in self.reserving.clone().into_iter().chain([ROOT]) {
            let short = |kind: &Kind| (kind.clone(), self.overrun(top, kind, Bounds::All));
            let unfilled: Charge = kinds.iter().map(short).collect();
            self.roles[top].unfilled.add(&unfilled);
            added.push((top, unfilled));
        }
        added
    }

    /// Replaces some accepted shortages by what is still short.
    pub(super) fn review_short_reserves(&mut self, accepted: &[(usize, Charge)]) {
        accepted
            .iter()
            .for_each(|(top, it)| self.roles[*top].unfilled.subtract(it));
        self.accept_short_reserves();
    }

    /// Whether a guarantee on a role's path has more left for such tasks than the cluster has idle.
    pub(super) fn is_owed_more_than_idle(&self, role: usize, task: &Charge) -> bool {
        let root = &self.roles[ROOT];
        let idle = |kind| {
            let all = root.limit.get(kind).copied();
            let all = all.unwrap_or_else(|| self.capacity.get(kind));
            all.saturating_sub(root.used.get(kind))
        };
        self.path(role).map(|it| &self.roles[it]).any(|role| {
            role.guarantee.iter().any(|(kind, amount)| {
                task.iter().any(|(asked, _)| is_within(kind, asked))
                    && amount.saturating_sub(role.covered.get(kind)) > idle(kind)
            })
        })
    }

    pub(super) fn has_reserves(&self) -> bool {
        !self.reserving.is_empty()
    }

    /// Whether any limit or reserve applies to a role's tasks.
    pub(super) fn is_bounded(&self, role: usize) -> bool {
        self.has_reserves() || self.path(role).any(|it| !self.roles[it].limit.is_empty())
    }

    /// The unused reserves of a row's descendants.
    pub(super) fn idle_reserves(&self, top: usize, kind: &Kind) -> u64 {
        let children = self.reserving.iter().copied();
        let children = children.filter(|it| self.roles[*it].parent == Some(top));
        let idle = children.map(|child| self.idle_reserve(child, kind));
        idle.fold(0, u64::saturating_add)
    }

    /// What `top` has yet to cover of the reserves below it and off a role's path.
    pub(super) fn reserved_beside(&self, role: usize, top: usize, kind: &Kind) -> u64 {
        let beside = self.reserving.iter().filter(|it| {
            let parent = self.roles[**it].parent.unwrap_or(ROOT);
            self.is_within(parent, top)
                && self.is_within(role, parent)
                && !self.is_within(role, **it)
        });
        let left = beside.map(|it| self.uncovered_reserve(*it, top, kind));
        left.fold(0, u64::saturating_add)
    }

    /// Whether `top` covers more than its guarantee leaves beside those reserves, in all kinds by which
    /// it could own a role's task.
    pub(super) fn covers_too_much(&self, top: usize, (role, task): (usize, &Charge)) -> bool {
        let Role {
            guarantee, covered, ..
        } = &self.roles[top];
        let leads = leading_kinds(guarantee, task);
        let is_exceeded = |it: &&Kind| {
            covered
                .get(it)
                .saturating_add(self.reserved_beside(role, top, it))
                > guarantee.get(it)
        };
        !leads.is_empty() && leads.iter().all(is_exceeded)
    }

    fn uncovered_reserve(&self, row: usize, top: usize, kind: &Kind) -> u64 {
        let role = &self.roles[row];
        let covered = role.owned.iter().filter(|it| self.is_within(*it.0, top));
        let own = covered.fold(role.reserve.get(kind), |left, (_, it)| {
            left.saturating_sub(it.get(kind))
        });
        let children = self
            .reserving
            .iter()
            .filter(|it| self.roles[**it].parent == Some(row));
        let below = children.map(|it| self.uncovered_reserve(*it, top, kind));
        own.max(below.fold(0, u64::saturating_add))
    }

    /// The unused reserves of a row and its descendants.
    pub(super) fn idle_reserve(&self, top: usize, kind: &Kind) -> u64 {
        let role = &self.roles[top];
        let own = role.reserve.get(kind).saturating_sub(role.used.get(kind));
        own.max(self.idle_reserves(top, kind))
    }

    /// By how much a row exceeds its limit in a kind. Idle reserves below it count as used.
    pub(super) fn overrun(&self, top: usize, kind: &Kind, bounds: Bounds) -> u64 {
        self.overrun_with(top, (kind, 0), bounds)
    }

    /// The first row on a role's path that would exceed a bound, if the role took more of a kind, and
    /// by how much.
    pub(super) fn exceeded_by(
        &self,
        role: usize,
        (kind, more): (&Kind, u64),
        bounds: Bounds,
    ) -> Option<(usize, u64)> {
        let mut more = more;
        self.path(role).find_map(|top| {
            let excess = self.overrun_with(top, (kind, more), bounds);
            // What it takes of this row's reserve, the rows above have counted already.
            more = more.saturating_sub(
                self.idle_reserve(top, kind)
                    .saturating_sub(self.idle_reserves(top, kind)),
            );
            (excess > 0).then_some((top, excess))
        })
    }

    fn overrun_with(&self, top: usize, (kind, more): (&Kind, u64), bounds: Bounds) -> u64 {
        let role = &self.roles[top];
        let idle = match bounds {
            Bounds::Limits => 0,
            Bounds::All | Bounds::OnOwnNode | Bounds::OpeningReserve => {
                self.idle_reserves(top, kind)
            }
        };
        let keeps_reserve = idle > 0 && bounds == Bounds::All || bounds == Bounds::OpeningReserve;
        let limit = match role.limit.get(kind) {
            Some(limit) => *limit,
            None if top == ROOT && keeps_reserve => self.capacity.get(kind),
            None => return 0,
        };
        let kept = idle.saturating_sub(role.unfilled.get(kind));
        let load = role
            .used
            .get(kind)
            .saturating_add(more)
            .saturating_add(kept);
        load.saturating_sub(limit)
    }

    /// The rows on a role's path that exceed a bound, with the kind. Only the task's kinds count.
    pub(super) fn overruns<'s>(
        &'s self,
        role: usize,
        task: &'s Charge,
        bounds: Bounds,
    ) -> impl Iterator<Item = (usize, &'s Kind)> {
        let bounded = self
            .path(role)
            .filter(|it| !(self.roles[*it].limit.is_empty() && self.reserving.is_empty()));
        bounded
            .flat_map(|top| task.iter().map(move |(kind, _)| (top, kind)))
            .filter(move |(top, kind)| self.overrun(*top, kind, bounds) > 0)
    }
}

impl<'a> Role<'a> {
    fn new(path: &'a RolePath, parent: usize, numbers: &RoleTargets) -> Self {
        Self {
            path: Some(path),
            parent: Some(parent),
            part: numbers.inherited.clone(),
            target: numbers.target.clone(),
            ..Self::default()
        }
    }

    /// Its settings, if it has any.
    pub(super) fn quota<'v>(&self, view: &'v View) -> Option<&'v RoleQuota> {
        Some(&view.role(self.path?)?.quota)
    }

    /// How much more of its guarantee of `lead` it would use, if `more` were added to `usage`.
    fn gain(&self, lead: &Kind, usage: &Charge, more: &Charge) -> u64 {
        let after = |kind: &Kind| usage.get(kind).saturating_add(more.get(kind));
        owned(&self.guarantee, lead, &after)
            .saturating_sub(owned(&self.guarantee, lead, &|kind| usage.get(kind)))
    }

    /// Whether a task fits what is left of the guarantee. `weight` is what it would use of that.
    pub(super) fn fits(&self, task: &Charge, weight: &Charge) -> bool {
        let mut leads = leading_kinds(&self.guarantee, task).into_iter();
        leads.any(|lead| self.gain(lead, &self.covered, weight) >= weight.get(lead))
    }

    /// Whether some part of a task does.
    pub(super) fn fits_in_part(&self, task: &Charge) -> bool {
        let mut leads = leading_kinds(&self.guarantee, task).into_iter();
        leads.any(|lead| self.gain(lead, &self.covered, task) > 0)
    }

    /// Whether its running tasks leave some of its reserve to a task.
    pub(super) fn has_idle_reserve_for(&self, task: &Charge) -> bool {
        let mut reserve = self.reserve.iter();
        reserve.any(|(kind, amount)| task.get(kind) > 0 && self.running.get(kind) < amount)
    }

    /// How many more such tasks the guarantee covers, if they get the models that it names.
    pub(super) fn tasks_left(&self, task: &Charge) -> u32 {
        owned_tasks(&self.guarantee, task, &|kind| self.covered.get(kind))
    }

    /// Whether its running tasks use no less of its guarantee now than with one that has left.
    pub(super) fn keeps_guarantee(&self, left: &Charge) -> bool {
        let mut leads = leading_kinds(&self.guarantee, left).into_iter();
        leads.all(|lead| self.gain(lead, &self.running, left) == 0)
    }

    /// Whether it stays within its target with `count` more tasks.
    pub(super) fn is_due(&self, task: &Charge, count: u32) -> bool {
        task.iter().all(|(kind, need)| {
            let need = need.saturating_mul(count.into());
            self.used.get(kind).saturating_add(need) <= self.target.get(kind)
        })
    }
}

/// The dominant share of CPUs, memory, disk or devices, in parts of 2⁶². The shares of equal tasks
/// add up without rounding.
pub(super) fn share(amounts: &Charge, capacity: &Charge) -> u128 {
    let shares = amounts.iter().filter_map(|(kind, amount)| {
        let is_part =
            matches!(kind, Kind::Counted(_) | Kind::PinnedCpu) || parent_class(kind).is_some();
        let unit = (1_u64 << 62)
            .checked_div(capacity.get(kind).max(1))
            .filter(|_| !is_part)?;
        Some(u128::from(unit).saturating_mul(amount.into()))
    });
    shares.max().unwrap_or(0)
}

fn apply(sum: &mut Charge, (amount, is_added): (&Charge, bool)) {
    if is_added {
        sum.add(amount);
    } else {
        sum.subtract(amount);
    }
}
