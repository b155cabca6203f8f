//! Finds the waiting claims that may preempt, and joins equal ones so that they are planned like one
//! array.

use std::cell::LazyCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use mete_allocator::Caps as _;
use mete_allocator::reclaim::{Pace, Rules};
use mete_allocator::schedule::wants_room;
use mete_model::quota::{Band, Charge, ReclaimPolicy, RoleQuota};
use mete_model::{ClaimId, Code, FrameworkId, RolePath, Span, Timestamp};
use mete_state::{ClaimRecord, QuotaKinds, SHARING_LEVEL, State, Ticket};

use super::Preemption;
use super::cycles::Pause;
use super::fair_share::{self, is_within};
use super::lapses::RecentLapses;
use crate::leader::guarantees::Guarantees;
use crate::leader::offers::Offers;
use crate::leader::offers::caps::Budget;

/// Identifies claims that the planner cannot tell apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class(u64);

impl Class {
    /// The class of a claim whose victims would be notified `now`.
    pub(super) fn of(record: &ClaimRecord, state: &State, now: Timestamp) -> Self {
        let grace = state.role(&record.claim.role).map(|it| it.quota.grace);
        Self::starting_at(record, state, now.after(grace.unwrap_or_default()))
    }

    /// Time limits and users matter only through the nodes that the calendar closes at `start`.
    pub(super) fn starting_at(record: &ClaimRecord, state: &State, start: Timestamp) -> Self {
        let (framework, claim, terms) = (record.framework, &record.claim, &record.claim.terms);
        // Tasks that have a place restrict where the others may go.
        let is_tied = terms.sets.is_some()
            || terms.switches().is_some()
            || terms.mind_others()
                && (state.members(framework, &claim.id) > 0
                    || state
                        .tickets_of_claim(framework, &claim.id)
                        .next()
                        .is_some());
        let mut hasher = DefaultHasher::new();
        (
            framework,
            &claim.role,
            &claim.shape,
            is_tied.then_some(&claim.id),
        )
            .hash(&mut hasher);
        (terms.min, terms.band, terms.no_reclaim, &terms.constraints).hash(&mut hasher);
        terms
            .job()
            .map(|it| (&it.partition, &it.qos))
            .hash(&mut hasher);
        if state.has_calendar() {
            let terms = state.terms_of(framework, claim);
            let own = state.booking_of(&claim.role, &terms);
            own.map(|it| &it.name).hash(&mut hasher);
            for (entry, _) in state.closed_to(claim, &terms, start) {
                entry.name.hash(&mut hasher);
            }
        }
        Self(hasher.finish())
    }
}

/// Equal claims that may preempt, and are neighbours in their role's queue.
#[derive(Clone, Debug)]
pub(super) struct Candidate<'a> {
    /// The first claim.
    pub(super) record: &'a ClaimRecord,
    pub(super) class: Class,
    /// Each claim's tasks that have no ticket, offer or booking.
    pub(super) claims: Vec<(&'a ClaimRecord, u32)>,
    /// How many of them must start together.
    pub(super) together: u32,
    pub(super) grace: Span,
    pub(super) rules: Rules,
    /// The band that it preempts with.
    pub(super) band: Band,
    /// Its role may own what it asks for.
    pub(super) is_owned: bool,
    /// Some task runs, or is about to start, in a lower band.
    pub(super) outranks: bool,
    /// It may preempt the holders of idle GPUs.
    pub(super) takes_idle: bool,
    /// It is a set of a super-gang that has not started.
    pub(super) is_set: bool,
}

impl Candidate<'_> {
    /// Whether it has a rule that need not wait for a fair-share round.
    pub(super) fn is_urgent(&self) -> bool {
        self.is_owned || self.outranks || self.takes_idle
    }

    pub(super) fn tasks(&self) -> u32 {
        self.claims
            .iter()
            .fold(0, |sum, (_, tasks)| sum.saturating_add(*tasks))
    }

    fn can_join(&self, other: &Self) -> bool {
        (self.class, self.rules, self.band) == (other.class, other.rules, other.band)
            && self.takes_idle == other.takes_idle
            && !self.record.claim.terms.mind_others()
    }
}

