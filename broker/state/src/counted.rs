//! Accounts for cluster-wide counted resources, such as floating licences: the total, the free
//! amount and what tickets hold for their claims.

use mete_model::quota::{Charge, TicketId};
use mete_model::{Counts, Resources};

use crate::shared_victims::Leftovers;
use crate::state::State;
use crate::ticket::{Place, Ticket};

impl State {
    /// The totals set at the root of the role tree.
    #[must_use]
    pub fn counted_total(&self) -> Counts {
        let total = self.meta.root.counted.iter();
        let total: Charge = total.map(|(kind, total)| (kind.clone(), *total)).collect();
        total.counted()
    }

    /// The amounts not granted. Zero if a total was lowered below its usage.
    #[must_use]
    pub fn counted_free(&self) -> Counts {
        let mut free = self.counted_total();
        if !free.is_empty() {
            free.subtract(&self.used_in_all().counted());
        }
        free
    }

    /// The amounts that open tickets hold for their claims, oldest ticket first.
    #[must_use]
    pub fn counted_earmarked(&self) -> Vec<(&Ticket, Counts)> {
        let mut earmarked = Vec::new();
        if self.tickets.open.is_empty() {
            return earmarked;
        }
        let (mut free, mut leftovers) = (self.counted_free(), Leftovers::default());
        for ticket in self.open_tickets() {
            if free.is_empty() {
                break;
            }
            let mut wanted = ticket.counted_need();
            if wanted.is_empty() {
                continue;
            }
            let need = Resources {
                counted: wanted.clone(),
                ..Resources::default()
            };
            wanted.subtract(
                &leftovers
                    .draw(self, ticket.live().map(|(_, it)| it), need)
                    .counted,
            );
            let part = wanted.within(&free);
            if !part.is_empty() {
                free.subtract(&part);
                earmarked.push((ticket, part));
            }
        }
        earmarked
    }

    pub(crate) fn counted_of_live(&self, ticket: &Ticket) -> Counts {
        let mut held = Counts::NONE;
        for (_, victim) in ticket.live() {
            if let Some(run) = self.run(victim.framework, &victim.run) {
                held.add(&run.resources.counted);
            }
        }
        held
    }

    /// Open tickets that need counted resources.
    pub(crate) fn tickets_with_counted(&self) -> impl Iterator<Item = TicketId> {
        let open = self.open_tickets();
        let with_counted = open.filter(|ticket| !ticket.counted_need().is_empty());
        with_counted.map(|ticket| ticket.id)
    }

    /// What a taken-out ticket will have once its victims have ended, less what older tickets hold.
    /// Usage above a lowered total is covered first.
    pub(crate) fn counted_after_victims(&self, ticket: &Ticket) -> Counts {
        let mut others = self.used_in_all().counted();
        others.subtract(&self.counted_of_live(ticket));
        let mut free = self.counted_total();
        free.subtract(&others);
        let earmarked = self.counted_earmarked().into_iter();
        for (_, earmarked) in earmarked.filter(|(of, _)| of.id < ticket.id) {
            free.subtract(&earmarked);
        }
        free
    }

    /// What a ticket would have with the victims of `placements`, once all other tickets are served.
    pub(crate) fn counted_left_for(&self, id: TicketId, placements: &[Place]) -> Counts {
        let mut leftovers = Leftovers::default();
        for other in self.open_tickets().filter(|it| it.id != id) {
            let need = Resources {
                counted: other.counted_need(),
                ..Resources::default()
            };
            leftovers.draw(self, other.live().map(|(_, it)| it), need);
        }
        let victims = placements.iter().flat_map(Place::live);
        let mut left = self.counted_total();
        left.add(&leftovers.draw(self, victims, Resources::default()).counted);
        left.subtract(&self.used_in_all().counted());
        for (other, earmarked) in self.counted_earmarked() {
            if other.id != id {
                left.subtract(&earmarked);
            }
        }
        left
    }

    /// The free amounts that no ticket in the state holds.
    pub(crate) fn counted_available(&self) -> Counts {
        let mut free = self.counted_free();
        for (_, earmarked) in self.counted_earmarked() {
            free.subtract(&earmarked);
        }
        free
    }
}

impl Ticket {
    /// The counted resources that its slots need.
    pub(crate) fn counted_need(&self) -> Counts {
        counted_of(self.places.iter().flat_map(|placement| &placement.slots))
    }
}

/// The counted resources that these slots need.
pub(crate) fn counted_of<'a>(slots: impl Iterator<Item = &'a Resources>) -> Counts {
    let mut need = Counts::NONE;
    slots.for_each(|slot| need.add(&slot.counted));
    need
}
