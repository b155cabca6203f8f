//! Tests a secure cluster's access records.

use crate::support::{
    Cluster, admit, agent_id, framework_id, machine, new_framework, set_role, unnumbered,
};
use mete_model::{Code, Span, Timestamp};
use mete_state::access::AccessWrite;
use mete_state::{ACCESS_LEVEL, Command};

fn pass(cluster: &mut Cluster, command: Command) {
    cluster.step(command).expect("a valid command");
}

/// Each write is a key, its old value and its new one.
fn write(cluster: &mut Cluster, writes: &[[&str; 3]]) -> Code {
    let writes = writes.iter().map(|&[key, old, new]| AccessWrite {
        key: key.to_owned(),
        old: old.into(),
        new: new.into(),
    });
    let result = cluster.step(Command::WriteAccess(writes.collect()));
    result.map_or_else(|rejection| rejection.code, |_| Code::Ok)
}

/// A cluster in which these keys have the value `1`.
fn with_records(keys: &[&str]) -> Cluster {
    let (mut cluster, level) = (Cluster::default(), ACCESS_LEVEL);
    pass(&mut cluster, Command::RaiseLevel { level });
    for &key in keys {
        assert_eq!(write(&mut cluster, &[[key, "", "1"]]), Code::Ok);
    }
    cluster
}

fn keys(cluster: &Cluster, prefix: &str, after: &str) -> Vec<String> {
    let records = cluster.state.access_under(prefix, after);
    records.map(|(key, _)| key.clone()).collect()
}

#[test]
fn writes_need_feature_level() {
    let mut cluster = Cluster::default();
    for (level, code) in [(2, Code::Unsupported), (3, Code::Ok)] {
        pass(&mut cluster, Command::RaiseLevel { level });
        assert_eq!(write(&mut cluster, &[["a", "", "1"]]), code);
    }
}

#[test]
fn stale_value_refuses_all_writes() {
    let mut cluster = with_records(&["a", "b"]);
    let valid = ["a", "1", "2"];
    for stale in [["b", "", "2"], ["b", "0", ""], ["c", "1", "2"]] {
        assert_eq!(write(&mut cluster, &[valid, stale]), Code::Conflict);
        assert_eq!(cluster.state.access("a"), b"1");
    }
    assert_eq!(write(&mut cluster, &[valid, ["b", "1", ""]]), Code::Ok);
    assert_eq!(cluster.state.access("a"), b"2");
    assert_eq!(keys(&cluster, "", ""), ["a"]);
}

#[test]
fn records_enter_the_digest() {
    let [a, b] = ["a", "b"].map(|key| with_records(&[key]).state.digest());
    assert_ne!(a, b);
}

#[test]
fn records_survive_restore_and_paginate() {
    let mut cluster = with_records(&["a", "m/1", "m/2", "z"]);
    cluster.restore();
    assert_eq!(keys(&cluster, "m/", ""), ["m/1", "m/2"]);
    assert_eq!(keys(&cluster, "m/", "m/1"), ["m/2"]);
}

#[test]
fn node_removal_deletes_member_record() {
    let all = ["member/agent/n1", "member/agent/n10", "member/login/n1"];
    let mut cluster = with_records(&all);
    pass(&mut cluster, Command::AdmitAgent(admit(1, machine("b"))));
    let (agent, actor) = (agent_id(1), "ops".to_owned());
    pass(&mut cluster, Command::RemoveAgent { agent, actor });
    assert_eq!(keys(&cluster, "", ""), &all[1..]);
}

#[test]
fn framework_removal_deletes_only_enrolled_record() {
    const KEY: &str = "member/framework/f1";
    let (framework, incarnation, actor) = (framework_id(1), 1, "ops".to_owned());
    let caller = unnumbered(framework, incarnation);
    let remove = Command::RemoveFramework { framework, actor };
    let expire = vec![
        Command::Disconnect {
            framework,
            incarnation,
        },
        Command::ExpireFramework {
            framework,
            incarnation,
        },
    ];
    for (principal, commands, is_deleted) in [
        ("local", vec![remove.clone()], true),
        ("user:u1", vec![remove], false),
        ("local", vec![Command::Teardown { caller }], false),
        ("local", expire, false),
    ] {
        let case = format!("{principal}: {commands:?}");
        let (mut cluster, mut subscribe) = (with_records(&[KEY]), new_framework(1, &["a"]));
        subscribe.principal = principal.to_owned();
        subscribe.settings.failover_timeout = Some(Span::minutes(1));
        pass(&mut cluster, set_role("a"));
        pass(&mut cluster, Command::Subscribe(subscribe));
        for command in commands {
            pass(&mut cluster, command);
            cluster.clock = Timestamp(cluster.clock.0 + 120_000);
        }
        assert!(cluster.state.framework(framework).is_none(), "{case}");
        assert_eq!(cluster.state.access(KEY).is_empty(), is_deleted, "{case}");
    }
}
