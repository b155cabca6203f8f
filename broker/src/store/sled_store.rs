//! The production store: the log in sled behind a write-ahead log (WAL), and snapshots in files.
//!
//! An append is one WAL frame and one sync; sled receives it at the end of the step. Changes that
//! must be atomic, such as a conflict overwrite or the pieces of a large entry, use a sled batch.
//! After startup, sled is read only to split a chunk at a conflict and to compact.
//!
//! Three measures work around sled. It panics on damage, so it is opened on a guarded thread. Its
//! recovery is not crash-safe, so it opens a copy. It never returns disk space, so live records
//! move to a new generation when its file has grown too large.

mod generation;
mod startup;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use startup::{check_flushed, check_snapshot, has_side_files, hex, make_dir, open_mark};

use generation::Generation;

use crate::store::chunk::{self, Key};
use crate::store::flush_mark::{self, FlushMark};
use crate::store::layout::{self, Found, Reserve};
use crate::store::record_log::{self, Contents, INCARNATION, KeyValueStore as _, RecordLog};
use crate::store::snapshot_file::{FileWriter, SnapshotReader};
use crate::store::sync_file_range::sync_is_interposed;
use crate::store::{
    Applied, ClusterId, Entry, Fault, HardState, Identity, Loaded, LogStore, MaintenanceError,
    Manifest, OpenError, Origin, SnapshotSource, SnapshotWriter, start_copy,
};

/// An idle replica replaces a generation that is this many times smaller. That empties sled's
/// cache, and leaves little to copy at the next start.
const IDLE_DIVISOR: u64 = 32;

/// Where a store is and how large it may grow.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The store's own directory; nothing else may be in it.
    pub dir: PathBuf,
    /// Size of sled's cache.
    pub cache_bytes: u64,
    /// Size of the WAL. With 0, every flush goes to sled directly.
    pub journal_bytes: usize,
    /// A generation larger than this is replaced…
    pub rotate_above_bytes: u64,
    /// …if it is also larger than this many times its live bytes.
    pub rotate_above_live_factor: u64,
    /// Below this much free space no new command is taken; as much is preallocated.
    pub reserve_bytes: u64,
}

impl Settings {
    /// The shipped settings for a store in `dir`.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            // Raft reads the log from memory, so the cache only has to hold the pages being written.
            cache_bytes: 8 << 20,
            journal_bytes: 4 << 20,
            rotate_above_bytes: 256 << 20,
            rotate_above_live_factor: 8,
            reserve_bytes: 64 << 20,
        }
    }
}

/// A replica's store on disk.
#[derive(Debug)]
pub struct SledStore {
    settings: Settings,
    number: u64,
    log: RecordLog<Generation>,
    mark: FlushMark,
    reserve: Reserve,
    loaded: Option<Loaded>,
    /// The slowest flush since this was last taken.
    flush_time: Option<Duration>,
    /// Held as long as the store lives; never read.
    _lock: File,
}

impl SledStore {
    /// True if `dir` holds a store.
    ///
    /// # Errors
    /// [`OpenError`] when it holds something else or cannot be read.
    pub fn exists(dir: &Path) -> Result<bool, OpenError> {
        Ok(layout::inspect(dir)? != Found::Nothing)
    }

