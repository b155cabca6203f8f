//! Fetches the steps of running jobs, which only their nodes know.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use mete_cli::error::CliError;
use mete_cli::output::note;
use mete_model::Code;
use mete_model::task::Steps;
use mete_proto::node::v1::LoadRequest;
use mete_sdk::node::NodeClient;
use mete_sdk::{RunId, TaskId};

use super::query::CONCURRENT_CALLS;
use crate::status::format::escape;
use crate::status::job::Row;
use crate::status::select::Filter;

const TIMEOUT: Duration = Duration::from_secs(5);

/// For so long, a busy node is taken to be starting the job, which needs no warning.
const START_SECONDS: u64 = 10;

/// What holds a job's resources on one node.
struct Run {
    node: String,
    client: NodeClient,
    framework_id: String,
    id: RunId,
}

/// The runs of a row that may have steps, with their positions in the job.
fn runs(row: &Row) -> Vec<(usize, Run)> {
    let (element, job) = (&row.element, &row.job);
    let is_visible = job.spec.slurm.is_some() && !job.summary.redacted;
    let may_have_steps = is_visible && row.is_running() && row.component().unwrap_or(0) == 0;
    let Some(first) = element.run.as_ref().filter(|_| may_have_steps) else {
        return Vec::new();
    };
    let only = (&element.node, &element.node_address, &first.run);
    let nodes = element.nodes.iter();
    let nodes = nodes.map(|it| (&it.node, &it.node_address, &it.run));
    let nodes = nodes.chain(element.nodes.is_empty().then_some(only));
    let runs = nodes.enumerate().filter_map(|(at, (node, address, run))| {
        let run = run.as_ref().filter(|_| !address.is_empty())?;
        let run = Run {
            node: node.clone(),
            client: NodeClient::new(mete_client::dialer(), address),
            framework_id: first.framework_id.clone(),
            id: RunId::new(TaskId::new(&run.task).ok()?, run.attempt),
        };
        Some((at, run))
    });
    runs.collect()
}

fn warn(job: u64, node: &str, why: &str) {
    let why = escape(why);
    note(&format!(
        "warning: cannot list the steps of job {job} on {node}: {why}"
    ));
}

/// `None` if the node keeps no records.
async fn fetch(job: u64, run: Run, is_new: bool) -> Option<Steps> {
    let call = run.client.steps(&run.framework_id, &run.id);
    let error = match tokio::time::timeout(TIMEOUT, Box::pin(call)).await {
        Ok(Ok(steps)) => return Some(steps),
        Ok(Err(error)) => CliError::from(error),
        Err(_late) => CliError::new(Code::TimedOut, format!("no answer within {TIMEOUT:?}")),
    };
    if error.is(Code::Unsupported) {
        return None;
    }
    let has_failed = error.is_transient() || error.is(Code::Internal);
    if has_failed && !(is_new && error.is(Code::Busy)) {
        warn(job, &run.node, &error.message);
    }
    Some(Steps::default())
}

/// Adds their steps so far to the rows of running jobs.
pub(super) async fn add(rows: &mut [Row]) {
    let mut calls = Vec::new();
    for row in rows.iter() {
        let job = row.numeric_id();
        let is_new = row.elapsed_seconds().is_some_and(|it| it < START_SECONDS);
        for (at, run) in runs(row) {
            calls.push(async move { (job, at, fetch(job, run, is_new).await) });
        }
    }
    let answers: Vec<_> = stream::iter(calls)
        .buffered(CONCURRENT_CALLS)
        .collect()
        .await;
    let mut by_job: BTreeMap<u64, Vec<(usize, Steps)>> = BTreeMap::new();
    for (job, at, steps) in answers {
        if let Some(steps) = steps {
            by_job.entry(job).or_default().push((at, steps));
        }
    }
    for row in rows.iter_mut().filter(|it| it.is_running()) {
        let runs = by_job.remove(&row.numeric_id());
        row.steps = runs.map(|it| Arc::new(Steps::of_runs(it)));
    }
}

/// The selected steps of these jobs that are running.
pub(super) async fn running(filter: &Filter, mut jobs: Vec<Row>) -> Vec<Row> {
    jobs.retain(Row::is_running);
    add(&mut jobs).await;
    let steps = jobs
        .iter()
        .flat_map(|job| job.numbered_steps().into_iter().chain(job.batch_step()));
    steps
        .filter(|it| it.is_running() && filter.allows_step(it))
        .collect()
}

/// The memory that a running job holds on its first node, if the node tells.
pub(super) async fn present_memory(job: &Row) -> Option<u64> {
    let call = async {
        let mut node = mete_cli::client::node(&job.element.node_address)
            .await
            .ok()?;
        node.load(LoadRequest {}).await.ok()
    };
    let load = tokio::time::timeout(TIMEOUT, Box::pin(call)).await.ok()??;
    let mut runs = load.into_inner().runs.into_iter();
    Some(runs.find(|it| it.run == job.element.run)?.memory_bytes)
}