/// What a class is entitled to.
#[derive(Debug)]
struct Entitlement {
    task: Charge,
    is_owned: bool,
    /// One more task is within the role's target.
    is_due: bool,
    /// The role is below its target in some kind.
    is_below: bool,
    /// The rate limit of fair share admits one task.
    is_in_pace: bool,
}

impl Entitlement {
    fn of(
        record: &ClaimRecord,
        offers: &Offers,
        guarantees: &mut Guarantees<'_>,
        pace: &Pace,
    ) -> Self {
        let (role, task) = (&record.claim.role, Charge::of_shape(&record.claim.shape));
        let targets = &offers.published().targets;
        Self {
            is_owned: guarantees.has_room(role, &task) || guarantees.has_node_room(role, &task),
            is_due: targets.is_due(role, &task),
            is_below: targets.is_below(role, &task),
            is_in_pace: is_within(pace, &task),
            task,
        }
    }
}

impl Preemption {
    /// The claims that may preempt by guarantee, band or fair share, most urgent first.
    pub(super) fn candidates<'a>(
        &mut self,
        offers: &Offers,
        state: &'a State,
        now: Timestamp,
    ) -> Vec<Candidate<'a>> {
        self.classified_at = offers.view().now();
        let pace = fair_share::pace(state, &offers.view().capacity(), now);
        let (targets, usual) = (&offers.published().targets, RoleQuota::default());
        let (mut guarantees, mut lapses) = (
            Guarantees::of(state, targets, false),
            RecentLapses::of(state, now),
        );
        let (mut candidates, mut classes, mut lacking) = (Vec::new(), BTreeMap::new(), Vec::new());
        let victims = LazyCell::new(|| victims_by_claim(state));
        let held = offers.lowest_held_band(state);
        let outranks = |band| state.runs_below(band) || held.is_some_and(|it| it < band);
        // More tasks are of no use to a gang that is about to end.
        let is_ending = |record: &ClaimRecord| {
            let (framework, claim) = (record.framework, &record.claim);
            claim.terms.is_gang()
                && victims.get(&(framework, &claim.id))
                    == Some(&state.members(framework, &claim.id))
        };
        for waiting in offers.reasons().iter().filter(|it| wants_room(it.reason)) {
            let Some(record) = state.claim(waiting.framework, &waiting.claim) else {
                continue;
            };
            let (claim, class) = (&record.claim, Class::of(record, state, self.classified_at));
            let pause = self
                .past
                .cycles
                .pause(&(record.framework, claim.id.clone()));
            let quota = state.role(&claim.role).map_or(&usual, |role| &role.quota);
            let entitlement = classes
                .entry(class)
                .or_insert_with(|| Entitlement::of(record, offers, &mut guarantees, &pace));
            let starves = record.submitted.after(quota.starve_after) <= now;
            let is_below = entitlement.is_due || starves && entitlement.is_below;
            let lacks = quota.reclaim == ReclaimPolicy::Fair && is_below && pause.is_none();
            let band = state.terms_of(record.framework, claim).band;
            let takes_idle = self.idle_gpus.are_open_to(record, state);
            if !(entitlement.is_owned || lacks || outranks(band) || takes_idle)
                || self.idle_gpus.pauses(record)
                || pause == Some(Pause::All)
                || quota.reclaim == ReclaimPolicy::Never
                || waiting.reason == Code::QuotaLimit && state.level() < QuotaKinds::LEVEL
                || is_ending(record)
                || claim.terms.job().is_some_and(|it| it.alternative)
                || goes_later(offers, record, &entitlement.task)
            {
                continue;
            }
            let ((tasks, promised), together) = (
                unserved(record, offers, state),
                state.start_together(record),
            );
            if tasks < together.max(1) || !lapses.may_preempt(record, quota.grace) {
                continue;
            }
            lacking.extend(lacks.then_some(&claim.role));
            // Work that must not be preempted starts only as an owner's. A band preempts for a gang's
            // minimum once.
            let may_borrow = !claim.terms.no_reclaim && pause.is_none();
            let has_minimum = claim.terms.is_gang() && promised >= together;
            let band = if has_minimum || !may_borrow {
                Band::Spill
            } else {
                band
            };
            candidates.push(Candidate {
                record,
                class,
                claims: vec![(record, tasks)],
                together,
                grace: quota.grace,
                rules: match lacks && may_borrow && (entitlement.is_in_pace || entitlement.is_owned)
                {
                    true if starves => Rules::Starved,
                    true => Rules::Fair,
                    false => Rules::Guarantee,
                },
                band,
                is_owned: entitlement.is_owned,
                outranks: outranks(band),
                takes_idle: takes_idle && may_borrow,
                is_set: state.missing_sets(record) > 1,
            });
        }
        self.lacking
            .note(lacking.into_iter().collect(), targets, (self.rounds, now));
        candidates.retain(|it| it.is_urgent() || it.rules != Rules::Guarantee);
        candidates.sort_by_cached_key(|it| {
            let claim = &it.record.claim;
            let rank = offers.jobs().ranks.get(it.record.framework, &claim.id);
            let policy = Reverse((claim.terms.band, rank.priority));
            (
                policy,
                rank.usage,
                Reverse(claim.priority),
                it.record.submitted,
            )
        });
        within_caps(&mut candidates, offers, state);
        if state.level() < SHARING_LEVEL {
            candidates
        } else {
            joined(candidates)
        }
    }
}

