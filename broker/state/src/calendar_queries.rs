//! Reads the calendar: which entries are in effect, and which work they hold back.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::calendar::{Entry, MAINTENANCE_NOTICE, NEVER, Running, Window, Work};
use mete_model::quota::{Charge, Kind, RoleQuota};
use mete_model::{AgentId, Claim, RolePath, Terms, Timestamp};

use crate::bookings::Booked;
use crate::calendar::{Calendar, Entries};
use crate::record::{Agent, Role, Run};
use crate::state::State;

/// Whether one booking may need what the other has.
fn compete(one: &Entry, other: &Entry) -> bool {
    let has_amounts = !one.guarantee.is_empty() && !other.guarantee.is_empty();
    one.is_booking() && (has_amounts || !one.nodes.is_disjoint(&other.nodes))
}

impl Run {
    /// When it reaches its time limit.
    #[must_use]
    pub fn latest_end(&self) -> Timestamp {
        let limit = self.running_since().zip(self.spec.time_limit);
        limit.map_or(NEVER, |(since, limit)| since.after(limit))
    }
}

impl State {
    /// The entries that have not ended, by name, each with its present or next window.
    pub fn calendar(&self, now: Timestamp) -> impl Iterator<Item = (&Entry, Window)> {
        self.calendar
            .entries
            .values()
            .filter_map(move |it| Some((&**it, it.schedule.next(now)?)))
    }

    /// Whether any entry has not ended.
    #[must_use]
    pub fn has_calendar(&self) -> bool {
        self.calendar.next_change.is_some()
    }

    /// One entry, which may have ended.
    #[must_use]
    pub fn calendar_entry(&self, name: &str) -> Option<&Entry> {
        self.calendar.entries.get(name).map(|it| &**it)
    }

    /// When the entries in effect may next change.
    #[must_use]
    pub fn next_calendar_change(&self) -> Option<Timestamp> {
        self.calendar.next_change.filter(|it| *it < NEVER)
    }

    /// Differs whenever the entries, or those in effect, have changed.
    #[must_use]
    pub fn calendar_version(&self) -> Option<(u64, Timestamp)> {
        Some((self.meta.tree_changed, self.calendar.next_change?))
    }

    /// Whether the entry is in effect.
    #[must_use]
    pub fn is_in_effect(&self, entry: &Entry) -> bool {
        self.calendar.in_effect.contains_key(&entry.name)
    }

    /// The entries without a holder that are in effect on a node. They drain it.
    pub(crate) fn closures<'a>(&'a self, agent: &'a Agent) -> impl Iterator<Item = &'a Entry> {
        let entries = self.calendar.in_effect.values().map(|it| &**it);
        entries.filter(|it| it.role.is_none() && it.covers(&agent.node_name))
    }

    /// Whether some work may start on a ready node. A drain by the calendar lets guests in.
    #[must_use]
    pub fn takes_some_work(&self, agent: &Agent) -> bool {
        let has_guests =
            || self.closures(agent).next().is_some() && self.closures(agent).all(Entry::has_guests);
        agent.deactivation().is_none()
            && agent
                .drain()
                .is_none_or(|it| it.is_by_calendar() && has_guests())
    }

    /// Whether one of the entries that drain its node is for a run, and no other evicts it.
    pub(crate) fn is_guest(&self, run: &Run) -> bool {
        let is_for = |entry: &Entry| entry.is_for(&run.role, run.terms.job());
        self.agent(run.agent).is_some_and(|agent| {
            self.closures(agent).any(is_for)
                && self
                    .closures(agent)
                    .all(|it| is_for(it) || it.running == Running::Keep)
        })
    }

    /// A role's quota with the bookings that are in effect.
    #[must_use]
    pub fn quota_of<'a>(&'a self, role: &'a Role) -> &'a RoleQuota {
        self.calendar.quotas.get(&role.path).unwrap_or(&role.quota)
    }

    /// The booking that a job names, unless that has ended or is not for it.
    #[must_use]
    pub fn booking_of(&self, role: &RolePath, terms: &Terms) -> Option<&Entry> {
        let job = terms.job()?;
        let entry = self.calendar_entry(&job.reservation)?;
        (entry.admits(role, Some(job)) && entry.schedule.next(self.clock()).is_some())
            .then_some(entry)
    }

    /// When the booking that a job names begins, if that is after `now`.
    #[must_use]
    pub fn booked_start(
        &self,
        role: &RolePath,
        terms: &Terms,
        now: Timestamp,
    ) -> Option<Timestamp> {
        let window = self.booking_of(role, terms)?.schedule.next(now)?;
        (window.start > now).then_some(window.start)
    }

    /// Whether no owner could preempt work with these effective terms.
    #[must_use]
    pub fn is_pinned(&self, role: &RolePath, terms: &Terms) -> bool {
        terms.no_reclaim || !self.is_preemptible(role, terms)
    }

    /// The entries whose nodes a claim with these effective terms must avoid if it starts at `at`.
    #[must_use]
    pub fn closed_to(&self, claim: &Claim, terms: &Terms, at: Timestamp) -> Vec<(&Entry, Window)> {
        if !self.has_calendar() {
            return Vec::new();
        }
        let task = Charge::of_shape(&claim.shape);
        let is_owned = self.roles_above(&claim.role).any(|role| {
            let used = self.used_by_role(&role.path);
            let fits = |(kind, amount): (&Kind, u64)| {
                role.quota
                    .guarantee
                    .get(kind)
                    .is_some_and(|it| used.get(kind).saturating_add(amount) <= *it)
            };
            task.iter().any(fits)
        });
        let work = Work {
            role: &claim.role,
            job: terms.job(),
            length: terms.shortest.or(claim.expected_runtime),
            is_preemptible: !self.is_pinned(&claim.role, terms),
            is_owned,
        };
        self.calendar
            .entries
            .values()
            .filter_map(|it| Some((&**it, it.excludes(&work, at)?)))
            .collect()
    }

