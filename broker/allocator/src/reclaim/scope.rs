//! The guarantee that an owner invokes, and the tasks, agents and devices that it covers.
//!
//! The claim may preempt only outside that role, so a parent's guarantee protects its subtree
//! against outsiders but gives a child nothing against its siblings.

use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind};
use mete_model::{ClassPath, DeviceShare};

use super::judge::Judge;
use super::trial::Trial;
use crate::quota::ownership::{is_within, owned_tasks, unused};

/// The guarantee of one role on the claimant's path.
#[derive(Clone, Debug)]
pub(super) struct Scope {
    pub(super) level: usize,
    /// Tasks that its amounts cover, on agents without an owner.
    pub(super) tasks: u32,
    /// Set if a device class alone leads the claim.
    devices: Option<Devices>,
}

#[derive(Clone, Debug)]
struct Devices {
    lead: usize,
    /// The classes of which the guarantee covers more.
    open: Vec<ClassPath>,
    /// So many tasks are covered, whichever of those devices they get.
    certain: u32,
}

impl Judge<'_> {
    /// What counts against the guarantee of a level. The claimant may use its own reserves.
    fn usage(&self, level: usize, kind: usize) -> u64 {
        let (_, own) = self.reserves_below(level, kind);
        self.counted(self.path[level], kind).saturating_sub(own)
    }

    /// What is left of a level's guarantee of one kind.
    pub(super) fn unused(&self, level: usize, kind: usize) -> u64 {
        let role = self.path[level];
        let owned = self.owned(role, kind, |kind| self.usage(level, kind));
        self.guarantee(role)
            .get(&self.kinds[kind])
            .saturating_sub(owned)
    }

    /// The guarantees that could cover the claim's minimum, lowest first.
    pub(super) fn scopes(&self) -> Vec<Scope> {
        let levels = (0..self.path.len()).take(self.claim.levels.unwrap_or(usize::MAX));
        let covers = |it: &Scope| {
            it.tasks >= self.claim.min_tasks() || self.planner.hosts.contains(&self.path[it.level])
        };
        levels
            .map(|level| self.scope_at(level))
            .filter(covers)
            .collect()
    }

    fn scope_at(&self, level: usize) -> Scope {
        let (role, wants) = (self.path[level], &self.claim.shape.devices);
        let (guarantee, has_fractions) = (
            self.guarantee(role),
            wants.iter().any(|it| it.milli < WHOLE),
        );
        // A fraction may fit beside those that the role has.
        let usage = |kind: &Kind| {
            self.index(kind).map_or(0, |kind| {
                let beside = if has_fractions {
                    self.padding.at(role, kind)
                } else {
                    0
                };
                self.usage(level, kind).saturating_sub(beside)
            })
        };
        let devices = match *self.leads(role, &self.task).as_slice() {
            [lead] if matches!(self.kinds[lead], Kind::Device(_)) => {
                let (mut open, mut certain) =
                    (Vec::new(), if has_fractions { 0 } else { u32::MAX });
                for (model, _) in guarantee
                    .iter()
                    .filter(|it| is_within(it.0, &self.kinds[lead]))
                {
                    let left = unused(
                        guarantee,
                        &self.kinds[lead],
                        |it| is_within(model, it),
                        &usage,
                    );
                    if let (Kind::Device(class), 1..) = (model, left) {
                        open.push(class.clone());
                        certain = certain.min(self.tasks_in(lead, left));
                    }
                }
                Some(Devices {
                    lead,
                    open,
                    certain,
                })
            }
            _ => None,
        };
        Scope {
            level,
            tasks: owned_tasks(guarantee, &self.task, &usage),
            devices,
        }
    }

    /// The level outside of which victims are taken.
    pub(super) fn level(&self) -> usize {
        self.scope.as_ref().map_or(0, |scope| scope.level)
    }

    /// How many more tasks on an agent would be owned.
    pub(super) fn covered_on(&self, trial: &Trial, agent: usize) -> u32 {
        match (&self.scope, self.planner.owner(agent)) {
            (Some(scope), None) => scope.tasks.saturating_sub(trial.counted_tasks),
            (Some(scope), Some(owner)) if owner != self.path[scope.level] => 0,
            _ => u32::MAX,
        }
    }

    /// Whether a task with this device could be owned.
    pub(super) fn covers_device(&self, agent: usize, share: &DeviceShare) -> bool {
        let devices = self.scope.as_ref().and_then(|scope| scope.devices.as_ref());
        devices.is_none_or(|Devices { lead, open, .. }| {
            open.iter().any(|class| share.class.is_within(class))
                || self.planner.owner(agent).is_some()
                || !matches!(&self.kinds[*lead], Kind::Device(class) if share.class.is_within(class))
        })
    }

    /// Whether the guarantee covers the devices that the trial's tasks would get.
    pub(super) fn covers(&self, trial: &Trial) -> bool {
        let devices = self.scope.as_ref().and_then(|scope| scope.devices.as_ref());
        let Some(Devices { lead, .. }) = devices.filter(|it| trial.counted_tasks > it.certain)
        else {
            return true;
        };
        let (level, mut added) = (self.level(), Charge::default());
        let role = self.path[level];
        for (&agent, &tasks) in trial
            .tasks
            .iter()
            .filter(|it| self.planner.owner(*it.0).is_none())
        {
            let (mut taken, _) =
                self.carve(agent, (&self.claim.shape, &trial.free(self, agent)), tasks);
            for share in taken
                .devices
                .iter_mut()
                .filter(|it| self.rounds_up(role, *lead, it))
            {
                let sharers: Vec<_> = self.planner.sharers(agent, &share.id).collect();
                let (own, others): (Vec<_>, Vec<_>) = sharers
                    .into_iter()
                    .partition(|it| self.planner.is_below(it.role, role));
                if others.is_empty() && !own.is_empty() {
                    share.milli = 0;
                } else if others
                    .iter()
                    .all(|it| it.unit.is_some_and(|it| trial.taken.contains(&it)))
                {
                    share.milli = own
                        .iter()
                        .fold(WHOLE, |rest, it| rest.saturating_sub(it.share.milli));
                }
            }
            added.add(&Charge::of(&taken));
        }
        let more = |kind: usize| added.get(&self.kinds[kind]);
        let before = self.owned(role, *lead, |kind| self.usage(level, kind));
        let after = self.owned(role, *lead, |kind| {
            self.usage(level, kind).saturating_add(more(kind))
        });
        after.saturating_sub(before) >= more(*lead)
    }
}
