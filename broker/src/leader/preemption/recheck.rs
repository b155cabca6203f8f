//! Cancels the tickets that have lost the right to their victims.
//!
//! An indivisible victim was justified by a gain that may have shrunk. A shared victim was chosen for
//! another ticket, which may have ended.

use std::collections::BTreeSet;

use mete_allocator::reclaim::{Booking, Claimant};
use mete_model::quota::{Cause, Charge, TicketId};
use mete_state::{State, VictimEnd};

use super::planning::{Planning, is_for_guarantee};
use super::review::is_revisable;

impl Planning<'_> {
    pub(super) fn recheck(&mut self) {
        let (inheriting, mut checked) = (
            tickets_with_inherited_victims(self.sources.state),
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
            let sharers: BTreeSet<usize> = victims
                .iter()
                .flat_map(|it| self.schedule.bookings_of(*it))
                .collect();
            let mut gain = Charge::default();
            for (other, booking) in self.open.iter().zip(self.schedule.bookings()) {
                if other.role == ticket.role && is_for_guarantee(other.cause) {
                    gain.add(&booking.charge());
                }
            }
            let old: Vec<_> = sharers
                .iter()
                .map(|it| (*it, self.schedule.replace(*it, Booking::default())))
                .collect();
            let stands = old.first().is_none_or(|(_, own)| {
                self.may_take(
                    index,
                    &Booking {
                        victims,
                        ..own.clone()
                    },
                    gain,
                )
            });
            for (other, booking) in old {
                if stands || other != index && self.open[other].role != ticket.role {
                    self.schedule.replace(other, booking);
                } else {
                    self.cancelled
                        .insert(other, "its claim may no longer take these victims");
                    checked.insert(other);
                }
            }
        }
    }

    fn may_take(&self, index: usize, booking: &Booking, other_demand: Charge) -> bool {
        let (state, ticket) = (self.sources.state, self.open[index]);
        let record = ticket
            .claimant
            .as_ref()
            .and_then(|it| state.claim(it.framework, &it.claim));
        let claimant = record.and_then(|record| {
            let (band, claimant) = (
                state.terms_of(&record.claim).band,
                self.claimants(record, Some(ticket.id)).pop()?,
            );
            Some(Claimant {
                band,
                count: 1,
                other_demand,
                ..claimant
            })
        });
        claimant.is_none_or(|it| {
            self.planner()
                .may_take(&it, booking, is_for_guarantee(ticket.cause))
        })
    }
}

/// The open tickets with a victim that a ticket of another role or rule has spared since.
fn tickets_with_inherited_victims(state: &State) -> BTreeSet<TicketId> {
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
                (&next.role, next.cause) != (&first.role, first.cause)
                    && first.ended.is_none_or(|ended| next.opened < ended)
                    && (is_for_guarantee(next.cause) || next.cause == Cause::R0)
            })
    });
    inheriting.map(|it| it.id).collect()
}
