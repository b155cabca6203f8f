//! Budgets: which of them cover a job, and the period in which usage counts against one.

use std::ops::Range;

use super::{Cap, JobRules, Key, Limits, Measure, Policy, Scope, ScopeKind};
use crate::{RolePath, Span, Timestamp};

pub(super) const PERIODS: [&str; 5] = ["day", "week", "month", "quarter", "year"];
const DAY_MS: u64 = Span::days(1).0;

/// Billed milliseconds as hours with up to three decimals: `1000h`, `0.25h`.
#[must_use]
pub fn billed_hours(ms: u64) -> String {
    format!("{}h", crate::MilliCpu(ms.saturating_add(1800) / 3600))
}

/// Each year and month, with its days since 1970-01-01.
fn months() -> impl Iterator<Item = ((u64, u64), Range<u64>)> {
    let lengths = (1970_u64..10_000).flat_map(|year| {
        let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
        let february = if is_leap { 29 } else { 28 };
        (1..)
            .map(move |month| (year, month))
            .zip([31, february, 31, 30, 31, 30, 31, 31, 30, 31, 30, 31])
    });
    lengths.scan(0_u64, |end, (month, length)| {
        let first = std::mem::replace(end, end.saturating_add(length));
        Some((month, first..*end))
    })
}

/// The days of the period that contains `today`.
fn days_of(period: &str, today: u64) -> Option<Range<u64>> {
    let length = match period {
        "day" => return Some(today..today.saturating_add(1)),
        "week" => {
            // 1970-01-01 was a Thursday.
            let weekday = today.saturating_add(3) % 7;
            return Some(
                today.saturating_sub(weekday)..today.saturating_add(7).saturating_sub(weekday),
            );
        }
        "month" => 1,
        "quarter" => 3,
        _ => 12,
    };
    let starts = || months().step_by(length).map(|it| it.1.start);
    starts()
        .zip(starts().skip(1))
        .map(|(first, next)| first..next)
        .find(|it| it.contains(&today))
}

/// `08:30` or `08:30:15.25` in milliseconds.
fn time_of_day(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut parts = whole.splitn(3, ':');
    let mut ms: u64 = format!("{fraction:0<3.3}").parse().ok()?;
    for (part, bound, unit) in [
        (parts.next()?, 24, 3_600_000),
        (parts.next()?, 60, 60_000),
        (parts.next().unwrap_or("0"), 60, 1000),
    ] {
        let count = part.parse::<u64>().ok().filter(|it| *it < bound)?;
        ms = ms.saturating_add(count.saturating_mul(unit));
    }
    fraction.parse::<u64>().ok().map(|_| ms)
}

/// A UTC date, or an RFC 3339 time.
pub(super) fn parse_time(text: &str) -> Option<Timestamp> {
    let (date, time) = text.split_once('T').unwrap_or((text, "00:00Z"));
    let mut numbers = date.splitn(3, '-').map(|it| it.parse::<u64>().ok());
    let (month, day) = ((numbers.next()??, numbers.next()??), numbers.next()??);
    let (_, days) = months().find(|it| it.0 == month)?;
    let day = days
        .start
        .checked_add(day.checked_sub(1)?)
        .filter(|it| days.contains(it))?;
    let (time, zone) = time.split_at(time.find(['Z', '+', '-'])?);
    let local = day
        .saturating_mul(DAY_MS)
        .saturating_add(time_of_day(time)?);
    Some(Timestamp(match zone.split_at(1) {
        ("Z", "") => local,
        ("+", offset) => local.saturating_sub(time_of_day(offset)?),
        ("-", offset) => local.saturating_add(time_of_day(offset)?),
        _ => return None,
    }))
}

impl Policy {
    /// A setting of a budget in its own table, in those of the roles above it, and in the cluster's.
    fn budget_settings(&self, scope: &Scope, key: Key) -> impl Iterator<Item = &str> {
        let mut scopes = vec![Scope::CLUSTER];
        if matches!(scope.kind, ScopeKind::Role | ScopeKind::RoleUser)
            && let Ok(role) = RolePath::new(&scope.name)
        {
            scopes.extend(
                role.with_ancestors()
                    .map(|it| Scope::new(ScopeKind::Role, it)),
            );
        }
        scopes.push(scope.clone());
        scopes
            .into_iter()
            .rev()
            .filter_map(move |it| self.tables.get(&it)?.name(key))
    }

    /// Since when usage counts against a table's budget at `now`, and when the budget renews.
    #[must_use]
    pub fn budget_period(&self, scope: &Scope, now: Timestamp) -> (Timestamp, Option<Timestamp>) {
        let period = self.budget_settings(scope, Key::BudgetPeriod).next();
        let days = period.and_then(|it| days_of(it, now.0 / DAY_MS));
        let midnight = |day: u64| Timestamp(day.saturating_mul(DAY_MS));
        let (first, next) = days
            .map(|it| (midnight(it.start), midnight(it.end)))
            .unzip();
        let resets = self
            .budget_settings(scope, Key::BudgetSince)
            .filter_map(parse_time);
        // A reset that lies ahead is one more renewal.
        let (past, ahead): (Vec<_>, Vec<_>) = resets.partition(|it| *it <= now);
        (
            past.into_iter().chain(first).max().unwrap_or_default(),
            ahead.into_iter().chain(next).min(),
        )
    }

    /// Whether a table lets work beyond its budget run in the band `spill`.
    #[must_use]
    pub fn spills(&self, scope: &Scope) -> bool {
        self.budget_settings(scope, Key::OverBudget).next() == Some("spill")
    }
}

impl<'a> JobRules<'a> {
    /// The budgets that cover the job.
    pub fn budgets(&self) -> impl Iterator<Item = (&'a Scope, Span)> {
        self.tables
            .iter()
            .filter_map(|(scope, rules)| Some((*scope, rules.time(Key::Budget)?)))
    }

    /// The same as caps on billed time, in the order of [`Self::caps`].
    #[must_use]
    pub fn budget_caps(&self) -> Vec<(Cap, Limits)> {
        let caps = self.budgets().map(|(scope, time)| {
            let cap = Cap {
                scope: scope.clone(),
                key: Key::Budget,
                holder: String::new(),
            };
            (cap, Limits::from([(Measure::Billing, time.0)]))
        });
        let mut caps = Vec::from_iter(caps);
        caps.sort_by_key(|(cap, _)| cap.scope.kind != ScopeKind::Qos);
        caps
    }
}
