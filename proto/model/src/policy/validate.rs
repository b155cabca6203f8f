//! Checks that a policy is well formed and consistent.

use std::collections::{BTreeMap, BTreeSet};

use super::{Key, Measure, Policy, Rules, Scope, ScopeKind, Value};
use crate::constraints::{Predicate, Toleration};
use crate::text::{check_node_name, is_printable};
use crate::{RolePath, Span};

const MAX_NAME_BYTES: usize = 128;
/// A claim has room for these beside the job's own constraints.
const MAX_CONDITIONS: usize = 8;
const MAX_TIME: Span = Span::days(36_500);
const MAX_BUDGET: Span = Span::minutes(60 * 1_000_000_000_000);
const MAX_WEIGHT_MILLI: u32 = 1_000_000_000;

/// Whether a claim's constraints, which have at most 16 KiB, can list these nodes.
#[must_use]
pub fn fits_in_claim(nodes: &BTreeSet<String>) -> bool {
    nodes
        .iter()
        .map(|it| it.len().saturating_add(1))
        .sum::<usize>()
        <= 12 << 10
}

fn check_name(name: &str) -> Result<(), String> {
    if !is_printable(name, MAX_NAME_BYTES) || name.contains([',', '|']) {
        return Err(format!(
            "'{:.40}' is not a name; use 1 to {MAX_NAME_BYTES} bytes without spaces, ',' or '|'",
            name.escape_debug().to_string()
        ));
    }
    Ok(())
}

fn check_role(name: &str) -> Result<(), String> {
    RolePath::new(name).map(drop).map_err(|it| it.to_string())
}

fn check_scope(scope: &Scope) -> Result<(), String> {
    if (scope.kind == ScopeKind::RoleUser) == scope.user.is_empty()
        || (scope.kind == ScopeKind::Cluster) != scope.name.is_empty()
    {
        return Err("has a missing or a surplus name".to_owned());
    }
    match scope.kind {
        ScopeKind::Cluster => Ok(()),
        ScopeKind::Partition | ScopeKind::Qos | ScopeKind::User => check_name(&scope.name),
        ScopeKind::Role => check_role(&scope.name),
        ScopeKind::RoleUser => check_role(&scope.name).and_then(|()| check_name(&scope.user)),
    }
}

fn check_measure(kind: ScopeKind, key: Key, measure: &Measure) -> Result<(), String> {
    let is_cap = matches!(key, Key::Cap | Key::CapPerUser | Key::CapPerRole);
    let fault = match measure {
        Measure::Billing => "only a budget counts billed time",
        Measure::Nodes if key == Key::MaxPerNode => "nodes do not count per node",
        Measure::Jobs | Measure::Queued if !is_cap => "only caps count jobs",
        Measure::Pods if (kind, key) != (ScopeKind::Role, Key::Cap) => {
            "only a role's cap counts pods"
        }
        Measure::Resource(_) | Measure::Nodes | Measure::Jobs | Measure::Queued | Measure::Pods => {
            return Ok(());
        }
    };
    Err(fault.to_owned())
}

/// The keys of one table that contradict each other.
fn conflicts(rules: &Rules) -> Vec<(Key, String)> {
    let mut faults = Vec::new();
    if let Some((default, max)) = rules.time(Key::DefaultTime).zip(rules.time(Key::MaxTime))
        && default > max
    {
        faults.push((
            Key::DefaultTime,
            format!("{default} is above max_time, {max}"),
        ));
    }
    if rules.has(Key::DefaultMemory) && rules.has(Key::DefaultMemoryPerCpu) {
        let fault = "set either this or default_memory_per_cpu";
        faults.push((Key::DefaultMemory, fault.to_owned()));
    }
    for (measure, min) in rules.limits(Key::MinJob).into_iter().flatten() {
        let max = rules.limits(Key::MaxJob).and_then(|it| it.get(measure));
        if let Some(max) = max.filter(|max| *max < min) {
            let [min, max] = [min, max].map(|it| measure.amount(*it));
            faults.push((Key::MinJob, format!("{min} is above max_job, {max}")));
        }
    }
    faults
}

impl Policy {
    /// Every fault, as the dotted key and a sentence.
    #[must_use]
    pub fn validate(&self) -> Vec<(String, String)> {
        let (mut faults, mut accounts) = (Vec::new(), BTreeMap::new());
        for (scope, rules) in &self.tables {
            if let Err(fault) = check_scope(scope) {
                faults.push((scope.to_string().escape_debug().take(200).collect(), fault));
                continue;
            }
            let checked = rules.0.iter().filter_map(|(key, value)| {
                Some((*key, self.check_rule(scope.kind, *key, value).err()?))
            });
            let other = rules
                .name(Key::Account)
                .and_then(|it| accounts.insert(it, scope));
            let twice = other.map(|it| (Key::Account, format!("is also the account of {it}")));
            for (key, fault) in checked.chain(conflicts(rules)).chain(twice) {
                faults.push((format!("{scope}.{}", key.name()), fault));
            }
        }
        faults
    }

