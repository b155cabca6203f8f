//! One round of preemption planning: builds the planner's snapshot of the cluster, plans each claim
//! on it, and converts the plans to tickets. Each ticket is booked in the snapshot, so that later
//! claims of the round do not count on the same victims.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::reclaim::{
    self, Agent, Cluster, Ending, NoPlan, Pace, Plan, Planner, Role, Rules, Unit, over_limit,
};
use mete_allocator::{Short, Targets, View};
use mete_model::fit::fit_on;
use mete_model::quota::{Cause, Charge, RoleQuota};
use mete_model::{
    AgentId, ClaimId, Code, FrameworkId, Resources, RolePath, RunId, Shape, Span, Timestamp,
    Topology,
};
use mete_state::limits::{EVICTION_GRACE, ITEMS_OF_A_CALL};
use mete_state::{Claimant, OpenTicket, PlacePlan, QuotaKinds, Run, State};

use super::domains::{Group, groups};
use super::fair_share::{MOVE_AFTER, moves, pace};
use super::overcommit::Overcommit;
use super::roles::Roles;
use super::{Candidate, Preemption, knows_quota_tickets, reason};
use crate::leader::offers::balance::Balance;
use crate::leader::offers::book::OfferBook;
use crate::leader::offers::declines::Declines;
use crate::leader::offers::earmarks::Earmarks;

/// Rounds between two searches that only explain why a claim waits.
const EXPLAIN_INTERVAL: u64 = 5;

/// The inputs of a planning round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sources<'a> {
    pub(super) state: &'a State,
    pub(super) view: &'a View,
    pub(super) targets: &'a Targets,
    /// The revision of the targets.
    pub(super) revision: u64,
    pub(super) book: &'a OfferBook,
    pub(super) declines: &'a Declines,
    pub(super) earmarks: &'a Earmarks,
    pub(super) preemption: &'a Preemption,
    pub(super) now: Timestamp,
    /// Runs that are certain to end within this time are awaited instead of preempted.
    pub(super) soon: Span,
}

/// The result of planning for a claim.
#[derive(Debug)]
pub(super) enum Found {
    /// A ticket is needed.
    Ticket(Box<OpenTicket>),
    /// Enough is idle, so ordinary offers will serve the claim.
    Room,
    /// Runs that end by themselves will make room in time.
    Ending,
    Nothing(NoPlan),
}

/// The request given to the planner, and its result.
type Planned = (reclaim::Claimant, Result<Plan, NoPlan>);

