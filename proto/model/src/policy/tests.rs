//! Tests of matching, defaults and validation.

use super::*;
use crate::quota::{Band, Charge, Kind};
use crate::{Bytes, Span};

fn policy(rules: Vec<(Scope, Key, Value)>) -> Policy {
    let mut policy = Policy::default();
    for (scope, key, value) in rules {
        policy.table(scope).set(key, value);
    }
    policy
}

fn partition() -> Scope {
    Scope::new(ScopeKind::Partition, "p")
}

fn qos() -> Scope {
    Scope::new(ScopeKind::Qos, "q")
}

fn role(path: &str) -> Scope {
    Scope::new(ScopeKind::Role, path)
}

fn hours(count: u64) -> Value {
    Value::Time(Span::minutes(count.saturating_mul(60)))
}

fn names(names: &[&str]) -> Value {
    Value::Names(names.iter().map(|it| (*it).to_owned()).collect())
}

fn limit(measure: &str, amount: u64) -> Value {
    Value::Limits([(measure.parse().expect("a measure"), amount)].into())
}

/// Reads the rules of user u1 in role `a/b`, partition `p` and QOS `q`.
fn with_rules<T>(rules: Vec<(Scope, Key, Value)>, read: impl FnOnce(JobRules<'_>) -> T) -> T {
    read(policy(rules).rules_for(Submission {
        user: "u1",
        role: &RolePath::new("a/b").expect("a role"),
        partition: "p",
        qos: "q",
    }))
}

#[test]
fn specific_default_within_lowest_maximum() {
    let mut rules = vec![
        (Scope::CLUSTER, Key::DefaultTime, hours(1)),
        (role("a"), Key::DefaultTime, hours(5)),
        (role("a/b"), Key::MaxTime, hours(9)),
    ];
    let default = |rules| with_rules(rules, |it| it.default_time());
    assert_eq!(default(rules.clone()), Some(Span::minutes(300)));
    rules.push((partition(), Key::MaxTime, hours(2)));
    assert_eq!(default(rules.clone()), Some(Span::minutes(120)));
    let refusal = with_rules(rules, |it| it.check_time(None)).expect_err("no limit");
    let text =
        "partition 'p' allows at most 2h, but the job asks for no limit (partitions.p.max_time)";
    assert_eq!(refusal.detail, text);
}

#[test]
fn qos_overrides_only_partition() {
    let rules = vec![
        (partition(), Key::MaxTime, hours(1)),
        (role("a"), Key::MaxTime, hours(5)),
        (qos(), Key::MaxTime, hours(9)),
        (qos(), Key::OverridesPartition, Value::Flag(true)),
    ];
    assert_eq!(
        with_rules(rules, |it| it.max_time()),
        Some(Span::minutes(300))
    );
}

#[test]
fn access_lists() {
    let broken = |rules| {
        with_rules(rules, |it| {
            it.check_access(&["g".to_owned()]).err().map(|it| it.key)
        })
    };
    let closed = (role("a"), Key::AllowUsers, names(&[]));
    assert_eq!(broken(vec![closed.clone()]), Some(Key::AllowUsers));
    let widened = (role("a/b"), Key::AllowGroups, names(&["g"]));
    assert_eq!(broken(vec![closed, widened.clone()]), None);
    let other = (partition(), Key::AllowGroups, names(&["h"]));
    assert_eq!(broken(vec![widened, other]), Some(Key::AllowGroups));
    assert_eq!(broken(vec![(qos(), Key::AllowRoles, names(&["a"]))]), None);
    assert_eq!(
        broken(vec![(qos(), Key::DenyRoles, names(&["a"]))]),
        Some(Key::DenyRoles)
    );
    assert_eq!(
        broken(vec![(role("a"), Key::AllowQos, names(&["r"]))]),
        Some(Key::AllowQos)
    );
}

#[test]
fn sizes() {
    let size = JobSize::of_tasks(&Charge::from_iter([(Kind::Cpu, 4000)]), 2);
    let broken = |key, value| {
        with_rules(vec![(partition(), key, value)], |it| {
            it.check_size(&size).err().map(|it| it.key)
        })
    };
    assert_eq!(broken(Key::MaxJob, limit("cpu", 8000)), None);
    assert_eq!(broken(Key::MaxJob, limit("nodes", 1)), Some(Key::MaxJob));
    assert_eq!(broken(Key::MinJob, limit("gpu", 1000)), Some(Key::MinJob));
    assert_eq!(broken(Key::MaxPerNode, limit("cpu", 4000)), None);
    assert_eq!(
        broken(Key::CapPerUser, limit("cpu", 7000)),
        Some(Key::CapPerUser)
    );
    assert_eq!(broken(Key::Cap, limit("jobs", 0)), None);
}

#[test]
fn memory_band_and_weight() {
    let rules = vec![
        (
            Scope::CLUSTER,
            Key::DefaultMemoryPerGpu,
            Value::Bytes(Bytes(3)),
        ),
        (Scope::CLUSTER, Key::DefaultMemory, Value::Bytes(Bytes(1))),
        (
            partition(),
            Key::DefaultMemoryPerCpu,
            Value::Bytes(Bytes(2)),
        ),
        (partition(), Key::Band, Value::Band(Band::Batch)),
        (qos(), Key::Weight, Value::Weight(500)),
        (
            Scope::new(ScopeKind::User, "u1"),
            Key::Weight,
            Value::Weight(9000),
        ),
        (
            Scope::role_user("a/b", "u1"),
            Key::Weight,
            Value::Weight(3000),
        ),
    ];
    with_rules(rules, |it| {
        assert_eq!(
            it.default_memory(false),
            Some(DefaultMemory::PerCpu(Bytes(2)))
        );
        assert_eq!(
            it.default_memory(true),
            Some(DefaultMemory::PerGpu(Bytes(3)))
        );
        assert_eq!(it.band(Some(Band::System)), Some(Band::Batch));
        assert_eq!(it.band(Some(Band::Spill)), Some(Band::Spill));
        assert_eq!(it.weight(), 1500);
    });
}

#[test]
fn faults_name_their_keys() {
    let policy = policy(vec![
        (
            Scope::CLUSTER,
            Key::DefaultQos,
            Value::Name("none".to_owned()),
        ),
        (partition(), Key::DefaultTime, hours(2)),
        (partition(), Key::MaxTime, hours(1)),
        (partition(), Key::Cap, limit("pods", 1)),
        (role("a/b"), Key::Nodes, names(&["n1"])),
    ]);
    let keys: Vec<String> = policy.validate().into_iter().map(|it| it.0).collect();
    let expected = [
        "cluster.default_qos",
        "partitions.p.cap",
        "partitions.p.default_time",
        "roles.\"a/b\".nodes",
    ];
    assert_eq!(keys, expected);
}

#[test]
fn memory_bound_needs_stated_memory() {
    let broken = |value| {
        let rules = vec![(qos(), Key::CapPerUser, value)];
        with_rules(rules, |it| {
            it.check_unlimited_memory().err().map(|it| it.key)
        })
    };
    assert_eq!(broken(limit("cpu", 1000)), None);
    assert_eq!(broken(limit("mem", 1 << 30)), Some(Key::CapPerUser));
}

#[test]
fn node_list_must_fit_claim() {
    let faults = |count| {
        let nodes = Value::Names((0..count).map(|it| format!("node{it:04}")).collect());
        policy(vec![(partition(), Key::Nodes, nodes)])
            .validate()
            .len()
    };
    assert_eq!([faults(1300), faults(1400)], [0, 1]);
}

#[test]
fn caps_sort_by_their_fields() {
    let names = ["", "a", "ab", "b"];
    let mut caps = Vec::new();
    for kind in [ScopeKind::Cluster, ScopeKind::RoleUser] {
        for (name, user) in names.iter().flat_map(|it| names.map(|user| (*it, user))) {
            for key in [Key::Cap, Key::CapPerUser] {
                caps.extend(names.map(|holder| Cap {
                    scope: Scope {
                        kind,
                        name: name.to_owned(),
                        user: user.to_owned(),
                    },
                    key,
                    holder: holder.to_owned(),
                }));
            }
        }
    }
    let fields = |it: &Cap| {
        let Cap { scope, key, holder } = it.clone();
        (scope.kind, scope.name, scope.user, key, holder)
    };
    for (one, other) in caps.iter().flat_map(|it| caps.iter().map(move |b| (it, b))) {
        assert_eq!(one.cmp(other), fields(one).cmp(&fields(other)));
        assert_eq!(one == other, fields(one) == fields(other));
    }
}
