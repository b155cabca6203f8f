//! Chooses the agents for a preempting claim: greedily, one task after another where its victims
//! cost least.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use mete_model::fit::Miss;
use mete_model::fraction::Fraction;
use mete_model::quota::Cause;

use super::cost::{Cost, cost, rank};
use super::entitlement::Contest;
use super::judge::{Judge, Refusal};
use super::outcome::{Place, Plan};
use super::problem::Claimant;
use super::shortage::{Short, short_at};
use super::trial::Trial;
use super::victim_search::{VictimSearch, missing};

/// Agents that are looked at closely, at least.
const CANDIDATE_AGENTS: usize = 64;
/// Choices that are worked out again because others were taken first; then they are good enough.
const MAX_REEVALUATIONS: u32 = 1024;
/// If the task-by-task search fails for a gang of at most this size, whole layouts are tried.
const SMALL_GANG: u32 = 16;
const MAX_LAYOUTS: u32 = 64;
/// Fair share is no promise, and searches again and again while a backlog waits.
const MAX_FAIR_LAYOUTS: u32 = 4;

/// One more task on an agent, and who would leave for it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Choice {
    cost: Cost,
    agent: usize,
    picks: Vec<Vec<usize>>,
    /// Tasks that were placed when it was worked out.
    at: u32,
    /// All that is short then.
    short: Short,
}

/// The search for one claim under one rule and scope.
#[derive(Debug)]
pub(super) struct AgentSearch<'a> {
    judge: &'a Judge<'a>,
    agents: &'a [usize],
    trial: Trial,
    victim_search: VictimSearch<'a>,
    failure: Failure,
}

/// What a search without a plan has met.
#[derive(Debug, Default)]
pub(super) struct Failure {
    pub(super) refusals: Vec<Refusal>,
    /// There are units that the rule may take.
    pub(super) has_eligible: bool,
    /// What the closest agent lacks with all that may be taken from it.
    pub(super) nearest: Option<Miss>,
}

impl Failure {
    pub(super) fn saw(&self, is_wanted: impl Fn(&Refusal) -> bool) -> bool {
        self.refusals.iter().any(is_wanted)
    }
}

/// The most tasks that a plan places.
fn max_tasks(claim: &Claimant, rule: Cause) -> u32 {
    if matches!(rule, Cause::R1 | Cause::R1L) {
        // What a gang owns beyond its minimum comes in the same grace.
        claim.count.min(super::MAX_TASKS).max(claim.max_tasks())
    } else if rule == Cause::R2L {
        // A large claim that exceeds the target gets only its minimum.
        claim.min_tasks()
    } else {
        claim.max_tasks()
    }
}

/// Places what needs no victims.
pub(super) fn fill(judge: &Judge<'_>, agents: &[usize], rule: Cause) -> Trial {
    let mut trial = Trial::new(judge, rule);
    let max = max_tasks(judge.claim, rule).min(judge.within_limits());
    let mut budget = judge.budget([].iter());
    for &agent in agents {
        let max = max
            .saturating_sub(trial.placed)
            .min(trial.allowed_on(judge, agent));
        if max == 0 {
            continue;
        }
        let free = judge.planner.free(agent, judge.claim);
        let (_, count) = judge.carve_within(&mut budget, agent, (&judge.claim.shape, &free), max);
        for count in (1..=count).rev() {
            trial.set_tasks(judge, agent, count);
            if judge.covers(&trial) {
                break;
            }
            trial.set_tasks(judge, agent, 0);
        }
    }
    trial
}

impl<'a> AgentSearch<'a> {
    /// Adds tasks with victims to those that need none, by the rule of `idle`.
    pub(super) fn run(
        judge: &'a Judge<'a>,
        agents: &'a [usize],
        idle: &Trial,
    ) -> Result<Trial, Failure> {
        let mut trial = idle.clone();
        trial.contest = judge.contest(&idle.contest, idle.placed, idle.contest.short.clone());
        trial.without_victims = trial.placed;
        let mut search = Self {
            judge,
            agents,
            trial,
            victim_search: VictimSearch::new(judge),
            failure: Failure::default(),
        };
        if !search.find() {
            return Err(Failure {
                refusals: search.victim_search.refusals,
                ..search.failure
            });
        }
        // Siblings that only keep an ancestor within its target free nothing that the claim needs.
        if judge.path.len() > 1 && idle.contest.rule.is_fair() {
            search.trial.bounds_ancestors = false;
            search.trial.trim(judge, 0);
        }
        Ok(search.trial)
    }

