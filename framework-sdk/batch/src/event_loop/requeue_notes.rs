//! Tells nodes which of the coming kills are requeues, so that a Slurm job's error file can say so.

use std::time::Duration;

use mete_sdk::{RunId, Session};
use tokio::task::JoinSet;

use crate::job::element::State;
use crate::job::table::JobTable;

/// The kills wait for the notes, and matter more.
const MAX_WAIT: Duration = Duration::from_secs(2);

const MAX_CONCURRENT: usize = 32;

/// The runs among these that a user has requeued, with the addresses of their nodes.
pub(super) fn due(jobs: &JobTable, runs: &[RunId]) -> Vec<(RunId, String)> {
    let note = |run: &RunId| {
        let (number, at) = jobs.locate(run)?;
        let job = jobs.get(&number).filter(|it| it.spec.slurm_names)?;
        let runs_again =
            job.attempts.requeued.contains(&at) && job.elements.get(at)?.state == State::Running;
        let attempt = jobs.live_attempt(run).filter(|_| runs_again)?;
        Some((run.clone(), attempt.node_address.clone()))
    };
    runs.iter().filter_map(note).collect()
}

/// A job whose note does not arrive reads as cancelled.
pub(super) async fn send(session: &Session, notes: Vec<(RunId, String)>) {
    let Some(framework) = session.framework_id() else {
        return;
    };
    let all = async {
        let mut calls = JoinSet::new();
        for (run, address) in notes {
            if calls.len() >= MAX_CONCURRENT {
                calls.join_next().await;
            }
            let (node, framework) = (session.node(&address), framework.clone());
            calls.spawn(async move { node.note_requeue(&framework, &run).await });
        }
        calls.join_all().await
    };
    let _late = tokio::time::timeout(MAX_WAIT, all).await;
}
