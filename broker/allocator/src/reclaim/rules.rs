//! Tries the preemption rules for one claim in their order, and says why none applies.

use std::collections::BTreeMap;

use mete_model::quota::{Cause, Charge};

use super::agent_search::{AgentSearch, Failure, agents_for, fill, to_plan};
use super::cost::cost;
use super::judge::{Judge, Refusal};
use super::outcome::{NoPlan, Plan};
use super::planner::Planner;
use super::problem::{Claimant, Rules};
use super::schedule::Booking;
use super::scope::Scope;
use super::shortage::short_at;
use super::trial::Trial;

/// Roles whose victims are chosen again by their stated priorities, in one plan.
const MAX_FOCUS_ROLES: usize = 8;

impl Planner<'_> {
    /// Plans by the first rule that gives the claim anything.
    ///
    /// # Errors
    /// Why there is no plan.
    pub fn plan(&self, claim: &Claimant, rules: Rules) -> Result<Plan, NoPlan> {
        self.plan_owned(claim).or_else(|as_owner| {
            let causes = [&[Cause::R0], rules.fair_causes()].concat();
            let other = self.plan_by(claim, &causes);
            other.map_err(|why| {
                if as_owner == NoPlan::NotEntitled {
                    why
                } else {
                    as_owner
                }
            })
        })
    }

    /// Plans for the tasks that a guarantee covers.
    ///
    /// # Errors
    /// Why there is no plan.
    pub fn plan_owned(&self, claim: &Claimant) -> Result<Plan, NoPlan> {
        let mut judge = Judge::new(self, claim)?;
        judge.padding = judge.find_padding();
        let agents = agents_for(&judge);
        let (mut best, mut blocked) = (None::<Plan>, Vec::new());
        for scope in judge.scopes() {
            judge.scope = Some(scope.clone());
            let idle = fill(&judge, &agents, Cause::R1);
            let plan = match search(&mut judge, &agents, &idle) {
                Ok(trial) => to_plan(&judge, &trial),
                Err(_) if idle.placed >= claim.min_tasks() => to_plan(&judge, &idle),
                Err(failure) => {
                    blocked.push((scope, idle, failure));
                    continue;
                }
            };
            if plan.tasks >= claim.count {
                return Ok(plan);
            }
            best = best.filter(|best| best.tasks >= plan.tasks).or(Some(plan));
        }
        if let Some(plan) = best {
            return Ok(plan);
        }
        let mut reason = None;
        for (scope, idle, failure) in blocked {
            judge.scope = Some(scope);
            match take_from_owners(&mut judge, &agents, idle, failure) {
                Ok(plan) => return Ok(plan),
                Err(why) => reason = reason.or(Some(why)),
            }
        }
        Err(reason.unwrap_or(NoPlan::NotEntitled))
    }

    /// Plans by band, fair share or idle GPUs.
    ///
    /// # Errors
    /// Why there is no plan.
    pub fn plan_by(&self, claim: &Claimant, causes: &[Cause]) -> Result<Plan, NoPlan> {
        let mut judge = Judge::new(self, claim)?;
        let agents = agents_for(&judge);
        let mut idle = fill(&judge, &agents, Cause::R0);
        let mut reason = judge.limit_in_the_way().unwrap_or(NoPlan::NotEntitled);
        for &rule in causes
            .iter()
            .filter(|it| **it != Cause::R0 || self.runs_below(claim.band))
        {
            idle.contest.rule = rule;
            let failure = match judge
                .check_supply(&agents, &idle)
                .and_then(|()| search(&mut judge, &agents, &idle))
            {
                Ok(trial) => return Ok(to_plan(&judge, &trial)),
                Err(failure) => failure,
            };
            if failure.saw(|it| *it == Refusal::Pace) {
                reason = NoPlan::Later;
            } else if failure.saw(|it| *it == Refusal::Credit) && reason != NoPlan::Later {
                reason = NoPlan::NoCredit(judge.credit_wait.get());
            } else if rule == Cause::R0 && failure.has_eligible {
                reason = obstacle(&judge, &idle, failure);
            }
        }
        if idle.placed >= claim.min_tasks() {
            return Ok(to_plan(&judge, &idle));
        }
        Err(reason)
    }

    /// Whether a claim may take the victims of a booking that is not entered. Its `other_demand` is all
    /// that its role gains. Fair share has paid already, so only the victims' guarantees bind it.
    #[must_use]
    pub fn may_take(&self, claim: &Claimant, booking: &Booking, cause: Cause) -> bool {
        Judge::new(self, claim)
            .ok()
            .is_none_or(|judge| self.judge_victims(judge, booking, cause, &[]).is_some())
    }

    /// The same for a booking whose guarantee is settled, so that its role's other slots do not count
    /// against it. Returns the rule that the victims need after the `open` tickets.
    #[must_use]
    pub fn rule_for(
        &self,
        claim: &Claimant,
        booking: &Booking,
        cause: Cause,
        open: &[Booking],
    ) -> Option<Cause> {
        let mut judge = Judge::new(self, claim).ok()?;
        for role in self.up(claim.role) {
            for (index, kind) in judge.kinds.iter().enumerate() {
                let uncounted = self
                    .uncounted(role, kind, true)
                    .saturating_sub(self.uncounted(role, kind, false));
                let promised = self.cluster().roles[role].promised.get(kind);
                judge
                    .uncounted
                    .add(role, index, promised.saturating_sub(uncounted));
            }
        }
        self.judge_victims(judge, booking, cause, open)
    }

    fn judge_victims(
        &self,
        mut judge: Judge<'_>,
        booking: &Booking,
        cause: Cause,
        open: &[Booking],
    ) -> Option<Cause> {
        let mut picks: BTreeMap<_, Vec<usize>> = BTreeMap::new();
        for &unit in booking.victims.iter().filter(|it| !self.unit(**it).leaving) {
            picks
                .entry(self.unit(unit).gang.ok_or(unit))
                .or_default()
                .push(unit);
        }
        let as_owner = matches!(cause, Cause::R1 | Cause::R1L);
        let scopes = scopes(&mut judge, as_owner);
        judge.count_replacements(open);
        if scopes.iter().flatten().any(|it| it.level == 0) {
            picks.retain(|_, units| !units.iter().all(|it| judge.takes_over(*it)));
        }
        let plain = if as_owner { Cause::R1 } else { cause };
        if picks.is_empty() {
            return Some(plain);
        }
        scopes.into_iter().find_map(|scope| {
            judge.scope = scope;
            let mut trial = Trial::new(&judge, if as_owner { Cause::R1L } else { Cause::R0 });
            let mut short = trial.contest.short.clone();
            for slots in booking.slots.chunk_by(|one, other| one.0 == other.0) {
                let tasks = u32::try_from(slots.len()).unwrap_or(u32::MAX);
                trial.tasks.insert(slots[0].0, tasks);
                let here = short_at(&judge, slots[0].0, tasks);
                short
                    .iter_mut()
                    .zip(here)
                    .for_each(|(all, here)| *all |= here);
            }
            trial.contest.takes_owned = as_owner;
            trial.contest = judge.contest(&trial.contest, 1, short);
            trial.expected_gain = judge
                .kinds
                .iter()
                .map(|it| judge.claim.other_demand.get(it))
                .collect();
            trial.take_all(&judge, picks.values().cloned().collect());
            let stands = (cause.is_fair() || trial.victims_are_eligible(&judge))
                && judge.may_be_taken(&trial).is_ok();
            stands.then(|| {
                if judge.losses(&trial).0.is_empty() {
                    plain
                } else {
                    Cause::R1L
                }
            })
        })
    }

    /// Places the claim's minimum without a further victim, within a guarantee if `as_owner`.
    #[must_use]
    pub fn place(&self, claim: &Claimant, as_owner: bool) -> Option<Plan> {
        let mut judge = Judge::new(self, claim).ok()?;
        let agents = agents_for(&judge);
        scopes(&mut judge, as_owner).into_iter().find_map(|scope| {
            judge.scope = scope;
            let idle = fill(&judge, &agents, Cause::R0);
            (idle.placed >= claim.min_tasks()).then(|| to_plan(&judge, &idle))
        })
    }
}

