//! The rules that match one job: its defaults, and the checks of its access, time and size.

use std::collections::BTreeSet;
use std::fmt;

use super::{Key, Limits, Measure, Policy, Rules, Scope, ScopeKind};
use crate::constraints::{NODE, Predicate, Test, Toleration};
use crate::quota::{Band, Charge};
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

/// The size of one job: an element of an array, or a whole gang.
#[derive(Clone, Debug, Default)]
pub struct JobSize {
    /// The sum over its nodes.
    pub total: Charge,
    /// The most on one node.
    pub per_node: Charge,
    /// Its nodes, or the members of a gang.
    pub nodes: u64,
}

impl JobSize {
    /// The size of a job with so many equal tasks.
    #[must_use]
    pub fn of_tasks(task: &Charge, tasks: u64) -> Self {
        let total = task.iter();
        let total = total.map(|(kind, it)| (kind.clone(), it.saturating_mul(tasks)));
        Self {
            total: total.collect(),
            per_node: task.clone(),
            nodes: tasks,
        }
    }

    fn get(&self, measure: &Measure) -> u64 {
        match measure {
            Measure::Resource(kind) => self.total.get(kind),
            Measure::Nodes => self.nodes,
            Measure::Jobs | Measure::Queued | Measure::Pods => 0,
        }
    }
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

type Table<'a> = (&'a Scope, &'a Rules);

/// The tables that match a job, most specific first.
#[derive(Clone, Debug)]
pub struct JobRules<'a> {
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
            let mut scopes = vec![
                Scope::CLUSTER,
                Scope::new(ScopeKind::Partition, job.partition),
                Scope::new(ScopeKind::Qos, job.qos),
            ];
            scopes.extend(role_scopes(job.role));
            scopes.push(Scope::new(ScopeKind::User, job.user));
            scopes.push(Scope::role_user(job.role.as_str(), job.user));
            tables.extend(
                scopes
                    .iter()
                    .rev()
                    .filter_map(|it| self.tables.get_key_value(it)),
            );
        }
        JobRules {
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

/// At most ten names, for a message.
fn listed(names: &BTreeSet<String>) -> String {
    let shown: Vec<&str> = names.iter().take(10).map(String::as_str).collect();
    match names.len().saturating_sub(shown.len()) {
        0 if shown.is_empty() => "none".to_owned(),
        0 => shown.join(", "),
        more => format!("{} and {more} more", shown.join(", ")),
    }
}

impl<'a> JobRules<'a> {
    /// The value of a key in the most specific table that has it: `rules.first(Rules::time, key)`.
    pub fn first<T>(&self, get: impl Fn(&'a Rules, Key) -> Option<T>, key: Key) -> Option<T> {
        self.tables.iter().find_map(|(_, rules)| get(rules, key))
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

    /// The tables whose `allow` lists bind the job. Of the tables of its roles and its user, only
    /// the most specific one with such a list counts, so that a child can widen its parent's.
    fn allowing(&self, keys: &[Key]) -> Vec<Table<'a>> {
        let is_named = |it: &Table<'_>| it.0.kind < ScopeKind::Role;
        let tables = self.tables.iter().copied();
        let tables = tables.filter(|(_, rules)| keys.iter().any(|key| rules.has(*key)));
        let (named, inherited): (Vec<_>, Vec<_>) = tables.partition(is_named);
        inherited.into_iter().take(1).chain(named).collect()
    }

    /// Checks that the user, a member of `groups`, may use the role, the partition and the QOS.
    ///
    /// # Errors
    /// The first rule that forbids it.
    pub fn check_access(&self, groups: &[String]) -> Result<(), Violation> {
        let user = self.user;
        let is_user = |name: &str| name == user;
        let is_group = |name: &str| groups.iter().any(|it| it == name);
        let is_role = |name: &str| self.role.with_ancestors().any(|it| it == name);
        let has = |rules: &Rules, key, test: &dyn Fn(&str) -> bool| {
            rules.names(key).into_iter().flatten().any(|it| test(it))
        };
        for (scope, rules) in self.allowing(&[Key::AllowUsers, Key::AllowGroups]) {
            if !has(rules, Key::AllowUsers, &is_user) && !has(rules, Key::AllowGroups, &is_group) {
                let (key, fault) = match rules.names(Key::AllowGroups) {
                    Some(names) => (Key::AllowGroups, format!("; its groups: {}", listed(names))),
                    None => (Key::AllowUsers, String::new()),
                };
                let fault = format!("is not open to user {user}{fault}");
                return Err(Violation::new(scope, key, &fault));
            }
        }
        let (role, partition, qos) = (self.role.as_str(), self.partition, self.qos);
        let (is_partition, is_qos) = (|it: &str| it == partition, |it: &str| it == qos);
        let allowed: [(Key, &str, &str, &dyn Fn(&str) -> bool); 3] = [
            (Key::AllowRoles, "role", role, &is_role),
            (Key::AllowPartitions, "partition", partition, &is_partition),
            (Key::AllowQos, "QOS", qos, &is_qos),
        ];
        for (key, what, name, test) in allowed {
            let tables = self.allowing(&[key]);
            if let Some((scope, rules)) = tables.iter().find(|it| !has(it.1, key, test)) {
                let names = rules.names(key).map(listed).unwrap_or_default();
                let fault = match name {
                    "" => format!("needs a {what}; allowed: {names}"),
                    name => format!("does not allow {what} '{name}'; allowed: {names}"),
                };
                return Err(Violation::new(scope, key, &fault));
            }
        }
        let denied: [(Key, &str, &dyn Fn(&str) -> bool); 4] = [
            (Key::DenyUsers, "user", &is_user),
            (Key::DenyGroups, "group", &is_group),
            (Key::DenyRoles, "role", &is_role),
            (Key::DenyQos, "QOS", &is_qos),
        ];
        for (scope, rules) in &self.tables {
            for (key, what, test) in denied {
                if let Some(name) = rules.names(key).into_iter().flatten().find(|it| test(it)) {
                    let fault = format!("is closed to {what} '{name}'");
                    return Err(Violation::new(scope, key, &fault));
                }
            }
        }
        Ok(())
    }

    /// Checks the tolerations that the job asks for.
    ///
    /// # Errors
    /// The first one that is not allowed.
    pub fn check_tolerations(&self, wanted: &[Toleration]) -> Result<(), Violation> {
        let key = Key::AllowTolerations;
        for (scope, rules) in self.allowing(&[key]) {
            let names = rules.names(key).into_iter().flatten();
            let mut allowed = self.tolerations();
            allowed.extend(names.filter_map(|it| it.parse().ok()));
            let covers = |all: &Toleration, one: &Toleration| {
                (all.taint == "*" || all.taint == one.taint)
                    && (all.value.is_none() || all.value == one.value)
            };
            if let Some(one) = wanted
                .iter()
                .find(|one| !allowed.iter().any(|it| covers(it, one)))
            {
                let fault = format!("does not allow jobs to tolerate '{one}'");
                return Err(Violation::new(scope, key, &fault));
            }
        }
        Ok(())
    }

    /// Checks a time limit; `None` is no limit.
    ///
    /// # Errors
    /// The lowest maximum, if the limit is above it.
    pub fn check_time(&self, limit: Option<Span>) -> Result<(), Violation> {
        match self.lowest(Rules::time, Key::MaxTime) {
            Some((max, scope)) if limit.is_none_or(|it| it > max) => {
                let wanted = limit.map_or("no limit".to_owned(), |it| it.to_string());
                let fault = format!("allows at most {max}, but the job asks for {wanted}");
                Err(Violation::new(scope, Key::MaxTime, &fault))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks the job's size, and that it would fit under every cap if nothing else ran. A cap of
    /// zero running jobs only pauses them.
    ///
    /// # Errors
    /// The first bound that it breaks.
    pub fn check_size(&self, size: &JobSize) -> Result<(), Violation> {
        let on_node = JobSize::of_tasks(&size.per_node, 1);
        let bounds = [
            (Key::MinJob, size, "needs at least", "per job"),
            (Key::MaxJob, size, "allows at most", "per job"),
            (Key::MaxPerNode, &on_node, "allows at most", "per node"),
        ];
        for table in &self.tables {
            for (key, size, verb, each) in bounds {
                for (measure, bound) in self.limits(*table, key) {
                    let wanted = size.get(measure);
                    if wanted != bound && (wanted < bound) == (key == Key::MinJob) {
                        let [bound, wanted] = [bound, wanted].map(|it| measure.amount(it));
                        let fault = format!("{verb} {bound} {each}, but the job asks for {wanted}");
                        return Err(Violation {
                            measure: Some(measure.clone()),
                            ..Violation::new(table.0, key, &fault)
                        });
                    }
                }
            }
        }
        for (cap, limits) in self.caps() {
            if let Some((measure, limit)) = limits.into_iter().find(|it| size.get(&it.0) > it.1) {
                return Err(Violation::from(super::CapExcess {
                    wanted: size.get(&measure),
                    cap,
                    measure,
                    limit,
                    used: 0,
                }));
            }
        }
        Ok(())
    }
}
