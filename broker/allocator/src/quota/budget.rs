//! Keeps a task that accepts several device subclasses within the quota of each.
//!
//! A request for any `gpu` is charged to `gpu/a100` only once it has its devices, so the bounds of
//! subclasses are applied while the devices are picked.

use std::borrow::Cow;

use mete_model::quota::Kind;
use mete_model::{ClassPath, Resources, Shape, Topology, fit_on};

use super::guarantees::Reach;
use super::role_table::{RoleTable, RoleTask};
use crate::round::Pass;
use crate::view::View;

/// The thousandths of devices that a role may still take, by subclass. Every entry must hold. A
/// top-level class stands for its devices without a model.
#[derive(Clone, Debug, Default)]
pub(crate) struct Budget(pub(crate) Vec<(ClassPath, u64)>);

/// The class of a kind, if it is narrower than one that the shape asks for.
pub(crate) fn subclass_of<'a>(shape: &Shape, kind: &'a Kind) -> Option<&'a ClassPath> {
    let Kind::Device(class) = kind else {
        return None;
    };
    let mut wants = shape.devices.iter();
    wants
        .any(|want| *class != want.class && class.is_within(&want.class))
        .then_some(class)
}

impl RoleTable {
    /// A role's budget for a shape; `None` if it may take all that is free. With `reach`, it gets only
    /// the models that those guarantees cover.
    pub(crate) fn budget(
        &self,
        view: &View,
        ((role, task), shape): (RoleTask<'_>, &Shape),
        reach: Option<Reach>,
        unreserved: impl Fn(usize) -> u64,
    ) -> Option<Budget> {
        shape.devices.first()?;
        let bounds = view.numbered_kinds().filter_map(|(kind, number)| {
            let class = subclass_of(shape, kind)?;
            let below_limits = self.allowance(role, &[(number, 1)], Pass::Spill).tasks;
            let left = unreserved(number).min(below_limits.into());
            (left < view.free.get(number)).then(|| (class.clone(), left))
        });
        let owned = reach
            .into_iter()
            .flat_map(|it| self.owned_models(role, task, it));
        let owned = owned.filter_map(|(kind, left)| {
            let Kind::Device(class) = view.kind_name(kind)? else {
                return None;
            };
            Some((class.clone(), left))
        });
        Some(Budget(bounds.chain(owned).collect())).filter(|budget| !budget.0.is_empty())
    }
}

fn is_charged_to(device: &ClassPath, entry: &ClassPath) -> bool {
    device == entry || device.is_within(entry) && entry.as_str().contains('/')
}

impl Budget {
    /// The thousandths of a class in some resources.
    pub(crate) fn amount(resources: &Resources, class: &ClassPath) -> u64 {
        let shares = resources
            .devices
            .iter()
            .filter(|it| is_charged_to(&it.class, class));
        shares.map(|share| u64::from(share.milli)).sum()
    }

    /// The free resources without the devices that exceed the budget.
    pub(crate) fn trim<'r>(
        &self,
        shape: &Shape,
        mut free: Cow<'r, Resources>,
    ) -> Cow<'r, Resources> {
        for (class, left) in &self.0 {
            let wants = shape
                .devices
                .iter()
                .filter(|want| class.is_within(&want.class));
            let each = wants.map(|want| want.milli).min().unwrap_or(0);
            let mut shares = left.checked_div(each.into()).unwrap_or(0);
            free.to_mut().devices.retain(|device| {
                if !is_charged_to(&device.class, class) || device.milli < each {
                    return true;
                }
                let is_within_budget = shares > 0;
                shares = shares.saturating_sub(1);
                is_within_budget
            });
        }
        free
    }

    /// Like [`fit_on`], and charges the task to the budget.
    pub(crate) fn fit(
        &mut self,
        shape: &Shape,
        free: &Resources,
        topology: Option<&Topology>,
    ) -> Option<Resources> {
        let is_covered = |task: &Resources| {
            self.0
                .iter()
                .all(|(class, left)| Self::amount(task, class) <= *left)
        };
        let mut task = fit_on(shape, free, topology).ok()?;
        if !is_covered(&task) {
            let trimmed = self.trim(shape, Cow::Borrowed(free));
            task = fit_on(shape, &trimmed, topology).ok().filter(is_covered)?;
        }
        for (class, left) in &mut self.0 {
            *left = left.saturating_sub(Self::amount(&task, class));
        }
        Some(task)
    }

    /// Like [`mete_model::fit::carve_on`], and charges the tasks to the budget.
    pub(crate) fn carve(
        &mut self,
        shape: &Shape,
        (free, topology): (&Resources, Option<&Topology>),
        max_tasks: u32,
    ) -> (Resources, u32) {
        if self.0.is_empty() {
            return mete_model::fit::carve_on(shape, free, topology, max_tasks);
        }
        carve_with(free, max_tasks, |left| self.fit(shape, left, topology))
    }
}

/// Takes up to `max_tasks` tasks that `fit` picks one by one. Returns their sum and number.
pub(super) fn carve_with(
    free: &Resources,
    max_tasks: u32,
    mut fit: impl FnMut(&Resources) -> Option<Resources>,
) -> (Resources, u32) {
    let (mut left, mut sum, mut count) = (free.clone(), Resources::default(), 0_u32);
    while count < max_tasks
        && let Some(task) = fit(&left)
        && left.subtract(&task).is_ok()
    {
        sum.add(&task);
        count = count.saturating_add(1);
    }
    (sum, count)
}
