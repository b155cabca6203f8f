//! The order of victims: by ownership, then band, then protection, then the work lost.

use std::cmp::Reverse;

use mete_model::fraction::Fraction;
use mete_model::quota::{Band, Charge, Kind};

use super::holdings::Ownership;
use super::judge::Judge;
use super::planner::Planner;
use super::problem::{Credit, Unit};
use super::trial::Trial;

/// The work that a unit is assumed to lose if its framework states no cost: an hour, in ms.
const UNSTATED_LOSS: u64 = 3_600_000;

/// The dominant share of CPUs, memory, disk or devices, in parts of 2⁶². The shares of equal tasks
/// add up without rounding.
#[must_use]
pub fn share(amounts: &Charge, capacity: &Charge) -> u128 {
    let shares = amounts.iter().filter_map(|(kind, amount)| {
        let is_part = matches!(kind, Kind::Counted(_) | Kind::PinnedCpu)
            || crate::quota::ownership::parent_class(kind).is_some();
        let unit = (1_u64 << 62)
            .checked_div(capacity.get(kind).max(1))
            .filter(|_| !is_part)?;
        Some(u128::from(unit).saturating_mul(amount.into()))
    });
    shares.max().unwrap_or(0)
}

impl Unit<'_> {
    fn lost_time(&self) -> u64 {
        if self.states_cost {
            self.unsaved
        } else {
            UNSTATED_LOSS
        }
    }
}

impl Planner<'_> {
    fn share(&self, unit: usize) -> u128 {
        share(self.charge(unit), &self.cluster().capacity)
    }

    /// What fair share pays for these victims, and how fast that grows.
    pub fn price(&self, victims: impl Iterator<Item = usize>) -> Credit {
        let mut price = Credit::default();
        for index in victims.filter(|it| self.unit(*it).states_cost && self.unit(*it).unsaved > 0) {
            let lost = self
                .share(index)
                .saturating_mul(self.unit(index).unsaved.into());
            price.balance = price.balance.saturating_add(lost);
            price.rate = price.rate.saturating_add(self.share(index));
        }
        price
    }
}

/// The part of a cost that no priority and no saved work outweighs.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Severity {
    /// The shares of the cluster that are held as [`Ownership::Owned`] and [`Ownership::Common`].
    owned: u128,
    common: u128,
    band: Option<Band>,
    protected: usize,
}

/// The cost of a set of victims, compared field by field.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Cost {
    /// The task runs outside the nodes that its role owns.
    is_off_own_nodes: bool,
    pub(super) severity: Severity,
    has_outsider: bool,
    /// The priorities in the judge's focus role, highest first.
    pub(super) priorities: Vec<i32>,
    /// Share of the cluster × ms.
    loss: u128,
    /// In thousandths of a task of the claim.
    size: u64,
    /// Units on agents that get no task. The task then needs idle room, which may be a reserve.
    remote: usize,
    /// The fullest roles give first: the least that one of them keeps of its target.
    keeps: Option<Reverse<Fraction>>,
    /// Size × ms.
    age: u64,
    gangs: usize,
    count: usize,
    restarts: u64,
    units: Vec<usize>,
}

impl Cost {
    /// Whether a tighter placement justifies these victims instead of the `cheapest`: they are no larger
    /// and no more important, and lose at most twice the work.
    #[must_use]
    pub fn is_close_to(&self, cheapest: &Self) -> bool {
        let order = |it: &Self| (it.is_off_own_nodes, it.severity.clone(), it.has_outsider);
        order(self) <= order(cheapest)
            && self.size <= cheapest.size
            && self.loss / 2 <= cheapest.loss
    }

    /// The cost of one of the tasks that the victims make room for on an agent.
    pub(super) fn per_task(self, tasks: u32, is_off_own_nodes: bool) -> Self {
        Self {
            is_off_own_nodes,
            loss: self.loss.div_ceil(tasks.max(1).into()),
            ..self
        }
    }
}

