//! One generation of the log: a sled database with one tree, and the write-ahead log (WAL) in front
//! of it.
//!
//! With the WAL started, a flush writes one frame; sled gets the changes at the end of the step and
//! must flush them before the WAL wraps around. Without a WAL (while a generation is created or
//! opened, or if the disk had no space for it), changes and flushes go to sled directly.

use std::cell::RefCell;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::guard::run_guarded;
use crate::store::chunk;
use crate::store::layout;
use crate::store::plan::Plan;
use crate::store::record_log::{INCARNATION, KeyValueStore, Records};
use crate::store::wal::{self, Change, Wal};
use crate::store::{Fault, OpenError, SledError};

/// Retries while a sled instance that this process has just closed still holds its file lock.
const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Key of the incarnation and number of the last WAL frame that sled has on disk. A release without
/// a WAL starts a new incarnation and leaves this record alone, which invalidates the old frames.
const WAL_POSITION: &[u8] = b"mjournaled";

/// Removing a record can make sled rewrite a page, so a trim frees the old ones after this many.
const REMOVALS_BETWEEN_FREES: usize = 64;

/// Frees the pages and buffers that sled has replaced. It does that itself only in later operations, a
/// little each time, so an idle master would keep three times the size of the log that it has trimmed.
pub(super) fn free_replaced_pages() {
    // Each flush frees up to 512 objects, and takes well under a microsecond if there are none.
    (0..1024).for_each(|_| crossbeam_epoch::pin().flush());
}

/// One generation.
#[derive(Debug)]
pub(super) struct Generation {
    dir: PathBuf,
    tree: sled::Tree,
    /// Keeps sled alive; dropped after the tree.
    _database: sled::Db,
    pending: RefCell<Pending>,
}

/// Writes that sled may not have yet. Each is atomic.
#[derive(Debug, Default)]
struct Pending {
    journal: Option<Wal>,
    /// Of this incarnation, once the WAL has begun.
    incarnation: Option<u64>,
    /// Waits for a flush.
    unflushed: Vec<Vec<Change>>,
    /// In the WAL, and not yet passed to sled.
    in_wal: Vec<Vec<Change>>,
}

impl Generation {
    /// Opens (or makes) the generation in `dir` and reads all its records. Panics on damage: call
    /// it through [`Generation::open`].
    pub(super) fn open_unguarded(
        dir: &Path,
        cache_bytes: u64,
    ) -> Result<(Self, Records), sled::Error> {
        let config = sled::Config::new()
            .path(dir)
            .cache_capacity(cache_bytes)
            .flush_every_ms(None);
        let database = config.open()?;
        let tree = database.open_tree(b"log")?;
        let generation = Self {
            dir: dir.to_owned(),
            tree,
            _database: database,
            pending: RefCell::default(),
        };
        let records = generation.read_all()?;
        Ok((generation, records))
    }

