//! An in-memory store with fault injection, for tests and the simulator.
//!
//! It uses the same records and startup checks as the real store. A [`MemoryDisk`] outlives its
//! store, and [`MemoryDisk::crash`] decides which unflushed writes survive. A [`FaultPlan`] makes
//! individual writes and flushes fail or lie, or cuts the power at a given operation.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use crate::store::chunk::{ENTRY_PREFIX, Key};
use crate::store::layout;
use crate::store::plan::Plan;
use crate::store::record_log::{self, Contents, KeyValueStore, RecordLog, Records};
use crate::store::{
    Applied, ClusterId, Entry, Fault, HardState, Identity, Loaded, LogStore, MaintenanceError,
    Manifest, OpenError, Origin, SnapshotSource, SnapshotWriter,
};

/// The faults to inject. Operations are numbered from the disk's creation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FaultPlan {
    /// These writes (counted from 1; a batch is one) fail and leave nothing.
    pub fail_writes: Vec<u64>,
    /// These flushes (counted from 1) fail; what was written may or may not be durable.
    pub fail_flushes: Vec<u64>,
    /// Flushes succeed without making anything durable, which a power-cut test must detect.
    pub skip_flushes: bool,
    /// The disk reports that it is nearly full.
    pub space_low: bool,
    /// It has no space for entries of another master.
    pub no_space: bool,
    /// Snapshots cannot be written: the disk has space for the log only.
    pub no_snapshots: bool,
    /// The reported duration of each flush.
    pub flush_time: Duration,
    /// Snapshots are called complete before they are durable: a crash loses them.
    pub skip_snapshot_syncs: bool,
    /// The step at which power is lost, counted from 1. Writes, flushes, and the pieces,
    /// completions and deletions of snapshots are steps. Nothing takes effect from then on.
    pub power_loss_at: Option<u64>,
}

/// An atomic write that is not flushed yet.
type Unflushed = Vec<(Key, Option<Vec<u8>>)>;

#[derive(Debug, Default)]
struct Disk {
    durable: BTreeMap<Key, Vec<u8>>,
    unflushed: Vec<Unflushed>,
    snapshots: BTreeMap<String, Stored>,
    faults: FaultPlan,
    writes: u64,
    flushes: u64,
    steps: u64,
}

impl Disk {
    fn is_gone(&self) -> bool {
        self.faults.power_loss_at.is_some_and(|at| self.steps >= at)
    }

    /// Counts a step. False once power is lost.
    fn step(&mut self) -> bool {
        self.steps += 1;
        !self.is_gone()
    }
}

#[derive(Debug, Clone)]
struct Stored {
    at: Applied,
    content: Arc<Vec<u8>>,
    is_durable: bool,
}

/// A disk in memory. Clones are the same disk.
#[derive(Debug, Clone, Default)]
pub struct MemoryDisk(Arc<Mutex<Disk>>);

impl MemoryDisk {
    /// An empty disk.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        self.0.lock()
    }

    /// Replaces the fault plan.
    pub fn set_faults(&self, faults: FaultPlan) {
        self.lock().faults = faults;
    }

    /// Writes and flushes so far, for fault plans and for counting flushes.
    #[must_use]
    pub fn operations(&self) -> (u64, u64) {
        let disk = self.lock();
        (disk.writes, disk.flushes)
    }

    /// Steps so far, as [`FaultPlan::power_loss_at`] counts them.
    #[must_use]
    pub fn steps(&self) -> u64 {
        self.lock().steps
    }

    /// Whether power was lost at the planned step, so the process on this disk is about to end.
    #[must_use]
    pub fn is_gone(&self) -> bool {
        self.lock().is_gone()
    }

    /// Writes that wait for a flush.
    #[must_use]
    pub fn unflushed(&self) -> usize {
        self.lock().unflushed.len()
    }

    /// Simulates a power cut that the first `surviving` unflushed writes survive. sled writes in
    /// order, so the survivors are always a prefix.
    pub fn crash(&self, surviving: usize) {
        self.crash_torn(surviving, 0);
    }

    /// Like [`MemoryDisk::crash`], but the given number of bytes of the next write survive too.
    /// Only new records can be torn: sled never overwrites old ones, and a write that replaces or
    /// removes any is atomic. Returns whether a record was torn.
    pub fn crash_torn(&self, surviving: usize, bytes: usize) -> bool {
        let mut disk = self.lock();
        disk.snapshots.retain(|_, stored| stored.is_durable);
        let mut waiting = std::mem::take(&mut disk.unflushed).into_iter();
        for write in waiting.by_ref().take(surviving) {
            apply(&mut disk.durable, write);
        }
        let torn = waiting
            .next()
            .map(|write| tear(&disk.durable, write, bytes));
        let torn = torn.filter(|torn| !torn.is_empty());
        let is_torn = torn.is_some();
        apply(&mut disk.durable, torn.unwrap_or_default());
        is_torn
    }

    /// Corrupts the record with this key. Returns false if there is none.
    pub fn damage(&self, key: &[u8], change: impl FnOnce(&mut Vec<u8>)) -> bool {
        let mut disk = self.lock();
        disk.durable.get_mut(key).map(change).is_some()
    }

    /// The keys of all durable records.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        self.lock().durable.keys().cloned().collect()
    }
}

