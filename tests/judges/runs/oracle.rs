//! Checks the quota rules on random role trees.
//!
//! `METE_TREES` sets the number of trees, `METE_TREES_FROM` the first seed, and `METE_TREE` prints
//! the history of one.
#![expect(clippy::print_stdout, reason = "how much was tried, for people")]

use crate::quota::{Fault, is_reported, run_tree_seed};
use mete_test_support::{env_number, seed};

const TREES: u64 = 500;

/// Checks every second tree, so that two tests share the work.
fn check_half(half: u64) {
    let count = env_number("METE_TREES").unwrap_or(TREES);
    // The default test seed, 1, starts at 0.
    let first = env_number("METE_TREES_FROM").unwrap_or_else(|| (seed() ^ 1) << 16);
    let seeds = (first..first + count).filter(|seed| seed % 2 == half);
    check(seeds, true, false);
}

fn check(seeds: impl Iterator<Item = u64>, may_fail: bool, with_trace: bool) {
    let (mut trees, mut tickets, mut preempted, mut broken) = (0, 0, 0, 0);
    for seed in seeds {
        let result = run_tree_seed(seed, may_fail, with_trace);
        result.trace.iter().for_each(|line| println!("{line}"));
        if let Some(violation) = result.violations.first() {
            println!("METE_TREE={seed} {violation}");
            broken += 1;
        }
        trees += 1;
        tickets += result.tickets;
        preempted += result.reclaimed;
    }
    println!("{trees} trees, {tickets} tickets, {preempted} tasks preempted, {broken} broken");
    assert_eq!(broken, 0, "the rules were broken");
    assert!(with_trace || preempted > 0, "nothing was preempted");
}

#[test]
fn even_trees_keep_the_rules() {
    check_half(0);
}

#[test]
fn odd_trees_keep_the_rules() {
    check_half(1);
}

#[test]
fn each_check_reports_its_fault() {
    for (check, fault) in [
        ("idle", Fault::HiddenLimits),
        ("promise", Fault::NoGuarantees),
        ("owned", Fault::ExcessGuarantee),
        ("grace", Fault::NoGrace),
        ("mark", Fault::FlappingGuarantees),
        ("rest", Fault::FlappingGuarantees),
        ("limit", Fault::NoLimits),
        ("reserve", Fault::NoReserves),
        ("refused", Fault::NoBands),
    ] {
        let is_found = (0..100).any(|seed| is_reported(seed, fault, check));
        assert!(is_found, "{check} misses {fault:?}");
    }
}

/// Trees that once broke a rule, without a node's failure.
#[test]
fn known_trees_keep_the_rules() {
    const KNOWN: &[u64] = &[
        5,
        122,
        327,
        367,
        465,
        732,
        776,
        997,
        1135,
        1841,
        2976,
        4622,
        5097,
        5296,
        5326,
        5614,
        6096,
        6134,
        6156,
        7477,
        7573,
        7969,
        9033,
        9289,
        9792,
        10_742,
        11_718,
        20_049,
        30_185,
        105_502,
        107_715,
        109_377,
        111_242,
        213_579,
        9_012_486,
        9_016_642,
        31_000_378,
        220_003_621,
        220_012_402,
        220_014_056,
        220_018_477,
        220_018_565,
        330_004_529,
        330_005_219,
        330_020_420,
        330_026_322,
        440_000_478,
        440_002_441,
        440_005_391,
        440_014_606,
        500_010_944,
        500_015_198,
        660_000_443,
        660_005_810,
        660_013_071,
        660_015_135,
        660_017_509,
        660_022_516,
        660_023_911,
        660_030_345,
        660_032_589,
        660_032_759,
        660_044_882,
        660_045_014,
        660_047_026,
        660_049_928,
        770_008_029,
        770_008_100,
        770_010_689,
        770_013_151,
        880_000_157,
        880_001_546,
        880_003_150,
        880_010_268,
        880_011_917,
        880_012_588,
        880_018_472,
        880_019_490,
        700_000_008_456,
        700_000_065_618,
        710_000_004_088,
        710_000_018_144,
        730_000_050_894,
        740_000_014_963,
        750_000_037_705,
        30_515_807_663_004,
        74_019_074_999_438,
        206_092_008_695_135,
        206_092_008_699_769,
        206_092_008_703_036,
        221_281_780_435_041,
        221_281_780_436_886,
        221_281_780_440_685,
        7_001_130,
        9_000_414,
        9_000_528,
        9_001_209,
        9_001_288,
        9_001_386,
        9_001_737,
        9_002_633,
        9_002_793,
        9_003_549,
        9_003_883,
        9_101_191,
        9_101_453,
        9_103_784,
        9_103_786,
        9_201_416,
        9_202_868,
        9_203_658,
        9_203_744,
        9_102_444,
        9_203_925,
        9_301_745,
        9_302_126,
        9_302_437,
        10_002_255,
        10_002_865,
        11_000_212,
        11_000_591,
        11_002_430,
        11_002_735,
        771_404_668,
        11_002_847,
        11_003_408,
        11_003_995,
        11_004_878,
        11_005_321,
        11_005_499,
        12_000_422,
        12_001_934,
        12_003_477,
        12_004_429,
        12_005_615,
        13_002_638,
        13_002_982,
        13_003_667,
        14_001_914,
        14_002_693,
        15_004_399,
        15_007_162,
        20_007_815,
        21_003_215,
        21_005_785,
        21_007_188,
        22_000_118,
        22_003_516,
        22_009_929,
        22_015_046,
        24_007_317,
        21_006_500,
        25_001_188,
        25_001_643,
        25_011_366,
        25_012_539,
        25_015_789,
        25_016_168,
        25_017_908,
        25_018_893,
        30_003_330,
        30_018_424,
        30_018_978,
        30_027_440,
        30_053_736,
        30_075_512,
        30_096_900,
        30_129_274,
        30_135_084,
        30_150_804,
        30_158_466,
        30_164_888,
        30_173_458,
        30_186_784,
        30_199_458,
        30_201_024,
        30_205_062,
        30_205_938,
        30_234_472,
        30_246_806,
        30_257_262,
        30_263_264,
        30_271_352,
        30_273_914,
        32_008_738,
        34_001_528,
        34_008_454,
        34_011_418,
        40_003_550,
        40_019_418,
        40_038_952,
        40_112_340,
        40_113_740,
        42_002_746,
        45_005_430,
        45_020_378,
        50_017_478,
        53_013_618,
        53_018_176,
        37_748_935_500_567,
        37_748_935_503_347,
        221_281_780_443_876,
        229_973_754_317_632,
        236_800_886_704_358,
        236_800_886_708_034,
        74_500_764_747_131,
    ];
    match env_number("METE_TREE") {
        Some(seed) => check([seed].into_iter(), !KNOWN.contains(&seed), true),
        None => check(KNOWN.iter().copied(), false, false),
    }
}

/// Trees that once broke a rule while a node failed.
#[test]
fn failures_once_found_keep_the_rules() {
    let known = [
        731_000_000_784,
        731_000_003_796,
        731_000_009_350,
        741_000_005_488,
        791_000_001_146,
        811_000_000_280,
        812_000_012_264,
        812_000_013_714,
        821_000_006_792,
        834_000_004_748,
        834_000_005_770,
        834_000_012_808,
        841_000_000_447,
        842_000_010_005,
        842_000_018_065,
        842_000_018_718,
        918_273_653_657,
    ];
    check(known.into_iter(), true, false);
}
