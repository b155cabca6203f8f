//! Property tests of fair-share targets.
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

/// `METE_LONG=1` multiplies the number of cases by 100.
pub(crate) fn cases(cases: u32) -> ProptestConfig {
    support::cases(if is_long() { cases * 100 } else { cases })
}

/// Divides an amount among roles.
type Divide = fn(u64, &[Role]) -> Targets;

fn real_targets(amount: u64, roles: &[Role]) -> Targets {
    targets(&cluster(amount, &[], roles))
}

/// Checks that a property holds for the real targets and fails for `broken` ones.
fn holds<S: Strategy>(
    strategy: S,
    broken: Divide,
    property: impl Fn(Divide, S::Value) -> TestCaseResult,
) where
    S::Value: Debug,
{
    let config = cases(1000);
    let found = TestRunner::new(config.clone()).run(&strategy, |case| property(real_targets, case));
    if let Err(fault) = found {
        panic!("{fault}");
    }
    let found = fault_finder(config.cases).run(&strategy, |case| property(broken, case));
    let is_found = matches!(found, Err(TestError::Fail(..)));
    assert!(is_found, "what is broken passes: {found:?}");
}

/// Builds targets from the leaves' parts. Each ancestor gets their sum.
fn from_parts(roles: &[Role], parts: &[u64]) -> Targets {
    let mut targets = Targets::default();
    for (role, part) in roles.iter().zip(parts) {
        let path = RolePath::new(&role.path).unwrap();
        for parent in path.with_ancestors() {
            let parent = targets.roles.entry(RolePath::new(parent).unwrap());
            let part = charge(&Kind::Cpu, *part);
            parent.or_default().target.add(&part);
        }
    }
    targets
}

/// Serves the roles in name order.
fn first_come(amount: u64, roles: &[Role]) -> Targets {
    let mut order: Vec<usize> = (0..roles.len()).collect();
    order.sort_by_key(|at| &roles[*at].path);
    let mut parts = vec![0; roles.len()];
    let mut left = amount;
    for at in order {
        parts[at] = useful(&roles[at]).min(left);
        left -= parts[at];
    }
    from_parts(roles, &parts)
}

/// Gives every role its whole demand.
fn unbounded(_: u64, roles: &[Role]) -> Targets {
    from_parts(roles, &roles.iter().map(useful).collect::<Vec<_>>())
}

/// Divides in proportion to demand.
fn by_demand(amount: u64, roles: &[Role]) -> Targets {
    let all = roles.iter().map(useful).sum::<u64>().max(1);
    let part = |role| (amount * useful(role) / all).min(useful(role));
    from_parts(roles, &roles.iter().map(part).collect::<Vec<_>>())
}

/// Divides equally, ignoring weights.
fn equally(amount: u64, roles: &[Role]) -> Targets {
    let count = u64::try_from(roles.len()).unwrap();
    let part = |role| (amount / count).min(useful(role));
    from_parts(roles, &roles.iter().map(part).collect::<Vec<_>>())
}

/// Gives ten units to each role and the rest to the first, which depends on the unit.
fn ten_each(amount: u64, roles: &[Role]) -> Targets {
    let mut left = amount;
    let part = |role| {
        let part = useful(role).min(10).min(left);
        left -= part;
        part
    };
    let mut parts: Vec<u64> = roles.iter().map(part).collect();
    parts[0] += left.min(useful(&roles[0]) - parts[0]);
    from_parts(roles, &parts)
}

/// The first takes all of an even amount, the last of an odd one.
fn by_parity(amount: u64, roles: &[Role]) -> Targets {
    let lucky = if amount.is_multiple_of(2) {
        0
    } else {
        roles.len() - 1
    };
    let mut parts = vec![0; roles.len()];
    parts[lucky] = useful(&roles[lucky]).min(amount);
    from_parts(roles, &parts)
}