/// Truncates a write to the bytes that reached the disk.
fn tear(durable: &BTreeMap<Key, Vec<u8>>, write: Unflushed, bytes: usize) -> Unflushed {
    let is_new = |(key, value): &(Key, Option<Vec<u8>>)| {
        key.first() == Some(&ENTRY_PREFIX) && value.is_some() && !durable.contains_key(key)
    };
    let length = |value: &Option<Vec<u8>>| value.as_ref().map_or(0, Vec::len);
    let all: usize = write.iter().map(|(_, value)| length(value)).sum();
    if bytes == 0 || bytes >= all || !write.iter().all(is_new) {
        return Vec::new();
    }
    let mut left = bytes;
    let mut torn = write;
    torn.retain_mut(|(_, value)| {
        let written = left.min(length(value));
        left -= written;
        if let Some(value) = value {
            value.truncate(written);
        }
        written > 0
    });
    torn
}

fn apply(records: &mut BTreeMap<Key, Vec<u8>>, write: Unflushed) {
    for (key, value) in write {
        match value {
            Some(value) => drop(records.insert(key, value)),
            None => drop(records.remove(&key)),
        }
    }
}

impl KeyValueStore for MemoryDisk {
    fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<(), Fault> {
        self.write(vec![(key.to_vec(), Some(value))])
    }

    fn remove(&self, key: &[u8]) -> Result<(), Fault> {
        self.write(vec![(key.to_vec(), None)])
    }

    fn apply_plan(&self, plan: Plan) -> Result<(), Fault> {
        let removals = plan.removals.into_iter().map(|key| (key, None));
        let writes = plan
            .writes
            .into_iter()
            .map(|(key, value)| (key, Some(value)));
        self.write(removals.chain(writes).collect())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault> {
        let disk = self.lock();
        let mut waiting = disk
            .unflushed
            .iter()
            .rev()
            .flat_map(|write| write.iter().rev());
        let newest = waiting.find(|(candidate, _)| candidate == key);
        Ok(newest.map_or_else(
            || disk.durable.get(key).cloned(),
            |(_, value)| value.clone(),
        ))
    }

    fn flush(&self, _newest: u64) -> Result<(), Fault> {
        let mut disk = self.lock();
        disk.flushes += 1;
        if !disk.step() {
            return Err(self.fault(POWER_LOST.to_owned()));
        }
        if disk.faults.fail_flushes.contains(&disk.flushes) {
            return Err(self.fault("injected flush failure".to_owned()));
        }
        if !disk.faults.skip_flushes {
            for write in std::mem::take(&mut disk.unflushed) {
                apply(&mut disk.durable, write);
            }
        }
        Ok(())
    }

    fn fault(&self, detail: String) -> Fault {
        Fault::Log {
            dir: MEMORY.into(),
            what: detail,
        }
    }
}

/// A placeholder for the path in messages.
const MEMORY: &str = "(memory)";

/// The error of operations after a power loss.
const POWER_LOST: &str = "simulated power failure";

impl MemoryDisk {
    fn write(&self, write: Unflushed) -> Result<(), Fault> {
        let mut disk = self.lock();
        disk.writes += 1;
        if !disk.step() {
            return Err(self.fault(POWER_LOST.to_owned()));
        }
        if disk.faults.fail_writes.contains(&disk.writes) {
            return Err(self.fault("injected write failure".to_owned()));
        }
        disk.unflushed.push(write);
        Ok(())
    }

