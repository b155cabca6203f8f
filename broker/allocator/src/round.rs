//! The inputs and results of a round: work limits, the dirty set, placements and waiting reasons.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::device::WHOLE;
use mete_model::quota::Kind;
use mete_model::{AgentId, ClaimId, Code, FrameworkId, Resources, RolePath, Span};

/// How much work one round may do. Counts, never milliseconds, so that a round is reproducible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Placements made.
    pub placements: usize,
    /// Agents examined.
    pub agents: usize,
    /// Of equal claims that cannot start, only the first gets a waiting reason. A deep queue then costs
    /// no more than a short one.
    pub explains_first_only: bool,
}

impl Limits {
    /// No limit: one whole round.
    pub const NONE: Self = Self {
        placements: usize::MAX,
        agents: usize::MAX,
        explains_first_only: false,
    };
}

/// The changes since the last round. Unless `all` is set, a round examines only these.
#[derive(Clone, Debug, Default)]
pub struct Dirty {
    /// Examine everything.
    pub all: bool,
    /// Claims that are new or changed.
    pub claims: Vec<(FrameworkId, ClaimId)>,
    /// Agents that have more free, or are schedulable again.
    pub agents: Vec<AgentId>,
    /// Frameworks that reconnected, revived, opted in to plain offers, or have fewer outstanding
    /// offers than before.
    pub frameworks: Vec<FrameworkId>,
}

/// Resources of one agent for one claim, to be offered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// The framework.
    pub framework: FrameworkId,
    /// The role that is charged.
    pub role: RolePath,
    /// `None` for a plain offer.
    pub claim: Option<ClaimId>,
    /// The agent.
    pub agent: AgentId,
    /// The resources, with cores and devices by name.
    pub resources: Resources,
    /// Tasks of the claim's shape in it; 0 for a plain offer.
    pub slots: u32,
}

/// The passes of a round. They run in order, so no role takes what another is entitled to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pass {
    /// Within the effective guarantee of the role, or within its part of an ancestor's.
    Owned,
    /// Within their targets.
    Shared,
    /// Beyond the targets, on capacity that no other role is entitled to. Without guarantees and
    /// limits, that is all of it.
    #[default]
    Spill,
}

impl Pass {
    /// All of them, in order.
    pub const ALL: [Self; 3] = [Self::Owned, Self::Shared, Self::Spill];
}

/// Why a claim still waits after a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// The framework.
    pub framework: FrameworkId,
    /// The claim.
    pub claim: ClaimId,
    /// Tasks that still wait.
    pub remaining: u32,
    /// The pass that would serve its next task. A claim that waits in `Owned` is a case for
    /// preemption.
    pub pass: Pass,
    /// The dominant waiting reason.
    pub reason: Code,
    /// The kind that is short, if any.
    pub short: Option<Short>,
    /// The quota bound that holds it back, if any.
    pub bound: Option<Bound>,
    /// For `ORDER`: the claim that goes first.
    pub behind: Option<(FrameworkId, ClaimId)>,
}

/// The arithmetic behind a reason.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Short {
    /// "cpu", "mem", "disk", "cores", "dev/gpu/t4".
    pub kind: String,
    /// One task's need.
    pub want: u64,
    /// The maximum on one agent (`NO_SHAPE`, `INFEASIBLE`), or the total (`NO_CAPACITY`).
    pub have: u64,
}

impl Short {
    /// From charged amounts. Devices are charged in thousandths and reported whole.
    pub(crate) fn of(kind: &Kind, want: u64, have: u64) -> Self {
        let one = if matches!(kind, Kind::Device(_)) {
            u64::from(WHOLE)
        } else {
            1
        };
        Self {
            kind: kind.to_string(),
            want: want.div_ceil(one),
            have: have.checked_div(one).unwrap_or(have),
        }
    }
}

/// A bound of the role tree that one more task would pass: `held + want > most`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bound {
    /// The claim's role or one of its ancestors.
    pub role: RolePath,
    /// The kind that is short.
    pub kind: Kind,
    /// The role's usage, including descendants and outstanding offers.
    pub held: u64,
    /// Wanted by one task.
    pub want: u64,
    /// The bound itself.
    pub most: u64,
}

/// The result of a round.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Round {
    /// In the order they were decided.
    pub placements: Vec<Placement>,
    /// Claims whose placements start together or not at all.
    pub bundles: BTreeSet<(FrameworkId, ClaimId)>,
    /// The backfill window of claims that were placed for less than their expected runtime.
    pub backfill_windows: BTreeMap<(FrameworkId, ClaimId), Span>,
    /// One for each examined claim that still waits.
    pub waiting: Vec<Waiting>,
    /// The limits ended it: call again with `Dirty::all`.
    pub unfinished: bool,
    /// The number of agents examined, for measurements.
    pub agents_examined: usize,
}
