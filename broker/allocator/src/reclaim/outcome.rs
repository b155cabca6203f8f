//! The results of the preemption planner: a plan, or the reason why there is none.

use mete_model::Resources;
use mete_model::fit::Miss;
use mete_model::quota::{Cause, Charge, Kind};

use super::cost::Cost;

/// The agents and victims for a claim.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The rule behind the victims; `None` when there are none: the claim fits what is free or,
    /// after `ready`, what ends by itself, and no ticket is needed.
    pub rule: Option<Cause>,
    /// The victims' indexes, in order.
    pub victims: Vec<usize>,
    /// Kinds in which the victims must leave even if there is room without them: for a limit, or to
    /// keep a reserve idle.
    pub frees_quota: Vec<Kind>,
    /// What the role's other claims must gain as well, to justify an indivisible victim.
    pub debt: Charge,
    /// The cost of the victims.
    pub cost: Cost,
    /// Tasks that get a place.
    pub tasks: u32,
    /// Where, agent by agent, in order.
    pub places: Vec<Place>,
    /// ms until the natural ends that the plan counts on have come; 0 = it counts on none.
    pub ready: u64,
}

/// What a plan wants of one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Place {
    /// Index of the agent.
    pub agent: usize,
    /// Tasks there.
    pub tasks: u32,
    /// All that they take there, by name, if exactly the chosen victims leave.
    pub resources: Resources,
}

/// Why units cannot be taken for a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoPlan {
    /// The claim says something impossible: a role that is not there, no task, a shape of nothing.
    Invalid(&'static str),
    /// A limit on its path is reached (`QUOTA_LIMIT`).
    Limit,
    /// It would pass what its role, or one above it, may take back (`FAIR_WAIT`, or
    /// `QUOTA_BORROW_EXHAUSTED` if it is above the target too).
    NotEntitled,
    /// Fair share would destroy more work than the role has credit for, for at least so many ms.
    NoCredit(u64),
    /// The role is entitled by fair share, but the rate limit defers the preemption (`FAIR_WAIT`).
    Later,
    /// The only victims are indivisible, and their roles would lose more guarantee than the claim
    /// gains (`LUMP_BLOCKED`).
    Indivisible(IndivisibleLoss),
    /// No legal choice makes room for the shape (`NO_SHAPE`).
    NoShape {
        /// What is short on the agent that comes closest, with all that may be taken from it;
        /// `None` if no agent may serve, or if they have room for a part of the gang only.
        closest: Option<Miss>,
        /// Tasks that would get a place.
        placed: u32,
        /// Tasks that need one.
        tasks: u32,
    },
}

/// The guarantee that indivisible victims would lose, compared with the claim's gain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IndivisibleLoss {
    /// The kind.
    pub kind: Kind,
    /// What owners would lose of their guarantees.
    pub loss: u64,
    /// What the claim gains: the most that they may lose.
    pub gain: u64,
    /// Index of a `strict_owner` that would lose something, if that is the reason.
    pub strict_owner: Option<usize>,
}
