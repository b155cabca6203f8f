//! The rules that match one job: its defaults, its maxima and its place in the queue.

use std::fmt;

use super::{Key, Limits, Measure, Policy, Rules, Scope, ScopeKind};
use crate::constraints::{NODE, Predicate, Test, Toleration};
use crate::quota::Band;
use crate::{Bytes, RolePath, Span};

/// Whose a job is, and where it is to run. Empty names match no table.
#[derive(Clone, Copy, Debug)]
pub struct Submission<'a> {
    /// The user.
    pub user: &'a str,
    /// The role that is charged.
    pub role: &'a RolePath,
    /// One partition.
    pub partition: &'a str,
    /// The QOS.
    pub qos: &'a str,
}

/// The memory of a job that states none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefaultMemory {
    /// On each node.
    PerNode(Bytes),
    /// For each CPU.
    PerCpu(Bytes),
    /// For each GPU.
    PerGpu(Bytes),
}

/// A rule that a job breaks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The rule's table.
    pub scope: Scope,
    /// The rule.
    pub key: Key,
    /// For a size or a cap, what is out of bounds.
    pub measure: Option<Measure>,
    /// A sentence that names the rule and its numbers.
    pub detail: String,
}

impl Violation {
    /// `fault` continues a sentence whose subject is the table.
    #[must_use]
    pub fn new(scope: &Scope, key: Key, fault: &str) -> Self {
        Self {
            detail: format!("{} {fault} ({scope}.{})", scope.describe(), key.name()),
            scope: scope.clone(),
            key,
            measure: None,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.detail)
    }
}

pub(super) type Table<'a> = (&'a Scope, &'a Rules);

/// The tables that match a job, most specific first.
#[derive(Clone, Debug)]
pub struct JobRules<'a> {
    pub(super) policy: &'a Policy,
    pub(super) tables: Vec<Table<'a>>,
    pub(super) user: &'a str,
    pub(super) role: &'a RolePath,
    /// The job's partition, or else its default; empty if there is neither.
    pub partition: &'a str,
    /// The same for its QOS.
    pub qos: &'a str,
}

impl Policy {
    /// The rules of a job that names its partition and QOS, or has none.
    #[must_use]
    pub fn rules_for<'a>(&'a self, job: Submission<'a>) -> JobRules<'a> {
        let mut tables = Vec::new();
        if !self.is_empty() {
            let (user, role) = (job.user, job.role.as_str());
            // One key serves for all lookups, because this runs several times for each task.
            let mut scope = Scope::CLUSTER;
            let mut add = |kind, name: &str, user: &str| {
                scope.kind = kind;
                name.clone_into(&mut scope.name);
                user.clone_into(&mut scope.user);
                tables.extend(self.tables.get_key_value(&scope));
            };
            add(ScopeKind::Cluster, "", "");
            add(ScopeKind::Partition, job.partition, "");
            add(ScopeKind::Qos, job.qos, "");
            for path in job.role.with_ancestors() {
                add(ScopeKind::Role, path, "");
            }
            add(ScopeKind::User, user, "");
            add(ScopeKind::RoleUser, role, user);
            tables.reverse();
        }
        JobRules {
            policy: self,
            tables,
            user: job.user,
            role: job.role,
            partition: job.partition,
            qos: job.qos,
        }
    }

    /// Like [`Self::rules_for`], after filling in the default partition and QOS.
    #[must_use]
    pub fn rules_with_defaults<'a>(&'a self, mut job: Submission<'a>) -> JobRules<'a> {
        if job.partition.is_empty() {
            let rules = self.rules_for(job);
            job.partition = rules
                .first(Rules::name, Key::DefaultPartition)
                .unwrap_or("");
        }
        if job.qos.is_empty() {
            let rules = self.rules_for(job);
            job.qos = rules.first(Rules::name, Key::DefaultQos).unwrap_or("");
        }
        self.rules_for(job)
    }

