//! Computes backfill reservations, which keep small tasks from starving large claims (EASY
//! backfill, generalized by a role's `reserve_depth`).
//!
//! Once a role's first claims have waited long enough, each reserves agents and a start time,
//! computed from the declared run times of the running tasks. Until then, rounds admit only tasks
//! that do not delay it. See [`Reservation`], and "Backfill" in `docs/internals/allocation.md`.
//!
//! An ordinary reservation must fit the role's target. A claim that starves gets one within its
//! limits, unless it could not start anyway.

mod counted;
mod depth;
mod drain;
mod fair_share;
pub mod idle;
mod quota;
mod sets;
mod starvation;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Band, Charge, RoleQuota};
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, Timestamp};

use crate::place::{self, PlacementRequest};
use crate::quota::{Budget, RoleTable, Targets, subclass_of};
use crate::scratch::{Exclusions, Scratch, ShapeState};
use crate::view::free::Free;
use crate::view::kinds::{Amounts, add, amount};
use crate::view::{
    Binds, Change, ClaimView, Reservation, ReservedSlots, RoleEntry, View, rank_in_role,
};
use depth::{Depth, Holder};
use starvation::{Stage, Status};

/// Claims examined per role once it has `reserve_depth` reservations, in case they need other
/// agents.
const EXTRA_CLAIMS_PER_ROLE: usize = 256;
/// Claims examined per queue and shape, beyond the role's `reserve_depth`.
const EXTRA_CLAIMS_PER_QUEUE: usize = 3;
/// Agents ranked for one claim. The best `CANDIDATE_AGENTS` are then examined in detail.
const MAX_SCANNED_AGENTS: usize = 4096;
const CANDIDATE_AGENTS: usize = 64;
/// The maximum number of searches per call. Other claims keep their agents until the next call.
const MAX_SEARCHES: usize = 64;
/// The same for claims beyond their role's first `reserve_depth`.
const MAX_EXTRA_SEARCHES: usize = 32;
/// The end time of a run that declares none.
pub const NEVER: Timestamp = Timestamp(u64::MAX);

/// A run on an agent, with its expected end.
#[derive(Clone, Copy, Debug)]
pub struct End<'a> {
    /// When it will have ended; [`NEVER`] if that is unknown.
    pub at: Timestamp,
    /// When it began.
    pub started: Timestamp,
    /// Its band.
    pub band: Band,
    /// The role that is charged.
    pub role: &'a RolePath,
    /// The resources that it frees.
    pub resources: &'a Resources,
}

/// The inputs other than the view.
#[derive(Clone, Copy)]
pub struct ReservationInput<'a> {
    /// Each role's entitlement.
    pub targets: &'a Targets,
    /// The runs on an agent.
    pub ends: &'a dyn Fn(AgentId) -> Vec<End<'a>>,
    /// The runs of a role and its descendants; `None` if there are too many to examine.
    pub of_role: &'a dyn Fn(&RolePath) -> Option<Vec<End<'a>>>,
}

impl std::fmt::Debug for ReservationInput<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ReservationInput")
    }
}

type Key = (FrameworkId, ClaimId);

/// Updates the view's reservations, for all roles or only those that changed since the last call.
/// Returns the agents on which a reservation was released.
pub fn compute(view: &mut View, all: bool, input: ReservationInput<'_>) -> Vec<AgentId> {
    let stale = view.take_stale_roles();
    if !all && stale.is_empty() {
        return Vec::new();
    }
    starvation::advance(view, input.targets);
    let heads = heads(view, (!all).then_some(&stale));
    let mut obsolete: BTreeSet<Key> = BTreeSet::new();
    if all {
        obsolete.extend(
            view.reservations()
                .map(|(framework, id, _)| (framework, id.clone())),
        );
    } else {
        for role in &stale {
            obsolete.extend(view.reservations_of(role).cloned());
        }
    }
    let mut released = Vec::new();
    let mut seen = BTreeSet::new();
    if !heads.is_empty() {
        let mut reserver = Reserver::new(view, input, all);
        for (role, claims) in heads {
            let quota = view.roles.get(&role).map(|role| role.quota.clone());
            let quota = quota.unwrap_or_default();
            let (mut holders, mut extra) = (Vec::new(), 0..EXTRA_CLAIMS_PER_ROLE);
            for key in claims {
                if holders.len() >= depth_of(&quota)
                    && (holders.is_empty() || extra.next().is_none())
                {
                    break;
                }
                let reserved =
                    reserver.reserve(view, (key, &quota), &holders, &mut seen, &mut released);
                if !reserved.is_empty() {
                    holders.push(Holder::of(view, &reserved));
                }
                for key in &reserved {
                    obsolete.remove(key);
                }
            }
        }
    }
    for key in obsolete {
        put(view, key, None, &mut released);
    }
    let waits = &mut view.waits.claims;
    waits.retain(|key, wait| seen.contains(key) || !all && !stale.contains(&wait.role));
    released
}

