//! The cost of a set of victims, by which the planner ranks alternatives.

use std::cmp::Reverse;

use mete_model::fraction::Fraction;
use mete_model::quota::Band;

use super::judge::Judge;
use super::planner::Ownership;
use super::trial::Trial;

/// Compared field by field; the smaller set is taken. Sizes are thousandths of a task of the claim.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    /// Gangs that end.
    gangs: usize,
    /// Size of what is within guarantees.
    owned: u64,
    /// The highest band.
    band: Band,
    size: u64,
    /// Units on agents that get no task. The task then needs idle room, which may be a reserve.
    remote: usize,
    /// Size of what is within targets.
    shared: u64,
    /// The fullest roles give first: the least that one of them keeps of its target.
    keeps: Reverse<Fraction>,
    /// Size × ms of work that is lost.
    lost: u64,
    units: usize,
    restarts: u64,
    places: Vec<usize>,
}

/// The cost of the picks from the one at `mark` on.
pub(super) fn cost(judge: &Judge<'_>, trial: &Trial, mark: usize) -> Cost {
    let mut cost = Cost {
        gangs: 0,
        owned: 0,
        shared: 0,
        band: Band::Spill,
        remote: 0,
        keeps: Reverse(Fraction::new(1, 0)),
        lost: 0,
        units: 0,
        size: 0,
        restarts: 0,
        places: Vec::new(),
    };
    for pick in trial.picks.iter().skip(mark) {
        cost.gangs = cost.gangs.saturating_add(usize::from(pick.len() > 1));
        for &place in pick {
            let unit = judge.planner.unit(place);
            let size = judge.size(&trial.contest.short, |kind| judge.amount(place, kind));
            match judge.ownership(place, &trial.contest) {
                Ownership::Owned => cost.owned = cost.owned.saturating_add(size),
                Ownership::Shared => cost.shared = cost.shared.saturating_add(size),
                Ownership::Spill => {}
            }
            cost.band = cost.band.max(unit.band);
            let is_remote = trial.tasks_on(unit.agent) == 0;
            cost.remote = cost.remote.saturating_add(usize::from(is_remote));
            let keeps = Reverse(judge.saturation(trial, unit.role));
            cost.keeps = cost.keeps.max(keeps);
            cost.lost = cost.lost.saturating_add(size.saturating_mul(unit.unsaved));
            cost.units = cost.units.saturating_add(1);
            cost.size = cost.size.saturating_add(size);
            cost.restarts = cost.restarts.saturating_add(u64::from(unit.restarts));
            cost.places.push(place);
        }
    }
    cost
}
