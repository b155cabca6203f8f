//! Converts the role tree to the planner's indexed list. A parent role's own work becomes an extra
//! leaf, after all real roles.

use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_allocator::reclaim::{Cluster, Role};
use mete_model::RolePath;
use mete_model::quota::Charge;

use super::planning::Sources;

/// The indexes of roles in the planner's list.
#[derive(Debug)]
pub(super) struct Roles<'a> {
    paths: Vec<&'a RolePath>,
    /// Maps a parent role's index to the leaf for its own work.
    own_work: BTreeMap<usize, usize>,
}

impl<'a> Roles<'a> {
    /// Lists the roles and adds them to `cluster`.
    pub(super) fn of(sources: Sources<'a>, cluster: &mut Cluster<'a>) -> Self {
        let Sources { state, targets, .. } = sources;
        let mut roles = Self {
            paths: targets.roles.keys().collect(),
            own_work: BTreeMap::new(),
        };
        cluster.managed.extend(targets.guaranteed.iter().cloned());
        for (path, numbers) in &targets.roles {
            let quota = state.role(path).map(|role| &role.quota);
            let above = path.as_str().rsplit_once('/');
            cluster.roles.push(Role {
                parent: above.and_then(|(above, _)| roles.place(above)),
                used: state.used_by_role(path),
                guarantee: numbers.owned.clone(),
                reserve: numbers.reserve.clone(),
                target: numbers.target.clone(),
                limit: quota.map(|quota| quota.limit.clone()).unwrap_or_default(),
                strict_owner: quota.is_some_and(|quota| quota.strict_owner),
                ..Role::default()
            });
        }
        manage_limited_classes(targets, cluster);
        for (path, numbers) in &targets.own_work {
            let Some(place) = roles.place(path.as_str()) else {
                continue;
            };
            let mut used = state.used_by_role(path);
            let children = cluster.roles.iter().filter(|it| it.parent == Some(place));
            children.for_each(|child| used.subtract(&child.used));
            roles.own_work.insert(place, cluster.roles.len());
            cluster.roles.push(Role {
                parent: Some(place),
                used,
                target: numbers.target.clone(),
                ..Role::default()
            });
        }
        roles.add_promised(sources, cluster);
        roles
    }

    pub(super) fn paths(&self) -> &[&'a RolePath] {
        &self.paths
    }

    /// The index of a role, descendants included.
    pub(super) fn place(&self, path: &str) -> Option<usize> {
        self.paths
            .binary_search_by(|role| role.as_str().cmp(path))
            .ok()
    }

    /// The index that this role's own work is charged to.
    pub(super) fn leaf_of(&self, place: usize) -> usize {
        self.own_work.get(&place).copied().unwrap_or(place)
    }

    /// Like [`Self::leaf_of`], by path.
    pub(super) fn leaf(&self, path: &RolePath) -> Option<usize> {
        Some(self.leaf_of(self.place(path.as_str())?))
    }

    /// Adds outstanding offers and open tickets to each role and its ancestors. An offered earmark
    /// counts once.
    fn add_promised(&self, sources: Sources<'_>, cluster: &mut Cluster<'_>) {
        let mut on_path = |path: &RolePath, change: &dyn Fn(&mut Role)| {
            let mut next = self.leaf(path);
            while let Some(role) = next.and_then(|place| cluster.roles.get_mut(place)) {
                change(role);
                next = role.parent;
            }
        };
        for (path, charge) in sources.book.offered_by_role() {
            on_path(path, &|role| role.offered.add(charge));
        }
        for ticket in sources
            .state
            .open_tickets()
            .filter(|it| it.claimant.is_some())
        {
            let Some(path) = &ticket.role else { continue };
            for place in &ticket.places {
                let need = Charge::of(&place.need());
                on_path(path, &|role| role.promised.add(&need));
                if let Some(offered) = sources.earmarks.offered(ticket.id, place.agent) {
                    let offered = Charge::of(offered);
                    on_path(path, &|role| role.promised.subtract(&offered));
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

/// A guarantee for `gpu/a100` also counts as one for `gpu` where some role has a limit on `gpu`.
fn manage_limited_classes(targets: &Targets, cluster: &mut Cluster<'_>) {
    let limited = cluster.roles.iter().flat_map(|role| role.limit.keys());
    let limited: std::collections::BTreeSet<_> = limited.collect();
    let is_owned = |kind: &&_| {
        targets
            .roles
            .values()
            .any(|role| role.guarantee.get(kind) > 0)
    };
    cluster
        .managed
        .extend(limited.into_iter().filter(is_owned).cloned());
}
