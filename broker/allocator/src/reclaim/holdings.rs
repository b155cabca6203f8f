//! What counts against each role's guarantee, before and after a trial.
//!
//! Units on owned or unreachable agents do not count. Idle reserves below a role do. Against an
//! owner, a device counts whole for a role whose fractions alone occupy it.

use std::collections::BTreeSet;

use mete_model::DeviceShare;
use mete_model::device::WHOLE;
use mete_model::quota::{Charge, Kind};

use super::judge::{Grid, Judge, Reserved};
use super::planner::{Sharer, Tenure};
use super::schedule::Booking;
use super::trial::Trial;
use crate::quota::ownership::{leading_kinds, owned};

/// How firmly a unit is held against the claimant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Ownership {
    Borrowed,
    /// Within the guarantee of a role that contains the claimant too.
    Common,
    Owned,
}

impl Judge<'_> {
    pub(super) fn guarantee(&self, role: usize) -> &Charge {
        &self.planner.cluster().roles[role].guarantee
    }

    pub(super) fn index(&self, kind: &Kind) -> Option<usize> {
        self.kinds.iter().position(|it| it == kind)
    }

    /// The kinds by which a role's guarantee can own a task.
    pub(super) fn leads(&self, role: usize, task: &Charge) -> std::vec::IntoIter<usize> {
        let indexes: Vec<usize> = leading_kinds(self.guarantee(role), task)
            .into_iter()
            .filter_map(|kind| self.index(kind))
            .collect();
        indexes.into_iter()
    }

    /// The part of some usage, given by the index of the kind, that a role's guarantee covers.
    pub(super) fn owned(&self, role: usize, kind: usize, usage: impl Fn(usize) -> u64) -> u64 {
        let usage = |kind: &Kind| self.index(kind).map_or(0, &usage);
        owned(self.guarantee(role), &self.kinds[kind], &usage)
    }

    /// What counts against a role's guarantee before any trial.
    pub(super) fn counted(&self, role: usize, kind: usize) -> u64 {
        let exact = self
            .committed(role, kind)
            .saturating_sub(self.uncounted.at(role, kind));
        exact.saturating_add(self.padding.at(role, kind))
    }

    pub(super) fn borrows(&self, role: usize, kind: usize) -> bool {
        self.counted(role, kind) > self.owned(role, kind, |kind| self.counted(role, kind))
    }

    /// How much of its guarantee a role loses with the trial's victims.
    pub(super) fn loss(
        &self,
        (trial, reserved): (&Trial, &Reserved),
        role: usize,
        kind: usize,
    ) -> u64 {
        let after = |kind: usize| {
            let refilled = reserved.get(&(role, kind)).copied().unwrap_or(0);
            let refilled = refilled.saturating_sub(self.reserved.at(role, kind));
            let all = self.counted(role, kind).saturating_add(refilled);
            all.saturating_sub(trial.released(role, kind))
        };
        let before = self.owned(role, kind, |kind| self.counted(role, kind));
        before.saturating_sub(self.owned(role, kind, after))
    }

    /// How a unit is held once the trial's tasks run and its other victims have ended.
    pub(super) fn ownership(&self, trial: &Trial, unit: usize) -> Ownership {
        let is_taken = trial.taken.contains(&unit);
        let owns = |role: &usize| {
            let tasks = if self.is_on_path(*role) {
                trial.counted_tasks
            } else {
                0
            };
            let usage = |kind: usize, is_running: bool| {
                let own = self.releases(&trial.taken, unit, *role, kind);
                let all = self
                    .counted(*role, kind)
                    .saturating_add(self.want(kind, tasks));
                all.saturating_add(if is_taken { own } else { 0 })
                    .saturating_sub(trial.released(*role, kind))
                    .saturating_sub(if is_running { 0 } else { own })
            };
            self.leads(*role, self.planner.charge(unit)).any(|lead| {
                self.owned(*role, lead, |it| usage(it, true))
                    > self.owned(*role, lead, |it| usage(it, false))
            })
        };
        let owner = match self.planner.tenure(unit) {
            Tenure::Counted => self.planner.up(self.planner.unit(unit).role).find(owns),
            Tenure::Resident(owner) => Some(owner),
            Tenure::Guest => None,
        };
        match owner {
            None => Ownership::Borrowed,
            Some(role) if self.is_on_path(role) => Ownership::Common,
            Some(_) => Ownership::Owned,
        }
    }

    /// Whether a share counts as a whole device if the role is alone there. A guarantee that is
    /// itself a fraction could never cover that.
    pub(super) fn rounds_up(&self, role: usize, kind: usize, share: &DeviceShare) -> bool {
        let kind = &self.kinds[kind];
        share.milli < WHOLE
            && matches!(kind, Kind::Device(class) if share.class.is_within(class))
            && self.guarantee(role).get(kind).is_multiple_of(WHOLE.into())
    }

    /// By how much a role's counted usage falls if a unit ends after those in `taken`.
    pub(super) fn releases(
        &self,
        taken: &BTreeSet<usize>,
        index: usize,
        role: usize,
        kind: usize,
    ) -> u64 {
        if self.planner.tenure(index) != Tenure::Counted {
            return 0;
        }
        let (unit, mut amount) = (self.planner.unit(index), self.amount(index, kind));
        for share in unit
            .resources
            .devices
            .iter()
            .filter(|_| self.scope.is_some())
        {
            let sharers = || self.planner.sharers(unit.agent, &share.id);
            if self.rounds_up(role, kind, share)
                && sharers().all(|it| self.planner.is_below(it.role, role))
            {
                let is_gone =
                    |it: &Sharer| it.unit.is_some_and(|it| it == index || taken.contains(&it));
                let device = if sharers().all(is_gone) { WHOLE } else { 0 };
                amount = amount
                    .saturating_add(device.into())
                    .saturating_sub(share.milli.into());
            }
        }
        amount
    }

    /// Counts what other roles give up and are promised again, as when a higher band replaces a lower.
    /// What a role ends for its own `open` tickets counts in every kind.
    pub(super) fn count_replacements(&mut self, open: &[Booking]) {
        let (planner, roles) = (self.planner, &self.planner.cluster().roles);
        let (mut replaced, mut seen) = (vec![Charge::default(); roles.len()], BTreeSet::new());
        for booking in open.iter().filter(|it| !it.slots.is_empty()) {
            for &unit in booking
                .victims
                .iter()
                .filter(|it| planner.tenure(**it) == Tenure::Counted && seen.insert(**it))
            {
                for role in planner
                    .up(planner.unit(unit).role)
                    .filter(|it| planner.is_below(booking.role, *it))
                {
                    replaced[role].add(planner.charge(unit));
                }
            }
        }
        self.padding = Grid::new(roles.len(), &self.kinds, |role, kind| {
            let padding = self.index(kind).map_or(0, |it| self.padding.at(role, it));
            if self.is_on_path(role) {
                return padding;
            }
            let leaving = roles[role]
                .used
                .get(kind)
                .saturating_sub(planner.used(role).get(kind));
            padding.saturating_add(
                leaving
                    .min(roles[role].promised.get(kind))
                    .max(replaced[role].get(kind)),
            )
        });
    }

    /// By role and kind: the idle parts of the devices that the role alone occupies.
    pub(super) fn find_padding(&self) -> Grid {
        let planner = self.planner;
        if planner.fractions.is_empty() {
            return Grid::default();
        }
        let mut padding = Grid::new(planner.cluster().roles.len(), &self.kinds, |_, _| 0);
        for (agent, device) in planner.fractions.keys() {
            let sharers: Vec<&Sharer> = planner.sharers(*agent, device).collect();
            let Some(first) = sharers.first() else {
                continue;
            };
            let idle = sharers
                .iter()
                .fold(WHOLE, |idle, it| idle.saturating_sub(it.share.milli));
            let is_alone = |role: &usize| sharers.iter().all(|it| planner.is_below(it.role, *role));
            for role in planner.up(first.role).filter(is_alone) {
                for kind in
                    (0..self.kinds.len()).filter(|it| self.rounds_up(role, *it, &first.share))
                {
                    padding.add(role, kind, idle.into());
                }
            }
        }
        padding
    }
}
