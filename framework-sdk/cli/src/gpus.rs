//! Reads the cluster's GPUs with their holders and their load.

use mete_proto::admin::v1::GpuRow;

use crate::command::Client;
use crate::error::Outcome;
use crate::output::display;

/// All GPUs, by node and number.
///
/// # Errors
/// A call fails or is refused.
pub async fn list(client: &Client) -> Outcome<Vec<GpuRow>> {
    let mut all = client.cluster.gpus().await?;
    all.sort_by_cached_key(|it| (display::natural(&it.node), display::natural(number(it))));
    Ok(all)
}

/// A GPU's number on its node, or else its id.
pub fn number(gpu: &GpuRow) -> &str {
    if gpu.index.is_empty() {
        &gpu.id
    } else {
        &gpu.index
    }
}

/// How long a held GPU has been idle; `None` if it is not.
pub fn idle_ms(gpu: &GpuRow) -> Option<u64> {
    gpu.load
        .as_ref()
        .filter(|it| it.busy_percent == Some(0))
        .map(|it| it.idle_ms)
}

/// The idle time, and whether the holder was warned.
pub fn idle_text(gpu: &GpuRow) -> String {
    let warned = if gpu.warned { " (warned)" } else { "" };
    idle_ms(gpu)
        .map(|ms| display::span(ms / 1000 * 1000) + warned)
        .unwrap_or_default()
}