    /// Makes a new store for node `node` of `cluster` and opens it.
    ///
    /// # Errors
    /// [`OpenError::Exists`] if one is there, [`OpenError::Foreign`], [`OpenError::Io`] and so on.
    pub fn bootstrap(settings: Settings, cluster: ClusterId, node: u64) -> Result<Self, OpenError> {
        let dir = settings.dir.clone();
        if layout::inspect(&dir)? != Found::Nothing {
            let Identity { cluster, node, .. } = Self::open(settings)?.identity();
            return Err(OpenError::Exists {
                dir,
                cluster: hex(&cluster),
                node,
            });
        }
        make_dir(&dir)?;
        let lock = layout::lock(&dir)?;
        layout::clear_unfinished(&dir)?;
        Reserve::new(&dir, settings.reserve_bytes).settle(&dir)?;
        layout::begin_bootstrap(&dir)?;
        let path = layout::generation_path(&dir, 1);
        let (generation, _) = Generation::open(&path, &path, settings.cache_bytes)?;
        let identity = Identity {
            cluster,
            node,
            incarnation: 0,
            store_id: rand::random_range(1..=u64::MAX),
        };
        record_log::write_identity(&generation, &identity)
            .and_then(|()| generation.flush_sled())
            .map_err(|fault| OpenError::io("write into", &dir)(io::Error::other(fault)))?;
        generation
            .sync_names()
            .map_err(OpenError::io("sync the new store in", &dir))?;
        FlushMark::create(&dir, 0)?;
        layout::end_bootstrap(&dir, 1)?;
        drop(generation);
        Self::open_locked(settings, lock)
    }

    /// Opens the store that is in the directory.
    pub fn open(settings: Settings) -> Result<Self, OpenError> {
        if layout::inspect(&settings.dir)? == Found::Nothing {
            return Err(OpenError::Missing { dir: settings.dir });
        }
        let lock = layout::lock(&settings.dir)?;
        Self::open_locked(settings, lock)
    }

    fn open_locked(settings: Settings, lock: File) -> Result<Self, OpenError> {
        let dir = settings.dir.clone();
        // Inspect again under the lock, since the earlier result may be stale.
        let Found::Generation(live) = layout::inspect(&dir)? else {
            return Err(OpenError::Missing { dir });
        };
        let mut reserve = Reserve::new(&dir, settings.reserve_bytes);
        reserve.settle(&dir)?;
        let (number, opened) = match copy_for_start(&settings, live)? {
            Some(copy) => (copy, Opened::open(&settings, copy, live)),
            None => (live, Opened::open(&settings, live, live)),
        };
        let Opened { log, mark, loaded } = match opened {
            Ok(opened) => opened,
            Err(error) => {
                if number != live {
                    // Discard the copy and leave the original unchanged. If the removal fails, a
                    // later start repeats it.
                    let _ = fs::remove_dir_all(layout::generation_path(&dir, number));
                }
                return Err(error);
            }
        };
        // Only now, with everything checked and flushed, is the copy the live one.
        log.keys
            .sync_names()
            .map_err(OpenError::io("sync the store in", &dir))?;
        layout::set_current(&dir, number).map_err(OpenError::io("write CURRENT in", &dir))?;
        let file = log.manifest.as_ref().map(|manifest| manifest.file.as_str());
        layout::clean(&dir, number, file)?;
        Ok(Self {
            settings,
            number,
            log,
            mark,
            reserve,
            loaded: Some(loaded),
            flush_time: None,
            _lock: lock,
        })
    }

