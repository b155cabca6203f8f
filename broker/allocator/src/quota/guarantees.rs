//! How many more tasks a role's guaranteed amounts cover.
//!
//! These are the rules of [`super::ownership`] on kind indexes, since a round applies them in every
//! turn.

use mete_model::quota::Kind;

use super::ownership::{is_gpu, parent_class};
use super::role_table::{Lead, RoleTable};
use crate::view::View;

impl Lead {
    pub(super) fn of(kind: &Kind) -> Self {
        match kind {
            Kind::Device(_) if is_gpu(kind) => Self::Gpu,
            Kind::Device(_) if parent_class(kind).is_some() => Self::Model,
            Kind::Memory | Kind::Disk => Self::Space,
            Kind::Cpu | Kind::PinnedCpu | Kind::Device(_) | Kind::Counted(_) => Self::Other,
        }
    }
}

/// The guarantees that a task may draw on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reach {
    /// The role's own, which no sibling can reclaim.
    Own,
    /// Also its part of its ancestors'.
    Inherited,
    /// All that its ancestors have left.
    Ancestors,
}

impl Reach {
    /// The reach of a claim in the guarantee pass.
    pub(crate) fn of(no_reclaim: bool) -> Self {
        if no_reclaim {
            Self::Own
        } else {
            Self::Inherited
        }
    }
}

/// The device models that a task gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Models {
    /// Those that suit the guarantee.
    Best,
    /// None but those in its charge.
    Charged,
}

type Task<'a> = (&'a [(usize, u64)], Models);

impl RoleTable {
    /// How many more tasks would be owned outside owned nodes. `role` is the view's index.
    pub(crate) fn owned_tasks(&self, role: usize, task: Task<'_>, reach: Reach) -> u64 {
        let Some(row) = self.row(role) else {
            return 0;
        };
        let of_ancestors = || {
            let tasks = self.path(row).skip(1).map(|level| {
                let usage = |kind| {
                    let reserved = self
                        .reserves
                        .first()
                        .map_or(0, |it| it.of_others(self, (row, level), kind));
                    let due = if reach == Reach::Ancestors {
                        self.due.get(level, kind)
                    } else {
                        0
                    };
                    self.counted(level, kind)
                        .saturating_add(reserved)
                        .saturating_add(due)
                };
                self.covered_tasks(task, |kind| self.effective(level, kind), usage)
            });
            tasks.max().unwrap_or(0)
        };
        let usage = |kind| self.counted(row, kind);
        match reach {
            Reach::Own => self.covered_tasks(task, |kind| self.protected(row, kind), usage),
            Reach::Ancestors => of_ancestors(),
            Reach::Inherited => {
                let own = self.covered_tasks(task, |kind| self.effective(row, kind), usage);
                if self.inherited.row(row) == self.owned.row(row) {
                    return own;
                }
                let part = |kind| self.effective(row, kind).max(self.inherited.get(row, kind));
                match self.covered_tasks(task, part, usage) {
                    tasks if tasks > own => tasks.min(of_ancestors()).max(own),
                    _ => own,
                }
            }
        }
    }

    /// If ownership depends on the models that a task gets: how much of each would be owned. A
    /// top-level class stands for its devices without a model.
    pub(super) fn owned_models(
        &self,
        role: usize,
        task: &[(usize, u64)],
        reach: Reach,
    ) -> Vec<(usize, u64)> {
        let tasks = |models| self.owned_tasks(role, (task, models), reach);
        if !self.classes.iter().any(|it| self.is_guaranteed(it.0))
            || tasks(Models::Charged) >= tasks(Models::Best)
        {
            return Vec::new();
        }
        let gpu = self.gpu_of(task);
        let amounts = (0..self.kinds).filter_map(|kind| {
            let class = self.with_parents(kind).last()?;
            let leads = gpu.is_none_or(|gpu| gpu == class)
                && self.models(class).any(|it| self.is_guaranteed(it));
            (leads && self.may_get(task, kind)).then(|| {
                let unit: Vec<_> = self.with_parents(kind).map(|it| (it, 1)).collect();
                let models = if kind == class {
                    Models::Charged
                } else {
                    Models::Best
                };
                (kind, self.owned_tasks(role, (&unit, models), reach))
            })
        });
        amounts.collect()
    }

    /// Whether a role with children leaves some of its guarantee unused although they wait.
    pub(crate) fn has_unused_ancestor(&self) -> bool {
        self.rows().filter(|row| !self.is_leaf(*row)).any(|row| {
            (0..self.kinds).any(|kind| self.counted(row, kind) < self.effective(row, kind))
                && self.held.row(row) != self.demand.row(row)
        })
    }

