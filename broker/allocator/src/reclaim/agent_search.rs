//! Chooses the agents for a preempting claim: greedily, one task after another where its victims
//! cost least.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use mete_model::fit::Miss;
use mete_model::fraction::Fraction;
use mete_model::quota::Cause;

use super::cost::{Cost, cost};
use super::entitlement::{Contest, is_by_right};
use super::judge::{Judge, Refusal};
use super::outcome::{Place, Plan};
use super::planner::Ownership;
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
    /// Some role that could give anything runs on the agents.
    has_givers: bool,
    /// There are units that the rule may take.
    pub(super) is_open: bool,
    /// The agent that comes closest, and what it is short of with all that may be taken from it.
    pub(super) nearest: Option<(usize, Miss)>,
}

/// Places what needs no victims.
pub(super) fn fill(judge: &Judge<'_>, agents: &[usize]) -> Trial {
    let mut trial = Trial::new(judge);
    let most = judge.claim.most().min(judge.within_limits());
    let mut budget = judge.budget([].iter());
    for &agent in agents {
        let rest = most.saturating_sub(trial.placed);
        if rest == 0 {
            break;
        }
        let free = judge.planner.free(agent, judge.claim.grace);
        let most = rest.min(trial.allowed_on(judge, agent));
        let (_, count) = judge.carve_within(&mut budget, agent, (&judge.claim.shape, &free), most);
        if count > 0 {
            trial.set_tasks(judge, agent, count);
        }
    }
    trial
}

impl<'a> AgentSearch<'a> {
    /// Goes on from what needs no victims.
    pub(super) fn new(
        judge: &'a Judge<'a>,
        agents: &'a [usize],
        idle: &Trial,
        (rule, scope): (Cause, usize),
    ) -> Self {
        let mut trial = idle.clone();
        trial.contest = judge.contest((rule, scope), trial.placed, trial.contest.short);
        trial.begun = trial.placed;
        Self {
            judge,
            agents,
            trial,
            victim_search: VictimSearch::new(judge),
            has_givers: false,
            is_open: false,
            nearest: None,
        }
    }

    /// The same, and owners may lose more than the claim gains.
    pub(super) fn without_net(mut self) -> Self {
        self.trial.is_net = false;
        self
    }

    pub(super) fn trial(&self) -> &Trial {
        &self.trial
    }

    /// The plan without the siblings that only keep an ancestor within its guarantee or target.
    /// That they could leave is enough: they would free nothing that the claim needs.
    pub(super) fn into_needed(mut self) -> Trial {
        if self.judge.path.len() > 1 {
            self.trial.bounds_ancestors = false;
            self.trial.trim(self.judge, 0);
        }
        self.trial
    }

    /// Why the claimant may not ask, or whom it may not ask.
    pub(super) fn refusal(&self) -> Option<Refusal> {
        self.victim_search.refusal
    }

    /// Adds tasks with victims as long as it is legal; says whether the result is a plan.
    pub(super) fn take_back(&mut self) -> bool {
        let (claim, rule) = (self.judge.claim, self.trial.contest.rule);
        let most = if is_by_right(rule) {
            // What a gang owns beyond its minimum comes in the same grace.
            claim.count.min(super::MAX_TASKS).max(claim.most())
        } else if rule == Cause::R2L {
            // A large claim that exceeds the target gets only its minimum.
            claim.least()
        } else {
            claim.most()
        };
        let idle = self.trial.clone();
        let close = self.closest(most);
        self.grow(&close, most);
        if self.trial.placed >= claim.least() {
            self.trial.trim(self.judge, 0);
        }
        if self.is_plan()
            || !self.has_givers && close.is_empty()
            || !(2..=SMALL_GANG).contains(&claim.min)
        {
            return self.is_plan();
        }
        self.trial = idle;
        for agent in self.trial.tasks.clone().into_keys() {
            self.trial.set_tasks(self.judge, agent, 0);
        }
        self.lay_out(&self.rooms(&close), &mut { MAX_LAYOUTS })
    }

