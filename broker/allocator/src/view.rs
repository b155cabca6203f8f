//! The allocator's view of the cluster: agents, roles, frameworks and waiting claims.
//!
//! The leader keeps one [`View`] per term and patches it on every change of the state or its
//! offers. The view knows no offer ids, and gets the time only through a patch.
//!
//! Patches may come in any order: a claim before its framework, or a framework before its role. An
//! unknown role has weight 1.

pub(crate) mod agent_tree;
mod counted;
mod feasible;
pub(crate) mod free;
pub(crate) mod kinds;
mod numbered;
mod patch;
pub(crate) mod priorities;
mod queues;
mod reservations;
mod roles;
pub(crate) mod scarcity;
mod settings;
mod site;
mod store;
mod taints;
mod tenancy;
pub(crate) mod waits;

pub use counted::CountedView;
pub(crate) use feasible::{fits, has_classes, runs_when_empty};
pub(crate) use patch::classes_of;
pub use queues::{Precedence, QueueRank};
pub(crate) use queues::{Queue, QueueKey, ShapeEntry, Urgency, urgency};
pub(crate) use reservations::owners::BesideOwners;
pub(crate) use reservations::{
    Binds, QuotaBound, QuotaReservation, Requester, ReservedQuota, Yields, rank_in_role,
};
pub use reservations::{Reservation, ReservedSlots};
pub(crate) use roles::{RoleEntry, tier};
pub use settings::{Location, PlacementSettings};
pub use site::Site;
pub(crate) use site::Want;
pub(crate) use store::AgentEntry;
pub use store::View;
pub use tenancy::Tenancy;

use std::collections::BTreeMap;

use mete_model::quota::RoleQuota;
use mete_model::{
    AgentId, ClaimId, FrameworkId, Resources, RolePath, Shape, Span, Terms, Timestamp, Topology,
    fit_on,
};

/// One agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentView {
    /// Its resources minus its overhead: the maximum that a claim can get there.
    pub total: Resources,
    /// What runs that are never preempted hold. Roles are charged for it, so it is capacity.
    pub overhead: mete_model::quota::Charge,
    /// total − granted − offered; never below zero.
    pub free: Resources,
    /// Ready, and connected since this leader took over.
    pub schedulable: bool,
    /// Ready or expected to reconnect, and not draining. Its capacity is divided among the roles.
    pub active: bool,
}

/// One framework.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FrameworkView {
    /// Has a stream.
    pub connected: bool,
    /// Wants whole-node offers without claims.
    pub plain_offers: bool,
    /// Its roles, and whether each is suppressed.
    pub roles: BTreeMap<RolePath, bool>,
    /// Granted plus offered, by role. It determines the fair order.
    pub held: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// Unanswered offers, which count against the cap.
    pub offered: mete_model::quota::Charge,
    /// How often the offer cap is halved, once per consecutive expiry.
    pub cap_halvings: u32,
    /// Penalties for unused earmarks. Each halves the waiting demand that counts towards targets.
    pub penalties: u32,
}

/// One role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleView {
    /// Its quota.
    pub quota: RoleQuota,
}

impl RoleView {
    /// A role that owns nothing and has this weight, in thousandths.
    #[must_use]
    pub fn with_weight(weight_milli: u32) -> Self {
        let quota = RoleQuota {
            weight_milli,
            ..RoleQuota::default()
        };
        Self { quota }
    }
}

/// One claim that may wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClaimView {
    /// The role that is charged.
    pub role: RolePath,
    /// What one task needs.
    pub shape: Shape,
    /// count − launched − offered.
    pub remaining: u32,
    /// Orders the claims of one band inside the role.
    pub rank: QueueRank,
    /// Higher first among those of equal rank. A point is worth ten minutes of waiting.
    pub priority: i32,
    /// Orders claims of equal priority: lower first (the time of submission in ms).
    pub submitted: u64,
    /// How long one task is expected to run; `None` = unknown.
    pub lasts: Option<Span>,
    /// Its gang size, constraints and band.
    pub terms: Terms,
}

impl ClaimView {
    /// The minimum time for which a task holds its resources; `None` if unknown.
    pub(crate) fn min_runtime(&self) -> Option<Span> {
        self.terms.shortest.or(self.lasts)
    }
}

/// A framework's decline on one agent. It hides the agent from a claim as long as a task fits in
/// the declined resources and nothing more has become free.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusalView {
    /// The declined resources.
    pub resources: Resources,
    /// The agent's free resources just after the decline.
    pub free: Resources,
    /// Shapes of claims that were declared or changed since: nothing is hidden from them.
    pub except: Vec<Shape>,
    /// Further declines on the same agent, each of which applies independently.
    pub others: Vec<RefusalView>,
}

impl RefusalView {
    /// Whether an agent with these free resources is hidden from a shape. `None` stands for a plain
    /// offer, which covers all free resources.
    #[must_use]
    pub fn hides(
        &self,
        shape: Option<&Shape>,
        free: &Resources,
        topology: Option<&Topology>,
    ) -> bool {
        let fits = |shape| fit_on(shape, &self.resources, topology).is_ok();
        let applies = |shape| !self.except.contains(shape) && fits(shape);
        let by_itself = self.free.contains(free) && shape.is_none_or(applies);
        by_itself
            || self
                .others
                .iter()
                .any(|other| other.hides(shape, free, topology))
    }
}

/// The quota that open tickets rely on, in addition to their earmarks on agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promised {
    /// By role with a limit: the amount under it that their claims will need.
    pub under_limits: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// By role with a reserve: what their victims hold of it. The reserve is idle once these leave.
    pub leaving: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// By role with a reserve: what their claims will take. Other claims cannot use that reserve
    /// too.
    pub arriving: BTreeMap<RolePath, mete_model::quota::Charge>,
}

/// One patch of the view. `None` removes.
#[derive(Clone, Debug)]
pub enum Change {
    /// Sets or removes an agent.
    Agent(AgentId, Option<AgentView>),
    /// Sets a framework, or removes it with its claims and refusals.
    Framework(FrameworkId, Option<FrameworkView>),
    /// The cluster-wide counted resources.
    Counted(CountedView),
    /// The placement settings.
    Settings(PlacementSettings),
    /// What the tasks that [yield](crate::gpu_room::yields) hold on an agent.
    Lent(AgentId, crate::gpu_room::Room),
    /// Sets or removes a role.
    Role(RolePath, Option<RoleView>),
    /// Sets or removes a claim.
    Claim(FrameworkId, ClaimId, Option<ClaimView>),
    /// Sets or removes a refusal, by framework, role and agent.
    Refusal(FrameworkId, RolePath, AgentId, Option<RefusalView>),
    /// An agent's labels and devices. They are removed with the agent.
    Site(AgentId, Option<Site>),
    /// Sets or removes the record of an owned or unreachable agent.
    Tenancy(AgentId, Option<Tenancy>),
    /// A claim's tasks per agent, including offered ones, for claims with gang, affinity or spread
    /// terms. An empty map removes the entry.
    Members(FrameworkId, ClaimId, BTreeMap<AgentId, u32>),
    /// The quota that open tickets rely on.
    Promised(Promised),
    /// The current time. Only backfill reservations use it, and a view without a time has none.
    Clock(Timestamp),
    /// A claim's backfill reservation, as [`crate::reservation::compute`] computes it.
    Reservation(FrameworkId, ClaimId, Option<Reservation>),
}
