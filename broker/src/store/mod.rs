//! Durable storage for a replica's Raft log, hard state and snapshots.
//!
//! Promises: what [`LogStore::append`] has returned for survives a power cut, and a store that has
//! lost acknowledged data refuses to open. The store keeps bytes and knows nothing about commands
//! or the Raft protocol.
//!
//! The state directory:
//!
//! ```text
//! CURRENT          name of the live generation; replaced by rename
//! gen-000007/      the sled database and the write-ahead log
//! snap-...         a snapshot
//! FLUSHED          how far the log was flushed
//! RESERVE          preallocated space, released when the disk is full
//! LOCK             held by the process that uses it
//! ```
//!
//! [`chunk`] (the record format), [`plan`] (the records that an append writes and removes) and
//! [`load`] (validation at startup) are pure, and shared by [`SledStore`] and [`MemoryStore`].
//!
//! The store has no background thread, never retries a failed sync, and does not serve entries from
//! disk after startup.

pub mod chunk;
#[cfg(test)]
mod contract;
mod error;
mod flush_mark;
mod io_timer;
pub mod layout;
pub mod load;
mod memory_store;
pub mod plan;
mod record_log;
mod sled_store;
mod snapshot_file;
mod start_copy;
mod sync_file_range;
mod wal;

pub use error::{Fault, MaintenanceError, OpenError, SledError, TooNew};
pub use memory_store::{FaultPlan, MemoryDisk, MemoryStore};
pub use sled_store::{Settings, SledStore};
pub use snapshot_file::{FileWriter, Framed, SnapshotReader, inspect};
pub use sync_file_range::{sync_is_interposed, syncs};

use std::time::Duration;

/// A cluster's unique id, shared by its replicas.
pub type ClusterId = [u8; 16];

/// One log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Position, counted from 1 without gaps.
    pub index: u64,
    /// Term of the leader that proposed it.
    pub term: u64,
    /// The type of its content.
    pub kind: EntryKind,
    /// The content; may be empty.
    pub data: Vec<u8>,
}

/// The type of an entry's content. The store does not interpret it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryKind {
    /// A command of the machine, or nothing.
    Command,
    /// A change of the membership in the older, single form.
    Change,
    /// A change of the membership.
    ChangeV2,
}

/// Raft's hard state: term, vote and commit index.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HardState {
    /// The newest term it has seen.
    pub term: u64,
    /// The node that it voted for in that term; 0 = none.
    pub vote: u64,
    /// The highest index known to be committed. May lag behind after a restart.
    pub commit: u64,
}

/// An applied index with the membership at exactly that index.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Applied {
    /// The index.
    pub index: u64,
    /// The term of the entry at that index.
    pub term: u64,
    /// The membership at that index, encoded by the replica.
    pub membership: Vec<u8>,
}

/// This replica's identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// Its node id; never used again after a lost disk.
    pub node: u64,
    /// How many times this store has been opened.
    pub incarnation: u64,
    /// A random id drawn when the store was created, which distinguishes stores with the same node
    /// id. 0 in stores that predate it.
    pub store_id: u64,
}

/// The live snapshot, as the log's own records name it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Manifest {
    /// The file's name inside the store's directory.
    pub file: String,
    /// Index, term and membership that the snapshot holds.
    pub at: Applied,
    /// Length of the content in bytes, frames not counted.
    pub bytes: u64,
    /// Digest of the machine, as the machine computed it.
    pub digest: u64,
}

/// Where a snapshot comes from. The two never share a file, though they may share an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// This replica's own machine.
    Made,
    /// The leader.
    Received,
}

/// The contents of a store at startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Loaded {
    /// This replica's identity; the incarnation is the one of this start.
    pub identity: Identity,
    /// The newest hard state.
    pub hard: HardState,
    /// The newest applied index saved with its membership, if any.
    pub applied: Option<Applied>,
    /// The live snapshot; `None` only in a store that was never bootstrapped.
    pub manifest: Option<Manifest>,
    /// The log without gaps. Its first entry lies at or below the snapshot's index + 1.
    pub entries: Vec<Entry>,
    /// Set when an unfinished write was found at the end and cut off: the first index cut.
    pub cut_from: Option<u64>,
}

/// Log, hard state, meta and snapshot of one replica.
///
/// A [`Fault`] is fatal: the caller ends the process, because memory and disk may disagree. After a
/// [`MaintenanceError`], the attempt is undone and the log is unchanged. Contract violations, such
/// as a gap in the log or an overwrite inside the snapshot, panic.
pub trait LogStore: Send + std::fmt::Debug {
    /// Does the work that appends have deferred. Called at the end of a step.
    fn settle(&mut self) -> Result<(), Fault> {
        Ok(())
    }

