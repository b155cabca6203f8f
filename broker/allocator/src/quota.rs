//! Hierarchical quota: computes each role's current entitlement (its *target*) per resource kind.
//!
//! Offer order, preemption and the figures shown to users all come from this one
//! computation; see [`targets()`].

mod budget;
mod build;
mod ceiling;
mod classes;
mod divide;
mod guarantees;
mod owned_nodes;
pub mod ownership;
mod pass_bounds;
mod reserved_room;
pub(crate) mod reserves;
mod role_table;

use std::collections::BTreeMap;

use mete_model::RolePath;
use mete_model::quota::{Charge, Kind};

pub(crate) use budget::{Budget, subclass_of};
pub(crate) use classes::Classes;
pub(crate) use guarantees::{Models, Reach};
pub(crate) use owned_nodes::{Access, Nodes};
pub(crate) use pass_bounds::{Allowance, PassKey};
pub(crate) use role_table::{RoleTable, RoleTask};

use crate::view::View;
use role_table::Weighting;

/// Every role's entitlement by path, including the ancestors of existing roles.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Targets {
    /// By role.
    pub roles: BTreeMap<RolePath, RoleTargets>,
    /// The work of roles that have children too. It counts as a child without a guarantee; its
    /// `guarantee` here is the part of the role's that no child owns.
    pub own_work: BTreeMap<RolePath, RoleTargets>,
    /// The kinds of which some role has a guarantee.
    pub guaranteed: Vec<Kind>,
    /// The capacity that is divided among the roles.
    pub capacity: Charge,
}

/// One role's figures, including its descendants. An absent kind counts as zero.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleTargets {
    /// Its fair share: what it gets when every role has its entitlement.
    pub target: Charge,
    /// The part of the target that its guarantee gives: no more than its demand, or its proportion in a shortage.
    pub owned: Charge,
    /// What it gets on top of `owned` when its ancestors' guarantees are divided by weight.
    pub inherited: Charge,
    /// The part of the guarantee that is never lent.
    pub reserve: Charge,
    /// The configured guarantee, or the sum of the children's.
    pub guarantee: Charge,
    /// Granted plus offered.
    pub held: Charge,
    /// `held` plus the waiting claims that could run, capped at the role's limit.
    pub demand: Charge,
    /// The part of its reserve that is idle.
    pub kept: Charge,
    /// The capacity of its owned nodes. It counts in `target`, but not in `guarantee` or `owned`.
    pub nodes: Charge,
    /// What their owners hold of `nodes`.
    pub nodes_used: Charge,
    /// What it does not hold of the nodes that it owns itself.
    pub node_room: Charge,
    /// The part of `held` on owned nodes, which uses up no guaranteed amount.
    pub uncounted: Charge,
    /// The part of `uncounted` on nodes of the user's role or its ancestors.
    pub resident: Charge,
}

impl RoleTargets {
    /// Whether the capacity is too small for the part of its guarantee that it asks for.
    #[must_use]
    pub fn is_short(&self) -> bool {
        self.guarantee.iter().any(|(kind, amount)| {
            let demand = self
                .demand
                .get(kind)
                .saturating_sub(self.resident.get(kind));
            self.owned.get(kind) < amount.min(demand)
        })
    }
}

impl Targets {
    /// The numbers that the work of a role is measured against.
    #[must_use]
    pub fn of_work(&self, role: &RolePath) -> Option<&RoleTargets> {
        self.own_work.get(role).or_else(|| self.roles.get(role))
    }

    /// Whether the guaranteed amounts or the nodes of the role or an ancestor cover `more`.
    #[must_use]
    pub fn owns(&self, role: &RolePath, more: &Charge) -> bool {
        self.path(role).any(|role| {
            let usage = |kind: &Kind| role.held.get(kind).saturating_sub(role.uncounted.get(kind));
            let has_room = |(kind, more): (&Kind, u64)| {
                matches!(kind, Kind::Counted(_)) || more <= role.node_room.get(kind)
            };
            ownership::owned_tasks(&role.guarantee, more, &usage) > 0
                || !role.node_room.is_zero() && more.iter().all(has_room)
        })
    }

    /// Whether `no_reclaim` work needs more at once than its role's whole guarantee. Where no role owns
    /// GPUs, such work relies on the guarantee of its other kinds.
    #[must_use]
    pub fn exceeds_guarantee(&self, role: &RolePath, need: &Charge) -> bool {
        let managed = need
            .iter()
            .filter(|(kind, _)| self.guaranteed.contains(kind));
        let need: Charge = managed.map(|(kind, it)| (kind.clone(), it)).collect();
        let covers = |it: &RoleTargets| ownership::owned_tasks(&it.guarantee, &need, &|_| 0) > 0;
        !self.guaranteed.is_empty()
            && self.path(role).all(|it| it.nodes.is_zero())
            && !self.roles.get(role).is_some_and(covers)
    }

