//! Starts usage recording, charges idle GPUs, and sets and enforces the retention of its records.

use mete_model::{Span, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, masters};
use crate::ACCOUNTING_LEVEL;
use crate::accounting::{Account, Changes, UsageWindow};
use crate::cow_map::CowMap;
use crate::effect::Verdict;
use crate::limits::{DEFAULT_USAGE_RETENTION, USAGE_RETENTION_DAYS};
use crate::recent_usage::{RecentUsage, UsageDecay};
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct SetRetention(Span);

pub(crate) fn set_retention(
    state: &State,
    retention: Span,
    actor: &str,
) -> Result<SetRetention, Rejection> {
    masters::require_level(state, ACCOUNTING_LEVEL, "accounting")?;
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    if !(Span::days(1)..=Span::days(USAGE_RETENTION_DAYS)).contains(&retention) {
        let fault = format!("must be 1 to {USAGE_RETENTION_DAYS} days, not {retention}");
        return Err(Rejection::field("retention", fault));
    }
    Ok(SetRetention(retention))
}

impl Plan for SetRetention {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, _: &mut ApplyContext) -> Verdict {
        if let Some(window) = &mut state.accounting.window {
            window.retention = self.0;
        }
        state.timeline.skipped = Span::ZERO;
        Verdict::Done
    }
}

#[derive(Debug)]
pub(crate) struct ChargeIdleGpus<'a>(&'a [(Account, Span)]);

pub(crate) fn charge_idle_gpus<'a>(
    state: &State,
    times: &'a [(Account, Span)],
) -> Result<ChargeIdleGpus<'a>, Rejection> {
    masters::require_level(state, crate::GPU_LEVEL, "idle GPU time")?;
    Ok(ChargeIdleGpus(times))
}

impl Plan for ChargeIdleGpus<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        for (account, time) in self.0 {
            let changes = Changes {
                idle_gpu_ms: time.0,
                ..Changes::default()
            };
            state.accounting.add(Some(ctx.at), account.clone(), changes);
        }
        Verdict::Done
    }
}

impl State {
    /// Runs after every command. Starts recording once all masters can, and trims the records.
    pub(crate) fn maintain_accounting(&mut self) {
        let now = self.meta.clock;
        if self.accounting.window.is_none() && self.meta.level >= ACCOUNTING_LEVEL {
            self.accounting.window = Some(UsageWindow {
                retention: DEFAULT_USAGE_RETENTION,
                since: now,
                hourly_since: Timestamp(0),
                backup: None,
            });
            let runs = self.runs.values().flat_map(CowMap::values);
            for run in runs.filter(|run| !run.phase.is_terminal()) {
                self.accounting.start(run, now);
            }
        }
        if self.next_renewal().is_some_and(|it| it <= now) {
            self.renew_budgets();
        }
        self.accounting.trim(now, self.timeline.skipped);
        self.maintain_recent_usage(now);
    }

    /// Follows the half-life setting. Recording begins once a run holds something.
    fn maintain_recent_usage(&mut self, now: Timestamp) {
        let Some(half_life) = self.usage_half_life() else {
            self.accounting.recent = RecentUsage::default();
            return;
        };
        if !self.accounting.recent.has_users && self.level() >= crate::POLICY_LEVEL {
            self.begin_user_usage(now);
        }
        let recent = &mut self.accounting.recent;
        recent.set_half_life(half_life, now);
        if recent.decay.is_none() && !self.ledger.all().is_zero() {
            recent.decay = Some(UsageDecay {
                since: now,
                half_life,
            });
            let runs = self.runs.values().flat_map(CowMap::values);
            for run in runs.filter(|run| !run.phase.is_terminal()) {
                recent.change(run, now, u64::saturating_add);
            }
        }
    }
}
