//! Remembers how long the first claims of each role have waited without a start, and which roles
//! have had more than their share through a reservation.

use std::collections::BTreeMap;

use mete_model::quota::Kind;
use mete_model::{ClaimId, FrameworkId, RolePath, Timestamp};

use super::reservations::owners::BesideOwners;
use super::store::View;

/// Only [`crate::reservation::compute`] adds and removes records.
#[derive(Clone, Debug, Default)]
pub(crate) struct Waits {
    pub(crate) claims: BTreeMap<(FrameworkId, ClaimId), Wait>,
    pub(crate) cooldowns: BTreeMap<RolePath, Cooldown>,
    /// The claim that each role has started by a reservation, while its bounds last.
    pub(crate) started: BTreeMap<RolePath, ((FrameworkId, ClaimId), Vec<BesideOwners>)>,
}

/// A claim within its role's `reserve_depth`. The record ends when one of its tasks is offered.
#[derive(Clone, Debug)]
pub(crate) struct Wait {
    pub(crate) role: RolePath,
    pub(crate) first_seen: Timestamp,
    pub(crate) remaining: u32,
    /// An earlier task of the claim was offered while it had a reservation.
    pub(crate) has_started: bool,
    /// Its next tasks are within a guarantee.
    pub(crate) is_owned: bool,
    /// Since when it goes before the fair share of other roles.
    pub(crate) starving_since: Option<Timestamp>,
    /// If it is wider than its role's target: the kind in which it is widest, and its need.
    pub(crate) width: Option<(Kind, u64)>,
    /// The bounds of its reservation that last while it runs.
    pub(crate) lasting: Vec<BesideOwners>,
}

/// The time for which a role's wide claims wait after one of them has started.
#[derive(Clone, Debug)]
pub(crate) struct Cooldown {
    /// The width of that claim, while it runs.
    pub(crate) running: Option<(Kind, u64)>,
    pub(crate) updated: Timestamp,
    pub(crate) until: Timestamp,
}

impl View {
    /// Follows a jump of the clock by `by` milliseconds, so that waits keep their lengths.
    pub fn move_clock(&mut self, by: i64) {
        let shift = |at: &mut Timestamp| at.0 = at.0.saturating_add_signed(by);
        for wait in self.waits.claims.values_mut() {
            shift(&mut wait.first_seen);
            wait.starving_since.iter_mut().for_each(shift);
        }
        for cooldown in self.waits.cooldowns.values_mut() {
            shift(&mut cooldown.updated);
            shift(&mut cooldown.until);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_follows_clock() {
        let (mut view, role) = (View::default(), RolePath::new("a").expect("a role"));
        let cooldown = Cooldown {
            running: None,
            updated: Timestamp(1000),
            until: Timestamp(1500),
        };
        view.waits.cooldowns.insert(role.clone(), cooldown);
        view.move_clock(-900);
        assert_eq!(view.waits.cooldowns[&role].until, Timestamp(600));
    }
}