    fn find(&mut self) -> bool {
        let (claim, idle) = (self.judge.claim, self.trial.clone());
        let max = max_tasks(claim, idle.contest.rule);
        if idle.placed >= max {
            return false;
        }
        let close = self.closest(max);
        self.grow(&close, max);
        if self.trial.placed >= claim.min_tasks() {
            self.trial.trim(self.judge, 0);
        }
        let is_hopeless =
            !self.failure.has_eligible && close.is_empty() && !idle.contest.takes_owned;
        // Fair share tries again when it has more credit.
        let is_deferred = self
            .victim_search
            .refusals
            .iter()
            .any(|it| matches!(it, Refusal::Credit | Refusal::Pace));
        if self.is_plan()
            || is_hopeless
            || is_deferred
            || idle.placed >= claim.min
            || !(2..=SMALL_GANG).contains(&claim.min)
        {
            return self.is_plan();
        }
        let mut layouts = if idle.contest.rule.is_fair() {
            MAX_FAIR_LAYOUTS
        } else {
            MAX_LAYOUTS
        };
        self.trial = idle;
        for agent in self.trial.tasks.clone().into_keys() {
            self.trial.set_tasks(self.judge, agent, 0);
        }
        self.lay_out(&self.rooms(&close), &mut layouts)
    }

    /// Agents for a gang, with their room if all units left that might. What is short, and so who may be
    /// taken, depends on the whole layout.
    fn rooms(&self, close: &[usize]) -> Vec<(usize, u32)> {
        let (judge, planner) = (self.judge, self.judge.planner);
        let agents = if self.agents.len() > CANDIDATE_AGENTS {
            close
        } else {
            self.agents
        };
        let contest = self.contest(0, vec![true; judge.shape.len()]);
        let rooms = agents.iter().map(|&agent| {
            let mut free = planner.free(agent, judge.claim);
            for unit in planner.on_agent[agent]
                .iter()
                .filter(|it| judge.is_eligible(**it, &contest))
            {
                free.to_mut().add(&planner.unit(*unit).resources);
            }
            let max = judge
                .claim
                .min_tasks()
                .min(self.trial.allowed_on(judge, agent));
            (agent, judge.count(agent, &free, max))
        });
        rooms.filter(|(_, room)| *room > 0).collect()
    }

    /// What was put back changes the shares, so all that is kept is judged once more.
    fn is_plan(&self) -> bool {
        let (judge, trial) = (self.judge, &self.trial);
        trial.placed >= judge.claim.min_tasks()
            && !trial.picks.is_empty()
            && trial.is_legal(judge)
            && trial.victims_are_eligible(judge)
            && trial.rooms_hold(judge, trial.tasks.keys().copied())
    }

    /// Tries the ways to put the rest of a gang on agents with room for so many tasks.
    fn lay_out(&mut self, rooms: &[(usize, u32)], layouts: &mut u32) -> bool {
        let judge = self.judge;
        let rest = judge.claim.min_tasks().saturating_sub(self.trial.placed);
        if rest == 0 {
            *layouts = layouts.saturating_sub(1);
            let agents: Vec<usize> = self.trial.tasks.keys().copied().collect();
            let short = vec![false; judge.shape.len()];
            return self.clear(&agents, short) && !self.trial.picks.is_empty();
        }
        let Some((&(agent, room), others)) = rooms.split_first() else {
            *layouts = layouts.saturating_sub(1);
            return false;
        };
        let beyond = others
            .iter()
            .map(|(_, room)| *room)
            .fold(0, u32::saturating_add);
        let max = room.min(rest).min(self.trial.allowed_on(judge, agent));
        for tasks in (rest.saturating_sub(beyond)..=max).rev() {
            self.trial.set_tasks(judge, agent, tasks);
            if *layouts > 0 && self.lay_out(others, layouts) {
                return true;
            }
        }
        self.trial.set_tasks(judge, agent, 0);
        false
    }

