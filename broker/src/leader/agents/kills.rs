//! Notes in a kill's verdict that the run's agent has not reconnected since the failover. Only the
//! leader knows this; the replicated state does not.

use mete_model::{Code, FrameworkId, RunId};
use mete_state::{Command, State, Verdict};

use super::Agents;

impl Agents {
    /// Adds a note to each run whose kill has to wait for a recovering agent.
    pub(crate) fn annotate_kills(&self, command: &Command, verdict: &mut Verdict, state: &State) {
        let Verdict::Killed(items) = verdict else {
            return;
        };
        for (item, (framework, run)) in items.iter_mut().zip(killed(command)) {
            let is_pending = item.code == Code::Ok && item.detail.is_empty();
            let agent = state.run(framework, run).map(|run| run.agent);
            if let Some(agent) = agent.and_then(|agent| state.agent(agent))
                && is_pending
                && self.presence.is_awaited(agent.id)
            {
                item.detail = format!(
                    "agent '{}' has not reconnected since the leader changed; the kill is \
                     delivered when it does",
                    agent.node_name
                );
            }
        }
    }
}

/// The runs that a command kills, in order.
fn killed(command: &Command) -> Vec<(FrameworkId, &RunId)> {
    if let Command::Kill { caller, runs, .. } = command {
        let runs = runs.iter().map(|run| (caller.framework, run));
        runs.collect()
    } else if let Command::KillByOperator { runs, .. } = command {
        let runs = runs.iter().map(|(framework, run)| (*framework, run));
        runs.collect()
    } else {
        Vec::new()
    }
}
