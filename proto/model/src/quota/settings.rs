//! The table of the settings of roles and of the root. Flags, file keys, output, feature levels and the rights of a
//! subtree's operator all follow from [`SETTINGS`].

use std::collections::BTreeSet;

use super::sharing::{Sharing, SharingPatch};
use super::{Amounts, AmountsPatch, Band, ReclaimPolicy, RolePatch};
use crate::constraints::Predicate;
use crate::time::Span;

/// A group of settings that every master must support before one can be set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Feature {
    /// The feature level that introduced the group.
    pub level: u32,
    /// A plural noun for refusals.
    pub name: &'static str,
}

/// The first settings.
pub const QUOTAS: Feature = Feature {
    level: 1,
    name: "quotas",
};

const PERCENTAGES: Feature = Feature {
    level: 2,
    name: "percentages",
};

const SHARING: Feature = Feature {
    level: 7,
    name: "defaults, owned nodes and fair-share settings",
};

const PLACEMENT: Feature = Feature {
    level: 11,
    name: "topology and GPU settings",
};

/// The setting `export_all`.
pub const EXPORT: Feature = Feature {
    level: 15,
    name: "settings of the environment",
};

/// A row with a single value: key, [`ValueType`], field of [`RolePatch`] and feature.
macro_rules! scalar {
    ($key:literal, $type:ident, $field:ident, $feature:expr) => {
        RoleSetting {
            field: Field::Patch {
                get: |settings| settings.$field.map(SettingValue::$type),
                set: |settings, value| {
                    if let SettingValue::$type(value) = value {
                        settings.$field = Some(value);
                    }
                },
            },
            ..RoleSetting::new($key, ValueType::$type, $feature)
        }
    };
}

/// A row that can be unset: key, [`ValueType`], field of [`Sharing`], feature and [`Scope`].
macro_rules! optional {
    ($key:literal, $type:ident, $field:ident, $feature:expr, $scope:ident) => {
        RoleSetting {
            scope: Scope::$scope,
            field: Field::Sharing {
                get: |it| {
                    let value = Option::from(it.$field.clone()).map(SettingValue::$type);
                    value.filter(|_| it.$field != Sharing::default().$field)
                },
                set: |it, value| {
                    it.$field = match value {
                        Some(SettingValue::$type(value)) => value.into(),
                        _ => Default::default(),
                    };
                },
            },
            ..RoleSetting::new($key, ValueType::$type, $feature)
        }
    };
}

