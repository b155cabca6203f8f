//! What `sinfo` and `scontrol` show of a partition's rules.

use std::collections::BTreeMap;

use mete_model::constraints::{NODE, Predicate};
use mete_model::policy::{Key, Measure, Policy, Rules, Scope, ScopeKind, Value as Rule};
use mete_model::quota::Kind;
use mete_proto::admin::v1::Node;

use super::format::Value::{self, Missing, Span, Unlimited};
use super::format::{number, optional, text};
use super::json::{self, EMPTY, object};
use super::rules::{combined, limit, list};

/// The rules of a partition and of the cluster. Lists of roles hold their account names.
#[derive(Debug, Default)]
pub struct Terms {
    rules: Rules,
    labels: Vec<Predicate>,
    job_defaults: String,
}

impl Terms {
    /// The terms of the partition `name`, which need not have a table.
    pub fn of(policy: &Policy, name: &str) -> Self {
        let scopes = [Scope::CLUSTER, Scope::new(ScopeKind::Partition, name)];
        let mut rules = combined(policy, scopes);
        for key in [Key::AllowRoles, Key::DenyRoles] {
            if let Some(Rule::Names(roles)) = rules.0.get_mut(&key) {
                let accounts = roles.iter().map(|it| policy.account_of_role(it).to_owned());
                *roles = accounts.collect();
            }
        }
        let labels = rules.names(Key::NodeLabels).into_iter().flatten();
        Self {
            job_defaults: policy
                .get(ScopeKind::Partition, name)
                .and_then(job_defaults)
                .unwrap_or_default(),
            labels: labels.filter_map(|it| it.parse().ok()).collect(),
            rules,
        }
    }

    /// Whether the node belongs to the partition.
    pub fn has_node(&self, node: &Node) -> bool {
        let name = BTreeMap::from([(NODE.to_owned(), node.name.clone())]);
        let holds = |it: &Predicate| {
            it.holds(if it.label == NODE {
                &name
            } else {
                &node.labels
            })
        };
        let names = self.rules.names(Key::Nodes);
        names.is_none_or(|it| it.contains(&node.name)) && self.labels.iter().all(holds)
    }

    /// Whether the lists of users and groups let this user in. Slurm hides other partitions.
    pub fn is_open_to(&self, user: &str, groups: &[String]) -> bool {
        let [users, allowed] = [Key::AllowUsers, Key::AllowGroups].map(|it| self.rules.names(it));
        (users.is_none() && allowed.is_none())
            || users.is_some_and(|it| it.contains(user))
            || allowed.is_some_and(|it| groups.iter().any(|group| it.contains(group)))
    }

