//! A cluster's nodes, roles and licences at one time.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::constraints::NODE;
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{AgentId, Inventory, RolePath};
use mete_state::{AgentCondition, State};

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) inventory: Inventory,
    pub(super) owner: Option<RolePath>,
    pub(super) is_reachable: bool,
    pub(super) is_schedulable: bool,
    /// It is cut off, and the master cannot know yet.
    pub(super) is_silent: bool,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Role {
    pub(super) quota: RoleQuota,
    /// With the children's sum for kinds that are unset, and with models counted in their class.
    pub(super) guarantee: Charge,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Site {
    pub(super) nodes: BTreeMap<AgentId, Node>,
    /// With implied parents.
    pub(super) roles: BTreeMap<RolePath, Role>,
    /// The licences and the schedulable nodes.
    pub(super) capacity: Charge,
}

/// The class of a device model, such as `gpu` for `gpu/a100`.
pub(super) fn class_of(kind: &Kind) -> Option<Kind> {
    let Kind::Device(model) = kind else {
        return None;
    };
    Some(Kind::Device(
        model.as_str().split_once('/')?.0.parse().ok()?,
    ))
}

impl Site {
    /// `lost` names the nodes that are cut off, which the master notices only later.
    pub(super) fn of(state: &State, lost: &BTreeSet<String>) -> Self {
        let mut site = Self {
            capacity: state.root_quota().counted.clone().into_iter().collect(),
            ..Self::default()
        };
        for agent in state.agents() {
            let mut node = Node {
                name: agent.node_name.clone(),
                inventory: Inventory::clone(&agent.inventory),
                owner: state.node_owner(agent.id).cloned(),
                is_silent: agent.condition == AgentCondition::Ready
                    && lost.contains(&agent.node_name),
                is_reachable: agent.condition == AgentCondition::Ready,
                is_schedulable: agent.takes_new_work() && !lost.contains(&agent.node_name),
            };
            let labels = &mut node.inventory.labels;
            labels.insert(NODE.to_owned(), node.name.clone());
            if node.is_schedulable {
                site.capacity.add(&Charge::of(&node.inventory.total));
            }
            site.nodes.insert(agent.id, node);
        }
        let paths = state.roles().flat_map(|role| role.path.with_ancestors());
        let paths: BTreeSet<RolePath> = paths.filter_map(|path| path.parse().ok()).collect();
        for path in paths.into_iter().rev() {
            let quota = state.role(&path).map(|role| state.quota_of(role).clone());
            let quota = quota.unwrap_or_default();
            let role = Role {
                guarantee: guarantee(&quota, &site.guaranteed_below(Some(&path))),
                quota,
            };
            site.roles.insert(path, role);
        }
        site
    }

    /// A role and its ancestors, lowest first.
    pub(super) fn path<'a>(
        &'a self,
        role: &'a RolePath,
    ) -> impl Iterator<Item = (&'a RolePath, &'a Role)> {
        self.roles.iter().rev().filter(|(it, _)| role.is_within(it))
    }

    /// The sum of the guarantees of a role's children, or of the top-level roles.
    pub(super) fn guaranteed_below(&self, parent: Option<&RolePath>) -> Charge {
        let mut sum = Charge::default();
        for (path, role) in &self.roles {
            if path.as_str().rsplit_once('/').map(|it| it.0) == parent.map(RolePath::as_str) {
                sum.add(&role.guarantee);
            }
        }
        sum
    }

    /// Whether all guarantees, and `more`, fit the cluster.
    pub(super) fn guarantees_fit(&self, more: &Charge) -> bool {
        let mut missing = self.guaranteed_below(None);
        missing.add(more);
        missing.subtract(&self.capacity);
        missing.is_zero()
    }
}

fn guarantee(quota: &RoleQuota, children: &Charge) -> Charge {
    let mut amounts = quota.guarantee.clone();
    for (kind, sum) in children.iter() {
        amounts.entry(kind.clone()).or_insert(sum);
    }
    let mut classes = Charge::default();
    for (kind, amount) in &amounts {
        classes.add(&class_of(kind).map(|it| (it, *amount)).into_iter().collect());
    }
    let mut guarantee: Charge = amounts.into_iter().collect();
    classes.subtract(&guarantee);
    guarantee.add(&classes);
    guarantee
}
