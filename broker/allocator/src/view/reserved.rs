//! What a view stores about backfill reservations, and about the waits that lead to them.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::Kind;
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, Span, Timestamp};

use super::kinds::{Amounts, add, amount, set};

/// A claim's backfill reservation: the agents and time at which its next tasks will start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reservation {
    /// The role that is charged.
    pub role: RolePath,
    /// The agents on which the tasks will start.
    pub places: BTreeMap<AgentId, ReservedSlots>,
    /// When all tasks fit on the agents and in the role's quota, by declared run times.
    pub until: Timestamp,
    /// Like `until`, or `None` if that depends on a run without a declared end.
    pub start: Option<Timestamp>,
    /// When the tasks fit in the role's quota.
    pub(crate) due: Timestamp,
    /// The role quota that is reserved in addition to the agents.
    pub(crate) in_role: Vec<QuotaReservation>,
    /// Empty unless its tasks borrow and their start is known.
    pub(crate) beside_owners: Vec<BesideOwners>,
    /// Like `in_role`, for the cluster's counted resources.
    pub(crate) counted: Vec<QuotaReservation>,
    /// Set if the role owns the capacity: its grace period. A borrower that can stop within it may
    /// backfill.
    pub owner_grace: Option<Span>,
    pub(crate) binds: Binds,
    /// The exceptions to `binds`, for the sake of fair share.
    pub(crate) yields: Option<Yields>,
    /// Between two drains towards an unknown start it keeps its place, but holds nobody back.
    pub(crate) is_paused: bool,
    /// What `in_role` is reserved under.
    pub(crate) bound: QuotaBound,
}

/// Which other roles may ignore a reservation whose tasks would exceed its role's target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Yields {
    /// All but those that recent usage ranks behind its role.
    ByRank,
    Always,
}

/// Whom a reservation holds back, besides the later claims of its role. It never holds back other
/// roles' guarantees or higher bands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Binds {
    /// Nobody.
    Role,
    /// Roles beyond their targets.
    Borrowers,
    /// All roles that are not in a higher tier.
    Peers,
    /// Both of these.
    PeersAndBorrowers,
}

/// A bound under which quota is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum QuotaBound {
    /// The limits on the role's path.
    Limit,
    /// The role's target as well.
    Target,
}

/// The role quota of one kind that a reservation holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct QuotaReservation {
    /// The view's number of the kind.
    pub(crate) kind: usize,
    /// The need of the claim's tasks.
    pub(crate) wanted: u64,
    /// The part of the role's usage that ends before they start.
    pub(crate) ended: u64,
}

/// The quota that reservations hold in a role.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReservedQuota {
    pub(super) wanted: Amounts,
    /// The part of the role's usage that ends before the first reservation starts.
    pub(super) ended: Amounts,
}

impl ReservedQuota {
    /// How much of `max` remains for tasks that still run when the reservations start.
    pub(crate) fn left(&self, kind: usize, max: u64, held: u64) -> u64 {
        let then = held.saturating_sub(amount(&self.ended, kind));
        let taken = then.saturating_add(amount(&self.wanted, kind));
        max.saturating_sub(taken)
    }

    pub(crate) fn has(&self, kind: usize) -> bool {
        amount(&self.wanted, kind) > 0
    }

    /// The reserved amount that ending runs do not cover.
    pub(super) fn beyond_ends(&self, kind: usize) -> u64 {
        amount(&self.wanted, kind).saturating_sub(amount(&self.ended, kind))
    }

    pub(super) fn count(&mut self, reservation: &Reservation) {
        for part in &reservation.in_role {
            let before = amount(&self.ended, part.kind);
            let is_first = !self.has(part.kind);
            let ended = if is_first {
                part.ended
            } else {
                part.ended.min(before)
            };
            set(&mut self.ended, part.kind, ended);
            add(&mut self.wanted, part.kind, part.wanted);
        }
    }
}

/// A reservation's part on one agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedSlots {
    /// Tasks that will start there.
    pub tasks: u32,
    /// Resources in use now that will be free by then.
    pub freed: Resources,
}

pub(super) type Key = (FrameworkId, ClaimId);

#[derive(Clone, Debug, Default)]
pub(crate) struct Reservations {
    pub(super) by_claim: BTreeMap<Key, Reservation>,
    /// By agent, earliest first.
    pub(super) by_agent: BTreeMap<AgentId, BTreeSet<(Timestamp, Key)>>,
    pub(super) by_role: BTreeMap<RolePath, BTreeSet<Key>>,
    pub(super) with_counted: BTreeSet<Key>,
    /// The total reserved quota of each role's subtree, if it has any.
    pub(super) in_roles: BTreeMap<RolePath, Amounts>,
    /// Roles whose reservations may be out of date.
    pub(super) stale: BTreeSet<RolePath>,
}

/// What the other owners leave to a claim's role in one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BesideOwners {
    pub(crate) kind: usize,
    /// Of the claim's tasks.
    pub(crate) need: u64,
    /// The least that they have left during the claim's wait.
    pub(crate) room: u64,
    /// The bound stays while the tasks run. They have a time limit, and the role's owned tasks could
    /// leave them as the only victims.
    pub(crate) lasts: bool,
}

/// Only [`crate::reservation::compute`] adds and removes records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waits {
    pub(crate) claims: BTreeMap<(FrameworkId, ClaimId), Wait>,
    pub(crate) cooldowns: BTreeMap<RolePath, Cooldown>,
    /// The claim that each role has started by a reservation, while its bounds last.
    pub(crate) started: BTreeMap<RolePath, ((FrameworkId, ClaimId), Vec<BesideOwners>)>,
}

/// A claim within its role's `reserve_depth`. The record ends when one of its tasks is offered.
#[derive(Clone, Debug)]
pub(crate) struct Wait {
    pub(crate) role: RolePath,
    pub(crate) first_seen: Timestamp,
    pub(crate) remaining: u32,
    /// An earlier task of the claim was offered while it had a reservation.
    pub(crate) has_started: bool,
    /// Its next tasks are within a guarantee.
    pub(crate) is_owned: bool,
    /// Since when it goes before the fair share of other roles.
    pub(crate) starving_since: Option<Timestamp>,
    /// If it is wider than its role's target: the kind in which it is widest, and its need.
    pub(crate) width: Option<(Kind, u64)>,
    /// The bounds of its reservation that last while it runs.
    pub(crate) lasting: Vec<BesideOwners>,
}

/// The time for which a role's wide claims wait after one of them has started.
#[derive(Clone, Debug)]
pub(crate) struct Cooldown {
    /// The width of that claim, while it runs.
    pub(crate) running: Option<(Kind, u64)>,
    pub(crate) updated: Timestamp,
    pub(crate) until: Timestamp,
}
