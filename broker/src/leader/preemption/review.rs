//! Spares the victims that all tickets together can do without.
//!
//! Claims are planned one after another, so a later victim or a task that has ended may leave room
//! for an earlier claim. Its ticket then moves there, and keeps its deadline.

use std::collections::{BTreeMap, BTreeSet};

use mete_allocator::reclaim::{Booking, Claimant};
use mete_model::quota::Cause;
use mete_state::{ClaimRecord, SHARING_LEVEL, Ticket, TicketPhase};

use super::planning::{Planning, is_for_guarantee};

/// Bookings that one review places again.
const MAX_PLACEMENTS: usize = 256;

/// With at most so many bookings, all may move to spare a victim. Otherwise only its own do.
const FEW_BOOKINGS: usize = 32;

pub(super) fn is_revisable(ticket: &Ticket) -> bool {
    ticket.claimant.is_some() && ticket.phase < TicketPhase::Releasing
}

/// Whether a ticket must justify a victim itself once the ticket that chose it has spared it.
pub(super) fn must_justify_victim(next: &Ticket, first: &Ticket) -> bool {
    (&next.role, next.cause) != (&first.role, first.cause)
        && (is_for_guarantee(next.cause) || next.cause == Cause::R0)
}

/// The claims and causes of the bookings that may move, by index.
type Movable<'a> = BTreeMap<usize, (&'a ClaimRecord, Cause)>;

impl<'a> Planning<'a> {
    /// Reviews the bookings, if there are new ones or the cluster has changed.
    pub(super) fn review(&mut self, has_changed: bool) {
        let has_victims = |index: &usize| !self.schedule.bookings()[*index].victims.is_empty();
        let is_due = has_changed || self.drafts.keys().any(has_victims);
        if !is_due || self.sources.state.level() < SHARING_LEVEL {
            return;
        }
        for index in (self.open.len()..self.schedule.bookings().len())
            .filter(|it| !self.drafts.contains_key(it))
        {
            self.schedule.replace(index, Booking::default());
        }
        let (movable, mut tried, mut budget) = (self.movable(), BTreeSet::new(), MAX_PLACEMENTS);
        let mut sets = self.schedule.dispensable().into_iter();
        while let Some(units) = sets.next() {
            let own: BTreeSet<usize> = units
                .iter()
                .flat_map(|it| self.schedule.bookings_of(*it))
                .collect();
            if !tried.insert(units[0]) || !own.iter().all(|it| movable.contains_key(it)) {
                continue;
            }
            let all = (own.len() < movable.len() && movable.len() <= FEW_BOOKINGS)
                .then(|| movable.keys().copied().collect());
            for indexes in [own].into_iter().chain(all) {
                let Some(left) = budget.checked_sub(indexes.len()) else {
                    break;
                };
                budget = left;
                if self.spare(&units, indexes, &movable) {
                    sets = self.schedule.dispensable().into_iter();
                    break;
                }
            }
        }
    }

