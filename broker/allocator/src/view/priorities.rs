//! Stores the rank and weight correction that [`crate::usage`] computes for each role.

use std::collections::BTreeMap;

use mete_model::RolePath;

use super::{UsagePriority, View};

/// A weight in thousandths after so many steps. It is zero only if it was.
pub(crate) fn corrected(weight_milli: u32, steps: i8) -> u32 {
    if steps == 0 || weight_milli == 0 {
        return weight_milli;
    }
    let fifths: u128 = if steps & 1 == 0 { 5 } else { 7 };
    let weight = fifths.saturating_mul(weight_milli.into());
    let doublings = u32::from((steps >> 1).unsigned_abs());
    let weight = if steps > 0 {
        weight.wrapping_shl(doublings)
    } else {
        weight.wrapping_shr(doublings)
    };
    u32::try_from(weight / 5).unwrap_or(u32::MAX).max(1)
}

impl View {
    /// A role's position by tier and recent usage, from 1. Equal roles share one.
    #[must_use]
    pub fn usage_rank(&self, role: &RolePath) -> Option<u32> {
        self.priorities.get(role).map(|it| it.rank)
    }

    /// Returns whether a weight has changed.
    pub(crate) fn set_priorities(&mut self, priorities: BTreeMap<RolePath, UsagePriority>) -> bool {
        let mut has_changed = false;
        for number in 0..self.role_entries.end() {
            let new = self
                .role_entries
                .key(number)
                .and_then(|it| priorities.get(it));
            let new = new.copied().unwrap_or_default();
            if let Some(entry) = self.role_entries.at_mut(number) {
                entry.priority.rank = new.rank;
                has_changed |= std::mem::replace(&mut entry.priority, new) != new;
            }
        }
        self.priorities = priorities;
        has_changed
    }
}
