//! Moves a preempting gang into one network domain, if the victims there cost little more.

use std::collections::BTreeMap;

use mete_allocator::reclaim::{Claimant, NoPlan, Plan, Planner};
use mete_state::ClaimRecord;

use super::planning::{Planned, Planning};

/// The domains of each level that are tried.
const MAX_DOMAINS: usize = 8;

impl Planning<'_> {
    /// The most switches that a claim accepts at present.
    pub(super) fn max_switches(&self, record: &ClaimRecord) -> Option<usize> {
        let view = self.sources.offers.view();
        view.max_switches(view.claim(record.framework, &record.claim.id)?)
    }

    /// A plan within fewer domains than the cheapest one, or else that plan if its claim accepts it.
    pub(super) fn compact(
        &self,
        record: &ClaimRecord,
        (claimant, cheapest): Planned,
        plan: impl Fn(&Planner<'_>, &mut Claimant) -> Result<Plan, NoPlan>,
    ) -> Result<Planned, NoPlan> {
        let (view, max) = (self.sources.offers.view(), self.max_switches(record));
        let spread = &record.claim.terms.constraints.spread;
        if claimant.min <= 1
            || spread
                .as_ref()
                .is_some_and(|it| it.label != mete_model::constraints::NODE)
        {
            return Ok((claimant, cheapest));
        }
        let span =
            |plan: &Plan| view.span(plan.places.iter().map(|it| self.snapshot.agents[it.agent]));
        let is_accepted = |plan: &Plan| max.is_none() || span(plan).last().copied() <= max;
        let top_priority = |plan: &Plan| {
            plan.victims
                .iter()
                .map(|it| self.planner().cluster().units[*it].priority)
                .max()
        };
        let is_cheap = |plan: &Plan| {
            plan.cost.is_close_to(&cheapest.cost) && top_priority(plan) <= top_priority(&cheapest)
        };
        let is_forced = !is_accepted(&cheapest);
        let split_levels = span(&cheapest).iter().filter(|it| **it > 1).count();
        for level in 0..split_levels {
            let plans = self
                .domains(&claimant, &cheapest, level)
                .filter_map(|agents| {
                    let mut claimant = Claimant {
                        agents: Some(agents),
                        ..claimant.clone()
                    };
                    let plan = plan(self.planner(), &mut claimant).ok()?;
                    let is_better = plan.tasks >= cheapest.tasks
                        && is_accepted(&plan)
                        && (is_forced || is_cheap(&plan));
                    is_better.then_some((claimant, plan))
                });
            if let Some(best) = plans.min_by(|one, other| one.1.cost.cmp(&other.1.cost)) {
                return Ok(best);
            }
        }
        if is_accepted(&cheapest) {
            Ok((claimant, cheapest))
        } else {
            Err(NoPlan::NotEntitled)
        }
    }

    /// The claimant's agents by domain, first those where the plan has the most tasks.
    fn domains(
        &self,
        claimant: &Claimant,
        plan: &Plan,
        level: usize,
    ) -> impl Iterator<Item = Vec<usize>> {
        let location = |agent: usize| {
            self.sources
                .offers
                .view()
                .location(self.snapshot.agents[agent], level)
        };
        let mut domains = BTreeMap::<_, (u32, Vec<usize>)>::new();
        for &agent in claimant.agents.iter().flatten() {
            domains.entry(location(agent)).or_default().1.push(agent);
        }
        for place in &plan.places {
            domains.entry(location(place.agent)).or_default().0 += place.tasks;
        }
        let mut domains: Vec<_> = domains.into_values().collect();
        domains.sort_by_key(|(tasks, agents)| std::cmp::Reverse((*tasks, agents.len())));
        domains.into_iter().take(MAX_DOMAINS).map(|it| it.1)
    }
}
