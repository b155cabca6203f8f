//! Property tests of the numbered invariants of fair-share targets.
//!
//! Each also runs on deliberately wrong targets, which it must detect.

use std::fmt::Debug;

use mete_allocator::{Targets, targets};
use mete_model::RolePath;
use mete_model::quota::Kind;
use proptest::prelude::*;
use proptest::test_runner::{TestCaseResult, TestError, TestRunner};

use crate::support::{self, fault_finder, is_long};
use crate::targets::tree::{Role, charge, cluster, role, target};

/// So many cases, or a hundred times as many with `METE_LONG=1`.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    support::cases(if is_long() { cases * 100 } else { cases })
}

/// Works out what everybody gets of so much.
type Divide = fn(u64, &[Role]) -> Targets;

fn as_it_is(amount: u64, roles: &[Role]) -> Targets {
    targets(&cluster(amount, &[], roles))
}

/// Tries a property on the targets as they are, and on wrong ones, of which it must find a case.
fn holds<S: Strategy>(
    strategy: S,
    broken: Divide,
    property: impl Fn(Divide, S::Value) -> TestCaseResult,
) where
    S::Value: Debug,
{
    let config = cases(1000);
    let found = TestRunner::new(config.clone()).run(&strategy, |case| property(as_it_is, case));
    if let Err(fault) = found {
        panic!("{fault}");
    }
    let found = fault_finder(config.cases).run(&strategy, |case| property(broken, case));
    let is_found = matches!(found, Err(TestError::Fail(..)));
    assert!(is_found, "what is broken passes: {found:?}");
}

/// Targets that are what a rule says, level by level nothing but sums.
fn by_rule(roles: &[Role], parts: &[u64]) -> Targets {
    let mut targets = Targets::default();
    for (role, part) in roles.iter().zip(parts) {
        let path = RolePath::new(&role.path).unwrap();
        for above in path.with_ancestors() {
            let above = targets.roles.entry(RolePath::new(above).unwrap());
            let part = charge(&Kind::Cpu, *part);
            above.or_default().target.add(&part);
        }
    }
    targets
}

/// Who is named first takes what he wants.
fn first_come(amount: u64, roles: &[Role]) -> Targets {
    let mut order: Vec<usize> = (0..roles.len()).collect();
    order.sort_by_key(|at| &roles[*at].path);
    let mut parts = vec![0; roles.len()];
    let mut left = amount;
    for at in order {
        parts[at] = useful(&roles[at]).min(left);
        left -= parts[at];
    }
    by_rule(roles, &parts)
}

/// Everybody gets all that he wants.
fn without_end(_: u64, roles: &[Role]) -> Targets {
    by_rule(roles, &roles.iter().map(useful).collect::<Vec<_>>())
}

/// Parts in proportion to what is asked for.
fn by_demand(amount: u64, roles: &[Role]) -> Targets {
    let all = roles.iter().map(useful).sum::<u64>().max(1);
    let part = |role| (amount * useful(role) / all).min(useful(role));
    by_rule(roles, &roles.iter().map(part).collect::<Vec<_>>())
}

/// The same for everybody, whatever his weight.
fn by_head(amount: u64, roles: &[Role]) -> Targets {
    let heads = u64::try_from(roles.len()).unwrap();
    let part = |role| (amount / heads).min(useful(role));
    by_rule(roles, &roles.iter().map(part).collect::<Vec<_>>())
}

/// Ten units each and the rest to the first, as if units meant something.
fn ten_each(amount: u64, roles: &[Role]) -> Targets {
    let mut left = amount;
    let part = |role| {
        let part = useful(role).min(10).min(left);
        left -= part;
        part
    };
    let mut parts: Vec<u64> = roles.iter().map(part).collect();
    parts[0] += left.min(useful(&roles[0]) - parts[0]);
    by_rule(roles, &parts)
}

