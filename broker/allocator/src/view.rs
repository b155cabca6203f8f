//! What the allocator looks at: free resources, waiting claims, shares. Patched, never rebuilt
//! within a term.
//!
//! The leader keeps one [`View`] and patches it with every change of the state and of its offer
//! book. Everything is given as numbers and names; the view knows no offers' ids, and the time only
//! as it is told.
//!
//! Patches may come in any order: a claim may be put before its framework, a framework before its
//! role. A role that was never put has weight 1.

mod book;
mod counted;
pub(crate) mod free;
pub(crate) mod kinds;
mod numbered;
mod patch;
mod queues;
mod roles;
mod shadows;
mod site;
mod taints;
pub(crate) mod tree;

pub(crate) use book::AgentEntry;
pub use book::View;
pub use counted::CountedView;
pub(crate) use patch::classes_of;
pub(crate) use queues::{Place, Queue, ShapeEntry, urgency};
pub(crate) use roles::RoleEntry;
pub(crate) use shadows::{Asker, InRole, Kept, place_in_role};
pub use shadows::{Shade, Shadow};
pub use site::Site;
pub(crate) use site::Want;

use std::collections::BTreeMap;

use mete_model::quota::RoleQuota;
use mete_model::{
    AgentId, ClaimId, FrameworkId, Resources, RolePath, Shape, Span, Terms, Timestamp, Topology,
    fit_on,
};

/// One agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentView {
    /// The most that a claim can get there: all that it has except its overhead.
    pub total: Resources,
    /// What runs that are never preempted hold. Roles are charged for it, so it is capacity.
    pub overhead: mete_model::quota::Charge,
    /// total − granted − offered; never below zero.
    pub free: Resources,
    /// Ready, and back since this leader took over.
    pub schedulable: bool,
    /// Ready or awaited, and not draining: what it has is divided among the roles.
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
    /// By role: granted and offered together. What the fair order counts.
    pub held: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// Offered and not answered: what the cap counts.
    pub offered: mete_model::quota::Charge,
    /// Halves the cap: 0 = whole, 1 = half … (offers that expired in a row).
    pub cap_halvings: u32,
    /// Halves what its claims count that wait: 0 = all of it (what was set aside for them in vain).
    pub doubts: u32,
}

/// One role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleView {
    /// What it is promised.
    pub quota: RoleQuota,
}

impl RoleView {
    /// A role that owns nothing and has this weight, in thousandths.
    #[must_use]
    pub fn weighing(weight_milli: u32) -> Self {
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
    /// Who is charged.
    pub role: RolePath,
    /// What one task needs.
    pub shape: Shape,
    /// count − launched − offered.
    pub remaining: u32,
    /// Higher first inside the role. A point is worth ten minutes of waiting.
    pub priority: i32,
    /// Orders claims of equal priority: lower first (the time of submission in ms).
    pub submitted: u64,
    /// How long one task is expected to run; `None` = unknown.
    pub lasts: Option<Span>,
    /// Together or alone, where, how urgently.
    pub terms: Terms,
}

impl ClaimView {
    /// The least time for which a task takes its place; `None` = unknown.
    pub(crate) fn stays(&self) -> Option<Span> {
        self.terms.shortest.or(self.lasts)
    }
}

/// What one framework refused on one agent. Hides the agent from a claim while both hold: a task of
/// the claim is no more than what was refused, and nothing more has become free since.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusalView {
    /// What was declined.
    pub resources: Resources,
    /// All that was free on the agent once the declined offer was back in it.
    pub free: Resources,
    /// Shapes of claims that were declared or changed since: nothing is hidden from them.
    pub except: Vec<Shape>,
    /// Others that stand beside it: each hides by itself.
    pub others: Vec<RefusalView>,
}

impl RefusalView {
    /// Says whether the agent, with so much free now, is hidden from a claim of this shape; `None`
    /// for a plain offer, which is of all that is free.
    #[must_use]
    pub fn hides(
        &self,
        shape: Option<&Shape>,
        free: &Resources,
        topology: Option<&Topology>,
    ) -> bool {
        let would_do = |shape| fit_on(shape, &self.resources, topology).is_ok();
        let is_meant = |shape| !self.except.contains(shape) && would_do(shape);
        let by_itself = self.free.contains(free) && shape.is_none_or(is_meant);
        by_itself
            || self
                .others
                .iter()
                .any(|other| other.hides(shape, free, topology))
    }
}

/// What open tickets count on, besides the room that they keep on agents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promised {
    /// By role with a limit: room under it that their claims will need.
    pub under_limits: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// By role with a reserve: what their victims hold of it. The reserve is idle once these leave.
    pub leaving: BTreeMap<RolePath, mete_model::quota::Charge>,
    /// By role with a reserve: what their claims will take. Other claims cannot use that reserve too.
    pub arriving: BTreeMap<RolePath, mete_model::quota::Charge>,
}

/// One patch of the view. `None` removes.
#[derive(Clone, Debug)]
pub enum Change {
    /// An agent put or removed.
    Agent(AgentId, Option<AgentView>),
    /// A framework put or removed; removing takes its claims and refusals along.
    Framework(FrameworkId, Option<FrameworkView>),
    /// What there is of kinds that no agent has.
    Counted(CountedView),
    /// A role put or removed.
    Role(RolePath, Option<RoleView>),
    /// A claim put or removed.
    Claim(FrameworkId, ClaimId, Option<ClaimView>),
    /// A refusal put or lifted: by framework, role and agent.
    Refusal(FrameworkId, RolePath, AgentId, Option<RefusalView>),
    /// Labels and devices of an agent; it goes with its agent.
    Site(AgentId, Option<Site>),
    /// Where the tasks of a claim are, offered ones among them; for claims whose tasks mind one
    /// another's places. Nowhere removes.
    Members(FrameworkId, ClaimId, BTreeMap<AgentId, u32>),
    /// What open tickets count on.
    Promised(Promised),
    /// The time now. It matters to what is kept for claims that have waited long enough, and to
    /// nothing else; a view without a time keeps nothing.
    Clock(Timestamp),
    /// What is kept for a claim, put or removed. [`crate::shadow::cast`] works it out.
    Shadow(FrameworkId, ClaimId, Option<Shadow>),
}