    fn records(&self) -> Records {
        self.lock()
            .durable
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }
}

/// A replica's store on a [`MemoryDisk`].
#[derive(Debug)]
pub struct MemoryStore {
    log: RecordLog<MemoryDisk>,
    disk: MemoryDisk,
    loaded: Option<Loaded>,
    flush_time: Option<Duration>,
}

impl MemoryStore {
    /// Makes a new store on an empty disk.
    ///
    /// # Errors
    /// As [`MemoryStore::open`]; [`OpenError::Exists`] if the disk has a store.
    pub fn bootstrap(disk: &MemoryDisk, cluster: ClusterId, node: u64) -> Result<Self, OpenError> {
        Self::bootstrap_with_id(disk, cluster, node, 0)
    }

    /// Like [`MemoryStore::bootstrap`], with a store id that distinguishes stores of the same node.
    ///
    /// # Errors
    /// As [`MemoryStore::bootstrap`].
    pub fn bootstrap_with_id(
        disk: &MemoryDisk,
        cluster: ClusterId,
        node: u64,
        store_id: u64,
    ) -> Result<Self, OpenError> {
        if !disk.records().is_empty() {
            let cluster = format!("{cluster:02x?}");
            return Err(OpenError::Exists {
                dir: MEMORY.into(),
                cluster,
                node,
            });
        }
        let identity = Identity {
            cluster,
            node,
            incarnation: 0,
            store_id,
        };
        record_log::write_identity(disk, &identity)
            .and_then(|()| disk.flush(0))
            .map_err(|fault| open_error("write into", fault))?;
        Self::open(disk)
    }

    /// Opens the store on a disk, as after a restart. Drop the previous store first.
    ///
    /// # Errors
    /// [`OpenError`], by the rules of the real store.
    pub fn open(disk: &MemoryDisk) -> Result<Self, OpenError> {
        let contents = Contents::read(Path::new(MEMORY), &disk.records())?;
        let live = contents
            .manifest
            .as_ref()
            .map(|manifest| manifest.file.clone());
        disk.lock()
            .snapshots
            .retain(|file, _| Some(file) == live.as_ref());
        if let Some(file) = live.filter(|file| !disk.lock().snapshots.contains_key(file)) {
            let detail = format!("the snapshot {file} is missing");
            return Err(OpenError::damaged(Path::new(MEMORY), detail));
        }
        let mut identity = contents.identity;
        identity.incarnation += 1;
        let removals = contents.log.cut_keys.clone();
        disk.apply_plan(Plan {
            writes: Vec::new(),
            removals,
        })
        .and_then(|()| record_log::write_identity(disk, &identity))
        .and_then(|()| disk.flush(0))
        .map_err(|fault| open_error("write into", fault))?;
        let (log, loaded) = RecordLog::new(disk.clone(), contents, identity);
        Ok(Self {
            log,
            disk: disk.clone(),
            loaded: Some(loaded),
            flush_time: None,
        })
    }

    fn forget(&self, file: Option<String>) {
        let mut disk = self.disk.lock();
        if let Some(file) = file
            && disk.step()
        {
            disk.snapshots.remove(&file);
        }
    }
}

fn open_error(action: &'static str, fault: Fault) -> OpenError {
    OpenError::io(action, Path::new(MEMORY))(io::Error::other(fault))
}

impl LogStore for MemoryStore {
    fn take_loaded(&mut self) -> Option<Loaded> {
        self.loaded.take()
    }

    fn append(&mut self, entries: &[Entry], hard: &HardState) -> Result<(), Fault> {
        let elapsed = self.disk.lock().faults.flush_time;
        self.flush_time = self.flush_time.max(Some(elapsed));
        self.log.append(entries, hard)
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
        Ok(Box::new(MemoryWriter {
            disk: self.disk.clone(),
            at: at.clone(),
            origin,
            content: Vec::new(),
        }))
    }

