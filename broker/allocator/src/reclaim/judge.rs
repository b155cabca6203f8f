//! The per-claim context of the preemption rules: every role's usage, guarantee, target, limit and
//! reserves, in the kinds that concern the claim.
//!
//! [`super::entitlement`] has the rules for the claimant and [`super::victim_rules`] those for
//! victims.

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::fit::{Miss, fit_on};
use mete_model::quota::{Band, Charge, Kind};
use mete_model::{DeviceShare, Resources, Shape};

use super::outcome::{IndivisibleLoss, NoPlan};
use super::planner::Planner;
use super::problem::{Claimant, Role};
use super::scope::Scope;
use super::subclasses::SubclassBound;
use super::trial::Trial;
use crate::gpu_room::{GpuRoom, Room};
use crate::quota::Budget;
use crate::quota::reserves::after_reserves;

/// Amounts by role and kind; zero where there is no cell.
#[derive(Debug, Default)]
pub(super) struct Grid {
    width: usize,
    cells: Vec<u64>,
}

impl Grid {
    pub(super) fn new(roles: usize, kinds: &[Kind], of: impl Fn(usize, &Kind) -> u64) -> Self {
        let of = &of;
        let cells = (0..roles).flat_map(|role| kinds.iter().map(move |kind| of(role, kind)));
        Self {
            width: kinds.len(),
            cells: cells.collect(),
        }
    }

    fn index(&self, role: usize, kind: usize) -> usize {
        role.saturating_mul(self.width).saturating_add(kind)
    }

    pub(super) fn at(&self, role: usize, kind: usize) -> u64 {
        self.cells.get(self.index(role, kind)).copied().unwrap_or(0)
    }

    pub(super) fn add(&mut self, role: usize, kind: usize, more: u64) {
        let index = self.index(role, kind);
        self.cells[index] = self.cells[index].saturating_add(more);
    }
}

/// Why a set of victims is not legal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// A limit on the claimant's path, or the reserves of others.
    Limit { role: usize, kind: usize },
    /// The claimant would pass what the rule gives it.
    NotEntitled { role: usize, kind: usize },
    /// The victims would lose more work than the claimant has credit for.
    Credit,
    /// A role that is not above its guarantee, or would not stay there.
    Owner,
    /// Owners would lose too much.
    Indivisible(Loss),
    /// Fairness would take too much in too short a time.
    Pace,
}

/// What owners lose with an indivisible victim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Loss {
    pub(super) kind: usize,
    pub(super) loss: u64,
    pub(super) gain: u64,
    pub(super) strict: Option<usize>,
}

/// Evaluates the preemption rules for one claim.
#[derive(Debug)]
pub(super) struct Judge<'a> {
    pub(super) planner: &'a Planner<'a>,
    pub(super) claim: &'a Claimant,
    /// The kinds of the shape, then the other guaranteed kinds.
    pub(super) kinds: Vec<Kind>,
    /// What a task wants of each kind of its shape.
    pub(super) shape: Vec<u64>,
    pub(super) task: Charge,
    /// The guarantee that the claim invokes, if it preempts as an owner.
    pub(super) scope: Option<Scope>,
    /// A role whose priorities count, and the only units of other roles that may be taken.
    pub(super) focus: Option<(usize, BTreeSet<usize>)>,
    /// ms until the credit pays for a set of victims that it was too low for.
    pub(super) credit_wait: Cell<u64>,
    pub(super) used: Grid,
    /// Corrections of `used` for guarantees; see [`super::holdings`].
    pub(super) uncounted: Grid,
    pub(super) padding: Grid,
    /// These two cover only the kinds of the shape.
    pub(super) target: Grid,
    pub(super) limit: Grid,
    /// The idle reserves below each role. They count as its usage.
    pub(super) reserved: Grid,
    /// The claimant's role and its ancestors. An index into it is a *level*.
    pub(super) path: Vec<usize>,
    /// By role: the lowest level that contains it.
    pub(super) meets: Vec<usize>,
    pub(super) subclass_bounds: Vec<SubclassBound>,
}