/// Every setting.
pub const SETTINGS: &[RoleSetting] = &[
    RoleSetting::amounts(AmountSetting::Guarantee)
        .help("Resources that the role owns; the unused part is lent and reclaimed within --grace")
        .delegated(),
    RoleSetting::amounts(AmountSetting::Reserve)
        .help("The part of the guarantee that is never lent")
        .delegated(),
    RoleSetting::amounts(AmountSetting::Limit)
        .help("Maximum usage of the role and its descendants")
        .delegated(),
    scalar!("weight", Weight, weight_milli, QUOTAS)
        .help("Relative share of idle capacity; 0 gets only what no other role wants")
        .label("weight")
        .listed_on_creation()
        .delegated(),
    scalar!("tier", Integer, tier, QUOTAS)
        .help("Roles in higher tiers receive idle capacity first")
        .label("tier"),
    scalar!("grace", Time, grace, QUOTAS)
        .help("Time that borrowers get to return this role's resources")
        .label("grace"),
    scalar!("min_runtime", Time, min_runtime, QUOTAS)
        .help("Exempt tasks younger than this from fair-share preemption"),
    scalar!("reclaim", Reclaim, reclaim, QUOTAS)
        .help("What the role may preempt for: never, guarantee, or fair (also its fair share)")
        .label("reclaim"),
    scalar!("max_band", Band, max_band, QUOTAS)
        .help("The highest band its claims may use: spill, batch, production, system")
        .label("highest band"),
    scalar!("strict_owner", Switch, strict_owner, QUOTAS)
        .help("Count a task or gang that only partly fits the guarantee as owned")
        .label("strict owner")
        .on_text("yes: a task or gang that only partly fits its guarantee is owned"),
    scalar!("movable", Switch, movable, QUOTAS)
        .help("Allow mete rebalance to restart its tasks elsewhere"),
    scalar!("limit_delay", Time, limit_delay, QUOTAS)
        .help("Delay before usage above a lowered limit is preempted"),
    scalar!("starve_after", Time, starve_after, QUOTAS)
        .help("Make a backfill reservation for a claim that has waited this long"),
    scalar!("reserve_depth", Count, reserve_depth, QUOTAS)
        .help("Maximum backfill reservations among its claims that compete for the same nodes"),
    optional!("defaults.reclaim", Reclaim, default_reclaim, SHARING, Any),
    optional!("defaults.grace", Time, default_grace, SHARING, Any),
    optional!("defaults.max_band", Band, default_max_band, SHARING, Any),
    optional!("nodes", Nodes, nodes, SHARING, Role)
        .help("Nodes that the role owns, comma-separated; replaces the stored list"),
    optional!("pool_nodes", Count, pool_nodes, SHARING, Role)
        .help("How many nodes the role owns from its pool, beside the named ones"),
    optional!("pool", Conditions, pool, SHARING, Role)
        .help("Label conditions that define the pool, such as rack=a; by default any node"),
    optional!("protect_for", Time, protect_for, SHARING, Root)
        .help("the age up to which fair share spares protected tasks; by default always"),
    optional!("usage_half_life", Time, usage_half_life, SHARING, Root)
        .help("the half-life of past usage, by default 7d; 0 turns usage ranking off"),
    optional!("usage_weights", Weights, usage_weights, SHARING, Root)
        .help("the weight of one CPU, GiB or device in usage; by default the dominant share"),
    optional!("topology", Labels, topology, PLACEMENT, Root).help(
        "the node labels that name the levels of the network, narrowest first; by default rack,zone",
    ),
    optional!("keep_per_gpu", PerGpu, keep_per_gpu, PLACEMENT, Root)
        .help("the cpu and mem that a node keeps for each free GPU, and lends to the spill band"),
    optional!("idle_gpu_warn", Delay, idle_gpu_warn, PLACEMENT, Root)
        .help("warn a task once all its GPUs have been idle for this long"),
    optional!("idle_gpu_preempt", Delay, idle_gpu_preempt, PLACEMENT, Root)
        .help("this long after the warning, any job that waits for GPUs may preempt the task"),
    optional!("export_all", Switch, export_all, EXPORT, Root)
        .help("in a secure cluster, whether jobs get all variables of a user without a context; by default true"),
];

/// The rows that every role has a value for.
pub fn required() -> impl Iterator<Item = &'static RoleSetting> {
    SETTINGS.iter().filter(|it| !it.is_optional())
}

/// The rows that can be unset. [`Sharing`] holds them.
pub fn optional() -> impl Iterator<Item = &'static RoleSetting> {
    SETTINGS.iter().filter(|it| it.is_optional())
}

/// Who can have a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A role.
    Role,
    /// The root.
    Root,
    /// Both.
    Any,
}

#[derive(Clone, Copy, Debug)]
enum Field {
    Amounts,
    Patch {
        get: fn(&RolePatch) -> Option<SettingValue>,
        set: fn(&mut RolePatch, SettingValue),
    },
    Sharing {
        get: fn(&Sharing) -> Option<SettingValue>,
        set: fn(&mut Sharing, Option<SettingValue>),
    },
}

/// A row of [`SETTINGS`].
#[derive(Clone, Copy, Debug)]
pub struct RoleSetting {
    /// The key in files. The flag has dashes for its underscores.
    pub key: &'static str,
    /// Selects the parser and the output format.
    pub value_type: ValueType,
    /// The feature that the masters need.
    pub feature: Feature,
    /// The flag's help.
    pub help: &'static str,
    /// The label in the text of `mete quota show`, which omits settings without one.
    pub label: Option<&'static str>,
    /// The text there for a switch that is on.
    pub on_text: &'static str,
    /// Whether plans and the history list it for a new role too.
    pub is_listed_on_creation: bool,
    /// Whether a subtree's operator may set it. It must not affect roles outside the subtree.
    pub is_delegated: bool,
    /// Who can have it.
    pub scope: Scope,
    field: Field,
}

