//! Chooses victims for tasks whose agents are fixed, by a depth-first branch-and-bound search.
//!
//! The first descent is greedy, in the order of [`rank`]. The search backtracks if that
//! fails or frees more than is missing, until its budget runs out.

use std::collections::BTreeMap;
use std::mem::discriminant;

use mete_model::quota::Charge;

use super::cost::{Cost, cost, rank};
use super::judge::{Judge, Refusal};
use super::trial::Trial;

/// Backtracking steps for one claim and rule.
const MAX_BACKTRACKS: u32 = 2048;
/// Units on other agents that are considered when a limit is in the way, and how many of them are
/// compared for one pick.
const MAX_REMOTE_UNITS: usize = 4096;
const COMPARED: usize = 16;

/// What the next victim has to free.
#[derive(Debug)]
struct Need {
    /// By kind; all zero if the amounts are there but not in one place.
    missing: Vec<u64>,
    /// Room on this agent, or else quota below a role.
    place: Result<usize, Refusal>,
}

/// The search for victims, with what it keeps from one task to the next.
#[derive(Debug)]
pub(super) struct VictimSearch<'a> {
    judge: &'a Judge<'a>,
    /// By role and kind: units at or below the role, the cheapest first.
    elsewhere: BTreeMap<(usize, usize), Vec<usize>>,
    backtracks: u32,
    /// The first refusal of each sort.
    pub(super) refusals: Vec<Refusal>,
}

impl<'a> VictimSearch<'a> {
    pub(super) fn new(judge: &'a Judge<'a>) -> Self {
        Self {
            judge,
            elsewhere: BTreeMap::new(),
            backtracks: MAX_BACKTRACKS,
            refusals: Vec::new(),
        }
    }

    pub(super) fn note(&mut self, refusal: Refusal) {
        if self
            .refusals
            .iter()
            .all(|it| discriminant(it) != discriminant(&refusal))
        {
            self.refusals.push(refusal);
        }
    }

    /// Adds the cheapest victims that make the trial's tasks on these agents fit and the trial
    /// legal. Adds none if it finds no such set.
    pub(super) fn clear(&mut self, trial: &mut Trial, agents: &[usize]) -> bool {
        let (judge, mark) = (self.judge, trial.picks.len());
        let mut best: Option<(Cost, Vec<Vec<usize>>)> = None;
        // Units that are not tried in this branch, nor any like them.
        let mut excluded: Vec<usize> = Vec::new();
        // For each pick: its unit, how many were excluded before it, and whether it wastes
        // anything.
        let mut branch: Vec<(usize, usize, bool)> = Vec::new();
        loop {
            if let Some(need) = self.need(trial, agents) {
                if let Some(unit) = self.cheapest(trial, &need, (agents, &excluded)) {
                    let is_wasteful =
                        trial.ending_with(judge, unit) > 0 || self.overshoots(unit, &need);
                    let bound = best.as_ref().map(|(cost, _)| (cost, mark));
                    if self.pick(trial, unit, bound) {
                        branch.push((unit, excluded.len(), is_wasteful));
                    } else {
                        excluded.push(unit);
                    }
                    continue;
                }
            } else {
                let picks = trial.picks[mark..].to_vec();
                trial.trim(judge, mark);
                if trial.is_legal(judge) {
                    if best.is_none() && branch.iter().all(|(.., is_wasteful)| !is_wasteful) {
                        return true;
                    }
                    let found = (cost(judge, trial, mark), trial.picks[mark..].to_vec());
                    best = best.into_iter().chain([found]).min();
                }
                trial.put_back_from(judge, mark);
                trial.take_all(judge, picks);
            }
            let Some((unit, before, _)) = branch.pop().filter(|_| self.backtracks > 0) else {
                break;
            };
            self.backtracks = self.backtracks.saturating_sub(1);
            trial.put_back_from(judge, mark.saturating_add(branch.len()));
            excluded.truncate(before);
            excluded.push(unit);
        }
        trial.put_back_from(judge, mark);
        best.map(|(_, picks)| trial.take_all(judge, picks))
            .is_some()
    }

    /// Takes a unit, with its gang if that ends, unless that is illegal or costs as much as
    /// `bound`.
    fn pick(&mut self, trial: &mut Trial, unit: usize, bound: Option<(&Cost, usize)>) -> bool {
        let (judge, end) = (self.judge, trial.picks.len());
        let pick = trial.bundle(judge, unit);
        if !pick
            .iter()
            .all(|unit| judge.is_eligible(*unit, &trial.contest))
        {
            return false;
        }
        trial.take(judge, end, pick);
        let verdict = judge.may_be_taken(trial);
        let is_cheaper = || bound.is_none_or(|(bound, mark)| cost(judge, trial, mark) < *bound);
        if verdict.is_ok() && is_cheaper() {
            return true;
        }
        verdict.unwrap_or_else(|refusal| self.note(refusal));
        trial.put_back(judge, end);
        false
    }

    /// What is missing next: room first, then quota.
    fn need(&self, trial: &Trial, agents: &[usize]) -> Option<Need> {
        let judge = self.judge;
        if let Some(&agent) = agents.iter().find(|agent| !trial.has_room(judge, **agent)) {
            let free = trial.free(judge, agent);
            return Some(Need {
                missing: missing(judge, agent, &free, trial.tasks_on(agent)),
                place: Ok(agent),
            });
        }
        let refusal = judge.may_take(trial).err()?;
        let mut missing = vec![0; judge.shape.len()];
        if let Refusal::Limit { kind, .. } | Refusal::NotEntitled { kind, .. } = refusal {
            missing[kind] = judge.shape[kind];
        }
        Some(Need {
            missing,
            place: Err(refusal),
        })
    }

