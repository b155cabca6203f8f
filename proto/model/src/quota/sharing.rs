//! The settings for subtree defaults, owned nodes, fair share over time, topology and GPUs.
//!
//! Unlike those in [`SETTINGS`](super::settings::SETTINGS), they can be unset, and the root has some.

use std::collections::BTreeSet;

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
    pub fn is_built_in(self, quota: &RoleQuota) -> bool {
        let built_in = RoleQuota::default();
        match self {
            Self::Reclaim => quota.reclaim == built_in.reclaim,
            Self::Grace => quota.grace == built_in.grace,
            Self::MaxBand => quota.max_band == built_in.max_band,
        }
    }
}

macro_rules! sharing_settings {
    ($($(#[$doc:meta])* $key:ident $name:literal $field:ident: $type:ty,)*) => {
        /// Names one setting of [`Sharing`].
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum SharingKey {
            $($(#[$doc])* $key,)*
        }

        impl SharingKey {
            /// All of them.
            pub const ALL: &'static [Self] = &[$(Self::$key,)*];

            /// The dotted key in files.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$key => $name,)*
                }
            }
        }

        /// The settings of a role or of the root. A field with its default value is unset.
        #[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
        pub struct Sharing {
            $($(#[$doc])* pub $field: $type,)*
            /// Settings of the role's own that have the built-in value.
            pub explicit: BTreeSet<Inheritable>,
            /// Inherited settings that differ from the built-in value. In a patch, the settings
            /// that the role is to inherit again.
            pub inherited: BTreeSet<Inheritable>,
        }

        impl Sharing {
            /// Whether the setting has a value.
            #[must_use]
            pub fn has(&self, key: SharingKey) -> bool {
                let unset = Self::default();
                match key {
                    $(SharingKey::$key => self.$field != unset.$field,)*
                }
            }

            fn copy(&mut self, key: SharingKey, from: &Self) {
                match key {
                    $(SharingKey::$key => self.$field.clone_from(&from.$field),)*
                }
            }
        }
    };
}

sharing_settings! {
    /// The `reclaim` of the role and its descendants, unless they set their own.
    DefaultReclaim "defaults.reclaim" default_reclaim: Option<ReclaimPolicy>,
    /// The same for `grace`.
    DefaultGrace "defaults.grace" default_grace: Option<Span>,
    /// The same for `max_band`.
    DefaultMaxBand "defaults.max_band" default_max_band: Option<Band>,
    /// The nodes that the role owns by name.
    Nodes "nodes" nodes: BTreeSet<String>,
    /// How many more nodes it owns, from its pool.
    PoolNodes "pool_nodes" pool_nodes: u32,
    /// The conditions that every node of the pool meets.
    Pool "pool" pool: Vec<Predicate>,
    /// The age up to which fair share spares protected tasks; unset = always.
    ProtectFor "protect_for" protect_for: Option<Span>,
    /// The time in which past usage loses half its weight; zero turns usage ranking off.
    UsageHalfLife "usage_half_life" usage_half_life: Option<Span>,
    /// The weight of one CPU, GiB, device or licence, in thousandths; unset = dominant share.
    UsageWeights "usage_weights" usage_weights: Amounts,
    /// The node labels that name the levels of the network, narrowest first.
    Topology "topology" topology: Vec<String>,
    /// The CPU and memory that a node keeps for each of its free GPUs.
    KeepPerGpu "keep_per_gpu" keep_per_gpu: Amounts,
    /// A task is warned once all its GPUs have been idle for this long.
    IdleGpuWarn "idle_gpu_warn" idle_gpu_warn: Option<Span>,
    /// This long after the warning, any claim for GPUs may preempt the task.
    IdleGpuPreempt "idle_gpu_preempt" idle_gpu_preempt: Option<Span>,
}

impl SharingKey {
    /// The setting with this dotted key.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.name() == name)
    }

    /// Why the root, or else a role, cannot have this setting.
    #[must_use]
    pub fn misplaced(self, is_root: bool) -> Option<&'static str> {
        match self {
            Self::DefaultReclaim | Self::DefaultGrace | Self::DefaultMaxBand => None,
            Self::Nodes | Self::PoolNodes | Self::Pool => is_root.then_some("needs a role"),
            Self::ProtectFor
            | Self::UsageHalfLife
            | Self::UsageWeights
            | Self::Topology
            | Self::KeepPerGpu
            | Self::IdleGpuWarn
            | Self::IdleGpuPreempt => (!is_root).then_some("applies only to the root, '/'"),
        }
    }
}

impl Sharing {
    /// Whether the value in `quota` is the role's own. Only exceptions are marked, so a role from
    /// before there were defaults owns the values that differ from the built-in ones.
    #[must_use]
    pub fn is_own(&self, setting: Inheritable, quota: &RoleQuota) -> bool {
        self.explicit.contains(&setting)
            || !(self.inherited.contains(&setting) || setting.is_built_in(quota))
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
    /// The settings to unset, unless `set` has them.
    pub unset: BTreeSet<SharingKey>,
}

impl SharingPatch {
    /// Whether it changes nothing.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The settings that it sets or unsets.
    pub fn keys(&self) -> impl Iterator<Item = SharingKey> {
        let keys = SharingKey::ALL.iter().copied();
        keys.filter(move |key| self.set.has(*key) || self.unset.contains(key))
    }

    /// Sets one setting to its value in `from`, which may be unset.
    pub fn put(&mut self, key: SharingKey, from: &Sharing) {
        self.set.copy(key, from);
        if from.has(key) {
            self.unset.remove(&key);
        } else {
            self.unset.insert(key);
        }
    }

    /// The settings after the change. The marks stay, since they depend on the role's ancestors.
    #[must_use]
    pub fn applied_to(&self, before: &Sharing) -> Sharing {
        let mut after = before.clone();
        for key in self.keys() {
            after.copy(key, &self.set);
        }
        after
    }
}