    /// Whether the role stays within its own target after adding `more`. Its ancestors are ignored,
    /// since a sibling may hold the missing amount.
    #[must_use]
    pub fn is_due(&self, role: &RolePath, more: &Charge) -> bool {
        self.of_work(role).is_some_and(|role| {
            more.iter().all(|(kind, more)| {
                role.held.get(kind).saturating_add(more) <= role.target.get(kind)
            })
        })
    }

    /// Whether the role and all its ancestors stay within their targets after adding `more`.
    #[must_use]
    pub fn permits(&self, role: &RolePath, more: &Charge) -> bool {
        more.iter().all(|(kind, more)| {
            self.path(role)
                .all(|role| role.held.get(kind).saturating_add(more) <= role.target.get(kind))
        })
    }

    /// Whether the role is below its target in some kind that a task needs.
    #[must_use]
    pub fn is_below(&self, role: &RolePath, task: &Charge) -> bool {
        self.of_work(role).is_some_and(|role| {
            let mut kinds = task.iter().map(|(kind, _)| kind);
            kinds.any(|kind| role.held.get(kind) < role.target.get(kind))
        })
    }

    pub(crate) fn path<'a>(&'a self, role: &'a RolePath) -> impl Iterator<Item = &'a RoleTargets> {
        role.with_ancestors()
            .filter_map(|path| self.roles.get(&RolePath::new(path).ok()?))
    }
}

/// Computes all roles' targets. Each kind's capacity is divided from the root down. At each level a
/// role first gets its guarantee, up to its demand, and then a share of the rest by tier and
/// weight. Amounts are rounded by largest remainder, with ties broken by path.
#[must_use]
pub fn targets(view: &View) -> Targets {
    compute_targets(view, Weighting::Configured)
}

/// Tiers preempt nothing, so fair share follows the targets that the roles would have without them.
pub(crate) fn targets_for_preemption(view: &View, has_fair_share: bool) -> Targets {
    let mut targets = targets(view);
    if has_fair_share {
        let level = compute_targets(view, Weighting::WithoutTiers);
        let roles = targets
            .roles
            .values_mut()
            .chain(targets.own_work.values_mut());
        for (role, level) in roles.zip(
            level
                .roles
                .into_values()
                .chain(level.own_work.into_values()),
        ) {
            role.target = level.target;
        }
    }
    targets
}

/// The targets that rounds follow, if recent usage corrects some weight.
#[must_use]
pub fn corrected_targets(view: &View) -> Option<Targets> {
    let mut all = view.priorities.values();
    all.any(|it| it.steps != 0 || it.own_steps != 0)
        .then(|| compute_targets(view, Weighting::ByUsage))
}

fn compute_targets(view: &View, weighting: Weighting) -> Targets {
    let role_table = RoleTable::build(view, weighting);
    let mut targets = Targets {
        guaranteed: view.kinds_where(|kind| role_table.is_guaranteed(kind)),
        capacity: view.charge_of_amounts(&role_table.capacity),
        ..Targets::default()
    };
    let mut roles = Vec::with_capacity(role_table.rows().len());
    for row in role_table.rows() {
        let number = role_table.number(row);
        let Some(path) = number.and_then(|number| view.role_entries.key(number)) else {
            continue;
        };
        let of = |rows: &role_table::Rows| match rows.row(row) {
            amounts if amounts.iter().all(|amount| *amount == 0) => Charge::default(),
            amounts => view.charge_of_amounts(amounts),
        };
        let mut role = RoleTargets {
            target: of(&role_table.target),
            owned: of(&role_table.owned),
            inherited: Charge::default(),
            reserve: of(&role_table.reserve),
            guarantee: of(&role_table.guarantee),
            held: of(&role_table.held),
            demand: of(&role_table.demand),
            kept: of(&role_table.idle_reserve),
            nodes: of(&role_table.tenancy.capacity),
            nodes_used: of(&role_table.tenancy.used),
            node_room: Charge::default(),
            uncounted: of(&role_table.tenancy.uncounted),
            resident: of(&role_table.tenancy.resident),
        };
        if !role.nodes.is_zero() {
            role.node_room = view.charge_of(|kind| role_table.node_room(row, kind));
        }
        if role_table.parent(row).is_some() {
            role.inherited = of(&role_table.inherited);
            role.inherited.subtract(&role.owned);
        }
        if role_table.is_own_work(row) {
            role.guarantee = view.charge_of(|kind| role_table.protected(row, kind));
            targets.own_work.insert(path.clone(), role);
        } else {
            roles.push((path.clone(), role));
        }
    }
    targets.roles = roles.into_iter().collect();
    targets
}