/// Keeps the tasks that fit under the caps together.
fn within_caps(candidates: &mut Vec<Candidate<'_>>, offers: &Offers, state: &State) {
    let budget = Budget::new(&offers.jobs().caps, state);
    candidates.retain_mut(|candidate| {
        for (record, tasks) in &mut candidate.claims {
            let key = (record.framework, record.claim.id.clone());
            *tasks = budget.room_beside(&key, true).min(*tasks);
            budget.set_placed(key.0, &key.1, *tasks);
        }
        candidate.tasks() >= candidate.together.max(1)
    });
}

fn victims_by_claim(state: &State) -> BTreeMap<(FrameworkId, &ClaimId), u32> {
    let mut counts = BTreeMap::new();
    let victims = state.open_tickets().flat_map(|it| state.notified_by(it));
    for run in victims.filter_map(|it| state.run(it.framework, &it.run)) {
        if let Some(claim) = &run.claim {
            *counts.entry((run.framework, claim)).or_default() += 1;
        }
    }
    counts
}

fn joined(candidates: Vec<Candidate<'_>>) -> Vec<Candidate<'_>> {
    let mut all: Vec<Candidate<'_>> = Vec::new();
    let mut last: BTreeMap<&RolePath, usize> = BTreeMap::new();
    for candidate in candidates {
        let role = &candidate.record.claim.role;
        if let Some(&index) = last.get(role).filter(|it| all[**it].can_join(&candidate)) {
            all[index].claims.extend(candidate.claims);
        } else {
            last.insert(role, all.len());
            all.push(candidate);
        }
    }
    all
}

/// A claim's tasks without a ticket or an offer, and those with a ticket. A set of a super-gang that
/// has not started asks only for its minimum.
fn unserved(record: &ClaimRecord, offers: &Offers, state: &State) -> (u32, u32) {
    let tickets: Vec<&Ticket> = state
        .tickets_of_claim(record.framework, &record.claim.id)
        .collect();
    let promised = tickets.iter().map(|ticket| ticket.slots()).sum::<usize>();
    let promised = u32::try_from(promised).unwrap_or(u32::MAX);
    let offered = offers.book().slots_of(record.framework, &record.claim.id);
    let offered = offered.saturating_sub(offers.earmarks().slots_of(&tickets));
    let max = if state.missing_sets(record) > 1 {
        record.claim.terms.min
    } else {
        u32::MAX
    };
    (
        record
            .remaining()
            .min(max)
            .saturating_sub(promised)
            .saturating_sub(offered),
        promised,
    )
}

/// Whether the role's quota is reserved for earlier claims.
pub(super) fn goes_later(offers: &Offers, record: &ClaimRecord, task: &Charge) -> bool {
    let mut with_first = offers
        .view()
        .reserved_before(record.framework, &record.claim.id);
    if with_first.is_zero() {
        return false;
    }
    with_first.add(task);
    let (targets, role) = (&offers.published().targets, &record.claim.role);
    targets.permits(role, task) && !targets.permits(role, &with_first)
}
