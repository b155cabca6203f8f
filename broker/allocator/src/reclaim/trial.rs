//! A tentative plan: the tasks placed and victims taken so far, with undo for backtracking.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::Resources;
use mete_model::quota::Cause;

use super::entitlement::Contest;
use super::judge::Judge;
use super::planner::Tenure;
use crate::quota::ownership::is_gpu;

/// What is taken and placed so far; every change can be taken back. Holds only what was touched.
#[derive(Clone, Debug)]
pub(super) struct Trial {
    pub(super) contest: Contest,
    /// Victims' roles may lose no more guarantee than the claim gains. Cleared only to diagnose a
    /// failure.
    pub(super) is_net: bool,
    /// By kind: a gain that later tasks are expected to bring.
    pub(super) expected_gain: Vec<u64>,
    /// The claimant's ancestors may not grow beyond what the rule gives them.
    pub(super) bounds_ancestors: bool,
    /// Tasks that have a place without anybody leaving.
    pub(super) without_victims: u32,
    /// Tasks placed, all and by agent.
    pub(super) placed: u32,
    pub(super) tasks: BTreeMap<usize, u32>,
    /// Those on agents without an owner.
    pub(super) counted_tasks: u32,
    /// By domain of the claim's spread constraint.
    in_domain: BTreeMap<usize, u32>,
    /// By role, with all above it, what it loses in each kind.
    pub(super) removed: BTreeMap<usize, Vec<u64>>,
    /// The same as it counts against guarantees, for roles that have one.
    released: BTreeMap<(usize, usize), u64>,
    /// Victims; what only leaves together is one pick.
    pub(super) picks: Vec<Vec<usize>>,
    pub(super) taken: BTreeSet<usize>,
    /// By agent that loses units, all that tasks may use there.
    free: BTreeMap<usize, Resources>,
    /// How many victims there are of each role that hold the same kinds, and a sample.
    classes: BTreeMap<(usize, Vec<bool>), (u32, usize)>,
    /// By gang, units taken.
    gone: BTreeMap<usize, u32>,
}

impl Trial {
    pub(super) fn new(judge: &Judge<'_>, rule: Cause) -> Self {
        Self {
            contest: Contest {
                rule,
                takes_owned: false,
                short: vec![false; judge.shape.len()],
                owns: Vec::new(),
            },
            expected_gain: vec![0; judge.kinds.len()],
            counted_tasks: 0,
            released: BTreeMap::new(),
            is_net: true,
            bounds_ancestors: true,
            in_domain: BTreeMap::new(),
            classes: BTreeMap::new(),
            without_victims: 0,
            placed: 0,
            tasks: BTreeMap::new(),
            removed: BTreeMap::new(),
            picks: Vec::new(),
            taken: BTreeSet::new(),
            free: BTreeMap::new(),
            gone: BTreeMap::new(),
        }
    }

    pub(super) fn tasks_on(&self, agent: usize) -> u32 {
        self.tasks.get(&agent).copied().unwrap_or(0)
    }

    /// How many more tasks the claim's guarantee and spread constraint allow on an agent.
    pub(super) fn allowed_on(&self, judge: &Judge<'_>, agent: usize) -> u32 {
        let covered = judge.covered_on(self, agent);
        let Some(spread) = &judge.claim.spread else {
            return covered;
        };
        judge.claim.domain_of(agent).map_or(0, |domain| {
            let there = self.in_domain.get(&domain).copied().unwrap_or(0);
            let room = spread.room.get(domain).copied().unwrap_or(0);
            room.saturating_sub(there).min(covered)
        })
    }

    /// One unit for each role and set of kinds among the victims that count against guarantees.
    pub(super) fn samples(&self) -> impl Iterator<Item = usize> {
        self.classes
            .values()
            .filter(|(count, _)| *count > 0)
            .map(|(_, sample)| *sample)
    }

    pub(super) fn released(&self, role: usize, kind: usize) -> u64 {
        self.released.get(&(role, kind)).copied().unwrap_or(0)
    }