    /// Whether a unit frees more than is missing, in every kind that is.
    fn overshoots(&self, unit: usize, need: &Need) -> bool {
        let mut kinds = need
            .missing
            .iter()
            .enumerate()
            .filter(|(_, missing)| **missing > 0);
        kinds.all(|(kind, missing)| self.judge.amount(unit, kind) > *missing)
    }

    /// The next victim for a need.
    fn cheapest(
        &mut self,
        trial: &Trial,
        need: &Need,
        (agents, excluded): (&[usize], &[usize]),
    ) -> Option<usize> {
        let judge = self.judge;
        let is_scattered = need.missing.iter().all(|missing| *missing == 0);
        let may_pick = |unit: &usize| {
            let is_wanted = |kind: &usize| {
                need.missing[*kind] > 0 || is_scattered && trial.contest.short[*kind]
            };
            let mut kinds = (0..judge.shape.len()).filter(is_wanted);
            !trial.taken.contains(unit)
                && !judge.planner.unit(*unit).is_lost
                && kinds.any(|kind| {
                    judge.amount(*unit, kind) > 0
                        && (need.place.is_err() || judge.is_usable(*unit, kind))
                })
                && !excluded
                    .iter()
                    .any(|other| are_alike(judge, agents, *unit, *other))
                && judge.is_eligible(*unit, &trial.contest)
        };
        let on = |agent: &usize| judge.planner.on_agent[*agent].iter().copied();
        let victim_rank = |unit: &usize| {
            (
                rank(judge, trial, (&trial.contest.short, &need.missing), *unit),
                *unit,
            )
        };
        let refusal = match need.place {
            Ok(agent) => {
                let units: Vec<usize> = on(&agent).filter(may_pick).collect();
                // A partition of a device can block more than it holds.
                let has_partitions = units
                    .iter()
                    .any(|it| !judge.planner.unit(*it).resources.counters.is_empty());
                let could_suffice = has_partitions
                    || !judge.subclass_bounds.is_empty()
                    || need.missing.iter().enumerate().all(|(kind, missing)| {
                        units.iter().map(|it| judge.amount(*it, kind)).sum::<u64>() >= *missing
                    });
                return units
                    .into_iter()
                    .filter(|_| could_suffice)
                    .min_by_key(victim_rank);
            }
            Err(refusal) => refusal,
        };
        let (Refusal::Limit { role, kind } | Refusal::NotEntitled { role, kind }) = refusal else {
            return None;
        };
        let is_below = |other: usize| judge.planner.is_below(other, role);
        let elsewhere = self.elsewhere.entry((role, kind)).or_insert_with(|| {
            let roles = (0..judge.planner.of_role.len()).filter(|role| is_below(*role));
            let roles = roles.filter(|role| judge.reaches(*role, &trial.contest));
            let units = roles.flat_map(|role| judge.planner.of_role[role].iter().copied());
            let mut units: Vec<usize> =
                units.filter(|unit| judge.amount(*unit, kind) > 0).collect();
            units.sort_by_cached_key(|unit| {
                (!judge.is_eligible(*unit, &trial.contest), victim_rank(unit))
            });
            units.truncate(MAX_REMOTE_UNITS);
            units
        });
        let here = agents.iter().flat_map(on);
        let here = here.filter(|unit| is_below(judge.planner.unit(*unit).role));
        let elsewhere = elsewhere.iter().copied().filter(may_pick).take(COMPARED);
        let found = here
            .filter(may_pick)
            .chain(elsewhere)
            .min_by_key(victim_rank);
        if found.is_none() {
            self.note(refusal);
        }
        found
    }
}

/// By kind: what so many tasks lack of what is free on an agent.
pub(super) fn missing(
    judge: &Judge<'_>,
    agent: usize,
    free: &mete_model::Resources,
    tasks: u32,
) -> Vec<u64> {
    let free = Charge::of(&judge.suitable(agent, free));
    let missing = (0..judge.shape.len()).map(|kind| {
        let want = if judge.is_on_agents(kind) {
            judge.want(kind, tasks)
        } else {
            0
        };
        want.saturating_sub(free.get(&judge.kinds[kind]))
    });
    missing.collect()
}

/// Whether a unit has ports that the claim could use.
fn holds_wanted_ports(judge: &Judge<'_>, unit: usize) -> bool {
    let (want, held) = (
        judge.claim.shape.ports(),
        judge.planner.unit(unit).resources.ports(),
    );
    !held.is_empty() && (want.count > 0 || !want.fixed.intersection(held).is_empty())
}

/// Whether one unit is as good a victim as another for tasks on these agents.
fn are_alike(judge: &Judge<'_>, agents: &[usize], one: usize, other: usize) -> bool {
    let class = |place: usize| {
        let unit = judge.planner.unit(place);
        let agent = agents.contains(&unit.agent).then_some(unit.agent);
        let has_names = !unit.resources.devices.is_empty()
            || !unit.resources.cores.is_empty()
            || holds_wanted_ports(judge, place);
        let identity = agent.filter(|_| has_names).map(|_| place);
        (
            unit.role,
            unit.band,
            unit.gang,
            judge.planner.tenure(place),
            agent,
            identity,
        )
    };
    class(one) == class(other) && judge.planner.charge(one) == judge.planner.charge(other)
}