/// The first takes all of an even amount, the last of an odd one.
fn by_chance(amount: u64, roles: &[Role]) -> Targets {
    let lucky = if amount.is_multiple_of(2) {
        0
    } else {
        roles.len() - 1
    };
    let mut parts = vec![0; roles.len()];
    parts[lucky] = useful(&roles[lucky]).min(amount);
    by_rule(roles, &parts)
}

/// One role of a flat level.
fn any_role(reserve: bool) -> impl Strategy<Value = Role> {
    let weight = prop_oneof![Just(0_u32), Just(1000), Just(2000), 1_u32..9000];
    let limit = prop_oneof![Just(u64::MAX), 0_u64..200];
    (0_u64..60, 0_u32..200, 0_u64..20, weight, limit, 0_i32..2).prop_map(
        move |(guarantee, waits, keeps, weight, limit, tier)| {
            let role = role("r", waits).owns(guarantee.min(limit)).weighs(weight);
            let role = if reserve { role.keeps(keeps) } else { role };
            role.limited(limit).tier(tier)
        },
    )
}

fn named(mut roles: Vec<Role>) -> Vec<Role> {
    for (at, role) in roles.iter_mut().enumerate() {
        role.path = format!("r{at}");
    }
    roles
}

pub(crate) fn level(reserve: bool) -> impl Strategy<Value = Vec<Role>> {
    proptest::collection::vec(any_role(reserve), 1..7).prop_map(named)
}

/// A tree of two or three levels.
pub(crate) fn tree() -> impl Strategy<Value = Vec<Role>> {
    let places = proptest::collection::vec(any::<u8>(), 7);
    (level(true), places).prop_map(|(mut roles, places)| {
        for (role, place) in roles.iter_mut().zip(places) {
            let above = ["", "x/", "y/", "x/z/"][usize::from(place % 4)];
            role.path = format!("{above}{}", role.path);
        }
        roles
    })
}

fn useful(role: &Role) -> u64 {
    let limit = role.quota.limit.get(&role.kind);
    (role.held + u64::from(role.waits)).min(*limit.unwrap_or(&u64::MAX))
}

fn guarantee(role: &Role) -> u64 {
    role.quota.guarantee.get(&role.kind).copied().unwrap_or(0)
}

/// The parts of these roles, in their order.
fn parts(targets: &Targets, roles: &[Role]) -> Vec<u64> {
    let of = |role: &Role| target(targets, &role.path, "cpu");
    roles.iter().map(of).collect()
}

/// What the roles directly below a path have, or those at the top.
fn below(targets: &Targets, above: &str, of: impl Fn(&mete_allocator::RoleTargets) -> u64) -> u64 {
    let is_below = |path: &str| match path.rsplit_once('/') {
        Some((parent, _)) => parent == above,
        None => above.is_empty(),
    };
    let roles = targets.roles.iter();
    let roles = roles.filter(|(path, _)| is_below(path.as_str()));
    roles.map(|(_, role)| of(role)).sum()
}

#[test]
fn i3_a_level_never_gets_more_than_there_is() {
    let cases = (1_u64..500, tree());
    holds(cases, without_end, |divide, (amount, roles)| {
        let targets = divide(amount, &roles);
        let of_cpu = |role: &mete_allocator::RoleTargets| role.target.get(&Kind::Cpu);
        prop_assert!(below(&targets, "", of_cpu) <= amount);
        for (path, role) in &targets.roles {
            let sum = below(&targets, path.as_str(), of_cpu);
            prop_assert!(sum <= of_cpu(role), "{path}");
        }
        Ok(())
    });
}

#[test]
fn i4_nothing_idles_while_somebody_could_use_it() {
    let cases = (1_u64..500, level(false));
    holds(cases, by_head, |divide, (amount, roles)| {
        let parts = parts(&divide(amount, &roles), &roles);
        let all: u64 = roles.iter().map(useful).sum();
        prop_assert_eq!(parts.iter().sum::<u64>(), amount.min(all));
        for (role, part) in roles.iter().zip(parts) {
            prop_assert!(part <= useful(role));
        }
        Ok(())
    });
}