fn depth_of(quota: &RoleQuota) -> usize {
    usize::try_from(quota.reserve_depth).unwrap_or(usize::MAX)
}

/// Whether a claim is due for a reservation but is missing from the demand behind `targets`. With
/// these stale targets it would get none and be overtaken.
#[must_use]
pub fn is_ahead_of(targets: &Targets, view: &View, (framework, id): &Key) -> bool {
    let claim = view.claim(*framework, id).filter(|it| view.is_due(it));
    claim.is_some_and(|claim| {
        let min_tasks = place::min_tasks(claim, view.members(*framework, id)).min(claim.remaining);
        let role = targets.roles.get(&claim.role);
        let wanted = times(&Charge::of_shape(&claim.shape), min_tasks);
        wanted.iter().any(|(kind, wanted)| {
            role.is_none_or(|it| it.demand.get(kind) < it.held.get(kind).saturating_add(wanted))
        })
    })
}

fn put(view: &mut View, key: Key, reservation: Option<Reservation>, released: &mut Vec<AgentId>) {
    let before = view.reservation(key.0, &key.1);
    let left = before.into_iter().flat_map(|before| before.places.keys());
    let remains = |agent: &AgentId| {
        let now = reservation.as_ref();
        let is_pausing =
            |now: &Reservation| now.is_paused && before.is_some_and(|it| !it.is_paused);
        now.is_some_and(|now| now.places.contains_key(agent) && !is_pausing(now))
    };
    released.extend(left.filter(|agent| !remains(agent)));
    view.patch(Change::Reservation(key.0, key.1, reservation));
}

/// Each role's claims that are due for a reservation, in order. The role whose first claim has
/// waited longest comes first.
fn heads(view: &View, roles: Option<&BTreeSet<RolePath>>) -> Vec<(RolePath, Vec<Key>)> {
    let mut heads: BTreeMap<&RolePath, Vec<(FrameworkId, &ClaimId, &ClaimView)>> = BTreeMap::new();
    for (framework, queues) in &view.queues {
        let known = view.framework(*framework);
        // A framework that lets offers expire gets no reservation.
        if known.is_none_or(|known| known.cap_halvings > 0) {
            continue;
        }
        let is_selected = |path: &RolePath| roles.is_none_or(|roles| roles.contains(path));
        for queue in queues
            .iter()
            .filter(|it| it.served && is_selected(&it.path))
        {
            let depth = view
                .roles
                .get(&queue.path)
                .map_or(1, |role| role.quota.reserve_depth);
            let max_claims =
                EXTRA_CLAIMS_PER_QUEUE.saturating_add(usize::try_from(depth).unwrap_or(0));
            let firsts = queue.sources.iter();
            let firsts = firsts.flat_map(|source| source.keys.iter().take(max_claims));
            let due = firsts.filter_map(|key| {
                let claim = view.claim(*framework, &key.claim)?;
                let head = (*framework, &key.claim, claim);
                view.is_due(claim).then_some(head)
            });
            let mut due = due.peekable();
            if due.peek().is_some() {
                heads.entry(&queue.path).or_default().extend(due);
            }
        }
    }
    let in_order = heads.into_iter().map(|(role, mut claims)| {
        claims.sort_by_key(|&(framework, id, claim)| rank_in_role(framework, id, claim));
        let keys = claims.into_iter();
        let keys = keys.map(|(framework, id, _)| (framework, id.clone()));
        (role.clone(), keys.collect())
    });
    let mut in_order: Vec<(RolePath, Vec<Key>)> = in_order.collect();
    let sort_key = |(_, keys): &(RolePath, Vec<Key>)| {
        let first = keys.first().and_then(|key| view.reservation_rank(key));
        first.map(|(band, since, framework, _)| (band, since, framework))
    };
    in_order.sort_by_key(sort_key);
    in_order
}

