//! What an administrator promises a role: guarantee, reserve, limit, weight, and how it is kept.
//!
//! The words are fixed: *guarantee* is owned and comes back within
//! the grace; *reserve* is the part of it that is never lent; *limit* is never passed; *weight*
//! is the part of what is idle on top of all guarantees.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};

use serde::{Deserialize, Serialize};

use super::Kind;
use crate::time::Span;

/// Amounts by kind in which a kind that is absent is *unset*, and zero is a number like any other:
/// a limit of zero forbids, no limit permits everything.
pub type Amounts = BTreeMap<Kind, u64>;

/// How urgent a unit is in the whole cluster. Granted by a role's `max_band`, not by users.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum Band {
    /// Runs on what nobody else wants.
    Spill,
    /// Ordinary work.
    #[default]
    Batch,
    /// Goes before batch work wherever they meet.
    Production,
    /// What the cluster itself needs.
    System,
}

impl Band {
    /// All of them, lowest first.
    pub const ALL: [Self; 4] = [Self::Spill, Self::Batch, Self::Production, Self::System];

    /// As it is written on the command line and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Spill => "spill",
            Self::Batch => "batch",
            Self::Production => "production",
            Self::System => "system",
        }
    }
}

/// Which rules may be used *by* a role to take units of others.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ReclaimPolicy {
    /// None: it waits for natural ends.
    Never,
    /// R0, R1 and R1L: what it owns comes back.
    Guarantee,
    /// Also R2 and R2L: its fair part of the rest comes back.
    #[default]
    Fair,
}

impl ReclaimPolicy {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Never, Self::Guarantee, Self::Fair];

    /// As it is written on the command line and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Guarantee => "guarantee",
            Self::Fair => "fair",
        }
    }
}

/// Weight of a role that was made without one, in thousandths.
pub const USUAL_WEIGHT_MILLI: u32 = 1_000;

/// Everything that is set for a role. The default is a role that owns nothing and is not limited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleQuota {
    /// Owned: entitled back within `grace`. Unset is 0 for a role without children, and the sum of
    /// the children's for one with children.
    pub guarantee: Amounts,
    /// The part of the guarantee that is never lent; at most the guarantee.
    pub reserve: Amounts,
    /// Never passed by a start. Unset is unlimited.
    pub limit: Amounts,
    /// Part of what is idle, in thousandths; 0 = only what nobody else wants.
    pub weight_milli: u32,
    /// Higher tiers fill first from what is idle.
    pub tier: i32,
    /// Time within which lent guarantee is back.
    pub grace: Span,
    /// A fresh unit of the role is not taken by R2 before it ran so long.
    pub min_runtime: Span,
    /// What the role may use to get its share back.
    pub reclaim: ReclaimPolicy,
    /// The highest band its claims may use.
    pub max_band: Band,
    /// The role is never pushed below its guarantee for the sake of a lump.
    pub strict_owner: bool,
    /// Its tasks may be ended to begin again elsewhere, where that makes room for a larger one.
    pub movable: bool,
    /// From the lowering of a limit to the taking back of what is above it.
    pub limit_delay: Span,
    /// Waiting time after which a claim of the role has capacity kept for it.
    pub starve_after: Span,
    /// Claims of the role that may have capacity kept for them at a time.
    pub reserve_depth: u32,
}

impl Hash for RoleQuota {
    /// What came later counts only when it is used, so that a snapshot of an earlier release keeps
    /// its digest.
    fn hash<H: Hasher>(&self, hash: &mut H) {
        self.guarantee.hash(hash);
        self.reserve.hash(hash);
        self.limit.hash(hash);
        self.weight_milli.hash(hash);
        self.tier.hash(hash);
        self.grace.hash(hash);
        self.min_runtime.hash(hash);
        self.reclaim.hash(hash);
        self.max_band.hash(hash);
        self.strict_owner.hash(hash);
        self.limit_delay.hash(hash);
        self.starve_after.hash(hash);
        self.reserve_depth.hash(hash);
        if self.movable {
            self.movable.hash(hash);
        }
    }
}

impl Default for RoleQuota {
    fn default() -> Self {
        Self {
            guarantee: Amounts::new(),
            reserve: Amounts::new(),
            limit: Amounts::new(),
            weight_milli: USUAL_WEIGHT_MILLI,
            tier: 0,
            grace: Span::seconds(30),
            min_runtime: Span::ZERO,
            reclaim: ReclaimPolicy::Fair,
            max_band: Band::Batch,
            strict_owner: false,
            movable: false,
            limit_delay: Span::seconds(60),
            starve_after: Span::minutes(10),
            reserve_depth: 1,
        }
    }
}