    /// The amount that no sibling can reclaim from a row: its effective guarantee or, for own work,
    /// the part of the role's guarantee that its children do not own.
    pub(super) fn protected(&self, row: usize, kind: usize) -> u64 {
        let Some(role) = self.parent(row).filter(|_| self.is_own_work(row)) else {
            return self.effective(row, kind);
        };
        let children = self.children(Some(role));
        let children = children.map(|child| self.guarantee.get(child, kind));
        children.fold(self.guarantee.get(role, kind), u64::saturating_sub)
    }

    /// The guaranteed amount that is offered first: in a shortage, the role's proportion of what there is.
    pub(super) fn effective(&self, row: usize, kind: usize) -> u64 {
        let guarantee = self.guarantee.get(row, kind);
        if guarantee == 0 {
            return 0;
        }
        let demand = self
            .demand
            .get(row, kind)
            .saturating_sub(self.tenancy.resident.get(row, kind));
        effective(guarantee, self.owned.get(row, kind), demand)
    }

    /// The usage that counts against guaranteed amounts.
    fn counted(&self, row: usize, kind: usize) -> u64 {
        self.held
            .get(row, kind)
            .saturating_sub(self.tenancy.uncounted.get(row, kind))
    }

    pub(super) fn covered_tasks(
        &self,
        (task, models): Task<'_>,
        guarantee: impl Fn(usize) -> u64,
        usage: impl Fn(usize) -> u64,
    ) -> u64 {
        let lowest = self.gpu_of(task).map_or(Lead::Space, |_| Lead::Gpu);
        let full = |kind| {
            let grows = task.iter().any(|it| it.0 == kind)
                || models == Models::Best && self.may_get(task, kind);
            if grows { u64::MAX } else { usage(kind) }
        };
        let tasks = task.iter().filter_map(|&(kind, want)| {
            let lead = self
                .leads
                .get(kind)
                .filter(|it| **it >= lowest && guarantee(kind) > 0)?;
            let unused = self
                .covered(kind, &guarantee, &full)
                .saturating_sub(self.covered(kind, &guarantee, &usage));
            Some((lead, unused.checked_div(want)?))
        });
        tasks.max().map_or(0, |(_, tasks)| tasks)
    }

    /// See [`super::ownership::owned`].
    fn covered(
        &self,
        kind: usize,
        guarantee: &impl Fn(usize) -> u64,
        usage: &impl Fn(usize) -> u64,
    ) -> u64 {
        let total = guarantee(kind);
        let (mut unnamed, mut by_model) = (total, 0_u64);
        for model in self.models(kind).filter(|it| self.is_guaranteed(*it)) {
            unnamed = unnamed.saturating_sub(guarantee(model));
            by_model = by_model.saturating_add(self.covered(model, guarantee, usage));
        }
        usage(kind).min(total).min(unnamed.saturating_add(by_model))
    }

    /// Whether a kind is within one that the task asks for without naming a model of it.
    fn may_get(&self, task: &[(usize, u64)], kind: usize) -> bool {
        let has = |kind: usize| task.iter().any(|it| it.0 == kind);
        self.with_parents(kind)
            .any(|class| has(class) && !self.models(class).any(has))
    }

    pub(super) fn gpu_of(&self, task: &[(usize, u64)]) -> Option<usize> {
        task.iter()
            .map(|it| it.0)
            .find(|it| self.leads.get(*it) == Some(&Lead::Gpu))
    }

    fn models(&self, class: usize) -> impl Iterator<Item = usize> {
        self.classes
            .iter()
            .filter(move |it| it.1 == class)
            .map(|it| it.0)
    }

    /// A kind and the device classes above it.
    pub(super) fn with_parents(&self, kind: usize) -> impl Iterator<Item = usize> {
        std::iter::successors(Some(kind), |kind| {
            Some(self.classes.iter().find(|it| it.0 == *kind)?.1)
        })
    }
}

/// A guarantee, or the `owned` part if a shortage leaves less than the role asks for.
fn effective(guarantee: u64, owned: u64, demand: u64) -> u64 {
    if owned < guarantee.min(demand) {
        owned
    } else {
        guarantee
    }
}

/// Each kind's precedence, by its index in the view.
pub(super) fn leads(view: &View) -> Vec<Lead> {
    (0..view.kind_count())
        .map(|kind| view.kind_name(kind).map_or(Lead::Model, Lead::of))
        .collect()
}