/// A claim for which a reservation is being computed.
#[derive(Clone, Copy)]
struct Head<'a> {
    key: &'a Key,
    claim: &'a ClaimView,
    shape: &'a ShapeState<'a>,
    /// Tasks that have to start together.
    min_tasks: u32,
    quota: &'a RoleQuota,
    /// Whether to plan as if [permanent](Self::is_permanent) runs never ended.
    skips_permanent: bool,
    /// Whether it can bind only its own role, so that other roles' reservations are not in its way.
    is_role_only: bool,
    /// Its reservation so far, unless a task has started since that was made.
    before: Option<&'a Reservation>,
    /// Earlier results of [`Reserver::tasks_that_fit`].
    fits: &'a RefCell<Fits>,
}

/// By agent, the number of its runs that have ended, and that of its earlier reservations in force.
type Fits = BTreeMap<(AgentId, usize, usize), Option<u32>>;

impl Head<'_> {
    fn counts_on(&self, end: &End<'_>, now: Timestamp) -> bool {
        !self.skips_permanent || !self.is_permanent(end, now)
    }
}

/// Where a claim may reserve.
#[derive(Clone, Copy)]
struct Scope<'a> {
    /// Sorted; `None` for all.
    agents: Option<&'a [AgentId]>,
    /// Its role already has `reserve_depth` reservations.
    is_extra: bool,
}

/// Where tasks could start together.
struct Found {
    placement: BTreeMap<AgentId, u32>,
    /// When all tasks fit.
    at: Timestamp,
    /// Tasks reserved on capacity that is already free, and that other claims could use instead.
    idle: u32,
}

/// An agent, and how many tasks fit on it now and at a later time.
type Capacity = (AgentId, u32, u32);

struct Reserver<'a> {
    input: ReservationInput<'a>,
    /// Each agent's runs, sorted by end time.
    ends: BTreeMap<AgentId, Vec<End<'a>>>,
    /// Cached results of `of_role`, sorted by end time.
    of_roles: BTreeMap<RolePath, Option<Vec<End<'a>>>>,
    /// Each role's usage including its descendants, by the view's role index.
    held: Vec<Amounts>,
    /// By kind: whether some role has a guarantee or limit for it. If none has, all kinds count.
    managed: Vec<bool>,
    /// Built on first use.
    role_table: OnceCell<RoleTable>,
    depth: Depth,
    /// The submission time of a claim of each class that got no reservation.
    failed: BTreeMap<sets::Class, u64>,
    searches_left: usize,
    extra_searches_left: usize,
    /// Ignore the results of earlier calls.
    recompute: bool,
}

impl<'a> Reserver<'a> {
    fn new(view: &View, input: ReservationInput<'a>, recompute: bool) -> Self {
        let mut held: Vec<Amounts> = vec![Amounts::new(); view.role_entries.end()];
        let mut managed = vec![false; view.kind_count()];
        // Children sort after their parents.
        let entries: Vec<_> = view.role_entries.iter().collect();
        for (_, number, entry) in entries.into_iter().rev() {
            let mut sums = held.get_mut(number).map(std::mem::take).unwrap_or_default();
            for (kind, own) in entry.held.iter().enumerate() {
                add(&mut sums, kind, *own);
            }
            if let Some(parent) = entry.parent.and_then(|parent| held.get_mut(parent)) {
                for (kind, sum) in sums.iter().enumerate() {
                    add(parent, kind, *sum);
                }
            }
            if let Some(slot) = held.get_mut(number) {
                *slot = sums;
            }
            let settings = entry.settings.iter();
            for (kind, _) in settings.flat_map(|it| it.guarantee.iter().chain(&it.limit)) {
                if let Some(managed) = managed.get_mut(*kind) {
                    *managed = true;
                }
            }
        }
        Self {
            input,
            ends: BTreeMap::new(),
            of_roles: BTreeMap::new(),
            held,
            managed,
            role_table: OnceCell::new(),
            depth: Depth::default(),
            failed: BTreeMap::new(),
            searches_left: MAX_SEARCHES,
            extra_searches_left: MAX_EXTRA_SEARCHES,
            recompute,
        }
    }

