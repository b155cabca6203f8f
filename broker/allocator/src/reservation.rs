//! Computes backfill reservations, which keep small tasks from starving large claims (EASY
//! backfill, generalized by a role's `reserve_depth`).
//!
//! Once a role's first claims have waited long enough, each reserves agents and a start time,
//! computed from the declared run times of the running tasks. Until then, rounds admit only tasks
//! that do not delay it. See [`Reservation`], and "Backfill" in `docs/internals/allocation.md`.
//!
//! A claim that could not start anyway gets no reservation: it fits nowhere, or its role is at its
//! target or limit with tasks that do not end soon.

mod sets;

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{AgentId, ClaimId, FrameworkId, Resources, RolePath, Timestamp};

use crate::place::{self, PlacementRequest};
use crate::quota::Targets;
use crate::quota::{Budget, subclass_of};
use crate::scratch::{Exclusions, Scratch, ShapeState};
use crate::view::free::Free;
use crate::view::kinds::{Amounts, add, amount};
use crate::view::{
    Change, ClaimView, QuotaReservation, Reservation, ReservedSlots, RoleEntry, View, place_in_role,
};

/// Claims of one queue and shape that are looked at, beyond those that may have room kept.
const EXTRA_CLAIMS_PER_QUEUE: usize = 3;
/// Agents that are looked at roughly for one claim, and closely.
const MAX_SCANNED_AGENTS: usize = 4096;
const CANDIDATE_AGENTS: usize = 64;
/// Claims for which places are looked for in one call; the others keep those that they have, and
/// come next time.
const MAX_SEARCHES: usize = 64;
/// The end time of a run that declares none.
pub const NEVER: Timestamp = Timestamp(u64::MAX);

/// A run on an agent, with its expected end.
#[derive(Clone, Copy, Debug)]
pub struct End<'a> {
    /// When it will have ended; [`NEVER`] if that is unknown.
    pub at: Timestamp,
    /// Who is charged.
    pub role: &'a RolePath,
    /// What is free then.
    pub resources: &'a Resources,
}

/// The inputs besides the view.
#[derive(Clone, Copy)]
pub struct ReservationInput<'a> {
    /// What each role is due.
    pub targets: &'a Targets,
    /// All that runs on an agent.
    pub ends: &'a dyn Fn(AgentId) -> Vec<End<'a>>,
    /// What a role and those below it run; `None` if that is too much to look at.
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
pub fn compute(view: &mut View, all: bool, facts: ReservationInput<'_>) -> Vec<AgentId> {
    let unsettled = view.take_unsettled();
    if !all && unsettled.is_empty() {
        return Vec::new();
    }
    let heads = heads(view, (!all).then_some(&unsettled));
    let mut over: BTreeSet<Key> = BTreeSet::new();
    if all {
        over.extend(
            view.reservations()
                .map(|(framework, id, _)| (framework, id.clone())),
        );
    } else {
        for role in &unsettled {
            over.extend(view.reservations_of(role).cloned());
        }
    }
    let mut released = Vec::new();
    if !heads.is_empty() {
        let mut reserver = Reserver::new(view, facts, all);
        for (role, claims) in heads {
            let quota = view.roles.get(&role).map(|role| role.quota.clone());
            let quota = quota.unwrap_or_default();
            let mut left = quota.reserve_depth;
            let mut seen = BTreeSet::new();
            for key in claims {
                if left == 0 {
                    break;
                }
                let kept = reserver.keep(view, (key, &quota), &mut seen, &mut released);
                left = left.saturating_sub(u32::from(!kept.is_empty()));
                for key in &kept {
                    over.remove(key);
                }
            }
        }
    }
    for key in over {
        put(view, key, None, &mut released);
    }
    released
}

/// Whether a claim is due for a reservation but is missing from the demand behind `targets`. With
/// these stale targets it would get none and be overtaken.
#[must_use]
pub fn is_ahead_of(targets: &Targets, view: &View, (framework, id): &Key) -> bool {
    let claim = view.claim(*framework, id).filter(|it| view.is_due(it));
    claim.is_some_and(|claim| {
        let least = place::least(claim, view.members(*framework, id)).min(claim.remaining);
        let role = targets.roles.get(&claim.role);
        let wanted = times(&Charge::of_shape(&claim.shape), least);
        wanted.iter().any(|(kind, wanted)| {
            role.is_none_or(|it| it.demand.get(kind) < it.held.get(kind).saturating_add(wanted))
        })
    })
}

