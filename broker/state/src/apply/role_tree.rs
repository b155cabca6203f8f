//! Validates the role tree, and checks launches against role limits.
//!
//! Children's guarantees must fit their parent's, and top-level guarantees the cluster. A device
//! counts in its class and all ancestor classes, so a guarantee of `gpu/a100` also needs room in
//! `gpu`. Within one role, a class's guarantee covers its subclasses; across roles, they add up.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Amounts, Charge, CountedName, Kind, RoleQuota, RootQuota};
use mete_model::{ClassPath, Code, RolePath};

use super::percent::{self, Tree};
use super::validate::Faults;
use crate::command::AgentCondition;
use crate::rejection::Rejection;
use crate::state::State;

/// Checks the tree as it would be after a change of the roles in `changed`. `of_nodes` has the
/// kinds with a percentage of the nodes' capacity, and `owned` the capacity of the owned nodes.
///
/// # Errors `INVALID` with the role, the kind and both numbers.
pub(super) fn check<'a>(
    state: &State,
    (mut tree, of_nodes): (Tree<'_>, BTreeSet<Kind>),
    changed: impl Iterator<Item = (&'a RolePath, &'a RoleQuota)>,
    root: &RootQuota,
    owned: &Charge,
) -> Result<(), Rejection> {
    percent::check(&tree, root)?;
    // Without nodes, a percentage of their capacity has no amount to compare yet.
    if !of_nodes.is_empty() && !has_nodes(state) {
        for quota in tree.values_mut() {
            let quota = quota.to_mut();
            for amounts in [&mut quota.guarantee, &mut quota.reserve, &mut quota.limit] {
                amounts.retain(|kind, _| !of_nodes.contains(kind));
            }
        }
    }
    let quotas = tree.iter().map(|(path, quota)| (*path, &**quota));
    let mut faults = Faults::default();
    let top = guaranteed(&quotas.collect(), &mut faults);
    if !root.overcommit && !top.is_empty() {
        fits(state, root, &top, owned, &mut faults);
    }
    for role in changed {
        misnamed(state, root, role, &mut faults);
    }
    faults.result()
}

/// Why the quotas under some bookings do not fit beside the nodes in `apart`. A booking is a promise,
/// so overcommit does not apply.
pub(super) fn shortage(
    state: &State,
    quotas: &BTreeMap<&str, &RoleQuota>,
    apart: &Charge,
) -> Option<String> {
    let mut faults = Faults::default();
    let top = guaranteed(quotas, &mut faults);
    if let Err(rejection) = faults.result() {
        return Some(rejection.detail);
    }
    let usual = guaranteed(
        &state
            .roles()
            .map(|it| (it.path.as_str(), &it.quota))
            .collect(),
        &mut Faults::default(),
    );
    top.iter().find_map(|(kind, sum)| {
        let has = state.capacity_of(kind).saturating_sub(apart.get(kind));
        // An overcommitted cluster may still move guarantees between roles.
        let is_no_worse = usual
            .get(kind)
            .is_some_and(|it| it >= sum && *it > state.capacity_of(kind));
        (*sum > has && !is_no_worse).then(|| {
            format!(
                "guarantees and bookings would need {}, and {} are available",
                kind.amount(*sum),
                kind.amount(has)
            )
        })
    })
}

fn has_nodes(state: &State) -> bool {
    let mut agents = state.agents.values();
    agents.any(|agent| agent.condition != AgentCondition::Gone)
}

/// Reports a device class that no agent has but that matches a counted resource's name. A limit on
/// it would have no effect.
fn misnamed(
    state: &State,
    root: &RootQuota,
    (path, quota): (&RolePath, &RoleQuota),
    faults: &mut Faults,
) {
    let named = [&quota.guarantee, &quota.reserve, &quota.limit];
    let kinds: BTreeSet<&Kind> = named.into_iter().flat_map(BTreeMap::keys).collect();
    for kind in kinds {
        let Kind::Device(class) = kind else { continue };
        let is_called =
            |other: &&Kind| matches!(other, Kind::Counted(name) if name.as_str() == class.as_str());
        let Some(other) = root.counted.keys().find(is_called) else {
            continue;
        };
        let mut agents = state.agents.values();
        if agents.all(|agent| Charge::of(&agent.inventory.total).get(kind) == 0) {
            let fault = format!("no node has devices of the class {class}; did you mean {other}?");
            faults.add(path.as_str(), fault);
        }
    }
}

/// The total guarantee of the top-level roles. Reports children that exceed their parent.
fn guaranteed(quotas: &BTreeMap<&str, &RoleQuota>, faults: &mut Faults) -> Amounts {
    let mut of_children: BTreeMap<&str, Amounts> = BTreeMap::new();
    // Parents sort before their children, so reverse order visits the children first.
    let mut roles: BTreeMap<&str, Option<&RoleQuota>> = BTreeMap::new();
    for (path, quota) in quotas {
        for (at, _) in path.match_indices('/') {
            roles.entry(path.get(..at).unwrap_or(path)).or_insert(None);
        }
        roles.insert(path, Some(quota));
    }
    for (path, quota) in roles.into_iter().rev() {
        let below = of_children.remove(path).unwrap_or_default();
        let own = quota.map(|quota| &quota.guarantee);
        if let Some(own) = own {
            for (kind, amount) in &below {
                if let Some(own) = own.get(kind).filter(|own| *own < amount) {
                    let fault = format!(
                        "guarantees {}, but its children guarantee {}; raise it, or lower theirs",
                        kind.amount(*own),
                        kind.amount(*amount)
                    );
                    faults.add(path, fault);
                }
            }
        }
        let mut needs = below;
        needs.extend(
            own.into_iter()
                .flatten()
                .map(|(kind, own)| (kind.clone(), *own)),
        );
        let needs = with_classes(&needs);
        if let Some(quota) = quota {
            bounds(path, quota, &needs, faults);
        }
        let parent = path.rfind('/').and_then(|at| path.get(..at)).unwrap_or("");
        let sums = of_children.entry(parent).or_default();
        for (kind, amount) in needs {
            let sum = sums.entry(kind).or_default();
            *sum = sum.saturating_add(amount);
        }
    }
    of_children.remove("").unwrap_or_default()
}