    /// Opens the generation in `dir`. If that is a copy, errors name `original`, because the copy
    /// is deleted by then.
    pub(super) fn open(
        dir: &Path,
        original: &Path,
        cache_bytes: u64,
    ) -> Result<(Self, Records), OpenError> {
        remove_unfinished(dir).map_err(OpenError::io("clean", dir))?;
        let damaged = |detail: String| {
            let name = original.file_name().unwrap_or_default().to_string_lossy();
            OpenError::Damaged {
                dir: dir.parent().unwrap_or(dir).to_owned(),
                what: format!("the log files in {name} are corrupt or incomplete"),
                last_good: None,
                detail: Some(SledError(detail)),
            }
        };
        let mut tries = 0;
        loop {
            let path = dir.to_owned();
            let work = move || Self::open_unguarded(&path, cache_bytes);
            let opened = run_guarded("mete-store-open", work).map_err(damaged)?;
            match opened {
                Ok(opened) => return Ok(opened),
                // This process may have closed the same generation a moment ago: its threads let go
                // of the file a little later. Other processes are kept out by the store's own lock.
                Err(error) if is_lock_error(&error) && tries < LOCK_TRIES => {
                    tries += 1;
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                Err(error) if is_lock_error(&error) => {
                    let store = dir.parent().unwrap_or(dir);
                    return Err(OpenError::Locked {
                        dir: store.to_owned(),
                    });
                }
                Err(sled::Error::Io(source)) => return Err(OpenError::io("open", dir)(source)),
                Err(error) => return Err(damaged(error.to_string())),
            }
        }
    }

    fn read_all(&self) -> Result<Records, sled::Error> {
        let owned = |record: Result<(sled::IVec, sled::IVec), sled::Error>| {
            record.map(|(key, value)| (key.to_vec(), value.to_vec()))
        };
        self.tree.iter().map(owned).collect()
    }

    /// All records, except unflushed ones.
    pub(super) fn records(&self) -> Result<Records, Fault> {
        self.settle()?;
        self.read_all().map_err(|error| self.sled_fault(&error))
    }

    /// Replays the WAL into sled and returns whether there was anything to replay. `flushed` is the
    /// write sequence in `FLUSHED`.
    pub(super) fn redo(&self, flushed: u64) -> Result<bool, Fault> {
        if !self.dir.join(wal::NAME).exists() {
            return Ok(false);
        }
        let (incarnation, position) = self.flushed_frame()?;
        let read = Wal::open(&self.dir, 0).and_then(|it| Ok((it.read_after(position)?, it)));
        let (frames, mut journal) =
            read.map_err(Fault::io("read the write-ahead log in", &self.dir))?;
        // A WAL that ends before the mark is damaged. Ignore it, because a partial replay would
        // hide whether sled's own records reach the mark.
        let reaches = frames.last().is_some_and(|frame| frame.newest >= flushed);
        let is_current = incarnation == self.incarnation()?;
        journal.skip_numbers_above(frames.last().map_or(position, |frame| frame.number));
        self.pending.borrow_mut().journal = Some(journal).filter(|journal| !journal.is_empty());
        if !is_current || !reaches {
            return Ok(false);
        }
        let changes = frames.into_iter().map(|frame| frame.changes);
        self.write_to_sled(changes.collect())?;
        Ok(true)
    }

    /// Flushes sled and starts the WAL, creating it if there is space.
    pub(super) fn begin_wal(&self, bytes: usize, incarnation: u64) -> Result<(), Fault> {
        let mut pending = self.pending.borrow_mut();
        if pending.journal.is_none() && bytes > 0 {
            match Wal::open(&self.dir, bytes) {
                Ok(journal) => pending.journal = Some(journal),
                Err(error) => {
                    tracing::warn!(%error, "cannot create the write-ahead log: flushing sled directly, which is \
                         slower");
                    // A partly created WAL is unusable.
                    let _ = fs::remove_file(self.dir.join(wal::NAME));
                }
            }
        }
        pending.incarnation = pending.journal.is_some().then_some(incarnation);
        self.begin_round(&mut pending)
    }

    /// Flushes sled with the number of the last frame, and wraps the WAL around.
    fn begin_round(&self, pending: &mut Pending) -> Result<(), Fault> {
        self.write_to_sled(std::mem::take(&mut pending.in_wal))?;
        let Some((journal, incarnation)) = pending.journal.as_mut().zip(pending.incarnation) else {
            return self.flush_sled();
        };
        let number = journal.number();
        let position = [incarnation.to_le_bytes(), number.to_le_bytes()].concat();
        let record = chunk::encode_meta(WAL_POSITION, &position);
        self.write_to_sled(vec![vec![(WAL_POSITION.to_vec(), Some(record))]])?;
        self.flush_sled()?;
        journal.begin_round();
        Ok(())
    }

    /// Incarnation and number of the last frame that sled has on disk.
    fn flushed_frame(&self) -> Result<(u64, u64), Fault> {
        let record = self.get(WAL_POSITION)?.unwrap_or_default();
        let position = chunk::decode_meta(WAL_POSITION, &record).unwrap_or_default();
        let number = |bytes: Option<&[u8]>| {
            let bytes = bytes.and_then(|bytes| <[u8; 8]>::try_from(bytes).ok());
            bytes.map_or(0, u64::from_le_bytes)
        };
        Ok((number(position.get(..8)), number(position.get(8..))))
    }

    fn incarnation(&self) -> Result<u64, Fault> {
        let record = self.get(INCARNATION)?.unwrap_or_default();
        let body = chunk::decode_meta(INCARNATION, &record).unwrap_or_default();
        Ok(<[u8; 8]>::try_from(body).map_or(0, u64::from_le_bytes))
    }

    fn write_ahead(
        &self,
        pending: &mut Pending,
        newest: u64,
        writes: &[Vec<Change>],
    ) -> Result<bool, Fault> {
        let Some(journal) = &mut pending.journal else {
            return Ok(false);
        };
        let written = journal.write(newest, writes);
        written.map_err(Fault::io("write the write-ahead log in", &self.dir))
    }

    /// Flushes sled.
    pub(super) fn flush_sled(&self) -> Result<(), Fault> {
        let flushed = self.tree.flush();
        flushed.map(drop).map_err(|error| self.sled_fault(&error))
    }

    /// Passes the writes in the WAL on to sled.
    pub(super) fn settle(&self) -> Result<(), Fault> {
        let in_wal = std::mem::take(&mut self.pending.borrow_mut().in_wal);
        self.write_to_sled(in_wal)
    }

    /// Flushes everything to sled, so that a release without a WAL can open the store.
    pub(super) fn end_round(&self) -> Result<(), Fault> {
        self.begin_round(&mut self.pending.borrow_mut())
    }

    fn write_to_sled(&self, writes: Vec<Vec<Change>>) -> Result<(), Fault> {
        let mut removals = 0;
        for write in writes {
            removals += write.iter().filter(|(_, value)| value.is_none()).count();
            let done = match <[Change; 1]>::try_from(write) {
                Ok([(key, Some(value))]) => self.tree.insert(key, value).map(drop),
                Ok([(key, None)]) => self.tree.remove(key).map(drop),
                Err(write) => {
                    let mut batch = sled::Batch::default();
                    for (key, value) in write {
                        match value {
                            Some(value) => batch.insert(key, value),
                            None => batch.remove(key),
                        }
                    }
                    self.tree.apply_batch(batch)
                }
            };
            done.map_err(|error| self.sled_fault(&error))?;
            if removals >= REMOVALS_BETWEEN_FREES {
                removals = 0;
                free_replaced_pages();
            }
        }
        Ok(())
    }

    /// Buffers one atomic write.
    fn take(&self, write: Vec<Change>) -> Result<(), Fault> {
        let mut pending = self.pending.borrow_mut();
        if pending.incarnation.is_some() {
            pending.unflushed.push(write);
            return Ok(());
        }
        self.write_to_sled(vec![write])
    }

    fn sled_fault(&self, error: &sled::Error) -> Fault {
        self.fault(error.to_string())
    }

    /// Makes a new generation's names and settings durable: sled never syncs them itself.
    pub(super) fn sync_names(&self) -> io::Result<()> {
        for file in ["conf", "db"] {
            File::open(self.dir.join(file))?.sync_all()?;
        }
        layout::sync_dir(&self.dir.join("blobs"))?;
        layout::sync_dir(&self.dir)?;
        self.dir.parent().map_or(Ok(()), layout::sync_dir)
    }

    /// Bytes of sled's file.
    pub(super) fn file_bytes(&self) -> u64 {
        fs::metadata(self.dir.join("db")).map_or(0, |metadata| metadata.len())
    }
}

impl KeyValueStore for Generation {
    fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<(), Fault> {
        debug_assert!(value.len() <= chunk::VALUE_LIMIT || key.first() != Some(&b'e'));
        self.take(vec![(key.to_vec(), Some(value))])
    }

