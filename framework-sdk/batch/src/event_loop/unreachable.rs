//! Follows the nodes that the masters cannot reach, and decides when to give up their runs.
//!
//! A run is given up only once the broker has declared it replaceable. If it has a lease, it has
//! stopped by then. Otherwise it goes on while its agent is down, so its host must be silent too.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mete_sdk::model::{AgentId, Timestamp};
use mete_sdk::{AgentCondition, RunId, TaskUpdate};
use tokio::time::Instant;

use super::EventLoop;
use super::host_probe::HostProbe;
use crate::launch::LaunchTemplate;
use crate::launch::task_spec::WAIT_FOR_NODE;

pub(super) type UnreachableNodes = BTreeMap<AgentId, UnreachableNode>;

pub(super) struct UnreachableNode {
    /// When this process learned of it.
    since: Instant,
    /// Only for a node that has runs with peers and without a lease.
    probe: Option<HostProbe>,
    /// Its replaceable runs that have not been given up.
    replaceable: Vec<RunId>,
}

impl UnreachableNode {
    fn silence(&self) -> Duration {
        let answered = self.probe.as_ref().map(HostProbe::last_answer);
        answered.unwrap_or(self.since).elapsed()
    }
}

impl EventLoop {
    /// Takes in the condition of one agent, or of all agents, from the session's runs.
    pub(super) fn follow_nodes(&mut self, only: Option<AgentId>) {
        let is_meant = |agent: AgentId| only.is_none_or(|it| it == agent);
        let (mut reachable, mut unreachable) = (Vec::new(), Vec::new());
        self.session
            .for_each_run(|info| match info.agent.filter(|it| is_meant(*it)) {
                Some(_) if info.phase.is_terminal() => {}
                Some(agent) if info.agent_condition == AgentCondition::Unreachable => {
                    unreachable.push((agent, info.clone()));
                }
                Some(_) => reachable.push(info.run.clone()),
                None => {}
            });
        self.shared.change(|queue| {
            for run in &reachable {
                queue.set_unreachable(run, false);
            }
            for (_, info) in &unreachable {
                queue.set_unreachable(&info.run, true);
            }
        });
        let known = self.unreachable.extract_if(.., |agent, _| is_meant(*agent));
        let mut known: UnreachableNodes = known.collect();
        for (agent, info) in unreachable {
            let node = self.unreachable.entry(agent).or_insert_with(|| {
                let known = known.remove(&agent);
                UnreachableNode {
                    since: known.as_ref().map_or_else(Instant::now, |it| it.since),
                    probe: known.and_then(|it| it.probe),
                    replaceable: Vec::new(),
                }
            });
            if self.lost_nodes.timeout.is_none() && self.shared.read(|it| it.has_peers(&info.run)) {
                node.probe
                    .get_or_insert_with(|| HostProbe::start(info.node_address));
            }
            if info.replaceable.is_some() {
                node.replaceable.push(info.run);
            }
        }
    }

    /// Forgets the nodes whose last runs have ended. The masters report no change of such a node.
    pub(super) fn follow_ends(&mut self, updates: &[TaskUpdate]) {
        let agents = updates.iter().filter_map(|it| it.agent);
        for agent in BTreeSet::from_iter(agents.filter(|it| self.unreachable.contains_key(it))) {
            self.follow_nodes(Some(agent));
        }
    }

    pub(super) fn give_up_silent_nodes(&mut self) {
        for node in self
            .unreachable
            .values_mut()
            .filter(|it| !it.replaceable.is_empty())
        {
            let silence = node.silence();
            if node.probe.is_none() || silence >= WAIT_FOR_NODE {
                let (runs, now) = (std::mem::take(&mut node.replaceable), self.shared.now());
                let silence = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
                let last_contact = Timestamp(now.0.saturating_sub(silence));
                self.shared
                    .change(|queue| queue.mark_lost(&runs, last_contact, now));
            }
        }
    }

    /// The runs of the next kill request, and its grace. Replaceable runs come first and get none:
    /// when their node returns, they must end before it starts anything, and must not save their
    /// state over that of the next attempt.
    pub(super) fn next_kills(&self) -> (Vec<RunId>, Option<Duration>) {
        let is_replaceable = |run: &&RunId| {
            !self.unreachable.is_empty()
                && self
                    .session
                    .run(run)
                    .is_some_and(|it| it.replaceable.is_some())
        };
        let replaceable = Vec::from_iter(self.kills.iter().filter(is_replaceable).cloned());
        if replaceable.is_empty() {
            (self.kills.iter().cloned().collect(), None)
        } else {
            (replaceable, Some(Duration::ZERO))
        }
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
