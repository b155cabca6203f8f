//! Fair share over time, between roles and between the users of a role.

use std::fmt::Write as _;

use mete_model::Span;
use mete_replay::report::{ReplayGroupView, ReplayView};
use mete_replay::schedule::Schedule;
use mete_replay::{Pace, engine};

use crate::{Random, site};

const WEEK: Span = Span::days(7);
const HOUR: u64 = 3600;

/// A week in which each user in each role always has jobs for whole nodes waiting. Their run times
/// vary around that user's mean, in minutes, and
/// the last number is its share in sixths. With an even seed they have loose time limits.
fn week(nodes: u64, policy: &str, users: &[(&str, &str, u64, u64)], seed: u64) -> ReplayView {
    let (mut random, mut jobs) = (Random(seed), Vec::new());
    for (user, role, minutes, sixths) in users {
        // Each submits a tenth more than its share, and starts with a day's backlog.
        let mut work = 0;
        let due = |work: u64| (work * 60 / (11 * sixths * nodes)).saturating_sub(24 * HOUR);
        while due(work) < 7 * 24 * HOUR {
            let runtime = minutes * 30 + random.below(minutes * 60);
            let submit = due(work);
            let limit = if seed.is_multiple_of(2) {
                runtime * 2
            } else {
                0
            };
            jobs.push(format!("{submit},{runtime},{user},{role},8,{limit}"));
            work += runtime;
        }
    }
    let jobs = format!(
        "submit,runtime,user,role,gpus,time_limit\n{}",
        jobs.join("\n")
    );
    let nodes = format!("nodes.n = {{ count = {nodes}, cpus = 16, gpus = 8 }}");
    let (mut trace, cluster) = site(&nodes, policy, &jobs);
    trace.truncate(WEEK);
    let schedule = engine::replay_until(&trace.jobs, &cluster, Pace::Skip, Some(WEEK));
    ReplayView::new("jobs", &trace, &schedule.expect("a schedule"))
}

/// Each usage must differ from its part of the weights by at most 5 % of that part.
fn assert_shares(groups: &[ReplayGroupView], weights: &[f64]) {
    let usage: Vec<f64> = groups.iter().map(|it| it.usage).collect();
    let total: f64 = weights.iter().sum();
    assert_eq!(usage.len(), weights.len());
    for (used, weight) in usage.iter().zip(weights) {
        let error = used * total / weight - 1.0;
        assert!(error.abs() <= 0.05, "{usage:?} for {weights:?}");
    }
}

#[test]
fn roles_follow_weights() {
    let policy = "[quota.roles]\na.weight = 1\nb.weight = 2\nc.weight = 3";
    for (seed, nodes, [a, b, c]) in [(1, 4, [240, 240, 240]), (2, 5, [300, 120, 200])] {
        let users = [("u1", "a", a, 1), ("u2", "b", b, 2), ("u3", "c", c, 3)];
        assert_shares(&week(nodes, policy, &users, seed).roles, &[1.0, 2.0, 3.0]);
    }
}

#[test]
fn nested_roles_follow_weights() {
    let policy = "[quota.roles]\na.weight = 1\nb.weight = 2\n'b/x'.weight = 1\n'b/y'.weight = 3";
    let users = [
        ("u1", "a", 200, 2),
        ("u2", "b/x", 120, 1),
        ("u3", "b/y", 240, 3),
    ];
    assert_shares(&week(4, policy, &users, 3).roles, &[2.0, 1.0, 3.0]);
}

#[test]
fn users_follow_weights() {
    let policy = "users.u2.weight = 2\nusers.u3.weight = 3";
    for (seed, nodes, [a, b, c]) in [(1, 4, [240, 240, 240]), (2, 5, [300, 120, 200])] {
        let users = [
            ("u1", "lab", a, 1),
            ("u2", "lab", b, 2),
            ("u3", "lab", c, 3),
        ];
        assert_shares(&week(nodes, policy, &users, seed).users, &[1.0, 2.0, 3.0]);
    }
}

fn replay(jobs: &str, end: Span) -> Schedule {
    let jobs = format!("submit,runtime,user,role,cpus,gpus,array\n{jobs}");
    let (trace, cluster) = site("nodes.n = { cpus = 64, gpus = 8 }", "", &jobs);
    engine::replay_until(&trace.jobs, &cluster, Pace::Skip, Some(end)).expect("a schedule")
}

/// When the last job of the trace starts, in minutes.
fn last_start(jobs: &str, end: Span) -> Option<u64> {
    let history = replay(jobs, end).jobs.pop()?;
    Some(history.attempts.first()?.started.0 / 60_000)
}

#[test]
fn newcomer_passes_array() {
    for (submit, start) in [(5, 60), (7 * 60 + 5, 8 * 60)] {
        let jobs = format!("0,1h,u1,lab,1,4,10000\n{submit}m,1h,u2,lab,1,4,");
        assert_eq!(last_start(&jobs, Span::minutes(start + 1)), Some(start));
    }
}

#[test]
fn newcomer_passes_old_backlog() {
    let mut jobs = "0,7h,u1,lab,1,8,\n".repeat(100);
    writeln!(jobs, "6h30m,1h,u2,lab,1,8,").expect("written");
    assert_eq!(last_start(&jobs, Span::minutes(421)), Some(420));
}

/// The jobs run before u1 and then u2 queue for the whole node, which u3 holds until minute 20.
fn second_passes_first(earlier: &str) -> bool {
    let jobs = format!("{earlier}\n10m,10m,u3,lab,1,8,\n11m,1h,u1,lab,1,8,\n12m,1h,u2,lab,1,8,");
    last_start(&jobs, Span::minutes(21)) == Some(20)
}

#[test]
fn gpu_time_counts() {
    assert!(second_passes_first("0,10,u1,lab,1,8,\n0,10,u2,lab,4,0,"));
    assert!(!second_passes_first("0,10,u2,lab,1,8,\n0,10,u1,lab,4,0,"));
}

#[test]
fn unused_account_goes_first() {
    assert!(second_passes_first("0,10,u1,lab,64,8,"));
}

#[test]
fn running_work_counts() {
    assert!(second_passes_first("0,9h,u1,lab,60,0,\n0,3,u2,lab,1,0,"));
}
