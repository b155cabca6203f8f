//! The keys of a table of rules, and their values. Files, the API and the history all follow from
//! the list here.

use std::collections::{BTreeMap, BTreeSet};

use super::limits::Limits;
use super::scope::ScopeKind;
use crate::quota::Band;
use crate::{Bytes, Span};

/// The type of a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueType {
    /// [`Value::Flag`].
    Flag,
    /// [`Value::Number`].
    Number,
    /// [`Value::Weight`].
    Weight,
    /// [`Value::Time`].
    Time,
    /// [`Value::Bytes`].
    Bytes,
    /// [`Value::Band`].
    Band,
    /// [`Value::Name`].
    Name,
    /// [`Value::Names`].
    Names,
    /// [`Value::Limits`].
    Limits,
}

/// The value of a key.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Value {
    /// True or false.
    Flag(bool),
    /// A whole number.
    Number(i32),
    /// A weight in thousandths.
    Weight(u32),
    /// A duration.
    Time(Span),
    /// An amount of memory.
    Bytes(Bytes),
    /// A band.
    Band(Band),
    /// One name.
    Name(String),
    /// A set of names, node conditions or tolerations. An empty one matches nothing.
    Names(BTreeSet<String>),
    /// Amounts of resources and counts.
    Limits(Limits),
}

impl Value {
    /// Its type.
    #[must_use]
    pub fn value_type(&self) -> ValueType {
        match self {
            Self::Flag(_) => ValueType::Flag,
            Self::Number(_) => ValueType::Number,
            Self::Weight(_) => ValueType::Weight,
            Self::Time(_) => ValueType::Time,
            Self::Bytes(_) => ValueType::Bytes,
            Self::Band(_) => ValueType::Band,
            Self::Name(_) => ValueType::Name,
            Self::Names(_) => ValueType::Names,
            Self::Limits(_) => ValueType::Limits,
        }
    }
}

macro_rules! keys {
    ($(#[doc = $doc:literal] $key:ident $name:literal $type:ident [$($kind:ident)*];)*) => {
        /// The name of a rule.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Key {
            $(#[doc = $doc] $key,)*
        }

        impl Key {
            /// All of them, in the order in which a file lists them.
            pub const ALL: &'static [Self] = &[$(Self::$key,)*];

            /// The name in files and in the API.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$key => $name,)*
                }
            }

            /// One sentence for the reference.
            #[must_use]
            pub fn help(self) -> &'static str {
                match self {
                    $(Self::$key => $doc.trim(),)*
                }
            }

            /// The type of its value.
            #[must_use]
            pub fn value_type(self) -> ValueType {
                match self {
                    $(Self::$key => ValueType::$type,)*
                }
            }

            /// The kinds of tables that may have it; empty = all.
            #[must_use]
            pub fn tables(self) -> &'static [ScopeKind] {
                match self {
                    $(Self::$key => &[$(ScopeKind::$kind),*],)*
                }
            }
        }
    };
}

