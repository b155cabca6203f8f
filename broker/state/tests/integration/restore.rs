//! Tests restoring a state from a backup.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "a step that is of no use here is passed"
)]

use crate::steps::{Step, command, gang_step, partition_step, step};
use crate::support::{
    Cluster, admit, agent_id, claim, claim_id, framework_id, machine, new_framework, report,
    resources, role, run_id, set_role, status, task,
};
use mete_model::{Code, Span, TaskPhase};
use mete_state::command::{AddMaster, HeldRun, Launch, Subscribe};
use mete_state::restore::{RESTORE_INCARNATIONS, RESTORE_REVISIONS};
use mete_state::{
    AgentCondition, Caller, Command, DesiredMembership, Effect, LEVEL, Rejection, Verdict,
};
use proptest::prelude::*;

fn subscribe(incarnation: u64) -> Subscribe {
    Subscribe {
        name: "f".to_owned(),
        incarnation,
        ..new_framework(1, &["a"])
    }
}

fn caller(incarnation: u64, call: u64) -> Caller {
    Caller {
        framework: framework_id(1),
        incarnation,
        call,
        answered: call - 1,
    }
}

/// One agent with runs of one framework: `heard` has one status, `silent` has none.
fn initial_cluster() -> Cluster {
    let mut cluster = Cluster::default();
    let mut pass = |command| cluster.step(command).expect("a good command");
    pass(Command::RaiseLevel { level: LEVEL });
    pass(set_role("a"));
    pass(Command::AddMaster(AddMaster {
        address: "m:1".to_owned(),
        membership: DesiredMembership::Voter,
        replaces: 0,
        above: 0,
        actor: String::new(),
    }));
    pass(Command::AdmitAgent(admit(1, machine("b"))));
    pass(Command::Subscribe(subscribe(0)));
    pass(Command::UpdateDemand {
        caller: caller(1, 1),
        version: 1,
        upsert: vec![claim("c", "a", 100, 4)],
        remove: Vec::new(),
    });
    let launched = |run: &str| {
        task(
            run_id(run),
            Some(claim_id("c")),
            resources(100, 10, "", vec![]),
        )
    };
    pass(Command::Launch(Launch {
        caller: caller(1, 2),
        role: role("a"),
        agent: agent_id(1),
        topology_epoch: 1,
        tasks: vec![launched("heard#1"), launched("silent#1")],
        each_alone: false,
    }));
    let starting = status(run_id("heard#1"), 1, TaskPhase::Starting, None);
    pass(report(agent_id(1), framework_id(1), starting));
    cluster
}

fn held(run: &str, phase: TaskPhase, last_sequence: u64) -> HeldRun {
    HeldRun {
        framework: framework_id(1),
        run: run_id(run),
        phase,
        last_sequence,
    }
}

