//! Marks each task as owned or borrowed, by naming the role that covers it.
//!
//! A task keeps its mark, so work that started within a guarantee is not put at risk by what
//! colleagues start later. Room in a guarantee passes to the borrowed task with the most work done.
//! A task that fits only in part is borrowed as a whole, unless nothing can end it or `strict_owner` is set.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::RolePath;
use mete_model::quota::{Band, Charge};

use super::cluster::{Cluster, Fate, Origin, Task, Tenure};
use super::input::{Progress, Rule, RunKey};
use super::ledger::ROOT;
use crate::quota::ownership::{is_gpu, leading_kinds};

/// Tasks that have one mark: a single task, a group, the minimum of a gang, or the fractions that
/// count as one device.
#[derive(Debug)]
struct Unit {
    tasks: Vec<usize>,
    role: usize,
    band: Band,
    /// The charge and weight of the members that count against guaranteed amounts.
    charge: Charge,
    weight: Charge,
    /// The role that covered it in the last plan.
    previous: usize,
    /// Nothing can end it, so it takes the guarantee first and keeps it.
    is_fixed: bool,
    is_noticed: bool,
    /// Its ticket can no longer spare it, so a new mark would not make it safe.
    is_doomed: bool,
    /// For a further member of an elastic gang: a task of its minimum.
    minimum: Option<usize>,
    cover: usize,
}