keys! {
    /// The cluster's name in Slurm's commands.
    Name "name" Name [Cluster];
    /// The lowest number of a new job. Numbers never go back, even if it is lowered.
    FirstJobId "first_job_id" Number [Cluster];
    /// The role's name in Slurm's commands.
    Account "account" Name [Role];
    /// A text for people.
    Description "description" Name [Qos Role];
    /// The organization that the role belongs to, as a text for people.
    Organization "organization" Name [Role];
    /// Users who may use the role without a grant, and without being in its `allow_users`.
    Members "members" Names [Role];
    /// The nodes that jobs may use.
    Nodes "nodes" Names [Partition];
    /// Conditions on the labels of those nodes, such as `rack=a|b`.
    NodeLabels "node_labels" Names [Partition];
    /// `up` by default. With `down` no job starts, with `drain` none is accepted, and `inactive` is both.
    State "state" Name [Partition];
    /// Jobs must name a booking.
    NeedsBooking "needs_booking" Flag [Partition];
    /// Taints that the jobs tolerate without asking.
    Tolerate "tolerate" Names [];
    /// The role of jobs that name none.
    DefaultRole "default_role" Name [Cluster Partition User];
    /// The partition of jobs that name none.
    DefaultPartition "default_partition" Name [Cluster Role User RoleUser];
    /// The QOS of jobs that name none.
    DefaultQos "default_qos" Name [Cluster Partition Role User RoleUser];
    /// The only users who may submit, besides the members of `allow_groups`.
    AllowUsers "allow_users" Names [Cluster Partition Qos Role];
    /// The only Unix groups whose members may submit, besides `allow_users`.
    AllowGroups "allow_groups" Names [Cluster Partition Qos Role];
    /// The only roles, with their descendants, that jobs may be charged to.
    AllowRoles "allow_roles" Names [Cluster Partition Qos User];
    /// The only partitions that jobs may use.
    AllowPartitions "allow_partitions" Names [Qos Role User RoleUser];
    /// The only QOS that jobs may use.
    AllowQos "allow_qos" Names [Cluster Partition Role User RoleUser];
    /// The only taints that a job may ask to tolerate.
    AllowTolerations "allow_tolerations" Names [];
    /// Users who may not submit.
    DenyUsers "deny_users" Names [Cluster Partition Qos Role];
    /// Unix groups whose members may not submit.
    DenyGroups "deny_groups" Names [Cluster Partition Qos Role];
    /// Roles, with their descendants, that jobs may not be charged to.
    DenyRoles "deny_roles" Names [Cluster Partition Qos User];
    /// QOS that jobs may not use.
    DenyQos "deny_qos" Names [Partition Role User RoleUser];
    /// The time limit of jobs that state none; without it, they get the maximum.
    DefaultTime "default_time" Time [];
    /// The longest time limit.
    MaxTime "max_time" Time [];
    /// Whether users may raise the time limits of their jobs, up to the maximum; true by default.
    UsersExtendTime "users_extend_time" Flag [];
    /// The CPUs per task of jobs that state none.
    DefaultCpus "default_cpus" Number [];
    /// The CPUs per GPU of jobs that state no CPUs.
    DefaultCpusPerGpu "default_cpus_per_gpu" Number [];
    /// The memory per node of jobs that state none.
    DefaultMemory "default_memory" Bytes [];
    /// The memory per CPU of jobs that state none.
    DefaultMemoryPerCpu "default_memory_per_cpu" Bytes [];
    /// The memory per GPU of jobs that state none. For GPU jobs, it precedes the other two.
    DefaultMemoryPerGpu "default_memory_per_gpu" Bytes [];
    /// The most memory per CPU. A job that asks for more gets more CPUs.
    MaxMemoryPerCpu "max_memory_per_cpu" Bytes [];
    /// The smallest job, in resources and `nodes`.
    MinJob "min_job" Limits [];
    /// The largest job, in resources and `nodes`.
    MaxJob "max_job" Limits [];
    /// The most resources that a job may ask for on one node.
    MaxPerNode "max_per_node" Limits [];
    /// The highest index of an array.
    MaxArrayIndex "max_array_index" Number [];
    /// Jobs take all CPUs and GPUs of their nodes.
    WholeNodes "whole_nodes" Flag [];
    /// Jobs of a higher tier get idle capacity first, in all roles; the partition's counts before the QOS's. 0 by default.
    Tier "tier" Number [Partition Qos];
    /// Within a role, jobs with a higher sum of priorities start first, whatever their users' usage.
    Priority "priority" Number [Partition Qos User RoleUser];
    /// Divides the user's usage in the order of the queue; 1 by default.
    Weight "weight" Weight [Partition Qos User RoleUser];
    /// The band of the jobs. A job may ask for a lower one.
    Band "band" Band [];
    /// Whether other jobs can preempt the jobs; true by default.
    Preemptible "preemptible" Flag [];
    /// Whether preemption suspends the jobs where it can, instead of requeueing them; true by default.
    Suspend "suspend" Flag [];
    /// Whether jobs that do not say run again after a preemption or the loss of a node; true by default.
    Requeue "requeue" Flag [];
    /// Whether Slurm jobs that do not say append to their output files; false by default.
    AppendOutput "append_output" Flag [];
    /// Whether steps that do not say end when one of their tasks fails; false by default.
    KillOnBadExit "kill_on_bad_exit" Flag [];
    /// The most that all the work may hold together: resources, `nodes`, `jobs`, `queued` and, for a role, `pods`.
    Cap "cap" Limits [];
    /// The same for the jobs of each user.
    CapPerUser "cap_per_user" Limits [Cluster Partition Qos Role];
    /// The same for the jobs of each role.
    CapPerRole "cap_per_role" Limits [Cluster Partition Qos];
    /// The billed hours for one hour of a CPU, a GiB, a device or a licence; by default 1 for a CPU.
    Billing "billing" Limits [Cluster Partition Qos];
    /// Bills only the dearest of a node's resources, instead of their sum.
    BillingMax "billing_max" Flag [Cluster Partition Qos];
    /// Multiplies what billed hours take from budgets; 1 by default.
    BillingFactor "billing_factor" Weight [Partition Qos];
    /// The billed time that all the work may use in a period.
    Budget "budget" Time [Qos Role User RoleUser];
    /// When budgets renew: each `day`, `week`, `month`, `quarter` or `year`; by default never.
    BudgetPeriod "budget_period" Name [Cluster Qos Role User RoleUser];
    /// The date before which usage does not count against a budget.
    BudgetSince "budget_since" Name [Cluster Qos Role User RoleUser];
    /// What work beyond a budget does: `wait` by default, or run in the band `spill`.
    OverBudget "over_budget" Name [Cluster Qos Role User RoleUser];
    /// The maxima and caps that this QOS sets replace those of the partition.
    OverridesPartition "overrides_partition" Flag [Qos];
    /// Refuses a job that one of its partitions does not admit; by default that partition is left out.
    RequireAllPartitions "require_all_partitions" Flag [Cluster];
}