    /// This replica's identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.log.identity
    }

    /// Bytes of the live generation's file. It grows, and shrinks only by rotation.
    #[must_use]
    pub fn file_bytes(&self) -> u64 {
        self.log.keys.file_bytes()
    }

    /// Number of the live generation.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.number
    }

    fn path(&self, file: &str) -> PathBuf {
        self.settings.dir.join(file)
    }

    /// Deletes a snapshot that no record refers to. After a failure, the next start deletes it.
    fn delete_snapshot(&self, file: &str) {
        let path = self.path(file);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot delete an old snapshot; the next start removes it");
        }
    }

    /// Updates the `FLUSHED` file.
    fn note_flushed(&mut self) -> Result<(), Fault> {
        self.mark.note(self.log.newest())
    }

    /// Copies the live records into a new generation and makes it the live one. A crash at any step
    /// leaves one complete generation that CURRENT names; what fails before CURRENT is switched
    /// leaves the current one as it is.
    fn rotate(&mut self) -> Result<Option<MaintenanceError>, Fault> {
        self.log.flush()?;
        let dir = self.settings.dir.clone();
        let old = &self.log.keys;
        let contents = Contents::read(&dir, &old.records()?);
        let contents = contents
            .map_err(|error| old.fault(format!("cannot read it for compaction: {error}")))?;
        let number = self.number + 1;
        let copy = match self.copy(contents, number) {
            Ok(copy) => copy,
            Err(failure) => {
                let path = layout::generation_path(&dir, number);
                if let Err(error) = remove_if_exists(&path) {
                    let path = path.display();
                    tracing::warn!(%path, %error, "cannot delete an unfinished copy of the log");
                }
                return Ok(Some(failure));
            }
        };
        layout::switch_current(&dir).map_err(Fault::io("write CURRENT in", &dir))?;
        let (from, to) = (old.file_bytes(), copy.keys.file_bytes());
        tracing::info!(
            generation = number,
            from,
            to,
            "log moved to a new generation"
        );
        self.log = copy;
        generation::free_replaced_pages();
        let replaced = std::mem::replace(&mut self.number, number);
        let replaced = layout::generation_path(&dir, replaced);
        if let Err(error) = remove_if_exists(&replaced) {
            let path = replaced.display();
            tracing::warn!(%path, %error, "cannot delete an old generation; the next start removes it");
        }
        // A start on a full disk released the reserve; there may be space for it now.
        self.reserve.replenish(&dir);
        Ok(None)
    }

    /// The copy of everything that is live as generation `number`, complete but not yet the one
    /// that CURRENT names.
    fn copy(
        &self,
        contents: Contents,
        number: u64,
    ) -> Result<RecordLog<Generation>, MaintenanceError> {
        let dir = &self.settings.dir;
        let path = layout::generation_path(dir, number);
        let failed = |detail: String| {
            MaintenanceError::io("copy the log to", &path)(io::Error::other(detail))
        };
        let free =
            layout::free_bytes(dir).map_err(MaintenanceError::io("read the free space of", dir))?;
        // A compacted generation takes little more than its live bytes, but sled rounds up.
        let needed = 2 * self.log.chunks.bytes() + self.reserve.floor_bytes();
        if free < needed {
            return Err(MaintenanceError::no_space(
                "copy the log to",
                &path,
                free,
                needed,
            ));
        }
        // Remove the leftovers of an earlier attempt.
        remove_if_exists(&path).map_err(MaintenanceError::io("remove the unfinished", &path))?;
        let entries = contents.log.entries.clone();
        let (generation, found) = Generation::open(&path, &path, self.settings.cache_bytes)
            .map_err(|error| failed(error.to_string()))?;
        if !found.is_empty() {
            return Err(failed("the new generation is not empty".to_owned()));
        }
        let copy = self.log.copy_into(generation, contents);
        let copy = copy.map_err(|fault| failed(fault.to_string()))?;
        let incarnation = self.log.identity.incarnation;
        let started = copy
            .keys
            .begin_wal(self.settings.journal_bytes, incarnation);
        started.map_err(|fault| failed(fault.to_string()))?;
        copy.keys
            .sync_names()
            .map_err(MaintenanceError::io("sync the new generation", &path))?;
        let records = copy.keys.records();
        let records = records.map_err(|error| failed(error.to_string()))?;
        let copied = Contents::read(dir, &records);
        let copied = copied.map_err(|error| failed(error.to_string()))?;
        if copied.log.entries != entries || copied.manifest != self.log.manifest {
            return Err(failed("the copy differs from the original".to_owned()));
        }
        layout::prepare_current(dir, number)
            .map_err(MaintenanceError::io("prepare CURRENT in", dir))?;
        Ok(copy)
    }
}