impl RoleSetting {
    /// Whether it can be unset.
    #[must_use]
    pub fn is_optional(&self) -> bool {
        matches!(self.field, Field::Sharing { .. })
    }

    /// Its value, if it is optional and set.
    #[must_use]
    pub fn value_in(&self, sharing: &Sharing) -> Option<SettingValue> {
        match self.field {
            Field::Sharing { get, .. } => get(sharing),
            Field::Amounts | Field::Patch { .. } => None,
        }
    }

    pub(super) fn store_in(&self, sharing: &mut Sharing, value: Option<SettingValue>) {
        if let Field::Sharing { set, .. } = self.field {
            set(sharing, value);
        }
    }

    const fn new(key: &'static str, value_type: ValueType, feature: Feature) -> Self {
        Self {
            key,
            value_type,
            feature,
            help: "",
            label: None,
            on_text: "yes",
            is_listed_on_creation: false,
            is_delegated: false,
            scope: Scope::Role,
            field: Field::Amounts,
        }
    }

    const fn amounts(setting: AmountSetting) -> Self {
        Self::new(setting.name(), ValueType::Amounts(setting), QUOTAS)
            .label(setting.name())
            .listed_on_creation()
    }

    const fn help(self, help: &'static str) -> Self {
        Self { help, ..self }
    }

    const fn label(mut self, label: &'static str) -> Self {
        self.label = Some(label);
        self
    }

    const fn on_text(self, on_text: &'static str) -> Self {
        Self { on_text, ..self }
    }

    const fn listed_on_creation(mut self) -> Self {
        self.is_listed_on_creation = true;
        self
    }

    const fn delegated(mut self) -> Self {
        self.is_delegated = true;
        self
    }
}

/// A role setting that has an amount for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AmountSetting {
    /// `guarantee`.
    Guarantee,
    /// `reserve`.
    Reserve,
    /// `limit`.
    Limit,
}

impl AmountSetting {
    /// All of them.
    pub const ALL: [Self; 3] = [Self::Guarantee, Self::Reserve, Self::Limit];

    /// The name of its flag and file key.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Guarantee => "guarantee",
            Self::Reserve => "reserve",
            Self::Limit => "limit",
        }
    }
}