impl Cluster<'_> {
    /// Marks the running tasks.
    pub(super) fn mark_running(&mut self) {
        for (owners, mut units) in self.running_units() {
            for role in owners {
                self.renew_marks(role, &mut units);
                self.pass_on(role, &mut units);
            }
        }
        self.is_marking = false;
    }

    /// Drops this round's placements that would be owned in another place, so that their claims look for
    /// one. [`Self::restore_placements`] takes back those that find none.
    pub(super) fn drop_misplaced(&mut self) -> Vec<Vec<usize>> {
        let is_borrowed = |it: &usize| {
            let task = &self.tasks[*it];
            matches!(task.origin, Origin::Placement(_)) && task.stays() && task.cover == ROOT
        };
        let (mut misplaced, all) = (Vec::new(), 0..self.tasks.len());
        for index in Vec::from_iter(all.filter(is_borrowed)) {
            let (task, unit) = (&self.tasks[index], self.ending_with(index));
            let members = unit.iter().map(|it| &self.tasks[*it]);
            let is_in_way = |role: usize| {
                self.ledger.roles[role].tasks_left(&task.charge) as usize >= unit.len()
                    && !self.leaves_headroom(role, members.clone())
            };
            if task.stays() && self.ledger.path(task.role).any(is_in_way) {
                unit.iter()
                    .for_each(|it| self.set_fate(*it, Fate::Dropped(None)));
                misplaced.push(unit);
            }
        }
        misplaced
    }

    pub(super) fn restore_placements(&mut self, misplaced: Vec<Vec<usize>>) {
        for unit in misplaced {
            let is_back = !self.has_booked_minimum(unit[0])
                && self.attempt(|cluster| cluster.revive(&unit) && cluster.has_room_beside(&unit));
            self.is_steering |= !is_back;
        }
    }

    /// Whether a placement belongs to a gang's minimum that has found slots elsewhere. It would start
    /// before those, and so leave the whole gang borrowed.
    fn has_booked_minimum(&self, index: usize) -> bool {
        let task = &self.tasks[index];
        let claim = task.claim.filter(|_| task.gang.is_some());
        claim.is_some_and(|key| {
            self.starting(key)
                .any(|it| self.tasks[it].booking().is_some())
        })
    }

    /// Gives tasks that have not started the marks that they would get, in their order. A slot that has
    /// a mark is not judged again by what was booked after it.
    pub(super) fn mark_unstarted(&mut self, tasks: Vec<usize>) {
        let before = BTreeMap::from_iter(tasks.iter().map(|it| (*it, self.tasks[*it].cover)));
        tasks.iter().for_each(|it| self.set_cover(*it, ROOT));
        for mut unit in self.units(tasks) {
            // An ancestor has a lower row, so this is the weakest mark.
            unit.previous = unit.tasks.iter().map(|it| before[it]).min().unwrap_or(ROOT);
            let path: Vec<usize> = self.ledger.path(unit.role).collect();
            if let Some(role) = path
                .into_iter()
                .find(|it| self.takes(*it, &unit) || self.outranks(*it, &unit))
            {
                self.cover(&mut unit, role);
            }
        }
    }

    /// Whether a unit will take what is left of a guarantee, and the rest from its role's lower bands.
    /// Those could otherwise reclaim for that room, and start as borrowers.
    fn outranks(&self, role: usize, unit: &Unit) -> bool {
        let owner = &self.ledger.roles[role];
        unit.band > Band::Spill
            && owner.fits_in_part(&unit.charge)
            && self.is_eligible(role, unit)
            && {
                let mut weight = unit.weight.clone();
                let lower = self.tasks.iter().filter(|it| {
                    it.stays() && (it.role, it.cover) == (unit.role, role) && it.band < unit.band
                });
                lower.for_each(|it| weight.subtract(it.weight()));
                owner.fits(&unit.charge, &weight)
            }
    }

    /// Marks the last slots of a booking, if they depend on more than what is left of a guarantee.
    pub(super) fn mark_slots(&mut self, booking: usize, count: usize) {
        let by = &self.bookings[booking];
        if by.gang.is_some() {
            self.mark_unstarted(self.slots(booking).collect());
        } else if by.rule == Rule::Band {
            let mut slots = Vec::from_iter(self.slots(booking));
            self.mark_unstarted(slots.split_off(slots.len().saturating_sub(count)));
        }
    }

    /// The running tasks whose mark differs from the stored one.
    pub(super) fn changed_marks(&self) -> Vec<(RunKey, Option<RolePath>)> {
        let changed = self
            .tasks
            .iter()
            .filter(|it| it.stays())
            .filter_map(|task| {
                let (running, mark) = (task.running()?, self.ledger.roles[task.cover].path);
                let key = || (running.key.0, running.key.1.clone());
                (mark != running.mark).then(|| (key(), mark.cloned()))
            });
        changed.collect()
    }

    /// For each top-level role that has work: the roles with a guarantee in it, and its running units.
    /// Children go first, since a parent covers only what they leave of its guarantee.
    fn running_units(&mut self) -> Vec<(Vec<usize>, Vec<Unit>)> {
        let ledger = &self.ledger;
        let top = |row: usize| ledger.branch(row, ROOT).last().unwrap_or(ROOT);
        let mut trees = vec![(Vec::new(), Vec::new()); ledger.roles.len()];
        for (row, role) in ledger.roles.iter().enumerate().rev() {
            trees[top(row)]
                .0
                .extend((!role.guarantee.is_zero()).then_some(row));
        }
        for (index, task) in self.tasks.iter().enumerate().filter(|it| it.1.stays()) {
            // A task that needs nothing is owned, but not one that has lent all that it needs.
            let has_lent_all =
                task.charge.is_zero() && task.running().is_some_and(|it| it.is_suspended);
            if has_lent_all && task.tenure == Tenure::Counted {
                continue;
            }
            let top = top(task.role);
            let (owners, tasks) = &mut trees[top];
            if !owners.is_empty() || ledger.roles[top].has_nodes || task.charge.is_zero() {
                tasks.extend(task.running().map(|it| (it.sequence, index)));
            }
        }
        // A role that owns all GPUs need leave no headroom. It goes last, with its ancestors, or its new
        // tasks would take the marks that were planned for others.
        let exempt = (0..ledger.roles.len()).rfind(|it| !self.others_own_gpus(*it));
        let goes_last = |role: &usize| exempt.is_some_and(|it| ledger.is_within(it, *role));
        trees.retain(|(_, tasks)| !tasks.is_empty());
        trees.iter_mut().for_each(|it| it.0.sort_by_key(goes_last));
        trees.sort_by_key(|it| it.0.iter().any(goes_last));
        let trees = trees.into_iter().map(|(owners, mut tasks)| {
            // A gang's first members are its minimum.
            tasks.sort_unstable();
            let units = self.units(tasks.into_iter().map(|it| it.1).collect());
            (owners, self.in_order(units))
        });
        trees.collect()
    }

    /// The order in which units get a guarantee.
    fn in_order(&self, mut units: Vec<Unit>) -> Vec<Unit> {
        units.sort_by_cached_key(|unit| {
            let members = || unit.tasks.iter().map(|it| &self.tasks[*it]);
            let work = members()
                .map(|it| self.work_done(it))
                .fold(0, u128::saturating_add);
            // A mark would cancel a notice, and the owner would have to start over.
            let is_noticed = members()
                .filter_map(Task::running)
                .any(|it| it.notice.is_some());
            (
                Reverse((unit.is_fixed, unit.band)),
                is_noticed,
                Reverse(work),
            )
        });
        units
    }

    fn work_done(&self, task: &Task<'_>) -> u128 {
        let age = task.running().map_or(0, |it| it.age.0);
        task.size.saturating_mul(age.into())
    }

    /// Groups tasks into the units that need a guaranteed amount, and marks those that need none.
    fn units(&mut self, tasks: Vec<usize>) -> Vec<Unit> {
        let mut groups: Vec<Vec<usize>> = Vec::new();
        let mut of_gang = BTreeMap::new();
        let mut of_device = BTreeMap::new();
        for index in tasks {
            let task = &self.tasks[index];
            let Some(gang) = task.gang else {
                let first = task.shared_device().map(|device| {
                    let key = (task.node, device, task.role, task.band);
                    *of_device.entry(key).or_insert(groups.len())
                });
                match first.and_then(|it| groups.get_mut(it)) {
                    Some(group) => group.push(index),
                    None => groups.push(vec![index]),
                }
                continue;
            };
            let first = *of_gang.entry(gang).or_insert(groups.len());
            match groups.get_mut(first) {
                Some(group) if group.len() < self.gangs[gang].min => group.push(index),
                Some(_) | None => groups.push(vec![index]),
            }
        }
        of_gang.values_mut().for_each(|it| *it = groups[*it][0]);
        let mut units = Vec::new();
        for tasks in groups {
            // One member on another role's node makes the whole unit borrowed.
            if tasks
                .iter()
                .any(|it| self.tasks[*it].tenure == Tenure::Guest)
            {
                continue;
            }
            let mut unit = self.unit(tasks);
            let first = self.tasks[unit.tasks[0]].gang.map(|it| of_gang[&it]);
            unit.minimum = first.filter(|it| *it != unit.tasks[0]);
            if unit.charge.is_zero() {
                let role = unit.role;
                self.cover(&mut unit, role);
            } else {
                units.push(unit);
            }
        }
        units
    }

    fn unit(&self, tasks: Vec<usize>) -> Unit {
        let first = &self.tasks[tasks[0]];
        let mut unit = Unit {
            role: first.role,
            band: first.band,
            charge: Charge::default(),
            weight: Charge::default(),
            previous: ROOT,
            is_fixed: false,
            is_noticed: false,
            is_doomed: false,
            minimum: None,
            cover: ROOT,
            tasks,
        };
        unit.is_doomed = unit.tasks.iter().any(|it| self.doomed.contains(it));
        let members = unit.tasks.iter().map(|it| &self.tasks[*it]);
        for task in members.filter(|it| it.tenure == Tenure::Counted) {
            unit.charge.add(&task.charge);
            unit.weight.add(task.weight());
            unit.cover = task.cover;
            if let Some(running) = task.running() {
                unit.is_fixed |= running.no_reclaim || running.is_fixed;
                unit.is_noticed |= running.notice.is_some();
                let previous = running.mark.and_then(|it| self.ledger.row(it));
                unit.previous = previous.unwrap_or(unit.previous);
            }
        }
        unit
    }

    fn cover(&mut self, unit: &mut Unit, role: usize) {
        unit.cover = role;
        for &index in &unit.tasks {
            let cover = match self.tasks[index].tenure {
                Tenure::Counted => role,
                Tenure::Resident(owner) if role != ROOT => owner,
                Tenure::Resident(_) | Tenure::Guest => ROOT,
            };
            self.set_cover(index, cover);
        }
    }

    /// The idle reserves of a role's descendants are a part of its guarantee too. A new mark also leaves
    /// those that borrowed tasks fill, or it would be lost when they end.
    fn fits(&self, role: usize, unit: &Unit) -> bool {
        let mut weight = Cow::Borrowed(&unit.weight);
        for (kind, _) in unit.charge.iter() {
            let mut idle = self.ledger.idle_reserves(role, kind);
            if unit.previous != role {
                idle = idle.max(self.ledger.reserved_beside(unit.role, role, kind));
            }
            if idle > 0 {
                weight
                    .to_mut()
                    .add(&Charge::from_iter([(kind.clone(), idle)]));
            }
        }
        // A new mark would cancel a notice, and be lost again when a descendant's ticket starts.
        if unit.is_noticed && unit.previous != role {
            weight.to_mut().add(&self.arriving_below(role));
        }
        self.ledger.roles[role].fits(&unit.charge, &weight) && self.is_eligible(role, unit)
    }

    /// The slots of the descendants' tickets whose victims have been signalled, unless those are booked.
    fn arriving_below(&self, role: usize) -> Charge {
        let mut arriving = Charge::default();
        for ticket in self
            .work
            .tickets
            .iter()
            .filter(|_| self.bookings.is_empty())
        {
            let claim = ticket
                .claim
                .as_ref()
                .and_then(|it| self.view.claim(it.0, &it.1));
            let row = claim.and_then(|it| self.ledger.row(&it.role));
            if (ticket.rule, ticket.progress) == (Rule::Guarantee, Progress::Committed)
                && row.is_some_and(|it| self.ledger.is_above(role, it))
            {
                (ticket.slots.iter()).for_each(|it| arriving.add(&Charge::of(&it.1)));
            }
        }
        arriving
    }

    /// A member ends with its gang's minimum, so it is no safer than that. With a better mark it would
    /// only shield the gang from its lenders.
    fn has_minimum(&self, role: usize, unit: &Unit) -> bool {
        unit.minimum.map(|it| &self.tasks[it]).is_none_or(|it| {
            it.cover != ROOT
                && (it.tenure != Tenure::Counted || self.ledger.is_within(it.cover, role))
        })
    }

    /// Whether `strict_owner` is set on the way from a task's role up to `top`.
    pub(super) fn is_strict(&self, role: usize, top: usize) -> bool {
        let path = self
            .ledger
            .path(role)
            .take_while(|it| self.ledger.is_within(*it, top));
        let mut quotas = path.filter_map(|it| self.ledger.roles[it].quota(self.view));
        quotas.any(|it| it.strict_owner)
    }

    /// Whether a role would cover a unit: it fits, or fits in part and must never be lost to a loan.
    fn takes(&self, role: usize, unit: &Unit) -> bool {
        self.fits(role, unit)
            || (unit.is_fixed || self.is_strict(unit.role, role))
                && self.ledger.roles[role].fits_in_part(&unit.charge)
                && self.is_eligible(role, unit)
    }

    /// Whether anything but the amount keeps a role from covering a unit. Its place counts only when it
    /// gets the mark.
    fn is_eligible(&self, role: usize, unit: &Unit) -> bool {
        let members = unit.tasks.iter().map(|it| &self.tasks[*it]);
        self.has_minimum(role, unit)
            && (unit.previous == role
                || unit.is_fixed
                || !unit.is_doomed && self.leaves_headroom(role, members))
    }

    /// Whether a role could give a unit a better mark than it has.
    fn is_in_reach(&self, role: usize, unit: &Unit) -> bool {
        self.ledger.is_above(unit.cover, role) && self.ledger.is_within(unit.role, role)
    }

    /// Marks again what a role has covered so far, as far as its guarantee still allows.
    fn renew_marks(&mut self, role: usize, units: &mut [Unit]) {
        let held = units.iter_mut();
        let mut held: Vec<&mut Unit> = held
            .filter(|it| it.previous == role && self.is_in_reach(role, it))
            .collect();
        // A task that is owned by its GPUs also counts against the guaranteed CPUs. In this order
        // it takes no mark away from a task that has nothing else to be owned by.
        let guarantee = &self.ledger.roles[role].guarantee;
        let has_gpu = |unit: &Unit| unit.charge.iter().any(|(kind, _)| is_gpu(kind));
        held.sort_by_cached_key(|unit| {
            // If a strict owner's marks exceed its guarantee, it is the largest task that fits in part.
            let leads = leading_kinds(guarantee, &unit.charge);
            let amounts = || Vec::from_iter(leads.iter().map(|it| unit.weight.get(it)));
            let size = self.is_strict(unit.role, role).then(amounts);
            (has_gpu(unit), leads.len(), size)
        });
        let path = self.ledger.roles[role].path;
        let keeps_all = path.is_some_and(|it| self.work.keep_marks.contains(it));
        for alike in held.chunk_by_mut(|one, other| has_gpu(one) == has_gpu(other)) {
            for test in [Self::fits, Self::takes] {
                for unit in alike.iter_mut().filter(|it| it.cover != role) {
                    if test(self, role, unit) || keeps_all && unit.role == role {
                        self.cover(unit, role);
                    }
                }
            }
        }
    }

    /// Gives what is left of a role's guarantee to borrowed units, and its lower bands' marks to higher ones.
    fn pass_on(&mut self, role: usize, units: &mut [Unit]) {
        let mut failed = BTreeSet::new();
        for at in 0..units.len() {
            if !self.is_in_reach(role, &units[at]) {
                continue;
            }
            let (unit, later) = units[at..]
                .split_first_mut()
                .expect("the index is in range");
            if self.fits(role, unit) {
                self.cover(unit, role);
            } else if later.last().is_some_and(|last| last.band < unit.band) {
                // Equal tasks would each try all marks again.
                let amounts = unit.weight.iter().map(|it| it.1).collect::<Vec<_>>();
                let key = (unit.role, unit.band, amounts);
                if !failed.contains(&key) && !self.take_marks(role, unit, later) {
                    failed.insert(key);
                }
            }
        }
        for unit in units {
            if self.is_in_reach(role, unit) && self.takes(role, unit) {
                self.cover(unit, role);
            }
        }
    }

    /// Covers a unit with the marks of its own role's lower bands, those with the least work first.
    /// The `later` units get their turn afterwards, so a mark that was not needed returns.
    fn take_marks(&mut self, role: usize, unit: &mut Unit, later: &mut [Unit]) -> bool {
        let mut lower: Vec<&mut Unit> = later.iter_mut().rev().collect();
        lower.retain(|it| {
            it.cover == role && it.role == unit.role && it.band < unit.band && !it.is_fixed
        });
        for count in 1..=lower.len() {
            if let Some(loser) = lower[..count].last_mut() {
                self.cover(loser, ROOT);
            }
            if self.fits(role, unit) {
                self.cover(unit, role);
                return true;
            }
        }
        lower.into_iter().for_each(|it| self.cover(it, role));
        false
    }
}
