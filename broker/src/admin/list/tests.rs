use std::sync::Arc;

use mete_model::{AgentId, GrantId, Inventory, NodeKey, Resources, RolePath, TaskPhase, Timestamp};
use mete_state::command::FrameworkSettings;
use mete_state::{Agent, AgentCondition, Framework, Meta, Part, Role, Texts};
use uuid::Uuid;

use super::*;

const FRAMEWORKS: [u128; 2] = [7, 3];

fn framework(number: u128) -> FrameworkId {
    FrameworkId(Uuid::from_u128(number))
}

fn role() -> RolePath {
    RolePath::new("ml").expect("a path")
}

fn run(of: u128, name: &str, phase: TaskPhase) -> Box<Run> {
    Box::new(Run {
        framework: framework(of),
        id: name.parse().expect("a run"),
        agent: AgentId(Uuid::from_u128(1)),
        role: role(),
        claim: None,
        grant: GrantId(1),
        resources: Resources::default(),
        terms: mete_model::Terms::default(),
        spec: Arc::default(),
        environment: Texts::default(),
        labels: Texts::default(),
        phase,
        launched: Timestamp(5),
        launched_at: 1,
        reported_start: None,
        started: None,
        ended: phase.is_terminal().then_some(Timestamp(9)),
        sequence: 1,
        acknowledged: 1,
        statuses: Vec::new(),
        kill: None,
        resizing: mete_state::Resizing::default(),
        suspension: None,
        bill: mete_state::bill::Bill::default(),
        ownership: None,
        replacement: mete_state::Replacement::default(),
        revision: 1,
    })
}

/// Two frameworks, each with 25 live runs and 10 in history.
fn state() -> State {
    let mut parts = vec![
        Part::Meta(Meta {
            revision: 10,
            ..Meta::default()
        }),
        Part::Role(Role {
            path: role(),
            quota: mete_model::quota::RoleQuota::default(),
            created: Timestamp(0),
            revision: 1,
        }),
        Part::Agent(Agent {
            id: AgentId(Uuid::from_u128(1)),
            node_key: NodeKey(Uuid::from_u128(2)),
            node_name: "n1".to_owned(),
            inventory: Arc::new(Inventory::default()),
            condition: AgentCondition::Ready,
            since: Timestamp(0),
            admitted: Timestamp(0),
            activity: mete_state::Activity::default(),
            draining: mete_state::Draining::default(),
            revision: 1,
        }),
    ];
    parts.extend(FRAMEWORKS.map(|number| {
        Part::Framework(Framework {
            id: framework(number),
            principal: "local".to_owned(),
            name: format!("f{number}"),
            incarnation: 1,
            settings: FrameworkSettings {
                roles: vec![role()],
                ..FrameworkSettings::default()
            },
            suppressed_by_operator: Vec::new(),
            held: false,
            subscribed: Timestamp(0),
            away: None,
            demand_version: 0,
            answered: 0,
            revision: 1,
        })
    }));
    for of in FRAMEWORKS {
        let live = (0..25).map(|at| Part::Run(run(of, &format!("t{at}#1"), TaskPhase::Running)));
        parts.extend(live);
    }
    for of in FRAMEWORKS {
        let past = (0..10).map(|at| run(of, &format!("t{at}#9"), TaskPhase::Finished));
        parts.extend(past.map(Part::History));
    }
    State::from_parts(parts).expect("the parts fit together")
}

fn all(state: &State, filter: &Filter, capacity: usize) -> Vec<String> {
    let (feed, _follower) = Feed::new(Default::default());
    let mut after = PagePosition::default();
    let mut found = Vec::new();
    loop {
        let batch = take(state, &feed, wire::Kind::Task, filter, &after, capacity);
        assert!(batch.rows.len() <= capacity);
        found.extend(batch.positions.iter().map(|after| after.key.clone()));
        match batch.next {
            Some(next) => after = next,
            None => return found,
        }
    }
}

#[test]
fn pages_list_each_run_once() {
    let state = state();
    for capacity in [1, 7, 25, 1000] {
        let found = all(&state, &Filter::default(), capacity);
        assert_eq!(found.len(), 70, "with pages of {capacity}");
        let distinct: std::collections::BTreeSet<&String> = found.iter().collect();
        assert_eq!(distinct.len(), 70, "with pages of {capacity}");
        assert!(found.is_sorted_by_key(|key| split(key)));
    }
}

#[test]
fn filtered_pages_continue() {
    let state = state();
    let filter = Filter {
        wire: wire::Filter {
            framework: "f3".to_owned(),
            states: vec!["finished".to_owned()],
            ..wire::Filter::default()
        },
        ..Filter::default()
    };
    for capacity in [1, 3, 1000] {
        assert_eq!(
            all(&state, &filter, capacity).len(),
            10,
            "with pages of {capacity}"
        );
    }
}

#[test]
fn node_filter_skips_other_tasks() {
    let state = state();
    let filter = |node: &str, states: &[&str]| Filter {
        wire: wire::Filter {
            node: node.to_owned(),
            states: states.iter().map(ToString::to_string).collect(),
            ..wire::Filter::default()
        },
        ..Filter::default()
    };
    let running = all(&state, &filter("", &["running"]), 1000);
    let id = AgentId(Uuid::from_u128(1)).to_string();
    for node in ["n1", id.as_str()] {
        let live = filter(node, &["running"]);
        assert_eq!(all(&state, &live, 7), running);
        let batch = take_runs(&state, &live, &PagePosition::default(), 1000);
        assert_eq!(batch.scanned, 50);
        assert_eq!(
            all(&state, &filter(node, &["running", "finished"]), 7).len(),
            70
        );
    }
    assert!(all(&state, &filter("n2", &[]), 7).is_empty());
}