    fn check_rule(&self, kind: ScopeKind, key: Key, value: &Value) -> Result<(), String> {
        if !key.applies_to(kind) {
            return Err("does not apply to this kind of table".to_owned());
        }
        if value.value_type() != key.value_type() {
            return Err(format!("must be of type {:?}", key.value_type()).to_lowercase());
        }
        let require = |holds: bool, fault: &str| holds.then_some(()).ok_or(fault.to_owned());
        match value {
            Value::Flag(_) | Value::Band(_) => Ok(()),
            Value::Number(it) if (kind, key) == (ScopeKind::Partition, Key::Tier) => {
                let is_small = it.unsigned_abs() <= u16::MAX.into();
                require(is_small, "must be between -65535 and 65535")
            }
            Value::Number(_) if matches!(key, Key::Priority | Key::Tier) => Ok(()),
            Value::Number(it) if key == Key::MaxArrayIndex => {
                require(*it >= 0, "must not be negative")
            }
            Value::Number(it) => require(*it > 0, "must be at least 1"),
            Value::Weight(it) => require(*it <= MAX_WEIGHT_MILLI, "must be at most 1000000"),
            Value::Time(it) if key == Key::Budget => {
                require(*it <= MAX_BUDGET, "must be at most 10^12 hours")
            }
            Value::Name(it) if key == Key::BudgetPeriod => require(
                super::budget::PERIODS.contains(&it.as_str()),
                "must be day, week, month, quarter or year",
            ),
            Value::Name(it) if key == Key::BudgetSince => require(
                super::budget::parse_time(it).is_some(),
                "must be a date such as 2027-03-01, or a time such as 2027-03-01T08:00:00Z",
            ),
            Value::Name(it) if key == Key::OverBudget => {
                require(it == "wait" || it == "spill", "must be wait or spill")
            }
            Value::Time(it) => require(
                (Span::seconds(1)..=MAX_TIME).contains(it),
                "must be between one second and 100 years; leave it out for no limit",
            ),
            Value::Bytes(it) => require(it.0 >= 1 << 20, "must be at least 1MiB"),
            Value::Name(name) => self.check_entry(key, name),
            Value::Names(names) => {
                let is_short = !matches!(key, Key::NodeLabels | Key::Tolerate)
                    || names.len() <= MAX_CONDITIONS;
                require(is_short, &format!("has more than {MAX_CONDITIONS} entries"))?;
                let fault = "the names exceed 12 KiB; select so many nodes with node_labels";
                require(key != Key::Nodes || fits_in_claim(names), fault)?;
                names.iter().try_for_each(|it| self.check_entry(key, it))
            }
            Value::Limits(limits) => limits
                .keys()
                .try_for_each(|it| check_measure(kind, key, it)),
        }
    }

    /// Checks a name, or an entry of a list.
    fn check_entry(&self, key: Key, name: &str) -> Result<(), String> {
        let defined = |kind| {
            check_name(name)?;
            let scope = Scope::new(kind, name);
            let fault = || format!("{} is not defined; add [{scope}]", scope.describe());
            self.tables.get(&scope).map(drop).ok_or_else(fault)
        };
        if key == Key::Nodes {
            check_node_name(name).map_err(|it| it.to_string())
        } else if key == Key::State {
            let fault = || "must be up, down, drain or inactive".to_owned();
            super::caps::stopped_by(name).map(drop).ok_or_else(fault)
        } else if matches!(key, Key::Description | Key::Organization) {
            let is_line = (1..=1024).contains(&name.len()) && !name.contains(char::is_control);
            let fault = || "must be one line of 1 to 1024 bytes".to_owned();
            is_line.then_some(()).ok_or_else(fault)
        } else if key == Key::NodeLabels {
            name.parse::<Predicate>()
                .map(drop)
                .map_err(|it| it.to_string())
        } else if matches!(key, Key::Tolerate | Key::AllowTolerations) {
            name.parse::<Toleration>()
                .map(drop)
                .map_err(|it| it.to_string())
        } else if matches!(key, Key::DefaultRole | Key::AllowRoles | Key::DenyRoles) {
            check_role(name)
        } else if matches!(key, Key::DefaultPartition | Key::AllowPartitions) {
            defined(ScopeKind::Partition)
        } else if matches!(key, Key::DefaultQos | Key::AllowQos | Key::DenyQos) {
            defined(ScopeKind::Qos)
        } else if matches!(key, Key::AllowGroups | Key::DenyGroups) {
            // Directory services have groups such as "domain users".
            check_name(&name.replace(' ', "_"))
        } else {
            check_name(name)
        }
    }
}
