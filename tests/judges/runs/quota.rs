//! Checks the quota promises on random clusters.
//!
//! `METE_QUOTA_SEEDS` sets the number of clusters, `METE_QUOTA_FROM` the first seed, and
//! `METE_QUOTA_SEED` prints the history of one.

#![expect(clippy::print_stdout, reason = "how much was tried, for people")]

use std::collections::{BTreeMap, BTreeSet};

use crate::quota::{Broken, SeedResult, run_quota_seed};
use mete_test_support::{env_number, seed};

/// Clusters to try by default.
const DEFAULT_SEEDS: u64 = 40;

/// Seeds that once broke a promise, for a fault of the product or of the checker.
const REGRESSION_SEEDS: [u64; 38] = [
    42,
    108,
    291,
    535,
    651,
    100_968,
    101_366,
    201_738,
    202_467,
    202_503,
    202_567,
    210_998,
    212_100,
    213_807,
    224_848,
    224_960,
    301_169,
    307_641,
    501_571,
    507_541,
    900_022,
    1_008_366,
    1_017_365,
    1_018_363,
    1_021_685,
    1_026_103,
    117_822_982_520_931,
    117_823_029_248_305,
    117_823_055_986_725,
    2_001_686,
    2_007_602,
    3_007_239,
    7_000_156,
    551_354_384,
    135_117_151_076_493,
    135_117_151_076_496,
    164_372_665_139_360,
    216_481_254_080_662,
];

/// Each injected defect must be found within this many seeds.
const MAX_SEEDS: u64 = 200;

/// Describes a seed's violations, if any.
fn broken(seed: u64, result: &SeedResult) -> Option<String> {
    let found: Vec<String> = result.violations.iter().map(ToString::to_string).collect();
    let found = (!found.is_empty()).then(|| found.join("\n  "));
    found.map(|found| format!("METE_QUOTA_SEED={seed} broke a promise:\n  {found}"))
}

fn assert_passed(seed: u64, result: &SeedResult) {
    assert_eq!(broken(seed, result), None);
}

#[test]
fn guarantees_hold() {
    if let Some(seed) = env_number("METE_QUOTA_SEED") {
        let result = run_quota_seed(seed, None, true);
        println!("{}", result.trace.join("\n"));
        return assert_passed(seed, &result);
    }
    let count = env_number("METE_QUOTA_SEEDS").unwrap_or(DEFAULT_SEEDS);
    // The default test seed, 1, starts at 0.
    let first = env_number("METE_QUOTA_FROM").unwrap_or_else(|| (seed() ^ 1) << 16);
    let (mut tickets, mut reclaimed, mut bad) = (0, 0, 0);
    for seed in first..first + count {
        let one = run_quota_seed(seed, None, false);
        // Report every failing seed, since their causes may differ.
        if let Some(broken) = broken(seed, &one) {
            println!("{broken}");
            bad += 1;
        }
        (tickets, reclaimed) = (tickets + one.tickets, reclaimed + one.reclaimed);
    }
    println!("{count} clusters, {tickets} tickets, {reclaimed} tasks preempted, {bad} broken");
    assert_eq!(bad, 0, "promises were broken");
    assert!(tickets > 0 && reclaimed > 0, "no task was ever preempted");
}

#[test]
fn regression_seeds_pass() {
    let run = |seed| broken(seed, &run_quota_seed(seed, None, false));
    let broken: Vec<String> = REGRESSION_SEEDS.into_iter().filter_map(run).collect();
    assert_eq!(broken, [""; 0]);
}

#[test]
fn detects_injected_defects() {
    // A forgotten guarantee is not delivered to its owner, and other owners preempt it.
    let wanted = [
        (Broken::KillsIgnored, BTreeSet::from(["promise"])),
        (
            Broken::GuaranteesForgotten,
            BTreeSet::from(["owned", "promise"]),
        ),
        (Broken::GracesForgotten, BTreeSet::from(["grace"])),
    ];
    for (broken, by) in wanted {
        let mut found = BTreeMap::new();
        for seed in 0..MAX_SEEDS {
            let result = run_quota_seed(seed, Some(broken), false);
            if let Some(first) = result.violations.first() {
                found.entry(first.checker).or_insert(seed);
            }
            if found.len() >= by.len() {
                break;
            }
        }
        println!("{broken:?}: {found:?}");
        assert_eq!(found.into_keys().collect::<BTreeSet<_>>(), by, "{broken:?}");
    }
}
