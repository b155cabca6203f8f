//! What a role can pay for when it preempts for its fair share.

use std::collections::BTreeMap;

use super::agent_search::Failure;
use super::judge::{Judge, Refusal};
use super::problem::Credit;
use super::trial::Trial;

impl Judge<'_> {
    /// Whether the role's credit pays a price. If not, notes when it will.
    pub(super) fn check_credit(&self, price: Credit) -> Result<(), Refusal> {
        let Credit { balance, rate } = self.planner.cluster().roles[self.claim.role].credit;
        if price.balance <= balance {
            return Ok(());
        }
        let wait = price
            .balance
            .saturating_sub(balance)
            .checked_div(rate.saturating_sub(price.rate));
        let wait = wait
            .and_then(|wait| u64::try_from(wait).ok())
            .unwrap_or(u64::MAX);
        self.credit_wait.set(self.credit_wait.get().min(wait));
        Err(Refusal::Credit)
    }

    /// Rules out a fair-share search by sums: all affordable units together would make no room. While
    /// a backlog waits, nearly every search ends here.
    pub(super) fn check_supply(&self, agents: &[usize], idle: &Trial) -> Result<(), Failure> {
        if !idle.contest.rule.is_fair() {
            return Ok(());
        }
        let (planner, mut prices, mut refusal) = (self.planner, BTreeMap::new(), None);
        let mut missing = self.claim.min_tasks().max(idle.placed.saturating_add(1));
        for &agent in agents {
            let mut free = planner.free(agent, self.claim);
            for &unit in planner.on_agent[agent]
                .iter()
                .filter(|it| self.is_eligible(**it, &idle.contest))
            {
                let gang = planner
                    .unit(unit)
                    .gang
                    .filter(|_| idle.ending_with(self, unit) > 0);
                let price = prices
                    .entry(gang.ok_or(unit))
                    .or_insert_with(|| planner.price(idle.bundle(self, unit).into_iter()));
                match self.check_credit(*price) {
                    Ok(()) => free.to_mut().add(&planner.unit(unit).resources),
                    Err(why) => refusal = Some(why),
                }
            }
            missing = missing.saturating_sub(self.count(agent, &free, missing));
            if missing == 0 {
                return Ok(());
            }
        }
        Err(Failure {
            refusals: Vec::from_iter(refusal),
            ..Failure::default()
        })
    }
}
