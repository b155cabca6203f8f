//! Shrinks or cancels the tickets that have lost the right to their victims.
//!
//! An indivisible victim was justified by a gain that may have shrunk. A shared victim was chosen for
//! another ticket, which may have ended. A claim that displaces a ticket may take what the victims'
//! role borrowed.

use std::collections::BTreeSet;

use mete_allocator::reclaim::{Booking, IDLE_GPUS, Surplus};
use mete_model::RolePath;
use mete_model::quota::{Cause, TicketId};
use mete_state::VictimEnd;

use super::planning::{Cancellation, Draft, Planning, is_for_guarantee};
use super::review::{is_revisable, must_justify_victim};
use super::snapshot::Sources;

impl Planning<'_> {
    pub(super) fn recheck(&mut self) {
        let (mut inheriting, mut checked) = (
            tickets_with_inherited_victims(self.sources),
            BTreeSet::new(),
        );
        for (index, ticket) in self.open.clone().into_iter().enumerate() {
            if !is_revisable(ticket)
                || checked.contains(&index)
                || ticket.cause != Cause::R1L && !inheriting.contains(&ticket.id)
            {
                continue;
            }
            let mut victims = self.schedule.bookings()[index].victims.clone();
            victims.retain(|unit| self.schedule.bookings_of(*unit).min() == Some(index));
            if self.may_take(index, &victims) {
                continue;
            }
            let (sharers, bookings) = (self.sharers(&victims), self.schedule.bookings());
            let (old, end) = (bookings[index].clone(), bookings.len());
            if sharers.len() == 1 && self.keep_part(index, &old, end) {
                self.revised.insert(index);
                continue;
            }
            for other in sharers {
                if self.open[other].role == ticket.role {
                    self.schedule.replace(other, Booking::default());
                    self.cancelled.insert(other, Cancellation::NotEntitled);
                    self.revised.remove(&other);
                    checked.insert(other);
                } else {
                    inheriting.insert(self.open[other].id);
                }
            }
        }
    }

    /// Puts back the tickets that were suspended for the bookings from `first` on, and cancels those
    /// that have lost their room or their victims. If that would leave a victim that no booking may
    /// take, or delay an owner, it withdraws the new bookings instead and returns false. Tasks of `owner`
    /// pass to it.
    pub(super) fn resume(
        &mut self,
        suspended: Vec<(usize, Booking)>,
        first: usize,
        owner: Option<&RolePath>,
    ) -> bool {
        let has_new = first < self.schedule.bookings().len();
        let surplus = if has_new {
            self.schedule.surplus()
        } else {
            Surplus::default()
        };
        let (mut lost, mut kept) = (Vec::new(), Vec::new());
        for (index, booking) in suspended {
            self.taken_over.extend(booking.victims.iter().filter(|it| {
                index < self.open.len() && Some(&self.snapshot.runs[**it].role) == owner
            }));
            self.schedule.replace(index, booking);
            if has_new && !self.schedule.fits_without(index, &surplus) {
                lost.push((index, self.schedule.replace(index, Booking::default())));
            } else if has_new && self.open.get(index).copied().is_some_and(is_revisable) {
                kept.push(index);
            }
        }
        lost.extend(self.withdraw_rivals(&kept, first));
        let stands = self.pass_victims(&lost, first) && self.keep_deadlines(&lost, first);
        if !stands {
            self.withdraw(first);
        } else if !lost.is_empty() {
            self.displacing
                .extend(first..self.schedule.bookings().len());
        }
        for (index, booking) in lost {
            if !stands {
                self.schedule.replace(index, booking);
            } else if index >= self.open.len() {
                self.drafts.remove(&index);
            } else if self.schedule.bookings()[index].slots.is_empty() {
                self.revised.remove(&index);
                self.cancelled.insert(index, Cancellation::Displaced);
            } else {
                self.revised.insert(index);
            }
        }
        self.taken_over
            .retain(|unit| self.schedule.bookings_of(*unit).min() >= Some(self.open.len()));
        stands
    }

    /// Withdraws the tickets whose victims' roles cannot also lose the victims of the bookings from
    /// `first` on. Between two bookings for a guarantee, the open one keeps victims that it may take.
    fn withdraw_rivals(&mut self, tickets: &[usize], first: usize) -> Vec<(usize, Booking)> {
        let (new, mut lost) = (first..self.schedule.bookings().len(), Vec::new());
        let losers: BTreeSet<usize> = self.schedule.bookings()[first..]
            .iter()
            .flat_map(|it| &it.victims)
            .flat_map(|it| self.owners(*it))
            .collect();
        let by_band = new.clone().any(|it| self.cause(it) == Some(Cause::R0));
        let mut is_safe = tickets.is_empty() || self.audit(new.clone());
        for &index in tickets.iter().rev() {
            let mut victims = self.schedule.bookings()[index].victims.clone();
            victims.retain(|unit| {
                self.schedule.bookings_of(*unit).min() == Some(index)
                    && self.owners(*unit).any(|it| losers.contains(&it))
            });
            let may_stay = is_safe || !by_band && is_for_guarantee(self.open[index].cause);
            if !(victims.is_empty() || may_stay && self.may_take(index, &victims)) {
                lost.push((index, self.schedule.replace(index, Booking::default())));
                is_safe = is_safe || self.audit(new.clone());
            }
        }
        lost
    }

    /// Whether the bookings from `first` on, and those that shared victims with the `lost` ones, may take
    /// all that they name.
    fn pass_victims(&mut self, lost: &[(usize, Booking)], first: usize) -> bool {
        let mut orphans: BTreeSet<usize> = lost
            .iter()
            .flat_map(|(_, it)| it.victims.iter().copied())
            .collect();
        let sharers = self.sharers(&orphans);
        orphans.retain(|unit| {
            self.schedule
                .bookings_of(*unit)
                .any(|it| it < self.open.len())
                && !self.taken_over.contains(unit)
        });
        for &other in &sharers {
            let mut victims = self.schedule.bookings()[other].victims.clone();
            victims.retain(|it| orphans.contains(it));
            if self.purpose(other).is_some() && self.may_take(other, &victims) {
                orphans.retain(|it| !victims.contains(it));
            }
        }
        orphans.is_empty() && self.audit((first..self.schedule.bookings().len()).chain(sharers))
    }

    /// Whether some victims of a booking cost no role any of its guarantee, once all others have ended.
    pub(super) fn are_borrowed(&mut self, index: usize, victims: &[usize]) -> bool {
        // Fair share is rechecked against guarantees alone.
        self.may_take_by(index, victims, Some(Cause::R2))
    }

    /// The roles with a guarantee that a unit counts against.
    fn owners(&self, unit: usize) -> impl Iterator<Item = usize> {
        let cluster = self.planner().cluster();
        self.planner()
            .up(cluster.units[unit].role)
            .filter(|it| !cluster.roles[*it].guarantee.is_zero())
    }

    /// The bookings that name any of these victims.
    pub(super) fn sharers<'v>(
        &self,
        victims: impl IntoIterator<Item = &'v usize>,
    ) -> BTreeSet<usize> {
        victims
            .into_iter()
            .flat_map(|it| self.schedule.bookings_of(*it))
            .collect()
    }

    /// Whether a booking's claim could take some of its victims, were they not under notice.
    pub(super) fn may_take(&mut self, index: usize, victims: &[usize]) -> bool {
        self.may_take_by(index, victims, None)
    }

    /// The same by a given rule, or else the booking's own.
    fn may_take_by(&mut self, index: usize, victims: &[usize], rule: Option<Cause>) -> bool {
        let purpose = self
            .purpose(index)
            .filter(|it| !victims.is_empty() && !matches!(it.cause, Cause::Move | IDLE_GPUS));
        let Some(Draft {
            cause,
            record: Some(record),
            ..
        }) = purpose
        else {
            return true;
        };
        let Some(mut claimant) = self
            .claimants(record, self.open.get(index).map(|it| it.id).as_slice())
            .pop()
        else {
            return true;
        };
        claimant.band = self
            .sources
            .state
            .terms_of(record.framework, &record.claim)
            .band;
        claimant.count = 1;
        for (other, booking) in self.schedule.bookings().iter().enumerate() {
            if booking.role == claimant.role && self.cause(other).is_some_and(is_for_guarantee) {
                claimant.other_demand.add(&booking.charge());
            }
        }
        let booking = Booking {
            victims: victims.to_vec(),
            ..self.schedule.bookings()[index].clone()
        };
        let old: Vec<_> = self
            .sharers(victims)
            .into_iter()
            .map(|it| (it, self.schedule.replace(it, Booking::default())))
            .collect();
        let stands = self
            .planner()
            .may_take(&claimant, &booking, rule.unwrap_or(cause));
        for (other, booking) in old {
            self.schedule.replace(other, booking);
        }
        stands
    }
}

/// The open tickets with a victim that a ticket of another role or rule has spared since.
fn tickets_with_inherited_victims(sources: Sources<'_>) -> BTreeSet<TicketId> {
    let (state, displaced) = (sources.state, &sources.preemption.past.displaced);
    let oldest = state.open_tickets().map(|it| it.opened).min();
    let closed = state
        .closed_tickets()
        .rev()
        .take_while(|it| it.ended >= oldest);
    let inheriting = closed.chain(state.open_tickets()).flat_map(|first| {
        let spared = first
            .victims()
            .filter(|(_, it)| it.end == VictimEnd::Spared);
        spared
            .filter_map(|(_, it)| state.ticket_of_run(it.framework, &it.run))
            .filter(move |next| {
                must_justify_victim(next, first)
                    && first.ended.is_none_or(|ended| {
                        next.opened < ended
                            || next.opened == ended && !displaced.contains_key(&first.id)
                    })
            })
    });
    inheriting.map(|it| it.id).collect()
}