    fn contest(&self, tasks: u32, short: Short) -> Contest {
        self.judge.contest(&self.trial.contest, tasks, short)
    }

    /// Agents with room for more if all went that may, the best first.
    fn closest(&mut self, max: u32) -> Vec<usize> {
        let (judge, planner) = (self.judge, self.judge.planner);
        let roles = 0..planner.cluster().roles.len();
        let gives: Vec<bool> = roles
            .map(|r| judge.reaches(r, &self.trial.contest))
            .collect();
        let is_limited = judge.within_limits() <= self.trial.placed;
        let next = self.trial.placed.saturating_add(1);
        let mut contests: BTreeMap<Short, Contest> = BTreeMap::new();
        let mut ranked = Vec::new();
        let mut nearest = Fraction::ZERO;
        for &agent in self
            .agents
            .iter()
            .filter(|it| judge.covered_on(&self.trial, **it) > 0)
        {
            let tasks = self.trial.tasks_on(agent);
            let mut free = planner.free(agent, judge.claim);
            let units = planner.on_agent[agent].iter().copied();
            let mut units = units
                .filter(|unit| gives[planner.unit(*unit).role])
                .peekable();
            // An estimate of the cost, from the cheapest unit.
            let mut cheapest = None;
            if units.peek().is_some() {
                let short = short_at(judge, agent, tasks.saturating_add(1));
                let contest = contests.entry(short);
                let contest = contest.or_insert_with_key(|short| self.contest(next, short.clone()));
                if let Err(refusal) = judge.may_ask(contest, next) {
                    self.victim_search.note(refusal);
                    if judge.count(agent, &free, 1) == 0 {
                        continue;
                    }
                }
                let missing = missing(judge, agent, &free, tasks.saturating_add(1));
                // The youngest unit of the lowest band stands for the agent.
                let mut first = None;
                for index in units.filter(|unit| judge.is_eligible(*unit, contest)) {
                    let unit = planner.unit(index);
                    self.failure.has_eligible = true;
                    free.to_mut().add(&unit.resources);
                    let key = (
                        unit.band,
                        unit.protected,
                        self.trial.ending_with(judge, index),
                        unit.unsaved,
                        index,
                    );
                    first = first.into_iter().chain([key]).min();
                }
                cheapest = first
                    .filter(|_| self.agents.len() > CANDIDATE_AGENTS)
                    .map(|(.., unit)| rank(judge, &self.trial, (&contest.short, &missing), unit));
            } else if !is_limited && tasks > 0 {
                continue;
            }
            let allowed = tasks.saturating_add(self.trial.allowed_on(judge, agent));
            let count = judge.count(agent, &free, max.min(allowed));
            if count > tasks {
                ranked.push((
                    0,
                    is_off_own_nodes(judge, agent),
                    cheapest.is_none(),
                    cheapest,
                    Reverse(count),
                    agent,
                ));
            } else if let Some(miss) = judge.miss(agent, &free) {
                let (_, want, have) = miss.amounts();
                if self.failure.nearest.is_none() || Fraction::new(have, want) > nearest {
                    nearest = Fraction::new(have, want);
                    self.failure.nearest = Some(miss);
                }
            }
        }
        ranked.sort_unstable();
        if judge.claim.spread.is_some() {
            // The best agent of each domain comes before the second best of any.
            let mut seen: BTreeMap<Option<usize>, usize> = BTreeMap::new();
            for (position, .., agent) in &mut ranked {
                let seen = seen.entry(judge.claim.domain_of(*agent)).or_default();
                *position = std::mem::replace(seen, seen.saturating_add(1));
            }
            ranked.sort_unstable();
        }
        let max = usize::try_from(max).unwrap_or(usize::MAX);
        ranked.truncate(max.saturating_mul(2).max(CANDIDATE_AGENTS));
        ranked.into_iter().map(|(.., agent)| agent).collect()
    }

