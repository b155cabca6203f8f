//! Starts a second leader on a copy of the state, with simulated connections, for dry runs.

use mete_model::{AgentId, FrameworkId};
use mete_state::State;

use super::LeaderTerm;
use crate::config::Timing;
use crate::event::{LinkId, StreamId};
use crate::ids::SeededIds;
use crate::leader::clock::Now;
use crate::leader::offers::declines::Declines;

/// The state and connections that a dry run starts from. Cheap to take on the event loop.
#[derive(Debug)]
pub struct DryRunInput {
    pub(crate) state: State,
    term: u64,
    pub(crate) timing: Timing,
    agents: Vec<AgentId>,
    frameworks: Vec<FrameworkId>,
    declines: Declines,
}

impl LeaderTerm {
    /// Captures the input of a dry run.
    #[must_use]
    pub fn dry_run_input(&self, state: &State) -> DryRunInput {
        let frameworks = state.frameworks().map(|framework| framework.id);
        DryRunInput {
            state: state.clone(),
            term: self.term,
            timing: self.timing,
            agents: self
                .agents
                .presence()
                .connected_agents()
                .filter(|id| self.agents.is_available(*id))
                .collect(),
            frameworks: frameworks
                .filter(|id| self.frameworks.is_connected(*id))
                .collect(),
            declines: self.offers.declines().clone(),
        }
    }

    /// Starts a term with the input's agents, frameworks and declines.
    pub(crate) fn simulate(input: DryRunInput, state: &State, now: Now) -> Self {
        let mint = Box::new(SeededIds::new(0));
        let mut term = Self::begin(input.term, input.timing, mint, String::new(), state, now);
        for (number, agent) in (1..).zip(input.agents) {
            term.agents.connect_simulated(agent, LinkId(number), now);
            term.offers.note_agent(agent);
        }
        for (number, id) in (1..).zip(input.frameworks) {
            if let Some(framework) = state.framework(id) {
                term.frameworks
                    .connect_simulated(id, framework.incarnation, StreamId(number));
                term.offers.note_framework(id);
            }
        }
        term.offers.restore_declines(input.declines);
        term
    }

    pub(crate) fn disable_fair_share(&mut self) {
        self.preemption.disable_fair_share();
    }

    /// Empties the outboxes of the simulated frameworks.
    pub(crate) fn discard_events(&self) {
        self.frameworks.discard_events();
    }
}
