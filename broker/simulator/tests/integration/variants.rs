//! Each deliberately broken cluster must be caught within 200 seeds; otherwise the checkers miss
//! that kind of fault.

#![expect(clippy::print_stdout, reason = "prints the seeds for the table below")]

use mete_simulator::{Options, Variant, run};

const MAX_SEED: u64 = 200;

/// Seeds to try first, for the variants that few seeds catch. A stale entry only costs time.
const LIKELY_SEEDS: [(Variant, u64); 8] = [
    (Variant::SendBeforePersist, 8),
    (Variant::NodeIdReused, 37),
    (Variant::GrantUnchecked, 33),
    (Variant::StaleReads, 93),
    (Variant::FenceSkipped, 193),
    (Variant::StartedTwice, 7),
    (Variant::ActsBeforeRecord, 71),
    (Variant::LevelIgnored, 12),
];

fn is_caught(variant: Variant) -> bool {
    let options = Options {
        variant: Some(variant),
        trace: false,
    };
    let likely = LIKELY_SEEDS.iter().filter(|(it, _)| *it == variant);
    let mut seeds = likely.map(|(_, seed)| *seed).chain(1..=MAX_SEED);
    let caught = seeds.find(|seed| !run(*seed, &options).violations.is_empty());
    println!("{variant}: seed {caught:?}");
    caught.is_some()
}

#[test]
fn every_broken_cluster_is_caught() {
    let variants = Variant::ALL.into_iter().filter(|it| it.is_possible());
    let missed: Vec<Variant> = variants.filter(|it| !is_caught(*it)).collect();
    assert!(
        missed.is_empty(),
        "not caught in {MAX_SEED} seeds: {missed:?}"
    );
}
