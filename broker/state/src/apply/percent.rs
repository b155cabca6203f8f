//! Turns percentages into amounts.
//!
//! A role's `quota` always holds absolute amounts, so the allocator and the launch checks never see
//! a percentage. Every command that changes the role tree or the cluster's capacity calls
//! [`refresh`]. Amounts are rounded down.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quantity::LARGEST;
use mete_model::quota::{HUNDRED_PERCENT, Kind, RoleQuota, RootQuota};
use mete_model::{Code, RolePath};

use super::ApplyContext;
use super::validate::Faults;
use crate::effect::Change;
use crate::rejection::Rejection;
use crate::state::State;

/// Roles by path. Ancestors sort before their descendants.
pub(super) type Tree<'a> = BTreeMap<&'a str, Cow<'a, RoleQuota>>;

pub(super) fn tree(state: &State) -> Tree<'_> {
    let roles = state
        .roles()
        .map(|role| (role.path.as_str(), Cow::Borrowed(&role.quota)));
    roles.collect()
}

/// Rewrites the amounts that no longer match their percentages.
pub(super) fn refresh(state: &mut State, ctx: &mut ApplyContext) {
    if state.roles().all(|role| role.quota.percent.is_empty()) {
        return;
    }
    let mut tree = tree(state);
    resolve(&mut tree, state, &state.meta.root);
    let stale = state.roles().filter_map(|role| {
        let quota = tree.remove(role.path.as_str())?;
        (*quota != role.quota).then(|| (role.path.clone(), quota.into_owned()))
    });
    for (path, quota) in stale.collect::<Vec<_>>() {
        if let Some(role) = state.roles.get_mut(&path) {
            (role.quota, role.revision) = (quota, ctx.revision);
        }
        ctx.changed(Change::Role(path));
    }
}

/// Computes the amount of every percentage. Returns the kinds for which it used the nodes'
/// capacity.
pub(super) fn resolve(tree: &mut Tree<'_>, state: &State, root: &RootQuota) -> BTreeSet<Kind> {
    let mut of_nodes = BTreeSet::new();
    let mut capacity = |kind: &Kind| {
        if matches!(kind, Kind::Counted(_)) {
            return root.counted.get(kind).copied().unwrap_or(0);
        }
        of_nodes.insert(kind.clone());
        state.ledger.capacity(kind).min(LARGEST)
    };
    let roles = tree.iter().filter(|(_, quota)| !quota.percent.is_empty());
    let roles = roles.map(|(path, quota)| (*path, quota.clone().into_owned()));
    for (path, mut quota) in roles.collect::<Vec<_>>() {
        let percent = &quota.percent;
        for (kind, percent) in &percent.guarantee {
            let base = guarantor(tree, path, kind).map_or_else(|| capacity(kind), |(_, it)| it);
            quota.guarantee.insert(kind.clone(), part(base, *percent));
        }
        for (kind, percent) in &percent.reserve {
            let base = quota.guarantee.get(kind).copied().unwrap_or(0);
            quota.reserve.insert(kind.clone(), part(base, *percent));
        }
        for (kind, percent) in &percent.limit {
            let limits = ancestors(tree, path).filter_map(|(_, above)| above.limit.get(kind));
            let base = limits.min().copied().unwrap_or_else(|| capacity(kind));
            quota.limit.insert(kind.clone(), part(base, *percent));
        }
        tree.insert(path, Cow::Owned(quota));
    }
    of_nodes
}

/// Refuses percentages of a resolved tree that fit no cluster, whatever its size.
pub(super) fn check(tree: &Tree<'_>, root: &RootQuota) -> Result<(), Rejection> {
    let mut faults = Faults::default();
    let mut sums: BTreeMap<(Option<&str>, &Kind), u64> = BTreeMap::new();
    for (path, quota) in tree {
        let percent = &quota.percent;
        for (kind, percent) in &percent.guarantee {
            let base = guarantor(tree, path, kind).map(|(above, _)| above);
            let sum = sums.entry((base, kind)).or_default();
            *sum = sum.saturating_add(*percent);
        }
        for kind in percent.reserve.keys() {
            if !quota.guarantee.contains_key(kind) {
                let fault = format!("reserves a percentage of {kind} but sets no guarantee of it");
                faults.add(*path, fault);
            }
        }
    }
    for ((base, kind), _) in sums.into_iter().filter(|(_, sum)| *sum > HUNDRED_PERCENT) {
        let fault = format!("its children's guarantees of {kind} add up to more than 100%");
        match base {
            Some(path) => faults.add(path, format!("{fault}; lower some")),
            None if root.overcommit => {}
            None => faults.add("root", format!("{fault}; lower some, or permit overcommit")),
        }
    }
    faults.result()
}

/// Refuses to remove a role whose guarantee is the base of a percentage, which would then apply to
/// a larger base unchecked.
pub(super) fn check_removal(state: &State, removed: &RolePath) -> Result<(), Rejection> {
    let tree = tree(state);
    for (path, quota) in &tree {
        let mut bases = quota
            .percent
            .guarantee
            .keys()
            .filter_map(|kind| guarantor(&tree, path, kind));
        if bases.any(|(base, _)| base == removed.as_str()) {
            let detail = format!(
                "role '{path}' is guaranteed a percentage of '{removed}'; change that first, or plan \
                 the removal"
            );
            return Err(Rejection::new(Code::InUse, detail));
        }
    }
    Ok(())
}

/// The nearest ancestor that sets a guarantee of the kind, and its amount.
fn guarantor<'a>(tree: &'a Tree<'_>, path: &'a str, kind: &Kind) -> Option<(&'a str, u64)> {
    ancestors(tree, path).find_map(|(above, quota)| Some((above, *quota.guarantee.get(kind)?)))
}

/// The existing ancestors of a role, nearest first.
fn ancestors<'a>(
    tree: &'a Tree<'_>,
    path: &'a str,
) -> impl Iterator<Item = (&'a str, &'a RoleQuota)> {
    path.rmatch_indices('/').filter_map(move |(end, _)| {
        let above = path.get(..end)?;
        Some((above, &**tree.get(above)?))
    })
}

fn part(base: u64, percent: u64) -> u64 {
    let product = u128::from(base).saturating_mul(u128::from(percent));
    let part = product.checked_div(u128::from(HUNDRED_PERCENT));
    part.and_then(|part| u64::try_from(part).ok())
        .unwrap_or(base)
}