impl Judge<'_> {
    /// Whether a unit lies outside an owner that contains the claimant. Siblings pay first.
    fn is_outsider(&self, unit: &Unit<'_>) -> bool {
        let mut above = self
            .path
            .iter()
            .take(self.meets[unit.role])
            .skip(self.level().saturating_add(1));
        self.scope.is_some() && above.any(|role| self.leads(*role, &self.task).next().is_some())
    }

    fn priority(&self, unit: &Unit<'_>) -> Option<i32> {
        let (role, _) = self.focus.as_ref()?;
        (unit.role == *role).then_some(unit.priority)
    }
}

/// The cost of the picks from the one at `mark` on.
pub(super) fn cost(judge: &Judge<'_>, trial: &Trial, mark: usize) -> Cost {
    // What is short differs between agents, whose costs must compare.
    let (mut cost, all_kinds) = (Cost::default(), vec![true; judge.shape.len()]);
    for pick in trial.picks.iter().skip(mark) {
        cost.gangs = cost.gangs.saturating_add(usize::from(pick.len() > 1));
        for &index in pick {
            let (unit, share) = (judge.planner.unit(index), judge.planner.share(index));
            let size = judge.size(&all_kinds, |kind| judge.amount(index, kind));
            let severity = &mut cost.severity;
            match judge.ownership(trial, index) {
                Ownership::Owned => severity.owned = severity.owned.saturating_add(share),
                Ownership::Common => severity.common = severity.common.saturating_add(share),
                Ownership::Borrowed => {}
            }
            severity.band = severity.band.max(Some(unit.band));
            severity.protected = severity.protected.saturating_add(unit.protected.into());
            cost.has_outsider |= judge.is_outsider(unit);
            cost.priorities.extend(judge.priority(unit));
            cost.loss = cost
                .loss
                .saturating_add(share.saturating_mul(unit.lost_time().into()));
            cost.size = cost.size.saturating_add(size);
            cost.remote = cost
                .remote
                .saturating_add(usize::from(trial.tasks_on(unit.agent) == 0));
            cost.keeps = cost
                .keeps
                .max(Some(Reverse(judge.saturation(trial, unit.role))));
            cost.age = cost.age.saturating_add(size.saturating_mul(unit.unsaved));
            cost.count = cost.count.saturating_add(1);
            cost.restarts = cost.restarts.saturating_add(unit.restarts.into());
            cost.units.push(index);
        }
    }
    cost.priorities
        .sort_unstable_by_key(|priority| Reverse(*priority));
    cost
}

/// The order in which units are tried. It follows [`Cost`], per amount of what is missing.
pub(super) fn rank(
    judge: &Judge<'_>,
    trial: &Trial,
    (short, missing): (&[bool], &[u64]),
    index: usize,
) -> impl Ord + use<> {
    let (planner, unit) = (judge.planner, judge.planner.unit(index));
    let members = u64::from(trial.ending_with(judge, index).max(1));
    let neighbours = planner.on_agent[unit.agent]
        .iter()
        .filter(|it| planner.unit(**it).gang == unit.gang);
    let here = if members > 1 {
        neighbours.count() as u64
    } else {
        1
    };
    let amount = |kind, units: u64| judge.amount(index, kind).saturating_mul(units);
    let size = judge.size(short, |kind| amount(kind, members));
    let useful = judge.size(short, |kind| amount(kind, here).min(missing[kind]));
    (
        (judge.ownership(trial, index), unit.band, unit.protected),
        (judge.is_outsider(unit), judge.priority(unit)),
        unit.lost_time()
            .saturating_mul(size)
            .checked_div(useful.max(1)),
        size.saturating_sub(useful),
        trial.tasks_on(unit.agent) == 0,
        Reverse(judge.saturation(trial, unit.role)),
        (
            unit.unsaved,
            unit.age,
            members,
            Reverse(size),
            unit.restarts,
        ),
    )
}
