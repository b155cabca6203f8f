//! Tests changes of the site policy.

use std::sync::Arc;

use mete_model::policy::{Key, Policy, Scope, Value};
use mete_model::{Code, Span};
use mete_state::limits::POLICY_EDITS;
use mete_state::{Command, POLICY_LEVEL, Preview, Stamped};

use crate::support::Cluster;

fn set(seconds: u64, expected_revision: Option<u64>) -> Command {
    let mut policy = Policy::default();
    let time = Value::Time(Span::seconds(seconds));
    policy.table(Scope::CLUSTER).set(Key::MaxTime, time);
    Command::SetPolicy {
        policy: Arc::new(policy),
        expected_revision,
        is_whole: false,
        actor: "ops".to_owned(),
    }
}

fn cluster(level: u32) -> Cluster {
    let mut cluster = Cluster::default();
    cluster
        .step(Command::RaiseLevel { level })
        .expect("a level");
    cluster
}

fn refusal(cluster: &mut Cluster, command: Command) -> Option<Code> {
    cluster.step(command).err().map(|it| it.code)
}

#[test]
fn needs_level_and_valid_rules() {
    let mut older = cluster(POLICY_LEVEL - 1);
    assert_eq!(refusal(&mut older, set(1, None)), Some(Code::Unsupported));
    assert_eq!(
        refusal(&mut cluster(POLICY_LEVEL), set(0, None)),
        Some(Code::Invalid)
    );
}

#[test]
fn stale_revision_conflicts_unless_repeated() {
    let mut cluster = cluster(POLICY_LEVEL);
    assert_eq!(refusal(&mut cluster, set(1, Some(0))), None);
    assert_eq!(refusal(&mut cluster, set(2, Some(0))), Some(Code::Conflict));
    let (at, command) = (cluster.clock, set(1, Some(0)));
    let repeated = cluster.state.check(&Stamped { at, command });
    assert!(matches!(repeated, Ok(Preview::NoChange(_))));
}

#[test]
fn history_keeps_latest_edits() {
    let mut cluster = cluster(POLICY_LEVEL);
    for seconds in 1..=200 {
        cluster.step(set(seconds, None)).expect("a policy");
    }
    let edits: Vec<_> = cluster.state.policy_edits().collect();
    assert_eq!(edits.len(), POLICY_EDITS);
    let values = edits[0]
        .changes
        .iter()
        .map(|it| (it.old.clone(), it.new.clone()));
    let time = |seconds| Some(Value::Time(Span::seconds(seconds)));
    assert_eq!(values.collect::<Vec<_>>(), [(time(199), time(200))]);
}
