//! Defragmentation (rule `MOVE`): when enough is idle in total but on no single agent, preempts
//! movable units that fit elsewhere and together are no larger than the claim's task.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_model::quota::{Cause, Charge};
use mete_model::{Resources, Shape};

use super::agent_search::agents_for;
use super::judge::Judge;
use super::outcome::{Place, Plan};
use super::planner::{Planner, Tenure};
use super::problem::Claimant;

/// Agents that are looked at closely.
const CANDIDATE_AGENTS: usize = 64;

/// Agents that are asked for a place for what moves, in one plan.
const MAX_DESTINATIONS: u32 = 100_000;

impl Planner<'_> {
    /// Finds an agent where one task of the claim has room once some units have begun again
    /// elsewhere. `None` if there is none, if the tasks of the claim start together, or if it would
    /// pass a limit or what is due to its role.
    #[must_use]
    pub fn move_for(&self, claim: &Claimant) -> Option<Plan> {
        let judge = Judge::new(self, claim).ok()?;
        let is_idle = |kind: usize| {
            // Counted resources are handled as limits.
            !judge.is_on_agents(kind) || self.idle(&judge.kinds[kind]) >= judge.shape[kind]
        };
        if claim.min_tasks() > 1 || !judge.is_due() || !(0..judge.shape.len()).all(is_idle) {
            return None;
        }
        let mut close: Vec<(Reverse<u64>, usize)> = Vec::new();
        for agent in agents_for(&judge) {
            let mut free = self.free(agent, claim);
            let before = part(&judge, &free);
            let movable = self.on_agent[agent].iter();
            let movable = movable.filter(|unit| self.may_move(**unit, claim));
            movable.for_each(|unit| free.to_mut().add(&self.unit(*unit).resources));
            if judge.count(agent, &free, 1) > 0 {
                close.push((Reverse(before), agent));
            }
        }
        close.sort_unstable();
        close.truncate(CANDIDATE_AGENTS);
        let mut looks = MAX_DESTINATIONS;
        let mut agents = close.into_iter().map(|(_, agent)| agent);
        agents.find_map(|agent| self.move_from(agent, &judge, &mut looks))
    }

    fn may_move(&self, place: usize, claim: &Claimant) -> bool {
        let unit = self.unit(place);
        let is_free =
            unit.moves.is_some() && unit.gang.is_none() && !unit.no_reclaim && !unit.protected;
        let is_free = is_free && !matches!(self.tenure(place), Tenure::Resident(_));
        is_free
            && !unit.leaving
            && unit.band <= claim.band
            && !self.cluster().settling.contains(&place)
    }

    fn move_from(&self, agent: usize, judge: &Judge<'_>, looks: &mut u32) -> Option<Plan> {
        let claim = judge.claim;
        let mut free = self.free(agent, claim).into_owned();
        let has_room = |free: &Resources| judge.count(agent, free, 1) > 0;
        let units = self.on_agent[agent].iter().copied();
        let mut units: Vec<usize> = units.filter(|unit| self.may_move(*unit, claim)).collect();
        units.sort_by_key(|place| (self.unit(*place).band, self.unit(*place).unsaved, *place));
        let mut moved: Vec<usize> = Vec::new();
        for unit in units {
            if has_room(&free) {
                break;
            }
            free.add(&self.unit(unit).resources);
            moved.push(unit);
        }
        for at in (0..moved.len()).rev() {
            let resources = &self.unit(moved[at]).resources;
            free.saturating_subtract(resources);
            if has_room(&free) {
                moved.remove(at);
            } else {
                free.add(resources);
            }
        }
        let is_small = (0..judge.shape.len()).all(|kind| {
            let amounts = moved.iter().map(|unit| judge.amount(*unit, kind));
            amounts.fold(0, u64::saturating_add) <= judge.shape[kind]
        });
        if moved.is_empty() || !is_small || !self.have_places(&moved, agent, looks) {
            return None;
        }
        moved.sort_unstable();
        let (resources, tasks) = judge.carve(agent, (&claim.shape, &free), 1);
        Some(Plan {
            rule: Some(Cause::Move),
            victims: moved,
            tasks,
            places: vec![Place {
                agent,
                tasks,
                resources,
            }],
            ..Plan::default()
        })
    }

    /// Whether each of the units finds a place on what is idle on other agents.
    fn have_places(&self, moved: &[usize], from: usize, looks: &mut u32) -> bool {
        let mut taken: BTreeMap<usize, Resources> = BTreeMap::new();
        let agents = &self.cluster().agents;
        moved.iter().all(|unit| {
            let Some(shape) = self.unit(*unit).moves else {
                return false;
            };
            let shape: &Shape = shape;
            (0..agents.len()).any(|agent| {
                *looks = looks.saturating_sub(1);
                if agent == from || agents[agent].away || *looks == 0 {
                    return false;
                }
                let free = taken.get(&agent).unwrap_or(&agents[agent].free);
                let (place, count) = self.carve(agent, (shape, free), 1);
                if count == 0 {
                    return false;
                }
                let mut rest = free.clone();
                rest.saturating_subtract(&place);
                taken.insert(agent, rest);
                true
            })
        })
    }
}

/// Thousandths of a task for which there is room, by the kind that is shortest.
fn part(judge: &Judge<'_>, free: &Resources) -> u64 {
    let free = Charge::of(free);
    let kinds = (0..judge.shape.len()).filter(|kind| judge.is_on_agents(*kind));
    let parts = kinds.filter_map(|kind| {
        let want = judge.shape[kind];
        let have = free.get(&judge.kinds[kind]).min(want).saturating_mul(1000);
        have.checked_div(want)
    });
    parts.min().unwrap_or(0)
}