    /// The rules of pods and services, which belong to no job: only the tables of their role match.
    #[must_use]
    pub fn rules_for_role<'a>(&'a self, role: &'a RolePath) -> JobRules<'a> {
        let scopes = role_scopes(role).into_iter().rev();
        JobRules {
            policy: self,
            tables: scopes
                .filter_map(|it| self.tables.get_key_value(&it))
                .collect(),
            user: "",
            role,
            partition: "",
            qos: "",
        }
    }
}

/// A role's scope and those of its ancestors, from the top down.
fn role_scopes(role: &RolePath) -> Vec<Scope> {
    let scopes = role.with_ancestors();
    scopes.map(|it| Scope::new(ScopeKind::Role, it)).collect()
}

impl<'a> JobRules<'a> {
    /// The value of a key in the most specific table that has it: `rules.first(Rules::time, key)`.
    pub fn first<T>(&self, get: impl Fn(&'a Rules, Key) -> Option<T>, key: Key) -> Option<T> {
        self.tables.iter().find_map(|(_, rules)| get(rules, key))
    }

    /// Runs a check on these rules without those that `is_waived` selects.
    pub fn without<T>(
        &self,
        is_waived: impl Fn(&Scope, Key) -> bool,
        check: impl FnOnce(&JobRules<'_>) -> T,
    ) -> T {
        let mut rest = Vec::from_iter(self.tables.iter().map(|it| (it.0, it.1.clone())));
        for (scope, rules) in &mut rest {
            rules.0.retain(|key, _| !is_waived(scope, *key));
        }
        let tables = rest.iter().map(|(scope, rules)| (*scope, rules)).collect();
        check(&JobRules { tables, ..*self })
    }

    /// The most specific table in which a flag has this value.
    #[must_use]
    pub fn table_with(&self, key: Key, value: bool) -> Option<&'a Scope> {
        let mut tables = self.tables.iter();
        Some(tables.find(|(_, rules)| rules.flag(key) == Some(value))?.0)
    }

    /// The job's QOS, if that replaces the maxima of this table.
    fn overriding(&self, scope: &Scope) -> Option<&'a Rules> {
        let mut tables = self.tables.iter().map(|(_, rules)| *rules);
        tables
            .find(|rules| rules.flag(Key::OverridesPartition) == Some(true))
            .filter(|_| scope.kind == ScopeKind::Partition)
    }