fn put(view: &mut View, key: Key, reservation: Option<Reservation>, released: &mut Vec<AgentId>) {
    let before = view.reservation(key.0, &key.1);
    let left = before.into_iter().flat_map(|before| before.places.keys());
    let stays = |agent: &AgentId| {
        let now = reservation.as_ref();
        now.is_some_and(|now| now.places.contains_key(agent))
    };
    released.extend(left.filter(|agent| !stays(agent)));
    view.patch(Change::Reservation(key.0, key.1, reservation));
}

/// By role, the claims that have waited long enough, in its order; the role whose first has waited
/// longest comes first.
fn heads(view: &View, roles: Option<&BTreeSet<RolePath>>) -> Vec<(RolePath, Vec<Key>)> {
    let mut heads: BTreeMap<&RolePath, Vec<(FrameworkId, &ClaimId, &ClaimView)>> = BTreeMap::new();
    for (framework, queues) in &view.queues {
        let known = view.framework(*framework);
        // Who lets offers expire has nothing kept.
        if known.is_none_or(|known| known.cap_halvings > 0) {
            continue;
        }
        let is_meant = |path: &RolePath| roles.is_none_or(|roles| roles.contains(path));
        for queue in queues.iter().filter(|it| it.served && is_meant(&it.path)) {
            let depth = view
                .roles
                .get(&queue.path)
                .map_or(1, |role| role.quota.reserve_depth);
            let most = EXTRA_CLAIMS_PER_QUEUE.saturating_add(usize::try_from(depth).unwrap_or(0));
            let firsts = queue.sources.iter();
            let firsts = firsts.flat_map(|source| source.places.iter().take(most));
            let due = firsts.filter_map(|place| {
                let claim = view.claim(*framework, &place.claim)?;
                let head = (*framework, &place.claim, claim);
                view.is_due(claim).then_some(head)
            });
            let mut due = due.peekable();
            if due.peek().is_some() {
                heads.entry(&queue.path).or_default().extend(due);
            }
        }
    }
    let in_order = heads.into_iter().map(|(role, mut claims)| {
        claims.sort_by_key(|&(framework, id, claim)| place_in_role(framework, id, claim));
        let keys = claims.into_iter();
        let keys = keys.map(|(framework, id, _)| (framework, id.clone()));
        (role.clone(), keys.collect())
    });
    let mut in_order: Vec<(RolePath, Vec<Key>)> = in_order.collect();
    let line = |(_, keys): &(RolePath, Vec<Key>)| {
        let first = keys.first().and_then(|key| view.place_in_line(key));
        first.map(|(band, since, framework, _)| (band, since, framework))
    };
    in_order.sort_by_key(line);
    in_order
}

/// A claim for which places are looked for.
struct Head<'a> {
    key: &'a Key,
    claim: &'a ClaimView,
    shape: &'a ShapeState<'a>,
    /// Tasks that have to start together.
    least: u32,
    quota: &'a RoleQuota,
}

/// Where tasks could start together.
struct Found {
    places: BTreeMap<AgentId, u32>,
    /// When there is room in all places.
    at: Timestamp,
    /// Tasks for which something is kept that is free already: it would serve others until then,
    /// and those for longer who find nothing else.
    idle: u32,
}

/// An agent, the tasks it has room for now, and at a later moment.
type Room = (AgentId, u32, u32);

struct Reserver<'a> {
    facts: ReservationInput<'a>,
    /// By agent, the first end first.
    ends: BTreeMap<AgentId, Vec<End<'a>>>,
    /// The same by role, where it was looked at and is not too much.
    of_roles: BTreeMap<RolePath, Option<Vec<End<'a>>>>,
    /// By the view's number of a role: what it holds, roles below included.
    held: Vec<Amounts>,
    /// By kind: whether some role has a guarantee or limit for it. If none has, all kinds count.
    managed: Vec<bool>,
    searches: usize,
    /// Nothing that was found earlier counts.
    anew: bool,
}

