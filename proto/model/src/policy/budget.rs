//! Budgets: which of them cover a job, and the period in which usage counts against one.

use jiff::ToSpan as _;
use jiff::civil::{Date, Weekday};
use jiff::tz::Offset;

use super::{Cap, JobRules, Key, Limits, Measure, Policy, Scope, ScopeKind, Violation};
use crate::calendar::date;
use crate::{RolePath, Span, Timestamp};

pub(super) const PERIODS: [&str; 5] = ["day", "week", "month", "quarter", "year"];

/// Billed milliseconds as hours with up to three decimals: `1000h`, `0.25h`.
#[must_use]
pub fn billed_hours(ms: u64) -> String {
    format!("{}h", crate::MilliCpu(ms.saturating_add(1800) / 3600))
}

/// The first day of the period that contains `today`, and that of the next.
fn days_of(period: &str, today: Date) -> Option<[Date; 2]> {
    let months = match period {
        "day" => return Some([today, today.tomorrow().ok()?]),
        "week" => {
            let next = today.nth_weekday(1, Weekday::Monday).ok()?;
            return Some([next.checked_sub(1.week()).ok()?, next]);
        }
        "month" => 1,
        "quarter" => 3,
        _ => 12,
    };
    let starts = today.first_of_year().series(months.months());
    let first = starts.take_while(|it| *it <= today).last()?;
    Some([first, first.checked_add(months.months()).ok()?])
}

/// A UTC date, or an RFC 3339 time. The seconds and leading zeros are optional.
pub(super) fn parse_time(text: &str) -> Option<Timestamp> {
    if let Ok(date) = Date::strptime("%Y-%m-%d", text) {
        return midnight(date);
    }
    let text = text.replace('Z', "+00:00");
    let mut formats = ["%Y-%m-%dT%H:%M:%S%.f%:z", "%Y-%m-%dT%H:%M%:z"].into_iter();
    let at = formats.find_map(|it| jiff::Timestamp::strptime(it, &text).ok())?;
    Some(Timestamp(at.as_millisecond().try_into().unwrap_or(0)))
}

fn midnight(date: Date) -> Option<Timestamp> {
    let at = Offset::UTC.to_timestamp(date.into()).ok()?;
    Some(Timestamp(at.as_millisecond().try_into().unwrap_or(0)))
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
        let days = period.and_then(|it| days_of(it, date(now.0)));
        let [first, next] = days.map_or([None; 2], |it| it.map(midnight));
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

    /// Keeps a user of a role with a budget from passing it in a role that has none and is open to all.
    pub(super) fn check_budget_cover(&self) -> Result<(), Violation> {
        let (policy, user) = (self.policy, self.user);
        let names_user = self.tables.iter().any(|(scope, rules)| {
            scope.role().is_some()
                && (rules.has(Key::AllowGroups) || rules.users().any(|it| it == user))
        });
        if names_user || self.budgets().next().is_some() {
            return Ok(());
        }
        let default = policy.default_role(user, "");
        let own = policy
            .roles_of(user)
            .chain(default.as_ref().map(RolePath::as_str));
        let mut scopes = own.flat_map(|role| Scope::role_user(role, user).lineage());
        let has_budget = |it: &Scope| policy.tables.get(it).is_some_and(|it| it.has(Key::Budget));
        scopes.find(has_budget).map_or(Ok(()), |scope| {
            let fault = format!(
                "has a budget, so {user} cannot use role '{}', which has none and does not list that user",
                self.role
            );
            Err(Violation::new(&scope, Key::Budget, &fault))
        })
    }

    /// Its budgets as caps on billed time, in the order of [`Self::caps`].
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