/// A change of amounts: a kind gets a number, or is unset with `None`.
pub type AmountsPatch = BTreeMap<Kind, Option<u64>>;

/// What changes of a role; what is not given stays as it is, so that two who change different
/// things do not undo each other's.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RolePatch {
    /// Kinds of the guarantee.
    pub guarantee: AmountsPatch,
    /// Kinds of the reserve.
    pub reserve: AmountsPatch,
    /// Kinds of the limit.
    pub limit: AmountsPatch,
    /// In thousandths.
    pub weight_milli: Option<u32>,
    /// See [`RoleQuota::tier`].
    pub tier: Option<i32>,
    /// See [`RoleQuota::grace`].
    pub grace: Option<Span>,
    /// See [`RoleQuota::min_runtime`].
    pub min_runtime: Option<Span>,
    /// See [`RoleQuota::reclaim`].
    pub reclaim: Option<ReclaimPolicy>,
    /// See [`RoleQuota::max_band`].
    pub max_band: Option<Band>,
    /// See [`RoleQuota::strict_owner`].
    pub strict_owner: Option<bool>,
    /// See [`RoleQuota::movable`].
    pub movable: Option<bool>,
    /// See [`RoleQuota::limit_delay`].
    pub limit_delay: Option<Span>,
    /// See [`RoleQuota::starve_after`].
    pub starve_after: Option<Span>,
    /// See [`RoleQuota::reserve_depth`].
    pub reserve_depth: Option<u32>,
}

impl RolePatch {
    /// The change that makes a new role like this one.
    #[must_use]
    pub fn to(quota: &RoleQuota) -> Self {
        let set = |amounts: &Amounts| {
            let kinds = amounts.iter();
            kinds
                .map(|(kind, amount)| (kind.clone(), Some(*amount)))
                .collect()
        };
        Self {
            guarantee: set(&quota.guarantee),
            reserve: set(&quota.reserve),
            limit: set(&quota.limit),
            weight_milli: Some(quota.weight_milli),
            tier: Some(quota.tier),
            grace: Some(quota.grace),
            min_runtime: Some(quota.min_runtime),
            reclaim: Some(quota.reclaim),
            max_band: Some(quota.max_band),
            strict_owner: Some(quota.strict_owner),
            movable: Some(quota.movable),
            limit_delay: Some(quota.limit_delay),
            starve_after: Some(quota.starve_after),
            reserve_depth: Some(quota.reserve_depth),
        }
    }

    /// The role as it is after the change.
    #[must_use]
    pub fn applied_to(&self, before: &RoleQuota) -> RoleQuota {
        RoleQuota {
            guarantee: changed(&before.guarantee, &self.guarantee),
            reserve: changed(&before.reserve, &self.reserve),
            limit: changed(&before.limit, &self.limit),
            weight_milli: self.weight_milli.unwrap_or(before.weight_milli),
            tier: self.tier.unwrap_or(before.tier),
            grace: self.grace.unwrap_or(before.grace),
            min_runtime: self.min_runtime.unwrap_or(before.min_runtime),
            reclaim: self.reclaim.unwrap_or(before.reclaim),
            max_band: self.max_band.unwrap_or(before.max_band),
            strict_owner: self.strict_owner.unwrap_or(before.strict_owner),
            movable: self.movable.unwrap_or(before.movable),
            limit_delay: self.limit_delay.unwrap_or(before.limit_delay),
            starve_after: self.starve_after.unwrap_or(before.starve_after),
            reserve_depth: self.reserve_depth.unwrap_or(before.reserve_depth),
        }
    }
}

/// Amounts after a change.
#[must_use]
pub fn changed(before: &Amounts, patch: &AmountsPatch) -> Amounts {
    let mut after = before.clone();
    for (kind, amount) in patch {
        match amount {
            Some(amount) => after.insert(kind.clone(), *amount),
            None => after.remove(kind),
        };
    }
    after
}

/// What is set for the cluster as a whole, at the root of the role tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RootQuota {
    /// Guarantees may pass what there is; in a shortage they shrink in proportion.
    pub overcommit: bool,
    /// How many there are of kinds that no agent has.
    pub counted: Amounts,
}

/// What changes at the root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RootPatch {
    /// See [`RootQuota::overcommit`].
    pub overcommit: Option<bool>,
    /// See [`RootQuota::counted`].
    pub counted: AmountsPatch,
}

impl RootPatch {
    /// The root as it is after the change.
    #[must_use]
    pub fn applied_to(&self, before: &RootQuota) -> RootQuota {
        RootQuota {
            overcommit: self.overcommit.unwrap_or(before.overcommit),
            counted: changed(&before.counted, &self.counted),
        }
    }
}
