//! Worked examples of fair-share targets.

use mete_allocator::reference::book;
use mete_allocator::{Waiting, targets};
use mete_model::quota::Kind;
use mete_model::{Code, RolePath};

use crate::support::full_round;
use crate::targets::tree::{charge, cluster, divided, owned, role, target};

#[test]
fn unused_guarantee_is_lent() {
    let pair = |a, b| [role("a", a).owns(50), role("b", b).owns(50)];
    assert_eq!(divided(100, &pair(80, 0)), [80, 0]);
    assert_eq!(divided(100, &pair(150, 0)), [100, 0]);
    assert_eq!(divided(100, &pair(60, 45)), [55, 45], "W2");
}

#[test]
fn lent_guarantee_returns() {
    let pair = |a, b| [role("a", a).owns(100), role("b", b).owns(100)];
    assert_eq!(divided(200, &pair(150, 0)), [150, 0]);
    assert_eq!(divided(200, &pair(150, 80)), [120, 80], "W3b");
    assert_eq!(divided(200, &pair(150, 100)), [100, 100], "W3c");
    assert_eq!(divided(200, &pair(150, 150)), [100, 100], "W3d");
}

#[test]
fn penalties_reduce_demand() {
    let pair = |penalties| [role("a", 100).penalized(penalties), role("b", 100)];
    assert_eq!(divided(100, &pair(0)), [50, 50]);
    assert_eq!(divided(100, &pair(2)), [25, 75]);
    assert_eq!(divided(100, &pair(10)), [1, 99]);
}

#[test]
fn competing_limits_share_by_weight() {
    let pair = |w| {
        let limited = |path| role(path, 150).limited(100);
        [limited("a").weighs(w), limited("b")]
    };
    assert_eq!(divided(100, &pair(1000)), [50, 50]);
    assert_eq!(divided(100, &pair(3000)), [75, 25]);
}

#[test]
fn guarantees_shrink_proportionally() {
    let pair = |a, b, of: (u64, u64)| [role("a", a).owns(of.0), role("b", b).owns(of.1)];
    assert_eq!(divided(100, &pair(150, 150, (100, 100))), [50, 50]);
    assert_eq!(divided(100, &pair(150, 20, (100, 100))), [80, 20]);
    let roles = pair(100, 100, (60, 40));
    assert_eq!(divided(80, &roles), [48, 32]);
    assert_eq!(divided(80, &pair(100, 20, (60, 40))), [60, 20]);
    let targets = targets(&cluster(80, &[], &roles));
    assert_eq!(owned(&targets, "a", "cpu"), 48, "owned is what there is");
}

#[test]
fn rounds_by_largest_remainder() {
    let roles = [
        role("a", 5).owns(10).weighs(40_000),
        role("b", 20).owns(15).weighs(60_000),
        role("c", 100).owns(20).weighs(50_000),
        role("d", 100).owns(15).weighs(80_000),
    ];
    assert_eq!(divided(100, &roles), [5, 20, 35, 40]);
}

#[test]
fn excess_over_limit_is_redistributed() {
    let roles = [role("a", 100).limited(20), role("b", 100), role("c", 100)];
    assert_eq!(divided(120, &roles), [20, 50, 50]);
}

#[test]
fn each_level_divides_its_target() {
    let tree = |a, b| {
        [
            role("c1/a", a),
            role("c1/b", b),
            role("c1/c", 1000).weighs(3000),
            role("c2/a", b),
        ]
    };
    assert_eq!(divided(300, &tree(1000, 1000)), [30, 30, 90, 150]);
    assert_eq!(divided(300, &tree(10, 100)), [10, 48, 142, 100], "W7b");
}

#[test]
fn reserve_is_not_lent() {
    let pair = |b| [role("a", 100).owns(50), role("b", b).owns(50).reserves(10)];
    assert_eq!(divided(100, &pair(0)), [90, 0]);
    assert_eq!(divided(100, &pair(5)), [90, 5]);
    assert_eq!(divided(100, &pair(30)), [70, 30]);
}

#[test]
fn nested_reserve_is_not_lent() {
    let roles = |own, sibling| {
        [
            role("d/own", own).owns(10).reserves(10),
            role("d/sibling", sibling),
            role("e", 100),
        ]
    };
    assert_eq!(divided(100, &roles(0, 0)), [0, 0, 90]);
    assert_eq!(divided(100, &roles(0, 5)), [0, 5, 85]);
    assert_eq!(divided(100, &roles(4, 100)), [4, 45, 45]);
}

#[test]
fn zero_weight_gets_leftovers() {
    let roles = |a| {
        [
            role("a", a).owns(60),
            role("b", 30),
            role("e", 100).weighs(0),
        ]
    };
    assert_eq!(divided(100, &roles(60)), [60, 30, 10]);
    assert_eq!(divided(100, &roles(100)), [80, 20, 0]);
}

