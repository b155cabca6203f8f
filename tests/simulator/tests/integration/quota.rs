//! What owners are promised, on random clusters: seed after seed, for as long as there is time.
//!
//! `METE_SIMULATE_SECONDS` says how long, `METE_QUOTA_SEEDS=10000` how many instead,
//! `METE_QUOTA_FROM=50000` which is the first, and `METE_QUOTA_SEED=17` shows one of them.

#![expect(clippy::print_stdout, reason = "how much was tried, for people")]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use mete_simulator::quota::{Broken, Tried, try_quota};

/// Seeds that are tried however slow the machine is.
const LEAST: u64 = 20;

/// Seeds that are tried at the most if nobody asks for more.
const USUAL: u64 = 200;

/// Seeds that once broke a promise, for a fault of the product or of the checker.
const ONCE_BROKEN: [u64; 32] = [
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
const MOST: u64 = 200;

fn number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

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
    if let Some(seed) = number("METE_QUOTA_SEED") {
        let tried = try_quota(seed, None, true);
        println!("{}", tried.story.join("\n"));
        return expect_kept(seed, &tried);
    }
    let seconds = number("METE_SIMULATE_SECONDS").unwrap_or(14).div_ceil(4);
    let (wanted, first) = (number("METE_QUOTA_SEEDS"), number("METE_QUOTA_FROM"));
    let began = Instant::now();
    let (mut tried, mut tickets, mut reclaimed, mut bad) = (0, 0, 0, 0);
    let is_over = |tried: u64| match wanted {
        Some(wanted) => tried >= wanted,
        None => {
            tried >= LEAST && (tried >= USUAL || began.elapsed() > Duration::from_secs(seconds))
        }
    };
    while !is_over(tried) {
        let seed = first.unwrap_or(0) + tried;
        let one = try_quota(seed, None, false);
        // One says little about the next: all are told.
        if let Some(broken) = broken(seed, &one) {
            println!("{broken}");
            bad += 1;
        }
        (tried, tickets, reclaimed) = (tried + 1, tickets + one.tickets, reclaimed + one.reclaimed);
    }
    println!("{tried} clusters, {tickets} tickets, {reclaimed} tasks taken back, {bad} broken");
    assert_eq!(bad, 0, "promises were broken");
    assert!(tickets > 0 && reclaimed > 0, "nothing was ever taken back");
}

#[test]
fn what_once_broke_a_promise_keeps_it() {
    for seed in ONCE_BROKEN {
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
        for seed in 0..MOST {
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