/// Idle reserves below roles after a trial, where it changes them: by role and kind.
pub(super) type Reserved = BTreeMap<(usize, usize), u64>;

impl<'a> Judge<'a> {
    pub(super) fn new(planner: &'a Planner<'a>, claim: &'a Claimant) -> Result<Self, NoPlan> {
        let cluster = planner.cluster();
        if claim.role >= cluster.roles.len() {
            return Err(NoPlan::Invalid("the claim's role does not exist"));
        }
        if claim.shape.is_zero() || claim.max_tasks() == 0 {
            return Err(NoPlan::Invalid("the claim asks for nothing"));
        }
        if claim.min > super::MAX_TASKS {
            return Err(NoPlan::Invalid("the gang is too large for one plan"));
        }
        let wanted = Charge::of_shape(&claim.shape);
        let (mut kinds, shape): (Vec<Kind>, Vec<u64>) =
            wanted.iter().map(|(kind, n)| (kind.clone(), n)).unzip();
        kinds.extend(
            planner
                .guaranteed
                .iter()
                .filter(|it| wanted.get(it) == 0)
                .cloned(),
        );

        let roles = &cluster.roles;
        let path: Vec<usize> = planner.up(claim.role).collect();
        let mut meets = vec![usize::MAX; roles.len()];
        for (level, role) in path.iter().enumerate() {
            meets[*role] = level;
        }
        for (index, role) in roles.iter().enumerate() {
            let above = role.parent.map_or(usize::MAX, |parent| meets[parent]);
            meets[index] = meets[index].min(above);
        }
        let used = |role: usize, kind: &Kind| {
            let Role {
                offered, promised, ..
            } = &roles[role];
            let is_on_path = path.get(meets[role]) == Some(&role);
            let coming = [offered, promised].into_iter().filter(|_| is_on_path);
            coming
                .map(|it| it.get(kind))
                .fold(planner.used(role).get(kind), u64::saturating_add)
        };
        let bound = |role: usize, bound: u64| {
            if planner.is_root(role) {
                u64::MAX
            } else {
                bound
            }
        };
        let mut judge = Self {
            planner,
            claim,
            task: wanted,
            scope: None,
            focus: None,
            credit_wait: Cell::new(u64::MAX),
            used: Grid::new(roles.len(), &kinds, used),
            uncounted: Grid::new(roles.len(), &kinds, |role, kind| {
                planner.uncounted(role, kind, path.get(meets[role]) == Some(&role))
            }),
            padding: Grid::default(),
            target: Grid::new(roles.len(), &kinds[..shape.len()], |role, kind| {
                bound(role, roles[role].target.get(kind))
            }),
            limit: Grid::new(roles.len(), &kinds[..shape.len()], |role, kind| {
                planner.limit(role, kind)
            }),
            reserved: Grid::default(),
            subclass_bounds: Vec::new(),
            path,
            meets,
            shape,
            kinds,
        };
        if planner.has_reserves() {
            judge.add_up_reserves();
        }
        judge.subclass_bounds = judge.find_subclass_bounds();
        Ok(judge)
    }

    fn add_up_reserves(&mut self) {
        let roles = &self.planner.cluster().roles;
        self.reserved = Grid::new(roles.len(), &self.kinds, |_, _| 0);
        // What is still idle once the tickets of other roles are launched.
        let mut later = Grid::new(roles.len(), &self.kinds, |_, _| 0);
        for (index, role) in roles.iter().enumerate().rev() {
            let Some(parent) = role.parent else { continue };
            for kind in 0..self.kinds.len() {
                let below = self.reserved.at(index, kind);
                let idle = below.saturating_add(self.unused_reserve(index, kind));
                self.reserved.add(parent, kind, idle);
                let promised = if self.is_on_path(index) {
                    0
                } else {
                    role.promised.get(&self.kinds[kind])
                };
                let below = later.at(index, kind);
                let own = self.reserve_left(index, kind, (promised, 0), below);
                later.add(parent, kind, below.saturating_add(own));
            }
        }
        // An ancestor is charged for such a ticket and for the reserve that it will fill, but only
        // one of them uses up the guarantee.
        for &role in &self.path {
            for kind in 0..self.kinds.len() {
                let twice = (self.reserved.at(role, kind)).saturating_sub(later.at(role, kind));
                self.uncounted.add(role, kind, twice);
            }
        }
    }