    /// Records what a unit that is taken or put back means for the guarantees above it.
    fn release(&mut self, judge: &Judge<'_>, unit: usize, is_taken: bool) {
        let (planner, role) = (judge.planner, judge.planner.unit(unit).role);
        let mut owners = planner
            .up(role)
            .filter(|it| !judge.guarantee(*it).is_zero())
            .peekable();
        if planner.tenure(unit) != Tenure::Counted || owners.peek().is_none() {
            return;
        }
        let holds = (0..judge.kinds.len()).map(|kind| judge.amount(unit, kind) > 0);
        let has_gpu = planner.charge(unit).iter().any(|(kind, _)| is_gpu(kind));
        let (count, _) = self
            .classes
            .entry((role, holds.chain([has_gpu]).collect()))
            .or_insert((0, unit));
        *count = count.saturating_add_signed(if is_taken { 1 } else { -1 });
        for owner in owners {
            for kind in 0..judge.kinds.len() {
                let amount = judge.releases(&self.taken, unit, owner, kind);
                let sum = self.released.entry((owner, kind)).or_default();
                *sum = if is_taken {
                    sum.saturating_add(amount)
                } else {
                    sum.saturating_sub(amount)
                };
            }
        }
    }

    /// Places tasks, or takes them back, on an agent.
    pub(super) fn set_tasks(&mut self, judge: &Judge<'_>, agent: usize, tasks: u32) {
        let before = self.tasks_on(agent);
        if let Some(domain) = judge.claim.domain_of(agent) {
            let there = self.in_domain.entry(domain).or_default();
            *there = there.saturating_sub(before).saturating_add(tasks);
        }
        self.placed = self.placed.saturating_sub(before).saturating_add(tasks);
        if judge.planner.owner(agent).is_none() {
            self.counted_tasks = self
                .counted_tasks
                .saturating_sub(before)
                .saturating_add(tasks);
        }
        if tasks == 0 {
            self.tasks.remove(&agent);
        } else {
            self.tasks.insert(agent, tasks);
        }
    }

