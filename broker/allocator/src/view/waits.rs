//! Remembers how long the first claims of each role have waited without a start, and which roles
//! have had more than their share through a reservation.

use std::collections::BTreeSet;

use mete_model::quota::Holdback;
use mete_model::{Span, Timestamp};

use super::store::View;
use super::{BesideOwners, Cooldown};

/// A cooldown is logged in these steps, so that its copy changes seldom.
const COOLDOWN_STEP: Span = Span::minutes(1);

impl View {
    /// What the next leader must know of the claims that have started by reservations.
    #[must_use]
    pub fn holdbacks(&self) -> Vec<Holdback> {
        let waits = &self.waits;
        let roles = BTreeSet::from_iter(waits.cooldowns.keys().chain(waits.started.keys()));
        let holdbacks = roles.into_iter().map(|role| {
            let (cooldown, started) = (waits.cooldowns.get(role), waits.started.get(role));
            let left = cooldown.map_or(0, |it| it.until.since(it.updated).0);
            let amounts = |of: fn(&BesideOwners) -> u64| {
                let bounds = started.into_iter().flat_map(|it| &it.1);
                let amounts =
                    bounds.filter_map(|it| Some((self.kind_name(it.kind)?.clone(), of(it))));
                amounts.collect()
            };
            Holdback {
                role: role.clone(),
                cooldown: Span(left.next_multiple_of(COOLDOWN_STEP.0)),
                width: cooldown
                    .and_then(|it| it.running.clone())
                    .into_iter()
                    .collect(),
                claim: started.map(|it| it.0.clone()),
                need: amounts(|it| it.need),
                room: amounts(|it| it.room),
            }
        });
        holdbacks.collect()
    }

    /// Continues with a holdback of the previous leader.
    pub fn restore_holdback(&mut self, holdback: &Holdback, now: Timestamp) {
        let (role, running) = (&holdback.role, holdback.width.clone().pop_first());
        if running.is_some() || holdback.cooldown > Span::ZERO {
            let cooldown = Cooldown {
                running,
                updated: now,
                until: now.after(holdback.cooldown),
            };
            self.waits.cooldowns.insert(role.clone(), cooldown);
        }
        if let Some(claim) = holdback.claim.clone() {
            let bounds = holdback.need.iter().map(|(kind, need)| BesideOwners {
                kind: self.kinds.number(kind),
                need: *need,
                room: holdback.room.get(kind).copied().unwrap_or(0),
                lasts: true,
            });
            let bounds = bounds.collect();
            self.waits.started.insert(role.clone(), (claim, bounds));
        }
    }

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
    use mete_model::RolePath;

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