    /// What is left of a role's own reserve when it uses so much more and less, with so much
    /// reserved below it.
    fn reserve_left(&self, role: usize, kind: usize, (more, less): (u64, u64), below: u64) -> u64 {
        let (numbers, used) = (
            &self.planner.cluster().roles[role],
            self.used.at(role, kind),
        );
        let kind = &self.kinds[kind];
        // Another role's reserve stays idle until its ticket is launched.
        let offered = if self.is_on_path(role) {
            0
        } else {
            numbers.offered.get(kind)
        };
        let held = used
            .saturating_add(offered)
            .saturating_add(more)
            .saturating_sub(less);
        let reserve = numbers.reserve.get(kind);
        reserve.saturating_sub(held.saturating_add(below))
    }

    fn unused_reserve(&self, role: usize, kind: usize) -> u64 {
        self.reserve_left(role, kind, (0, 0), self.reserved.at(role, kind))
    }

    /// The idle reserves below a level: all of them, and those that the claimant may use.
    pub(super) fn reserves_below(&self, level: usize, kind: usize) -> (u64, u64) {
        let all = self.reserved.at(self.path[level], kind);
        let below = self.path[..level].iter().filter(|_| all > 0);
        let own = below.map(|role| self.unused_reserve(*role, kind));
        (all, own.fold(0, u64::saturating_add))
    }

    /// How a trial changes the idle reserves: the claimant uses its own, and a victim's role may
    /// fall below its reserve.
    pub(super) fn reserved_after(&self, trial: &Trial) -> Reserved {
        let mut after = Reserved::new();
        if !self.planner.has_reserves() {
            return after;
        }
        let mut changed: Vec<usize> = trial.removed.keys().chain(&self.path).copied().collect();
        changed.sort_unstable();
        changed.dedup();
        for role in changed.into_iter().rev() {
            let Some(parent) = self.planner.cluster().roles[role].parent else {
                continue;
            };
            for kind in 0..self.kinds.len() {
                let before = self.reserved.at(role, kind);
                let below = after.get(&(role, kind)).copied().unwrap_or(before);
                let own = self.reserve_left(role, kind, self.change(trial, role, kind), below);
                let before = before.saturating_add(self.unused_reserve(role, kind));
                let sum = after.entry((parent, kind));
                let sum = sum.or_insert_with(|| self.reserved.at(parent, kind));
                *sum = sum.saturating_sub(before);
                *sum = sum.saturating_add(below).saturating_add(own);
            }
        }
        after
    }

    /// What a role gains and loses in a trial.
    fn change(&self, trial: &Trial, role: usize, kind: usize) -> (u64, u64) {
        let tasks = if self.is_on_path(role) {
            trial.placed
        } else {
            0
        };
        let removed = trial.removed.get(&role).map_or(0, |removed| removed[kind]);
        (self.want(kind, tasks), removed)
    }

    pub(super) fn used_after(&self, trial: &Trial, role: usize, kind: usize) -> u64 {
        let (more, less) = self.change(trial, role, kind);
        let used = self.used.at(role, kind);
        used.saturating_add(more).saturating_sub(less)
    }

    /// What a role uses, with the idle reserves below it.
    pub(super) fn committed(&self, role: usize, kind: usize) -> u64 {
        let used = self.used.at(role, kind);
        used.saturating_add(self.reserved.at(role, kind))
    }