impl<'a> Reserver<'a> {
    fn new(view: &View, facts: ReservationInput<'a>, anew: bool) -> Self {
        let mut held: Vec<Amounts> = vec![Amounts::new(); view.role_entries.end()];
        let mut managed = vec![false; view.kind_count()];
        // Those below come after those above them.
        let entries: Vec<_> = view.role_entries.iter().collect();
        for (_, number, entry) in entries.into_iter().rev() {
            let mut sums = held.get_mut(number).map(std::mem::take).unwrap_or_default();
            for (kind, own) in entry.held.iter().enumerate() {
                add(&mut sums, kind, *own);
            }
            if let Some(above) = entry.above.and_then(|above| held.get_mut(above)) {
                for (kind, sum) in sums.iter().enumerate() {
                    add(above, kind, *sum);
                }
            }
            if let Some(place) = held.get_mut(number) {
                *place = sums;
            }
            let promise = entry.promise.iter();
            for (kind, _) in promise.flat_map(|it| it.guarantee.iter().chain(&it.limit)) {
                if let Some(managed) = managed.get_mut(*kind) {
                    *managed = true;
                }
            }
        }
        Self {
            facts,
            ends: BTreeMap::new(),
            of_roles: BTreeMap::new(),
            held,
            managed,
            searches: 0,
            anew,
        }
    }

    fn compute(&mut self, view: &View, key: &Key, quota: &RoleQuota) -> Option<Reservation> {
        let claim = view.claim(key.0, &key.1)?;
        let (want, entry) = view.want(claim)?;
        let scratch = Scratch::new(view);
        let shape = scratch.shape(want, entry);
        let head = Head {
            key,
            claim,
            shape: &shape,
            least: place::least(claim, view.members(key.0, &key.1)).min(claim.remaining),
            quota,
        };
        // Nobody knows when counted resources become free, so the reserved agents would idle.
        if view.tasks_with_pieces(entry, &scratch.taken) < head.least {
            return None;
        }
        let before = view.reservation(key.0, &key.1);
        let known = before.map(|it| it.due).filter(|due| *due > view.now);
        let before = before.map(|it| it.places.keys().copied().collect());
        let before: Vec<AgentId> = before.unwrap_or_default();
        let soon = view.now.after(quota.grace);
        let mut found = self.search(view, &head, &before);
        let is_soon = found.as_ref().is_some_and(|found| found.at <= soon);
        if !is_soon && self.searches < MAX_SEARCHES {
            self.searches = self.searches.saturating_add(1);
            let closest = closest(view, &head, (&scratch, &before));
            let other = self.search(view, &head, &closest);
            let keeps = match (&found, &other) {
                (Some(found), Some(other)) => {
                    (found.at, found.idle) <= (other.at, other.idle) && found.at < NEVER
                }
                (found, None) => found.is_some(),
                (None, Some(_)) => false,
            };
            found = if keeps { found } else { other };
        }
        let Found { places, at, .. } = found?;
        let charge = times(&Charge::of_shape(&claim.shape), head.least);
        if !self.is_permitted(view, &head, (&places, at)) {
            return None;
        }
        // An early end moves the start forward, so backfilled tasks must not rely on the old time.
        let due = known.filter(|_| !self.anew && claim.terms.reserve_after.is_none());
        let due = due.unwrap_or_else(|| self.due_at(view, &head));
        let in_role = self.in_role(view, &head, (&places, at.max(due)), soon);
        let start = Some(at.max(due)).filter(|start| *start < NEVER);
        // Without declared ends, only tasks that end within the grace may backfill.
        let [at, due] = [at, due].map(|it| if it == NEVER { soon } else { it });
        let until = at.max(due);
        let reserved = |(agent, tasks): (AgentId, u32)| {
            let freed = self.freed_by(agent, until);
            (agent, ReservedSlots { tasks, freed })
        };
        Some(Reservation {
            role: claim.role.clone(),
            places: places.into_iter().map(reserved).collect(),
            until,
            start,
            due,
            in_role,
            back_within: self
                .facts
                .targets
                .owns(&claim.role, &charge)
                .then_some(quota.grace),
        })
    }

