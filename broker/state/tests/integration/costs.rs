//! Preemption costs, stated at launch and replaced later.

use std::sync::Arc;

use mete_model::{Code, PreemptionCost};
use mete_state::command::Launch;
use mete_state::{Command, SHARING_LEVEL};

use crate::support::{
    Cluster, admit, agent_id, framework_id, machine, new_framework, resources, role, run_id,
    set_role, task, unnumbered,
};

fn cost(priority: Option<i32>) -> Option<PreemptionCost> {
    priority.map(|it| {
        PreemptionCost::default()
            .priority(it)
            .saved_at(Some(mete_model::Timestamp(7)))
    })
}

fn launched(level: u32, priority: Option<i32>) -> Cluster {
    let tasks = ["a#1", "b#1"].map(|name| {
        let mut task = task(run_id(name), None, resources(100, 0, "", vec![]));
        Arc::make_mut(&mut task.spec).preemption_cost = cost(priority);
        task
    });
    let mut cluster = Cluster::default();
    for command in [
        Command::RaiseLevel { level },
        set_role("a"),
        Command::AdmitAgent(admit(1, machine("b"))),
        Command::Subscribe(new_framework(1, &["a"])),
        Command::Subscribe(new_framework(2, &["a"])),
        Command::Launch(Launch {
            caller: unnumbered(framework_id(1), 1),
            role: role("a"),
            agent: agent_id(1),
            topology_epoch: 1,
            tasks: tasks.into(),
            each_alone: false,
        }),
    ] {
        cluster.step(command).expect("a valid command");
    }
    cluster
}

fn set(run: &str, priority: Option<i32>) -> Command {
    Command::SetPreemptionCost {
        caller: unnumbered(framework_id(1), 1),
        runs: vec![run_id("unknown#1"), run_id(run)],
        cost: cost(priority),
    }
}

fn priorities(cluster: &Cluster) -> Vec<Option<i32>> {
    let runs = cluster.state.all_runs();
    runs.map(|run| run.preemption_cost().map(|it| it.priority))
        .collect()
}

#[test]
fn updates_keep_specs_shared() {
    let mut cluster = launched(SHARING_LEVEL, Some(1));
    cluster.step(set("a#1", Some(2))).expect("an update");
    assert_eq!(priorities(&cluster), [Some(2), Some(1)]);
    cluster.step(set("b#1", Some(2))).expect("an update");
    let runs: Vec<_> = cluster.state.all_runs().collect();
    assert!(Arc::ptr_eq(&runs[0].spec, &runs[1].spec));
    cluster.step(set("a#1", None)).expect("an update");
    cluster.restore();
    assert_eq!(priorities(&cluster), [None, Some(2)]);
}

#[test]
fn only_own_runs_change() {
    let mut cluster = launched(SHARING_LEVEL, Some(1));
    let foreign = Command::SetPreemptionCost {
        caller: unnumbered(framework_id(2), 1),
        runs: vec![run_id("a#1")],
        cost: None,
    };
    cluster.step(foreign).expect("a valid command");
    assert_eq!(priorities(&cluster), [Some(1); 2]);
}

#[test]
fn dropped_below_their_level() {
    let [mut stated, plain] = [Some(1), None].map(|it| launched(SHARING_LEVEL - 1, it));
    assert_eq!(stated.state.digest(), plain.state.digest());
    let refused = stated.step(set("a#1", Some(2))).expect_err("too early");
    assert_eq!(refused.code, Code::Unsupported);
}

#[test]
fn saves_need_their_level() {
    for (level, is_kept) in [
        (mete_state::CHECKPOINT_LEVEL - 1, false),
        (mete_state::CHECKPOINT_LEVEL, true),
    ] {
        let mut cluster = launched(level, Some(1));
        cluster.step(set("a#1", Some(2))).expect("an update");
        cluster.restore();
        let costs = cluster
            .state
            .all_runs()
            .filter_map(|it| it.preemption_cost());
        assert_eq!(
            Vec::from_iter(costs.map(|it| it.saved_at.is_some())),
            [is_kept; 2]
        );
    }
}