    /// Says on which nodes the calendar lets a claim start at `at`.
    pub fn open_nodes<'a>(
        &'a self,
        claim: &Claim,
        terms: &Terms,
        at: Timestamp,
    ) -> impl Fn(AgentId) -> bool + use<'a> {
        let (closed, own) = (
            self.closed_to(claim, terms, at),
            self.booking_of(&claim.role, terms),
        );
        move |agent| {
            let covers = |entry: &Entry| {
                self.agent(agent)
                    .is_some_and(|it| entry.covers(&it.node_name))
            };
            !closed.iter().any(|it| covers(it.0))
                && own.is_none_or(|it| self.is_in_effect(it) && (!it.has_nodes() || covers(it)))
        }
    }

    /// By kind of an exclusive booking, what others may still take for longer than until `at`, beside
    /// the runs that `counts` selects. `None` if those hold too much already.
    #[must_use]
    pub fn room_beside(
        &self,
        entry: &Entry,
        at: Timestamp,
        counts: fn(&Run) -> bool,
    ) -> BTreeMap<Kind, Option<u64>> {
        let others = self
            .calendar(at)
            .filter(|(it, window)| it.exclusive && window.start <= at && it.name != entry.name);
        let bookings: Vec<&Entry> = others.map(|it| it.0).chain([entry]).collect();
        let is_holder = |run: &Run| {
            bookings
                .iter()
                .flat_map(|it| &it.role)
                .any(|it| run.role.is_within(it))
        };
        let mut taken = Charge::default();
        bookings
            .iter()
            .for_each(|it| taken.add(&it.guarantee.clone().into_iter().collect()));
        for run in self.all_runs().filter(|it| {
            !it.phase.is_terminal() && it.latest_end() >= at && counts(it) && !is_holder(it)
        }) {
            taken.add(&Charge::of(&run.resources));
        }
        entry
            .guarantee
            .keys()
            .map(|it| (it.clone(), self.capacity_of(it).checked_sub(taken.get(it))))
            .collect()
    }

    /// What each role will still hold at `at` in work that cannot be preempted.
    #[must_use]
    pub fn pinned_at(&self, at: Timestamp) -> BTreeMap<String, Charge> {
        let mut pinned: BTreeMap<String, Charge> = BTreeMap::new();
        let lasting = self
            .all_runs()
            .filter(|it| !it.phase.is_terminal() && it.latest_end() > at);
        for run in lasting.filter(|it| self.is_pinned(&it.role, &it.terms) && !it.is_overhead()) {
            pinned
                .entry(run.role.to_string())
                .or_default()
                .add(&Charge::of(&run.resources));
        }
        pinned
    }

    /// The quotas that differ from the roles' own at `at`.
    #[must_use]
    pub fn booked_quotas(&self, at: Timestamp) -> BTreeMap<RolePath, RoleQuota> {
        let entries = self
            .calendar(at)
            .filter(|it| it.1.start <= at)
            .map(|it| it.0);
        Booked::of(self, &entries.collect::<Vec<_>>()).quotas
    }

    /// Derives the calendar's state at the state's time.
    ///
    /// A booking takes effect one grace period early, so that borrowers have left when it begins.
    /// The bookings that it follows then give way.
    pub(crate) fn derived_calendar(&self, entries: Entries) -> Calendar {
        let (now, mut changes) = (self.clock(), Vec::new());
        let mut due: Vec<(&Arc<Entry>, Window)> = Vec::new();
        for entry in entries.values() {
            let Some(window) = entry.schedule.next(now) else {
                continue;
            };
            let grace = entry
                .role
                .as_ref()
                .and_then(|it| self.role(it))
                .map(|it| it.quota.grace)
                .or(entry.is_shared.then_some(MAINTENANCE_NOTICE))
                .map_or(0, |it| it.0);
            let early = Timestamp(window.start.0.saturating_sub(grace));
            changes.extend(
                [early, window.start, window.end]
                    .into_iter()
                    .find(|it| *it > now),
            );
            due.extend((early <= now).then_some((entry, window)));
        }
        // A booking that has not begun gives way to none, and its successors wait.
        let precedes = |one: &(&Arc<Entry>, Window), other: &(&Arc<Entry>, Window)| {
            one.1.end <= other.1.start && compete(one.0, other.0)
        };
        let in_effect = due.iter().filter(|it| match it.1.start <= now {
            true => !due.iter().any(|next| precedes(it, next)),
            false => !due
                .iter()
                .any(|first| first.1.start > now && precedes(first, it)),
        });
        let in_effect: Entries = in_effect
            .map(|it| (it.0.name.clone(), Arc::clone(it.0)))
            .collect();
        let quotas = Booked::of(
            self,
            &in_effect.values().map(|it| &**it).collect::<Vec<_>>(),
        )
        .quotas;
        Calendar {
            entries,
            in_effect,
            quotas,
            next_change: changes.into_iter().min(),
        }
    }
}
