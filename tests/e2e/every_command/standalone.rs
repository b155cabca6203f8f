//! The commands that start their own clusters. They mostly wait, so several tests share them.

use super::invocations::{Invocation, Prints::Kind};
use super::run_and_check;
use crate::support::Site;
use crate::support::schema::Schema;

pub(super) fn invocations() -> Vec<Invocation<'static>> {
    vec![
        (
            "bench batch",
            vec!["--tasks", "20", "--agents", "2"],
            0,
            Kind("BenchBatch"),
        ),
        (
            "bench sessions",
            vec!["--tasks", "4"],
            0,
            Kind("BenchSessions"),
        ),
        (
            "bench policy",
            vec!["--users", "5", "--pairs", "1"],
            0,
            Kind("BenchPolicy"),
        ),
        (
            "bench queue",
            vec![
                "--jobs=20",
                "--baseline-jobs=10",
                "--nodes=1",
                "--environments=2",
                "--pairs=1",
                "--calls=2",
                "--rest-seconds=1",
            ],
            0,
            Kind("BenchQueue"),
        ),
        (
            "bench history",
            vec![
                "--records=600",
                "--baseline-records=300",
                "--per-week=100",
                "--pairs=1",
            ],
            0,
            Kind("BenchHistory"),
        ),
        (
            "bench allocator",
            vec!["--agents", "20", "--rounds", "1"],
            0,
            Kind("BenchAllocator"),
        ),
        (
            "bench reclaim",
            vec!["--agents", "4", "--gang", "2", "--rounds", "1"],
            0,
            Kind("BenchReclaim"),
        ),
        (
            "bench launches",
            vec!["--agents", "4", "--tasks", "8"],
            0,
            Kind("BenchLaunches"),
        ),
        (
            "bench launches",
            vec!["--agents", "4", "--tasks", "8", "--secure"],
            0,
            Kind("BenchLaunches"),
        ),
        (
            "bench commit",
            vec!["--rounds", "1", "--seconds", "1", "--clients", "2"],
            0,
            Kind("BenchCommit"),
        ),
        (
            "bench failover",
            vec!["--rounds", "1", "--agents", "2"],
            0,
            Kind("BenchFailover"),
        ),
        (
            "bench failover",
            vec!["--rounds", "1", "--agents", "2", "--secure"],
            0,
            Kind("BenchFailover"),
        ),
        (
            "bench churn",
            vec!["--writes", "10", "--clients", "2"],
            0,
            Kind("BenchChurn"),
        ),
        (
            "bench recover",
            vec!["--agents", "2", "--tasks", "4"],
            0,
            Kind("BenchRecover"),
        ),
        (
            "bench node",
            vec!["--starts", "2", "--at-once", "2"],
            0,
            Kind("BenchNode"),
        ),
        (
            "bench neighbour",
            vec!["--rounds", "1"],
            0,
            Kind("BenchNeighbour"),
        ),
        (
            "bench snapshot",
            vec!["--tasks", "200"],
            0,
            Kind("BenchSnapshot"),
        ),
        (
            "bench compare",
            vec![
                env!("CARGO_BIN_EXE_mete"),
                "--pairs",
                "1",
                "--",
                "allocator",
                "--agents",
                "10",
            ],
            0,
            Kind("BenchCompare"),
        ),
        (
            "bench tenants",
            vec!["--seconds", "1"],
            0,
            Kind("BenchTenants"),
        ),
        (
            "simulate",
            vec!["--seed", "1", "--trace"],
            0,
            Kind("Simulation"),
        ),
        (
            "framework test",
            vec!["--tasks", "1", "--", "false"],
            9,
            Kind("FaultScriptList"),
        ),
    ]
}

fn check_third(third: usize) {
    let site = Site::new();
    let schema = Schema::of(&site);
    for invocation in invocations().iter().skip(third).step_by(3) {
        run_and_check(&site, &schema, invocation);
    }
}

#[test]
fn first_third_matches_schema() {
    check_third(0);
}

#[test]
fn second_third_matches_schema() {
    check_third(1);
}

#[test]
fn last_third_matches_schema() {
    check_third(2);
}
