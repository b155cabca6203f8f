//! The balances of budgets, and what waiting work would take from them.
//!
//! A budget is a cap on billed time, of which work uses what it has spent and what it may still spend.
//! For a run with a time limit that sum is constant, so launches are decided at the state's clock.

use std::collections::BTreeMap;

use mete_model::policy::{JobSize, Key, Policy, Price, Scope, cost};
use mete_model::quota::{Band, Charge};
use mete_model::{Claim, FrameworkId, RolePath, Span, Terms, Timestamp};

use crate::bill::OPEN_ENDED;
use crate::cap_ledger::rules_of;
use crate::record::Run;
use crate::state::State;

/// A budget at some time. Amounts are billed milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balance {
    /// The budget.
    pub limit: u64,
    /// The usage in its period.
    pub spent: u64,
    /// What running work may still spend.
    pub set_aside: u64,
    /// The start of the period.
    pub since: Timestamp,
    /// The start of the next.
    pub renews: Option<Timestamp>,
}

impl Balance {
    /// What new work cannot have.
    #[must_use]
    pub fn used(&self) -> u64 {
        self.spent.saturating_add(self.set_aside)
    }

    /// What it can have.
    #[must_use]
    pub fn left(&self) -> u64 {
        self.limit.saturating_sub(self.used())
    }
}

/// Whether work may run beyond its budgets as best-effort work. All of them must allow that, or a
/// role could lift the budget of its parent.
fn may_spill(policy: &Policy, role: &RolePath, terms: &Terms) -> bool {
    let rules = rules_of(policy, role, terms);
    rules.budgets().next().is_some()
        && rules.budgets().all(|it| policy.spills(it.0))
        && rules.is_preemptible()
        && !terms.no_reclaim
}

/// The price of work with these effective terms.
pub(crate) fn price_of<'a>(policy: &'a Policy, role: &RolePath, terms: &Terms) -> Price<'a> {
    let (partition, qos) = terms.job().map_or(("", ""), |it| (&it.partition, &it.qos));
    let mut price = policy.price(partition, qos);
    if terms.band == Band::Spill && may_spill(policy, role, terms) {
        price.factor = 0;
    }
    price
}

impl State {
    /// Whether the policy has any budget.
    #[must_use]
    pub fn has_budgets(&self) -> bool {
        !self.accounting.budgets.is_empty()
    }

    /// When a budget next renews.
    #[must_use]
    pub fn next_renewal(&self) -> Option<Timestamp> {
        self.accounting.next_renewal
    }

    /// The balance of a table's budget.
    #[must_use]
    pub fn balance(&self, scope: &Scope, now: Timestamp) -> Option<Balance> {
        let (meter, now) = (self.accounting.budgets.get(scope)?, now.max(self.clock()));
        Some(Balance {
            limit: self.policy().tables.get(scope)?.time(Key::Budget)?.0,
            spent: meter.spent.at(now),
            set_aside: self
                .ledger
                .caps
                .set_aside
                .get(scope)
                .map_or(0, |it| it.at(now)),
            since: meter.since,
            renews: meter.renews,
        })
    }

    /// The balances of all budgets.
    pub fn balances(&self, now: Timestamp) -> impl Iterator<Item = (&Scope, Balance)> {
        self.accounting
            .budgets
            .keys()
            .filter_map(move |it| Some((it, self.balance(it, now)?)))
    }

    /// What each task of a claim with these effective terms takes from its budgets. It errs on the
    /// high side, so that the state does not refuse what the leader offers.
    #[must_use]
    pub fn cost_of(&self, framework: FrameworkId, claim: &Claim, terms: &Terms) -> u64 {
        let price = price_of(self.policy(), &claim.role, terms);
        let task = price.with_dearest_model(Charge::of_shape(&claim.shape));
        if terms.job().is_none() {
            return cost(price.budget_rate(price.rate(&task, 0)), Some(OPEN_ENDED));
        }
        let size = JobSize::of_tasks(&task, terms.min.max(1).into());
        // A job is rounded as a whole, and this claim's minimum may be only a part of it.
        let has_sets = terms.sets.as_ref().is_some_and(|it| it.claims.len() > 1);
        let is_part = has_sets || (terms.is_gang() && claim.count > terms.min);
        let rate = if is_part {
            Price::exact_rate
        } else {
            Price::rate
        };
        let time = claim
            .expected_runtime
            .or_else(|| self.imposed_time(framework, &claim.role, terms));
        match cost(
            price.budget_rate(rate(&price, &size.total, size.nodes)),
            time,
        ) {
            u64::MAX => u64::MAX,
            all => all.div_ceil(size.nodes),
        }
    }

    /// Whether a claim's next tasks would pass a budget, and run in the band `spill` instead.
    pub(crate) fn spills(&self, framework: FrameworkId, claim: &Claim, terms: &Terms) -> bool {
        if !self.has_budgets() || !may_spill(self.policy(), &claim.role, terms) {
            return false;
        }
        let together = |claim: &Claim, terms: &Terms| {
            self.cost_of(framework, claim, terms)
                .saturating_mul(terms.min.max(1).into())
        };
        let sets = self
            .claim(framework, &claim.id)
            .into_iter()
            .flat_map(|it| self.waiting_sets(it));
        let others = sets.map(|it| &it.claim).filter(|it| it.id != claim.id);
        let others =
            others.map(|it| together(it, &self.terms_under_policy(framework, &it.role, &it.terms)));
        let wanted = others.fold(together(claim, terms), u64::saturating_add);
        let rules = self.rules_of(&claim.role, terms);
        rules
            .budgets()
            .filter_map(|it| self.balance(it.0, self.clock()))
            .any(|it| wanted > it.left())
    }

    /// The budgets that these runs would pass with another time limit, and what they would take from each.
    pub fn passed_by_extension<'a>(
        &'a self,
        runs: impl Iterator<Item = &'a Run>,
        limit: Option<Span>,
        now: Timestamp,
    ) -> Vec<(&'a Scope, Balance, u64)> {
        let mut wanted = BTreeMap::<&Scope, u64>::new();
        for run in runs {
            let covered = run
                .billed_time(now)
                .0
                .saturating_add(run.bill.set_aside.left(now).0);
            let more = cost(
                run.bill.budget_rate,
                limit.map(|it| Span(it.0.saturating_sub(covered))),
            );
            for (scope, _) in self.rules_of(&run.role, &run.terms).budgets() {
                let sum = wanted.entry(scope).or_default();
                *sum = sum.saturating_add(more);
            }
        }
        let all = wanted
            .into_iter()
            .filter_map(|(scope, more)| Some((scope, self.balance(scope, now)?, more)));
        all.filter(|(_, balance, more)| *more > balance.left())
            .collect()
    }
}