macro_rules! value_types {
    ($($(#[$doc:meta])* $name:ident($type:ty),)*) => {
        /// The type of a setting.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ValueType {
            /// An amount or a percentage for each kind.
            Amounts(AmountSetting),
            $($(#[$doc])* $name,)*
        }

        /// The value of a setting other than amounts.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum SettingValue {
            $($(#[$doc])* $name($type),)*
        }
    };
}

value_types! {
    /// A decimal number, in thousandths.
    Weight(u32),
    /// A signed whole number.
    Integer(i32),
    /// An unsigned whole number.
    Count(u32),
    /// A duration.
    Time(Span),
    /// On or off.
    Switch(bool),
    /// A preemption policy.
    Reclaim(ReclaimPolicy),
    /// A band.
    Band(Band),
    /// A duration of at least a second.
    Delay(Span),
    /// Names of nodes.
    Nodes(BTreeSet<String>),
    /// Names of node labels.
    Labels(Vec<String>),
    /// Conditions on a node's labels.
    Conditions(Vec<Predicate>),
    /// A weight for each kind, in thousandths.
    Weights(Amounts),
    /// CPUs and memory.
    PerGpu(Amounts),
}

impl RolePatch {
    /// Returns `None` if the setting is unchanged or has amounts.
    #[must_use]
    pub fn get(&self, setting: &RoleSetting) -> Option<SettingValue> {
        match setting.field {
            Field::Patch { get, .. } => get(self),
            Field::Amounts | Field::Sharing { .. } => setting.value_in(&self.sharing.set),
        }
    }

    /// Sets a value, which must have the setting's type.
    pub fn set(&mut self, setting: &RoleSetting, value: SettingValue) {
        match setting.field {
            Field::Patch { set, .. } => set(self, value),
            Field::Amounts | Field::Sharing { .. } => self.sharing.put(setting, Some(value)),
        }
    }

    /// The amounts and the percentages of a setting.
    pub fn amounts_mut(&mut self, setting: AmountSetting) -> (&mut AmountsPatch, &mut Amounts) {
        match setting {
            AmountSetting::Guarantee => (&mut self.guarantee, &mut self.percent.guarantee),
            AmountSetting::Reserve => (&mut self.reserve, &mut self.percent.reserve),
            AmountSetting::Limit => (&mut self.limit, &mut self.percent.limit),
        }
    }

    /// Whether it changes only delegated settings. A field without a row is not delegated.
    #[must_use]
    pub fn only_delegated(mut self) -> bool {
        let mut allowed = Self::default();
        for setting in SETTINGS.iter().filter(|it| it.is_delegated) {
            if let ValueType::Amounts(setting) = setting.value_type {
                let (amounts, percent) = self.amounts_mut(setting);
                amounts.clear();
                percent.clear();
            } else if let Some(value) = self.get(setting) {
                allowed.set(setting, value);
            }
        }
        self == allowed
    }
}

/// The newest feature that a change of these roles and of the root needs.
#[must_use]
pub fn required_feature<'a>(
    roles: impl Iterator<Item = &'a RolePatch>,
    root: &SharingPatch,
) -> Feature {
    // Percentages and `inherit` have no rows of their own.
    let of_sharing = |it: &SharingPatch| {
        let rows = it.settings().map(|it| it.feature);
        rows.chain((!it.is_empty()).then_some(SHARING)).max()
    };
    let of_role = |it: &RolePatch| {
        let rows = required().filter_map(|row| it.get(row).map(|_| row.feature));
        let percentages = (!it.percent.is_empty()).then_some(PERCENTAGES);
        rows.chain(percentages).chain(of_sharing(&it.sharing)).max()
    };
    roles
        .filter_map(of_role)
        .chain(of_sharing(root))
        .fold(QUOTAS, Feature::max)
}

/// The maximum of `level` and the levels of all settings.
#[must_use]
pub const fn max_level(mut level: u32) -> u32 {
    let mut remaining = SETTINGS;
    while let [setting, rest @ ..] = remaining {
        if setting.feature.level > level {
            level = setting.feature.level;
        }
        remaining = rest;
    }
    level
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quota::{Kind, RoleQuota};

    #[test]
    fn delegation_covers_amounts_and_weight() {
        let mut settings = RolePatch {
            weight_milli: Some(2000),
            ..RolePatch::default()
        };
        settings.limit.insert(Kind::Cpu, None);
        settings.percent.reserve.insert(Kind::Cpu, 1);
        assert!(settings.clone().only_delegated());
        let mut with_nodes = settings.clone();
        with_nodes.sharing.set.pool_nodes = 1;
        assert!(!with_nodes.only_delegated());
        settings.tier = Some(1);
        assert!(!settings.only_delegated());
    }

    #[test]
    fn change_needs_its_newest_feature() {
        let (mut patch, mut root) = (
            RolePatch::to(&RoleQuota::default()),
            SharingPatch::default(),
        );
        let needed =
            |patch: &RolePatch, root: &SharingPatch| required_feature([patch].into_iter(), root);
        assert_eq!(needed(&patch, &root), QUOTAS);
        patch.percent.limit.insert(Kind::Cpu, 1);
        assert_eq!(needed(&patch, &root), PERCENTAGES);
        patch.sharing.set.pool_nodes = 1;
        assert_eq!(needed(&patch, &root), SHARING);
        root.unset.insert("topology");
        assert_eq!(needed(&patch, &root), PLACEMENT);
    }
}