    /// Places tasks, each where it costs least.
    fn grow(&mut self, close: &[usize], max: u32) {
        let judge = self.judge;
        let first = close.iter().filter_map(|agent| self.look(*agent));
        let mut choices: BinaryHeap<Reverse<Choice>> = first.map(Reverse).collect();
        let mut looks = MAX_REEVALUATIONS;
        while self.trial.placed < max {
            let Some(Reverse(mut choice)) = choices.pop() else {
                break;
            };
            // What was taken since may have made it dearer, or illegal.
            if choice.at != self.trial.placed {
                let Some(again) = self.look(choice.agent) else {
                    continue;
                };
                choice = again;
                looks = looks.saturating_sub(1);
                let next = choices.peek();
                if looks > 0 && next.is_some_and(|Reverse(next)| next.cost < choice.cost) {
                    choices.push(Reverse(choice));
                    continue;
                }
            }
            let tasks = self.trial.tasks_on(choice.agent).saturating_add(1);
            self.trial.set_tasks(judge, choice.agent, tasks);
            self.trial.contest = self.contest(self.trial.placed, choice.short);
            let changed = self.freed_agents(choice.agent, &choice.picks);
            self.trial.take_all(judge, choice.picks);
            // An expected gain pays only for the victims of the first tasks.
            if self.trial.placed == judge.claim.min_tasks()
                && self.trial.expected_gain.iter().any(|it| *it > 0)
            {
                self.trial.expected_gain = judge.total_loss(judge.losses(&self.trial).0);
            }
            let again = changed.into_iter().filter_map(|agent| self.look(agent));
            choices.extend(again.map(Reverse));
        }
    }

    /// What one more task on an agent would cost, if it is legal.
    fn look(&mut self, agent: usize) -> Option<Choice> {
        let (judge, tasks) = (self.judge, self.trial.tasks_on(agent));
        if self.trial.allowed_on(judge, agent) == 0 {
            return None;
        }
        let (mark, at) = (self.trial.picks.len(), self.trial.placed);
        let before = self.trial.contest.clone();
        self.trial.set_tasks(judge, agent, tasks.saturating_add(1));
        let choice = self.clear(&[agent], before.short.clone()).then(|| Choice {
            cost: cost(judge, &self.trial, mark)
                .per_task(self.served_on(agent, mark), is_off_own_nodes(judge, agent)),
            agent,
            picks: self.trial.picks[mark..].to_vec(),
            at,
            short: self.trial.contest.short.clone(),
        });
        self.trial.put_back_from(judge, mark);
        self.trial.contest = before;
        self.trial.set_tasks(judge, agent, tasks);
        choice
    }

    /// The task that was just placed on an agent, and the waiting ones that fit where the picks from
    /// `mark` on run.
    fn served_on(&self, agent: usize, mark: usize) -> u32 {
        let (judge, trial) = (self.judge, &self.trial);
        // The rate limit of fair share may stop after the minimum.
        let wanted = if trial.contest.rule.is_fair() {
            judge.claim.min_tasks()
        } else {
            max_tasks(judge.claim, trial.contest.rule)
        };
        let waiting = wanted.saturating_sub(trial.placed);
        let limited = (0..judge.shape.len()).filter(|kind| judge.room_in(*kind) < trial.placed);
        let by_quota = limited.map(|kind| {
            let freed = trial.picks[mark..]
                .iter()
                .flatten()
                .map(|unit| judge.amount(*unit, kind));
            judge.tasks_in(kind, freed.sum()).saturating_sub(1)
        });
        let waiting = by_quota.fold(waiting, u32::min);
        let more = self
            .freed_agents(agent, &trial.picks[mark..])
            .into_iter()
            .map(|agent| {
                let placed = trial.tasks_on(agent);
                let max = placed.saturating_add(waiting.min(trial.allowed_on(judge, agent)));
                judge
                    .count(agent, &trial.free(judge, agent), max)
                    .saturating_sub(placed)
            });
        more.fold(0, u32::saturating_add)
            .min(waiting)
            .saturating_add(1)
    }

