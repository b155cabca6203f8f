//! The view's role tree: every role that is configured, holds resources or has claims, and all its
//! ancestors.

use mete_model::quota::{Amounts as Set, Kind, RoleQuota};
use mete_model::{ClassPath, RolePath, Span};

use super::kinds::{Amounts, Sums};
use super::store::View;
use crate::share::Weight;

#[derive(Clone, Debug, Default)]
pub(crate) struct RoleEntry {
    pub(crate) weight: Weight,
    /// What it is promised, where anything is.
    pub(crate) promise: Option<Box<Promise>>,
    /// The number of the role above it.
    pub(crate) above: Option<usize>,
    /// Roles directly below it.
    pub(crate) below: usize,
    /// It was put, and not removed since.
    is_put: bool,
    /// What its own frameworks hold, to add to and to take from.
    sums: Sums,
    /// The same as amounts.
    pub(crate) held: Amounts,
    /// Queues in it.
    pub(crate) queues: usize,
}

/// What a role is promised, with kinds as numbers. A kind that is absent is unset.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Promise {
    pub(crate) guarantee: Vec<(usize, u64)>,
    pub(crate) reserve: Vec<(usize, u64)>,
    pub(crate) limit: Vec<(usize, u64)>,
    pub(crate) tier: i32,
    /// Time within which lent guarantee is back.
    pub(crate) grace: Span,
}

impl RoleEntry {
    pub(super) fn sums(&self) -> &Sums {
        &self.sums
    }

    /// The limit that is set for the role; the largest number if there is none.
    pub(crate) fn limit(&self, kind: usize) -> u64 {
        let limits = self.promise.iter().flat_map(|promise| &promise.limit);
        let mut limits = limits.filter(|(limited, _)| *limited == kind);
        limits.next().map_or(u64::MAX, |(_, limit)| *limit)
    }

    /// Whether anything is held or wanted in the role itself.
    pub(crate) fn has_work(&self) -> bool {
        self.queues > 0 || !self.sums.is_zero()
    }

    fn is_idle(&self) -> bool {
        !self.is_put && self.below == 0 && !self.has_work()
    }
}

impl View {
    /// Puts what is set for a role, or takes it back.
    pub(super) fn settle_role(&mut self, path: &RolePath, quota: Option<&RoleQuota>) {
        let promise = quota.and_then(|quota| self.promise(quota)).map(Box::new);
        let number = self.role_number(path);
        let weight = Weight::new(self.weight_milli(path));
        if let Some(entry) = self.role_entries.at_mut(number) {
            let count = |promise: &Option<Box<Promise>>| usize::from(promise.is_some());
            self.promises = self.promises.saturating_sub(count(&entry.promise));
            self.promises = self.promises.saturating_add(count(&promise));
            entry.is_put = quota.is_some();
            entry.weight = weight;
            entry.promise = promise;
        }
        self.forget_idle_role(path);
    }

    /// `None` when nothing is set but a weight.
    fn promise(&mut self, quota: &RoleQuota) -> Option<Promise> {
        let promise = Promise {
            guarantee: self.set(&quota.guarantee),
            reserve: self.set(&quota.reserve),
            limit: self.set(&quota.limit),
            tier: quota.tier,
            grace: quota.grace,
        };
        let amounts = [&promise.guarantee, &promise.reserve, &promise.limit];
        let is_set = promise.tier != 0 || amounts.iter().any(|amounts| !amounts.is_empty());
        is_set.then_some(promise)
    }

    fn set(&mut self, amounts: &Set) -> Vec<(usize, u64)> {
        let mut pairs = Vec::with_capacity(amounts.len());
        for (kind, amount) in amounts {
            // Classes above must have numbers too: what is owned of one counts in all of them.
            if let Kind::Device(class) = kind {
                for (end, _) in class.as_str().match_indices('/') {
                    let above = class.as_str().get(..end).unwrap_or_default();
                    if let Ok(above) = ClassPath::new(above) {
                        self.kinds.number(&Kind::Device(above));
                    }
                }
            }
            pairs.push((self.kinds.number(kind), *amount));
        }
        pairs
    }

    /// The number of a role, a new one if it has none; those above it get theirs too.
    pub(super) fn role_number(&mut self, path: &RolePath) -> usize {
        if let Some((_, number)) = self.role_entries.find(path) {
            return number;
        }
        let above = above(path).map(|above| self.role_number(&above));
        if let Some(above) = above.and_then(|above| self.role_entries.at_mut(above)) {
            above.below = above.below.saturating_add(1);
        }
        let weight = Weight::new(self.weight_milli(path));
        self.role_entries.number(path, || RoleEntry {
            weight,
            above,
            ..RoleEntry::default()
        })
    }

    /// Adds to what a role holds, or takes from it.
    pub(super) fn count_held(&mut self, path: &RolePath, pairs: &[(usize, u64)], more: bool) {
        let number = self.role_number(path);
        if let Some(entry) = self.role_entries.at_mut(number) {
            if more {
                entry.sums.add(pairs);
            } else {
                entry.sums.subtract(pairs);
            }
            for (kind, _) in pairs {
                let sum = entry.sums.get(*kind);
                super::kinds::set(&mut entry.held, *kind, sum);
            }
        }
        self.forget_idle_role(path);
    }

    /// Removes a role that was not put, in which nothing is held or wanted and below which there is
    /// none; then, if that was the last reason for it, the one above.
    pub(super) fn forget_idle_role(&mut self, path: &RolePath) {
        let mut next = Some(path.clone());
        while let Some(path) = next {
            let entry = self.role_entries.get(&path);
            if !entry.is_some_and(RoleEntry::is_idle) {
                return;
            }
            self.role_entries.remove(&path);
            next = above(&path);
            let above = next
                .as_ref()
                .and_then(|above| self.role_entries.find(above));
            let number = above.map(|(_, number)| number);
            if let Some(entry) = number.and_then(|number| self.role_entries.at_mut(number)) {
                entry.below = entry.below.saturating_sub(1);
            }
        }
    }
}

fn above(path: &RolePath) -> Option<RolePath> {
    let text = path.as_str();
    RolePath::new(text.get(..text.rfind('/')?)?).ok()
}