impl Key {
    /// The key with this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|it| it.name() == name)
    }

    /// Whether a table of this kind may have it.
    #[must_use]
    pub fn applies_to(self, kind: ScopeKind) -> bool {
        self.tables().is_empty() || self.tables().contains(&kind)
    }
}

/// One table's rules. [`Policy::validate`](super::Policy::validate) checks the types of the values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Rules(pub BTreeMap<Key, Value>);

macro_rules! getters {
    ($($getter:ident $variant:ident -> $type:ty: |$it:ident| $value:expr;)*) => {
        impl Rules {$(
            #[doc = concat!("The value of a key of type [`Value::", stringify!($variant), "`].")]
            #[must_use]
            pub fn $getter(&self, key: Key) -> Option<$type> {
                let Value::$variant($it) = self.0.get(&key)? else {
                    return None;
                };
                Some($value)
            }
        )*}
    };
}

getters! {
    flag Flag -> bool: |it| *it;
    number Number -> i32: |it| *it;
    weight Weight -> u32: |it| *it;
    time Time -> Span: |it| *it;
    bytes Bytes -> Bytes: |it| *it;
    band Band -> Band: |it| *it;
    name Name -> &str: |it| it;
    names Names -> &BTreeSet<String>: |it| it;
    limits Limits -> &Limits: |it| it;
}

impl Rules {
    /// Sets a rule.
    pub fn set(&mut self, key: Key, value: Value) -> &mut Self {
        self.0.insert(key, value);
        self
    }

    /// Whether the key is set.
    #[must_use]
    pub fn has(&self, key: Key) -> bool {
        self.0.contains_key(&key)
    }
}
