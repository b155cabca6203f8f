//! Asks a returning agent how the runs of a restored backup ended.
//!
//! An agent drops a run once the masters have its end, so its hello lacks the runs that ended after
//! the backup. They are added to the hello as ended, which makes the state wait for their statuses.

use std::collections::BTreeSet;

use mete_model::TaskPhase;
use mete_proto::agent::v1 as wire;
use mete_proto::convert::{write_phase, write_run_ref};
use mete_state::State;
use mete_state::command::{AdmitAgent, HeldRun};

/// As many as fit in a welcome. Further runs are lost.
const MAX_RUNS: usize = 5_000;

/// Adds the backup's runs that `hello` lacks, and returns them for the welcome.
pub(super) fn add_missing(state: &State, hello: &mut AdmitAgent) -> Vec<wire::HeldRun> {
    let Some((restored, agent)) = state.restored().zip(state.agent_of_key(hello.node_key)) else {
        return Vec::new();
    };
    let held: BTreeSet<_> = hello
        .held
        .iter()
        .map(|it| (it.framework, &it.run))
        .collect();
    let missing: Vec<HeldRun> = state
        .runs_on(agent.id)
        .filter(|run| run.launched_at <= restored.revision)
        .filter(|run| !held.contains(&(run.framework, &run.id)))
        .take(MAX_RUNS)
        .map(|run| HeldRun {
            framework: run.framework,
            run: run.id.clone(),
            phase: TaskPhase::Lost,
            last_sequence: run.sequence,
        })
        .collect();
    let recall = missing.iter().map(|it| wire::HeldRun {
        run: Some(write_run_ref(it.framework, &it.run)),
        phase: write_phase(it.phase).into(),
        last_sequence: it.last_sequence,
    });
    let recall = recall.collect();
    hello.held.extend(missing);
    recall
}