#[derive(Debug)]
pub(super) struct Planning<'a> {
    sources: Sources<'a>,
    planner: Planner<'a>,
    /// These three map the planner's indexes to roles, agents and runs.
    roles: Roles<'a>,
    agents: Vec<AgentId>,
    units: Vec<(FrameworkId, &'a RunId)>,
    /// The remaining move budget.
    moves: Pace,
    /// Runs that are stopping anyway and are already assigned to a claim of this round.
    given: BTreeSet<(FrameworkId, &'a RunId)>,
}

impl<'a> Planning<'a> {
    pub(super) fn of(sources: Sources<'a>) -> Self {
        let mut cluster = Cluster {
            counted: sources.state.root_quota().counted.clone(),
            capacity: sources.targets.capacity.clone(),
            ..Cluster::default()
        };
        let mut planning = Self {
            sources,
            planner: Planner::default(),
            roles: Roles::of(sources, &mut cluster),
            agents: Vec::new(),
            units: Vec::new(),
            moves: Pace::default(),
            given: BTreeSet::new(),
        };
        planning.take_units(&mut cluster);
        planning
            .roles
            .protect_own_work(sources.targets, &mut cluster);
        planning.set_apart(&mut cluster);
        let capacity = sources.view.capacity();
        cluster.pace = Some(pace(sources.state, &capacity, sources.now));
        planning.moves = moves(sources.state, &capacity, sources.now);
        match Planner::new(cluster) {
            Ok(planner) => planning.planner = planner,
            Err(why) => {
                tracing::error!(?why, "the preemption planner rejected the cluster snapshot")
            }
        }
        for ticket in sources.state.open_tickets() {
            planning.defer_surplus(&Balance::of(ticket, sources.state));
        }
        planning
    }

    fn defer_surplus(&mut self, balance: &Balance<'a>) {
        for (top, surplus) in balance.surplus(self.sources.state) {
            let top = top.and_then(|top| self.roles.place(top.as_str()));
            self.planner.defer(top, &surplus);
        }
    }

    /// Pauses fair share between roles that are thrashing.
    fn set_apart(&self, cluster: &mut Cluster<'a>) {
        for (by, from) in self.sources.preemption.past.thrashing(self.sources.now) {
            if let Some((by, from)) = self.roles.leaf(by).zip(self.roles.leaf(from)) {
                cluster.apart.extend([(by, from), (from, by)]);
            }
        }
    }

    fn take_units(&mut self, cluster: &mut Cluster<'a>) {
        let Sources { state, view, .. } = self.sources;
        let spared = self.sources.preemption.past.spared();
        let quotas = self.roles.paths().iter().map(|role| state.role(role));
        let quotas: Vec<Option<&RoleQuota>> = quotas.map(|role| Some(&role?.quota)).collect();
        let mut gangs: BTreeMap<(FrameworkId, &'a ClaimId), usize> = BTreeMap::new();
        for agent in state.agents() {
            let Some(seen) = view.agent(agent.id) else {
                continue;
            };
            let place = self.agents.len();
            let mut ending = Vec::new();
            // Overhead runs are left out, so they are never victims.
            for run in state.runs_on(agent.id).filter(|run| !run.is_overhead()) {
                let Some(role) = self.roles.place(run.role.as_str()) else {
                    continue;
                };
                let is_asked = state.ticket_of_run(run.framework, &run.id).is_some();
                let ends = (!is_asked).then(|| self.ends_within(run)).flatten();
                if let Some(within) = ends {
                    ending.push(Ending {
                        within: within.0,
                        resources: run.resources.clone(),
                    });
                }
                let gang = run.claim.as_ref().filter(|_| run.terms.min > 1);
                let gang = gang.map(|claim| {
                    *gangs.entry((run.framework, claim)).or_insert_with(|| {
                        cluster.gangs.push(run.terms.min);
                        cluster.gangs.len().saturating_sub(1)
                    })
                });
                let started = run.started.unwrap_or(run.launched);
                let age = self.sources.now.since(started).0;
                let quota = quotas.get(role).copied().flatten();
                let is_fresh = quota.is_some_and(|quota| age < quota.min_runtime.0);
                let was_hit =
                    !spared.is_empty() && spared.contains(&(run.framework, run.id.task.clone()));
                if is_fresh || was_hit {
                    cluster.settling.insert(cluster.units.len());
                }
                if !seen.schedulable && !is_asked && ends.is_none() {
                    cluster.capacity.add(&Charge::of(&run.resources));
                }
                // Preemption cannot free a port that the node no longer offers.
                let mut resources = Cow::Borrowed(&run.resources);
                let ports = run.resources.ports().intersection(seen.total.ports());
                if ports != *run.resources.ports() {
                    resources.to_mut().set_ports(ports);
                }
                cluster.units.push(Unit {
                    role: self.roles.leaf_of(role),
                    agent: place,
                    resources,
                    band: run.terms.band,
                    gang,
                    age,
                    unsaved: age,
                    restarts: run.id.attempt.saturating_sub(1),
                    preference: 0,
                    no_reclaim: run.terms.no_reclaim,
                    moves: self.elsewhere(run, quota),
                    leaving: is_asked || ends.is_some(),
                });
                self.units.push((run.framework, &run.id));
            }
            // Of an agent that takes no tasks, only what stays there counts.
            if seen.active && !seen.schedulable {
                cluster.capacity.subtract(&Charge::of(&seen.total));
            }
            self.agents.push(agent.id);
            cluster.totals.push(&seen.total);
            cluster.agents.push(Agent {
                free: seen.free.clone(),
                ending,
                away: !seen.schedulable,
                topology: view
                    .site(agent.id)
                    .and_then(|site| site.for_picking().cloned()),
            });
        }
    }

    /// The run's shape, if it is movable and its constraints exclude no node.
    fn elsewhere(&self, run: &Run, quota: Option<&RoleQuota>) -> Option<&'a Shape> {
        let constraints = &run.terms.constraints;
        let is_soft = (constraints.spread.as_ref())
            .is_some_and(|it| it.most == 0 && it.label == mete_model::constraints::NODE);
        let is_free = quota?.movable && constraints.len() == usize::from(is_soft);
        let claim = run.claim.as_ref().filter(|_| is_free)?;
        let record = self.sources.state.claim(run.framework, claim)?;
        Some(&record.claim.shape)
    }

    /// When a run is certain to have ended, if that is soon.
    fn ends_within(&self, run: &Run) -> Option<Span> {
        let Sources { now, soon, .. } = self.sources;
        let killed = run.kill.as_ref();
        let killed = killed.map(|kill| kill.since.after(run.kill_grace()));
        let limit = run.started.zip(run.spec.time_limit);
        let limit = limit.map(|(started, limit)| started.after(limit).after(run.kill_grace()));
        let end = killed.into_iter().chain(limit).min()?;
        // An overdue run has not freed its resources yet.
        let within = end.since(now).max(Span(1));
        // A run that is being killed always counts, however long it takes.
        (run.kill.is_some() || within <= soon).then_some(within)
    }

    /// Plans for a claim and books its ticket.
    pub(super) fn plan(&mut self, candidate: &Candidate<'a>) -> Found {
        let claim = &candidate.record.claim;
        let Some(role) = self.roles.leaf(&claim.role) else {
            return Found::Room;
        };
        let Some((claimant, plan)) = self.search(candidate, role) else {
            return Found::Room;
        };
        let plan = match plan {
            Ok(plan) => plan,
            Err(why) => {
                if why == NoPlan::Later {
                    self.stop_fairness();
                }
                let Some(plan) = self.move_for(candidate, &claimant) else {
                    return Found::Nothing(why);
                };
                plan
            }
        };
        let is_set = self.sources.state.missing_sets(candidate.record) > 1;
        let together = claimant.min > 1 || is_set;
        let mut frees_quota = QuotaKinds::default();
        if plan.rule.is_some() && knows_quota_tickets(self.sources.state) {
            frees_quota.0.clone_from(&plan.frees_quota);
            if self.needs_all_victims(candidate, &plan) {
                let task = Charge::of_shape(&claim.shape);
                frees_quota.0 = task.iter().map(|(kind, _)| kind.clone()).collect();
            }
        }
        let (cause, places) = match plan.rule {
            Some(cause) => {
                let everywhere = together || !frees_quota.is_empty();
                let mut places = self.places(&plan, &claim.shape, everywhere);
                if matches!(cause, Cause::R1 | Cause::R1L) {
                    self.name_stopping(&mut places, candidate.grace);
                }
                // The planner also reports `R1L` for a victim that merely ranks as owned.
                let is_plain = cause == Cause::R1L && !plan.takes_guarantee;
                (if is_plain { Cause::R1 } else { cause }, places)
            }
            // Book the idle resources against the other sets. The cause is replaced later.
            None if plan.ready == 0 && is_set => {
                (Cause::R1, self.places(&plan, &claim.shape, true))
            }
            None if plan.ready == 0 => return Found::Room,
            None => {
                let owned = self.owned_tasks(candidate).min(claimant.count);
                if owned < claimant.min.max(1) {
                    return Found::Ending;
                }
                let min = if together { claimant.min } else { 0 };
                let places = self.stopping(&plan, (&claim.shape, owned), (min, candidate.grace));
                if places.is_empty() {
                    return Found::Ending;
                }
                (Cause::R1, places)
            }
        };
        self.book(&plan, (&claim.role, role), &places);
        Found::Ticket(Box::new(OpenTicket {
            cause,
            claimant: Some(Claimant {
                framework: candidate.record.framework,
                claim: claim.id.clone(),
            }),
            role: Some(claim.role.clone()),
            places,
            frees_quota,
            deadline: self.sources.now.after(candidate.grace),
            kill_grace: EVICTION_GRACE,
            targets: self.sources.revision,
        }))
    }

    /// Why the guarantee gives no plan to an owner whose fair share is deferred.
    pub(super) fn guarantee_obstacle(
        &self,
        candidate: &Candidate<'_>,
    ) -> Option<(Code, Option<Short>)> {
        let preemption = self.sources.preemption;
        if let Some(last) = preemption.verdicts.get(&candidate.key())
            && last.is_deferred
            && !preemption.rounds.is_multiple_of(EXPLAIN_INTERVAL)
        {
            return last.why.clone();
        }
        let role = self.roles.leaf(&candidate.record.claim.role)?;
        let as_owner = Candidate {
            rules: Rules::Guarantee,
            ..*candidate
        };
        let (_, plan) = self.search(&as_owner, role)?;
        reason(&plan.err()?)
    }

    /// Whether a ticket must keep its idle room and its victims whatever else becomes free. One for
    /// a band would give the idle room of several places away, which delays an owner and makes a
    /// gang start over. One for a guarantee would spare a victim whenever a task of the owner ends
    /// beside it, which brings the owner nothing.
    fn needs_all_victims(&self, candidate: &Candidate<'_>, plan: &Plan) -> bool {
        let Sources { state, book, .. } = self.sources;
        let mut agents = plan
            .places
            .iter()
            .filter_map(|it| self.agents.get(it.agent));
        let has_own = |agent: &AgentId| {
            let mut runs = state.runs_on(*agent);
            runs.any(|run| run.role == candidate.record.claim.role)
                || book.offered_of_agent(*agent).is_some()
        };
        if plan.rule == Some(Cause::R0) {
            return (candidate.is_owned || candidate.together > 1) && plan.places.len() > 1;
        }
        matches!(plan.rule, Some(Cause::R1 | Cause::R1L))
            && candidate.tasks > plan.tasks
            && agents.any(has_own)
    }

    /// Plans in each candidate domain and keeps the plan with the fewest victims; `None` if there
    /// is no domain.
    fn search(&self, candidate: &Candidate<'_>, role: usize) -> Option<Planned> {
        let mut best: Option<Planned> = None;
        for group in self.groups_for(candidate) {
            let mut claimant = candidate.claimant(role, group);
            claimant.insists = self.sources.state.insists(&candidate.record.claim.role);
            if candidate.record.claim.terms.no_reclaim {
                // What a parent owns, a sibling could take back.
                let is_own_work = role >= self.roles.paths().len();
                claimant.levels = Some(if is_own_work { 2 } else { 1 });
            }
            if claimant.count < claimant.min {
                continue;
            }
            let mut plan = self.planner.plan(&claimant, candidate.rules);
            let all = self.owned_tasks(candidate).min(claimant.count);
            if plan.is_err() && claimant.min <= 1 && all > 1 {
                // A victim too large to preempt for one task may be justified for all of them.
                let min = std::mem::replace(&mut claimant.min, all);
                match self.planner.plan(&claimant, candidate.rules) {
                    Ok(found) => plan = Ok(found),
                    Err(_) => claimant.min = min,
                }
            }
            let is_idle = matches!(&plan, Ok(plan) if plan.victims.is_empty());
            let is_better = match (&plan, best.as_ref().map(|(_, best)| best)) {
                (_, None) | (Ok(_), Some(Err(_))) => true,
                (Ok(plan), Some(Ok(best))) => plan.victims.len() < best.victims.len(),
                (Err(_), Some(_)) => false,
            };
            if is_better {
                best = Some((claimant, plan));
            }
            if is_idle {
                break;
            }
        }
        best
    }

    /// How many more tasks fit the role's guarantee plus `more`, after its usage, offers and
    /// tickets. The kind that allows the most counts.
    fn tasks_within(&self, role: &Role, shape: &Shape, more: &Charge) -> u32 {
        let task = Charge::of_shape(shape);
        let guaranteed = &self.sources.targets.guaranteed;
        let kinds = task.iter().filter(|(kind, _)| guaranteed.contains(kind));
        let tasks = kinds.filter_map(|(kind, want)| {
            let has = [&role.used, &role.offered, &role.promised].map(|it| it.get(kind));
            let has = has.into_iter().fold(0, u64::saturating_add);
            let max = role.guarantee.get(kind).saturating_add(more.get(kind));
            max.saturating_sub(has).checked_div(want)
        });
        u32::try_from(tasks.max().unwrap_or(0)).unwrap_or(u32::MAX)
    }

    /// The claim's role and its ancestors.
    fn path(&self, candidate: &Candidate<'_>) -> impl Iterator<Item = &Role> {
        let role = |place: Option<usize>| self.planner.cluster().roles.get(place?);
        let leaf = role(self.roles.leaf(&candidate.record.claim.role));
        std::iter::successors(leaf, move |below| role(below.parent))
    }

    /// Tasks of a claim that its role or an ancestor still owns.
    pub(super) fn owned_tasks(&self, candidate: &Candidate<'_>) -> u32 {
        let owned =
            |role| self.tasks_within(role, &candidate.record.claim.shape, &Charge::default());
        self.path(candidate).map(owned).max().unwrap_or(0)
    }

    /// Tasks of a claim that its role gets when the ancestors' guarantees are divided by weight.
    fn inherited_tasks(&self, candidate: &Candidate<'_>) -> u32 {
        let claim = &candidate.record.claim;
        let both = self
            .path(candidate)
            .next()
            .zip(self.sources.targets.of_work(&claim.role));
        both.map_or(0, |(role, it)| {
            self.tasks_within(role, &claim.shape, &it.inherited)
        })
    }

    /// The inherited tasks of a claim, if it owns and wants more than those.
    pub(super) fn first_part(&self, candidate: &Candidate<'_>) -> Option<u32> {
        let part = self.inherited_tasks(candidate);
        (part < self.owned_tasks(candidate).min(candidate.tasks)).then_some(part)
    }

    /// Ends fair-share preemption for this round.
    pub(super) fn stop_fairness(&mut self) {
        self.planner.stop_fairness();
    }

    /// Plans moves that make room for one task of a long-waiting claim, within the budget.
    fn move_for(
        &mut self,
        candidate: &Candidate<'a>,
        claimant: &reclaim::Claimant,
    ) -> Option<Plan> {
        let Sources { now, .. } = self.sources;
        if candidate.record.submitted.after(MOVE_AFTER) > now {
            return None;
        }
        let plan = self.planner.move_for(claimant)?;
        let mut moved = Charge::default();
        let units = &self.planner.cluster().units;
        for unit in plan.victims.iter().filter_map(|unit| units.get(*unit)) {
            moved.add(&Charge::of(&unit.resources));
        }
        let Pace { left, is_rested } = &mut self.moves;
        let is_within = moved.iter().all(|(kind, moved)| moved <= left.get(kind));
        if !(is_within || *is_rested) {
            return None;
        }
        left.subtract(&moved);
        *is_rested = false;
        Some(plan)
    }

    /// The candidate domains for a claim, without agents on which its framework has a decline for
    /// the role.
    fn groups_for(&self, candidate: &Candidate<'_>) -> Vec<Group> {
        let (framework, role) = (candidate.record.framework, &candidate.record.claim.role);
        let declined = self.sources.declines.of_framework(framework);
        let declined = declined.filter(|(key, _)| key.1 == *role);
        let declined: BTreeSet<AgentId> = declined.map(|(key, _)| key.2).collect();
        let Sources { state, view, .. } = self.sources;
        let round = self.sources.preemption.rounds;
        groups(
            (state, view),
            candidate.record,
            (&self.agents, &declined),
            round,
        )
    }

    /// Converts a plan to each agent's task resources and victims. Unless the tasks start together,
    /// agents that need no victim are left to ordinary offers.
    fn places(&self, plan: &Plan, shape: &Shape, together: bool) -> Vec<PlacePlan> {
        let mut places: BTreeMap<AgentId, PlacePlan> = BTreeMap::new();
        let empty = |agent| PlacePlan {
            agent,
            slots: Vec::new(),
            victims: Vec::new(),
        };
        let units = &self.planner.cluster().units;
        for unit in &plan.victims {
            let agent = units.get(*unit).map(|unit| unit.agent);
            let agent = agent.and_then(|place| self.agents.get(place));
            if let (Some(agent), Some((framework, run))) = (agent, self.units.get(*unit)) {
                let place = places.entry(*agent).or_insert_with(|| empty(*agent));
                place.victims.push((*framework, (*run).clone()));
            }
        }
        // Preempting a licence holder serves tasks on any agent.
        let from_anywhere = !shape.counted.is_empty();
        for place in &plan.places {
            let Some(agent) = self.agents.get(place.agent) else {
                continue;
            };
            if !together && !from_anywhere && !places.contains_key(agent) {
                continue;
            }
            let topology = self.sources.view.topology(*agent);
            let slots = split(shape, (&place.resources, topology), place.tasks);
            let entry = places.entry(*agent).or_insert_with(|| empty(*agent));
            entry.slots = slots;
        }
        places.into_values().collect()
    }

    /// Assigns runs that are already stopping to an owner's ticket, so that two claims do not wait
    /// for the same run. If `min` tasks must start together, idle agents are included too.
    fn stopping(
        &mut self,
        plan: &Plan,
        (shape, mut owned): (&Shape, u32),
        (min, grace): (u32, Span),
    ) -> Vec<PlacePlan> {
        let view = self.sources.view;
        let (mut places, mut given) = (Vec::new(), BTreeSet::new());
        for place in &plan.places {
            let agent = self.agents.get(place.agent);
            let Some((agent, seen)) = agent.and_then(|id| Some((*id, view.agent(*id)?))) else {
                continue;
            };
            let topology = view.topology(agent);
            let slots = split(shape, (&place.resources, topology), place.tasks.min(owned));
            let mut need = Resources::default();
            slots.iter().for_each(|slot| need.add(slot));
            let mut room = seen.free.clone();
            let stopping = self.stopping_until(agent, (&mut room, &need), grace);
            let victims = stopping.iter().map(|(of, run)| (*of, (*run).clone()));
            let victims: Vec<(FrameworkId, RunId)> = victims.collect();
            let is_wanted = !victims.is_empty() || min > 0 && !slots.is_empty();
            if is_wanted && room.contains(&need) {
                owned = owned.saturating_sub(place.tasks);
                given.extend(stopping);
                places.push(PlacePlan {
                    agent,
                    slots,
                    victims,
                });
            }
        }
        let slots: usize = places.iter().map(|place| place.slots.len()).sum();
        if given.is_empty() || u32::try_from(slots).is_ok_and(|slots| slots < min) {
            return Vec::new();
        }
        self.given.extend(given);
        places.sort_by_key(|place| place.agent);
        places
    }

    /// Adds the stopping runs that an owner's ticket counts on to its victims, so that the next
    /// ticket does not count on them too.
    fn name_stopping(&mut self, places: &mut [PlacePlan], grace: Span) {
        let Sources { state, view, .. } = self.sources;
        for place in places {
            let Some(seen) = view.agent(place.agent) else {
                continue;
            };
            let (mut room, mut need) = (seen.free.clone(), Resources::default());
            place.slots.iter().for_each(|slot| need.add(slot));
            let leave = place.victims.iter();
            leave
                .filter_map(|(framework, run)| state.run(*framework, run))
                .for_each(|run| room.add(&run.resources));
            let stopping = self.stopping_until(place.agent, (&mut room, &need), grace);
            let named = stopping.iter().map(|(of, run)| (*of, (*run).clone()));
            place.victims.extend(named);
            self.given.extend(stopping);
        }
    }

    /// Picks unassigned runs that stop within the grace, soonest first, until `room` covers `need`.
    fn stopping_until(
        &self,
        agent: AgentId,
        (room, need): (&mut Resources, &Resources),
        grace: Span,
    ) -> Vec<(FrameworkId, &'a RunId)> {
        let state = self.sources.state;
        let stopping = state.stopping_on(agent).filter_map(|run| {
            let is_free = !self.given.contains(&(run.framework, &run.id));
            let within = self.ends_within(run).filter(|within| *within <= grace)?;
            is_free.then_some((within, run))
        });
        let mut stopping: Vec<(Span, &Run)> = stopping.collect();
        stopping.sort_by_key(|(within, _)| *within);
        let mut named = Vec::new();
        for (_, run) in stopping {
            if !room.contains(need) {
                room.add(&run.resources);
                named.push((run.framework, &run.id));
            }
        }
        named
    }

    /// Books a ticket, so that later claims of the round do not count on the same resources. Agents
    /// left to ordinary offers are not booked.
    fn book(&mut self, plan: &Plan, (path, role): (&'a RolePath, usize), places: &[PlacePlan]) {
        let is_kept = |agent: usize| {
            let agent = self.agents.get(agent);
            places.iter().any(|place| agent == Some(&place.agent))
        };
        let mut plan = plan.clone();
        plan.places.retain(|place| is_kept(place.agent));
        self.planner.book(role, &plan);
        let state = self.sources.state;
        let victims = plan.victims.iter().filter_map(|unit| self.units.get(*unit));
        let victims = victims.filter_map(|(framework, run)| state.run(*framework, run));
        let places = places.iter().map(|it| (it.agent, &it.slots[..]));
        let balance = Balance::new(Some(path), places, victims);
        self.defer_surplus(&balance);
    }

    /// A ticket that makes room on an overcommitted agent, if anything there is borrowed. Other
    /// tasks go before pods.
    pub(super) fn relieve(&mut self, node: &Overcommit) -> Option<OpenTicket> {
        let state = self.sources.state;
        let agent = self.agents.iter().position(|it| *it == node.agent)?;
        let is_pod = |unit: usize| {
            let run = self.units.get(unit).and_then(|(of, id)| state.run(*of, id));
            run.is_some_and(|run| state.is_pod(&run.spec))
        };
        let plan = Plan {
            victims: self.planner.relieve(agent, &node.excess, is_pod),
            ..Plan::default()
        };
        let first = self.planner.cluster().units.get(*plan.victims.first()?)?;
        // The plan has no places, so it promises that role nothing.
        self.planner.book(first.role, &plan);
        Some(OpenTicket {
            cause: Cause::Limit,
            claimant: None,
            role: None,
            places: self.places(&plan, &Shape::default(), false),
            frees_quota: QuotaKinds::default(),
            deadline: self.sources.now.after(node.grace),
            kill_grace: EVICTION_GRACE,
            targets: self.sources.revision,
        })
    }

    /// Tickets that bring a role back under its limit.
    pub(super) fn over_limit(&mut self, path: &'a RolePath) -> Vec<OpenTicket> {
        let Some(role) = self.roles.place(path.as_str()) else {
            return Vec::new();
        };
        let victims = over_limit(self.planner.cluster(), role);
        let quota = self.sources.state.role(path).map(|role| &role.quota);
        let grace = quota.map(|quota| quota.grace).unwrap_or_default();
        let mut tickets = Vec::new();
        for victims in victims.chunks(ITEMS_OF_A_CALL) {
            let plan = Plan {
                victims: victims.to_vec(),
                ..Plan::default()
            };
            let places = self.places(&plan, &Shape::default(), false);
            self.book(&plan, (path, role), &places);
            tickets.push(OpenTicket {
                cause: Cause::Limit,
                claimant: None,
                role: Some(path.clone()),
                places,
                frees_quota: QuotaKinds::default(),
                deadline: self.sources.now.after(grace),
                kill_grace: EVICTION_GRACE,
                targets: self.sources.revision,
            });
        }
        tickets
    }
}

/// Splits a placement's resources into those of each task.
fn split(
    shape: &Shape,
    (resources, topology): (&Resources, Option<&Topology>),
    tasks: u32,
) -> Vec<Resources> {
    let mut rest = resources.clone();
    let mut slots = Vec::new();
    while u32::try_from(slots.len()).is_ok_and(|so_far| so_far < tasks)
        && let Ok(slot) = fit_on(shape, &rest, topology)
    {
        rest.saturating_subtract(&slot);
        slots.push(slot);
    }
    slots
}