/// The guarantees to try, or one try without any.
fn scopes(judge: &mut Judge<'_>, as_owner: bool) -> Vec<Option<Scope>> {
    if !as_owner {
        return vec![None];
    }
    judge.padding = judge.find_padding();
    judge.scopes().into_iter().map(Some).collect()
}

/// Searches for victims. Priorities compare only within a role, so they are applied afterwards, to
/// one role at a time.
fn search(judge: &mut Judge<'_>, agents: &[usize], idle: &Trial) -> Result<Trial, Failure> {
    let planner = judge.planner;
    let mut best = AgentSearch::run(judge, agents, idle)?;
    let mut highest: Vec<_> = best.taken.iter().map(|it| planner.unit(*it)).collect();
    highest.sort_by_key(|unit| (unit.role, std::cmp::Reverse(unit.priority)));
    highest.dedup_by_key(|unit| unit.role);
    highest.retain(|unit| {
        planner.of_role[unit.role]
            .iter()
            .any(|it| planner.unit(*it).priority < unit.priority)
    });
    for unit in highest.into_iter().take(MAX_FOCUS_ROLES) {
        judge.focus = Some((unit.role, best.taken.clone()));
        if let Ok(other) = AgentSearch::run(judge, agents, idle) {
            let (old, new) = (cost(judge, &best, 0), cost(judge, &other, 0));
            if other.placed >= best.placed
                && (new.severity, new.priorities) < (old.severity, old.priorities)
            {
                best = other;
            }
        }
    }
    judge.focus = None;
    Ok(best)
}