#[test]
fn higher_tiers_fill_first() {
    let roles = |limit| {
        [
            role("p", 70).owns(20).tier(1).limited(limit),
            role("q", 100).owns(20),
            role("s", 100).owns(20),
        ]
    };
    assert_eq!(divided(100, &roles(1000)), [60, 20, 20]);
    assert_eq!(divided(100, &roles(50)), [50, 25, 25]);
}

#[test]
fn siblings_borrow_first() {
    let roles = |x, y| {
        [
            role("d1", 0).owns(60),
            role("d1/x", x).owns(30),
            role("d1/y", y).owns(30),
            role("d2", 0).owns(40),
            role("d2/z", 100),
        ]
    };
    assert_eq!(divided(100, &roles(0, 100)), [60, 0, 60, 40, 40]);
    assert_eq!(divided(100, &roles(10, 35)), [45, 10, 35, 55, 55]);
}

#[test]
fn extreme_weights_and_amounts() {
    let roles = [
        role("a", 900).owns(300),
        role("b", 100).owns(300),
        role("c", 350).owns(400).weighs(2000),
    ];
    assert_eq!(divided(1000, &roles), [550, 100, 350]);
    let high = role("high", 96).limited(96).weighs(4_000_000_000);
    let roles = [high, role("low", 960).weighs(400)];
    assert_eq!(divided(960, &roles), [96, 864], "W14");
    let roles = [role("low", 10_000).owns(480), role("other", 0).owns(40_000)];
    assert_eq!(divided(48_000, &roles), [10_000, 0], "W15");
}

#[test]
fn complementary_children_are_not_starved() {
    let roles = [
        role("n1", 1000).of("gpu"),
        role("n2/cpu", 1000),
        role("n2/gpu", 1000).of("gpu"),
    ];
    let targets = targets(&cluster(1000, &[("gpu", 1000)], &roles));
    assert_eq!(target(&targets, "n1", "gpu"), 500);
    assert_eq!(target(&targets, "n2/gpu", "gpu"), 500);
    assert_eq!(target(&targets, "n2/cpu", "cpu"), 1000);
}

#[test]
fn guarantee_counts_in_parent_classes() {
    let (v100, a100) = ("gpu/v100", "gpu/a100");
    let owner = role("b", 5).of(v100).owns(5);
    let owner = owner.owns_of(&a100.parse().unwrap(), 5);
    let roles = [role("a", 0).of("gpu").owns(10).holds(10), owner];
    let targets = targets(&cluster(0, &[(v100, 10), (a100, 10)], &roles));
    let b = RolePath::new("b").unwrap();
    let any = "gpu".parse().unwrap();
    assert_eq!(targets.roles[&b].guarantee.get(&any), 10);
    assert_eq!(target(&targets, "b", v100), 5);
    assert!(targets.owns(&b, &charge(&v100.parse().unwrap(), 5)));
    assert!(!targets.owns(&b, &charge(&v100.parse().unwrap(), 6)));
}

#[test]
fn kinds_are_independent() {
    let (h100, a10) = ("gpu/h100", "gpu/a10");
    let roles = [
        role("a", 1).of(h100).owns(5).holds(4),
        role("borrows", 0).of(a10).holds(30),
        role("b", 0).of(h100).owns(5),
        role("c", 1).of(h100).owns(5).holds(5),
    ];
    let targets = targets(&cluster(0, &[(h100, 15), (a10, 30)], &roles));
    let one = |role: &str| {
        let one = charge(&h100.parse().unwrap(), 1);
        targets.owns(&RolePath::new(role).unwrap(), &one)
    };
    assert!(one("a") && !one("c"));
}

#[test]
fn whole_guarantee_is_due_at_once() {
    let roles = [
        role("a", 100).of("gpu").owns(100),
        role("b", 300).of("gpu").holds(300),
    ];
    let targets = targets(&cluster(0, &[("gpu", 300)], &roles));
    assert_eq!(target(&targets, "a", "gpu"), 100);
    assert_eq!(target(&targets, "b", "gpu"), 200);
}

#[test]
fn round_respects_and_reports_limits() {
    let roles = [
        role("a", 0).limited(10),
        role("a/x", 20).holds(3),
        role("a/y", 20).limited(2),
        role("b", 20),
    ];
    let mut view = cluster(1000, &[], &roles);
    let round = full_round(&view);
    let limited = |entry: &&Waiting| entry.reason == Code::QuotaLimit;
    assert_eq!(round.waiting.iter().filter(limited).count(), 2);
    let mut bounds = round.waiting.iter().filter_map(|entry| entry.bound.clone());
    let bound = bounds.find(|bound| bound.role.as_str() == "a/y").unwrap();
    assert_eq!((bound.held, bound.want, bound.most), (2, 1, 2));
    book(&mut view, &round);
    let held = |path| view.held(&RolePath::new(path).unwrap()).get(&Kind::Cpu);
    assert_eq!((held("a/x") + held("a/y"), held("b")), (10, 20));
    assert!(held("a/y") <= 2);
}
