//! The quota settings of a role, and patches to them.
//!
//! A role owns its *guarantee* and gets it back within the grace period. The *reserve* is the part
//! that is never lent. Usage never exceeds the *limit*. The *weight* sets the role's share of the
//! capacity left after all guarantees.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Kind;
use super::sharing::{Sharing, SharingPatch};
pub use crate::terms::Band;
use crate::time::Span;

/// Amounts by kind. An absent kind is *unset*, which differs from zero: a limit of zero forbids the
/// resource, and an unset limit allows any amount.
pub type Amounts = BTreeMap<Kind, u64>;

/// Which preemption rules a role may use against other roles.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(rename_all = "lowercase")]
pub enum ReclaimPolicy {
    /// None: it waits for tasks to end.
    Never,
    /// R0, R1 and R1L: it reclaims its guarantee.
    #[default]
    Guarantee,
    /// Also R2: it reclaims its fair share.
    Fair,
}

impl ReclaimPolicy {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Never, Self::Guarantee, Self::Fair];

    /// The name on the command line and in JSON.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Never => "never",
            Self::Guarantee => "guarantee",
            Self::Fair => "fair",
        }
    }
}

/// The default weight of a role, in thousandths.
pub const USUAL_WEIGHT_MILLI: u32 = 1_000;

/// 100%, in thousandths of a percent.
pub const HUNDRED_PERCENT: u64 = 100_000;

/// Amounts that are set as percentages, in thousandths of a percent by kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Percentages {
    /// Of the nearest ancestor's guarantee, or of the cluster's capacity if no ancestor sets one.
    pub guarantee: Amounts,
    /// Of the role's own guarantee.
    pub reserve: Amounts,
    /// Of the lowest limit among the ancestors, or of the cluster's capacity if none has one.
    pub limit: Amounts,
}

impl Percentages {
    /// Whether no percentage is set.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.guarantee.is_empty() && self.reserve.is_empty() && self.limit.is_empty()
    }
}

/// The settings of a role. The default has no guarantee and no limit.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct RoleQuota {
    /// The amount that the role owns and gets back within `grace`. If unset, it is the sum of the
    /// children's guarantees.
    pub guarantee: Amounts,
    /// The part of the guarantee that is never lent; at most the guarantee.
    pub reserve: Amounts,
    /// No launch may take the role above this. Unset is unlimited.
    pub limit: Amounts,
    /// The weight for sharing idle capacity, in thousandths; 0 = only what no other role wants.
    pub weight_milli: u32,
    /// Higher tiers get idle capacity first.
    pub tier: i32,
    /// The time within which the role gets its lent guarantee back.
    pub grace: Span,
    /// R2 does not preempt the role's tasks until they have run this long.
    pub min_runtime: Span,
    /// The preemption rules that the role may use.
    pub reclaim: ReclaimPolicy,
    /// The highest band its claims may use.
    pub max_band: Band,
    /// A task or gang that only partly fits the guarantee is owned.
    pub strict_owner: bool,
    /// `mete rebalance` may restart its tasks elsewhere.
    pub movable: bool,
    /// The delay between lowering a limit and preempting the excess.
    pub limit_delay: Span,
    /// How long a claim waits before it gets a backfill reservation.
    pub starve_after: Span,
    /// How many of the role's claims may hold a backfill reservation at once.
    pub reserve_depth: u32,
    /// `guarantee`, `reserve` and `limit` hold the amounts that these currently come to.
    pub percent: Percentages,
    /// The settings that can be unset.
    pub sharing: Arc<Sharing>,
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
            reclaim: ReclaimPolicy::default(),
            max_band: Band::Batch,
            strict_owner: false,
            movable: false,
            limit_delay: Span::seconds(60),
            starve_after: Span::minutes(10),
            reserve_depth: 1,
            percent: Percentages::default(),
            sharing: Sharing::unset(),
        }
    }
}

/// A change of amounts: a kind gets a number, or is unset with `None`.
pub type AmountsPatch = BTreeMap<Kind, Option<u64>>;

/// A partial update of a role. Omitted fields keep their values, so concurrent edits of different
/// fields do not undo each other.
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
    /// Percentages to set. They override amounts of the same kind, and an amount alone replaces the
    /// stored percentage of its kind.
    pub percent: Percentages,
    /// See [`RoleQuota::sharing`].
    pub sharing: Box<SharingPatch>,
}

impl RolePatch {
    /// The patch that gives a new role these settings.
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
            percent: quota.percent.clone(),
            sharing: SharingPatch::to(&quota.sharing),
        }
    }

    /// The role as it is after the change.
    #[must_use]
    pub fn applied_to(&self, before: &RoleQuota) -> RoleQuota {
        let merge = |old: &Amounts, amounts: &AmountsPatch, new: &Amounts| {
            let mut merged = old.clone();
            merged.retain(|kind, _| !amounts.contains_key(kind));
            merged.extend(new.clone());
            merged
        };
        let (old, new) = (&before.percent, &self.percent);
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
            percent: Percentages {
                guarantee: merge(&old.guarantee, &self.guarantee, &new.guarantee),
                reserve: merge(&old.reserve, &self.reserve, &new.reserve),
                limit: merge(&old.limit, &self.limit, &new.limit),
            },
            sharing: self.sharing.applied_to(&before.sharing),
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

/// Cluster-wide settings, at the root of the role tree.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RootQuota {
    /// Allows guarantees to exceed capacity. In a shortage they shrink proportionally.
    pub overcommit: bool,
    /// The totals of cluster-wide counted resources.
    pub counted: Amounts,
    /// The settings that can be unset.
    pub sharing: Arc<Sharing>,
}

/// A partial update of the root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RootPatch {
    /// See [`RootQuota::overcommit`].
    pub overcommit: Option<bool>,
    /// See [`RootQuota::counted`].
    pub counted: AmountsPatch,
    /// See [`RootQuota::sharing`].
    pub sharing: Box<SharingPatch>,
}

impl RootPatch {
    /// The root as it is after the change.
    #[must_use]
    pub fn applied_to(&self, before: &RootQuota) -> RootQuota {
        RootQuota {
            overcommit: self.overcommit.unwrap_or(before.overcommit),
            counted: changed(&before.counted, &self.counted),
            sharing: self.sharing.applied_to(&before.sharing),
        }
    }
}