    /// Agents for a gang, with their room if every role left that gives anything. What is short,
    /// and so who may be taken, depends on the whole layout.
    fn rooms(&self, close: &[usize]) -> Vec<(usize, u32)> {
        let (judge, planner) = (self.judge, self.judge.planner);
        let agents = if self.agents.len() > CANDIDATE_AGENTS {
            close
        } else {
            self.agents
        };
        let rooms = agents.iter().map(|&agent| {
            let mut free = planner.free(agent, judge.claim.grace);
            let units = planner.on_agent[agent]
                .iter()
                .map(|unit| planner.unit(*unit));
            for unit in units.filter(|it| !it.leaving && judge.gives(it.role, &self.trial.contest))
            {
                free.to_mut().add(&unit.resources);
            }
            (agent, judge.count(agent, &free, judge.claim.least()))
        });
        rooms.filter(|(_, room)| *room > 0).collect()
    }

    /// What was put back changes the shares, so all that is kept is judged once more.
    fn is_plan(&self) -> bool {
        let (judge, trial) = (self.judge, &self.trial);
        trial.placed >= judge.claim.least()
            && !trial.picks.is_empty()
            && trial.is_legal(judge)
            && trial.victims_are_open(judge)
            && trial.rooms_hold(judge, trial.tasks.keys().copied())
    }

    /// Tries the ways to put the rest of a gang on agents with room for so many tasks.
    fn lay_out(&mut self, rooms: &[(usize, u32)], layouts: &mut u32) -> bool {
        let judge = self.judge;
        let rest = judge.claim.least().saturating_sub(self.trial.placed);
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
        let most = room.min(rest).min(self.trial.allowed_on(judge, agent));
        for tasks in (rest.saturating_sub(beyond)..=most).rev() {
            self.trial.set_tasks(judge, agent, tasks);
            if *layouts > 0 && self.lay_out(others, layouts) {
                return true;
            }
        }
        self.trial.set_tasks(judge, agent, 0);
        false
    }

    fn contest(&self, tasks: u32, short: Short) -> Contest {
        let Contest { rule, scope, .. } = self.trial.contest;
        self.judge.contest((rule, scope), tasks, short)
    }

