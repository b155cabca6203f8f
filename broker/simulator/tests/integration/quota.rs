//! Checks the quota promises on random clusters.
//!
//! `METE_QUOTA_SEEDS` sets the number of clusters, `METE_QUOTA_FROM` the first seed, and
//! `METE_QUOTA_SEED` prints the history of one.

#![expect(clippy::print_stdout, reason = "how much was tried, for people")]

use std::collections::{BTreeMap, BTreeSet};

use mete_simulator::quota::{Broken, Tried, try_quota};
use mete_test_support::{env_number, seed};

/// Clusters to try by default.
const DEFAULT_SEEDS: u64 = 40;

/// Seeds that once broke a promise, for a fault of the product or of the checker.
const REGRESSION_SEEDS: [u64; 32] = [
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
];

/// The most seeds that a broken rule may live.
const MAX_SEEDS: u64 = 200;

/// What was broken, for people; `None`: everything was kept.
fn broken(seed: u64, tried: &Tried) -> Option<String> {
    let found: Vec<String> = tried.violations.iter().map(ToString::to_string).collect();
    let found = (!found.is_empty()).then(|| found.join("\n  "));
    found.map(|found| format!("METE_QUOTA_SEED={seed} broke a promise:\n  {found}"))
}

fn expect_kept(seed: u64, tried: &Tried) {
    assert_eq!(broken(seed, tried), None);
}

#[test]
fn every_owner_gets_his_own_back_and_nobody_more() {
    if let Some(seed) = env_number("METE_QUOTA_SEED") {
        let tried = try_quota(seed, None, true);
        println!("{}", tried.story.join("\n"));
        return expect_kept(seed, &tried);
    }
    let count = env_number("METE_QUOTA_SEEDS").unwrap_or(DEFAULT_SEEDS);
    // The default test seed, 1, starts at 0.
    let first = env_number("METE_QUOTA_FROM").unwrap_or_else(|| (seed() ^ 1) << 16);
    let (mut tickets, mut reclaimed, mut bad) = (0, 0, 0);
    for seed in first..first + count {
        let one = try_quota(seed, None, false);
        // One says little about the next: all are told.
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
fn what_once_broke_a_promise_keeps_it() {
    for seed in REGRESSION_SEEDS {
        expect_kept(seed, &try_quota(seed, None, false));
    }
}

#[test]
fn every_broken_rule_is_found() {
    // A forgotten guarantee is missed by its owner, and taken from him by other owners.
    let wanted = [
        (Broken::KillsUnheard, BTreeSet::from(["promise"])),
        (
            Broken::GuaranteesForgotten,
            BTreeSet::from(["owned", "promise"]),
        ),
        (Broken::GracesForgotten, BTreeSet::from(["grace"])),
    ];
    for (broken, by) in wanted {
        let mut found = BTreeMap::new();
        for seed in 0..MAX_SEEDS {
            let tried = try_quota(seed, Some(broken), false);
            if let Some(first) = tried.violations.first() {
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
