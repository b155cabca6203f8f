//! Passes the condition of nodes to the queue, and the policy for lost nodes to the broker.

use std::sync::Arc;

use mete_sdk::AgentCondition;
use mete_sdk::model::AgentId;

use super::EventLoop;
use crate::launch::LaunchTemplate;

impl EventLoop {
    /// Marks or unmarks the runs of one agent, or of all agents.
    pub(super) fn mark_unreachable(&self, agent: Option<AgentId>) {
        let mut runs = Vec::new();
        self.session.for_each_run(|info| {
            if agent.is_none() || info.agent == agent {
                let is_unreachable = info.agent_condition == AgentCondition::Unreachable;
                runs.push((info.run.clone(), is_unreachable));
            }
        });
        self.shared.change(|queue| {
            for (run, is_unreachable) in &runs {
                queue.set_unreachable(run, *is_unreachable);
            }
        });
    }

    /// Makes a plan's runs stop themselves, and become replaceable, after the timeout.
    pub(super) fn fenced(&self, mut plan: LaunchTemplate) -> LaunchTemplate {
        if let Some(timeout) = self.lost_nodes.timeout {
            let partition = &mut Arc::make_mut(&mut plan.spec).partition;
            partition.stop_if_silent = Some(timeout);
            partition.replace_after = Some(timeout);
        }
        plan
    }
}