    fn compute(
        &mut self,
        view: &View,
        (key, quota): (&Key, &RoleQuota),
        status: Status,
        scope: Scope<'_>,
    ) -> Option<Reservation> {
        let claim = view.claim(key.0, &key.1)?;
        let (want, entry) = view.want(claim)?;
        let scratch = Scratch::new(view);
        let shape = scratch.shape(want, entry);
        let head = Head {
            key,
            claim,
            shape: &shape,
            min_tasks: place::min_tasks(claim, view.members(key.0, &key.1)).min(claim.remaining),
            quota,
            skips_permanent: status.is_wide,
            is_role_only: status.is_wide && status.stage == Stage::Overdue,
            before: view
                .reservation(key.0, &key.1)
                .filter(|_| !status.was_served),
            fits: &RefCell::default(),
        };
        let charge = times(&Charge::of_shape(&claim.shape), head.min_tasks);
        let targets = self.input.targets;
        if claim.terms.no_reclaim && targets.exceeds_guarantee(&claim.role, &charge)
            || !self.may_hold(view, &head, status)
        {
            return None;
        }
        let Found {
            mut placement, at, ..
        } = self.find_before_maintenance(view, &head, (&scratch, scope))?;
        let hold = self.overdue_hold(view, &head, status, (&placement, at));
        let hold = hold.or_else(|| self.ordinary_hold(view, &head, (&placement, at)))?;
        if !hold.has_agents {
            placement.clear();
        }
        let is_known = hold.has_quota && at.max(hold.due) < NEVER;
        let beside = is_known.then(|| self.beside_owners(view, &head)).flatten();
        let (beside_owners, due) = beside.unwrap_or_default();
        let (due, soon) = (due.max(hold.due), view.now.after(quota.grace));
        let start = Some(at.max(due)).filter(|start| *start < NEVER);
        // Without declared ends, only tasks that end within the grace may backfill.
        let [at, due] = [at, due].map(|it| if it == NEVER { soon } else { it });
        let until = at.max(due);
        let in_role = if hold.has_quota {
            self.in_role(view, &head, (&placement, until))
        } else {
            Vec::new()
        };
        let counted = if hold.has_counted {
            self.counted(view, &head, until)
        } else {
            Vec::new()
        };
        // Room that an owner cannot use yet is lent, since it can take it back.
        let is_lent = start.is_none() && self.will_own(&head, &charge);
        let binds = if is_lent { Binds::Role } else { hold.binds };
        let is_paused = start.is_none() && !drain::phase(Timestamp(claim.submitted), view.now).0;
        let yields = (binds == Binds::Borrowers)
            .then(|| self.yields(view, &head, status.stage))
            .flatten();
        let reserved = |(agent, tasks): (AgentId, u32)| {
            let freed = self.freed_by(agent, until);
            (agent, ReservedSlots { tasks, freed })
        };
        Some(Reservation {
            role: claim.role.clone(),
            places: placement.into_iter().map(reserved).collect(),
            until,
            start,
            due,
            in_role,
            beside_owners,
            counted,
            binds,
            yields,
            is_paused,
            bound: hold.bound,
            owner_grace: self
                .input
                .targets
                .owns(&claim.role, &charge)
                .then_some(quota.grace),
        })
    }

    /// Agents are not held for a start that would be too late to end before their maintenance.
    fn find_before_maintenance(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (scratch, scope): (&Scratch<'_>, Scope<'_>),
    ) -> Option<Found> {
        let found = self.find(view, head, (scratch, scope))?;
        let end = head
            .claim
            .min_runtime()
            .filter(|_| found.at < NEVER)
            .map(|it| found.at.after(it));
        let is_closed = |agent: &AgentId| {
            view.maintenance
                .get(agent)
                .is_some_and(|it| Some(*it) <= end)
        };
        if !found.placement.keys().any(is_closed) {
            return Some(found);
        }
        let mut open = scope
            .agents
            .map_or_else(|| large_enough(view, head, scratch), <[_]>::to_vec);
        open.retain(|it| !is_closed(it));
        self.search(view, head, &closest(view, head, open, &[]), NEVER)
    }

