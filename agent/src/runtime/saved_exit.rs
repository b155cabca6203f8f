//! A copy of a run's exit record in its task directory, which outlasts a reboot.
//!
//! The agent reads it when neither its checkpoint nor the run directory says how a run ended.

use std::io;
use std::path::{Path, PathBuf};

use mete_common::fs::{self, Sync};
use mete_proto::internal::v1::ExitRecord;
use prost::Message as _;

use super::Ended;
use super::records::{ended_from_wire, now_ms};

/// Its name in the task's directory.
pub(crate) const EXIT_FILE: &str = "exit";

#[derive(Debug)]
pub(crate) struct SavedExit(PathBuf);

impl SavedExit {
    pub(crate) fn beside(log_directory: impl AsRef<Path>) -> Self {
        Self(log_directory.as_ref().with_file_name(EXIT_FILE))
    }

    pub(crate) fn write(&self, record: &ExitRecord, sync: Sync) -> io::Result<()> {
        let record = ExitRecord {
            // It has the task's environment.
            reference: prost::bytes::Bytes::new(),
            ..record.clone()
        };
        fs::replace(&self.0, &record.encode_to_vec(), 0o600, sync)
    }

    /// Records that the node is stopping the run, in case the writer does not see its end.
    pub(crate) fn write_node_stop(&self, started_ms: u64) -> io::Result<()> {
        let record = ExitRecord {
            version: 1,
            started_ms,
            ended_ms: now_ms(),
            stop_asked: true,
            node_stopped: true,
            ..ExitRecord::default()
        };
        self.write(&record, Sync::FileAndDirectory)
    }

    pub(crate) fn read(&self) -> Option<Ended> {
        let record = ExitRecord::decode(std::fs::read(&self.0).ok()?.as_slice()).ok()?;
        // A power cut can leave the file empty.
        (record.version != 0).then(|| ended_from_wire(&record))
    }
}
