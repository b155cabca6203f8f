//! Converts the site policy, its changes, and the use of caps.

use mete_model::Span;
use mete_model::policy::{
    Cap, CapExcess, Key, Policy, PolicyChange, Rules, Scope, ScopeKind, Value,
};
use mete_model::quantity::Bytes;
use mete_model::quota::Band;

use super::faults::{At, Faults};
use crate::types::v1 as wire;
use crate::types::v1::policy_value::Value as WireValue;

const KINDS: [(ScopeKind, wire::PolicyScopeKind); 6] = [
    (ScopeKind::Cluster, wire::PolicyScopeKind::Cluster),
    (ScopeKind::Partition, wire::PolicyScopeKind::Partition),
    (ScopeKind::Qos, wire::PolicyScopeKind::Qos),
    (ScopeKind::Role, wire::PolicyScopeKind::Role),
    (ScopeKind::User, wire::PolicyScopeKind::User),
    (ScopeKind::RoleUser, wire::PolicyScopeKind::RoleUser),
];

/// Reads a policy. [`Policy::validate`] checks its contents.
pub fn read_policy(policy: wire::Policy, at: At<'_>, faults: &mut Faults) -> Option<Policy> {
    let (mut read, at) = (Policy::default(), at.field("tables"));
    for (index, table) in policy.tables.into_iter().enumerate() {
        let (scope, rules) = read_table(table, at.index(index), faults)?;
        if read.tables.insert(scope, rules).is_some() {
            faults.add(at.index(index), "repeats the scope of an earlier table");
            return None;
        }
    }
    Some(read)
}