    /// What tasks may use on an agent: what is free, soon free, and freed by the victims.
    pub(super) fn free<'t>(&'t self, judge: &'t Judge<'_>, agent: usize) -> Cow<'t, Resources> {
        match self.free.get(&agent) {
            Some(free) => Cow::Borrowed(free),
            None => judge.planner.free(agent, judge.claim),
        }
    }

    pub(super) fn has_room(&self, judge: &Judge<'_>, agent: usize) -> bool {
        let tasks = self.tasks_on(agent);
        if tasks == 0 {
            return true;
        }
        let free = self.free(judge, agent);
        let unkept = judge.unkept(agent, &free, &self.taken);
        let shape = &judge.claim.shape;
        let holds = |have: u64, need: u64| have >= need.saturating_mul(tasks.into());
        holds(unkept.cpu.0, shape.cpu_in_all().0)
            && holds(unkept.memory.0, shape.memory.0)
            && judge.count(agent, &free, tasks) >= tasks
    }

    /// The unit, or all that is left of its gang if that would fall below its minimum.
    pub(super) fn bundle(&self, judge: &Judge<'_>, unit: usize) -> Vec<usize> {
        let planner = judge.planner;
        let Some(gang) = planner.unit(unit).gang else {
            return vec![unit];
        };
        if self.left(judge, gang) > planner.cluster().gangs[gang] {
            return vec![unit];
        }
        let stays = |unit: &usize| !planner.unit(*unit).leaving && !self.taken.contains(unit);
        let units = planner.of_gang[gang].iter().copied();
        units.filter(stays).collect()
    }

    /// Units of a gang that would still run.
    fn left(&self, judge: &Judge<'_>, gang: usize) -> u32 {
        let gone = self.gone.get(&gang).copied().unwrap_or(0);
        judge.planner.running[gang].saturating_sub(gone)
    }

    /// Units of a gang that would have to leave with one of them; 0: it can leave alone.
    pub(super) fn ending_with(&self, judge: &Judge<'_>, unit: usize) -> u32 {
        let Some(gang) = judge.planner.unit(unit).gang else {
            return 0;
        };
        let left = self.left(judge, gang);
        if left > judge.planner.cluster().gangs[gang] {
            0
        } else {
            left
        }
    }

    pub(super) fn take(&mut self, judge: &Judge<'_>, at: usize, pick: Vec<usize>) {
        for &index in &pick {
            let unit = judge.planner.unit(index);
            self.taken.insert(index);
            self.release(judge, index, true);
            let free = self.free.entry(unit.agent);
            free.or_insert_with(|| judge.planner.free(unit.agent, judge.claim).into_owned())
                .add(&unit.resources);
            if let Some(gang) = unit.gang {
                let gone = self.gone.entry(gang).or_default();
                *gone = gone.saturating_add(1);
            }
            for role in judge.planner.up(unit.role) {
                let none = || vec![0; judge.kinds.len()];
                let removed = self.removed.entry(role).or_insert_with(none);
                for (kind, sum) in removed.iter_mut().enumerate() {
                    *sum = sum.saturating_add(judge.amount(index, kind));
                }
            }
        }
        self.picks.insert(at, pick);
    }

    pub(super) fn put_back(&mut self, judge: &Judge<'_>, at: usize) -> Vec<usize> {
        let pick = self.picks.remove(at);
        for &index in &pick {
            let unit = judge.planner.unit(index);
            self.taken.remove(&index);
            self.release(judge, index, false);
            if let Some(free) = self.free.get_mut(&unit.agent) {
                free.saturating_subtract(&unit.resources);
            }
            if let Some(gone) = unit.gang.and_then(|gang| self.gone.get_mut(&gang)) {
                *gone = gone.saturating_sub(1);
            }
            for role in judge.planner.up(unit.role) {
                let Some(removed) = self.removed.get_mut(&role) else {
                    continue;
                };
                for (kind, sum) in removed.iter_mut().enumerate() {
                    *sum = sum.saturating_sub(judge.amount(index, kind));
                }
            }
        }
        pick
    }

    pub(super) fn take_all(&mut self, judge: &Judge<'_>, picks: Vec<Vec<usize>>) {
        for pick in picks {
            self.take(judge, self.picks.len(), pick);
        }
    }

    /// Takes back all picks from the one at `mark` on.
    pub(super) fn put_back_from(&mut self, judge: &Judge<'_>, mark: usize) {
        while self.picks.len() > mark {
            self.put_back(judge, self.picks.len().saturating_sub(1));
        }
    }

    /// No gang that loses units runs with fewer than its minimum.
    fn gangs_hold(&self, judge: &Judge<'_>) -> bool {
        self.gone.iter().all(|(gang, gone)| {
            let left = self.left(judge, *gang);
            *gone == 0 || left == 0 || left >= judge.planner.cluster().gangs[*gang]
        })
    }

    /// The rules; said of every set of victims, before and after trimming.
    pub(super) fn is_legal(&self, judge: &Judge<'_>) -> bool {
        self.gangs_hold(judge)
            && judge.may_take(self).is_ok()
            && judge.may_be_taken(self).is_ok()
            && judge.is_within_budget(self)
            && judge.covers(self)
            && (self.placed < judge.claim.min_tasks() || judge.is_fairer(self))
    }

    /// Whether what was placed on these agents has its room.
    pub(super) fn rooms_hold(
        &self,
        judge: &Judge<'_>,
        mut agents: impl Iterator<Item = usize>,
    ) -> bool {
        agents.all(|agent| self.has_room(judge, agent))
    }

    pub(super) fn victims_are_eligible(&self, judge: &Judge<'_>) -> bool {
        let mut units = self.taken.iter();
        units.all(|unit| judge.is_eligible(*unit, &self.contest))
    }

    /// Puts back, last first and from the pick at `mark` on, what is not needed.
    pub(super) fn trim(&mut self, judge: &Judge<'_>, mark: usize) {
        for at in (mark..self.picks.len()).rev() {
            let pick = self.put_back(judge, at);
            let agents = pick.iter().map(|unit| judge.planner.unit(*unit).agent);
            if !self.rooms_hold(judge, agents) || !self.is_legal(judge) {
                self.take(judge, at, pick);
            }
        }
    }
}
