//! The preemption planner: chooses agents and victims so that one claim can start.
//!
//! A *unit* is a live run, and a *lump* is an indivisible victim: a task or gang that only partly
//! borrows. The same [`Problem`] always gives the same [`Plan`]. A plan follows one rule of
//! [`Cause`], tried in this order:
//!
//! - `R1`: a role within its own or an ancestor's guarantee preempts roles above theirs.
//! - `R0`: a claim preempts lower bands, only up to a gang's minimum.
//! - `R1L`: like `R1`, but a lump may take its role below its guarantee, by no more than the claim
//!   gains.
//! - `R2`: a role within its target preempts roles above their guarantee, if the worst off ends up
//!   better. `R2L` also lets a large claim exceed its target. Both need [`Rules`] to allow them and
//!   are limited by the [`Pace`].
//!
//! Only kinds that are short, on the chosen agents or under a limit, are considered. `agent_search`
//! chooses agents, `victim_search` chooses victims and `cost` ranks them. `entitlement` and
//! `victim_rules` hold the rules, which are checked as a victim set grows and again after it is
//! trimmed.
//!
//! If enough is idle but fragmented, [`Planner::move_for`] finds units that can restart elsewhere.
//! Build one [`Planner`] per round, or call [`plan`] for a single claim.

mod agent_search;
mod cost;
mod entitlement;
mod judge;
mod lowered_limit;
mod moves;
mod outcome;
mod overcommit;
mod planner;
mod problem;
pub mod reference;
mod shortage;
mod subclasses;
mod trial;
mod victim_rules;
mod victim_search;

use mete_model::quota::{Band, Cause};

pub use lowered_limit::over_limit;
pub use outcome::{Bound, IndivisibleLoss, NoPlan, Place, Plan};
pub use planner::Planner;
pub use problem::{Agent, Claimant, Cluster, Ending, Pace, Role, Rules, Spread, Unit};

use agent_search::{AgentSearch, agents_for, answer, fill};
use entitlement::is_by_right;
use judge::{Judge, Refusal};
use trial::Trial;

/// Most tasks that one plan places; what remains of a larger claim is planned next time.
pub const MAX_TASKS: u32 = 1024;

/// One claim on one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Problem<'a> {
    /// What there is.
    pub cluster: &'a Cluster<'a>,
    /// What is wanted.
    pub claim: &'a Claimant,
}

/// Finds agents and victims for a claim, by the rules of the guarantee. For many claims make a
/// [`Planner`].
///
/// # Errors
/// Why there is no plan, with the numbers.
pub fn plan(problem: Problem<'_>) -> Result<Plan, NoPlan> {
    let planner = Planner::new(problem.cluster.clone())?;
    planner.plan(problem.claim, Rules::Guarantee)
}

/// Whether [`plan`] could find a victim at all; never wrongly false.
#[must_use]
pub fn may_reclaim(problem: Problem<'_>) -> bool {
    let planner = Planner::new(problem.cluster.clone());
    planner.is_ok_and(|planner| planner.may_reclaim(problem.claim))
}

impl Planner<'_> {
    /// Finds agents and victims for a claim.
    ///
    /// # Errors
    /// Why there is no plan, with the numbers.
    pub fn plan(&self, claim: &Claimant, rules: Rules) -> Result<Plan, NoPlan> {
        let judge = Judge::new(self, claim)?;
        let agents = agents_for(&judge);
        let idle = fill(&judge, &agents);
        if idle.placed >= claim.most() {
            return Ok(answer(&judge, &idle));
        }
        let scopes = judge.scopes(idle.placed.saturating_add(1).max(claim.least()));
        let (mut by_band, mut by_right) = (None, Vec::new());
        let mut is_too_fast = false;
        for &rule in rules.causes() {
            if rule == Cause::R0 && claim.band == Band::Spill {
                continue;
            }
            // The lowest scope that serves the most tasks wins. A second plan for the rest could
            // not count on what the victims of the first free beyond its need.
            let mut best: Option<AgentSearch<'_>> = None;
            for &scope in if is_by_right(rule) { &scopes[..] } else { &[0] } {
                let served = best.as_ref().map_or(0, |best| best.trial().placed);
                if served >= claim.most() {
                    break;
                }
                let mut search = AgentSearch::new(&judge, &agents, &idle, (rule, scope));
                if search.take_back() {
                    if search.trial().placed > served {
                        best = Some(search);
                    }
                    continue;
                }
                is_too_fast |= search.refusal() == Some(Refusal::Pace);
                // Of all rules for the entitled R1L is the most generous one.
                if rule == Cause::R1L {
                    by_right.push(search);
                } else if rule == Cause::R0 && search.is_open {
                    by_band = Some(search);
                }
            }
            if let Some(best) = best {
                return Ok(answer(&judge, &best.into_needed()));
            }
        }
        if idle.placed >= claim.least() {
            return Ok(answer(&judge, &idle));
        }
        if is_too_fast {
            return Err(NoPlan::Later);
        }
        let lumps = by_right.iter().filter(|search| search.is_open);
        let mut lumps = lumps.map(|search| search.trial().contest.scope);
        if let Some(lump) = lumps.find_map(|scope| lump(&judge, &agents, &idle, scope)) {
            return Err(lump);
        }
        let is_final = |refusal: &Refusal| match refusal {
            Refusal::Limit { .. } => true,
            Refusal::NotEntitled { .. } | Refusal::Unmanaged { .. } => by_band.is_none(),
            Refusal::Indivisible(_) | Refusal::Owner | Refusal::Pace => false,
        };
        let refusals = by_right
            .iter()
            .map(|search| search.why_not(&idle).filter(is_final));
        let refusals: Option<Vec<Refusal>> = refusals.collect();
        if let Some(refusal) = refusals.and_then(|all| all.first().copied()) {
            return Err(judge.explain(refusal));
        }
        Err(NoPlan::NoShape {
            closest: (by_band.into_iter().chain(by_right).next())
                .and_then(|search| Some(search.nearest?.1)),
            placed: idle.placed,
            tasks: claim.least(),
        })
    }
}

/// What owners would lose, if that alone is in the way: the search again without that rule.
fn lump(judge: &Judge<'_>, agents: &[usize], idle: &Trial, scope: usize) -> Option<NoPlan> {
    let mut search = AgentSearch::new(judge, agents, idle, (Cause::R1L, scope)).without_net();
    if !search.take_back() {
        return None;
    }
    let mut trial = search.trial().clone();
    trial.is_net = true;
    let refusal = judge.may_be_taken(&trial).err()?;
    Some(judge.explain(refusal))
}

impl Rules {
    fn causes(self) -> &'static [Cause] {
        match self {
            Self::Guarantee => &[Cause::R1, Cause::R0, Cause::R1L],
            Self::Fair => &[Cause::R1, Cause::R0, Cause::R1L, Cause::R2],
            Self::Starved => &[Cause::R1, Cause::R0, Cause::R1L, Cause::R2, Cause::R2L],
        }
    }
}