/// Reads one table.
pub fn read_table(
    table: wire::PolicyTable,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<(Scope, Rules)> {
    let scope = read_scope(table.scope, at.field("scope"), faults)?;
    let (mut rules, at) = (Rules::default(), at.field("rules"));
    for (name, value) in table.rules {
        let at = at.key(&name);
        rules.set(read_key(&name, at, faults)?, read_value(value, at, faults)?);
    }
    Some((scope, rules))
}

fn read_key(name: &str, at: At<'_>, faults: &mut Faults) -> Option<Key> {
    let key = Key::named(name);
    if key.is_none() {
        faults.add(at, "is not a rule that this release knows");
    }
    key
}

/// Reads a scope.
pub fn read_scope(
    scope: Option<wire::PolicyScope>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Scope> {
    let scope = scope.unwrap_or_default();
    let Some((kind, _)) = KINDS.iter().find(|it| it.1 == scope.kind()) else {
        faults.add(at.field("kind"), "must be given");
        return None;
    };
    Some(Scope {
        kind: *kind,
        name: scope.name,
        user: scope.user,
    })
}

/// Reads the value of a rule.
pub fn read_value(value: wire::PolicyValue, at: At<'_>, faults: &mut Faults) -> Option<Value> {
    let read = match value.value {
        None => Err("has no value".to_owned()),
        Some(WireValue::Flag(it)) => Ok(Value::Flag(it)),
        Some(WireValue::Number(it)) => Ok(Value::Number(it)),
        Some(WireValue::WeightMilli(it)) => Ok(Value::Weight(it)),
        Some(WireValue::TimeMs(it)) => Ok(Value::Time(Span(it))),
        Some(WireValue::Bytes(it)) => Ok(Value::Bytes(Bytes(it))),
        Some(WireValue::Band(name)) => (Band::ALL.into_iter())
            .find(|it| it.as_str() == name)
            .map(Value::Band)
            .ok_or_else(|| "must be spill, batch, production or system".to_owned()),
        Some(WireValue::Name(it)) => Ok(Value::Name(it)),
        Some(WireValue::Names(it)) => Ok(Value::Names(it.names.into_iter().collect())),
        Some(WireValue::Limits(it)) => (it.amounts.into_iter())
            .map(|(measure, amount)| measure.parse().map(|measure| (measure, amount)))
            .collect::<Result<_, _>>()
            .map(Value::Limits)
            .map_err(|bad| bad.to_string()),
    };
    read.map_err(|fault| faults.add(at, fault)).ok()
}

/// Writes a policy.
#[must_use]
pub fn write_policy(policy: &Policy) -> wire::Policy {
    let tables = policy.tables.iter();
    wire::Policy {
        tables: tables
            .map(|(scope, rules)| write_table(scope, rules))
            .collect(),
    }
}

/// Writes one table.
#[must_use]
pub fn write_table(scope: &Scope, rules: &Rules) -> wire::PolicyTable {
    let rule = |(key, value): (&Key, &Value)| (key.name().to_owned(), write_value(value));
    wire::PolicyTable {
        scope: Some(write_scope(scope)),
        rules: rules.0.iter().map(rule).collect(),
    }
}

/// Writes a scope.
#[must_use]
pub fn write_scope(scope: &Scope) -> wire::PolicyScope {
    let kind = KINDS.iter().find(|it| it.0 == scope.kind);
    wire::PolicyScope {
        kind: kind.map_or(0, |it| it.1.into()),
        name: scope.name.clone(),
        user: scope.user.clone(),
    }
}

/// Writes the value of a rule.
#[must_use]
pub fn write_value(value: &Value) -> wire::PolicyValue {
    let value = match value {
        Value::Flag(it) => WireValue::Flag(*it),
        Value::Number(it) => WireValue::Number(*it),
        Value::Weight(it) => WireValue::WeightMilli(*it),
        Value::Time(it) => WireValue::TimeMs(it.0),
        Value::Bytes(it) => WireValue::Bytes(it.0),
        Value::Band(it) => WireValue::Band(it.as_str().to_owned()),
        Value::Name(it) => WireValue::Name(it.clone()),
        Value::Names(it) => WireValue::Names(wire::PolicyNames {
            names: it.iter().cloned().collect(),
        }),
        Value::Limits(it) => WireValue::Limits(wire::PolicyLimits {
            amounts: it
                .iter()
                .map(|(what, it)| (what.to_string(), *it))
                .collect(),
        }),
    };
    wire::PolicyValue { value: Some(value) }
}

/// Reads a change.
pub fn read_change(
    change: wire::PolicyChange,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<PolicyChange> {
    let scope = read_scope(change.scope, at.field("scope"), faults)?;
    let key = match change.key.as_str() {
        "" => None,
        name => Some(read_key(name, at.field("key"), faults)?),
    };
    let mut value =
        |it: Option<_>| it.map_or(Some(None), |it| read_value(it, at, faults).map(Some));
    Some(PolicyChange {
        scope,
        key,
        old: value(change.old)?,
        new: value(change.new)?,
    })
}

/// Writes a change.
#[must_use]
pub fn write_change(change: &PolicyChange) -> wire::PolicyChange {
    wire::PolicyChange {
        scope: Some(write_scope(&change.scope)),
        key: change.key.map_or("", Key::name).to_owned(),
        old: change.old.as_ref().map(write_value),
        new: change.new.as_ref().map(write_value),
    }
}

/// Reads the use of a cap; `None` for a cap of a newer release.
#[must_use]
pub fn read_cap_usage(usage: wire::CapUsage) -> Option<CapExcess> {
    Some(CapExcess {
        cap: Cap {
            scope: read_scope(usage.scope, At::ROOT, &mut Faults::new())?,
            key: Key::named(&usage.key)?,
            holder: usage.holder,
        },
        measure: usage.measure.parse().ok()?,
        limit: usage.limit,
        used: usage.used,
        wanted: usage.wanted,
    })
}

/// Writes the use of a cap.
#[must_use]
pub fn write_cap_usage(excess: &CapExcess) -> wire::CapUsage {
    wire::CapUsage {
        scope: Some(write_scope(&excess.cap.scope)),
        key: excess.cap.key.name().to_owned(),
        holder: excess.cap.holder.clone(),
        measure: excess.measure.to_string(),
        limit: excess.limit,
        used: excess.used,
        wanted: excess.wanted,
    }
}
