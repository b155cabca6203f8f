//! Schedules, encodes and restores the replica's snapshots.
//!
//! The event loop takes a cheap copy of the machine, a background thread encodes it, and a later
//! step publishes the file. Only then is the log trimmed, keeping a tail for slow followers and the
//! entries after any snapshot that is being sent.
//!
//! Under load, snapshots are rare, so that they cost little throughput. An idle replica takes one
//! much sooner, because the log occupies memory and must be replayed at the next start.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::mpsc::{Receiver, TryRecvError, sync_channel};

use crate::background;
use crate::replica::config::{Config, Encoding};
use crate::replica::machine::{Image, Machine, RestoreError};
use crate::store::{
    Applied, Fault, HardState, LogStore, MaintenanceError, Manifest, Origin, SnapshotWriter,
};

/// Ticks between two checks for idleness: two seconds by default.
pub(super) const IDLE_CHECK_TICKS: u64 = 100;

/// An idle replica applies at most this many entries between two checks.
const IDLE_ENTRIES: u64 = 20;

/// Less log than this is not worth an idle replica's snapshot or trim.
pub(super) const IDLE_LOG_BYTES: usize = 4 << 20;

/// An idle replica writes at most about this many bytes of snapshot for each byte of log.
const IDLE_WRITE_FACTOR: u64 = 4;

/// A snapshot that is being encoded, and what counts towards the next one.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    running: Option<Receiver<Result<Manifest, MaintenanceError>>>,
    entries: u64,
    bytes: u64,
    /// The entries and bytes that the running snapshot covers; added back if it fails.
    covered: (u64, u64),
    /// Peers that receive a snapshot, with its index.
    transfers: BTreeMap<u64, u64>,
    /// The entries since the last check for idleness.
    recent: u64,
    is_idle: bool,
}

impl Snapshots {
    /// Resumes counting after a restart, given the entries applied since the live snapshot.
    pub(super) fn since_live(entries: u64) -> Self {
        Self {
            entries,
            ..Self::default()
        }
    }

    /// One command was applied.
    pub(super) fn count(&mut self, bytes: usize) {
        self.entries += 1;
        self.bytes += bytes as u64;
        self.recent += 1;
        self.is_idle &= self.recent <= IDLE_ENTRIES;
    }

    /// To be called every [`IDLE_CHECK_TICKS`]. Returns whether the replica has just become idle.
    pub(super) fn check_idle(&mut self) -> bool {
        let is_idle = std::mem::take(&mut self.recent) <= IDLE_ENTRIES;
        !std::mem::replace(&mut self.is_idle, is_idle) && is_idle
    }

    pub(super) fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Whether a snapshot is due, given the size of the live one. One is requested when a peer
    /// cannot use that.
    pub(super) fn due(&self, config: &Config, live_bytes: u64, is_requested: bool) -> bool {
        let idle_bytes = (live_bytes / IDLE_WRITE_FACTOR).max(IDLE_LOG_BYTES as u64);
        let grown = self.entries >= config.snapshot_entries
            || self.bytes >= config.snapshot_bytes
            || (self.is_idle && self.bytes >= idle_bytes);
        self.running.is_none() && (is_requested || (self.entries > 0 && grown))
    }

    /// Starts encoding `image`.
    pub(super) fn begin<I: Image>(
        &mut self,
        image: I,
        writer: Box<dyn SnapshotWriter>,
        encoding: Encoding,
    ) {
        self.covered = (self.entries, self.bytes);
        (self.entries, self.bytes) = (0, 0);
        let (done, result) = sync_channel(1);
        // Sending fails only if the replica is gone, and then the result is not needed.
        let work = move || drop(done.send(write(&image, writer)));
        match encoding {
            Encoding::Inline => work(),
            Encoding::Thread => {
                if let Err(error) = background::spawn("mete-snapshot", work) {
                    // The closure is gone with the thread, so the channel reads as disconnected.
                    tracing::warn!(%error, "cannot start the snapshot thread");
                }
            }
        }
        self.running = Some(result);
    }

