//! Finds out which Slurm release the commands follow.

use std::time::Duration;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::globals::Globals;
use mete_cli::output::out;
use mete_jobs::slurm_version::SlurmVersion;
use tokio::time::timeout;

use super::query;

/// Slurm's `--version` needs no controller, so its callers do not expect a wait.
const MAX_WAIT: Duration = Duration::from_secs(5);

/// The site's setting. While the batch framework is down, the default for this cluster.
pub(super) async fn of_cluster(client: &Client) -> Outcome<SlurmVersion> {
    if let Ok(Ok(names)) = timeout(MAX_WAIT / 2, query::partitions(client)).await {
        return Ok(SlurmVersion::from_wire(&names.slurm_version));
    }
    Ok(if Box::pin(client.cluster.status()).await?.is_new {
        SlurmVersion::V2511
    } else {
        SlurmVersion::V2205
    })
}

/// For commands that also work without a cluster.
pub(super) async fn or_default(globals: &Globals) -> SlurmVersion {
    let asked = async { of_cluster(&Client::new(globals)?).await };
    let version = timeout(MAX_WAIT, Box::pin(asked)).await.ok();
    version.and_then(Result::ok).unwrap_or_default()
}

/// Answers `--version`. Tools parse this line to choose their options.
pub(super) async fn print(globals: &Globals) -> Outcome<u8> {
    let version = or_default(globals).await;
    out(&format!("slurm {}\n", version.release())).map(|()| 0)
}