    /// The best placement: on the agents that the claim has reserved, or on the closest ones.
    fn find(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (scratch, scope): (&Scratch<'_>, Scope<'_>),
    ) -> Option<Found> {
        let reservation = view.reservation(head.key.0, &head.key.1);
        let before = reservation
            .into_iter()
            .flat_map(|it| it.places.keys().copied());
        let is_open = |agent: &AgentId| {
            scope
                .agents
                .is_none_or(|it| it.binary_search(agent).is_ok())
        };
        let before: Vec<AgentId> = before.filter(is_open).collect();
        let found = self.search(view, head, &before, NEVER);
        let soon = view.now.after(head.quota.grace);
        let left = if scope.is_extra {
            &mut self.extra_searches_left
        } else {
            &mut self.searches_left
        };
        if *left == 0 || found.as_ref().is_some_and(|found| found.at <= soon) {
            return found;
        }
        *left = left.saturating_sub(1);
        let agents = scope
            .agents
            .map_or_else(|| large_enough(view, head, scratch), <[_]>::to_vec);
        let moves_freely =
            reservation.is_none_or(|it| it.binds == Binds::Borrowers && !it.is_paused);
        let latest = match found.as_ref().map_or(NEVER, |it| it.at) {
            // Moving would give up what has drained so far, unless that makes the start known.
            NEVER if found.is_some() && !moves_freely => Timestamp(NEVER.0.saturating_sub(1)),
            at => at,
        };
        let other = self.search(view, head, &closest(view, head, agents, &before), latest);
        let is_better = |other: &Found| {
            let is_worse = |it: &Found| (it.at, it.idle) > (other.at, other.idle);
            other.at == NEVER || found.as_ref().is_none_or(is_worse)
        };
        other.filter(is_better).or(found)
    }

    /// Whether targets bound a kind.
    fn is_bounded(&self, kind: usize) -> bool {
        self.managed.get(kind) == Some(&true) || !self.managed.contains(&true)
    }

    fn held_by(&self, role: usize, kind: usize) -> u64 {
        self.held.get(role).map_or(0, |held| amount(held, kind))
    }

    /// The earliest time, up to `latest`, and the placement at which the tasks fit on these agents.
    fn search(
        &mut self,
        view: &View,
        head: &Head<'_>,
        agents: &[AgentId],
        latest: Timestamp,
    ) -> Option<Found> {
        let mut times = vec![view.now];
        for agent in agents {
            let ends = self.ends.entry(*agent).or_insert_with(|| {
                let mut ends = (self.input.ends)(*agent);
                ends.sort_by_key(|end| end.at);
                ends
            });
            times.extend(ends.iter().map(|end| end.at.max(view.now)));
            let before = view
                .reservations_on(*agent)
                .filter(|it| view.goes_before(it, head.key));
            times.extend(before.filter_map(|it| view.planned_end(it, &head.claim.role)));
        }
        times.retain(|it| *it <= latest);
        times.sort_unstable();
        times.dedup();
        let last = *times.last()?;
        let mut best = (self.placement_at(view, head, agents, last)?, last);
        // Binary search: free capacity only grows with time.
        let (mut low, mut high) = (0, times.len().saturating_sub(1));
        while low < high {
            let middle = low.midpoint(high);
            let at = *times.get(middle)?;
            if let Some(placement) = self.placement_at(view, head, agents, at) {
                best = (placement, at);
                high = middle;
            } else {
                low = middle.saturating_add(1);
            }
        }
        Some(self.minimize_idle(view, head, agents, best))
    }

    /// Finds a placement for the same time that reserves as little currently free capacity as
    /// possible.
    fn minimize_idle(
        &self,
        view: &View,
        head: &Head<'_>,
        agents: &[AgentId],
        (placement, at): (BTreeMap<AgentId, u32>, Timestamp),
    ) -> Found {
        let tasks_that_fit = |agent, at| self.tasks_that_fit(view, head, agent, at).unwrap_or(0);
        let capacities = agents.iter().map(|agent| {
            let [now, then] = [view.now, at].map(|at| tasks_that_fit(*agent, at));
            (*agent, now, then)
        });
        let mut capacities: Vec<Capacity> = capacities.filter(|(_, _, then)| *then > 0).collect();
        // Prefer a few entirely free agents to many partly free ones.
        // Without declared ends, capacity accumulates on the agents that are closest to fitting.
        let is_known = at < NEVER;
        capacities
            .sort_by_key(|(agent, now, _)| (std::cmp::Reverse(*now), is_known.then_some(*agent)));
        let mut best = placement;
        let (mut low, mut high) = (0, capacities.len());
        while low < high {
            let middle = low.midpoint(high);
            let spared = capacities
                .iter()
                .enumerate()
                .map(|(index, (agent, now, then))| {
                    let spared = if index < middle {
                        0
                    } else if is_known {
                        *now
                    } else {
                        *then
                    };
                    (*agent, then.saturating_sub(spared))
                });
            let spared: Vec<(AgentId, u32)> = spared.filter(|(_, tasks)| *tasks > 0).collect();
            if let Some(placement) = place_on(view, head, &spared) {
                best = placement;
                high = middle;
            } else {
                low = middle.saturating_add(1);
            }
        }
        let idle = capacities.iter().map(|(agent, now, then)| {
            let tasks = best.get(agent).copied().unwrap_or(0);
            tasks.saturating_sub(then.saturating_sub(*now))
        });
        let idle = idle.sum();
        Found {
            placement: best,
            at,
            idle,
        }
    }

