//! The client that a run's output is for, such as `mete run`.
//!
//! A file in the task's directory holds the offset up to which the client has the log, and its
//! time of modification says when the client last reported. The node API writes it, and the shim
//! and the collector read it, so an attachment needs no live agent to hold or to expire.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use mete_proto::exec::DETACH_AFTER;

use crate::not_found::if_found;
use crate::private_dir;

/// The dot keeps it apart from the names of containers.
pub(crate) const ATTACHMENT_FILE: &str = "delivered.offset";

#[derive(Debug)]
pub(crate) struct Attachment(PathBuf);

impl Attachment {
    pub(crate) fn beside(log_directory: &Path) -> Self {
        Self(log_directory.with_file_name(ATTACHMENT_FILE))
    }

    /// Expects a client, before the run starts.
    pub(crate) fn create(&self) -> io::Result<()> {
        self.0.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        private_dir::write(&self.0, &0_u64.to_le_bytes())
    }

    /// Records a report of the client, if the run expects one. This needs no free disk space.
    pub(crate) fn renew(&self, delivered: u64) -> io::Result<()> {
        let file = if_found(File::options().write(true).open(&self.0))?;
        file.map_or(Ok(()), |it| it.write_all_at(&delivered.to_le_bytes(), 0))
    }

    pub(crate) fn remove(&self) -> io::Result<()> {
        if_found(std::fs::remove_file(&self.0)).map(drop)
    }

    /// The offset up to which the client has the log, unless there is none or it is gone.
    pub(crate) fn delivered(&self) -> Option<u64> {
        let file = File::open(&self.0).ok()?;
        let reported = file.metadata().ok()?.modified().ok()?;
        // The clock may have been set back.
        let silence = reported.elapsed().unwrap_or_else(|ahead| ahead.duration());
        let mut bytes = [0; 8];
        file.read_exact_at(&mut bytes, 0).ok()?;
        (silence < DETACH_AFTER).then_some(u64::from_le_bytes(bytes))
    }
}