    pub(super) fn committed_after(
        &self,
        (trial, reserved): (&Trial, &Reserved),
        role: usize,
        kind: usize,
    ) -> u64 {
        let reserved = reserved.get(&(role, kind)).copied();
        let reserved = reserved.unwrap_or_else(|| self.reserved.at(role, kind));
        self.used_after(trial, role, kind).saturating_add(reserved)
    }

    pub(super) fn is_on_path(&self, role: usize) -> bool {
        self.path.get(self.meets[role]) == Some(&role)
    }

    pub(super) fn want(&self, kind: usize, tasks: u32) -> u64 {
        let one = self.shape.get(kind).copied().unwrap_or(0);
        one.saturating_mul(u64::from(tasks))
    }

    /// How many tasks an amount of a kind is enough for.
    pub(super) fn tasks_in(&self, kind: usize, amount: u64) -> u32 {
        let tasks = amount.checked_div(self.want(kind, 1));
        tasks.map_or(u32::MAX, |tasks| u32::try_from(tasks).unwrap_or(u32::MAX))
    }

    /// Whether agents have a kind. Of others it does not matter where they are used.
    pub(super) fn is_on_agents(&self, kind: usize) -> bool {
        !matches!(self.kinds[kind], Kind::Counted(_))
    }

    pub(super) fn amount(&self, unit: usize, kind: usize) -> u64 {
        self.planner.charge(unit).get(&self.kinds[kind])
    }

    /// Tasks that the limit of a level and the reserves below it leave room for without victims.
    pub(super) fn room_at(&self, level: usize, kind: usize) -> u32 {
        let role = self.path[level];
        let limit = self.limit.at(role, kind);
        if limit == u64::MAX {
            return u32::MAX;
        }
        let (all, own) = self.reserves_below(level, kind);
        let left = limit.saturating_sub(self.used.at(role, kind));
        self.tasks_in(kind, after_reserves(left, all, own))
    }

    /// The same for the whole path.
    pub(super) fn room_in(&self, kind: usize) -> u32 {
        let rooms = (0..self.path.len()).map(|level| self.room_at(level, kind));
        rooms.min().unwrap_or(u32::MAX)
    }

    /// The same for all kinds.
    pub(super) fn within_limits(&self) -> u32 {
        let rooms = (0..self.shape.len()).map(|kind| self.room_in(kind));
        rooms.min().unwrap_or(u32::MAX)
    }

    /// The kinds in which so many tasks need victims for a limit, or could take an idle reserve if
    /// a victim were spared.
    pub(super) fn quota_kinds(&self, tasks: u32) -> Vec<Kind> {
        let roles = self.planner.cluster().roles.iter().enumerate();
        let others =
            roles.filter(|(index, _)| self.planner.has_reserves() && !self.is_on_path(*index));
        let kinds = (0..self.shape.len()).filter(|kind| {
            let levels = (0..self.path.len()).filter(|it| !self.planner.is_root(self.path[*it]));
            { levels }.any(|level| self.room_at(level, *kind) < tasks)
                || others
                    .clone()
                    .any(|(_, role)| role.reserve.get(&self.kinds[*kind]) > 0)
        });
        kinds.map(|kind| self.kinds[kind].clone()).collect()
    }