    fn movable(&self) -> Movable<'a> {
        let (state, earmarks) = (self.sources.state, self.sources.offers.earmarks());
        let open = self.open.iter().enumerate().filter_map(|(index, ticket)| {
            let is_free = is_revisable(ticket)
                && earmarks.slots_of(&[*ticket]) == 0
                && !self.cancelled.contains_key(&index);
            let claimant = ticket.claimant.as_ref().filter(|_| is_free)?;
            Some((
                index,
                (
                    state.claim(claimant.framework, &claimant.claim)?,
                    ticket.cause,
                ),
            ))
        });
        let drafts = self
            .drafts
            .iter()
            .filter_map(|(index, it)| Some((*index, (it.record?, it.cause))));
        let all: Movable<'a> = open.chain(drafts).collect();
        // Two bookings of one spread could move to the same domain.
        let is_independent = |record: &ClaimRecord| {
            state.missing_sets(record) <= 1
                && self.max_switches(record).is_none()
                && (!record.claim.terms.constraints.mind_others()
                    || all.values().filter(|it| std::ptr::eq(it.0, record)).count() == 1)
        };
        all.iter()
            .filter(|(_, it)| is_independent(it.0))
            .map(|(index, it)| (*index, *it))
            .collect()
    }

    /// Places some bookings again without these victims. Changes nothing unless all fit.
    fn spare(&mut self, units: &[usize], indexes: BTreeSet<usize>, movable: &Movable<'a>) -> bool {
        // Meanwhile, bookings without slots keep the other victims under notice.
        let (first, mut old) = (self.schedule.bookings().len(), Vec::new());
        for index in indexes {
            let booking = self.schedule.replace(index, Booking::default());
            let victims = booking
                .victims
                .iter()
                .copied()
                .filter(|it| !units.contains(it))
                .collect();
            self.schedule.add(Booking {
                within: booking.within,
                victims,
                ..Booking::default()
            });
            old.push((index, booking));
        }
        old.sort_by_key(|(_, booking)| booking.within);
        let is_placed = old.iter().all(|(index, old)| {
            let new = self.place_again(*index, old, movable[index]);
            new.map(|new| self.schedule.replace(*index, new)).is_some()
        });
        self.withdraw(first);
        let moved: Vec<usize> = old
            .iter()
            .filter(|it| self.schedule.bookings()[it.0] != it.1)
            .flat_map(|(index, old)| self.sharers(&old.victims).into_iter().chain([*index]))
            .collect();
        let fits = is_placed
            && old.iter().all(|(index, _)| self.schedule.fits(*index))
            && old.iter().all(|(index, old)| self.may_revise(*index, old))
            && self.keeps_guarantees(&old)
            && self.audit(moved);
        for (index, booking) in old {
            if !fits {
                self.schedule.replace(index, booking);
            } else if index < self.open.len() && self.schedule.bookings()[index] != booking {
                self.revised.insert(index);
            }
        }
        fits
    }

    /// Whether the state would accept an open ticket's new booking, and the next recheck keep it.
    /// Revisions apply before drafts open, so its victims must be under notice already.
    fn may_revise(&mut self, index: usize, old: &Booking) -> bool {
        let new = &self.schedule.bookings()[index];
        let Some(&ticket) = self.open.get(index) else {
            return true;
        };
        let notice = |unit: usize| {
            let run = self.snapshot.runs[unit];
            self.sources.state.ticket_of_run(run.framework, &run.id)
        };
        let is_due = new == old
            || new.victims.iter().all(|&unit| {
                self.snapshot.runs[unit].kill.is_some()
                    || notice(unit).is_some_and(|it| it.deadline <= ticket.deadline)
            });
        let mut own = new.victims.clone();
        own.retain(|it| self.schedule.bookings_of(*it).min() == Some(index));
        let is_inherited = |&unit: &usize| {
            let mut sharers = self
                .schedule
                .bookings_of(unit)
                .filter_map(|it| self.open.get(it));
            notice(unit).is_some_and(|first| {
                must_justify_victim(ticket, first) && sharers.all(|it| it.id != first.id)
            })
        };
        let is_rechecked = ticket.cause == Cause::R1L && new != old || own.iter().any(is_inherited);
        is_due && (!is_rechecked || self.may_take(index, &own))
    }

    /// Whether the victims that owners have passed to other bookings since `old` are all borrowed.
    fn keeps_guarantees(&mut self, old: &[(usize, Booking)]) -> bool {
        let is_owner = |index: usize| self.cause(index).is_some_and(is_for_guarantee);
        let passed: BTreeSet<usize> = old
            .iter()
            .filter(|it| is_owner(it.0))
            .flat_map(|it| it.1.victims.iter().copied())
            .filter(|unit| !self.schedule.bookings_of(*unit).any(is_owner))
            .collect();
        old.iter().all(|(index, _)| {
            let mut victims = self.schedule.bookings()[*index].victims.clone();
            victims.retain(|it| passed.contains(it));
            self.are_borrowed(*index, &victims)
        })
    }

    /// Books as many tasks of a ticket as still fit by its deadline, after the bookings from `first` on
    /// have displaced it. Returns whether any do.
    pub(super) fn keep_part(&mut self, index: usize, old: &Booking, first: usize) -> bool {
        let (state, ticket) = (self.sources.state, self.open[index]);
        if state.level() < SHARING_LEVEL
            || !(is_for_guarantee(ticket.cause) || ticket.cause == Cause::R0)
        {
            return false;
        }
        let Some(purpose) = self.movable().remove(&index) else {
            return false;
        };
        let part = |tasks: usize| Booking {
            slots: old.slots[..tasks].to_vec(),
            ..old.clone()
        };
        let mut best = None;
        let counts: Vec<usize> = (state.min_slots(ticket).max(1)..=old.slots.len()).collect();
        let fitting = counts.partition_point(|tasks| {
            self.schedule.replace(index, part(0));
            let Some(new) = self.place_again(index, &part(*tasks), purpose) else {
                return false;
            };
            let mut own = new.victims.clone();
            own.retain(|it| self.schedule.bookings_of(*it).eq([index]));
            let is_notified = new.victims.iter().all(|it| old.victims.contains(it));
            self.schedule.replace(index, new.clone());
            let fits = is_notified
                && self.schedule.fits(index)
                && self.may_take(index, &own)
                && (own.is_empty() || self.audit(first..self.schedule.bookings().len()));
            if fits {
                best = Some(new);
            }
            fits
        });
        self.schedule.replace(index, best.unwrap_or_default());
        fitting > 0
    }

    fn place_again(
        &self,
        index: usize,
        old: &Booking,
        (record, cause): (&ClaimRecord, Cause),
    ) -> Option<Booking> {
        let (tasks, ticket) = (
            u32::try_from(old.slots.len()).ok()?,
            self.open.get(index).map(|it| it.id),
        );
        self.claimants(record, ticket.as_slice())
            .into_iter()
            .find_map(|claimant| {
                let shortens_notices = ticket.is_none() && is_for_guarantee(cause);
                let claimant = Claimant {
                    count: tasks,
                    min: tasks,
                    grace: old.within,
                    shortens_notices,
                    ..claimant
                };
                let mut plan = self.planner().place(&claimant, is_for_guarantee(cause))?;
                plan.frees_quota.clone_from(&old.frees_quota);
                Some(self.schedule.booking_for(&claimant, &plan))
                    .filter(|new| new.within == old.within && new.slots.len() == old.slots.len())
            })
    }
}
