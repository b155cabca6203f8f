//! Teardown of a temporary cluster: removes its frameworks and kills their tasks.
//!
//! It runs when a temporary `dev` or `demo` stops. A cluster that keeps its state
//! leaves its tasks running, because the next start adopts them.

use std::collections::BTreeSet;
use std::time::Duration;

use mete_cli::client::{Cluster, admin};
use mete_cli::error::Outcome;
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, KillTasksRequest, Kind, RemoveFrameworkRequest};
use mete_proto::types::v1::RunRef;

/// Timeout for the whole teardown.
const TEARDOWN_TIMEOUT: Duration = Duration::from_secs(8);

/// From SIGTERM to SIGKILL.
const GRACE_MS: u64 = 500;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Removes every framework and waits, with a timeout, until no task is left on a real node.
pub async fn tear_down(cluster: &Cluster) {
    match tokio::time::timeout(TEARDOWN_TIMEOUT, leave(cluster)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::warn!(error = %error.message, "teardown failed; tasks may still be running")
        }
        Err(_late) => tracing::warn!("teardown timed out; tasks are still running"),
    }
}

async fn leave(cluster: &Cluster) -> Outcome {
    let (_, frameworks) = cluster.list(Kind::Framework, Filter::default()).await?;
    for object in frameworks {
        let Some(Row::Framework(row)) = object.object else {
            continue;
        };
        if row.state == "torn_down" {
            continue;
        }
        let request = RemoveFrameworkRequest {
            framework: row.id,
            dry_run: false,
        };
        let call = |channel| async { admin(channel).remove_framework(request.clone()).await };
        cluster.call(call).await?;
    }
    let (_, nodes) = cluster.list(Kind::Node, Filter::default()).await?;
    let real: BTreeSet<String> = nodes
        .into_iter()
        .filter_map(|object| match object.object {
            Some(Row::Node(node)) if !node.fake => Some(node.name),
            _ => None,
        })
        .collect();
    loop {
        let runs = live(cluster, &real).await?;
        if runs.is_empty() {
            return Ok(());
        }
        let request = KillTasksRequest {
            runs,
            grace_ms: Some(GRACE_MS),
            reason: "the temporary cluster is shutting down".to_owned(),
            dry_run: false,
        };
        let call = |channel| async { admin(channel).kill_tasks(request.clone()).await };
        cluster.call(call).await?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Selects the tasks that have not ended.
pub(super) fn live_tasks() -> Filter {
    let states = ["staging", "starting", "running", "finishing"];
    Filter {
        states: states.map(str::to_owned).into(),
        ..Filter::default()
    }
}

async fn live(cluster: &Cluster, real: &BTreeSet<String>) -> Outcome<Vec<RunRef>> {
    let (_, tasks) = cluster.list(Kind::Task, live_tasks()).await?;
    let runs = tasks.into_iter().filter_map(|object| match object.object {
        Some(Row::Task(task)) if real.contains(&task.node) => Some(RunRef {
            framework_id: task.framework_id,
            run: task.run,
        }),
        _ => None,
    });
    Ok(runs.collect())
}