    /// An agent, and the other eligible ones on which these picks run.
    fn freed_agents(&self, agent: usize, picks: &[Vec<usize>]) -> BTreeSet<usize> {
        let agents = picks
            .iter()
            .flatten()
            .map(|unit| self.judge.planner.unit(*unit).agent);
        agents
            .filter(|it| self.agents.binary_search(it).is_ok())
            .chain([agent])
            .collect()
    }

    /// Makes room for the tasks on some agents, if that is legal. `short` is what others lack.
    fn clear(&mut self, agents: &[usize], mut short: Short) -> bool {
        let judge = self.judge;
        for &agent in agents {
            let here = short_at(judge, agent, self.trial.tasks_on(agent));
            short
                .iter_mut()
                .zip(here)
                .for_each(|(all, here)| *all |= here);
        }
        let contest = self.contest(self.trial.placed, short);
        let before = std::mem::replace(&mut self.trial.contest, contest);
        let Trial {
            contest, placed, ..
        } = &self.trial;
        if let Err(refusal) = judge.may_ask(contest, *placed) {
            self.victim_search.note(refusal);
            return false;
        }
        // Each victim was open when it was taken; more kinds may be judged now.
        (before == *contest || self.trial.victims_are_eligible(judge))
            && self.victim_search.clear(&mut self.trial, agents)
    }
}

/// Whether an owner's task would run outside the nodes of its role.
fn is_off_own_nodes(judge: &Judge<'_>, agent: usize) -> bool {
    judge.scope.is_some() && judge.planner.owner(agent).is_none()
}

pub(super) fn to_plan(judge: &Judge<'_>, trial: &Trial) -> Plan {
    let shape = &judge.claim.shape;
    let is_plain = trial.contest.rule == Cause::R1L && judge.losses(trial).0.is_empty();
    let mut plan = Plan {
        rule: (!trial.picks.is_empty()).then_some(if is_plain {
            Cause::R1
        } else {
            trial.contest.rule
        }),
        frees_quota: judge.quota_kinds(trial.placed),
        cost: cost(judge, trial, 0),
        victims: trial.taken.iter().copied().collect(),
        tasks: trial.placed,
        ..Plan::default()
    };
    let mut budget = judge.budget(trial.taken.iter());
    for (&agent, &tasks) in &trial.tasks {
        let free = trial.free(judge, agent);
        let (resources, _) = judge.carve_within(&mut budget, agent, (shape, &free), tasks);
        let endings = judge.planner.cluster().agents[agent].ending.iter();
        let counted: Vec<_> = endings
            .filter(|it| judge.claim.counts_on(it.within, it.is_victim))
            .collect();
        if !counted.is_empty() {
            let mut now = free.into_owned();
            for ending in &counted {
                now.saturating_subtract(&ending.resources);
            }
            if judge.count(agent, &now, tasks) < tasks {
                let last = counted.iter().map(|ending| ending.within).max();
                plan.ready = plan.ready.max(last.unwrap_or(0)).max(1);
            }
        }
        plan.places.push(Place {
            agent,
            tasks,
            resources,
        });
    }
    for kind in judge.exceeded_subclasses(plan.places.iter().map(|place| &place.resources)) {
        if let Err(at) = plan.frees_quota.binary_search(&kind) {
            plan.frees_quota.insert(at, kind);
        }
    }
    plan
}

pub(super) fn agents_for(judge: &Judge<'_>) -> Vec<usize> {
    let agents = &judge.planner.cluster().agents;
    let mut chosen: Vec<usize> = match &judge.claim.agents {
        Some(chosen) => chosen.clone(),
        None => (0..agents.len()).collect(),
    };
    chosen.retain(|agent| agents.get(*agent).is_some_and(|agent| !agent.away));
    chosen.sort_unstable();
    chosen.dedup();
    chosen
}
