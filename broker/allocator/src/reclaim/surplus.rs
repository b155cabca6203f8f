//! The quota that victims free beyond what their bookings need.
//!
//! Only a booking that names such a victim waits for its end. Any other could start while the victim
//! still runs, and exceed a limit or use a reserve.

use std::collections::BTreeMap;

use mete_model::quota::{Charge, Kind};

use super::schedule::Schedule;

/// By victim: the quota that no booking draws on.
#[derive(Debug, Default)]
pub struct Surplus(BTreeMap<usize, Charge>);

impl Schedule<'_> {
    /// The surplus of the victims that are not ending yet.
    #[must_use]
    pub fn surplus(&self) -> Surplus {
        let mut left = BTreeMap::new();
        for booking in self.bookings.iter().filter(|it| !it.slots.is_empty()) {
            let mut need = booking.charge();
            for &unit in &booking.victims {
                let supply = left
                    .entry(unit)
                    .or_insert_with(|| self.planner.charge(unit).clone());
                let wanted = need.clone();
                need.subtract(supply);
                supply.subtract(&wanted);
            }
        }
        left.retain(|unit, it| !it.is_zero() && self.planner.unit(*unit).ends.is_none());
        Surplus(left)
    }

    /// The surplus below `top` that a booking does not wait for, except what returns to a reserve.
    pub(super) fn withheld(&self, surplus: &Surplus, index: usize, top: usize, kind: &Kind) -> u64 {
        let (planner, booking) = (&self.planner, &self.bookings[index]);
        let foreign = surplus.0.iter().filter(|(unit, _)| {
            planner.is_below(planner.unit(**unit).role, top)
                && self.bookings_of(**unit).all(|it| it != index)
        });
        let amounts = foreign.map(|(unit, left)| {
            let branch = planner
                .up(planner.unit(*unit).role)
                .take_while(|it| !planner.is_below(booking.role, *it));
            let idle = branch.map(|role| {
                let reserve = planner.cluster().roles[role].reserve.get(kind);
                reserve.saturating_sub(planner.counted(role, kind))
            });
            left.get(kind).saturating_sub(idle.max().unwrap_or(0))
        });
        amounts.fold(0, u64::saturating_add)
    }
}