    /// Takes the contents loaded at startup. Called once.
    fn take_loaded(&mut self) -> Option<Loaded>;

    /// Writes `entries` and the current hard state; both are durable on return, with everything
    /// that was written lazily before.
    ///
    /// Entries from the first one's index on replace what was there. `entries` may be empty.
    ///
    /// # Errors
    /// [`Fault`] if the disk fails. The state of the log is then unknown.
    fn append(&mut self, entries: &[Entry], hard: &HardState) -> Result<(), Fault>;

    /// The duration of the slowest [`LogStore::append`] since the last call, if there was one.
    fn take_flush_time(&mut self) -> Option<Duration>;

    /// Writes hard state and applied index in one record, durable with the next append.
    fn save_applied(&mut self, hard: &HardState, applied: &Applied) -> Result<(), Fault>;

    /// Forgets entries below `first_retained`, as far as whole records allow; carried by the next
    /// append. The caller trims only below the live snapshot.
    fn trim(&mut self, first_retained: u64) -> Result<(), Fault>;

    /// Begins a new snapshot. The writer may move to another thread.
    ///
    /// # Errors
    /// [`MaintenanceError`] when the file cannot be made, or there is no space for one as large as
    /// the last.
    fn snapshot_writer(
        &self,
        at: &Applied,
        origin: Origin,
    ) -> Result<Box<dyn SnapshotWriter>, MaintenanceError>;

    /// Makes a finished snapshot of our own the live one and deletes the older file. Durable on
    /// return. The log stays.
    fn publish_snapshot(&mut self, manifest: &Manifest) -> Result<(), Fault>;

    /// Makes a received snapshot the live one: the log is emptied, hard state and applied index
    /// move with it in one atomic write. Durable on return.
    fn install_snapshot(&mut self, manifest: &Manifest, hard: &HardState) -> Result<(), Fault>;

    /// Deletes a finished snapshot that will not be used. After a failure, the next start deletes
    /// it.
    fn discard_snapshot(&mut self, manifest: &Manifest);

    /// Opens a snapshot for reading, piece by piece. May be read on another thread.
    ///
    /// # Errors
    /// [`Fault`] when the file is gone or its header does not fit the manifest.
    fn open_snapshot(&self, manifest: &Manifest) -> Result<Box<dyn SnapshotSource>, Fault>;

    /// True when the disk is so full that no new command should be taken. Cheap.
    fn space_low(&self) -> bool;

    /// Whether entries of this size fit on the disk. Releases the reserve if needed, and recreates
    /// it when there is enough space. Cheap.
    fn has_space_for(&mut self, bytes: u64) -> bool;

    /// The disk usage of the log and the snapshot, without the reserve. Cheap: it reads the sizes
    /// of a few files.
    fn disk_bytes(&self) -> u64;

    /// Compacts the log after trims, if that is worthwhile; this can take tens of milliseconds.
    /// An idle replica accepts that for a smaller gain. Returns a recoverable failure as `Some`.
    ///
    /// # Errors
    /// [`Fault`] if the log itself cannot be written or reads back corrupt.
    fn compact(&mut self, is_idle: bool) -> Result<Option<MaintenanceError>, Fault>;

    /// Flushes what was written lazily and marks the log's end as flushed, before a graceful end.
    fn close(&mut self) -> Result<(), Fault>;
}

/// Takes a snapshot's content slice by slice. Dropped before it is finished, it leaves nothing but
/// what [`SnapshotWriter::resume`] may find.
pub trait SnapshotWriter: Send + std::fmt::Debug + std::io::Write {
    /// Resumes an earlier transfer of the same content, even one from before a restart, and returns
    /// the bytes already received. Call it before the first write; it reads the whole partial file.
    ///
    /// `bytes` and `digest` are those of the whole content. A store that keeps nothing has none.
    ///
    /// # Errors
    /// [`MaintenanceError`] when the disk refuses.
    fn resume(&mut self, _bytes: u64, _digest: u64) -> Result<u64, MaintenanceError> {
        Ok(0)
    }

    /// Completes the file so that it survives a power cut under its final name.
    ///
    /// `digest` is the machine's digest; it goes into the footer.
    ///
    /// # Errors
    /// [`MaintenanceError`] when the disk refuses; the file is gone then.
    fn finish(self: Box<Self>, digest: u64) -> Result<Manifest, MaintenanceError>;
}

/// Reads a snapshot's content. `read` verifies every checksum and fails with `InvalidData` at the
/// first corrupt piece. It reaches the end only if the footer is valid.
pub trait SnapshotSource: Send + std::fmt::Debug + std::io::Read {}
