//! The agent's checkpoint: an append-only log of checksummed records, with compaction.
//!
//! The host layer replays it at startup and appends one batch per loop iteration, before it acts on
//! a grant or sends a status. A batch is one write and one fsync, and is atomic. Space is
//! preallocated for the file and for its next compaction, so a full disk does not stop running
//! tasks.
//!
//! Promises: damage never prevents a start. A torn tail is dropped, an unreadable file falls back
//! to its predecessor, and damage is reported and the file kept. The log treats records as opaque
//! bytes ([`Entry`] decodes them) and never holds process ids.
//!
//! ```text
//! checkpoint            header, records, zeros up to the allocated end
//! checkpoint.previous   the file before the last compaction
//! checkpoint.next       space for the next compaction; never read
//! ```

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::not_found::if_found;
use crate::private_dir::inherited_mode;

mod entry;
mod format;
mod migrate;
pub mod records;
#[cfg(test)]
mod tests;

pub use self::entry::Entry;
pub use self::format::Record;

use self::format::{Header, RECORD_HEAD};

const CURRENT: &str = "checkpoint";
const PREVIOUS: &str = "checkpoint.previous";
const NEXT: &str = "checkpoint.next";
/// An unreadable checkpoint, kept for inspection.
const DAMAGED: &str = "checkpoint.damaged";

const CHUNK: u64 = 1 << 20;
/// A file smaller than this is not worth compacting.
const MIN_COMPACTION_BYTES: u64 = 256 << 10;
/// The maximum file size, which bounds what a damaged length can make the agent read.
const MAX_BYTES: u64 = 4 << 30;

/// What a checkpoint held when it was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Recovered {
    /// The agent's identity: the recovered one, or the fresh one given to [`Checkpoint::open`].
    pub agent_id: Uuid,
    /// The topology epoch for this agent process. It exceeds all earlier ones, because the machine
    /// may have changed while no agent ran. 1 for a new file.
    pub topology_epoch: u64,
    /// All records, oldest first.
    pub records: Vec<Record>,
    /// The machine has rebooted since the last write, so every run is over.
    pub rebooted: bool,
    /// A readable file existed. If not, and `damage` is not empty, adoption must find the runs.
    pub found: bool,
    /// One log message per problem found.
    pub damage: Vec<String>,
}

/// The open file.
#[derive(Debug)]
pub struct Checkpoint {
    directory: PathBuf,
    file: File,
    header: Header,
    /// Where the next record goes.
    end: u64,
    /// Checksum of everything before it.
    chain: u32,
    /// How far space is allocated.
    allocated: u64,
    /// Size right after the last compaction.
    live: u64,
    /// The directory entry has been synced. Until then nothing in the file is durable.
    is_named: bool,
}

struct Loaded {
    file: File,
    header: Header,
    records: Vec<Record>,
    end: u64,
    chain: u32,
    torn: bool,
}

impl Checkpoint {
    /// Opens the checkpoint in `directory`, or creates one with `fresh_agent_id`.
    ///
    /// If the file was written under another `boot_id`, [`Recovered::rebooted`] is set.
    ///
    /// # Errors
    /// The directory cannot be written. Damaged content is not an error.
    pub fn open(
        directory: &Path,
        boot_id: Uuid,
        fresh_agent_id: Uuid,
    ) -> io::Result<(Self, Recovered)> {
        let (best, damage) = Self::newest(directory);
        let mut recovered = Recovered {
            agent_id: fresh_agent_id,
            topology_epoch: 1,
            records: Vec::new(),
            rebooted: false,
            found: best.is_some(),
            damage,
        };
        let Some(best) = best else {
            let header = Header {
                counter: 0,
                agent_id: fresh_agent_id,
                boot_id,
                epoch: recovered.topology_epoch,
            };
            return Ok((Self::begin(directory, header, &[])?, recovered));
        };
        if best.torn {
            recovered
                .damage
                .push("dropped an incomplete last write".to_owned());
        }
        recovered.agent_id = best.header.agent_id;
        // Earlier releases stored epoch 0 and reported 1.
        let epoch = best.header.epoch.max(epoch_in(&best.records));
        recovered.topology_epoch = epoch.max(1).saturating_add(1);
        recovered.rebooted = best.header.boot_id != boot_id;
        recovered.records = best.records;
        let header = Header {
            boot_id,
            epoch: recovered.topology_epoch,
            ..best.header
        };
        match Self::begin(directory, header, &recovered.records) {
            Ok(checkpoint) => Ok((checkpoint, recovered)),
            // No space to rewrite it: continue in the old, preallocated file, unless its header is
            // from another boot.
            Err(error) if !recovered.rebooted && directory.join(CURRENT).exists() => {
                recovered
                    .damage
                    .push(format!("compaction at startup failed: {error}"));
                let allocated = best.file.metadata()?.len();
                let checkpoint = Self {
                    directory: directory.to_owned(),
                    file: best.file,
                    header,
                    end: best.end,
                    chain: best.chain,
                    allocated,
                    live: best.end,
                    is_named: true,
                };
                Ok((checkpoint, recovered))
            }
            Err(error) => Err(error),
        }
    }

