//! Keeps a preemption plan within the limits and reserves of the device subclasses that the claim
//! accepts but does not name. A victim below a limited role makes room under that limit.

use mete_model::quota::Kind;
use mete_model::{ClassPath, DeviceShare, Resources};

use super::judge::Judge;
use super::trial::Trial;
use crate::quota::{Budget, subclass_of};

/// A limit on the claimant's path, or what the idle reserves of other roles leave.
#[derive(Debug)]
pub(super) struct SubclassBound {
    class: ClassPath,
    /// The level of the claimant's path whose victims count.
    level: usize,
    used: u64,
    max: u64,
}

impl Judge<'_> {
    pub(super) fn find_subclass_bounds(&self) -> Vec<SubclassBound> {
        let (planner, shape) = (self.planner, &self.claim.shape);
        let roles = &planner.cluster().roles;
        let mut bounds = Vec::new();
        let levels = self.path.iter().copied().enumerate();
        for (level, role) in levels.filter(|(_, role)| !planner.is_root(*role)) {
            bounds.extend(roles[role].limit.keys().filter_map(|kind| {
                let class = subclass_of(shape, kind)?.clone();
                let held = [
                    planner.used(role),
                    &roles[role].offered,
                    &roles[role].promised,
                ];
                let used = held.iter().map(|charge| charge.get(kind)).sum();
                let max = planner.limit(role, kind);
                Some(SubclassBound {
                    class,
                    level,
                    used,
                    max,
                })
            }));
        }
        let reserved = planner.guaranteed.iter().filter(|_| planner.has_reserves());
        bounds.extend(reserved.filter_map(|kind| {
            let class = subclass_of(shape, kind)?.clone();
            let used = Some(planner.reserved_by_others(
                (self.claim.role, *self.path.last()?),
                kind,
                false,
            ))
            .filter(|idle| *idle > 0)?;
            let (level, max) = (usize::MAX, planner.idle(kind));
            Some(SubclassBound {
                class,
                level,
                used,
                max,
            })
        }));
        bounds
    }

    /// The budget once these units have left.
    pub(super) fn budget<'u>(&self, victims: impl Iterator<Item = &'u usize> + Clone) -> Budget {
        let left = |bound: &SubclassBound| {
            let units = victims.clone().map(|unit| self.planner.unit(*unit));
            let units = units.filter(|unit| self.meets[unit.role] <= bound.level);
            let freed = units
                .map(|unit| Budget::amount(&unit.resources, &bound.class))
                .sum();
            (
                bound.class.clone(),
                bound.max.saturating_add(freed).saturating_sub(bound.used),
            )
        };
        Budget(self.subclass_bounds.iter().map(left).collect())
    }

    /// The budget on one agent, where the units whose devices are in `free` have left.
    pub(super) fn budget_on(&self, agent: usize, free: &Resources) -> Budget {
        let is_free = |held: &DeviceShare| {
            free.devices
                .iter()
                .any(|it| it.id == held.id && it.milli >= held.milli)
        };
        self.budget(self.planner.on_agent[agent].iter().filter(|unit| {
            let unit = self.planner.unit(**unit);
            !unit.leaving && unit.resources.devices.iter().all(is_free)
        }))
    }

    /// Whether the tasks on all agents together are within the budget.
    pub(super) fn is_within_budget(&self, trial: &Trial) -> bool {
        let mut budget = self.budget(trial.taken.iter());
        budget.0.is_empty()
            || trial.tasks.iter().all(|(&agent, &tasks)| {
                let free = trial.free(self, agent);
                self.carve_within(&mut budget, agent, (&self.claim.shape, &free), tasks)
                    .1
                    == tasks
            })
    }

    /// The subclasses in which these resources need the quota that the victims free.
    pub(super) fn exceeded_subclasses<'r>(
        &self,
        taken: impl Iterator<Item = &'r Resources> + Clone,
    ) -> Vec<Kind> {
        let exceeded = self
            .budget([].iter())
            .0
            .into_iter()
            .filter(|(class, left)| {
                taken
                    .clone()
                    .map(|it| Budget::amount(it, class))
                    .sum::<u64>()
                    > *left
            });
        exceeded.map(|(class, _)| Kind::Device(class)).collect()
    }
}