fn remove_if_exists(generation: &Path) -> io::Result<()> {
    match fs::remove_dir_all(generation) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// A generation that was opened, checked and given its new incarnation.
struct Opened {
    log: RecordLog<Generation>,
    mark: FlushMark,
    loaded: Loaded,
}

impl Opened {
    /// Opens generation `number`, which may be a copy of generation `live`.
    fn open(settings: &Settings, number: u64, live: u64) -> Result<Self, OpenError> {
        let dir = &settings.dir;
        let original = layout::generation_path(dir, live);
        let path = layout::generation_path(dir, number);
        let (generation, mut records) = Generation::open(&path, &original, settings.cache_bytes)?;
        let flushed = match flush_mark::inspect(dir)? {
            flush_mark::Found::Noted(sequence) => sequence,
            flush_mark::Found::Accepted
            | flush_mark::Found::Missing
            | flush_mark::Found::Damaged => 0,
        };
        let io = |fault: Fault| OpenError::io("read", &path)(io::Error::other(fault));
        if generation.redo(flushed).map_err(io)? {
            records = generation.records().map_err(io)?;
        }
        let contents = Contents::read(dir, &records)?;
        if let Some(manifest) = &contents.manifest {
            check_snapshot(dir, &contents.identity.cluster, manifest)?;
        }
        let mark = open_mark(dir, &contents)?;
        check_flushed(dir, &contents, mark.newest())?;
        let mut identity = contents.identity;
        identity.incarnation += 1;
        begin_incarnation(
            &generation,
            settings,
            identity.incarnation,
            &contents.log.cut_keys,
        )?;
        let (log, loaded) = RecordLog::new(generation, contents, identity);
        Ok(Self { log, mark, loaded })
    }
}

/// Copies the live generation for sled to open; see [`start_copy`]. Returns the copy's number, or
/// nothing if there is no space for one: a full disk must be able to start and compact, so then the
/// live one itself is opened.
fn copy_for_start(settings: &Settings, live: u64) -> Result<Option<u64>, OpenError> {
    let dir = &settings.dir;
    let from = layout::generation_path(dir, live);
    if has_side_files(&from).map_err(OpenError::io("list", &from))? {
        return Err(OpenError::damaged(
            dir,
            "sled has written side files (blobs), which it never syncs",
        ));
    }
    let bytes = start_copy::bytes(&from).map_err(OpenError::io("list", &from))?;
    let free = layout::free_bytes(dir).map_err(OpenError::io("read the free space of", dir))?;
    if free < bytes.saturating_add(settings.reserve_bytes / 4) {
        tracing::warn!(
            bytes,
            free,
            "no disk space for a copy: opening the live generation in place"
        );
        return Ok(None);
    }
    let to = layout::generation_path(dir, live + 1);
    if let Err(error) = start_copy::copy(&from, &to) {
        // A partial copy would only waste space.
        let _ = fs::remove_dir_all(&to);
        return Err(OpenError::io("copy the generation to", &to)(error));
    }
    Ok(Some(live + 1))
}

/// Writes the new incarnation, cuts what was unfinished, and proves that a flush syncs the disk.
fn begin_incarnation(
    generation: &Generation,
    settings: &Settings,
    incarnation: u64,
    cut_keys: &[Key],
) -> Result<(), OpenError> {
    let dir = &settings.dir;
    let io = |error: Fault| OpenError::io("write into", dir)(io::Error::other(error));
    for key in cut_keys {
        generation.remove(key).map_err(io)?;
    }
    let value = chunk::encode_meta(INCARNATION, &incarnation.to_le_bytes());
    let synced = sync_is_interposed(|| {
        generation.insert(INCARNATION, value)?;
        generation.begin_wal(settings.journal_bytes, incarnation)
    });
    if synced.map_err(io)? {
        Ok(())
    } else {
        Err(OpenError::NotDurable {
            dir: dir.to_owned(),
        })
    }
}

impl LogStore for SledStore {
    fn settle(&mut self) -> Result<(), Fault> {
        self.log.keys.settle()
    }

    fn take_loaded(&mut self) -> Option<Loaded> {
        self.loaded.take()
    }

    fn append(&mut self, entries: &[Entry], hard: &HardState) -> Result<(), Fault> {
        let bytes: usize = entries.iter().map(|entry| entry.data.len()).sum();
        // Raft has already accepted these entries, so they are written even if space is short.
        self.reserve.has_space_for(bytes as u64);
        let started = super::io_timer::IoTimer::start();
        self.log.append(entries, hard)?;
        self.note_flushed()?;
        self.flush_time = self.flush_time.max(Some(started.elapsed()));
        Ok(())
    }

    fn take_flush_time(&mut self) -> Option<Duration> {
        self.flush_time.take()
    }

    fn save_applied(&mut self, hard: &HardState, applied: &Applied) -> Result<(), Fault> {
        self.log.save_applied(hard, applied)
    }

    fn trim(&mut self, first_retained: u64) -> Result<(), Fault> {
        self.log.trim(first_retained)
    }

    fn snapshot_writer(
        &self,
        at: &Applied,
        origin: Origin,
    ) -> Result<Box<dyn SnapshotWriter>, MaintenanceError> {
        let dir = &self.settings.dir;
        let action = "write a snapshot in";
        let free =
            layout::free_bytes(dir).map_err(MaintenanceError::io("read the free space of", dir))?;
        // Expect about the size of the last snapshot. The writer rechecks the space as it goes.
        let last = self.log.manifest.as_ref();
        let floor = self.reserve.floor_bytes();
        let needed = floor.saturating_add(last.map_or(0, |last| last.bytes));
        if free < needed {
            return Err(MaintenanceError::no_space(action, dir, free, needed));
        }
        let writer = FileWriter::create(dir, &self.log.identity.cluster, at, origin);
        let writer = writer.map_err(MaintenanceError::io(action, dir))?;
        Ok(Box::new(writer.leaving_free(floor)))
    }

    fn publish_snapshot(&mut self, manifest: &Manifest) -> Result<(), Fault> {
        let old = self.log.publish(manifest)?;
        self.note_flushed()?;
        layout::drop_parts(&self.settings.dir, manifest.at.index);
        if let Some(file) = old {
            self.delete_snapshot(&file);
        }
        Ok(())
    }

    fn install_snapshot(&mut self, manifest: &Manifest, hard: &HardState) -> Result<(), Fault> {
        let old = self.log.install(manifest, hard)?;
        self.note_flushed()?;
        layout::drop_parts(&self.settings.dir, manifest.at.index);
        if let Some(file) = old {
            self.delete_snapshot(&file);
        }
        Ok(())
    }

    fn discard_snapshot(&mut self, manifest: &Manifest) {
        let live = self
            .log
            .manifest
            .as_ref()
            .is_some_and(|live| live.file == manifest.file);
        if !live {
            self.delete_snapshot(&manifest.file);
        }
    }

    fn open_snapshot(&self, manifest: &Manifest) -> Result<Box<dyn SnapshotSource>, Fault> {
        let wrong = |detail: String| Fault::Snapshot {
            file: manifest.file.clone(),
            what: detail,
        };
        let reader = SnapshotReader::open(&self.path(&manifest.file))
            .map_err(|error| wrong(error.to_string()))?;
        if *reader.cluster() != self.log.identity.cluster || *reader.at() != manifest.at {
            return Err(wrong("it does not match the manifest".to_owned()));
        }
        Ok(Box::new(reader))
    }

    fn space_low(&self) -> bool {
        self.reserve.space_low()
    }

    fn has_space_for(&mut self, bytes: u64) -> bool {
        self.reserve.has_space_for(bytes)
    }

    fn disk_bytes(&self) -> u64 {
        layout::used_bytes(&self.settings.dir)
    }

    fn compact(&mut self, is_idle: bool) -> Result<Option<MaintenanceError>, Fault> {
        let live = self.log.chunks.bytes();
        let limit = live.saturating_mul(self.settings.rotate_above_live_factor);
        let floor = self.settings.rotate_above_bytes / if is_idle { IDLE_DIVISOR } else { 1 };
        if self.log.keys.file_bytes() > limit.max(floor) {
            return self.rotate();
        }
        Ok(None)
    }

    fn close(&mut self) -> Result<(), Fault> {
        self.log.close()?;
        self.log.keys.end_round()?;
        self.note_flushed()
    }
}

#[cfg(test)]
mod tests;
