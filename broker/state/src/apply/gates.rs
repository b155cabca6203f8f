//! The start barrier (gate) of a gang: tasks prepare, wait, and start together once enough are
//! ready.
//!
//! The gate's state derives from the tasks' committed phases, so it survives the loss of the
//! framework or the leader.

use std::collections::BTreeSet;

use mete_model::{AgentId, FrameworkId, RunId};

use super::ApplyContext;
use crate::effect::Effect;
use crate::ledger::Stage;
use crate::record::Run;
use crate::state::State;

/// Handles a task that became ready, and opens the gate if enough are.
pub(crate) fn ready(state: &State, ctx: &mut ApplyContext, framework: FrameworkId, id: &RunId) {
    let run = state.run(framework, id);
    let Some((run, claim)) = run.and_then(|run| Some((run, run.claim.as_ref()?))) else {
        return;
    };
    if !state
        .ledger
        .gate(framework, claim)
        .has_just_opened(run.terms.min)
    {
        ctx.owed(state.owed_gate(run));
        return;
    }
    let agents = state
        .members_by_agent(framework, claim)
        .into_iter()
        .flatten();
    // A claim without gang, affinity or spread terms has no member list.
    let agents = agents.map(|(agent, _)| *agent).chain([run.agent]);
    let agents: BTreeSet<AgentId> = agents.collect();
    for agent in agents {
        let own = |run: &&Run| run.framework == framework && run.claim.as_ref() == Some(claim);
        for run in state.runs_on(agent).filter(own) {
            ctx.owed(state.owed_gate(run));
        }
    }
}

impl ApplyContext {
    fn owed(&mut self, effect: Option<Effect>) {
        if let Some(effect) = effect {
            self.owe(effect);
        }
    }
}

impl State {
    /// The `OpenGate` effect, if the run waits at an open gate.
    pub(crate) fn owed_gate(&self, run: &Run) -> Option<Effect> {
        let claim = run.claim.as_ref()?;
        let remaining = Stage::of(run) == Some(Stage::Ready);
        let is_open = remaining
            && self
                .ledger
                .gate(run.framework, claim)
                .is_open(run.terms.min);
        is_open.then(|| Effect::OpenGate {
            agent: run.agent,
            framework: run.framework,
            run: run.id.clone(),
        })
    }
}