/// Checks that reserve ≤ guarantee ≤ limit.
fn bounds(path: &str, quota: &RoleQuota, guarantee: &Amounts, faults: &mut Faults) {
    for (kind, reserve) in &quota.reserve {
        let has = guarantee.get(kind).copied().unwrap_or(0);
        if *reserve > has {
            let (reserve, has) = (kind.amount(*reserve), kind.amount(has));
            let fault = format!("reserves {reserve}, more than its guarantee of {has}");
            faults.add(path, fault);
        }
    }
    for (kind, limit) in &quota.limit {
        let has = guarantee.get(kind).copied().unwrap_or(0);
        if has > *limit {
            let (has, limit) = (kind.amount(has), kind.amount(*limit));
            let fault = format!("has a guarantee of {has}, above its limit of {limit}");
            faults.add(path, fault);
        }
    }
}

/// Adds every ancestor device class, with at least the sum of its subclasses.
fn with_classes(amounts: &Amounts) -> Amounts {
    let mut classes: BTreeMap<&str, u64> = BTreeMap::new();
    let mut all: Amounts = amounts.clone();
    for (kind, amount) in amounts {
        if let Kind::Device(class) = kind {
            classes.insert(class.as_str(), *amount);
            for (at, _) in class.as_str().match_indices('/') {
                let above = class.as_str().get(..at).unwrap_or_default();
                classes.entry(above).or_insert(0);
            }
        }
    }
    let mut below: BTreeMap<&str, u64> = BTreeMap::new();
    for (class, own) in classes.into_iter().rev() {
        let need = own.max(below.remove(class).unwrap_or(0));
        if let Some(above) = class.rfind('/').and_then(|at| class.get(..at)) {
            let sum = below.entry(above).or_default();
            *sum = sum.saturating_add(need);
        }
        if let Ok(class) = ClassPath::new(class) {
            all.insert(Kind::Device(class), need);
        }
    }
    all
}

/// Checks that the guarantees fit the cluster. Node resources are skipped while it has no agents.
fn fits(state: &State, root: &RootQuota, top: &Amounts, owned: &Charge, faults: &mut Faults) {
    let sized = has_nodes(state);
    for (kind, guaranteed) in top {
        let has = if matches!(kind, Kind::Counted(_)) {
            root.counted.get(kind).copied().unwrap_or(0)
        } else if sized {
            state.ledger.capacity(kind).saturating_sub(owned.get(kind))
        } else {
            continue;
        };
        if *guaranteed > has {
            let scope = if owned.get(kind) > 0 {
                " outside owned nodes"
            } else {
                ""
            };
            let fault = format!(
                "the guarantees add up to {}, but the cluster has {}{scope}; lower some, or permit \
                 overcommit at the root",
                kind.amount(*guaranteed),
                kind.amount(has)
            );
            faults.add("guarantee", fault);
        }
    }
}

/// The limit of a role or one of its ancestors.
#[derive(Debug)]
pub(crate) struct Limit<'a> {
    /// The role that has it.
    pub(crate) role: &'a str,
    amounts: &'a Amounts,
    used: Charge,
}

/// The limits of `role` and its ancestors, with the usage under each.
pub(crate) fn limits_of<'a>(state: &'a State, role: &'a RolePath) -> Vec<Limit<'a>> {
    role.with_ancestors()
        .filter_map(|path| {
            let found = RolePath::new(path).ok()?;
            let amounts = &state.roles.get(&found)?.quota.limit;
            (!amounts.is_empty()).then(|| Limit {
                role: path,
                amounts,
                used: state.ledger.role(path).cloned().unwrap_or_default(),
            })
        })
        .collect()
}

impl Limit<'_> {
    /// The first kind that `more` would take over the limit: kind, used, wanted and limit.
    pub(crate) fn exceeded_by(&self, more: &Charge) -> Option<(Kind, u64, u64, u64)> {
        more.iter().find_map(|(kind, want)| {
            let limit = *self.amounts.get(kind)?;
            let used = self.used.get(kind);
            (used.saturating_add(want) > limit).then(|| (kind.clone(), used, want, limit))
        })
    }

    pub(crate) fn take(&mut self, more: &Charge) {
        self.used.add(more);
    }
}

/// The verdict text for a launch that needs more of a counted resource than is free.
pub(crate) fn counted_shortage(
    state: &State,
    (name, want, free): (&CountedName, u64, u64),
) -> String {
    let kind = Kind::Counted(name.clone());
    let total = state.meta.root.counted.get(&kind).copied().unwrap_or(0);
    format!(
        "wants {}, {free} of {total} in the cluster are free; {}",
        kind.amount(want),
        crate::AWAIT_OFFER
    )
}

/// The refusal of a launch that would exceed a limit.
pub(crate) fn limit_refusal(
    limit: &Limit<'_>,
    (kind, used, want, max): (Kind, u64, u64, u64),
) -> (Code, String) {
    let detail = format!(
        "role '{}' uses {}, {} more would pass its limit of {}; wait for an end, or ask for a \
         higher limit",
        limit.role,
        kind.amount(used),
        kind.amount(want),
        kind.amount(max)
    );
    (Code::QuotaLimit, detail)
}