    fn freed_by(&self, agent: AgentId, at: Timestamp) -> Resources {
        let mut freed = Resources::default();
        self.ends_by(agent, at)
            .for_each(|end| freed.add(end.resources));
        freed
    }

    fn ends_by(&self, agent: AgentId, at: Timestamp) -> impl Iterator<Item = &End<'a>> {
        let ends = self.ends.get(&agent).into_iter().flatten();
        ends.take_while(move |end| end.at <= at)
    }

    fn placement_at(
        &self,
        view: &View,
        head: &Head<'_>,
        agents: &[AgentId],
        at: Timestamp,
    ) -> Option<BTreeMap<AgentId, u32>> {
        let tasks_that_fit =
            |agent: &AgentId| Some((*agent, self.tasks_that_fit(view, head, *agent, at)?));
        let capacities = agents.iter().filter_map(tasks_that_fit);
        if !head.claim.terms.mind_others() {
            let first: Vec<(AgentId, u32)> = capacities.take(1).collect();
            return place_on(view, head, &first);
        }
        let capacities: Vec<(AgentId, u32)> = capacities.collect();
        place_on(view, head, &capacities)
    }

    /// How many tasks fit on an agent at a given time, after earlier reservations; `None` for zero.
    fn tasks_that_fit(
        &self,
        view: &View,
        head: &Head<'_>,
        agent: AgentId,
        at: Timestamp,
    ) -> Option<u32> {
        let known = view.agent(agent).filter(|agent| agent.schedulable)?;
        let ends = || {
            self.ends_by(agent, at)
                .filter(|end| head.counts_on(end, view.now))
        };
        // Most agents lack the devices, which a sum shows.
        let shares = known
            .free
            .devices
            .iter()
            .chain(ends().flat_map(|end| &end.resources.devices));
        let wants = head
            .claim
            .shape
            .devices
            .iter()
            .map(|it| u64::from(it.count).saturating_mul(it.milli.into()));
        if shares.map(|it| u64::from(it.milli)).sum::<u64>() < wants.sum() {
            return None;
        }
        let role = &head.claim.role;
        let before = view.reservations_on(agent).filter(|other| {
            *other != head.key
                && view.concerns(other, role)
                && (!head.is_role_only || view.reservations_of(role).any(|own| own == *other))
                && view.goes_before(other, head.key)
                && view.planned_end(other, role).is_none_or(|end| at < end)
        });
        let before: Vec<&Key> = before.collect();
        let key = (agent, ends().count(), before.len());
        if let Some(tasks) = head.fits.borrow().get(&key) {
            return *tasks;
        }
        let mut free = known.free.clone();
        for end in ends() {
            free.add(end.resources);
            // Unlike CPUs, a port does not accumulate: the agent would idle behind a service.
            if end.at == NEVER && !end.resources.ports().is_empty() {
                free.set_ports(free.ports().difference(end.resources.ports()));
            }
        }
        for other in before {
            view.subtract_reserved(other, (agent, &mut free), false);
        }
        let free = std::borrow::Cow::Owned(free);
        let free = view.usable(head.shape.want, agent, free);
        let topology = view.topology_to_count(&head.claim.shape, agent);
        let mut budget = self.budget(view, head, agent, &free);
        let (_, tasks) = budget.carve(&head.claim.shape, (&free, topology), head.min_tasks);
        *head
            .fits
            .borrow_mut()
            .entry(key)
            .or_insert((tasks > 0).then_some(tasks))
    }

    /// What the limits of device subclasses may leave to a claim once `then` is free on an agent.
    /// The devices that are released until then may be the role's own.
    fn budget(&self, view: &View, head: &Head<'_>, agent: AgentId, then: &Resources) -> Budget {
        let mut budget = Budget::default();
        if head.claim.shape.devices.is_empty() {
            return budget;
        }
        for (_, role, entry) in role_path(view, &head.claim.role) {
            let limits = entry.settings.iter().flat_map(|settings| &settings.limit);
            budget.0.extend(limits.filter_map(|(kind, limit)| {
                let class = subclass_of(&head.claim.shape, view.kind_name(*kind)?)?;
                let idle = Budget::amount(&view.agent(agent)?.free, class);
                let released = Budget::amount(then, class).saturating_sub(idle);
                let held = self.held_by(role, *kind).saturating_sub(released);
                Some((class.clone(), limit.saturating_sub(held)))
            }));
        }
        budget
    }
}