    /// Besides `state`, a cap of no running jobs pauses a partition, and one of no queued jobs closes it.
    pub fn state(&self) -> &'static str {
        let is_zero = |measure| limit(&self.rules, Key::Cap, measure) == Some(0);
        let is = |state| {
            self.rules
                .name(Key::State)
                .is_some_and(|it| it == state || it == "inactive")
        };
        match (
            is("down") || is_zero(&Measure::Jobs),
            is("drain") || is_zero(&Measure::Queued),
        ) {
            (false, false) => "UP",
            (true, false) => "DOWN",
            (false, true) => "DRAIN",
            (true, true) => "INACTIVE",
        }
    }

    pub(super) fn availability(&self) -> Value {
        text(self.state().replace("INACTIVE", "INACT").to_lowercase())
    }

    pub(super) fn time(&self, key: Key, unset: &str) -> Value {
        let max = self.rules.time(Key::MaxTime);
        let time = self
            .rules
            .time(key)
            .map(|it| max.map_or(it, |max| max.min(it)));
        time.map_or_else(|| text(unset), |it| Span(it.0))
    }

    pub(super) fn nodes(&self, key: Key) -> Option<u64> {
        limit(&self.rules, key, &Measure::Nodes)
    }

    pub(super) fn job_size(&self) -> Value {
        text(
            match (
                self.nodes(Key::MinJob).unwrap_or(1),
                self.nodes(Key::MaxJob),
            ) {
                (min, None) => format!("{min}-infinite"),
                (min, Some(max)) if min == max => min.to_string(),
                (min, Some(max)) => format!("{min}-{max}"),
            },
        )
    }

    pub(super) fn oversubscribe(&self) -> Value {
        let is_whole = self.rules.flag(Key::WholeNodes) == Some(true);
        text(if is_whole { "EXCLUSIVE" } else { "NO" })
    }

    pub(super) fn preempt_mode(&self) -> Value {
        let is_protected = self.rules.flag(Key::Preemptible) == Some(false);
        text(match self.rules.flag(Key::Suspend) {
            _ if is_protected => "OFF",
            Some(true) | None => "SUSPEND",
            Some(false) => "REQUEUE",
        })
    }

    pub(super) fn needs_booking(&self) -> Value {
        text(if self.rules.flag(Key::NeedsBooking) == Some(true) {
            "YES"
        } else {
            "NO"
        })
    }

    pub(super) fn priority_tier(&self) -> i64 {
        let tier = self.rules.number(Key::Tier);
        tier.or(self.rules.number(Key::Priority))
            .unwrap_or(1)
            .into()
    }

    pub(super) fn max_cpus_per_node(&self) -> Value {
        let milli = limit(&self.rules, Key::MaxPerNode, &Measure::Resource(Kind::Cpu));
        milli.map_or(Unlimited, |it| number(it / 1_000))
    }

    pub(super) fn names(&self, key: Key) -> Option<Value> {
        list(&self.rules, key).map(text)
    }

    /// An `allow` list in a record, where a `deny` list replaces `ALL`.
    pub(super) fn allowed(&self, allow: Key, deny: Key) -> Value {
        let all = (!self.rules.has(deny)).then(|| text("ALL"));
        self.names(allow).or(all).unwrap_or(Missing)
    }

    pub(super) fn mebibytes(&self, key: Key) -> Option<Value> {
        self.rules.bytes(key).map(|it| number(it.0 >> 20))
    }

    /// An amount per node. A record leaves it out if there is only one per CPU.
    fn per_node(&self, bytes: Option<u64>, per_cpu: Key) -> Value {
        let unset = if self.rules.has(per_cpu) {
            Missing
        } else {
            Unlimited
        };
        bytes.map_or(unset, |it| number(it >> 20))
    }

    pub(super) fn default_memory(&self) -> Value {
        let bytes = self.rules.bytes(Key::DefaultMemory).map(|it| it.0);
        self.per_node(bytes, Key::DefaultMemoryPerCpu)
    }

    pub(super) fn max_memory(&self) -> Value {
        let bytes = limit(
            &self.rules,
            Key::MaxPerNode,
            &Measure::Resource(Kind::Memory),
        );
        self.per_node(bytes, Key::MaxMemoryPerCpu)
    }

    /// The part of a partition in `--json` that does not depend on its nodes.
    pub(super) fn json(&self) -> serde_json::Value {
        let rules = &self.rules;
        let names = |key| list(rules, key).unwrap_or_default();
        let mebibytes = |key| rules.bytes(key).map(|it| it.0 >> 20);
        let per_node = |kind| limit(rules, Key::MaxPerNode, &Measure::Resource(kind));
        // Without either amount, Slurm has 0 per node.
        let or_zero = |amount: Option<u64>, per_cpu| {
            json::number(amount.or((!rules.has(per_cpu)).then_some(0)))
        };
        object! {
            "partition.state": [self.state()], "priority.tier": self.priority_tier(),
            "accounts.allowed": names(Key::AllowRoles), "accounts.deny": names(Key::DenyRoles),
            "qos.allowed": names(Key::AllowQos), "qos.deny": names(Key::DenyQos),
            "groups.allowed": names(Key::AllowGroups), "defaults.job": self.job_defaults(),
            "defaults.time": json::number(self.time(Key::DefaultTime, "")),
            "defaults.memory_per_cpu": mebibytes(Key::DefaultMemoryPerCpu).unwrap_or(0),
            "defaults.partition_memory_per_cpu": json::number(mebibytes(Key::DefaultMemoryPerCpu)),
            "defaults.partition_memory_per_node":
                or_zero(mebibytes(Key::DefaultMemory), Key::DefaultMemoryPerCpu),
            "maximums.time": json::limit(rules.time(Key::MaxTime).map(|it| it.0.div_ceil(60_000))),
            "maximums.memory_per_cpu": mebibytes(Key::MaxMemoryPerCpu).unwrap_or(0),
            "maximums.partition_memory_per_cpu": json::number(mebibytes(Key::MaxMemoryPerCpu)),
            "maximums.partition_memory_per_node":
                or_zero(per_node(Kind::Memory).map(|it| it >> 20), Key::MaxMemoryPerCpu),
            "maximums.cpus_per_node": json::limit(per_node(Kind::Cpu).map(|it| it / 1_000)),
            "maximums.cpus_per_socket": json::limit(None),
            "maximums.nodes": json::limit(self.nodes(Key::MaxJob)),
            "minimums.nodes": self.nodes(Key::MinJob).unwrap_or(0), "priority.job_factor": 1;

            u8::from(rules.flag(Key::WholeNodes) != Some(true)) =>
                "maximums.shares maximums.oversubscribe.jobs",
            "" => "alternate cluster node_sets nodes.allowed_allocation qos.assigned topology \
                tres.billing_weights",
            0 => "cpus.task_binding grace_time",
            json::unset() => "maximums.over_time_limit suspend_time timeouts.resume timeouts.suspend",
            EMPTY => "maximums.oversubscribe.flags select_type",
        }
    }

    pub(super) fn job_defaults(&self) -> Value {
        optional(self.job_defaults.clone())
    }
}

/// The defaults per GPU of one table. Slurm shows the cluster's only in its configuration.
pub(super) fn job_defaults(rules: &Rules) -> Option<String> {
    let cpus = rules.number(Key::DefaultCpusPerGpu);
    let memory = rules.bytes(Key::DefaultMemoryPerGpu);
    let cpus = cpus.map(|it| format!("DefCpuPerGPU={it}"));
    let memory = memory.map(|it| format!("DefMemPerGPU={}", it.0 >> 20));
    cpus.into_iter()
        .chain(memory)
        .reduce(|a, b| format!("{a},{b}"))
}
