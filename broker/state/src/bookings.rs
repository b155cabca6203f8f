//! Computes the roles' quotas under a set of bookings.

use std::collections::BTreeMap;

use mete_model::RolePath;
use mete_model::calendar::Entry;
use mete_model::quota::{Amounts, Charge, Kind, RoleQuota};

use crate::state::State;

/// The roles whose quota the bookings change.
pub(crate) struct Booked<'a> {
    state: &'a State,
    pub(crate) quotas: BTreeMap<RolePath, RoleQuota>,
    /// Set if a role gives up more than it has.
    pub(crate) shortage: Option<String>,
}

fn is_subclass(kind: &Kind, of: &Kind) -> bool {
    matches!((kind, of), (Kind::Device(kind), Kind::Device(of)) if kind != of && kind.is_within(of))
}

/// A role and its ancestors, without those that it shares with `other`.
fn branch(role: &RolePath, other: Option<&RolePath>) -> Vec<RolePath> {
    let paths = role
        .with_ancestors()
        .filter_map(|it| RolePath::new(it).ok());
    paths
        .filter(|it| other.is_none_or(|other| !other.is_within(it)))
        .collect()
}

impl<'a> Booked<'a> {
    pub(crate) fn of(state: &'a State, entries: &[&Entry]) -> Self {
        let mut booked = Self {
            state,
            quotas: BTreeMap::new(),
            shortage: None,
        };
        // A role cannot pass on what it has booked, so the end of a booking never causes a shortage.
        entries.iter().for_each(|it| booked.take_from_donor(it));
        entries.iter().for_each(|it| booked.give_to_holder(it));
        booked
    }

    fn quota(&self, path: &RolePath) -> Option<&RoleQuota> {
        self.quotas
            .get(path)
            .or_else(|| Some(&self.state.role(path)?.quota))
    }

    /// A role's guarantee of a kind: its own, or else the sum of its subclasses and descendants.
    fn guarantee(&self, path: &RolePath, kind: &Kind) -> u64 {
        let mut counted: Vec<(&RolePath, &Kind)> = Vec::new();
        let mut sum: u64 = 0;
        for role in self.state.roles.keys().filter(|it| it.is_within(path)) {
            for (own, amount) in self.quota(role).into_iter().flat_map(|it| &it.guarantee) {
                let is_part = |of: &Kind| own == of || is_subclass(own, of);
                if is_part(kind)
                    && !counted
                        .iter()
                        .any(|it| role.is_within(it.0) && is_part(it.1))
                {
                    counted.push((role, own));
                    sum = sum.saturating_add(*amount);
                }
            }
        }
        sum
    }

    /// Changes a role's guarantee, and each stated amount that contains it.
    fn adjust(
        &mut self,
        (role, other): (&RolePath, Option<&RolePath>),
        kind: &Kind,
        change: impl Fn(u64) -> u64,
    ) {
        for path in branch(role, other) {
            let Some(mut quota) = self.quota(&path).cloned() else {
                continue;
            };
            if path == *role {
                quota
                    .guarantee
                    .insert(kind.clone(), self.guarantee(role, kind));
            }
            for (own, amount) in &mut quota.guarantee {
                if own == kind || is_subclass(kind, own) {
                    *amount = change(*amount);
                }
            }
            self.quotas.insert(path, quota);
        }
    }

    fn take_from_donor(&mut self, entry: &Entry) {
        let Some(donor) = entry.from.as_ref().and_then(|it| self.state.role(it)) else {
            return;
        };
        let roles = (&donor.path, entry.role.as_ref());
        for (kind, amount) in &entry.guarantee {
            let stated = donor
                .quota
                .guarantee
                .keys()
                .rfind(|it| *it == kind || is_subclass(kind, it));
            let kind = stated.unwrap_or(kind);
            let has = self.guarantee(&donor.path, kind);
            if has < *amount {
                self.shortage = Some(format!(
                    "role '{}' has only {} to give",
                    donor.path,
                    kind.amount(has)
                ));
            }
            self.adjust(roles, kind, |it| it.saturating_sub(*amount));
        }
        // For nodes that are not its own, it gives up as much of its guarantee as they hold.
        let nodes = self
            .state
            .capacity_of_nodes(entry.nodes.difference(&donor.quota.sharing.nodes));
        let stated = &donor.quota.guarantee;
        for kind in stated
            .keys()
            .filter(|kind| !stated.keys().any(|it| is_subclass(it, kind)))
        {
            let amount = nodes.get(kind).min(self.guarantee(&donor.path, kind));
            self.adjust(roles, kind, |it| it.saturating_sub(amount));
        }
    }

    fn give_to_holder(&mut self, entry: &Entry) {
        let Some(holder) = &entry.role else { return };
        for (kind, amount) in &entry.guarantee {
            self.adjust((holder, entry.from.as_ref()), kind, |it| {
                it.saturating_add(*amount)
            });
        }
        if let Some(quota) = self.quotas.get_mut(holder).filter(|_| entry.exclusive) {
            add(&mut quota.reserve, &entry.guarantee);
        }
    }
}

fn add(sums: &mut Amounts, more: &Amounts) {
    for (kind, amount) in more {
        let sum = sums.entry(kind.clone()).or_default();
        *sum = sum.saturating_add(*amount);
    }
}

impl State {
    pub(crate) fn capacity_of_nodes<'a>(
        &self,
        names: impl IntoIterator<Item = &'a String>,
    ) -> Charge {
        let mut sum = Charge::default();
        for agent in names.into_iter().filter_map(|it| self.agent_of_node(it)) {
            sum.add(&Charge::of(&agent.inventory.total));
        }
        sum
    }
}