#[test]
fn i5_everyone_gets_what_he_owns_and_asks_for() {
    let cases = (0_u64..200, level(true));
    holds(cases, first_come, |divide, (extra, roles)| {
        let amount = roles.iter().map(guarantee).sum::<u64>() + extra + 1;
        let parts = parts(&divide(amount, &roles), &roles);
        for (role, part) in roles.iter().zip(&parts) {
            prop_assert!(*part >= guarantee(role).min(useful(role)));
        }
        Ok(())
    });
}

/// Who was not filled got as much of the rest as any other of his tier, by weight, and one unit of
/// rounding.
#[test]
fn i12_nobody_envies_another_what_he_borrows() {
    let cases = (0_u64..200, level(true));
    holds(cases, by_demand, |divide, (extra, roles)| {
        let amount = roles.iter().map(guarantee).sum::<u64>() + extra + 1;
        let parts = parts(&divide(amount, &roles), &roles);
        let borrowed = |at: usize| {
            let owned = guarantee(&roles[at]).min(useful(&roles[at]));
            u128::from(parts[at].saturating_sub(owned))
        };
        for (mine, role) in roles.iter().enumerate() {
            if parts[mine] == useful(role) || role.quota.weight_milli == 0 {
                continue;
            }
            for (other, theirs) in roles.iter().enumerate() {
                if theirs.quota.tier == role.quota.tier && theirs.quota.weight_milli > 0 {
                    let (w, v) = (
                        role.quota.weight_milli.into(),
                        theirs.quota.weight_milli.into(),
                    );
                    let left = (borrowed(mine) + 1) * u128::max(v, 1);
                    let right = borrowed(other).saturating_sub(1) * u128::max(w, 1);
                    prop_assert!(left >= right, "{mine} envies {other}: {parts:?}");
                }
            }
        }
        Ok(())
    });
}

#[test]
fn i10_more_capacity_or_less_demand_of_others_never_lowers_a_target() {
    let cases = (1_u64..500, 1_u64..50, 1_u32..50, level(true));
    holds(cases, by_chance, |divide, (amount, more, less, roles)| {
        let before = parts(&divide(amount, &roles), &roles);
        // Rounding moves a value by less than one.
        let after = parts(&divide(amount + more, &roles), &roles);
        for (after, before) in after.iter().zip(&before) {
            prop_assert!(after + 1 >= *before);
        }
        let mut fewer = roles.clone();
        fewer[0].waits = fewer[0].waits.saturating_sub(less);
        let after = parts(&divide(amount, &fewer), &fewer);
        for (after, before) in after.iter().zip(&before).skip(1) {
            prop_assert!(after + 1 >= *before);
        }
        Ok(())
    });
}

#[test]
fn i11_saying_more_or_less_than_the_truth_never_helps() {
    let cases = (1_u64..500, 0_u32..300, level(true));
    holds(cases, by_demand, |divide, (amount, said, roles)| {
        let truth = useful(&roles[0]);
        let honest = parts(&divide(amount, &roles), &roles)[0];
        let mut lies = roles.clone();
        lies[0].waits = said;
        let told = parts(&divide(amount, &lies), &lies)[0];
        prop_assert!(told.min(truth) <= honest + 1);
        Ok(())
    });
}

#[test]
fn i16_units_do_not_matter() {
    let cases = (1_u64..500, 2_u32..50, tree());
    holds(cases, ten_each, |divide, (amount, times, roles)| {
        let before = divide(amount, &roles);
        let mut larger = roles.clone();
        for role in &mut larger {
            role.waits *= times;
            for set in [
                &mut role.quota.guarantee,
                &mut role.quota.reserve,
                &mut role.quota.limit,
            ] {
                set.values_mut()
                    .for_each(|set| *set = set.saturating_mul(times.into()));
            }
        }
        let after = divide(amount * u64::from(times), &larger);
        // Each level rounds once.
        let times = u64::from(times);
        for role in &roles {
            let levels = u64::try_from(role.path.split('/').count()).unwrap();
            let before = target(&before, &role.path, "cpu");
            let after = target(&after, &role.path, "cpu");
            prop_assert!(
                after.abs_diff(before * times) <= levels * times,
                "{before} {after}"
            );
        }
        Ok(())
    });
}

