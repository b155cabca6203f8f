//! Converts the role tree to the planner's indexed list. A parent role's own work becomes an extra
//! leaf, after all real roles.

use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_allocator::reclaim::{Cluster, Role};
use mete_model::RolePath;
use mete_model::quota::Charge;
use mete_state::State;

use crate::leader::offers::Offers;

/// The indexes of roles in the planner's list.
#[derive(Debug)]
pub(super) struct Roles<'a> {
    paths: Vec<&'a RolePath>,
    /// Maps a parent role's index to the leaf for its own work.
    own_work: BTreeMap<usize, usize>,
}

impl<'a> Roles<'a> {
    /// Lists the roles and adds them to `cluster`.
    pub(super) fn of(state: &State, offers: &'a Offers, cluster: &mut Cluster<'a>) -> Self {
        let targets = &offers.published().targets;
        let mut roles = Self {
            paths: targets.roles.keys().collect(),
            own_work: BTreeMap::new(),
        };

        for (path, numbers) in &targets.roles {
            let quota = state.role(path).map(|role| &role.quota);
            let above = path.as_str().rsplit_once('/');
            cluster.roles.push(Role {
                parent: above.and_then(|(above, _)| roles.index(above)),
                used: state.used_by_role(path),
                guarantee: numbers.effective_guarantee(),
                reserve: numbers.reserve.clone(),
                target: numbers.target.clone(),
                limit: quota.map(|quota| quota.limit.clone()).unwrap_or_default(),
                strict_owner: quota.is_some_and(|quota| quota.strict_owner),
                ..Role::default()
            });
        }

        for (path, numbers) in &targets.own_work {
            let Some(index) = roles.index(path.as_str()) else {
                continue;
            };
            let mut used = state.used_by_role(path);
            let children = cluster.roles.iter().filter(|it| it.parent == Some(index));
            children.for_each(|child| used.subtract(&child.used));
            roles.own_work.insert(index, cluster.roles.len());
            cluster.roles.push(Role {
                parent: Some(index),
                used,
                target: numbers.target.clone(),
                ..Role::default()
            });
        }
        roles.add_offered(state, offers, cluster);
        roles
    }

    pub(super) fn is_own_work(&self, index: usize) -> bool {
        index >= self.paths.len()
    }

    /// The index of a role, descendants included.
    pub(super) fn index(&self, path: &str) -> Option<usize> {
        self.paths
            .binary_search_by(|role| role.as_str().cmp(path))
            .ok()
    }

    /// The index that this role's own work is charged to.
    pub(super) fn leaf_of(&self, index: usize) -> usize {
        self.own_work.get(&index).copied().unwrap_or(index)
    }

    /// Like [`Self::leaf_of`], by path.
    pub(super) fn leaf(&self, path: &RolePath) -> Option<usize> {
        Some(self.leaf_of(self.index(path.as_str())?))
    }

    /// Adds outstanding offers to each role and its ancestors. An offered earmark counts with its ticket.
    fn add_offered(&self, state: &State, offers: &Offers, cluster: &mut Cluster<'_>) {
        let mut on_path = |path: &RolePath, change: &dyn Fn(&mut Role)| {
            let mut next = self.leaf(path);
            while let Some(role) = next.and_then(|index| cluster.roles.get_mut(index)) {
                change(role);
                next = role.parent;
            }
        };
        for (path, charge) in offers.book().offered_by_role() {
            on_path(path, &|role| role.offered.add(charge));
        }
        for ticket in state.open_tickets().filter(|it| it.claimant.is_some()) {
            let Some(path) = &ticket.role else { continue };
            for placement in &ticket.places {
                if let Some(offered) = offers.earmarks().offered(ticket.id, placement.agent) {
                    let offered = Charge::of(offered);
                    on_path(path, &|role| role.offered.subtract(&offered));
                }
            }
        }
    }

    /// Lets a role's own `no_reclaim` work own the part of the role's guarantee that it started on.
    pub(super) fn protect_own_work(&self, targets: &Targets, cluster: &mut Cluster<'_>) {
        let mut marked: BTreeMap<usize, Charge> = BTreeMap::new();
        for unit in cluster
            .units
            .iter()
            .filter(|it| it.no_reclaim && it.role >= self.paths.len())
        {
            marked
                .entry(unit.role)
                .or_default()
                .add(&Charge::of(&unit.resources));
        }
        for (path, numbers) in &targets.own_work {
            let Some(leaf) = self.leaf(path) else {
                continue;
            };
            if let Some((marked, role)) = marked.get(&leaf).zip(cluster.roles.get_mut(leaf)) {
                let owned = numbers.guarantee.iter();
                let owned = owned.map(|(kind, max)| (kind.clone(), max.min(marked.get(kind))));
                role.guarantee = owned.collect();
            }
        }
    }
}