    /// The amounts of a key that bind the job.
    pub(super) fn limits(
        &self,
        (scope, rules): Table<'a>,
        key: Key,
    ) -> impl Iterator<Item = (&'a Measure, u64)> + use<'a> {
        let replaced: Option<&Limits> = self.overriding(scope).and_then(|it| it.limits(key));
        let limits = rules.limits(key).into_iter().flatten();
        limits
            .filter(move |(measure, _)| replaced.is_none_or(|it| !it.contains_key(measure)))
            .map(|(measure, amount)| (measure, *amount))
    }

    /// The lowest value of a maximum, and its table.
    pub fn lowest<T: Ord + Copy>(
        &self,
        get: impl Fn(&'a Rules, Key) -> Option<T>,
        key: Key,
    ) -> Option<(T, &'a Scope)> {
        let tables = self.tables.iter();
        let tables = tables.filter(|it| !self.overriding(it.0).is_some_and(|qos| qos.has(key)));
        let values = tables.filter_map(|(scope, rules)| Some((get(rules, key)?, *scope)));
        values.min_by_key(|(value, _)| *value)
    }

    /// The longest time limit.
    #[must_use]
    pub fn max_time(&self) -> Option<Span> {
        Some(self.lowest(Rules::time, Key::MaxTime)?.0)
    }

    /// The time limit of a job that states none. It is never above the maximum.
    #[must_use]
    pub fn default_time(&self) -> Option<Span> {
        let default = self.first(Rules::time, Key::DefaultTime);
        default.into_iter().chain(self.max_time()).min()
    }

    /// The memory of a job that states none.
    #[must_use]
    pub fn default_memory(&self, has_gpus: bool) -> Option<DefaultMemory> {
        let per_gpu = self.first(Rules::bytes, Key::DefaultMemoryPerGpu);
        let other = |rules: &Rules, per_node| {
            let per_cpu = rules.bytes(Key::DefaultMemoryPerCpu);
            let per_node = rules.bytes(per_node).map(DefaultMemory::PerNode);
            per_node.or(per_cpu.map(DefaultMemory::PerCpu))
        };
        per_gpu
            .filter(|_| has_gpus)
            .map(DefaultMemory::PerGpu)
            .or_else(|| self.first(other, Key::DefaultMemory))
    }

    /// The band of a job that asks for `wanted`, or for none.
    #[must_use]
    pub fn band(&self, wanted: Option<Band>) -> Option<Band> {
        let highest = self.first(Rules::band, Key::Band);
        wanted.into_iter().chain(highest).min()
    }

    /// Whether other jobs can preempt it.
    #[must_use]
    pub fn is_preemptible(&self) -> bool {
        self.first(Rules::flag, Key::Preemptible).unwrap_or(true)
    }

    /// Whether preemption suspends it where it can.
    #[must_use]
    pub fn suspends(&self) -> bool {
        self.chosen_suspension().unwrap_or(true)
    }

    /// The site's choice for or against suspension, if it has made one.
    #[must_use]
    pub fn chosen_suspension(&self) -> Option<bool> {
        self.first(Rules::flag, Key::Suspend)
    }

    /// A number that orders jobs by the tier of their partition, and then by that of their QOS.
    #[must_use]
    pub fn tier(&self) -> i32 {
        let [partition, qos] = [ScopeKind::Partition, ScopeKind::Qos].map(|kind| {
            let table = self.tables.iter().find(|it| it.0.kind == kind);
            table.and_then(|it| it.1.number(Key::Tier)).unwrap_or(0)
        });
        if (partition, qos) == (0, 0) {
            return 0;
        }
        // Sites give QOS numbers in the millions, so only their ranks fit between two partitions.
        let (mut ranks, mut rank) = (1_i32, 0_i32);
        let all = self.policy.of_kind(ScopeKind::Qos);
        for other in all.filter_map(|it| it.1.number(Key::Tier)) {
            ranks = ranks.saturating_add(1);
            if (qos.min(0)..=qos.max(0)).contains(&other) {
                rank = rank.saturating_add(other.signum());
            }
        }
        partition.saturating_mul(ranks).saturating_add(rank)
    }

    /// The sum of its tables' priorities.
    #[must_use]
    pub fn priority(&self) -> i32 {
        let priorities = self.tables.iter();
        let priorities = priorities.filter_map(|(_, rules)| rules.number(Key::Priority));
        priorities.fold(0, i32::saturating_add)
    }

    /// In thousandths: the product of the weights of its user, its QOS and its partition.
    #[must_use]
    pub fn weight(&self) -> u64 {
        let weight = |kinds: &[ScopeKind]| {
            let mut tables = self.tables.iter().filter(|it| kinds.contains(&it.0.kind));
            u64::from(
                tables
                    .find_map(|it| it.1.weight(Key::Weight))
                    .unwrap_or(1000),
            )
        };
        let user = weight(&[ScopeKind::RoleUser, ScopeKind::User]);
        [ScopeKind::Qos, ScopeKind::Partition]
            .iter()
            .fold(user, |all, kind| {
                all.saturating_mul(weight(&[*kind])) / 1000
            })
    }

    /// The conditions that keep the job on the nodes of its partition.
    #[must_use]
    pub fn node_constraints(&self) -> Vec<Predicate> {
        let nodes = self.first(Rules::names, Key::Nodes).map(|names| Predicate {
            label: NODE.to_owned(),
            test: Test::In(names.iter().cloned().collect()),
        });
        let labels = self.first(Rules::names, Key::NodeLabels);
        let labels = labels.into_iter().flatten();
        nodes
            .into_iter()
            .chain(labels.filter_map(|it| it.parse().ok()))
            .collect()
    }

    /// The taints that the job tolerates without asking.
    #[must_use]
    pub fn tolerations(&self) -> Vec<Toleration> {
        let lists = self
            .tables
            .iter()
            .filter_map(|it| it.1.names(Key::Tolerate));
        lists.flatten().filter_map(|it| it.parse().ok()).collect()
    }
}
