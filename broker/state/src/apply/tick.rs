//! Expires old history, settled tombstones, long-gone agents and temporary deactivations.

use mete_model::{AgentId, FrameworkId, Timestamp};

use super::{ApplyContext, Plan, preview_of};
use crate::command::AgentCondition;
use crate::effect::{Change, Verdict};
use crate::limits::TOMBSTONES;
use crate::state::{Preview, State};
use crate::timers::Timer;

#[derive(Debug)]
pub(crate) struct Tick {
    agents: Vec<AgentId>,
    tombstones: Vec<FrameworkId>,
    deactivations: Vec<AgentId>,
    history: bool,
    /// The calendar and the budgets are brought up to date after any command.
    calendar: bool,
}

pub(crate) fn tick(state: &State, now: Timestamp) -> Tick {
    let mut tick = Tick {
        agents: Vec::new(),
        tombstones: Vec::new(),
        deactivations: Vec::new(),
        calendar: state.next_date().is_some_and(|due| due <= now),
        history: state
            .history
            .next_due(&state.timeline)
            .is_some_and(|due| due <= now),
    };
    for timer in state.timers.until(now) {
        match timer {
            Timer::Agent(id) => tick.agents.push(id),
            Timer::Tombstone(id) => tick.tombstones.push(id),
            Timer::Deactivation(id) => tick.deactivations.push(id),
            // Commands of their own: `ExpireFramework`, `MarkReplaceable`, `EvictTicket`.
            Timer::Framework(_) | Timer::Runs(_) | Timer::Ticket(_) => {}
        }
    }
    tick
}

impl Plan for Tick {
    fn preview(&self) -> Preview {
        let changes = self.history
            || self.calendar
            || !self.agents.is_empty()
            || !self.tombstones.is_empty()
            || !self.deactivations.is_empty();
        preview_of(changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        for id in self.agents {
            state.drop_agent(ctx, id);
        }
        for id in self.deactivations {
            state.end_deactivation(ctx, id);
        }
        for id in self.tombstones {
            state.drop_tombstone(ctx, id);
        }
        if self.history {
            for (framework, run) in state.history.age(ctx.at, &state.timeline) {
                ctx.changed(Change::Run(framework, run));
            }
        }
        Verdict::Done
    }
}

impl State {
    /// Forgets an agent that is gone, or unreachable and without runs.
    pub(crate) fn drop_agent(&mut self, ctx: &mut ApplyContext, id: AgentId) {
        let Some(agent) = self.agents.remove(&id) else {
            return;
        };
        if self.by_key.get(&agent.node_key) == Some(&id) {
            self.by_key.remove(&agent.node_key);
        }
        if self.by_node.get(&agent.node_name) == Some(&id) {
            self.by_node.remove(&agent.node_name);
        }
        self.ledger.drop_agent(id);
        super::percent::refresh(self, ctx);
        self.refresh_agent(id);
        ctx.changed(Change::Agent(id));
    }

    fn drop_tombstone(&mut self, ctx: &mut ApplyContext, id: FrameworkId) {
        self.tombstones.remove(&id);
        self.refresh_timer(Timer::Tombstone(id));
        ctx.changed(Change::Framework(id));
    }

    /// Keeps the number of tombstones within bounds: the oldest settled ones go first.
    pub(crate) fn drop_surplus_tombstones(&mut self, ctx: &mut ApplyContext) {
        while self.tombstones.len() > TOMBSTONES
            && let Some(Timer::Tombstone(id)) = self
                .timers
                .first(|timer| matches!(timer, Timer::Tombstone(_)))
        {
            self.drop_tombstone(ctx, id);
        }
    }

    /// Keeps the number of gone agents within bounds.
    pub(crate) fn drop_surplus_agents(&mut self, ctx: &mut ApplyContext) {
        let gone = |agent: &&crate::record::Agent| agent.condition == AgentCondition::Gone;
        if self.agents.len() <= TOMBSTONES
            || self.agents.values().filter(gone).count() <= TOMBSTONES
        {
            return;
        }
        let oldest = self
            .agents
            .values()
            .filter(gone)
            .min_by_key(|agent| agent.since);
        if let Some(id) = oldest.map(|agent| agent.id) {
            self.drop_agent(ctx, id);
        }
    }
}
