//! The stored forms of the site policy, the jobs of claims and the usage of users.

use std::sync::Arc;

use mete_model::policy::{Key, Policy, Scope, ScopeKind, Value};
use mete_model::quota::{Band, Kind};
use mete_model::{JobTerms, Terms};
use mete_state::accounting::Account;
use mete_state::policy::PolicyEdit;
use mete_state::recent_usage::{MeanUsage, Meter};

use super::*;

/// A value of each type.
fn policy() -> Policy {
    let mut policy = Policy::default();
    let limits = [("jobs", 2), ("gpu/a100", 4000)].map(|it| (it.0.parse().unwrap(), it.1));
    policy
        .table(Scope::new(ScopeKind::Partition, "gpu"))
        .set(
            Key::Nodes,
            Value::Names(["n1".to_owned(), "n2".to_owned()].into()),
        )
        .set(Key::MaxTime, Value::Time(Span(60_000)))
        .set(Key::DefaultMemory, Value::Bytes(mete_model::Bytes(1 << 30)))
        .set(Key::Priority, Value::Number(-3))
        .set(Key::Band, Value::Band(Band::Spill))
        .set(Key::Preemptible, Value::Flag(false))
        .set(Key::CapPerUser, Value::Limits(limits.into()));
    let default = Value::Name("gpu".to_owned());
    policy
        .table(Scope::CLUSTER)
        .set(Key::DefaultPartition, default);
    let user = Scope::role_user("ml/vision", "u1");
    policy.table(user).set(Key::Weight, Value::Weight(2500));
    policy
}

pub(super) fn samples() -> [(&'static str, Stamped); 2] {
    let set = Command::SetPolicy {
        policy: Arc::new(policy()),
        expected_revision: Some(4),
        is_whole: false,
        actor: "ops".to_owned(),
    };
    let mut job = JobTerms::default();
    (job.user, job.partition, job.qos) = ("u1".into(), "gpu".into(), "long".into());
    (job.alternative, job.waited) = (true, Span(5));
    let claim = mete_model::Claim {
        id: mete_model::ClaimId::new("c").unwrap(),
        role: mete_model::RolePath::new("ml").unwrap(),
        shape: mete_model::Shape {
            cores: 1,
            ..Default::default()
        },
        count: 1,
        priority: 0,
        labels: Default::default(),
        expected_runtime: None,
        terms: Terms::default().with_job(Some(job)),
    };
    let demand = Command::UpdateDemand {
        caller: mete_state::Caller {
            framework: mete_model::FrameworkId(uuid::Uuid::from_u128(1)),
            incarnation: 1,
            call: 2,
            answered: 1,
        },
        version: 1,
        upsert: vec![claim],
        remove: Vec::new(),
    };
    let at = Timestamp(9);
    [("set-policy", set), ("job-terms", demand)]
        .map(|(name, command)| (name, Stamped { at, command }))
}

pub(super) fn records() -> Vec<Part> {
    let edit = PolicyEdit {
        revision: 7,
        at: Timestamp(8),
        actor: "ops".to_owned(),
        changes: Policy::default().changes_to(&policy()),
        omitted: 3,
        is_whole: false,
    };
    let account = Account::new("u1".into(), mete_model::RolePath::new("ml").unwrap());
    let meter = Meter {
        at: Timestamp(5),
        held: [(Kind::Cpu, 1000)].into(),
        mean: MeanUsage([(Kind::Cpu, 1 << 50)].into()),
    };
    let tables = policy().tables.into_iter();
    let mut parts = vec![Part::Meta(Meta::default())];
    parts.extend(tables.map(|(scope, rules)| Part::PolicyTable(scope, rules)));
    parts.extend([
        Part::PolicyEdit(edit.into()),
        Part::UserUsage(account, meter.into()),
    ]);
    parts
}

#[test]
fn policy_round_trips() {
    for (_, stamped) in samples() {
        assert_eq!(decode_command(&encode_command(&stamped)).unwrap(), stamped);
    }
    assert_eq!(read(&written(&records())).unwrap(), records());
}

#[test]
fn whole_policy_is_told_from_single_changes() {
    let ([(_, mut stamped), _], mut parts) = (samples(), records());
    if let Command::SetPolicy { is_whole, .. } = &mut stamped.command {
        *is_whole = true;
    }
    for part in &mut parts {
        if let Part::PolicyEdit(edit) = part {
            Arc::make_mut(edit).is_whole = true;
        }
    }
    assert_eq!(decode_command(&encode_command(&stamped)).unwrap(), stamped);
    assert_eq!(read(&written(&parts)).unwrap(), parts);
}