    fn publish_snapshot(&mut self, manifest: &Manifest) -> Result<(), Fault> {
        let old = self.log.publish(manifest)?;
        self.forget(old);
        Ok(())
    }

    fn install_snapshot(&mut self, manifest: &Manifest, hard: &HardState) -> Result<(), Fault> {
        let old = self.log.install(manifest, hard)?;
        self.forget(old);
        Ok(())
    }

    fn discard_snapshot(&mut self, manifest: &Manifest) {
        let live = self
            .log
            .manifest
            .as_ref()
            .is_some_and(|live| live.file == manifest.file);
        self.forget((!live).then(|| manifest.file.clone()));
    }

    fn open_snapshot(&self, manifest: &Manifest) -> Result<Box<dyn SnapshotSource>, Fault> {
        let found = self.disk.lock().snapshots.get(&manifest.file).cloned();
        match found.filter(|stored| stored.at == manifest.at) {
            Some(stored) => Ok(Box::new(MemorySource(Cursor::new(stored.content)))),
            None => {
                let detail = "the file does not exist".to_owned();
                Err(Fault::Snapshot {
                    file: manifest.file.clone(),
                    what: detail,
                })
            }
        }
    }

    fn space_low(&self) -> bool {
        self.disk.lock().faults.space_low
    }

    fn has_space_for(&mut self, _bytes: u64) -> bool {
        !self.disk.lock().faults.no_space
    }

    fn disk_bytes(&self) -> u64 {
        let disk = self.disk.lock();
        let records = disk
            .durable
            .iter()
            .map(|(key, value)| key.len() + value.len());
        let snapshots = disk.snapshots.values().map(|stored| stored.content.len());
        records.chain(snapshots).map(|bytes| bytes as u64).sum()
    }

    fn compact(&mut self, _is_idle: bool) -> Result<Option<MaintenanceError>, Fault> {
        Ok(None)
    }

    fn close(&mut self) -> Result<(), Fault> {
        self.log.close()
    }
}

#[derive(Debug)]
struct MemoryWriter {
    disk: MemoryDisk,
    at: Applied,
    origin: Origin,
    content: Vec<u8>,
}

impl Write for MemoryWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut disk = self.disk.lock();
        if !disk.step() {
            return Err(io::Error::other(POWER_LOST));
        }
        if disk.faults.no_snapshots {
            return Err(io::Error::new(
                io::ErrorKind::StorageFull,
                "injected snapshot failure",
            ));
        }
        drop(disk);
        self.content.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl SnapshotWriter for MemoryWriter {
    fn finish(self: Box<Self>, digest: u64) -> Result<Manifest, MaintenanceError> {
        let Self {
            disk,
            at,
            origin,
            content,
        } = *self;
        let file = layout::snapshot_name(at.index, origin);
        let bytes = content.len() as u64;
        let mut disk = disk.lock();
        if !disk.step() {
            let power_loss = MaintenanceError::io("finish", Path::new(&file));
            return Err(power_loss(io::Error::other(POWER_LOST)));
        }
        let stored = Stored {
            at: at.clone(),
            content: Arc::new(content),
            is_durable: !disk.faults.skip_snapshot_syncs,
        };
        disk.snapshots.insert(file.clone(), stored);
        Ok(Manifest {
            file,
            at,
            bytes,
            digest,
        })
    }
}

#[derive(Debug)]
struct MemorySource(Cursor<Arc<Vec<u8>>>);

impl io::Read for MemorySource {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let position = usize::try_from(self.0.position()).unwrap_or(usize::MAX);
        let rest = self.0.get_ref().get(position..).unwrap_or_default();
        let count = rest.len().min(buffer.len());
        if let (Some(from), Some(to)) = (rest.get(..count), buffer.get_mut(..count)) {
            to.copy_from_slice(from);
        }
        self.0.set_position((position + count) as u64);
        Ok(count)
    }
}

impl SnapshotSource for MemorySource {}

#[cfg(test)]
mod tests;