    /// The first moment at which the role holds so little that the tasks are within its due, and
    /// all above it within their limits: something of their own may have to end first.
    fn due_at(&mut self, view: &View, head: &Head<'_>) -> Timestamp {
        let role = &head.claim.role;
        let mut due = view.now;
        for (path, number, entry) in above(view, role) {
            let target = (path == role).then(|| self.facts.targets.roles.get(role));
            let target = target.flatten();
            let too_much = head.shape.entry.charge.iter().filter_map(|(kind, task)| {
                let name = view.kind_name(*kind)?;
                let is_managed = self.managed.get(*kind) == Some(&true);
                let target = target.filter(|_| is_managed);
                let target = target.map_or(u64::MAX, |target| target.target.get(name));
                let most = target.min(entry.limit(*kind));
                let wanted = task.saturating_mul(u64::from(head.least));
                let then = self.held_by(number, *kind).saturating_add(wanted);
                (then > most).then(|| (name, then.saturating_sub(most)))
            });
            let too_much: Vec<(&Kind, u64)> = too_much.collect();
            if !too_much.is_empty() {
                due = due.max(self.free_at(path, too_much));
            }
        }
        due
    }

    /// When so much of what a role holds will have ended.
    fn free_at(&mut self, role: &RolePath, mut too_much: Vec<(&Kind, u64)>) -> Timestamp {
        for end in self.ends_of(role).into_iter().flatten() {
            let freed = Charge::of(end.resources);
            for (kind, amount) in &mut too_much {
                *amount = amount.saturating_sub(freed.get(kind));
            }
            if too_much.iter().all(|(_, amount)| *amount == 0) {
                return end.at;
            }
        }
        NEVER
    }

