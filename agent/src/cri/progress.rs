//! Reports the progress of an image pull or sandbox creation in a file that log followers read.
//!
//! CRI has no progress call, so byte counts come from containerd's content service. Other runtimes
//! give only the stage and its start time.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mete_common::fs;
use mete_proto::node::v1::LogPreparing;
use prost::Message;
use tokio::time::sleep;

use super::client::{Client, LayerDownload};
use crate::runtime::logs::PREPARING;
use crate::runtime::records::now_ms;

/// Update interval. Shorter stages are not reported.
const UPDATE_INTERVAL: Duration = Duration::from_secs(1);

/// The progress file of one stage. Dropping it removes the file.
#[derive(Debug)]
pub(super) struct ProgressFile {
    stage: String,
    report: LogPreparing,
    file: PathBuf,
    /// By containerd's name. Kept here because containerd does not list finished layers.
    layers: BTreeMap<String, LayerDownload>,
}

impl ProgressFile {
    pub(super) fn new(stage: &str, log_directory: &Path) -> Self {
        Self {
            stage: stage.to_owned(),
            report: LogPreparing {
                stage: stage.to_owned(),
                since_ms: now_ms(),
                ..LogPreparing::default()
            },
            file: log_directory.join(PREPARING),
            layers: BTreeMap::new(),
        }
    }

    /// Updates the file periodically, and never returns.
    pub(super) async fn follow(&mut self, client: &Client) {
        loop {
            sleep(UPDATE_INTERVAL).await;
            self.poll(client).await;
        }
    }

    /// Reports that the stage is retried after an error, and returns that text.
    pub(super) fn retry(&mut self, error: &str) -> String {
        self.report.stage = format!("{} (retrying after: {error})", self.stage);
        self.write();
        self.report.stage.clone()
    }

    async fn poll(&mut self, client: &Client) {
        self.add(
            client
                .fetches(self.report.since_ms)
                .await
                .unwrap_or_default(),
        );
        self.write();
    }

    /// Ignores errors, since progress is only informative.
    fn write(&self) {
        let _ignored = fs::replace(
            &self.file,
            &self.report.encode_to_vec(),
            0o666,
            fs::Sync::No,
        );
    }

    fn add(&mut self, now: Vec<LayerDownload>) {
        for layer in self.layers.values_mut() {
            if now.iter().all(|fetch| fetch.name != layer.name) {
                layer.done = layer.total;
            }
        }
        let now = now.into_iter().map(|fetch| (fetch.name.clone(), fetch));
        self.layers.extend(now);
        self.report.done_bytes = self.layers.values().map(|layer| layer.done).sum();
        self.report.total_bytes = self.layers.values().map(|layer| layer.total).sum();
    }
}

impl Drop for ProgressFile {
    fn drop(&mut self) {
        let _never_written = std::fs::remove_file(&self.file);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_layers_still_count() {
        let mut progress = ProgressFile::new("pull", Path::new("/nowhere"));
        let fetch = |name: &str, done, total| LayerDownload {
            name: name.to_owned(),
            done,
            total,
        };
        progress.add(vec![fetch("a", 10, 100), fetch("b", 0, 50)]);
        let bytes =
            |progress: &ProgressFile| (progress.report.done_bytes, progress.report.total_bytes);
        assert_eq!(bytes(&progress), (10, 150));
        progress.add(vec![fetch("b", 20, 50), fetch("c", 1, 7)]);
        assert_eq!(bytes(&progress), (121, 157));
    }
}
