//! Resends everything that a framework is owed after its outbox overflowed. The stream's reader
//! builds the events from a copy of the state, outside the event loop.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Bound;

use mete_model::{AgentId, FrameworkId, RunId};
use mete_proto::framework::v1::Event;
use mete_state::owed::owed_statuses;
use mete_state::{AgentCondition, Effect, State};

use super::snapshot::ITEMS_PER_STEP;
use crate::leader::agents::recovering::RecoveringAgents;
use crate::leader::dispatch::{Dispatched, ToFramework};
use crate::session::framework::{Source, Step};

/// Produces the missed events in small steps: statuses, then agent conditions, then replaceable
/// runs.
#[derive(Debug)]
pub(super) struct ResendSource {
    /// The framework's part of the state.
    part: State,
    framework: FrameworkId,
    returning: RecoveringAgents,
    /// The revision of the first dropped event. Every resent event carries it, so a framework that
    /// resumes halfway does not skip the rest.
    missed: Option<u64>,
    next: Next,
    /// Agents with live runs of the framework.
    agents: BTreeSet<AgentId>,
    /// One of them is not ready.
    lost: bool,
    ready: VecDeque<Event>,
}

#[derive(Debug)]
enum Next {
    Statuses(Bound<RunId>),
    Agents,
    Replaceable(Bound<RunId>),
    Nothing,
}

impl ResendSource {
    /// `part` is `State::part_of` the framework.
    pub(super) fn new(
        part: State,
        framework: FrameworkId,
        returning: RecoveringAgents,
        missed: Option<u64>,
    ) -> Self {
        Self {
            part,
            framework,
            returning,
            missed,
            next: Next::Statuses(Bound::Unbounded),
            agents: BTreeSet::new(),
            lost: false,
            ready: VecDeque::new(),
        }
    }

    fn enqueue(&mut self, effects: &[Effect]) {
        let revision = self.missed.unwrap_or_else(|| self.part.revision());
        let mut dispatched = Dispatched::default();
        for effect in effects {
            dispatched.add(&self.part, revision, effect);
        }
        let events = dispatched.frameworks.remove(&self.framework);
        for events in events.unwrap_or_default() {
            match events {
                ToFramework::Event(event, _) => self.ready.push_back(*event),
                ToFramework::Fence(_) | ToFramework::End => {}
            }
        }
    }

    fn statuses(&mut self, from: Bound<RunId>) -> Next {
        let (mut effects, mut last) = (Vec::new(), None);
        let runs = self
            .part
            .runs_from(self.framework, from)
            .take(ITEMS_PER_STEP);
        for run in runs {
            last = Some(run.id.clone());
            effects.extend(owed_statuses(run));
            if !run.phase.is_terminal() {
                self.agents.insert(run.agent);
            }
        }
        self.enqueue(&effects);
        last.map_or(Next::Agents, |last| Next::Statuses(Bound::Excluded(last)))
    }

    /// Agents that are not ready, and those that have become ready since something was missed.
    fn agents(&mut self) -> Next {
        let mut effects = Vec::new();
        for _ in 0..ITEMS_PER_STEP {
            let Some(id) = self.agents.pop_first() else {
                break;
            };
            let Some(agent) = self.part.agent(id) else {
                continue;
            };
            let is_ready = agent.condition == AgentCondition::Ready;
            let since = agent.revision.max(self.returning.returned(id).unwrap_or(0));
            let has_changed = self.missed.is_some_and(|missed| since >= missed);
            self.lost |= !is_ready;
            let is_normal = is_ready && agent.deactivation().is_none();
            if !is_normal || has_changed && !self.returning.is_awaited(id) {
                effects.push(Effect::NotifyAgent {
                    framework: self.framework,
                    agent: id,
                    condition: agent.condition,
                });
            }
        }
        self.enqueue(&effects);
        match (self.agents.is_empty(), self.lost) {
            (false, _) => Next::Agents,
            (true, true) => Next::Replaceable(Bound::Unbounded),
            (true, false) => Next::Nothing,
        }
    }

    fn replaceable(&mut self, from: Bound<RunId>) -> Next {
        let (mut effects, mut last) = (Vec::new(), None);
        let runs = self
            .part
            .runs_from(self.framework, from)
            .take(ITEMS_PER_STEP);
        for run in runs {
            last = Some(run.id.clone());
            effects.extend(self.part.owed_replaceable(run));
        }
        self.enqueue(&effects);
        last.map_or(Next::Nothing, |last| {
            Next::Replaceable(Bound::Excluded(last))
        })
    }
}

impl Source for ResendSource {
    fn step(&mut self) -> Step {
        if let Some(event) = self.ready.pop_front() {
            return Step::Event(Box::new(event));
        }
        self.next = match std::mem::replace(&mut self.next, Next::Nothing) {
            Next::Statuses(from) => self.statuses(from),
            Next::Agents => self.agents(),
            Next::Replaceable(from) => self.replaceable(from),
            Next::Nothing => return Step::Done,
        };
        Step::Working
    }
}
