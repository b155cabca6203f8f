//! Holds the [settings](super::settings) that can be unset, and the changes to them.

use std::collections::BTreeSet;
use std::sync::{Arc, LazyLock};

use super::settings::{RoleSetting, SettingValue, optional};
use super::{Amounts, Band, ReclaimPolicy, RolePatch, RoleQuota};
use crate::constraints::Predicate;
use crate::time::Span;

/// The half-life of usage if the root sets none.
pub const DEFAULT_USAGE_HALF_LIFE: Span = Span::days(7);

/// The levels of the network if the root sets none.
pub const DEFAULT_TOPOLOGY: [&str; 2] = ["rack", "zone"];

/// A role setting that a `defaults` table can supply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Inheritable {
    /// [`RoleQuota::reclaim`].
    Reclaim,
    /// [`RoleQuota::grace`].
    Grace,
    /// [`RoleQuota::max_band`].
    MaxBand,
}

impl Inheritable {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Reclaim, Self::Grace, Self::MaxBand];

    /// The key in files.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Reclaim => "reclaim",
            Self::Grace => "grace",
            Self::MaxBand => "max_band",
        }
    }

    /// The setting with this key.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|it| it.name() == name)
    }

    /// Whether the patch gives it a value.
    #[must_use]
    pub fn is_set_by(self, patch: &RolePatch) -> bool {
        match self {
            Self::Reclaim => patch.reclaim.is_some(),
            Self::Grace => patch.grace.is_some(),
            Self::MaxBand => patch.max_band.is_some(),
        }
    }

    /// Whether it has the built-in value.
    #[must_use]
    pub fn is_built_in(self, quota: &RoleQuota, built_in: &RoleQuota) -> bool {
        match self {
            Self::Reclaim => quota.reclaim == built_in.reclaim,
            Self::Grace => quota.grace == built_in.grace,
            Self::MaxBand => quota.max_band == built_in.max_band,
        }
    }
}

/// The settings of a role or of the root. A field with its default value is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Sharing {
    /// The `reclaim` of the role and its descendants, unless they set their own.
    pub default_reclaim: Option<ReclaimPolicy>,
    /// The same for `grace`.
    pub default_grace: Option<Span>,
    /// The same for `max_band`.
    pub default_max_band: Option<Band>,
    /// The nodes that the role owns by name.
    pub nodes: BTreeSet<String>,
    /// How many more nodes it owns, from its pool.
    pub pool_nodes: u32,
    /// The conditions that every node of the pool meets.
    pub pool: Vec<Predicate>,
    /// The age up to which fair share spares protected tasks; unset = always.
    pub protect_for: Option<Span>,
    /// The time in which past usage loses half its weight; zero turns usage ranking off.
    pub usage_half_life: Option<Span>,
    /// The weight of one CPU, GiB, device or licence, in thousandths; unset = dominant share.
    pub usage_weights: Amounts,
    /// The node labels that name the levels of the network, narrowest first.
    pub topology: Vec<String>,
    /// The CPU and memory that a node keeps for each of its free GPUs.
    pub keep_per_gpu: Amounts,
    /// A task is warned once all its GPUs have been idle for this long.
    pub idle_gpu_warn: Option<Span>,
    /// This long after the warning, any claim for GPUs may preempt the task.
    pub idle_gpu_preempt: Option<Span>,
    /// Whether jobs get all variables of a user without a context; unset = in a secure cluster.
    pub export_all: Option<bool>,
    /// Settings of the role's own that have the built-in value.
    pub explicit: BTreeSet<Inheritable>,
    /// Inherited settings that differ from the built-in value. In a patch, the settings
    /// that the role is to inherit again.
    pub inherited: BTreeSet<Inheritable>,
}

impl Sharing {
    /// The default, which most roles share.
    pub(super) fn unset() -> Arc<Self> {
        static UNSET: LazyLock<Arc<Sharing>> = LazyLock::new(Arc::default);
        Arc::clone(&UNSET)
    }

    /// Whether the value in `quota` is the role's own. Only exceptions are marked, so a role from
    /// before there were defaults owns the values that differ from the built-in ones.
    #[must_use]
    pub fn is_own(&self, setting: Inheritable, quota: &RoleQuota, built_in: &RoleQuota) -> bool {
        self.explicit.contains(&setting)
            || !(self.inherited.contains(&setting) || setting.is_built_in(quota, built_in))
    }

    /// The `defaults` table.
    #[must_use]
    pub fn defaults(&self) -> RolePatch {
        RolePatch {
            reclaim: self.default_reclaim,
            grace: self.default_grace,
            max_band: self.default_max_band,
            ..RolePatch::default()
        }
    }

    /// The levels of the network, narrowest first.
    #[must_use]
    pub fn levels(&self) -> Vec<&str> {
        if self.topology.is_empty() {
            return DEFAULT_TOPOLOGY.to_vec();
        }
        self.topology.iter().map(String::as_str).collect()
    }

    /// Whether the role is to own any node.
    #[must_use]
    pub fn wants_nodes(&self) -> bool {
        self.pool_nodes > 0 || !self.nodes.is_empty()
    }
}

/// A change of [`Sharing`]. A list or table replaces the stored one as a whole.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SharingPatch {
    /// The new values.
    pub set: Sharing,
    /// The keys of the settings to unset, unless `set` has them.
    pub unset: BTreeSet<&'static str>,
}

impl SharingPatch {
    /// The patch that sets these values.
    #[must_use]
    pub fn to(sharing: &Sharing) -> Box<Self> {
        let (set, unset) = (sharing.clone(), BTreeSet::new());
        Box::new(Self { set, unset })
    }

    /// Whether it changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The settings that it sets or unsets.
    pub fn settings(&self) -> impl Iterator<Item = &'static RoleSetting> {
        optional().filter(move |it| it.value_in(&self.set).is_some() || self.unset.contains(it.key))
    }

    /// Sets an optional setting. No value, or an empty one, unsets it.
    pub fn put(&mut self, setting: &RoleSetting, value: Option<SettingValue>) {
        setting.store_in(&mut self.set, value);
        if setting.value_in(&self.set).is_some() {
            self.unset.remove(setting.key);
        } else {
            self.unset.insert(setting.key);
        }
    }

    /// The settings after the change. The marks stay, since they depend on the role's ancestors.
    #[must_use]
    pub fn applied_to(&self, before: &Arc<Sharing>) -> Arc<Sharing> {
        let mut after = Arc::clone(before);
        for setting in self.settings() {
            setting.store_in(Arc::make_mut(&mut after), setting.value_in(&self.set));
        }
        after
    }
}
