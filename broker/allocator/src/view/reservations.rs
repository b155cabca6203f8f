//! Stores backfill reservations, and checks whether a placement would delay one.
//! [`crate::reservation`] computes them.

mod counted;
mod extension;
mod owners;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::fit::carve_on;
use mete_model::quota::{Band, Charge, Kind};
use mete_model::{
    AgentId, ClaimId, FrameworkId, Resources, RolePath, Shape, Span, Terms, Timestamp,
};

use super::kinds::{Amounts, add};
use super::reserved::{Binds, Key, QuotaBound, Reservation, Reservations, ReservedQuota, Yields};
use super::{ClaimView, View, urgency};
use crate::gpu_room;
use crate::round::Pass;

/// The framework, claim and pass on whose behalf a placement is checked.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requester<'a> {
    pub(crate) framework: FrameworkId,
    pub(crate) role: &'a RolePath,
    /// `None` for plain offers.
    pub(crate) claim: Option<(&'a ClaimId, &'a ClaimView)>,
    pub(crate) pass: Pass,
}

impl Requester<'_> {
    /// The same requester in the spill pass; `None` if it already is.
    pub(crate) fn in_spill_pass(self) -> Option<Self> {
        (self.pass != Pass::Spill).then_some(Self {
            pass: Pass::Spill,
            ..self
        })
    }
}

/// A claim's sort key within its role, across frameworks.
pub(crate) fn rank_in_role<'a>(
    framework: FrameworkId,
    id: &'a ClaimId,
    claim: &ClaimView,
) -> (super::Urgency, u64, &'a ClaimId, FrameworkId) {
    (urgency(claim), claim.submitted, id, framework)
}

impl View {
    /// All reservations, with their claims.
    pub fn reservations(&self) -> impl Iterator<Item = (FrameworkId, &ClaimId, &Reservation)> {
        let reservations = self.reservations.by_claim.iter();
        reservations.map(|((framework, claim), reservation)| (*framework, claim, reservation))
    }

    /// One claim's reservation.
    #[must_use]
    pub fn reservation(&self, framework: FrameworkId, claim: &ClaimId) -> Option<&Reservation> {
        if !self.has_reservations() {
            return None;
        }
        self.reservations.by_claim.get(&(framework, claim.clone()))
    }

    /// A claim's reservation, if it binds other roles and one of them waits.
    #[must_use]
    pub fn contested_reservation(
        &self,
        framework: FrameworkId,
        id: &ClaimId,
    ) -> Option<&Reservation> {
        let reservation = self.reservation(framework, id)?;
        let mut queues = self.queues.values().flatten();
        let is_bound =
            |role: &RolePath| *role != reservation.role && self.applies_to(reservation, role);
        let is_contested = self.binds_others_since(self.claim(framework, id)?) <= self.now
            && queues.any(|it| it.served && is_bound(&it.path));
        is_contested.then_some(reservation)
    }

    pub(crate) fn has_reservations(&self) -> bool {
        !self.reservations.by_claim.is_empty()
    }

    pub(crate) fn has_reservation_on(&self, agent: AgentId) -> bool {
        self.has_reservations() && self.reservations.by_agent.contains_key(&agent)
    }

    pub(crate) fn reservations_on(&self, agent: AgentId) -> impl Iterator<Item = &Key> {
        let all = self.reservations.by_agent.get(&agent).into_iter().flatten();
        all.map(|(_, key)| key)
    }

    /// Claims of a role that have a reservation.
    pub(crate) fn reservations_of(&self, role: &RolePath) -> impl Iterator<Item = &Key> {
        self.reservations.by_role.get(role).into_iter().flatten()
    }

    /// Whether a claim has waited long enough for a reservation.
    pub(crate) fn is_due(&self, claim: &ClaimView) -> bool {
        if claim.remaining == 0 || self.now == Timestamp::default() {
            return false;
        }
        self.due_since(claim) <= self.now
    }

    /// When a claim becomes due for a reservation.
    fn due_since(&self, claim: &ClaimView) -> Timestamp {
        let delay = claim
            .terms
            .reserve_after
            .unwrap_or_else(|| self.starve_after(claim));
        Timestamp(claim.submitted).after(delay)
    }

