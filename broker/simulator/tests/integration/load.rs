//! Checks that large tasks do not starve when six roles overload a cluster with small, medium and
//! large tasks. A large task needs its role's whole guarantee.
//!
//! The workload is the first third of Kueue's performance test, for one of its five parents; `mete
//! bench` runs all of it in real time. Tasks slightly overrun their declared run times.

use std::collections::BTreeMap;

use mete_model::quota::{Kind, RolePatch, RootPatch};
use mete_model::{ClaimId, ClaimTerms, MilliCpu, Resources, RolePath, Span};
use mete_simulator::scenario::{Moment, Scenario, ScenarioAction, Work, play};

/// One size of tasks; times in milliseconds.
struct Size {
    name: &'static str,
    priority: i32,
    cpu_milli: u64,
    runs: u64,
    every: u64,
}

const SIZES: [Size; 3] = [
    Size {
        name: "small",
        priority: 0,
        cpu_milli: 1_000,
        runs: 200,
        every: 100,
    },
    Size {
        name: "medium",
        priority: 1,
        cpu_milli: 5_000,
        runs: 500,
        every: 500,
    },
    Size {
        name: "large",
        priority: 2,
        cpu_milli: 20_000,
        runs: 1_000,
        every: 1_200,
    },
];

/// The limit of all roles together, in milli-CPU.
const LIMIT: u64 = 120_000;
const OWNED: u64 = 20_000;
const ROLES: u64 = 6;

/// How long tasks keep arriving, in milliseconds.
const ARRIVAL_PERIOD: u64 = 20_000;

fn path(role: u64) -> RolePath {
    RolePath::new(&format!("p/r{role}")).expect("a path")
}

fn cluster(capacity: u64) -> Vec<ScenarioAction> {
    let total = Resources {
        cpu: MilliCpu(capacity),
        ..Resources::default()
    };
    let join = ScenarioAction::join("n".to_owned(), total);
    let owns = |cpu: u64| {
        Some(RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, Some(cpu))]),
            limit: BTreeMap::from([(Kind::Cpu, Some(LIMIT))]),
            grace: Some(Span::seconds(2)),
            ..RolePatch::default()
        })
    };
    let parent = RolePath::new("p").expect("a path");
    let roles = (0..ROLES).map(|role| (path(role), owns(OWNED)));
    let roles = roles.chain([(parent, owns(LIMIT))]).collect();
    let root = RootPatch::default();
    vec![
        join,
        ScenarioAction::Roles {
            roles,
            root,
            calendar: Default::default(),
        },
    ]
}

fn work(size: &Size, role: u64, number: u64) -> Work {
    let terms = ClaimTerms {
        reserve_after: (size.name == "large").then_some(Span::ZERO),
        ..ClaimTerms::default()
    };

    let id = ClaimId::new(&format!("{}-{role}-{number}", size.name)).expect("an id");
    let mut work = Work::new(id, path(role), MilliCpu(size.cpu_milli), 1, terms);
    work.claim.priority = size.priority;
    work.claim.expected_runtime = Some(Span(size.runs));
    work.runs = Span(size.runs + 3 + number * 7 % 11);
    work
}

/// Small tasks of any role do not starve an owner's large ones, and no capacity idles for them.
#[test]
fn no_starvation_in_full_cluster() {
    play_load(LIMIT);
}

#[test]
fn no_starvation_under_limit() {
    play_load(LIMIT * 10);
}

fn play_load(capacity: u64) {
    let mut moments: BTreeMap<u64, Vec<ScenarioAction>> = BTreeMap::from([(0, cluster(capacity))]);
    let mut arrivals: BTreeMap<ClaimId, (usize, u64)> = BTreeMap::new();
    let mut all = 0;
    for role in 0..ROLES {
        for (at, size) in SIZES.iter().enumerate() {
            for number in 0..ARRIVAL_PERIOD / size.every {
                let work = work(size, role, number);
                // Stagger the roles' arrivals.
                let arrival = number * size.every + role * 7;
                arrivals.insert(work.claim.id.clone(), (at, arrival));
                all += size.cpu_milli * size.runs;
                let actions = moments.entry(arrival).or_default();
                actions.push(ScenarioAction::Claim(Box::new(work)));
            }
        }
    }
    let moments = moments.into_iter();
    let scenario = Scenario {
        start: None,
        moments: moments
            .map(|(at, actions)| Moment {
                at: Span(at),
                actions,
            })
            .collect(),
        until: Span(ARRIVAL_PERIOD * 2),
    };
    let (mut waits, mut last) = ([(0, 0); 3], 0);
    let played = play(&scenario, |step| {
        for began in &step.started {
            let (size, arrival) = arrivals[&began.claim];
            waits[size].0 += step.at.0 - arrival;
            waits[size].1 += 1;
        }
        if !step.ended.is_empty() {
            last = step.at.0;
        }
    });
    played.expect("it comes to rest");

    let started: u64 = waits.iter().map(|(_, count)| count).sum();
    assert_eq!(started, u64::try_from(arrivals.len()).expect("small"));
    let means = waits.map(|(wait, count)| wait / count);
    assert!(means[2] < 500, "mean waits in ms: {means:?}");
    let lower_bound = all / LIMIT;
    assert!(
        last < lower_bound * 21 / 20,
        "{last} ms; {lower_bound} at the least"
    );
}
