//! Whom to take units from, so that one claim gets the place it may have.
//!
//! Pure: the same [`Problem`] gives the same [`Plan`]. The rules are those of
//! [`Cause`], tried in this order; a plan follows one:
//!
//! - `R1` a role inside its own or an ancestor's guarantee takes from roles above theirs;
//! - `R0` a claim takes from lower bands, for a gang's minimum only;
//! - `R1L` a lump may push owners below their guarantee, by no more than the claim gains;
//! - `R2` a role inside its target takes from those above their guarantee, if the worst off of them
//!   is better off afterwards; `R2L` the same for a lump that passes the target. Only if
//!   [`Rules`] say so, and no faster than the [`Pace`].
//!
//! Only kinds that are short are judged, on the chosen agents or under a limit. `entitlement` has
//! the rules for the claimant and `victims` those for the other side. Every set of victims is judged
//! by them while it grows, and once more when what is not needed was put back.
//!
//! Where what is idle would do, but not on one agent, [`Planner::move_for`] finds units that may
//! begin again elsewhere.
//!
//! A [`Planner`] is made once for a round. [`plan`] is for a single claim.

mod answer;
mod clear;
mod cost;
mod enforce;
mod entitlement;
mod judge;
mod moves;
mod planner;
mod problem;
pub mod reference;
mod search;
mod short;
mod trial;
mod victims;

use mete_model::quota::{Band, Cause};

pub use answer::{Bound, Lump, NoPlan, Place, Plan};
pub use enforce::over_limit;
pub use planner::Planner;
pub use problem::{Agent, Claimant, Cluster, Ending, Pace, Role, Rules, Spread, Unit};

use entitlement::is_by_right;
use judge::{Judge, Refusal};
use search::{Search, agents_for, answer, fill};
use trial::Trial;

/// Most tasks that one plan places; what remains of a larger claim is planned next time.
pub const MOST_TASKS: u32 = 1024;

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

/// Says whether [`plan`] could find a victim at all; never wrongly false.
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
            let mut best: Option<Search<'_>> = None;
            for &scope in if is_by_right(rule) { &scopes[..] } else { &[0] } {
                let served = best.as_ref().map_or(0, |best| best.trial().placed);
                if served >= claim.most() {
                    break;
                }
                let mut search = Search::new(&judge, &agents, &idle, (rule, scope));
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
            Refusal::Lump(_) | Refusal::Owner | Refusal::Pace => false,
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
    let mut search = Search::new(judge, agents, idle, (Cause::R1L, scope)).without_net();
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