    /// When a claim's reservation starts to bind other roles too.
    fn binds_others_since(&self, claim: &ClaimView) -> Timestamp {
        if claim.terms.reserve_in_role {
            Timestamp(claim.submitted).after(self.starve_after(claim))
        } else {
            self.due_since(claim)
        }
    }

    fn starve_after(&self, claim: &ClaimView) -> Span {
        let role = self.roles.get(&claim.role);
        role.map_or_else(default_starve_after, |role| role.quota.starve_after)
    }

    /// A claim's sort key among reservations: by band, then most overdue first. Time counts only
    /// at the front of its role and since its last start, or an old queue would always go first.
    pub(crate) fn reservation_rank<'a>(
        &self,
        key @ (framework, id): &'a Key,
    ) -> Option<(Reverse<Band>, [Timestamp; 2], FrameworkId, &'a ClaimId)> {
        let claim = self.claim(*framework, id)?;
        let since = self.binds_others_since(claim);
        let wait = self.waits.claims.get(key);
        let at_front = wait.map_or(self.now, |it| it.first_seen).max(since);
        Some((Reverse(claim.terms.band), [at_front, since], *framework, id))
    }

    /// Whether one claim is planned before another: in a role by that role's order. Between roles,
    /// a starving claim yields only to owners, higher bands and tiers, and earlier starvation.
    pub(crate) fn goes_before(&self, one: &Key, other: &Key) -> bool {
        match (self.claim(one.0, &one.1), self.claim(other.0, &other.1)) {
            (Some(first), Some(second)) if first.role == second.role => {
                rank_in_role(one.0, &one.1, first) < rank_in_role(other.0, &other.1, second)
            }
            (Some(first), Some(second)) => {
                let since = [one, other].map(|key| self.starving_since(key));
                let by_age = self
                    .reservation_rank(one)
                    .cmp(&self.reservation_rank(other));
                if since == [None, None] {
                    return by_age.is_lt();
                }
                let [own, others] = since.map(|since| (since.is_none(), since));
                let is_owned = |key| self.waits.claims.get(key).is_some_and(|it| it.is_owned);
                (is_owned(other), second.terms.band)
                    .cmp(&(is_owned(one), first.terms.band))
                    .then_with(|| self.compare_tiers(&second.role, &first.role))
                    .then(second.rank.tier.cmp(&first.rank.tier))
                    .then(own.cmp(&others))
                    .then(by_age)
                    .is_lt()
            }
            (first, second) => first.is_none() && second.is_some(),
        }
    }

    /// Since when a claim starves, unless it could get only an ordinary reservation.
    fn starving_since(&self, key: &Key) -> Option<Timestamp> {
        let since = self.waits.claims.get(key)?.starving_since?;
        let reservation = self.reservations.by_claim.get(key);
        reservation
            .is_none_or(|it| it.binds != Binds::Borrowers)
            .then_some(since)
    }

    /// Whether a claim's reservation concerns a role at all.
    pub(crate) fn concerns(&self, key: &Key, role: &RolePath) -> bool {
        let reservation = self.reservations.by_claim.get(key);
        reservation.is_some_and(|it| self.applies_to(it, role))
    }

    fn applies_to(&self, reservation: &Reservation, role: &RolePath) -> bool {
        let binds_other = || match reservation.yields {
            None => reservation.binds != Binds::Role,
            Some(Yields::ByRank) => self
                .usage_rank(&reservation.role)
                .is_some_and(|own| Some(own) < self.usage_rank(role)),
            Some(Yields::Always) => false,
        };
        !reservation.is_paused && (reservation.role == *role || binds_other())
    }

    /// When a reservation's tasks will end, if they belong to `role`. That role's later claims are
    /// planned after them.
    pub(crate) fn planned_end(&self, key: &Key, role: &RolePath) -> Option<Timestamp> {
        let reservation = self
            .reservations
            .by_claim
            .get(key)
            .filter(|it| it.role == *role)?;
        // A set starts with the last of its super-gang, not by its own time.
        let claim = self
            .claim(key.0, &key.1)
            .filter(|it| it.terms.sets.is_none());
        let runtime = claim?.lasts?;
        Some(reservation.start?.after(runtime.max(Span(1))))
    }

    /// A claim's 1-based position among its role's waiting claims, and their number.
    #[must_use]
    pub fn position(&self, framework: FrameworkId, id: &ClaimId) -> Option<(usize, usize)> {
        let claim = self.claim(framework, id).filter(|it| it.remaining > 0)?;
        let own = super::QueueKey::of(id, claim);
        let queues = self
            .queues
            .keys()
            .filter_map(|it| self.queue_of(*it, &claim.role));
        let sources = queues.flat_map(|queue| &queue.sources);
        let upto = sources.clone().map(|it| it.keys.range(..=&own).count());
        Some((upto.sum(), sources.map(|it| it.keys.len()).sum()))
    }

    /// Takes the roles whose reservations may have to change.
    pub(crate) fn take_stale_roles(&mut self) -> BTreeSet<RolePath> {
        std::mem::take(&mut self.reservations.stale)
    }

    /// Invalidates the reservations that depend on a claim.
    pub(super) fn invalidate_claim(
        &mut self,
        framework: FrameworkId,
        id: &ClaimId,
        claim: &ClaimView,
    ) {
        if self.reservation(framework, id).is_some() || self.is_due(claim) {
            self.reservations.stale.insert(claim.role.clone());
        }
    }

    /// Invalidates the reservations on an agent.
    pub(super) fn invalidate_agent(&mut self, agent: AgentId) {
        if !self.has_reservation_on(agent) {
            return;
        }
        let reservations = self.reservations_on(agent);
        let reservations = reservations.filter_map(|key| self.reservations.by_claim.get(key));
        let roles = reservations.map(|reservation| reservation.role.clone());
        let roles: Vec<RolePath> = roles.collect();
        self.reservations.stale.extend(roles);
    }

    /// Invalidates the reservations that depend on a role's usage.
    pub(super) fn invalidate_role(&mut self, role: &RolePath) {
        if self.reservations.by_role.is_empty() {
            return;
        }
        let ancestors = role.with_ancestors();
        for path in ancestors.filter_map(|path| RolePath::new(path).ok()) {
            let Some(keys) = self.reservations.by_role.get(&path) else {
                continue;
            };
            let mut reservations = keys
                .iter()
                .filter_map(|key| self.reservations.by_claim.get(key));
            if reservations.any(|reservation| !reservation.in_role.is_empty()) {
                self.reservations.stale.insert(path);
            }
        }
    }

    pub(super) fn patch_reservation(&mut self, key: Key, reservation: Option<Reservation>) {
        let Reservations {
            by_claim,
            by_agent,
            by_role,
            with_counted,
            in_roles,
            ..
        } = &mut self.reservations;
        if let Some(old) = by_claim.remove(&key) {
            for agent in old.places.keys() {
                remove_from(by_agent, agent, &(old.until, key.clone()));
            }
            remove_from(by_role, &old.role, &key);
            count_quota(in_roles, &old, false);
            with_counted.remove(&key);
        }
        if let Some(reservation) = reservation {
            for agent in reservation.places.keys() {
                let reservations = by_agent.entry(*agent).or_default();
                reservations.insert((reservation.until, key.clone()));
            }
            let of_role = by_role.entry(reservation.role.clone()).or_default();
            of_role.insert(key.clone());
            count_quota(in_roles, &reservation, true);
            if !reservation.counted.is_empty() {
                with_counted.insert(key.clone());
            }
            by_claim.insert(key, reservation);
        }
    }

    /// The part of [`View::audit`] that is about reservations; time matters to nothing else.
    pub(super) fn audit_of_reservations(&self) -> String {
        if !self.has_reservations() {
            return String::new();
        }
        let (reservations, now) = (&self.reservations.by_claim, self.now);
        format!("reservations {reservations:?} at {now:?}\n")
    }

    /// The claim whose reservation would be delayed if only `left` stayed free on an agent.
    pub(crate) fn delayed_reservation(
        &self,
        requester: &Requester<'_>,
        agent: AgentId,
        left: &Resources,
    ) -> Option<&(FrameworkId, ClaimId)> {
        let reservations = self.reservations.by_agent.get(&agent)?;
        // Outsiders' reservations do not bind the agent's owner.
        let owner = self.owner(agent).filter(|it| requester.role.is_within(it));
        let is_outsider = |key: &Key| {
            owner.is_some_and(|owner| {
                self.claim(key.0, &key.1)
                    .is_some_and(|it| !it.role.is_within(owner))
            })
        };
        let mut count: usize = 0;
        for (_, key) in reservations {
            count = count.saturating_add(1);
            let Some(reservation) = self.reservations.by_claim.get(key) else {
                continue;
            };
            if is_outsider(key) || self.may_ignore(requester, key, reservation) {
                continue;
            }
            let mut rest = left.clone();
            if let Some(reserved) = reservation.places.get(&agent) {
                rest.add(&reserved.freed);
            }
            // Check every reservation that starts on the agent by then, this one last.
            let others = reservations.iter().map(|(_, key)| key).take(count);
            let has_ended = |other| {
                self.planned_end(other, &reservation.role)
                    .is_some_and(|end| end <= reservation.until)
            };
            let others =
                others.filter(|other| self.concerns(other, requester.role) && !is_outsider(other));
            let mut others = others.filter(|other| !requester.is(other) && !has_ended(*other));
            if others.any(|other| !self.leaves_reserved(requester, other, (agent, &mut rest))) {
                return Some(key);
            }
        }
        None
    }

    /// Whether a requester would delay a claim's reservation.
    fn would_delay(&self, requester: &Requester<'_>, key: &Key) -> bool {
        let reservation = self.reservations.by_claim.get(key);
        reservation.is_some_and(|reservation| !self.may_ignore(requester, key, reservation))
    }

    /// For each reservation: whether it is the requester's own, and whether it binds the requester.
    /// Reservations treat claims of one shape and role alike if they agree in this.
    pub(crate) fn relations<'k>(
        &self,
        requester: &Requester<'_>,
        keys: impl Iterator<Item = &'k Key>,
    ) -> Vec<[bool; 2]> {
        keys.map(|key| [requester.is(key), self.would_delay(requester, key)])
            .collect()
    }

    /// Whether any reservation holds role quota.
    pub(crate) fn has_reserved_quota(&self) -> bool {
        !self.reservations.in_roles.is_empty()
    }

    /// The total reserved quota of a role's subtree, ignoring runs that end meanwhile.
    pub(crate) fn total_reserved_quota(&self, role: &RolePath) -> ReservedQuota {
        let wanted = self.reservations.in_roles.get(role);
        ReservedQuota {
            wanted: wanted.cloned().unwrap_or_default(),
            ended: Amounts::new(),
        }
    }

    /// The quota reserved in a role's subtree for claims that go before the requester, except those
    /// in `served`.
    pub(crate) fn reserved_quota(
        &self,
        (requester, served): (&Requester<'_>, &[(FrameworkId, &ClaimId)]),
        role: &RolePath,
        bound: QuotaBound,
    ) -> ReservedQuota {
        let mut reserved = ReservedQuota::default();
        if !self.reservations.in_roles.contains_key(role) {
            return reserved;
        }
        // Descendants sort right after the role, mixed with other roles that share its prefix.
        let from = self.reservations.by_role.range(role.clone()..);
        let roles = from.take_while(|(path, _)| path.as_str().starts_with(role.as_str()));
        let keys = roles.filter(|(path, _)| path.is_within(role));
        for key in keys.flat_map(|(_, keys)| keys) {
            let reservation = self.reservations.by_claim.get(key);
            let is_served = served.contains(&(key.0, &key.1));
            let reservation =
                reservation.filter(|it| !it.in_role.is_empty() && it.bound >= bound && !is_served);
            if let Some(reservation) =
                reservation.filter(|reservation| !self.may_ignore(requester, key, reservation))
            {
                reserved.count(reservation);
            }
        }
        reserved
    }

    /// The quota that reservations ahead of a claim hold in its role.
    #[must_use]
    pub fn reserved_before(&self, framework: FrameworkId, id: &ClaimId) -> Charge {
        let claim = self.claim(framework, id);
        let reserved = claim.map(|claim| {
            let requester = Requester {
                framework,
                role: &claim.role,
                claim: Some((id, claim)),
                pass: Pass::Spill,
            };
            self.reserved_quota((&requester, &[]), &claim.role, QuotaBound::Target)
        });
        let reserved = reserved.unwrap_or_default();
        self.charge_of(|kind| reserved.beyond_ends(kind))
    }

    /// The requester's backfill window on an agent where only `left` stays free, if that is shorter
    /// than its runtime: the time until a reservation needs the agent or the role's quota.
    pub(crate) fn backfill_window(
        &self,
        requester: &Requester<'_>,
        (agent, left): (AgentId, &Resources),
        lacks_quota: impl FnOnce(&Requester<'_>) -> bool,
    ) -> Option<Span> {
        let (id, claim) = requester.claim?;
        let shortest = claim.terms.shortest?;
        let mut terms = (*claim.terms).clone();
        terms.shortest = None;
        let whole = ClaimView {
            terms: Terms::new(terms),
            ..claim.clone()
        };
        let requester = Requester {
            claim: Some((id, &whole)),
            ..*requester
        };
        let reservation = |key| self.reservations.by_claim.get(key);
        let all = lacks_quota(&requester)
            .then_some(&self.reservations.by_claim)
            .into_iter()
            .flatten();
        let top = |role: &RolePath| role.as_str().split('/').next().map(str::to_owned);
        let in_role = all.filter(|(key, it)| {
            (!it.in_role.is_empty() && top(&it.role) == top(requester.role)
                || !it.counted.is_empty() && !claim.shape.counted.is_empty())
                && !self.may_ignore(&requester, key, it)
        });
        let in_role = in_role.map(|(_, reservation)| reservation);
        let on_agent = self
            .delayed_reservation(&requester, agent, left)
            .and_then(reservation);
        let windows = in_role.chain(on_agent).map(|it| it.until.since(self.now));
        windows.filter(|window| *window >= shortest).min()
    }

    /// Some claim whose reservation the requester would delay, preferably in its own role.
    pub(crate) fn any_delayed_reservation(
        &self,
        requester: &Requester<'_>,
    ) -> Option<&(FrameworkId, ClaimId)> {
        let would_delay = |key: &&Key| self.would_delay(requester, key);
        let mut of_role = self.reservations_of(requester.role);
        let first = of_role.find(would_delay);
        first
            .or_else(|| Some(&self.waits.started.get(requester.role)?.0))
            .or_else(|| self.reservations.by_claim.keys().find(would_delay))
    }

    /// Like [`Self::subtract_reserved`], but the requester is not blamed for kinds that it does not
    /// use. Those can be missing because their holders have no known end.
    fn leaves_reserved(
        &self,
        requester: &Requester<'_>,
        key: &Key,
        (agent, rest): (AgentId, &mut Resources),
    ) -> bool {
        let before = rest.clone();
        // What a task borrows from the GPUs' room, the reserving claim could not have used.
        let yields = requester
            .claim
            .is_some_and(|(_, own)| gpu_room::yields(&own.terms));
        if self.subtract_reserved(key, (agent, rest), yields) {
            return true;
        }
        let reservation = self.reservations.by_claim.get(key);
        let reserved = reservation.and_then(|reservation| reservation.places.get(&agent));
        let (Some(reserved), Some(claim), Some((_, own))) =
            (reserved, self.claim(key.0, &key.1), requester.claim)
        else {
            return false;
        };
        let tasks = u64::from(reserved.tasks.min(claim.remaining));
        let (need, have) = (Charge::of_shape(&claim.shape), Charge::of(&before));
        let need = |kind: &Kind| need.get(kind).saturating_mul(tasks);
        let less = |have: u64, kind| have.saturating_sub(need(&kind));
        rest.cpu.0 = less(before.cpu.0, Kind::Cpu);
        rest.memory.0 = less(before.memory.0, Kind::Memory);
        rest.disk.0 = less(before.disk.0, Kind::Disk);
        let is_missing = |shape: &Shape| {
            let task = Charge::of_shape(shape);
            let mut kinds = task
                .iter()
                .filter(|(kind, _)| !matches!(kind, Kind::Counted(_)));
            kinds.any(|(kind, _)| have.get(kind) < need(kind))
        };
        is_missing(&claim.shape) && !is_missing(&own.shape)
    }

    /// Subtracts a claim's reservation on an agent from `rest`. Returns whether all of it was
    /// available.
    pub(crate) fn subtract_reserved(
        &self,
        key: &(FrameworkId, ClaimId),
        (agent, rest): (AgentId, &mut Resources),
        ignores_gpu_room: bool,
    ) -> bool {
        let reservation = self.reservations.by_claim.get(key);
        let reserved = reservation.and_then(|reservation| reservation.places.get(&agent));
        let Some((reserved, claim)) = reserved.zip(self.claim(key.0, &key.1)) else {
            return true;
        };
        let wanted = reserved.tasks.min(claim.remaining);
        let free = std::borrow::Cow::Borrowed(&*rest);
        let yields = ignores_gpu_room || gpu_room::yields(&claim.terms);
        let free = self.unkept((&claim.shape, yields), agent, free);
        let suitable = self.suitable((&claim.shape, &claim.terms), agent, free);
        let (part, tasks) = carve_on(&claim.shape, &suitable, self.topology(agent), wanted);
        rest.saturating_subtract(&part);
        tasks == wanted
    }

    /// Whether a requester may ignore a reservation, because it has precedence or will end in time.
    fn may_ignore(&self, requester: &Requester<'_>, key: &Key, reservation: &Reservation) -> bool {
        let waits = |head: &&ClaimView| head.remaining > 0 && !reservation.is_paused;
        let Some(head) = self.claim(key.0, &key.1).filter(waits) else {
            return true;
        };
        let is_role_only = !self.applies_to(reservation, requester.role)
            || head.terms.reserve_in_role && self.now < self.binds_others_since(head);
        if is_role_only && *requester.role != head.role {
            return true;
        }
        let Some((id, claim)) = requester.claim else {
            return false;
        };
        let ends_at = claim.min_runtime().map(|runtime| self.now.after(runtime));
        if requester.is(key) || ends_at.is_some_and(|end| end <= reservation.until) {
            return true;
        }
        if *requester.role == head.role {
            let own = rank_in_role(requester.framework, id, claim);
            return own < rank_in_role(key.0, &key.1, head);
        }
        let stop_time = claim.terms.stop_time.filter(|_| !claim.terms.no_reclaim);
        let stop_time = stop_time.zip(reservation.owner_grace);
        let is_peer = || {
            requester.pass != Pass::Owned && self.compare_tiers(requester.role, &head.role).is_le()
        };
        let is_bound = match reservation.binds {
            Binds::Role => false,
            Binds::Borrowers => requester.pass == Pass::Spill,
            Binds::Peers => is_peer(),
            Binds::PeersAndBorrowers => requester.pass == Pass::Spill || is_peer(),
        };
        // Otherwise two reservations could each keep the other's claim from starting.
        let starves_first = || {
            let mut own = self
                .reservations_of(requester.role)
                .filter(|own| requester.is(own));
            own.any(|own| self.starving_since(own).is_some() && self.goes_before(own, key))
        };
        // An owner's reservation stands, since guarantees go before tiers.
        let has_higher_tier = claim.rank.tier > head.rank.tier
            && reservation.owner_grace.is_none()
            && self.compare_tiers(requester.role, &head.role).is_ge();
        !is_bound
            || has_higher_tier
            || claim.terms.band > head.terms.band
            || stop_time.is_some_and(|(stop, within)| stop <= within)
            || starves_first()
    }
}

impl Requester<'_> {
    /// Whether this is the requester's own claim or a set of its super-gang.
    fn is(&self, (framework, claim): &Key) -> bool {
        let is_own = self.claim.is_some_and(|(id, own)| {
            id == claim
                || own
                    .terms
                    .sets
                    .iter()
                    .any(|sets| sets.claims.contains(claim))
        });
        self.framework == *framework && is_own
    }
}

/// Adds a reservation's quota to its role and all ancestors, or subtracts it.
fn count_quota(
    in_roles: &mut BTreeMap<RolePath, Amounts>,
    reservation: &Reservation,
    is_added: bool,
) {
    if reservation.in_role.is_empty() {
        return;
    }
    let ancestors = reservation.role.with_ancestors();
    for path in ancestors.filter_map(|path| RolePath::new(path).ok()) {
        let sums = in_roles.entry(path.clone()).or_default();
        for part in &reservation.in_role {
            if is_added {
                add(sums, part.kind, part.wanted);
            } else if let Some(sum) = sums.get_mut(part.kind) {
                *sum = sum.saturating_sub(part.wanted);
            }
        }
        if sums.iter().all(|sum| *sum == 0) {
            in_roles.remove(&path);
        }
    }
}

/// Removes a value from a multimap, and its key if no value remains.
fn remove_from<K: Ord, V: Ord>(sets: &mut BTreeMap<K, BTreeSet<V>>, key: &K, value: &V) {
    if let Some(set) = sets.get_mut(key) {
        set.remove(value);
        if set.is_empty() {
            sets.remove(key);
        }
    }
}

fn default_starve_after() -> Span {
    mete_model::quota::RoleQuota::default().starve_after
}