    fn remove(&self, key: &[u8]) -> Result<(), Fault> {
        self.take(vec![(key.to_vec(), None)])
    }

    fn apply_plan(&self, plan: Plan) -> Result<(), Fault> {
        let removals = plan.removals.into_iter().map(|key| (key, None));
        let writes = plan.writes.into_iter();
        let writes = writes.map(|(key, value)| (key, Some(value)));
        self.take(removals.chain(writes).collect())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        self.settle()?;
        let pending = self.pending.borrow();
        let mut newest_first = pending.unflushed.iter().flatten().rev();
        if let Some((_, value)) = newest_first.find(|(written_key, _)| written_key == key) {
            return Ok(value.clone());
        }
        let found = self.tree.get(key);
        let found = found.map_err(|error| self.sled_fault(&error))?;
        Ok(found.map(|value| value.to_vec()))
    }

    fn flush(&self, newest: u64) -> Result<(), Fault> {
        let mut pending = self.pending.borrow_mut();
        let pending = &mut *pending;
        if pending.incarnation.is_none() {
            return self.flush_sled();
        }
        let writes = std::mem::take(&mut pending.unflushed);
        if writes.is_empty() {
            return Ok(());
        }
        let mut written = self.write_ahead(pending, newest, &writes)?;
        if !written {
            self.begin_round(pending)?;
            written = self.write_ahead(pending, newest, &writes)?;
        }
        if written {
            pending.in_wal.extend(writes);
            return Ok(());
        }
        // Too large for the WAL.
        self.write_to_sled(writes)?;
        self.flush_sled()
    }

    fn fault(&self, detail: String) -> Fault {
        Fault::Log {
            dir: self.dir.clone(),
            what: detail,
        }
    }
}

/// Deletes an unfinished sled recovery snapshot. After a crash, sled would take it for a finished
/// one and report corruption.
fn remove_unfinished(dir: &Path) -> io::Result<()> {
    if !dir.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "generating")
        {
            tracing::info!(path = %path.display(), "removing an unfinished recovery snapshot");
            fs::remove_file(&path)?;
        }
    }
    Ok(())
}

/// sled reports its lock as an I/O error with a text of its own.
fn is_lock_error(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(source) if source.to_string().contains("acquire lock"))
}
