//! What a role can pay for when it preempts for its fair share.

use std::collections::BTreeMap;

use super::agent_search::Failure;
use super::judge::{Judge, Refusal};
use super::problem::Credit;
use super::trial::Trial;

impl Judge<'_> {
    /// The time until the role's credit pays a price; `None` if it does now.
    fn wait_for(&self, price: Credit) -> Option<u64> {
        let Credit { balance, rate } = self.planner.cluster().roles[self.claim.role].credit;
        let missing = price.balance.checked_sub(balance).filter(|it| *it > 0)?;
        let wait = missing.checked_div(rate.saturating_sub(price.rate));
        Some(
            wait.and_then(|it| u64::try_from(it).ok())
                .unwrap_or(u64::MAX),
        )
    }

    /// Whether the role's credit pays a price. If not, notes when it will.
    pub(super) fn check_credit(&self, price: Credit) -> Result<(), Refusal> {
        self.wait_for(price).map_or(Ok(()), |wait| {
            self.credit_wait.set(self.credit_wait.get().min(wait));
            Err(Refusal::Credit)
        })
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
            let (mut free, mut later) = (planner.free(agent, self.claim), Vec::new());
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
                match self.wait_for(*price) {
                    None => free.to_mut().add(&planner.unit(unit).resources),
                    Some(wait) => later.push((wait, unit)),
                }
            }
            let tasks = self.count(agent, &free, missing);
            missing = missing.saturating_sub(tasks);
            if missing == 0 {
                return Ok(());
            }
            refusal = refusal.or(later.first().and(Some(Refusal::Credit)));
            // Waiting helps only once the agent could take another task.
            later.retain(|(wait, _)| *wait < self.credit_wait.get());
            later.sort_unstable();
            for (wait, unit) in later {
                free.to_mut().add(&planner.unit(unit).resources);
                if self.count(agent, &free, tasks.saturating_add(1)) > tasks {
                    self.credit_wait.set(wait);
                    break;
                }
            }
        }
        Err(Failure {
            refusals: Vec::from_iter(refusal),
            ..Failure::default()
        })
    }
}
