//! Takes slots from the tickets whose tasks a blocked claim would preempt as soon as they ran.

use std::collections::BTreeSet;

use mete_allocator::quota::ownership::{leading_kinds, owned};
use mete_allocator::reclaim::{Booking, Claimant};
use mete_model::Resources;
use mete_model::quota::{Cause, Charge};
use mete_state::{ClaimRecord, Ticket};

use super::candidates::{Candidate, Class};
use super::lapses::MEMORY;
use super::passes::OwnerReach;
use super::planning::{Planning, is_for_guarantee};

type Slots = Vec<(usize, Resources)>;

/// The slots that give way to a claim.
#[derive(Clone, Copy, Debug)]
pub(super) enum Displaced {
    Borrowed(OwnerReach),
    /// Owned ones, for a kind that their role borrows.
    Yielding,
    LowerBands,
}

impl Displaced {
    /// `None` if the claim does not ask as an owner.
    pub(super) fn reach(self) -> Option<OwnerReach> {
        match self {
            Self::Borrowed(reach) => Some(reach),
            Self::Yielding => Some(OwnerReach::Own),
            Self::LowerBands => None,
        }
    }
}

impl Planning<'_> {
    /// Takes those slots out of the schedule. Returns their bookings as they were.
    pub(super) fn suspend(
        &mut self,
        candidate: &Candidate<'_>,
        displaced: Displaced,
    ) -> Vec<(usize, Booking)> {
        let reach = displaced.reach();
        let reduce = |planning: &mut Self, index: usize, slots: Slots| {
            let mut rest = Booking {
                slots,
                ..planning.schedule.bookings()[index].clone()
            };
            if rest.slots.is_empty() {
                // An owner's own tasks would end anyway, so it may count on them: those that are
                // under notice, and borrowed ones.
                rest.victims.retain(|it| {
                    reach.is_some()
                        && planning.snapshot.runs[*it].role == candidate.record.claim.role
                        && (index < planning.open.len() || planning.is_borrowed(*it))
                });
            }
            (index, planning.schedule.replace(index, rest))
        };
        if matches!(displaced, Displaced::Yielding) {
            let yielding = self.yielding(candidate).into_iter();
            return yielding
                .map(|(index, slots)| reduce(self, index, slots))
                .collect();
        }
        let suspended = (0..self.open.len()).filter_map(|index| {
            let slots = self.firm_slots(index, candidate, reach)?;
            Some(reduce(self, index, slots))
        });
        suspended.collect()
    }

    /// Books what the `lost` tickets can keep beside the bookings from `first` on. Returns false if an
    /// owner of another role could reclaim the rest elsewhere: new victims get a full grace, so it would
    /// miss its deadline.
    pub(super) fn keep_deadlines(&mut self, lost: &[(usize, Booking)], first: usize) -> bool {
        let (open, mut checked) = (self.open.len(), BTreeSet::new());
        let tickets = || lost.iter().filter(|it| it.0 < open);
        for (index, old) in tickets() {
            self.keep_part(*index, old, first);
        }
        let mut new = self.schedule.bookings()[first..].iter();
        let winner = new.find(|it| !it.slots.is_empty()).map(|it| it.role);
        !tickets().any(|(index, old)| {
            let record = self.purpose(*index).and_then(|it| it.record);
            Some(old.role) != winner
                && self.schedule.bookings()[*index].slots.len() < old.slots.len()
                && record.is_some_and(|it| {
                    checked.insert(Class::starting_at(
                        it,
                        self.sources.state,
                        self.open[*index].deadline,
                    )) && self.has_other_place(*index, old, it)
                })
        })
    }

    /// Whether a guarantee entitles a ticket's claim to more than the ticket has kept. The role's
    /// bookings with a later deadline are no substitute, so they do not count.
    fn has_other_place(&mut self, index: usize, old: &Booking, record: &ClaimRecord) -> bool {
        let (state, ticket) = (self.sources.state, self.open[index]);
        // Tickets that have lost all their slots no longer tie the claim to a domain.
        let open = self.open.iter().zip(self.schedule.bookings());
        let moved: Vec<_> = open
            .filter(|(it, booking)| it.id == ticket.id || booking.slots.is_empty())
            .map(|(it, _)| it.id)
            .collect();
        let mut later = Vec::new();
        for other in 0..self.schedule.bookings().len() {
            let booking = &self.schedule.bookings()[other];
            if booking.role == old.role && booking.within > old.within && !booking.slots.is_empty()
            {
                later.push((other, self.schedule.replace(other, Booking::default())));
            }
        }
        let tasks = if self.schedule.bookings()[index].slots.is_empty() {
            state.start_together(record).max(1)
        } else {
            1
        };
        let (planner, task) = (self.planner(), Charge::of_shape(&record.claim.shape));
        let owns = |role| planner.owned_tasks(role, &task, &Charge::default()) >= tasks;
        let has_plan = |domain| {
            let claimant = Claimant {
                band: state.terms_of(record.framework, &record.claim).band,
                count: tasks,
                min: tasks,
                grace: ticket.deadline.since(ticket.opened).0,
                shortens_notices: true,
                ..domain
            };
            planner.plan_owned(&claimant).is_ok()
        };
        let found = planner.up(old.role).any(owns)
            && self.claimants(record, &moved).into_iter().any(has_plan);
        for (other, booking) in later {
            self.schedule.replace(other, booking);
        }
        found
    }

    /// Whether a unit's role exceeds its own guarantee in all kinds that lead the unit.
    fn is_borrowed(&self, unit: usize) -> bool {
        let cluster = self.planner().cluster();
        let unit = &cluster.units[unit];
        let role = &cluster.roles[unit.role];
        leading_kinds(&role.guarantee, &Charge::of(&unit.resources))
            .into_iter()
            .all(|kind| role.used.get(kind) > owned(&role.guarantee, kind, &|it| role.used.get(it)))
    }

    /// Whether the quota that a ticket has freed is already on offer. The offer would outlive the
    /// ticket, so a claim on another agent could use that quota a second time.
    fn has_offered_quota(&self, index: usize) -> bool {
        self.open.get(index).is_some_and(|it| {
            !it.frees_quota.is_empty() && self.sources.offers.earmarks().slots_of(&[*it]) > 0
        })
    }

    /// The slots that an open ticket keeps against a candidate; `None` if it keeps all.
    fn firm_slots(
        &self,
        index: usize,
        candidate: &Candidate<'_>,
        reach: Option<OwnerReach>,
    ) -> Option<Slots> {
        let (state, ticket, claim) = (
            self.sources.state,
            self.open[index],
            &candidate.record.claim,
        );
        let record = self.purpose(index)?.record?;
        let other = &record.claim;
        let is_in_reach = match reach {
            Some(reach) => reach.excludes(&claim.role, &other.role),
            None => {
                state.terms_of(record.framework, other).band < candidate.band
                    && !other.terms.no_reclaim
            }
        };
        if !is_in_reach || self.has_offered_quota(index) {
            return None;
        }
        let (planner, role) = (self.planner(), self.snapshot.roles.leaf(&claim.role)?);
        // Otherwise the band would only turn a guarantee into borrowed work.
        let uses_guarantee = || {
            let [own, theirs] = [claim, other].map(|it| Charge::of_shape(&it.shape));
            let owns_minimum = |role: usize| {
                let numbers = &planner.cluster().roles[role];
                let kinds = numbers.guarantee.iter();
                let mut promised: Charge = kinds
                    .map(|(kind, _)| (kind.clone(), numbers.promised.get(kind)))
                    .collect();
                promised.subtract(&self.booked_ahead(candidate));
                planner.owned_tasks(role, &own, &promised) >= candidate.together.max(1)
            };
            let has_same_kinds = |role: usize| {
                let guarantee = &planner.cluster().roles[role].guarantee;
                let leads = leading_kinds(guarantee, &own);
                leading_kinds(guarantee, &theirs)
                    .iter()
                    .all(|it| leads.contains(it))
            };
            planner.up(role).all(has_same_kinds)
                || candidate.is_owned && planner.up(role).any(owns_minimum)
        };
        if other.role == claim.role && uses_guarantee() {
            return Some(Vec::new());
        }
        if is_for_guarantee(ticket.cause) || self.schedule.is_owned(index, role) {
            return None;
        }
        let mut slots = self.schedule.owned_slots(index, role);
        if slots.len() < state.min_slots(ticket) {
            slots.clear();
        }
        (slots.len() < self.schedule.bookings()[index].slots.len()).then_some(slots)
    }

    /// What a candidate's role has booked in the same or a higher band.
    fn booked_ahead(&self, candidate: &Candidate<'_>) -> Charge {
        let mut charge = Charge::default();
        for (index, booking) in self.schedule.bookings().iter().enumerate() {
            if let Some(record) = self.purpose(index).and_then(|it| it.record)
                && record.claim.role == candidate.record.claim.role
                && self
                    .sources
                    .state
                    .terms_of(record.framework, &record.claim)
                    .band
                    >= candidate.band
            {
                charge.add(&booking.charge());
            }
        }
        charge
    }

    /// The tickets and drafts of other owners that yield to a candidate, and the slots that they keep.
    fn yielding(&self, candidate: &Candidate<'_>) -> Vec<(usize, Slots)> {
        let (state, role) = (self.sources.state, &candidate.record.claim.role);
        let drafts = self
            .drafts
            .keys()
            .copied()
            .filter(|it| !self.schedule.bookings()[*it].victims.is_empty());
        let may_yield = |index: &usize| {
            let purpose = self.purpose(*index).filter(|it| it.cause != Cause::R1L);
            purpose.and_then(|it| it.record).is_some_and(|it| {
                it.claim.role != *role && !it.claim.terms.no_reclaim && state.missing_sets(it) <= 1
            })
        };
        let indexes: Vec<usize> = (0..self.open.len())
            .chain(drafts)
            .filter(|it| may_yield(it) && !self.has_offered_quota(*it))
            .collect();
        if indexes.is_empty() {
            return Vec::new();
        }
        let tasks = candidate.together.max(1);
        let domains = self.claimants(candidate.record, &[]).into_iter();
        let found = domains
            .map(|it| {
                self.schedule.yielding(
                    &Claimant {
                        count: tasks,
                        min: tasks,
                        grace: candidate.grace.0,
                        levels: Some(1),
                        shortens_notices: true,
                        ..it
                    },
                    &indexes,
                )
            })
            .find(|it| !it.is_empty());
        let Some(mut found) = found else {
            return Vec::new();
        };
        // Owners of different kinds could otherwise cancel each other's tickets forever.
        let mut claims = BTreeSet::new();
        for ticket in self.displaced_owners() {
            if ticket.role.as_ref() == Some(role) {
                return Vec::new();
            }
            claims.extend(ticket.claimant.iter().map(|it| (it.framework, &it.claim)));
        }
        found.retain(|(index, _)| {
            let record = self.purpose(*index).and_then(|it| it.record);
            record.is_some_and(|it| !claims.contains(&(it.framework, &it.claim.id)))
        });
        found
    }

    /// The tickets for a guarantee that have recently given way.
    fn displaced_owners(&self) -> impl Iterator<Item = &Ticket> {
        let displaced = &self.sources.preemption.past.displaced;
        let closed = self.sources.state.closed_tickets().rev();
        closed
            .take_while(|it| it.ended.unwrap_or_default().after(MEMORY) > self.sources.now)
            .filter(|it| is_for_guarantee(it.cause) && displaced.contains_key(&it.id))
    }
}