/// Names that stand in the opposite order.
#[test]
fn i17_names_do_not_matter() {
    let cases = (1_u64..500, tree());
    holds(cases, first_come, |divide, (amount, roles)| {
        let before = divide(amount, &roles);
        let mut renamed = roles.clone();
        for role in &mut renamed {
            let number = role.path.split('r').next_back().unwrap();
            let number: u8 = number.parse().unwrap();
            let above = role.path.trim_end_matches(char::is_numeric);
            role.path = format!("{above}{}", 9 - number);
        }
        let after = divide(amount, &renamed);
        for (role, other) in roles.iter().zip(&renamed) {
            let levels = u64::try_from(role.path.split('/').count()).unwrap();
            let one = target(&before, &role.path, "cpu");
            let two = target(&after, &other.path, "cpu");
            prop_assert!(one.abs_diff(two) <= levels, "{one} {two}");
        }
        Ok(())
    });
}

#[test]
fn i18_splitting_a_role_in_two_changes_nothing() {
    let cases = (1_u64..500, level(false));
    holds(cases, by_head, |divide, (amount, mut roles)| {
        for role in &mut roles {
            role.quota.limit.clear();
            role.quota.weight_milli = role.quota.weight_milli.max(2) / 2 * 2;
            role.waits = role.waits / 2 * 2;
            let guarantee = guarantee(role) / 2 * 2;
            role.quota.guarantee.insert(role.kind.clone(), guarantee);
        }
        let whole = parts(&divide(amount, &roles), &roles)[0];
        let mut half = roles[0].clone();
        half.quota.weight_milli /= 2;
        half.waits /= 2;
        let guarantee = guarantee(&half) / 2;
        half.quota.guarantee.insert(half.kind.clone(), guarantee);
        let mut halves = vec![half.clone(), half];
        halves.extend(roles.iter().skip(1).cloned());
        let halves = named(halves);
        let parts = parts(&divide(amount, &halves), &halves);
        let both = parts[0] + parts[1];
        prop_assert!(both.abs_diff(whole) <= 2, "{whole} {parts:?}");
        Ok(())
    });
}

/// What all hold who use a kind, classes above those of their devices included.
#[test]
fn i23_what_a_role_uses_is_the_sum_of_those_below_it() {
    let cases = (tree(), proptest::collection::vec((0_u64..9, 0_usize..3), 7));
    /// One who forgets what is used below.
    fn own_only(amount: u64, roles: &[Role]) -> Targets {
        let mut targets = as_it_is(amount, roles);
        for role in roles {
            let path = RolePath::new(&role.path).unwrap();
            for above in path.with_ancestors().filter(|it| *it != path.as_str()) {
                let above = RolePath::new(above).unwrap();
                targets.roles.entry(above).or_default().held = charge(&role.kind, role.held);
            }
        }
        targets
    }
    holds(cases, own_only, |divide, (mut roles, held)| {
        for (role, (held, kind)) in roles.iter_mut().zip(&held) {
            *role = role
                .clone()
                .of(["cpu", "gpu/a100", "gpu"][*kind])
                .holds(*held);
        }
        let targets = divide(500, &roles);
        for kind in ["cpu", "gpu/a100", "gpu"] {
            let kind: Kind = kind.parse().unwrap();
            for (path, above) in &targets.roles {
                let own = roles.iter().filter(|role| role.path == path.as_str());
                let own: u64 = own
                    .map(|role| charge(&role.kind, role.held).get(&kind))
                    .sum();
                let below = below(&targets, path.as_str(), |role| role.held.get(&kind));
                prop_assert_eq!(above.held.get(&kind), own + below, "{} of {}", kind, path);
            }
        }
        Ok(())
    });
}
