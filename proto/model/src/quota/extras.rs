//! Role settings that depend on the role's ancestors: `insist` and percentages.
//!
//! They are separate from [`RoleQuota`](super::RoleQuota) and [`RolePatch`] because programs build
//! those with struct literals, so they cannot gain fields.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::sharing::{Sharing, SharingPatch};
use super::{Amounts, AmountsPatch, RolePatch};
use crate::RolePath;

/// 100%, in thousandths of a percent.
pub const HUNDRED_PERCENT: u64 = 100_000;

/// A setting that is stored and shown, but has no effect: every owner preempts a whole task or gang that
/// does not fit its own guarantee.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Insist {
    /// The nearest ancestor that sets it decides; off if none does.
    #[default]
    Inherit,
    /// It does.
    On,
    /// It does not.
    Off,
}

impl Insist {
    /// The role's own choice; `None` if it inherits.
    #[must_use]
    pub fn own(self) -> Option<bool> {
        (self != Self::Inherit).then_some(self == Self::On)
    }
}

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

/// The settings of a role beyond its `RoleQuota`. The root has no percentages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct RoleExtras {
    /// See [`Insist`].
    pub insist: Insist,
    /// The role's `RoleQuota` holds the amounts that these currently come to.
    pub percent: Percentages,
    /// Defaults, owned nodes and usage; not a stable API.
    #[doc(hidden)]
    pub sharing: Arc<Sharing>,
}

/// A change of [`RoleExtras`]; what it does not name stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExtrasPatch {
    /// See [`Insist`].
    pub insist: Option<Insist>,
    /// Percentages to set. They override amounts of the same kind in the [`RolePatch`].
    pub percent: Percentages,
    /// Defaults, owned nodes and usage; not a stable API.
    #[doc(hidden)]
    pub sharing: Box<SharingPatch>,
}

impl ExtrasPatch {
    /// The settings after this change and `patch`. An amount that `patch` sets or unsets replaces
    /// the earlier percentage of its kind.
    #[must_use]
    pub fn applied_to(&self, before: &RoleExtras, patch: &RolePatch) -> RoleExtras {
        let merge = |old: &Amounts, amounts: &AmountsPatch, new: &Amounts| {
            let mut merged = old.clone();
            merged.retain(|kind, _| !amounts.contains_key(kind));
            merged.extend(new.clone());
            merged
        };
        let (old, new) = (&before.percent, &self.percent);
        RoleExtras {
            insist: self.insist.unwrap_or(before.insist),
            sharing: Arc::new(self.sharing.applied_to(&before.sharing)),
            percent: Percentages {
                guarantee: merge(&old.guarantee, &patch.guarantee, &new.guarantee),
                reserve: merge(&old.reserve, &patch.reserve, &new.reserve),
                limit: merge(&old.limit, &patch.limit, &new.limit),
            },
        }
    }
}

/// The extras in a change of the role tree.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExtrasChange {
    /// By role. An entry counts only if the change also has a [`RolePatch`] for the role.
    pub roles: BTreeMap<RolePath, ExtrasPatch>,
    /// The root's setting, which top-level roles inherit.
    pub root_insist: Option<Insist>,
}

impl ExtrasChange {
    /// Whether it sets nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        let unset = ExtrasPatch::default();
        self.root_insist.is_none() && self.roles.values().all(|patch| *patch == unset)
    }
}
