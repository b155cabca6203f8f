//! Keeps a meter for each budget of the policy, and starts it again when its period changes.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::policy::{Key, Policy, Scope, ScopeKind};
use mete_model::{Span, Timestamp};

use super::{Account, Accounting, DAY, HOUR, amounts_of};
use crate::bill::{BudgetMeter, Integral};
use crate::record::Run;

/// The tables whose budgets an account draws on.
fn scopes(account: &Account) -> impl Iterator<Item = Scope> {
    let roles = account
        .role
        .with_ancestors()
        .map(|it| Scope::new(ScopeKind::Role, it));
    roles.chain([
        Scope::new(ScopeKind::Qos, &account.qos),
        Scope::new(ScopeKind::User, &account.user),
        Scope::role_user(account.role.as_str(), &account.user),
    ])
}

impl Accounting {
    pub(super) fn change_budgets(&mut self, account: &Account, rate: i128, at: Timestamp) {
        if self.budgets.is_empty() {
            return;
        }
        for scope in scopes(account) {
            if let Some(meter) = self.budgets.get_mut(&scope) {
                // A refund reaches back only to the start of the period.
                meter.spent.change_rate(rate, at.max(meter.since));
            }
        }
    }

    pub(crate) fn put_budget(&mut self, scope: Scope, meter: BudgetMeter) -> Option<BudgetMeter> {
        self.next_renewal = self.next_renewal.into_iter().chain(meter.renews).min();
        self.budgets.insert(scope, meter)
    }

    /// Brings the meters in line with the policy. One whose period still has the same start keeps
    /// its sum. The others begin with what the usage records have of their periods.
    pub(crate) fn renew_budgets<'a>(
        &mut self,
        policy: &Policy,
        live: impl Iterator<Item = &'a Run>,
        now: Timestamp,
    ) {
        let (old, mut new) = (std::mem::take(&mut self.budgets), BTreeMap::new());
        self.next_renewal = None;
        for (scope, _) in policy.tables.iter().filter(|it| it.1.has(Key::Budget)) {
            let (since, renews) = policy.budget_period(scope, now);
            match old.get(scope).filter(|it| it.since == since) {
                Some(meter) => self.put_budget(scope.clone(), BudgetMeter { renews, ..*meter }),
                None => new.insert(
                    scope.clone(),
                    BudgetMeter {
                        since,
                        renews,
                        spent: Integral::default(),
                    },
                ),
            };
        }
        if new.is_empty() {
            return;
        }
        for since in BTreeSet::from_iter(new.values().map(|it| it.since)) {
            let first = self.next_bucket(since).filter(|it| *it < now);
            let report = first.and_then(|first| self.report(first..now, now));
            for (account, used) in report.into_iter().flat_map(|it| it.accounts) {
                for scope in scopes(account) {
                    if let Some(meter) = new.get_mut(&scope).filter(|it| it.since == since) {
                        meter.spent.add(used.for_budgets().max(0));
                    }
                }
            }
        }
        for run in live {
            for scope in scopes(&Account::of(run)) {
                if let Some(meter) = new.get_mut(&scope) {
                    meter.spent.change_rate(amounts_of(run).for_budgets(), now);
                }
            }
        }
        for (scope, meter) in new {
            self.put_budget(scope, meter);
        }
    }

    /// The first bucket that has no usage from before `at`.
    fn next_bucket(&self, at: Timestamp) -> Option<Timestamp> {
        let width = if at < self.window?.hourly_since {
            DAY
        } else {
            HOUR
        };
        Some(super::floor(
            at.after(Span(width.0.saturating_sub(1))),
            width,
        ))
    }
}
