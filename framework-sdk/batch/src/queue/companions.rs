//! Makes the runs of a multi-node allocation end as one attempt.
//!
//! When one run ends, the others are killed. The attempt ends once all have, because a program
//! notices a lost node and fails long before the broker does. Until then their statuses stay
//! unacknowledged, so a restart receives them again and nothing needs storing.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use mete_proto::batch::v1::AllocatedNode;
use mete_sdk::model::Timestamp;
use mete_sdk::model::task::{StepState, Steps};
use mete_sdk::{Code, RunId, RunInfo, TaskPhase, TaskUpdate};

use super::Queue;
use crate::allocation::{LABEL, read_label, run_at, split_run};
use crate::job::outbox::Outbox;
use crate::job::retry::is_node_loss;
use crate::job::table::JobTable;
use crate::sessions::framework_status;

/// The terminal statuses of the allocations that are ending, by first run and rank.
#[derive(Debug, Default)]
pub(crate) struct Endings(BTreeMap<RunId, BTreeMap<usize, TaskUpdate>>);

impl Endings {
    /// Whether a run's statuses must stay unacknowledged.
    pub(crate) fn awaits_companions(&self, run: &RunId) -> bool {
        let ends = || {
            let (first, rank) = split_run(run);
            self.0.get(&first)?.get(&rank)
        };
        !self.0.is_empty() && ends().is_some()
    }

    /// Holds back the end of a run of a multi-node allocation, until the last one gives the status of
    /// the whole attempt. Other statuses pass unchanged.
    pub(super) fn collect<'a>(
        &mut self,
        jobs: &JobTable,
        outbox: &mut Outbox,
        update: &'a TaskUpdate,
    ) -> Option<Cow<'a, TaskUpdate>> {
        if !update.is_terminal() {
            return Some(Cow::Borrowed(update));
        }
        let (first, rank) = split_run(&update.run());
        let attempt = jobs.live_attempt(&first);
        let Some(nodes) = attempt.map(|it| &it.nodes).filter(|it| it.len() > 1) else {
            return Some(Cow::Borrowed(update));
        };
        let ends = self.0.entry(first.clone()).or_default();
        if ends.is_empty() {
            let others = (0..nodes.len()).filter(|it| *it != rank);
            outbox.kill(others.filter_map(|it| run_at(&first, it)));
        }
        ends.entry(rank).or_insert_with(|| update.clone());
        if ends.len() != nodes.len() {
            return None;
        }
        combine(self.0.remove(&first)?, nodes).map(Cow::Owned)
    }
}

/// The companions of these runs.
pub(crate) fn companions(jobs: &JobTable, runs: &[RunId]) -> Vec<RunId> {
    let ranks = |run| 1..jobs.live_attempt(run).map_or(0, |it| it.nodes.len());
    runs.iter()
        .flat_map(|run| ranks(run).filter_map(|rank| run_at(run, rank)))
        .collect()
}