/// Plans for an owner for whom no borrowed work makes room.
fn take_from_owners(
    judge: &mut Judge<'_>,
    agents: &[usize],
    mut idle: Trial,
    failure: Failure,
) -> Result<Plan, NoPlan> {
    idle.contest.rule = Cause::R1L;
    let mut too_large = None;
    if failure.saw(|it| *it == Refusal::Owner) || !judge.planner.hosts.is_empty() {
        match search(judge, agents, &idle) {
            Ok(trial) => return Ok(to_plan(judge, &trial)),
            Err(failure) if failure.saw(|it| matches!(it, Refusal::Indivisible(_))) => {
                if let Some(plan) = plan_with_joint_gain(judge, agents, idle.clone()) {
                    return Ok(plan);
                }
                too_large = indivisible_loss(judge, agents, idle.clone());
            }
            Err(_) => {}
        }
    }
    idle.contest.takes_owned = true;
    match search(judge, agents, &idle) {
        Ok(trial) => Ok(to_plan(judge, &trial)),
        Err(_) => Err(too_large.unwrap_or_else(|| obstacle(judge, &idle, failure))),
    }
}

/// A victim that is too large for the first task may be justified by all that follow.
fn plan_with_joint_gain(judge: &mut Judge<'_>, agents: &[usize], mut idle: Trial) -> Option<Plan> {
    let claim = judge.claim;
    for (kind, gain) in idle.expected_gain.iter_mut().enumerate() {
        let others = claim.other_demand.get(&judge.kinds[kind]);
        *gain = judge
            .want(kind, claim.count)
            .saturating_add(others)
            .min(judge.unused(judge.level(), kind));
    }
    let trial = search(judge, agents, &idle).ok()?;
    let losses = judge
        .total_loss(judge.losses(&trial).0)
        .into_iter()
        .enumerate();
    let debt: Charge = losses
        .map(|(kind, loss)| {
            (
                judge.kinds[kind].clone(),
                loss.saturating_sub(judge.gain(&trial, kind)),
            )
        })
        .collect();
    let is_payable = debt
        .iter()
        .all(|(kind, debt)| debt <= claim.other_demand.get(kind));
    is_payable.then(|| Plan {
        debt,
        ..to_plan(judge, &trial)
    })
}

/// What owners would lose, if that alone is in the way.
fn indivisible_loss(judge: &Judge<'_>, agents: &[usize], mut idle: Trial) -> Option<NoPlan> {
    idle.is_net = false;
    let mut trial = AgentSearch::run(judge, agents, &idle).ok()?;
    trial.is_net = true;
    judge.explain(judge.may_be_taken(&trial).err()?)
}

fn obstacle(judge: &Judge<'_>, idle: &Trial, failure: Failure) -> NoPlan {
    let is_limited =
        failure.refusals.is_empty() || failure.saw(|it| matches!(it, Refusal::Limit { .. }));
    let limit = judge.limit_in_the_way().filter(|_| is_limited);
    limit.unwrap_or(NoPlan::NoShape {
        closest: failure.nearest,
        placed: idle.placed,
        tasks: judge.claim.min_tasks(),
    })
}

impl Rules {
    /// The fair-share rules among these.
    #[must_use]
    pub fn fair_causes(self) -> &'static [Cause] {
        match self {
            Self::Guarantee => &[],
            Self::Fair => &[Cause::R2],
            Self::Starved => &[Cause::R2, Cause::R2L],
        }
    }
}
