//! The preemption planner: chooses agents and victims so that claims can start.
//!
//! A *unit* is a live run. The same input always gives the same [`Plan`], which follows one rule:
//!
//! - `R1`: an owner preempts borrowed units. If none will do, it takes an owned unit for a kind that
//!   the unit's role borrows.
//! - `R1L`: an owner preempts a task or gang that only partly borrows, if it gains at least what
//!   that role loses of its guarantee.
//! - `R0`: a claim preempts lower bands, only up to a gang's minimum.
//! - `R2`: a role within its target preempts borrowed units, if the worst off ends up better. `R2L`
//!   also lets a large claim exceed its target. Both are limited by [`Pace`] and [`Credit`].
//! - [`IDLE_GPUS`]: any claim preempts units whose GPUs have stayed idle, even owned ones.
//!
//! `agent_search` chooses agents, `victim_search` chooses victims and `cost` ranks them. `scope`,
//! `entitlement` and `victim_rules` hold the rules, which are checked as a victim set grows and again
//! after it is trimmed. A [`Schedule`] books each plan, so that the next claim uses what its victims
//! leave over.
//!
//! If enough is idle but fragmented, [`Planner::move_for`] finds units that can restart elsewhere.

mod agent_search;
mod booking;
mod cost;
mod credit;
mod displacement;
mod entitlement;
mod holdings;
mod judge;
mod lowered_limit;
mod moves;
mod outcome;
mod overcommit;
mod planner;
mod problem;
pub mod reference;
mod rules;
mod schedule;
mod scope;
mod shortage;
mod subclasses;
mod surplus;
mod trial;
mod victim_rules;
mod victim_search;

pub use cost::{Cost, share};
pub use lowered_limit::over_limit;
pub use outcome::{IndivisibleLoss, NoPlan, Place, Plan};
pub use planner::Planner;
pub use problem::{Agent, Claimant, Cluster, Credit, Ending, Pace, Role, Rules, Spread, Unit};
pub use schedule::{Booking, Schedule};
pub use surplus::Surplus;

/// The rule for idle GPUs: their holders have exceeded the limit on idle time.
pub const IDLE_GPUS: mete_model::quota::Cause = mete_model::quota::Cause::Limit;

/// The most tasks that one plan places. The rest of a larger claim is planned next time.
pub const MAX_TASKS: u32 = 1024;

/// One claim on one cluster.
#[derive(Clone, Copy, Debug)]
pub struct Problem<'a> {
    /// The cluster.
    pub cluster: &'a Cluster<'a>,
    /// The claim.
    pub claim: &'a Claimant,
}
