//! Holds idle room for suspended runs, so that they resume ahead of new borrowers.
//!
//! The view leaves that room out. The scheduler sees it as an offer, which an owner or a higher band
//! can displace with a ticket.

use mete_model::quota::Charge;
use mete_model::{AgentId, Resources};
use mete_state::ticket::common;
use mete_state::{Run, State};

use super::Offers;
use super::reserves::Reserves;
use super::view::for_offers;

impl Offers {
    /// What is idle on an agent, and neither offered nor earmarked.
    pub(crate) fn idle_on(&self, state: &State, agent: AgentId) -> Resources {
        let mut idle = for_offers(state, agent, &|ticket, agent| {
            self.earmarks.offered(ticket, agent)
        });
        if let Some(offered) = self.book.offered_of_agent(agent) {
            idle.saturating_subtract(offered);
        }
        idle
    }

    /// The suspended runs, each with the idle part of what it has lent.
    pub(crate) fn held_for_suspended<'a>(&self, state: &'a State) -> Vec<(&'a Run, Resources)> {
        let mut all = Vec::new();
        for agent in state.agents_with_suspended() {
            let mut idle = self.idle_on(state, agent);
            for (run, lent) in state.suspended_on(agent) {
                let held = if idle.contains(lent) {
                    lent.clone()
                } else {
                    common(lent, &idle)
                };
                idle.saturating_subtract(&held);
                all.push((run, held));
            }
        }
        all
    }

    /// The suspended runs that have all their room, and the quota for it.
    pub(crate) fn resumable<'a>(&self, state: &'a State) -> Vec<&'a Run> {
        let mut runs = self.held_for_suspended(state);
        runs.retain(|(run, held)| run.lent() == Some(held) && state.may_resume(run));
        if let Some(mut reserves) = runs.first().and_then(|_| Reserves::of(state, self)) {
            runs.retain(|(run, held)| reserves.take_for(&run.role, run.agent, &Charge::of(held)));
        }
        runs.into_iter().map(|(run, _)| run).collect()
    }
}