    /// Agents with room for more if all went that may, the best first.
    fn closest(&mut self, most: u32) -> Vec<usize> {
        let (judge, planner) = (self.judge, self.judge.planner);
        let roles = 0..planner.cluster().roles.len();
        let gives: Vec<bool> = roles.map(|r| judge.gives(r, &self.trial.contest)).collect();
        let is_limited = judge.within_limits() <= self.trial.placed;
        let next = self.trial.placed.saturating_add(1);
        let mut contests: BTreeMap<Short, Contest> = BTreeMap::new();
        let mut ranked = Vec::new();
        let mut nearest = Fraction::ZERO;
        for &agent in self.agents {
            let tasks = self.trial.tasks_on(agent);
            let mut free = planner.free(agent, judge.claim.grace);
            let units = planner.on_agent[agent].iter().copied();
            let mut units = units
                .filter(|unit| gives[planner.unit(*unit).role])
                .peekable();
            // An estimate of the cost, from the cheapest unit.
            let mut cheapest = None;
            if units.peek().is_some() {
                self.has_givers = true;
                let short = short_at(judge, agent, tasks.saturating_add(1));
                let contest = contests.entry(short);
                let contest = contest.or_insert_with_key(|short| self.contest(next, short.clone()));
                if let Err(refusal) = judge.may_ask(contest, next, [agent].into_iter()) {
                    self.victim_search.note(refusal);
                    if judge.count(agent, &free, 1) == 0 {
                        continue;
                    }
                }
                let missing = missing(judge, agent, &free, tasks.saturating_add(1));
                let missing = judge.size(&contest.short, |kind| missing[kind]);
                for place in units.filter(|unit| judge.is_open(*unit, contest)) {
                    let (unit, ownership) = (planner.unit(place), judge.ownership(place, contest));
                    self.is_open = true;
                    free.to_mut().add(&unit.resources);
                    let size = judge.size(&contest.short, |kind| judge.amount(place, kind));
                    let is_gang = self.trial.broken(judge, place) > 0;
                    let is_owned = ownership == Ownership::Owned;
                    let cost = (is_gang, is_owned, unit.band, size.max(missing), ownership);
                    cheapest = cheapest.into_iter().chain([cost]).min();
                }
            } else if !is_limited && tasks > 0 {
                continue;
            }
            let allowed = tasks.saturating_add(self.trial.allowed_on(judge, agent));
            let count = judge.count(agent, &free, most.min(allowed));
            if count > tasks {
                ranked.push((0, cheapest.is_none(), cheapest, Reverse(count), agent));
            } else if let Some(miss) = judge.miss(agent, &free) {
                let (_, want, have) = miss.amounts();
                if self.nearest.is_none() || Fraction::new(have, want) > nearest {
                    nearest = Fraction::new(have, want);
                    self.nearest = Some((agent, miss));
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
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        ranked.truncate(most.saturating_mul(2).max(CANDIDATE_AGENTS));
        ranked.into_iter().map(|(.., agent)| agent).collect()
    }

    /// Places tasks, each where it costs least.
    fn grow(&mut self, close: &[usize], most: u32) {
        let judge = self.judge;
        let first = close.iter().filter_map(|agent| self.look(*agent));
        let mut choices: BinaryHeap<Reverse<Choice>> = first.map(Reverse).collect();
        let mut looks = MAX_REEVALUATIONS;
        while self.trial.placed < most {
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
            let agents = choice.picks.iter().flatten();
            let agents = agents.map(|unit| judge.planner.unit(*unit).agent);
            let mut changed = BTreeSet::from([choice.agent]);
            changed.extend(agents.filter(|agent| self.agents.binary_search(agent).is_ok()));
            self.trial.take_all(judge, choice.picks);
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
            cost: cost(judge, &self.trial, mark),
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
            contest,
            placed,
            tasks,
            ..
        } = &self.trial;
        if let Err(refusal) = judge.may_ask(contest, *placed, tasks.keys().copied()) {
            self.victim_search.note(refusal);
            return false;
        }
        // Each victim was open when it was taken; more kinds may be judged now.
        (before == *contest || self.trial.victims_are_open(judge))
            && self.victim_search.clear(&mut self.trial, agents)
    }

    /// Why the claimant itself gets nothing, even where nobody had anything to give.
    pub(super) fn why_not(&self, idle: &Trial) -> Option<Refusal> {
        let (judge, next) = (self.judge, idle.placed.saturating_add(1));
        let on_nearest = || {
            let (agent, _) = *self.nearest.as_ref()?;
            let short = short_at(judge, agent, idle.tasks_on(agent).saturating_add(1));
            let contest = self.contest(next, short);
            judge.may_ask(&contest, next, [agent].into_iter()).err()
        };
        let beyond_limits = || {
            let mut whole = idle.clone();
            whole.placed = judge.claim.least();
            let refusal = judge.may_take(&whole).err();
            refusal.filter(|refusal| matches!(refusal, Refusal::Limit { .. }))
        };
        self.refusal().or_else(on_nearest).or_else(beyond_limits)
    }
}

pub(super) fn answer(judge: &Judge<'_>, trial: &Trial) -> Plan {
    let shape = &judge.claim.shape;
    let mut plan = Plan {
        rule: (!trial.picks.is_empty()).then_some(trial.contest.rule),
        frees_quota: judge.quota_kinds(trial.placed),
        takes_guarantee: !judge.falls(trial).0.is_empty(),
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
            .filter(|ending| ending.within <= judge.claim.grace)
            .collect();
        if !counted.is_empty() {
            let mut now = free.into_owned();
            for ending in &counted {
                now.saturating_subtract(&ending.resources);
            }
            if judge.count(agent, &now, tasks) < tasks {
                let last = counted.iter().map(|ending| ending.within).max();
                plan.ready = plan.ready.max(last.unwrap_or(0));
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
