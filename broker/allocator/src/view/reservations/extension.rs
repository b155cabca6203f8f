//! Finds the reservations that rely on running tasks to end at their present time limit.

use std::ops::Range;

use mete_model::{AgentId, Resources, RolePath, Timestamp};

use crate::view::View;
use crate::view::reserved::{Key, Reservation};

impl View {
    /// The reservations that would start later if tasks of `role`, which hold `held` on an agent,
    /// ran on through `extra`.
    pub fn delayed_by<'a>(
        &'a self,
        (role, agent, held): (&'a RolePath, AgentId, &'a Resources),
        extra: Range<Timestamp>,
    ) -> impl Iterator<Item = &'a Reservation> {
        let all = self.reservations.by_claim.iter();
        let due = all.filter(move |(_, it)| !it.is_paused && extra.contains(&it.until));
        due.filter(move |(key, it)| {
            !it.in_role.is_empty() && role.is_within(&it.role)
                || !it.counted.is_empty() && !held.counted.is_empty()
                || self.fits_beside(key, it, agent, &Resources::default())
                    && !self.fits_beside(key, it, agent, held)
        })
        .map(|(_, it)| it)
    }

    /// Whether a reservation, and those that still run when it starts, fit an agent beside `held`.
    fn fits_beside(
        &self,
        key: &Key,
        reservation: &Reservation,
        agent: AgentId,
        held: &Resources,
    ) -> bool {
        let Some((place, node)) = reservation.places.get(&agent).zip(self.agent(agent)) else {
            return true;
        };
        let mut rest = node.free.clone();
        rest.add(&place.freed);
        rest.saturating_subtract(held);
        let runs_on = |other: &&Key| {
            self.planned_end(other, &reservation.role)
                .is_none_or(|end| end > reservation.until)
        };
        let earlier = self.reservations_on(agent).take_while(|it| *it != key);
        for other in earlier.filter(runs_on) {
            self.subtract_reserved(other, (agent, &mut rest), false);
        }
        self.subtract_reserved(key, (agent, &mut rest), false)
    }
}
