//! Tests of small scenarios built in code. Scenario files are tested through `mete quota simulate`.

use mete_model::quota::{Kind, RootPatch};
use mete_model::{Bytes, ClaimId, ClaimTerms, MilliCpu, PreemptionCost, Resources, RolePath, Span};

use super::{Moment, Scenario, ScenarioAction, Step, Work, play};

fn node(name: &str, cpus: u64) -> ScenarioAction {
    let total = Resources {
        cpu: MilliCpu(cpus * 1000),
        memory: Bytes(cpus << 30),
        ..Resources::default()
    };
    ScenarioAction::join(name.to_owned(), total)
}

fn role(name: &str) -> RolePath {
    RolePath::new(name).expect("a role")
}

fn claim(name: &str) -> ClaimId {
    ClaimId::new(name).expect("a claim")
}

fn roles(names: &[&str]) -> ScenarioAction {
    let roles = names
        .iter()
        .map(|name| (role(name), Some(Default::default())));
    ScenarioAction::Roles {
        roles: roles.collect(),
        root: RootPatch::default(),
        calendar: Default::default(),
    }
}

fn work(name: &str, of: &str, count: u32, runs: Span) -> ScenarioAction {
    let terms = ClaimTerms::default();
    let work = Work::new(claim(name), role(of), MilliCpu(1000), count, terms);
    ScenarioAction::Claim(Box::new(Work { runs, ..work }))
}

fn played(moments: Vec<(u64, Vec<ScenarioAction>)>, until: u64) -> Vec<Step> {
    let moments = moments.into_iter().map(|(at, actions)| Moment {
        at: Span::seconds(at),
        actions,
    });
    let scenario = Scenario {
        start: None,
        moments: moments.collect(),
        until: Span::seconds(until),
    };
    let mut steps = Vec::new();
    play(&scenario, |step| steps.push(step)).expect("it comes to rest");
    steps
}

fn running(step: &Step, name: &str) -> u32 {
    step.running.get(&claim(name)).copied().unwrap_or(0)
}

#[test]
fn reports_changes_deterministically() {
    let moments = || {
        let work = work("short", "a", 6, Span::seconds(7));
        vec![(0, vec![node("n", 4), roles(&["a"]), work])]
    };

    let steps = played(moments(), 60);

    assert_eq!(steps, played(moments(), 60));
    let seen: Vec<(u64, u32)> = steps
        .iter()
        .map(|step| (step.at.0, running(step, "short")))
        .collect();
    assert_eq!(seen, [(0, 4), (7_000, 2), (14_000, 0)]);
    let used = steps[0].roles[&role("a")][&Kind::Cpu];
    assert_eq!((used.used, used.target, used.demand), (4000, 4000, 6000));
}

#[test]
fn tasks_survive_node_loss_and_removal() {
    let begin = vec![
        node("n1", 2),
        node("n2", 2),
        roles(&["a"]),
        work("w", "a", 4, Span::ZERO),
    ];
    let steps = played(
        vec![
            (0, begin),
            (10, vec![ScenarioAction::Lose("n1".to_owned())]),
            (60, vec![ScenarioAction::Return("n1".to_owned())]),
            (70, vec![ScenarioAction::Remove("n2".to_owned())]),
            (80, vec![node("n3", 8)]),
        ],
        90,
    );

    let at = |moment: usize| {
        let step = steps.iter().find(|step| step.moment == Some(moment));
        running(step.expect("a step for each moment"), "w")
    };
    let seen: Vec<u32> = (0..5).map(at).collect();
    assert_eq!(seen, [4, 4, 4, 2, 4]);
}

#[test]
fn costs_reach_running_tasks() {
    let mut cluster = super::Cluster::new().expect("a cluster");
    cluster
        .perform(&[node("n", 4), roles(&["a"])])
        .expect("it settles");
    let plain = PreemptionCost::default();
    for cost in [Some(plain.clone()), Some(plain.priority(3)), None] {
        let mut work = Work::new(
            claim("c"),
            role("a"),
            MilliCpu(1000),
            1,
            ClaimTerms::default(),
        );
        work.cost.clone_from(&cost);
        cluster
            .perform(&[ScenarioAction::Claim(Box::new(work))])
            .expect("it settles");
        let stated: Vec<_> = cluster.master().read_state(|state| {
            state
                .all_runs()
                .map(|run| run.preemption_cost().cloned())
                .collect()
        });
        assert_eq!(stated, [cost]);
    }
}