/// Places the tasks, given how many fit on each agent: a single task on the first, a gang together.
fn place_on(
    view: &View,
    head: &Head<'_>,
    capacities: &[(AgentId, u32)],
) -> Option<BTreeMap<AgentId, u32>> {
    if !head.claim.terms.mind_others() {
        return capacities
            .first()
            .map(|(agent, _)| BTreeMap::from([(*agent, 1)]));
    }
    let request = PlacementRequest {
        shape: head.shape,
        exclusions: Exclusions::NOTHING,
        members: view.members(head.key.0, &head.key.1),
        min_tasks: head.min_tasks,
        max_tasks: head.min_tasks,
        goal: None,
        near: &[],
        max_switches: view.max_switches(head.claim),
    };
    place::choose_by_capacity(view, &request, capacities)
}

/// A role and its ancestors, with their indexes in the view.
fn role_path<'a>(
    view: &'a View,
    role: &RolePath,
) -> impl Iterator<Item = (&'a RolePath, usize, &'a RoleEntry)> {
    let at = |number: usize| {
        let path = view.role_entries.key(number)?;
        Some((path, number, view.role_entries.at(number)?))
    };
    let first = view.role_entries.find(role).map(|(_, number)| number);
    std::iter::successors(first.and_then(at), move |(_, _, entry)| {
        entry.parent.and_then(at)
    })
}

fn times(charge: &Charge, tasks: u32) -> Charge {
    let all = charge.iter().map(|(kind, amount)| {
        let amount = amount.saturating_mul(u64::from(tasks));
        (kind.clone(), amount)
    });
    all.collect()
}

/// The agents that are large enough for a task, up to the bound of a scan.
fn large_enough(view: &View, head: &Head<'_>, scratch: &Scratch<'_>) -> Vec<AgentId> {
    let need = &head.shape.entry.need;
    let mut agents = Vec::from_iter(scratch.nearest(head.shape).map(|entry| entry.agent));
    let mut scanned: usize = 0;
    let groups = view.groups.values().enumerate();
    for (_, group) in groups.filter(|(at, _)| head.shape.groups.contains(at)) {
        group.total.scan(need, |entry| {
            agents.push(entry.agent);
            scanned = scanned.saturating_add(1);
            if scanned < MAX_SCANNED_AGENTS {
                std::ops::ControlFlow::Continue(())
            } else {
                std::ops::ControlFlow::Break(())
            }
        });
    }
    agents
}

/// The agents that are closest to fitting. Currently reserved ones win ties.
fn closest(
    view: &View,
    head: &Head<'_>,
    mut agents: Vec<AgentId>,
    before: &[AgentId],
) -> Vec<AgentId> {
    agents.extend(before);
    let (role, need) = (&head.claim.role, &head.shape.entry.need);
    let rank = |agent: AgentId| {
        let known = view.agent(agent)?;
        let requester = (head.key.0, role);
        let is_open = view.admits(&head.claim.terms, agent)
            && !view.is_refused(requester, agent, Some(&head.claim.shape), &known.free);
        let missing = std::cmp::Reverse(Free::of(&known.free).progress(need));
        is_open.then(|| (missing, !before.contains(&agent), agent))
    };
    let mut ranks: Vec<_> = agents.into_iter().filter_map(rank).collect();
    ranks.sort_unstable();
    ranks.dedup();
    let min_tasks = usize::try_from(head.min_tasks).unwrap_or(usize::MAX);
    let max_candidates = CANDIDATE_AGENTS.max(min_tasks.saturating_mul(2));
    let closest = ranks.into_iter().take(max_candidates);
    closest.map(|(_, _, agent)| agent).collect()
}