    /// Resources of an agent without the devices that constraints or subclass quotas rule out.
    pub(super) fn suitable<'r>(&self, agent: usize, free: &'r Resources) -> Cow<'r, Resources> {
        self.budget_on(agent, free)
            .trim(&self.claim.shape, self.admitted(agent, free))
    }

    /// Whether the claim's constraints let it use any of what a unit holds of a kind.
    pub(super) fn is_usable(&self, unit: usize, kind: usize) -> bool {
        let unit = self.planner.unit(unit);
        !matches!(self.kinds[kind], Kind::Device(_))
            // An unsuitable partition may block a suitable device.
            || !unit.resources.counters.is_empty()
            || !self.admitted(unit.agent, &unit.resources).devices.is_empty()
    }

    /// Resources of an agent without the room for its GPUs, once the `taken` units have left.
    pub(super) fn unkept<'r>(
        &self,
        agent: usize,
        free: &'r Resources,
        taken: &BTreeSet<usize>,
    ) -> Cow<'r, Resources> {
        let (free, per_gpu) = (Cow::Borrowed(free), self.claim.keep_per_gpu);
        let Some(total) = self
            .planner
            .cluster()
            .totals
            .get(agent)
            .filter(|_| !per_gpu.is_zero())
        else {
            return free;
        };
        let units = self.planner.on_agent[agent]
            .iter()
            .filter(|it| !taken.contains(it))
            .map(|it| self.planner.unit(*it));
        let yielding = units.filter(|it| it.band == Band::Spill && !it.no_reclaim && !it.leaving);
        let lent = Room::sum(yielding.map(|it| &*it.resources));
        GpuRoom {
            per_gpu,
            total,
            lent,
        }
        .limit(&self.claim.shape, free)
    }

    fn admitted<'r>(&self, agent: usize, free: &'r Resources) -> Cow<'r, Resources> {
        // This overestimates the room if victims yield, which `Trial::has_room` corrects.
        let mut free = self.unkept(agent, free, &BTreeSet::new());
        let unsuitable = self.claim.unsuitable.get(&agent);
        let suits = |it: &DeviceShare| {
            self.covers_device(agent, it) && unsuitable.is_none_or(|ids| !ids.contains(&it.id))
        };
        if !free.devices.iter().all(suits) {
            free.to_mut().devices.retain(suits);
        }
        free
    }

    /// Up to `max` tasks of a shape out of what is free on an agent: their names, and how many.
    pub(super) fn carve(
        &self,
        agent: usize,
        (shape, free): (&Shape, &Resources),
        max: u32,
    ) -> (Resources, u32) {
        self.carve_within(&mut self.budget_on(agent, free), agent, (shape, free), max)
    }

    /// The same, charged to a budget that several agents share.
    pub(super) fn carve_within(
        &self,
        budget: &mut Budget,
        agent: usize,
        (shape, free): (&Shape, &Resources),
        max: u32,
    ) -> (Resources, u32) {
        let topology = self.planner.cluster().agents[agent].topology.as_deref();
        budget.carve(shape, (&self.admitted(agent, free), topology), max)
    }

    /// How many of the claim's tasks fit in what is free on an agent, up to `max`.
    pub(super) fn count(&self, agent: usize, free: &Resources, max: u32) -> u32 {
        self.carve(agent, (&self.claim.shape, free), max).1
    }

    pub(super) fn miss(&self, agent: usize, free: &Resources) -> Option<Miss> {
        let topology = self.planner.cluster().agents[agent].topology.as_deref();
        fit_on(&self.claim.shape, &self.suitable(agent, free), topology).err()
    }

    /// Thousandths of a task that some amounts are, summed over the kinds that are short.
    pub(super) fn size(&self, short: &[bool], amount: impl Fn(usize) -> u64) -> u64 {
        let kinds = (0..self.shape.len()).filter(|kind| short[*kind]);
        kinds
            .filter_map(|kind| {
                amount(kind)
                    .saturating_mul(1000)
                    .checked_div(self.shape[kind])
            })
            .fold(0, u64::saturating_add)
    }

    /// The reason to report for an indivisible victim.
    pub(super) fn explain(&self, refusal: Refusal) -> Option<NoPlan> {
        let Refusal::Indivisible(loss) = refusal else {
            return None;
        };
        Some(NoPlan::Indivisible(IndivisibleLoss {
            kind: self.kinds[loss.kind].clone(),
            loss: loss.loss,
            gain: loss.gain,
            strict_owner: loss.strict,
        }))
    }

    /// The reason to report if the claim's minimum would exceed a limit.
    pub(super) fn limit_in_the_way(&self) -> Option<NoPlan> {
        (self.within_limits() < self.claim.min_tasks()).then_some(NoPlan::Limit)
    }
}
