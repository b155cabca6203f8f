//! Shows on each pod whether it is owned or borrowed.

use std::time::Duration;

use serde_json::json;
use tokio::time::sleep;

use crate::patch::patch_pod;
use crate::shared::Shared;

/// Pod annotation: `owned` or `borrowed`.
const OWNERSHIP: &str = "mete/ownership";

/// Pods that live for less are not worth a write to the API server.
const INTERVAL: Duration = Duration::from_secs(2);

pub(crate) async fn run(shared: &Shared) {
    shared.until_ready().await;
    loop {
        sleep(INTERVAL).await;
        let mut runs = Vec::new();
        shared
            .session
            .for_each_run(|info| runs.push(info.run.clone()));
        for run in runs {
            let Some(pod) = shared.pods.get(run.task.as_str()) else {
                continue;
            };
            let mark = shared.session.ownership(&run).map(|it| it.to_string());
            let shown = pod
                .metadata
                .annotations
                .as_ref()
                .and_then(|it| it.get(OWNERSHIP));
            if shown != mark.as_ref()
                && let Err(why) =
                    patch_pod(shared, &pod, json!({ OWNERSHIP: mark }), json!({})).await
            {
                tracing::warn!(why, "cannot show a pod's ownership; retrying");
                break;
            }
        }
    }
}
