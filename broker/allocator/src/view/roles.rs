//! The view's role tree: every role that is configured, holds resources or has claims, and all its
//! ancestors.

use mete_model::quota::{Amounts as Set, Kind, RoleQuota};
use mete_model::{ClassPath, RolePath};

use super::indexes::{QuotaSettings, RoleEntry};
use super::store::View;
use crate::share::Weight;

/// A role's precedence for idle capacity among its siblings. Weight zero is below every tier.
pub(crate) fn tier(entry: Option<&RoleEntry>) -> Option<i32> {
    let settings = entry.and_then(|it| it.settings.as_deref());
    entry
        .is_none_or(|it| it.weight.milli > 0)
        .then(|| settings.map_or(0, |it| it.tier))
}

impl View {
    /// Compares the tiers of two roles where their paths part.
    pub(crate) fn compare_tiers(&self, one: &RolePath, other: &RolePath) -> std::cmp::Ordering {
        let branch = |role: &RolePath, other: &RolePath| {
            let first = self.role_entries.find(role).map(|(_, number)| number);
            let path = std::iter::successors(first, |it| self.role_entries.at(*it)?.parent);
            let apart = path.take_while(|it| {
                self.role_entries
                    .key(*it)
                    .is_some_and(|path| !other.is_within(path))
            });
            tier(apart.last().and_then(|it| self.role_entries.at(it)))
        };
        branch(one, other).cmp(&branch(other, one))
    }

    /// Sets or clears a role's quota.
    pub(super) fn set_role_quota(&mut self, path: &RolePath, quota: Option<&RoleQuota>) {
        let settings = quota.and_then(|quota| self.settings(quota)).map(Box::new);
        let number = self.role_number(path);
        let weight = Weight::new(self.weight_milli(path));
        if let Some(entry) = self.role_entries.at_mut(number) {
            let count = |settings: &Option<Box<QuotaSettings>>| usize::from(settings.is_some());
            self.roles_with_quota = self.roles_with_quota.saturating_sub(count(&entry.settings));
            self.roles_with_quota = self.roles_with_quota.saturating_add(count(&settings));
            entry.is_configured = quota.is_some();
            entry.weight = weight;
            entry.settings = settings;
        }
        self.forget_idle_role(path);
    }

    /// `None` when nothing is set but a weight.
    fn settings(&mut self, quota: &RoleQuota) -> Option<QuotaSettings> {
        let settings = QuotaSettings {
            guarantee: self.set(&quota.guarantee),
            reserve: self.set(&quota.reserve),
            limit: self.set(&quota.limit),
            tier: quota.tier,
            grace: quota.grace,
        };
        let amounts = [&settings.guarantee, &settings.reserve, &settings.limit];
        let is_set = settings.tier != 0 || amounts.iter().any(|amounts| !amounts.is_empty());
        is_set.then_some(settings)
    }

    fn set(&mut self, amounts: &Set) -> Vec<(usize, u64)> {
        let mut pairs = Vec::with_capacity(amounts.len());
        for (kind, amount) in amounts {
            // Parent classes need indexes too, since a guarantee counts in all of them.
            if let Kind::Device(class) = kind {
                for (end, _) in class.as_str().match_indices('/') {
                    let parent = class.as_str().get(..end).unwrap_or_default();
                    if let Ok(parent) = ClassPath::new(parent) {
                        self.kinds.number(&Kind::Device(parent));
                    }
                }
            }
            pairs.push((self.kinds.number(kind), *amount));
        }
        pairs
    }

    /// The index of a role. It and its ancestors are added on first use.
    pub(super) fn role_number(&mut self, path: &RolePath) -> usize {
        if let Some((_, number)) = self.role_entries.find(path) {
            return number;
        }
        let parent = parent(path).map(|parent| self.role_number(&parent));
        if let Some(parent) = parent.and_then(|parent| self.role_entries.at_mut(parent)) {
            parent.children = parent.children.saturating_add(1);
        }
        let weight = Weight::new(self.weight_milli(path));
        self.role_entries.number(path, || RoleEntry {
            weight,
            priority: self.priorities.get(path).copied().unwrap_or_default(),
            parent,
            ..RoleEntry::default()
        })
    }

    /// Adds to a role's usage, or subtracts from it.
    pub(super) fn count_held(&mut self, path: &RolePath, pairs: &[(usize, u64)], is_added: bool) {
        let number = self.role_number(path);
        if let Some(entry) = self.role_entries.at_mut(number) {
            if is_added {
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

    /// Removes a role that has no configuration, usage, claims or children, and then any ancestors
    /// that become so.
    pub(super) fn forget_idle_role(&mut self, path: &RolePath) {
        let mut next = Some(path.clone());
        while let Some(path) = next {
            let entry = self.role_entries.get(&path);
            if !entry.is_some_and(RoleEntry::is_idle) {
                return;
            }
            self.role_entries.remove(&path);
            next = parent(&path);
            let parent_entry = next
                .as_ref()
                .and_then(|parent_entry| self.role_entries.find(parent_entry));
            let number = parent_entry.map(|(_, number)| number);
            if let Some(entry) = number.and_then(|number| self.role_entries.at_mut(number)) {
                entry.children = entry.children.saturating_sub(1);
            }
        }
    }
}

fn parent(path: &RolePath) -> Option<RolePath> {
    let text = path.as_str();
    RolePath::new(text.get(..text.rfind('/')?)?).ok()
}
