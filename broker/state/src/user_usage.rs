//! Starts and reads the record of each user's recent usage.

use std::sync::Arc;

use mete_model::quota::{Charge, Kind};
use mete_model::{ClassPath, Span, Timestamp};

use crate::account::{Account, Amounts};
use crate::limits::USER_METERS;
use crate::recent_usage::{MeanUsage, Meter, fixed};
use crate::state::State;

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