/// Reconnects the agent with these runs, and returns those that it must discard.
fn reconnect(cluster: &mut Cluster, held: Vec<HeldRun>) -> Vec<String> {
    let mut admission = admit(1, machine("b"));
    admission.held = held;
    let outcome = cluster.step(Command::AdmitAgent(admission));
    match outcome.expect("admitted").verdict {
        Verdict::Admitted { discard, .. } => {
            discard.iter().map(|(_, run)| run.to_string()).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn phase(cluster: &Cluster, run: &str) -> (TaskPhase, u64) {
    let run = cluster.state.run(framework_id(1), &run_id(run));
    let run = run.expect("a run that is known");
    (run.phase, run.sequence)
}

#[test]
fn counters_skip_ahead() {
    let mut cluster = initial_cluster();
    let before = cluster.state.clone();
    cluster.clock = cluster.clock.after(Span::days(2));
    cluster.restore();

    let state = &cluster.state;
    assert!(state.revision() > before.revision() + RESTORE_REVISIONS);
    assert_eq!(state.clock(), cluster.clock);
    assert_eq!(state.masters().count(), 0, "the old masters are gone");
    assert_eq!(state.last_master(), 3, "the membership was up to 3");
    assert!(state.has_left(1) && state.has_left(3) && !state.has_left(4));
    let restored = *state.restored().expect("it is said");
    assert_eq!(
        (restored.taken, restored.revision),
        (before.revision(), state.revision())
    );
    let framework = state.framework(framework_id(1)).expect("it stays");
    let first = framework.incarnation;
    assert!(first >= RESTORE_INCARNATIONS);
    assert_eq!(framework.away, None, "it is awaited by the first leader");
    assert_eq!(state.runs(framework_id(1)).count(), 2, "runs stay");
    assert_eq!(state.claims(framework_id(1)).count(), 1, "claims stay");

    // A second restore skips ahead again.
    cluster.restore();
    let framework = cluster.state.framework(framework_id(1)).expect("it stays");
    assert_eq!(framework.incarnation, first + RESTORE_INCARNATIONS);
}

#[test]
fn failover_timeout_restarts() {
    let mut cluster = initial_cluster();
    let mut settled = subscribe(0);
    settled.settings.failover_timeout = Some(Span::minutes(1));
    cluster.step(Command::Subscribe(settled)).expect("known");
    // The framework is disconnected in the backup, and the new master starts long after the
    // restore.
    let framework = framework_id(1);
    let disconnect = Command::Disconnect {
        framework,
        incarnation: 2,
    };
    cluster.step(disconnect).expect("told");
    let deadline = cluster.state.failover_deadline(framework);
    assert!(deadline.is_some(), "it would be torn down");
    cluster.restore();
    cluster.clock = cluster.clock.after(Span::days(2));
    assert_eq!(cluster.state.failover_deadline(framework), None);
    let due = cluster.state.due(cluster.clock);
    let ends = |command: &&Command| matches!(command, Command::RemoveFramework { .. });
    assert_eq!(due.iter().filter(ends).count(), 0, "{due:?}");

    // The timeout starts when the new leader records the disconnection.
    let incarnation = cluster
        .state
        .framework(framework)
        .expect("kept")
        .incarnation;
    let disconnect = Command::Disconnect {
        framework,
        incarnation,
    };
    cluster.step(disconnect).expect("told");
    assert_eq!(
        cluster.state.failover_deadline(framework),
        Some(cluster.clock.after(Span::minutes(1)))
    );
}

#[test]
fn unreachable_time_restarts() {
    let mut cluster = initial_cluster();
    let (agent, condition) = (agent_id(1), AgentCondition::Unreachable);
    let disconnect = cluster.step(Command::SetAgentCondition { agent, condition });
    disconnect.expect("told");
    cluster.clock = cluster.clock.after(Span::days(2));
    cluster.restore();
    let known = cluster.state.agent(agent).expect("it stays");
    assert_eq!((known.condition, known.since), (condition, cluster.clock));
}

#[test]
fn old_incarnations_must_resubscribe() {
    let mut cluster = initial_cluster();
    cluster.restore();
    let code = |result: Result<_, Rejection>| result.map(drop).expect_err("fenced").code;
    // The incarnation in the backup, and those that subscribed after it.
    for incarnation in [1, 2, RESTORE_INCARNATIONS - 1] {
        let refused = cluster.step(Command::Subscribe(subscribe(incarnation)));
        assert_eq!(code(refused), Code::Restored);
    }
    let kill = Command::Kill {
        caller: caller(1, 9),
        runs: vec![run_id("heard#1")],
        grace: None,
        reason: String::new(),
    };
    assert_eq!(code(cluster.step(kill)), Code::Restored);
    let mut unknown = subscribe(5);
    unknown.name = "after the backup".to_owned();
    assert_eq!(
        code(cluster.step(Command::Subscribe(unknown))),
        Code::Restored
    );

    let resubscribed = cluster
        .step(Command::Subscribe(subscribe(0)))
        .expect("a new process");
    let incarnation = RESTORE_INCARNATIONS + 1;
    let subscribed = Verdict::Subscribed {
        framework: framework_id(1),
        incarnation,
        known: true,
    };
    assert_eq!(resubscribed.verdict, subscribed);
    // From now on, the normal fencing applies.
    let again = cluster
        .step(Command::Subscribe(subscribe(0)))
        .expect("another one");
    assert_ne!(again.verdict, subscribed);
    let refused = cluster.step(Command::Subscribe(subscribe(incarnation)));
    assert_eq!(code(refused), Code::StaleIncarnation);
}

#[test]
fn second_restore_of_a_backup_fences_the_first() {
    let mut cluster = initial_cluster();
    let backup = cluster.state.clone();
    cluster.restore();
    let reconnect = |cluster: &mut Cluster| {
        let subscribed = cluster.step(Command::Subscribe(subscribe(0)));
        subscribed.expect("a new process");
        let framework = cluster.state.framework(framework_id(1));
        framework.expect("kept").incarnation
    };
    let (first, revision) = (reconnect(&mut cluster), cluster.state.revision());

    cluster.state = backup;
    cluster.clock = cluster.clock.after(Span::seconds(2));
    cluster.restore();

    assert!(cluster.state.revision() > revision);
    for _ in ["before a standby has subscribed", "afterwards"] {
        let refused = cluster.step(Command::Subscribe(subscribe(first)));
        assert_eq!(refused.map(drop).expect_err("fenced").code, Code::Restored);
        reconnect(&mut cluster);
    }
}

#[test]
fn recovers_statuses_from_held_runs() {
    let mut cluster = initial_cluster();
    cluster.restore();
    let discard = reconnect(
        &mut cluster,
        vec![
            held("heard#1", TaskPhase::Running, 3),
            held("silent#1", TaskPhase::Starting, 1),
            held("later#1", TaskPhase::Running, 2),
        ],
    );
    assert_eq!(discard, ["later#1"], "launched after the backup");
    assert_eq!(phase(&cluster, "heard#1"), (TaskPhase::Running, 3));
    assert_eq!(phase(&cluster, "silent#1"), (TaskPhase::Starting, 1));

    // The sequence continues, and the held phase is not recorded a second time.
    let next = status(run_id("heard#1"), 4, TaskPhase::Finished, None);
    let recorded = cluster.step(report(agent_id(1), framework_id(1), next));
    recorded.expect("recorded");
    assert_eq!(phase(&cluster, "heard#1"), (TaskPhase::Finished, 4));
    reconnect(&mut cluster, vec![held("silent#1", TaskPhase::Running, 2)]);
    assert_eq!(
        phase(&cluster, "silent#1"),
        (TaskPhase::Starting, 1),
        "its own status is on its way and says more"
    );
}

#[test]
fn terminal_status_is_redelivered() {
    let mut cluster = initial_cluster();
    cluster.restore();
    reconnect(
        &mut cluster,
        vec![
            held("heard#1", TaskPhase::Failed, 3),
            held("silent#1", TaskPhase::Staging, 0),
        ],
    );
    assert_eq!(
        phase(&cluster, "heard#1"),
        (TaskPhase::Starting, 1),
        "its end follows"
    );
    assert_eq!(phase(&cluster, "silent#1"), (TaskPhase::Staging, 0));
}

#[test]
fn missing_run_is_lost_not_restarted() {
    let mut cluster = initial_cluster();
    cluster.restore();
    let mut admission = admit(1, machine("b"));
    admission.held = Vec::new();
    let outcome = cluster
        .step(Command::AdmitAgent(admission))
        .expect("admitted");
    let starts = |effect: &&Effect| matches!(effect, Effect::StartTask { .. });
    assert_eq!(outcome.effects.iter().filter(starts).count(), 0);
    for run in ["heard#1", "silent#1"] {
        assert_eq!(phase(&cluster, run).0, TaskPhase::Lost, "{run}");
    }
    let run = cluster.state.run(framework_id(1), &run_id("silent#1"));
    let reasons: Vec<Code> = run.expect("kept until acknowledged").reasons().collect();
    assert_eq!(reasons, [Code::NotOnNode]);
}

#[test]
fn unreported_run_starts_without_restore() {
    let mut cluster = initial_cluster();
    let condition = AgentCondition::Unreachable;
    let agent = agent_id(1);
    let disconnect = cluster.step(Command::SetAgentCondition { agent, condition });
    disconnect.expect("told");
    reconnect(&mut cluster, vec![held("heard#1", TaskPhase::Running, 3)]);
    assert_eq!(phase(&cluster, "silent#1"), (TaskPhase::Staging, 0));
    assert_eq!(phase(&cluster, "heard#1"), (TaskPhase::Starting, 1));
}

fn take(cluster: &mut Cluster, step: &Step) {
    match step {
        Step::Wait(hours) => cluster.clock = cluster.clock.after(Span::minutes(u64::from(*hours))),
        Step::Due => {
            for due in cluster.state.due(cluster.clock) {
                cluster.step(due).expect("what is due passes");
            }
        }
        Step::Repeat => {}
        _ => {
            if let Some(command) = command(&cluster.state, step) {
                // Whatever the result, `step` checks the invariants.
                let _answer = cluster.step(command);
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn restored_state_keeps_invariants(
        before in prop::collection::vec(prop_oneof![step(), partition_step(), gang_step()], 0..60),
        after in prop::collection::vec(prop_oneof![step(), partition_step(), gang_step()], 0..60),
    ) {
        let mut cluster = initial_cluster();
        for step in &before {
            take(&mut cluster, step);
        }
        let (runs, agents) = (cluster.state.all_runs().count(), cluster.state.agents().count());
        cluster.restore();
        prop_assert_eq!(cluster.state.all_runs().count(), runs);
        prop_assert_eq!(cluster.state.agents().count(), agents);
        for step in &after {
            take(&mut cluster, step);
        }
    }
}