    /// The identity of the agent whose state is in `directory`, if a file there can be read.
    #[must_use]
    pub fn identity(directory: &Path) -> Option<Uuid> {
        let files = [CURRENT, PREVIOUS].map(|name| load(&directory.join(name)));
        let found = files.into_iter().filter_map(|file| file.ok().flatten());
        found.map(|file| file.header.agent_id).next()
    }

    /// The newer of the readable files, and what was wrong with the others.
    fn newest(directory: &Path) -> (Option<Loaded>, Vec<String>) {
        let mut damage = Vec::new();
        let mut best: Option<Loaded> = None;
        for name in [CURRENT, PREVIOUS] {
            match load(&directory.join(name)) {
                Ok(Some(found)) => {
                    let newer = best
                        .as_ref()
                        .is_none_or(|best| best.header.counter < found.header.counter);
                    if newer {
                        best = Some(found);
                    }
                }
                Ok(None) => {}
                Err(what) => {
                    damage.push(format!("{name}: {what}"));
                    if name == CURRENT {
                        // Keep it for inspection; the next compaction would replace it.
                        let backup = directory.join(DAMAGED);
                        let _best_effort = std::fs::rename(directory.join(name), backup);
                    }
                }
            }
        }
        (best, damage)
    }

    fn begin(directory: &Path, header: Header, records: &[Record]) -> io::Result<Self> {
        let mut checkpoint = Self {
            directory: directory.to_owned(),
            // Replaced at once by the compaction below.
            file: File::open(directory)?,
            header,
            end: 0,
            chain: 0,
            allocated: 0,
            live: 0,
            is_named: false,
        };
        checkpoint.compact(records)?;
        checkpoint.name()?;
        Ok(checkpoint)
    }

    /// Appends `records` as one batch: one write, one fsync.
    ///
    /// # Errors
    /// None of the batch is stored. After `StorageFull` the file is unchanged; after any other
    /// error the batch may be retried.
    pub fn append(&mut self, records: &[Record]) -> io::Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        // Set even if the append fails, so that the next compaction writes it.
        self.header.epoch = self.header.epoch.max(epoch_in(records));
        let (mut bytes, chain) = format::encode_batch(records, self.chain)?;
        let used = length(&bytes);
        // Zeros after the batch end the reading even if an earlier, failed batch left bytes there.
        bytes.resize(bytes.len() + RECORD_HEAD, 0);
        self.name()?;
        self.reserve(self.end + length(&bytes))?;
        self.file.write_all_at(&bytes, self.end)?;
        self.file.sync_data()?;
        self.end += used;
        self.chain = chain;
        Ok(())
    }

    /// Whether the file has grown to twice what a compaction would leave.
    #[must_use]
    pub fn wants_compaction(&self) -> bool {
        self.end > MIN_COMPACTION_BYTES && self.end / 2 > self.live
    }

    /// Replaces the whole content by `live`.
    ///
    /// # Errors
    /// The content is as before, whatever step failed.
    pub fn compact(&mut self, live: &[Record]) -> io::Result<()> {
        let header = Header {
            counter: self.header.counter + 1,
            ..self.header
        };
        let directory = &self.directory;
        let (file, end, chain, allocated) = match write_next(directory, &header, live) {
            // No space was reserved. On a full disk the previous file's space is worth more than
            // its use as a fallback.
            Err(error) if error.kind() == io::ErrorKind::StorageFull => {
                std::fs::rename(directory.join(PREVIOUS), directory.join(NEXT))
                    .map_err(|_none| error)?;
                write_next(directory, &header, live)?
            }
            written => written?,
        };
        swap(&self.directory)?;
        self.is_named = false;
        self.file = file;
        self.header = header;
        self.end = end;
        self.chain = chain;
        self.allocated = allocated;
        self.live = end;
        if let Err(error) = self.name() {
            // Until the next append, the file under the old name has the same content.
            tracing::warn!(
                %error,
                "cannot sync the checkpoint's directory; the next write retries"
            );
        }
        // Reserve space for the next compaction while the oldest file's space is free.
        if let Err(error) = spare(&self.directory, allocated) {
            tracing::warn!(%error, "cannot reserve space for the next checkpoint compaction");
        }
        Ok(())
    }

    /// Bytes in use.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.end
    }

    fn name(&mut self) -> io::Result<()> {
        if !self.is_named {
            File::open(&self.directory)?.sync_all()?;
            self.is_named = true;
        }
        Ok(())
    }

    fn reserve(&mut self, needed: u64) -> io::Result<()> {
        if needed > MAX_BYTES {
            let text = "the checkpoint would exceed 4 GiB and needs compaction";
            return Err(io::Error::new(io::ErrorKind::StorageFull, text));
        }
        if needed <= self.allocated {
            return Ok(());
        }
        let wanted = needed.next_multiple_of(CHUNK);
        allocate(&self.file, self.allocated, wanted)?;
        self.file.sync_all()?;
        self.allocated = wanted;
        Ok(())
    }
}

