//! Recomputes the undelivered effects for an agent or framework from the state.
//!
//! Any effect may be lost, so failover and reconnection resend from here. All receivers are
//! idempotent.

use mete_model::{AgentId, FrameworkId, TaskPhase};

use crate::command::AgentCondition;
use crate::effect::Effect;
use crate::record::Run;
use crate::state::State;

impl State {
    /// The agent's pending starts, gate openings, kills, suspensions and resizes.
    #[must_use]
    pub fn owed_to_agent(&self, agent: AgentId) -> Vec<Effect> {
        let owed = |run: &Run| owed_of_run(run).or_else(|| self.owed_gate(run));
        self.runs_on(agent).filter_map(owed).collect()
    }

    /// The framework's pending notifications, in this order: unacknowledged statuses, agents that
    /// are not ready, replaceable runs and preemption notices.
    #[must_use]
    pub fn owed_to_framework(&self, framework: FrameworkId) -> Vec<Effect> {
        let mut owed = Vec::new();
        let mut agents: Vec<AgentId> = Vec::new();
        for run in self.runs(framework) {
            owed.extend(owed_statuses(run));
            if !run.phase.is_terminal() {
                agents.push(run.agent);
            }
        }
        agents.sort_unstable();
        agents.dedup();
        let lost = agents.into_iter().filter_map(|id| self.agent(id));
        owed.extend(
            lost.filter(|agent| agent.condition != AgentCondition::Ready)
                .map(|agent| Effect::NotifyAgent {
                    framework,
                    agent: agent.id,
                    condition: agent.condition,
                }),
        );
        owed.extend(
            self.runs(framework)
                .filter_map(|run| self.owed_replaceable(run)),
        );
        let tickets = self.tickets_against(framework).into_iter();
        owed.extend(tickets.map(|ticket| Effect::NotifyTicket { framework, ticket }));
        owed
    }

    /// The `NotifyReplaceable` effect, if the run is replaceable.
    #[must_use]
    pub fn owed_replaceable(&self, run: &Run) -> Option<Effect> {
        self.is_replaceable(run).then(|| Effect::NotifyReplaceable {
            framework: run.framework,
            agent: run.agent,
            run: run.id.clone(),
        })
    }

    /// Frameworks with live runs on the agent, torn-down ones left out.
    pub(crate) fn frameworks_on(&self, agent: AgentId) -> Vec<FrameworkId> {
        let mut frameworks: Vec<FrameworkId> = self
            .run_ids_on(agent)
            .map(|(framework, _)| *framework)
            .filter(|framework| self.frameworks.contains_key(framework))
            .collect();
        // Runs are sorted by framework, so duplicates are adjacent.
        frameworks.dedup();
        frameworks
    }
}

/// Statuses of a run that its framework has not acknowledged, in order.
pub fn owed_statuses(run: &Run) -> impl Iterator<Item = Effect> + '_ {
    run.unacknowledged().map(|status| Effect::NotifyStatus {
        framework: run.framework,
        run: run.id.clone(),
        sequence: status.sequence,
    })
}

fn owed_of_run(run: &Run) -> Option<Effect> {
    let (agent, framework, id) = (run.agent, run.framework, run.id.clone());
    if run.kill.is_some() {
        return Some(Effect::KillTask {
            agent,
            framework,
            run: id,
        });
    }
    if run.suspension.as_ref().is_some_and(|it| !it.is_confirmed) {
        return Some(Effect::SuspendTask {
            agent,
            framework,
            run: id,
        });
    }
    if run.resizing.get().is_some() {
        return Some(Effect::ResizeTask {
            agent,
            framework,
            run: id,
        });
    }
    let unseen = run.phase == TaskPhase::Staging && run.sequence == 0;
    unseen.then_some(Effect::StartTask {
        agent,
        framework,
        run: id,
    })
}
