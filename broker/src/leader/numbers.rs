//! Computes the quota figures shown for each role and resource kind: guarantee, usage, borrowed,
//! lent, target and demand. They are computed on request.

use std::collections::BTreeMap;

use mete_allocator::quota::ownership;
use mete_allocator::{Targets, View, targets};
use mete_model::quota::numbers::{Held, lent};
use mete_model::quota::{Charge, Kind};
use mete_model::{Resources, RolePath};
use mete_state::State;

/// The figures of one role for one resource kind, including its descendants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Numbers {
    /// The role's guaranteed amount plus its owned nodes.
    pub guarantee: u64,
    /// Granted.
    pub used: u64,
    /// Usage above the guarantee.
    pub borrowed: u64,
    /// Idle guarantee that siblings use.
    pub lent: u64,
    /// The usage limit; `None` = unlimited.
    pub limit: Option<u64>,
    /// The role's current entitlement.
    pub target: u64,
    /// Used, offered and wanted together.
    pub demand: u64,
    /// Wanted, and neither used nor offered. That includes what suspended runs have lent.
    pub waiting: u64,
}

/// By role and kind.
pub type ByRole = BTreeMap<RolePath, BTreeMap<Kind, Numbers>>;

/// The figures of all roles. Kinds that a role neither has nor wants are omitted.
#[must_use]
pub fn numbers(state: &State, view: &View) -> ByRole {
    numbers_by(state, &targets(view), &view.capacity())
}

/// Like [`numbers`], from targets that are already computed and the cluster's capacity.
#[must_use]
pub fn numbers_by(state: &State, targets: &Targets, capacity: &Charge) -> ByRole {
    let mut numbers = ByRole::new();
    for path in targets.roles.keys() {
        numbers.insert(path.clone(), of_role(state, targets, path));
    }
    for (run, lent) in state.all_suspended() {
        for role in state.roles_above(&run.role) {
            add_waiting(numbers.entry(role.path.clone()).or_default(), lent);
        }
    }
    for (above, siblings) in by_parent(targets) {
        let amounts = above
            .and_then(|above| targets.roles.get(&above))
            .map_or(capacity, |above| &above.target);
        lend(state, amounts, &siblings, &mut numbers);
    }
    numbers.values_mut().for_each(cover_models);
    numbers
}

/// Counts what a suspended run needs back as waiting.
pub fn add_waiting(kinds: &mut BTreeMap<Kind, Numbers>, lent: &Resources) {
    for (kind, amount) in Charge::of(lent).iter() {
        let numbers = kinds.entry(kind.clone()).or_default();
        numbers.waiting = numbers.waiting.saturating_add(amount);
    }
}

/// A role borrows no more of a model than its guarantee of the whole class leaves uncovered.
fn cover_models(kinds: &mut BTreeMap<Kind, Numbers>) {
    let guarantee: Charge = kinds
        .iter()
        .map(|(kind, it)| (kind.clone(), it.guarantee))
        .collect();
    let used: Charge = kinds
        .iter()
        .map(|(kind, it)| (kind.clone(), it.used))
        .collect();
    for (kind, numbers) in kinds {
        if let Kind::Device(model) = kind
            && let Some(class) = model
                .as_str()
                .split_once('/')
                .and_then(|it| it.0.parse().ok())
                .map(Kind::Device)
        {
            let covered = ownership::owned(&guarantee, &class, &|kind| used.get(kind));
            numbers.borrowed = numbers
                .borrowed
                .min(used.get(&class).saturating_sub(covered));
        }
    }
}

fn of_role(state: &State, targets: &Targets, path: &RolePath) -> BTreeMap<Kind, Numbers> {
    let mut kinds: BTreeMap<Kind, Numbers> = BTreeMap::new();
    let mut put = |charge: &Charge, set: fn(&mut Numbers, u64)| {
        for (kind, amount) in charge.iter() {
            set(kinds.entry(kind.clone()).or_default(), amount);
        }
    };
    if let Some(role) = targets.roles.get(path) {
        put(&role.guarantee, |numbers, amount| {
            numbers.guarantee = amount
        });
        put(&role.target, |numbers, amount| numbers.target = amount);
        put(&role.demand, |numbers, amount| numbers.demand = amount);
        let mut waiting = role.demand.clone();
        waiting.subtract(&role.held);
        put(&waiting, |numbers, amount| numbers.waiting = amount);
    }
    let used = state.used_by_role(path);
    put(&used, |numbers, amount| numbers.used = amount);
    let limits = state.role(path).map(|role| &role.quota.limit);
    for (kind, limit) in limits.into_iter().flatten() {
        kinds.entry(kind.clone()).or_default().limit = Some(*limit);
    }
    let role = targets.roles.get(path);
    for (kind, numbers) in &mut kinds {
        let owned = numbers
            .guarantee
            .saturating_add(role.map_or(0, |it| it.nodes_used.get(kind)));
        numbers.borrowed = numbers.used.saturating_sub(owned);
    }
    for (kind, amount) in role.into_iter().flat_map(|it| it.nodes.iter()) {
        let numbers = kinds.entry(kind.clone()).or_default();
        numbers.guarantee = numbers.guarantee.saturating_add(amount);
    }
    kinds
}

/// Groups roles by parent; `None` holds the top-level roles.
fn by_parent(targets: &Targets) -> BTreeMap<Option<RolePath>, Vec<RolePath>> {
    let mut by_parent: BTreeMap<Option<RolePath>, Vec<RolePath>> = BTreeMap::new();
    for path in targets.roles.keys() {
        let above = path.as_str().rsplit_once('/');
        let above = above.and_then(|(above, _)| RolePath::new(above).ok());
        by_parent.entry(above).or_default().push(path.clone());
    }
    by_parent
}

/// Fills in what each sibling has lent to the others. `amounts` is their parent's target.
fn lend(state: &State, amounts: &Charge, siblings: &[RolePath], numbers: &mut ByRole) {
    let borrowed = |path: &RolePath| {
        let kinds = numbers.get(path).into_iter().flatten();
        kinds.filter(|(_, numbers)| numbers.borrowed > 0)
    };
    let kinds = siblings.iter().flat_map(borrowed);
    let kinds: std::collections::BTreeSet<Kind> = kinds.map(|(kind, _)| kind.clone()).collect();
    for kind in kinds {
        let usage = siblings.iter().map(|path| {
            let numbers = numbers.get(path).and_then(|kinds| kinds.get(&kind));
            let numbers = numbers.copied().unwrap_or_default();
            let quota = state.role(path).map(|role| state.quota_of(role));
            Held {
                guarantee: numbers.guarantee,
                reserve: quota
                    .and_then(|quota| quota.reserve.get(&kind))
                    .copied()
                    .unwrap_or(0),
                used: numbers.used,
            }
        });
        let usage: Vec<Held> = usage.collect();
        let amount = amounts.get(&kind);
        for (path, lent) in siblings.iter().zip(lent(amount, &usage)) {
            let kinds = numbers.get_mut(path).filter(|_| lent > 0);
            if let Some(numbers) = kinds.and_then(|kinds| kinds.get_mut(&kind)) {
                numbers.lent = lent;
            }
        }
    }
}
