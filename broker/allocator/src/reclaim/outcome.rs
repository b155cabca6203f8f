//! The results of the preemption planner: a plan, or the reason why there is none.

use mete_model::Resources;
use mete_model::fit::Miss;
use mete_model::quota::{Cause, Kind};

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
    /// A victim's role falls below its guarantee.
    pub takes_guarantee: bool,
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
    Limit(Bound),
    /// It would pass what its role, or one above it, may take back (`FAIR_WAIT`, or
    /// `QUOTA_BORROW_EXHAUSTED` if it is above the target too).
    NotEntitled(Bound),
    /// Only kinds are short that nobody has a guarantee for (`NO_CAPACITY`).
    Unmanaged(Kind),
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

/// A quota bound that a claim would exceed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bound {
    /// Index of the role whose number it is.
    pub role: usize,
    /// The kind.
    pub kind: Kind,
    /// What the role would use.
    pub want: u64,
    /// What it uses now.
    pub used: u64,
    /// The bound.
    pub bound: u64,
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