/// One role of a flat level.
fn any_role(reserve: bool) -> impl Strategy<Value = Role> {
    let weight = prop_oneof![Just(0_u32), Just(1000), Just(2000), 1_u32..9000];
    let limit = prop_oneof![Just(u64::MAX), 0_u64..200];
    (0_u64..60, 0_u32..200, 0_u64..20, weight, limit, 0_i32..2).prop_map(
        move |(guarantee, waiting, reserved, weight, limit, tier)| {
            let role = role("r", waiting).owns(guarantee.min(limit)).weighs(weight);
            let role = if reserve {
                role.reserves(reserved)
            } else {
                role
            };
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
    let positions = proptest::collection::vec(any::<u8>(), 7);
    (level(true), positions).prop_map(|(mut roles, positions)| {
        for (role, position) in roles.iter_mut().zip(positions) {
            let parent = ["", "x/", "y/", "x/z/"][usize::from(position % 4)];
            role.path = format!("{parent}{}", role.path);
        }
        roles
    })
}

fn useful(role: &Role) -> u64 {
    let limit = role.quota.limit.get(&role.kind);
    (role.held + u64::from(role.waiting)).min(*limit.unwrap_or(&u64::MAX))
}

fn guarantee(role: &Role) -> u64 {
    role.quota.guarantee.get(&role.kind).copied().unwrap_or(0)
}

/// The parts of these roles, in their order.
fn parts(targets: &Targets, roles: &[Role]) -> Vec<u64> {
    let of = |role: &Role| target(targets, &role.path, "cpu");
    roles.iter().map(of).collect()
}

/// The sum over the children of a path, or over the top-level roles.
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
fn children_fit_in_parent() {
    let cases = (1_u64..500, tree());
    holds(cases, unbounded, |divide, (amount, roles)| {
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
fn division_is_work_conserving() {
    let cases = (1_u64..500, level(false));
    holds(cases, equally, |divide, (amount, roles)| {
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
fn demanded_guarantees_are_met() {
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

/// An unsatisfied role borrows as much per weight as any other in its tier, up to one unit of
/// rounding.
#[test]
fn borrowing_is_envy_free() {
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
fn targets_are_monotonic() {
    let cases = (1_u64..500, 1_u64..50, 1_u32..50, level(true));
    holds(cases, by_parity, |divide, (amount, more, less, roles)| {
        let before = parts(&divide(amount, &roles), &roles);
        // Rounding moves a value by less than one.
        let after = parts(&divide(amount + more, &roles), &roles);
        for (after, before) in after.iter().zip(&before) {
            prop_assert!(after + 1 >= *before);
        }
        let mut fewer = roles.clone();
        fewer[0].waiting = fewer[0].waiting.saturating_sub(less);
        let after = parts(&divide(amount, &fewer), &fewer);
        for (after, before) in after.iter().zip(&before).skip(1) {
            prop_assert!(after + 1 >= *before);
        }
        Ok(())
    });
}

#[test]
fn division_is_strategy_proof() {
    let cases = (1_u64..500, 0_u32..300, level(true));
    holds(cases, by_demand, |divide, (amount, declared, roles)| {
        let truth = useful(&roles[0]);
        let honest = parts(&divide(amount, &roles), &roles)[0];
        let mut lies = roles.clone();
        lies[0].waiting = declared;
        let dishonest = parts(&divide(amount, &lies), &lies)[0];
        prop_assert!(dishonest.min(truth) <= honest + 1);
        Ok(())
    });
}

#[test]
fn units_do_not_matter() {
    let cases = (1_u64..500, 2_u32..50, tree());
    holds(cases, ten_each, |divide, (amount, times, roles)| {
        let before = divide(amount, &roles);
        let mut larger = roles.clone();
        for role in &mut larger {
            role.waiting *= times;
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

/// Renames the roles into the opposite order.
#[test]
fn names_do_not_matter() {
    let cases = (1_u64..500, tree());
    holds(cases, first_come, |divide, (amount, roles)| {
        let before = divide(amount, &roles);
        let mut renamed = roles.clone();
        for role in &mut renamed {
            let number = role.path.split('r').next_back().unwrap();
            let number: u8 = number.parse().unwrap();
            let parent = role.path.trim_end_matches(char::is_numeric);
            role.path = format!("{parent}{}", 9 - number);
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
fn splitting_a_role_changes_nothing() {
    let cases = (1_u64..500, level(false));
    holds(cases, equally, |divide, (amount, mut roles)| {
        for role in &mut roles {
            role.quota.limit.clear();
            role.quota.weight_milli = role.quota.weight_milli.max(2) / 2 * 2;
            role.waiting = role.waiting / 2 * 2;
            let guarantee = guarantee(role) / 2 * 2;
            role.quota.guarantee.insert(role.kind.clone(), guarantee);
        }
        let whole = parts(&divide(amount, &roles), &roles)[0];
        let mut half = roles[0].clone();
        half.quota.weight_milli /= 2;
        half.waiting /= 2;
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

/// Devices also count in their parent classes.
#[test]
fn usage_sums_over_subtree() {
    let cases = (tree(), proptest::collection::vec((0_u64..9, 0_usize..3), 7));
    /// Omits the usage of descendants.
    fn own_only(amount: u64, roles: &[Role]) -> Targets {
        let mut targets = real_targets(amount, roles);
        for role in roles {
            let path = RolePath::new(&role.path).unwrap();
            for parent in path.with_ancestors().filter(|it| *it != path.as_str()) {
                let parent = RolePath::new(parent).unwrap();
                targets.roles.entry(parent).or_default().held = charge(&role.kind, role.held);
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
            for (path, parent) in &targets.roles {
                let own = roles.iter().filter(|role| role.path == path.as_str());
                let own: u64 = own
                    .map(|role| charge(&role.kind, role.held).get(&kind))
                    .sum();
                let below = below(&targets, path.as_str(), |role| role.held.get(&kind));
                prop_assert_eq!(parent.held.get(&kind), own + below, "{} of {}", kind, path);
            }
        }
        Ok(())
    });
}
