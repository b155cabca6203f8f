//! Starts a second leader on a copy of the state, with simulated connections, for dry runs.

use mete_model::{AgentId, FrameworkId, Span};
use mete_state::State;

use super::LeaderTerm;
use crate::config::Timing;
use crate::event::{LinkId, StreamId};
use crate::ids::SeededIds;
use crate::leader::clock::Now;
use crate::leader::offers::declines::Declines;
use crate::leader::offers::idle::RoundMemory;
use crate::leader::preemption::Preemption;
use crate::leader::preemption::marks::Marks;

/// Simulated agents and frameworks send no heartbeats.
const NEVER: Span = Span::days(1_000_000);

/// The state and connections that a dry run starts from. Cheap to take on the event loop.
#[derive(Debug)]
pub struct DryRunInput {
    pub(crate) state: State,
    term: u64,
    pub(crate) timing: Timing,
    agents: Vec<AgentId>,
    frameworks: Vec<FrameworkId>,
    declines: Declines,
    marks: Marks,
    pub(crate) now: Now,
    /// Set if the copy is to continue as the leader would.
    pub(crate) memory: Option<Box<Memory>>,
}

/// What a leader remembers of earlier rounds.
#[derive(Clone, Debug)]
pub(crate) struct Memory(RoundMemory, Preemption);

impl LeaderTerm {
    /// Captures the input of a dry run.
    #[must_use]
    pub fn dry_run_input(&self, state: &State) -> DryRunInput {
        let frameworks = state.frameworks().map(|framework| framework.id);
        DryRunInput {
            state: state.clone(),
            term: self.term,
            timing: Timing {
                heartbeat: NEVER,
                beacon: NEVER,
                silence: NEVER,
                ..self.timing
            },
            now: Now {
                at: self.latest.at.max(state.clock()),
                ..self.latest
            },
            memory: None,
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
            marks: self.preemption.marks.clone(),
        }
    }

    /// The input of a dry run that goes on exactly as this leader would.
    #[must_use]
    pub fn forecast_input(&self, state: &State) -> DryRunInput {
        let memory = Some(Box::new(Memory(
            self.offers.memory(),
            self.preemption.clone(),
        )));
        DryRunInput {
            memory,
            ..self.dry_run_input(state)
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
        term.preemption.marks = input.marks;
        term
    }

    /// Prepares the rounds with which a term begins. They must not count towards fair share.
    pub(crate) fn begin_restore(&mut self, memory: Memory) {
        self.offers.restore_order(memory.0, self.latest);
        self.preemption = memory.1;
        self.disable_fair_share();
    }

    pub(crate) fn finish_restore(&mut self, memory: Memory) {
        self.offers.restore_timers(memory.0);
        self.preemption = memory.1;
    }

    pub(crate) fn disable_fair_share(&mut self) {
        self.preemption.disable_fair_share();
    }

    /// Empties the outboxes of the simulated frameworks.
    pub(crate) fn discard_events(&self) {
        self.frameworks.discard_events();
    }
}
