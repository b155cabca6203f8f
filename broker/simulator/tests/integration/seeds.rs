//! Simulates correct clusters, seed after seed; no checker may report a violation.

use mete_simulator::{Options, Report, run};
use mete_test_support::{env_number, seed};

/// Seeds that once exposed a bug in the product or the simulator.
const REGRESSION_SEEDS: [u64; 11] = [
    26, 35, 85, 10_349, 12_588, 20_614, 40_043, 50_042, 60_213, 61_082, 61_685,
];

/// Seeds per range, unless `METE_SIMULATE_SEEDS` sets another number.
const SEEDS: u64 = 12;

/// The maximum number of seeds searched for rare events.
const MAX_SEEDS: u64 = 100;

fn expect_sound(report: &Report) {
    if report.violations.is_empty() {
        return;
    }
    let found: Vec<String> = report.violations.iter().map(ToString::to_string).collect();
    panic!(
        "seed {} failed:\n  {}\nreplay it with: {}",
        report.seed,
        found.join("\n  "),
        report.replay()
    );
}

fn expect_range_sound(first: u64) {
    let count = env_number("METE_SIMULATE_SEEDS").unwrap_or(SEEDS);
    for seed in first..first + count {
        expect_sound(&run(seed, &Options::default()));
    }
}

#[test]
fn regression_seeds_are_sound() {
    for seed in REGRESSION_SEEDS {
        expect_sound(&run(seed, &Options::default()));
    }
}

#[test]
fn first_seeds_are_sound() {
    expect_range_sound(1);
}

#[test]
fn derived_seeds_are_sound() {
    expect_range_sound(seed() << 16);
}

#[test]
fn runs_are_deterministic() {
    let options = Options {
        trace: true,
        ..Options::default()
    };
    let mut digests = std::collections::BTreeSet::new();
    for seed in [7, 8, 9] {
        let (first, second) = (run(seed, &options), run(seed, &options));

        assert!(!first.trace.is_empty(), "seed {seed} has no trace");
        assert_eq!(first.trace, second.trace, "seed {seed} went two ways");
        assert_eq!(first.digest, second.digest, "seed {seed} has two digests");
        digests.insert(first.digest);
    }
    assert_eq!(digests.len(), 3, "two seeds gave one history");
}

/// Rare events and their counts.
fn rare_events(reports: &[Report]) -> [(&'static str, usize); 7] {
    let sum = |stat: fn(&Report) -> usize| reports.iter().map(stat).sum::<usize>();
    [
        (
            "a framework is away for longer than it may be",
            sum(|report| report.facts.expired),
        ),
        ("an owner takes back", sum(|report| report.facts.tickets)),
        ("a write is torn", sum(|report| report.facts.torn)),
        (
            "the power goes at a step",
            sum(|report| report.facts.power_cuts),
        ),
        (
            "an agent's clock jumps",
            sum(|report| report.facts.agent_clocks),
        ),
        (
            "a master begins again",
            sum(|report| report.facts.reused_ids),
        ),
        (
            "a reader changes its master",
            sum(|report| report.facts.resumed),
        ),
    ]
}

#[test]
fn seeds_cover_rare_events() {
    let simulate = |seed| run(seed, &Options::default());
    let mut reports: Vec<Report> = (1..=12).map(simulate).collect();
    let sum = |stat: fn(&Report) -> usize| reports.iter().map(stat).sum::<usize>();

    assert!(sum(|report| report.facts.commands) > 1_000);
    assert!(
        sum(|report| report.facts.terms) > 24,
        "leaders hardly change"
    );
    assert!(
        sum(|report| report.facts.runs) > 60,
        "hardly anything is launched"
    );
    assert!(sum(|report| report.facts.operations) > 300);
    let compared = sum(|report| report.facts.compared);
    assert!(compared > 500, "a reader was compared {compared} times");

    // Which seeds produce these changes with the product.
    for seed in 13..=MAX_SEEDS {
        if rare_events(&reports).iter().all(|(_, times)| *times > 0) {
            return;
        }
        reports.push(simulate(seed));
    }
    let never = rare_events(&reports)
        .into_iter()
        .filter(|(_, times)| *times == 0);
    let never: Vec<&str> = never.map(|(what, _)| what).collect();
    assert!(never.is_empty(), "never in {MAX_SEEDS} worlds: {never:?}");
}
