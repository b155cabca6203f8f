//! The recent usage of each user in each role.

use std::sync::Arc;

use mete_model::quota::{Charge, Kind};
use mete_model::{ClassPath, Span, Timestamp};

use super::{MeanUsage, Meter, RecentUsage, fixed};
use crate::accounting::{Account, Amounts};
use crate::limits::USER_METERS;
use crate::record::Run;
use crate::state::State;

impl RecentUsage {
    /// The meter of a run's user; `None` for a run without one.
    pub(super) fn meter_of(&mut self, run: &Run) -> Option<&mut Meter> {
        let account = Some(run).filter(|_| self.has_users).map(Account::of)?;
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

impl State {
    /// Begins to record users. The usage reports supply the last half-life, so that an upgrade does
    /// not make everyone a newcomer.
    pub(crate) fn begin_user_usage(&mut self, now: Timestamp) {
        self.accounting.recent.has_users = true;
        let Some(decay) = self.accounting.recent.decay else {
            return;
        };
        let since = Timestamp(now.0.saturating_sub(decay.half_life.0)).max(decay.since);
        let report = self.accounting.report(since..now, now);
        let accounts = report.iter().flat_map(|it| &it.accounts);
        let meters = accounts
            .filter(|(it, _)| !it.user.is_empty())
            .map(|(account, used)| {
                let meter = Meter {
                    at: now,
                    mean: mean_of(*used, decay.half_life),
                    ..Meter::default()
                };
                ((*account).clone(), Arc::new(meter))
            });
        for (account, meter) in meters.take(USER_METERS).collect::<Vec<_>>() {
            self.accounting.recent.users.insert(account, meter);
        }
        let runs = self.runs.values().flat_map(|it| it.values());
        for run in runs.filter(|run| !run.phase.is_terminal()) {
            if let Some(meter) = self.accounting.recent.meter_of(run) {
                meter.change(
                    &Charge::of(&run.resources),
                    (now, decay),
                    u64::saturating_add,
                );
            }
        }
    }

    /// Each user with recorded usage: the decayed mean of what they held, and what they hold now.
    pub fn user_usage(
        &self,
        now: Timestamp,
    ) -> impl Iterator<Item = (&Account, MeanUsage, &Meter)> {
        let (recent, now) = (&self.accounting.recent, now.max(self.meta.clock));
        let users = recent.users.iter();
        users.filter_map(move |(account, it)| Some((account, it.read(now, recent.decay?), &**it)))
    }

    /// A user's usage at `at` as one number, if their runs last until then. Unlike the mean, it
    /// halves in exactly each half-life while they hold nothing.
    #[must_use]
    pub fn decayed_usage(&self, account: &Account, at: Timestamp) -> u128 {
        let recent = &self.accounting.recent;
        let Some((meter, decay)) = recent.users.get(account).zip(recent.decay) else {
            return 0;
        };
        let mut meter = Meter::clone(meter);
        meter.advance(at, decay.half_life);
        self.measure_usage(&meter.mean)
    }
}

/// The mean that results from using so much evenly during the last half-life, which weighs a half.
fn mean_of(Amounts(used): Amounts, half_life: Span) -> MeanUsage {
    let gpu = ClassPath::new("gpu").map(Kind::Device);
    let kinds = [Kind::Cpu, Kind::Memory].into_iter().chain(gpu);
    let means = kinds.zip(used).filter_map(|(kind, used)| {
        let per_ms = fixed(1).checked_div(u128::from(half_life.0).saturating_mul(2))?;
        Some((kind, u128::try_from(used).ok()?.saturating_mul(per_ms)))
    });
    MeanUsage(means.filter(|it| it.1 > 0).collect())
}