/// The status of a whole attempt: the command's, unless a companion caused its end.
fn combine(mut ends: BTreeMap<usize, TaskUpdate>, nodes: &[AllocatedNode]) -> Option<TaskUpdate> {
    let steps = ends
        .iter_mut()
        .filter_map(|(rank, it)| Some((*rank, *it.details.steps.take()?)));
    let steps: Vec<(usize, Steps)> = steps.collect();
    let out_of_memory = steps.iter().find_map(|(rank, steps)| {
        let step = steps
            .records
            .iter()
            .find(|it| it.state == StepState::OutOfMemory)?;
        Some((nodes.get(*rank).filter(|_| *rank > 0)?, step.id))
    });
    let mut first = ends.remove(&0)?;
    first.details.steps = (!steps.is_empty()).then(|| Box::new(Steps::of_runs(steps)));
    if let Some(usage) = &mut first.usage {
        for other in ends.values().filter_map(|it| it.usage) {
            usage.cpu_ms = usage.cpu_ms.saturating_add(other.cpu_ms);
            usage.memory_peak = usage.memory_peak.max(other.memory_peak);
        }
    }
    // The nodes wait at the same time, so the longest wait counts.
    let stalls = (ends.values().chain([&first])).filter_map(|it| it.details.stalls.as_deref());
    let stalls = stalls.copied().reduce(|a, b| a.zip_with(b, u64::max));
    first.details.stalls = stalls.map(Box::new);
    let was_killed = |it: &TaskUpdate| it.reason == Some(Code::KilledByFramework);
    let has_failed = first.phase == TaskPhase::Failed && first.reason != Some(Code::TimeLimit);
    let causes = ends.into_iter().filter(|(_, it)| {
        let is_loss = it.phase == TaskPhase::Lost
            || matches!(it.reason, Some(Code::SupervisorLost | Code::Evicted));
        // The script may have carried on after its step, and the nodes' clocks may differ.
        let has_lost_step = it.phase == TaskPhase::Lost && it.reason == Some(Code::SupervisorLost)
            || matches!(it.reason, Some(Code::OutOfMemory | Code::NodeOutOfMemory));
        // The loss of a node is dated at its last contact, and must not undo a script's later success.
        let is_earlier = it.at < first.at && !is_node_loss(it);
        let came_first = was_killed(&first) || is_earlier || (is_loss && has_failed);
        !was_killed(it) && (came_first || has_lost_step)
    });
    if let Some((rank, cause)) = causes.min_by_key(|(_, it)| it.at) {
        let node = nodes.get(rank).map_or("", |it| &it.node);
        first.message = format!("on node {node}: {}", cause.message);
        (first.phase, first.reason) = (cause.phase, cause.reason);
        first.agent = cause.agent;
        first.details.exec_failure = cause.details.exec_failure;
    } else if let Some((node, step)) = out_of_memory
        && matches!(first.reason, None | Some(Code::ExitCode | Code::Signal))
    {
        // As on the first node, whose agent reports this itself.
        first.message = format!("on node {}: step {step} ran out of memory", node.node);
        (first.phase, first.reason) = (TaskPhase::Failed, Some(Code::OutOfMemory));
    } else if let Some(own) = nodes.first().filter(|_| has_failed && first.exit.is_none()) {
        first.message = format!("on node {}: {}", own.node, first.message);
    }
    Some(first)
}

impl Queue {
    /// Rebuilds the nodes of live allocations from their runs, and kills companions that have none.
    pub(super) fn recover_allocations(&mut self, runs: &[RunInfo], now: Timestamp) {
        let mut firsts = Vec::new();
        for info in runs {
            let Some((count, node)) = info.labels.get(LABEL).and_then(|it| read_label(it)) else {
                continue;
            };
            let (first, rank) = split_run(&info.run);
            let position = self.jobs.live_attempt(&first).and(self.jobs.locate(&first));
            let element =
                position.and_then(|(number, at)| self.jobs.get_mut(&number)?.elements.get_mut(at));
            let Some(current) = element.and_then(|it| it.current.as_mut()) else {
                self.outbox
                    .kill((rank > 0 && !info.phase.is_terminal()).then(|| info.run.clone()));
                continue;
            };
            current.nodes.resize_with(count, AllocatedNode::default);
            if let Some(slot) = current.nodes.get_mut(rank) {
                *slot = AllocatedNode {
                    node: info.node.clone(),
                    agent_id: info.agent.map(|it| it.to_string()).unwrap_or_default(),
                    node_address: info.node_address.clone(),
                    ..node
                };
            }
            firsts.extend((rank == 0).then_some(first));
        }
        let known: BTreeSet<&RunId> = runs.iter().map(|it| &it.run).collect();
        for run in companions(&self.jobs, &firsts)
            .iter()
            .filter(|it| !known.contains(it))
        {
            let text = "the masters do not know its run".to_owned();
            self.update(
                &framework_status(run, TaskPhase::Lost, Some(Code::NotFound), text, now),
                now,
            );
        }
    }
}