fn epoch_in(records: &[Record]) -> u64 {
    records
        .iter()
        .filter_map(Entry::epoch_of)
        .max()
        .unwrap_or(0)
}

fn write_next(
    directory: &Path,
    header: &Header,
    live: &[Record],
) -> io::Result<(File, u64, u32, u64)> {
    let path = directory.join(NEXT);
    let file = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .mode(inherited_mode(&path, 0o666))
        .open(&path)?;
    let mut bytes = header.encode();
    let mut chain = format::header_chain(&bytes);
    if !live.is_empty() {
        let (batch, end) = format::encode_batch(live, chain)?;
        bytes.extend(batch);
        chain = end;
    }
    let end = length(&bytes);
    let allocated = (end + CHUNK / 2).next_multiple_of(CHUNK);
    let present = file.metadata()?.len();
    if present < allocated {
        allocate(&file, present, allocated)?;
    }
    // Zeros to the end of what an older use of this file may hold; allocated space reads as zeros.
    let stale = file_end_of_data(&file, present)?;
    if stale > end {
        bytes.resize(usize::try_from(stale).map_err(io::Error::other)?, 0);
    }
    file.write_all_at(&bytes, 0)?;
    file.sync_all()?;
    Ok((file, end, chain, allocated.max(present)))
}

/// An upper bound on the end of nonzero data. It is 0 for a spare file.
fn file_end_of_data(file: &File, size: u64) -> io::Result<u64> {
    let mut head = [0_u8; 64];
    let read = file.read_at(&mut head, 0)?;
    if head.iter().take(read).all(|byte| *byte == 0) {
        Ok(0)
    } else {
        Ok(size)
    }
}

/// Renames the current file to the previous one, and the new file to the current one.
fn swap(directory: &Path) -> io::Result<()> {
    let (current, previous) = (directory.join(CURRENT), directory.join(PREVIOUS));
    if_found(std::fs::rename(&current, &previous))?;
    if let Err(error) = std::fs::rename(directory.join(NEXT), &current) {
        // Undo the rename. If this fails too, recovery reads `previous`.
        let _best_effort = std::fs::rename(&previous, &current);
        return Err(error);
    }
    Ok(())
}

/// Preallocates the file for the next compaction.
fn spare(directory: &Path, size: u64) -> io::Result<()> {
    let path = directory.join(NEXT);
    let file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(inherited_mode(&path, 0o666))
        .open(&path)?;
    let allocated = allocate(&file, 0, size);
    if allocated.is_err() {
        // A partial reservation would only waste space.
        std::fs::remove_file(&path)?;
    }
    allocated
}

/// Calls `fallocate`, or writes zeros where the file system does not support it.
fn allocate(file: &File, from: u64, to: u64) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    use rustix::io::Errno;

    match fallocate(file, FallocateFlags::empty(), from, to.saturating_sub(from)) {
        Ok(()) => Ok(()),
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => {
            let zeros = vec![0_u8; usize::try_from(CHUNK).map_err(io::Error::other)?];
            let mut at = from;
            while at < to {
                let step = (to - at).min(CHUNK);
                let part = usize::try_from(step).map_err(io::Error::other)?;
                file.write_all_at(zeros.get(..part).unwrap_or(&zeros), at)?;
                at += step;
            }
            Ok(())
        }
        Err(errno) => Err(errno.into()),
    }
}

fn length(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}

/// Reads one file: `None` when it is missing, an error text when it has no valid header.
fn load(path: &Path) -> Result<Option<Loaded>, String> {
    let file = match OpenOptions::new().read(true).write(true).open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(format!("cannot be opened: {error}")),
    };
    let size = file.metadata().map_err(|error| error.to_string())?.len();
    if size > MAX_BYTES {
        return Err(format!(
            "is {size} bytes long, which exceeds the maximum checkpoint size"
        ));
    }
    let mut bytes = vec![0; usize::try_from(size).map_err(|error| error.to_string())?];
    file.read_exact_at(&mut bytes, 0)
        .map_err(|error| format!("cannot be read: {error}"))?;
    let (header, start) = Header::decode(&bytes)?;
    let read = format::decode_records(&bytes, start);
    Ok(Some(Loaded {
        file,
        header,
        records: read.records,
        end: length(bytes.get(..read.end).unwrap_or(&bytes)),
        chain: read.chain,
        torn: read.torn,
    }))
}