    /// Polls the running snapshot. After a failure it is due again.
    pub(super) fn poll(&mut self) -> Result<Option<Manifest>, MaintenanceError> {
        let Some(running) = &self.running else {
            return Ok(None);
        };
        let result = match running.try_recv() {
            Ok(result) => result,
            Err(TryRecvError::Empty) => return Ok(None),
            Err(TryRecvError::Disconnected) => Err(MaintenanceError {
                action: "write",
                path: CONTENT.into(),
                source: std::io::Error::other("the snapshot thread did not run"),
            }),
        };
        self.running = None;
        if result.is_err() {
            let (entries, bytes) = self.covered;
            self.entries = self.entries.saturating_add(entries);
            self.bytes = self.bytes.saturating_add(bytes);
        }
        result.map(Some)
    }

    /// Discards the counters and the running snapshot, because the machine was replaced.
    pub(super) fn reset(&mut self) {
        (self.entries, self.bytes) = (0, 0);
        self.covered = (0, 0);
    }

    pub(super) fn transfer_begins(&mut self, peer: u64, index: u64) {
        self.transfers.insert(peer, index);
    }

    /// False for a transfer that a later one to the same peer has overtaken.
    pub(super) fn transfer_ends(&mut self, peer: u64, index: u64) -> bool {
        let present = self.transfers.get(&peer) == Some(&index);
        if present {
            self.transfers.remove(&peer);
        }
        present
    }

    /// The lowest index among the snapshots being sent to peers.
    pub(super) fn lowest_transfer(&self) -> Option<u64> {
        self.transfers.values().min().copied()
    }
}

/// A placeholder for the path in errors; the writer's own errors name the file.
const CONTENT: &str = "the snapshot";

fn write(
    image: &impl Image,
    mut writer: Box<dyn SnapshotWriter>,
) -> Result<Manifest, MaintenanceError> {
    image
        .write_to(&mut writer)
        .map_err(|source| MaintenanceError {
            action: "write",
            path: CONTENT.into(),
            source,
        })?;
    writer.finish(image.digest())
}

/// Fills `machine` from the snapshot of `manifest`, all checksums and the digest checked.
pub(super) fn restore<M: Machine>(
    store: &dyn LogStore,
    manifest: &Manifest,
    machine: &mut M,
) -> Result<(), RestoreError> {
    let mut source = store
        .open_snapshot(manifest)
        .map_err(std::io::Error::other)?;
    machine.restore(&mut source, manifest.digest)?;
    // The footer is checked only at the end, so the end must be reached.
    let mut trailing = [0_u8; 1];
    if source.read(&mut trailing)? != 0 {
        return Err(RestoreError::Content(
            "the snapshot has trailing data".to_owned(),
        ));
    }
    Ok(())
}

/// Writes a cluster's first snapshot, with the founders as voters. It is at index 1 unless it comes
/// from a backup. All founders write the same one.
pub(super) fn found<M: Machine>(
    store: &mut dyn LogStore,
    machine: &M,
    at: &Applied,
) -> Result<(Manifest, HardState), Fault> {
    let manifest = write(&machine.image(), store.snapshot_writer(at, Origin::Made)?)?;
    let hard = HardState {
        term: at.term,
        vote: 0,
        commit: at.index,
    };
    store.install_snapshot(&manifest, &hard)?;
    Ok((manifest, hard))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_snapshot_needs_no_new_entries() {
        let config = Config {
            snapshot_entries: 10,
            ..Config::shipped(vec![1])
        };
        let started = Snapshots::since_live(9);
        assert!(started.due(&config, 0, true));
        assert!(!started.due(&config, 0, false));
        // Entries after the live snapshot count even if they were applied before the restart.
        let mut started = Snapshots::since_live(9);
        started.count(1);
        assert!(started.due(&config, 0, false));
        assert!(!Snapshots::default().due(&config, 0, false));
    }

    #[test]
    fn idle_snapshot_needs_log_in_proportion_to_state() {
        let (config, mut snapshots) = (Config::shipped(vec![1]), Snapshots::default());
        snapshots.count(5 << 20);
        assert!(snapshots.check_idle());
        assert!(snapshots.due(&config, 20 << 20, false));
        assert!(!snapshots.due(&config, 21 << 20, false));
    }
}
