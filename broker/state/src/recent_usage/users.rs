//! The recent usage of each user in each role.

use std::sync::Arc;

use super::{Meter, RecentUsage};
use crate::account::Account;
use crate::limits::USER_METERS;
use crate::record::Run;

impl RecentUsage {
    /// The meter of a run's user; `None` for a run without one.
    pub(crate) fn meter_of(&mut self, run: &Run) -> Option<&mut Meter> {
        let account = self.has_users.then(|| Account::of_user(run))?;
        if account.user.is_empty() {
            return None;
        }
        if !self.users.contains_key(&account) {
            self.make_room();
            self.users.insert(account.clone(), Arc::default());
        }
        self.users.get_mut(&account).map(Arc::make_mut)
    }

    /// At the limit, forgets the users who have been idle longest.
    fn make_room(&mut self) {
        if self.users.len() < USER_METERS {
            return;
        }
        let idle = self.users.iter().filter(|(_, it)| it.held.is_empty());
        let mut idle: Vec<_> = idle.map(|(account, it)| (it.at, account.clone())).collect();
        idle.sort();
        for (_, account) in idle.iter().take(USER_METERS / 4) {
            self.users.remove(account);
        }
    }
}