    /// What a role and those below it run, the first end first.
    fn ends_of(&mut self, role: &RolePath) -> Option<&Vec<End<'a>>> {
        if !self.of_roles.contains_key(role) {
            let mut ends = (self.facts.of_role)(role);
            if let Some(ends) = &mut ends {
                ends.sort_by_key(|end| end.at);
            }
            self.of_roles.insert(role.clone(), ends);
        }
        self.of_roles.get(role)?.as_ref()
    }

    fn held_by(&self, role: usize, kind: usize) -> u64 {
        self.held.get(role).map_or(0, |held| amount(held, kind))
    }

    /// The first moment at which there is room on some agents, and where.
    fn search(&mut self, view: &View, head: &Head<'_>, agents: &[AgentId]) -> Option<Found> {
        let mut times = vec![view.now];
        for agent in agents {
            let ends = self.ends.entry(*agent).or_insert_with(|| {
                let mut ends = (self.facts.ends)(*agent);
                ends.sort_by_key(|end| end.at);
                ends
            });
            times.extend(ends.iter().map(|end| end.at.max(view.now)));
            let before = view
                .reservations_on(*agent)
                .filter(|it| view.goes_before(it, head.key));
            times.extend(before.filter_map(|it| view.planned_end(it, &head.claim.role)));
        }
        times.sort_unstable();
        times.dedup();
        let last = *times.last()?;
        let mut best = (self.places_at(view, head, agents, last)?, last);
        // The later, the more room.
        let (mut low, mut high) = (0, times.len().saturating_sub(1));
        while low < high {
            let middle = low.midpoint(high);
            let at = *times.get(middle)?;
            if let Some(places) = self.places_at(view, head, agents, at) {
                best = (places, at);
                high = middle;
            } else {
                low = middle.saturating_add(1);
            }
        }
        Some(self.sparing(view, head, agents, best))
    }

    /// Places with room at the same moment that take as little as can be of what is free already.
    fn sparing(
        &self,
        view: &View,
        head: &Head<'_>,
        agents: &[AgentId],
        (places, at): (BTreeMap<AgentId, u32>, Timestamp),
    ) -> Found {
        let room = |agent, at| self.room(view, head, agent, at).unwrap_or(0);
        let rooms = agents.iter().map(|agent| {
            let [now, then] = [view.now, at].map(|at| room(*agent, at));
            (*agent, now, then)
        });
        let mut rooms: Vec<Room> = rooms.filter(|(_, _, then)| *then > 0).collect();
        // A few agents that are free altogether are touched rather than many.
        rooms.sort_by_key(|(agent, now, _)| (std::cmp::Reverse(*now), *agent));
        let mut best = places;
        // Without declared ends, capacity accumulates where least is missing.
        let steps = if at < NEVER { rooms.len() } else { 0 };
        let (mut low, mut high) = (0, steps);
        while low < high {
            let middle = low.midpoint(high);
            let spared = rooms.iter().enumerate().map(|(place, (agent, now, then))| {
                let spared = if place < middle { 0 } else { *now };
                (*agent, then.saturating_sub(spared))
            });
            let spared: Vec<(AgentId, u32)> = spared.filter(|(_, tasks)| *tasks > 0).collect();
            if let Some(places) = places_in(view, head, &spared) {
                best = places;
                high = middle;
            } else {
                low = middle.saturating_add(1);
            }
        }
        let idle = rooms.iter().map(|(agent, now, then)| {
            let tasks = best.get(agent).copied().unwrap_or(0);
            tasks.saturating_sub(then.saturating_sub(*now))
        });
        let idle = idle.sum();
        Found {
            places: best,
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

    fn places_at(
        &self,
        view: &View,
        head: &Head<'_>,
        agents: &[AgentId],
        at: Timestamp,
    ) -> Option<BTreeMap<AgentId, u32>> {
        let room = |agent: &AgentId| Some((*agent, self.room(view, head, *agent, at)?));
        let rooms = agents.iter().filter_map(room);
        if !head.claim.terms.mind_others() {
            let first: Vec<(AgentId, u32)> = rooms.take(1).collect();
            return places_in(view, head, &first);
        }
        let rooms: Vec<(AgentId, u32)> = rooms.collect();
        places_in(view, head, &rooms)
    }

    /// Tasks that an agent has room for at a moment, beside what is kept for those that go before;
    /// `None` for none.
    fn room(&self, view: &View, head: &Head<'_>, agent: AgentId, at: Timestamp) -> Option<u32> {
        let known = view.agent(agent).filter(|agent| agent.schedulable)?;
        let mut free = known.free.clone();
        for end in self.ends_by(agent, at) {
            free.add(end.resources);
            // Unlike CPUs, a port does not accumulate: the agent would idle behind a service.
            if end.at == NEVER && !end.resources.ports().is_empty() {
                free.set_ports(free.ports().difference(end.resources.ports()));
            }
        }
        let before = view.reservations_on(agent);
        for other in before.filter(|other| view.goes_before(other, head.key)) {
            let end = view.planned_end(other, &head.claim.role);
            if end.is_none_or(|end| at < end) {
                view.takes_its_part(other, agent, &mut free);
            }
        }
        let free = std::borrow::Cow::Owned(free);
        let free = view.suitable(&head.claim.terms, agent, free);
        let topology = view.topology_to_count(&head.claim.shape, agent);
        let mut budget = self.budget(view, head, agent, &free);
        let (_, tasks) = budget.carve(&head.claim.shape, (&free, topology), head.least);
        (tasks > 0).then_some(tasks)
    }

    /// What the limits of device subclasses may leave to a claim once `then` is free on an agent.
    /// The devices that are released until then may be the role's own.
    fn budget(&self, view: &View, head: &Head<'_>, agent: AgentId, then: &Resources) -> Budget {
        let mut budget = Budget::default();
        if head.claim.shape.devices.is_empty() {
            return budget;
        }
        for (_, role, entry) in above(view, &head.claim.role) {
            let limits = entry.promise.iter().flat_map(|promise| &promise.limit);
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

    /// Whether the quota lets the tasks start: no limit is passed, and no role on the path has
    /// more than its part already, or is asked for more than that at once. What ends in the grace,
    /// or before there is room, does not count any more.
    ///
    /// Its part is judged once: what was promised stands, though others of the role borrow
    /// meanwhile.
    fn is_permitted(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (places, at): (&BTreeMap<AgentId, u32>, Timestamp),
    ) -> bool {
        let soon = view.now.after(head.quota.grace);
        let then = if at < NEVER { at.max(soon) } else { soon };
        let all_count = !self.managed.contains(&true);
        let is_promised = view.reservation(head.key.0, &head.key.1).is_some();
        above(view, &head.claim.role).all(|(path, number, entry)| {
            let target = self.facts.targets.roles.get(path).map(|role| &role.target);
            let mut ended: Option<Charge> = None;
            head.shape.entry.charge.iter().all(|(kind, task)| {
                let Some(name) = view.kind_name(*kind) else {
                    return true;
                };
                let wanted = task.saturating_mul(u64::from(head.least));
                let has_say = all_count || self.managed.get(*kind) == Some(&true);
                let part = (has_say && !is_promised).then(|| target.map_or(0, |it| it.get(name)));
                let fits = |held: u64| {
                    part.is_none_or(|part| held.max(wanted) <= part)
                        && held.saturating_add(wanted) <= entry.limit(*kind)
                };
                let held = self.held_by(number, *kind);
                fits(held) || {
                    let ended = ended.get_or_insert_with(|| self.ended_by((path, places), then));
                    fits(held.saturating_sub(ended.get(name)))
                }
            })
        })
    }

    /// The role quota that a claim reserves. This holds up the role's other claims, so it needs a
    /// known start, within the grace unless the claim asked for the reservation.
    fn in_role(
        &mut self,
        view: &View,
        head: &Head<'_>,
        (places, until): (&BTreeMap<AgentId, u32>, Timestamp),
        soon: Timestamp,
    ) -> Vec<QuotaReservation> {
        let is_wished = head.claim.terms.reserve_after.is_some();
        if until == NEVER || !is_wished && until > soon {
            return Vec::new();
        }
        let ended = self.ended_by((&head.claim.role, places), until);
        let charge = head.shape.entry.charge.iter();
        let kept = charge.map(|(kind, task)| QuotaReservation {
            kind: *kind,
            wanted: task.saturating_mul(u64::from(head.least)),
            ended: view.kind_name(*kind).map_or(0, |name| ended.get(name)),
        });
        kept.collect()
    }

    /// What a role holds now and will have ended by then; on these agents alone, if it runs too
    /// much.
    fn ended_by(
        &mut self,
        (role, places): (&RolePath, &BTreeMap<AgentId, u32>),
        then: Timestamp,
    ) -> Charge {
        let mut ended = Charge::default();
        if let Some(ends) = self.ends_of(role) {
            for end in ends.iter().take_while(|end| end.at <= then) {
                ended.add(&Charge::of(end.resources));
            }
            return ended;
        }
        let ends = places.keys().flat_map(|agent| self.ends_by(*agent, then));
        for end in ends.filter(|end| end.role.is_within(role)) {
            ended.add(&Charge::of(end.resources));
        }
        ended
    }
}

/// Where the tasks start, given the room of each agent: on the first one, or together.
fn places_in(
    view: &View,
    head: &Head<'_>,
    rooms: &[(AgentId, u32)],
) -> Option<BTreeMap<AgentId, u32>> {
    if !head.claim.terms.mind_others() {
        return rooms
            .first()
            .map(|(agent, _)| BTreeMap::from([(*agent, 1)]));
    }
    let asked = PlacementRequest {
        shape: head.shape,
        hidden: Exclusions::NOTHING,
        members: view.members(head.key.0, &head.key.1),
        least: head.least,
        most: head.least,
    };
    place::of_rooms(view, &asked, rooms)
}

/// A role and those above it, as the view numbers them.
fn above<'a>(
    view: &'a View,
    role: &RolePath,
) -> impl Iterator<Item = (&'a RolePath, usize, &'a RoleEntry)> {
    let at = |number: usize| {
        let path = view.role_entries.key(number)?;
        Some((path, number, view.role_entries.at(number)?))
    };
    let first = view.role_entries.find(role).map(|(_, number)| number);
    std::iter::successors(first.and_then(at), move |(_, _, entry)| {
        entry.above.and_then(at)
    })
}

fn times(charge: &Charge, tasks: u32) -> Charge {
    let all = charge.iter().map(|(kind, amount)| {
        let amount = amount.saturating_mul(u64::from(tasks));
        (kind.clone(), amount)
    });
    all.collect()
}

/// The agents where least is missing, those that have the reservation now first among equals.
fn closest(
    view: &View,
    head: &Head<'_>,
    (scratch, before): (&Scratch<'_>, &[AgentId]),
) -> Vec<AgentId> {
    let need = &head.shape.entry.need;
    let mut agents: Vec<AgentId> = before.to_vec();
    agents.extend(scratch.nearest(head.shape).map(|entry| entry.agent));
    let mut looked: usize = 0;
    let groups = view.groups.values().enumerate();
    for (_, group) in groups.filter(|(at, _)| head.shape.groups.contains(at)) {
        group.total.scan(need, |entry| {
            agents.push(entry.agent);
            looked = looked.saturating_add(1);
            if looked < MAX_SCANNED_AGENTS {
                std::ops::ControlFlow::Continue(())
            } else {
                std::ops::ControlFlow::Break(())
            }
        });
    }
    let role = &head.claim.role;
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
    let least = usize::try_from(head.least).unwrap_or(usize::MAX);
    let closely = CANDIDATE_AGENTS.max(least.saturating_mul(2));
    let closest = ranks.into_iter().take(closely);
    closest.map(|(_, _, agent)| agent).collect()
}
