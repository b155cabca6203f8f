//! Remembers how long the first claims of each role have waited without a start, and which roles
//! have had more than their share through a reservation.

use mete_model::Timestamp;

use super::store::View;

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
    use mete_model::RolePath;

    use super::*;
    use crate::view::Cooldown;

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
