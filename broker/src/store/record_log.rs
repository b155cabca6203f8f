//! The Raft log on top of a key-value store, shared by the real and the in-memory store.
//!
//! [`RecordLog`] turns appends, trims and snapshots into record writes, and a [`KeyValueStore`]
//! stores them. The simulator's store therefore differs from the real one only below that trait.

use std::path::Path;

use crate::store::chunk::{self, Key, Record, RecordError, Stamp};
use crate::store::load::{self, Damage};
use crate::store::plan::{ChunkMap, Plan};
use crate::store::{
    Applied, ClusterId, Entry, Fault, HardState, Identity, Loaded, Manifest, OpenError,
};

pub(super) const CLUSTER: &[u8] = b"mcluster";
pub(super) const NODE: &[u8] = b"mnode";
pub(super) const INCARNATION: &[u8] = b"mincarnation";
pub(super) const STORE_ID: &[u8] = b"mbirth";
pub(super) const MANIFEST: &[u8] = b"mmanifest";

/// All records of a store, in key order.
pub(super) type Records = Vec<(Key, Vec<u8>)>;

/// A key-value store. Writes are durable once a later flush has returned.
pub(super) trait KeyValueStore {
    /// Writes one record.
    fn insert(&self, key: &[u8], value: Vec<u8>) -> Result<(), Fault>;

    /// Removes one record.
    fn remove(&self, key: &[u8]) -> Result<(), Fault>;

    /// Applies a plan atomically.
    fn apply_plan(&self, plan: Plan) -> Result<(), Fault>;

    /// Reads one record.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Fault>;

    /// Makes everything written so far durable. `newest` is the write sequence of the newest
    /// record.
    fn flush(&self, newest: u64) -> Result<(), Fault>;

    /// Wraps a message in a fault that names this store.
    fn fault(&self, detail: String) -> Fault;
}

/// The records of one replica, with their in-memory index.
#[derive(Debug)]
pub(super) struct RecordLog<K> {
    pub(super) keys: K,
    pub(super) identity: Identity,
    pub(super) chunks: ChunkMap,
    pub(super) sequence: u64,
    /// The last index of the log; the snapshot's when the log is empty.
    pub(super) last: u64,
    /// The highest index whose flush has returned.
    pub(super) flushed: u64,
    pub(super) hard: HardState,
    pub(super) applied: Applied,
    pub(super) manifest: Option<Manifest>,
}

impl<K: KeyValueStore> RecordLog<K> {
    /// Takes over the contents of `keys`, which must have been flushed again since they were read.
    pub(super) fn new(keys: K, contents: Contents, identity: Identity) -> (Self, Loaded) {
        let Contents { manifest, log, .. } = contents;
        let base = manifest.as_ref().map_or(0, |manifest| manifest.at.index);
        let last = log.entries.last().map_or(base, |entry| entry.index);
        let loaded = Loaded {
            identity,
            hard: log.hard,
            applied: log.applied.clone(),
            manifest: manifest.clone(),
            entries: log.entries,
            cut_from: log.cut_from,
        };
        let this = Self {
            keys,
            identity,
            chunks: log.chunks,
            sequence: log.sequence,
            last,
            flushed: last,
            hard: log.hard,
            applied: log.applied.unwrap_or_default(),
            manifest,
        };
        (this, loaded)
    }

    fn base(&self) -> u64 {
        self.manifest
            .as_ref()
            .map_or(0, |manifest| manifest.at.index)
    }

    pub(super) fn stamp(&self, flushed: u64) -> Stamp {
        Stamp {
            cluster: self.identity.cluster,
            sequence: self.sequence,
            hard: self.hard,
            flushed,
        }
    }

    fn insert_head(&mut self, flushed: u64) -> Result<(), Fault> {
        let value = chunk::encode_head(&self.stamp(flushed), &self.applied);
        self.sequence += 1;
        self.keys.insert(chunk::HEAD_KEY, value)
    }

    pub(super) fn flush(&mut self) -> Result<(), Fault> {
        self.keys.flush(self.newest())?;
        self.flushed = self.last;
        Ok(())
    }

    /// The sequence of the newest record written.
    pub(super) fn newest(&self) -> u64 {
        self.sequence.saturating_sub(1)
    }

    /// See [`crate::store::LogStore::append`].
    pub(super) fn append(&mut self, entries: &[Entry], hard: &HardState) -> Result<(), Fault> {
        self.hard = *hard;
        let Some((first, last)) = entries.first().zip(entries.last()) else {
            self.insert_head(self.flushed)?;
            return self.flush();
        };
        let (first, last) = (first.index, last.index);
        assert!(
            first > self.base() && first <= self.last + 1,
            "cannot append at index {first}: the log covers indexes {}..={}",
            self.base(),
            self.last
        );
        // Lower the flushed index below the entries that are about to be overwritten.
        let mut stamp = self.stamp(self.flushed.min(first - 1));
        let (keys, cluster) = (&self.keys, &self.identity.cluster);
        let plan = self
            .chunks
            .append(&mut stamp, entries, |key| read_chunk(keys, cluster, key))?;
        self.sequence = stamp.sequence;
        // A batch costs an extra sync. Whole chunks that only extend the log need no batch: a crash
        // leaves an unfinished tail, which startup truncates, and corruption shows in the
        // sequences. The pieces of a large entry share one sequence, so they must be written
        // atomically.
        let adds = first == self.last + 1 || plan.writes.len() == 1;
        let only_chunks = !plan.writes.iter().any(|(key, _)| is_piece(key));
        if adds && only_chunks && plan.removals.is_empty() {
            for (key, value) in plan.writes {
                self.keys.insert(&key, value)?;
            }
        } else {
            self.keys.apply_plan(plan)?;
        }
        self.last = last;
        self.flush()
    }

    /// See [`crate::store::LogStore::save_applied`].
    pub(super) fn save_applied(
        &mut self,
        hard: &HardState,
        applied: &Applied,
    ) -> Result<(), Fault> {
        self.hard = *hard;
        self.hard.commit = self.hard.commit.max(applied.index);
        self.applied = applied.clone();
        self.insert_head(self.flushed)
    }

    /// See [`crate::store::LogStore::trim`].
    pub(super) fn trim(&mut self, first_retained: u64) -> Result<(), Fault> {
        assert!(
            first_retained <= self.base() + 1,
            "trimming below {first_retained} would drop entries after the snapshot at index {}",
            self.base()
        );
        // The last chunk stays in any case: it may hold the newest hard state.
        let removals = self.chunks.trim(first_retained.min(self.last));
        // A trim that is half on disk is still a log without gaps, since the lower keys go first. Only
        // an entry in pieces must go whole. During one batch for all, sled could free nothing.
        let mut records = removals.chunk_by(|_, next| is_piece(next));
        records.try_for_each(|keys| {
            self.keys.apply_plan(Plan {
                writes: Vec::new(),
                removals: keys.to_vec(),
            })
        })
    }

    /// Makes `manifest` the live snapshot; returns the file that is not needed any more.
    pub(super) fn publish(&mut self, manifest: &Manifest) -> Result<Option<String>, Fault> {
        self.keys.insert(MANIFEST, manifest_record(manifest))?;
        self.flush()?;
        Ok(self.replace_manifest(manifest))
    }

    /// Empties the log and makes `manifest` the live snapshot; returns the obsolete file.
    pub(super) fn install(
        &mut self,
        manifest: &Manifest,
        hard: &HardState,
    ) -> Result<Option<String>, Fault> {
        let index = manifest.at.index;
        self.hard = *hard;
        self.hard.commit = self.hard.commit.max(index);
        self.applied = manifest.at.clone();
        let head = chunk::encode_head(&self.stamp(index), &self.applied);
        self.sequence += 1;
        let writes = vec![
            (chunk::HEAD_KEY.to_vec(), head),
            (MANIFEST.to_vec(), manifest_record(manifest)),
        ];
        self.keys.apply_plan(Plan {
            writes,
            removals: self.chunks.clear(),
        })?;
        self.last = index;
        self.flush()?;
        Ok(self.replace_manifest(manifest))
    }

    fn replace_manifest(&mut self, manifest: &Manifest) -> Option<String> {
        let old = self.manifest.replace(manifest.clone());
        old.map(|old| old.file)
            .filter(|file| *file != manifest.file)
    }

    /// See [`crate::store::LogStore::close`].
    pub(super) fn close(&mut self) -> Result<(), Fault> {
        self.flush()?;
        // A record written after the flush can say that everything before it is flushed, so any
        // later damage of the log's end is seen as damage and not taken for an unfinished write.
        self.insert_head(self.flushed)?;
        self.flush()
    }

    /// Writes everything that is live into empty `target`, small chunks packed again.
    pub(super) fn copy_into<T: KeyValueStore>(
        &self,
        target: T,
        contents: Contents,
    ) -> Result<RecordLog<T>, Fault> {
        let identity = self.identity;
        write_identity(&target, &identity)?;
        let mut stamp = self.stamp(self.flushed);
        let mut chunks = ChunkMap::default();
        // Bounded batches of whole entries; the target counts only once it is named the live one.
        for entries in contents.log.entries.chunks(1_000) {
            let overlap = |_: &Key| Err(target.fault("a copied chunk overlaps".to_owned()));
            let plan = chunks.append(&mut stamp, entries, overlap)?;
            target.apply_plan(plan)?;
        }
        if let Some(manifest) = &contents.manifest {
            target.insert(MANIFEST, manifest_record(manifest))?;
        }
        let (mut copy, _) = RecordLog::new(target, contents, identity);
        copy.chunks = chunks;
        copy.sequence = stamp.sequence;
        copy.hard = self.hard;
        copy.applied = self.applied.clone();
        copy.insert_head(self.flushed)?;
        copy.flush()?;
        Ok(copy)
    }
}

/// Writes the replica's identity.
pub(super) fn write_identity(keys: &impl KeyValueStore, identity: &Identity) -> Result<(), Fault> {
    let Identity {
        cluster,
        node,
        incarnation,
        store_id,
    } = identity;
    if *store_id != 0 {
        keys.insert(
            STORE_ID,
            chunk::encode_meta(STORE_ID, &store_id.to_le_bytes()),
        )?;
    }
    keys.insert(CLUSTER, chunk::encode_meta(CLUSTER, cluster))?;
    keys.insert(NODE, chunk::encode_meta(NODE, &node.to_le_bytes()))?;
    keys.insert(
        INCARNATION,
        chunk::encode_meta(INCARNATION, &incarnation.to_le_bytes()),
    )
}

fn manifest_record(manifest: &Manifest) -> Vec<u8> {
    chunk::encode_meta(MANIFEST, &chunk::encode_manifest(manifest))
}

fn read_chunk(keys: &impl KeyValueStore, cluster: &ClusterId, key: &Key) -> Result<Record, Fault> {
    let value = keys.get(key)?.unwrap_or_default();
    let damaged = |bad: RecordError| keys.fault(format!("a stored log record is corrupt: {bad}"));
    chunk::decode(key, &value, cluster).map_err(damaged)
}

/// The decoded records of a store.
#[derive(Debug)]
pub(super) struct Contents {
    pub(super) identity: Identity,
    pub(super) manifest: Option<Manifest>,
    pub(super) log: load::Log,
}

impl Contents {
    /// Reads them; `dir` is for the errors.
    pub(super) fn read(dir: &Path, records: &[(Key, Vec<u8>)]) -> Result<Self, OpenError> {
        let damaged = |detail: String| OpenError::damaged(dir, detail);
        let meta = |name: &[u8]| -> Result<Option<&[u8]>, OpenError> {
            let found = records.iter().find(|(key, _)| key == name);
            found.map_or(Ok(None), |(key, value)| {
                match chunk::decode_meta(key, value) {
                    Ok(body) => Ok(Some(body)),
                    Err(RecordError::Format(found)) => Err(newer(dir, found)),
                    Err(bad) => Err(damaged(format!("{}: {bad}", String::from_utf8_lossy(name)))),
                }
            })
        };
        let number = |name: &[u8]| -> Result<Option<u64>, OpenError> {
            let body = meta(name)?;
            let wrong = |_| damaged(format!("{} is not a number", String::from_utf8_lossy(name)));
            body.map(<[u8; 8]>::try_from)
                .transpose()
                .map_err(wrong)
                .map(|bytes| bytes.map(u64::from_le_bytes))
        };
        let cluster = meta(CLUSTER)?.and_then(|body| ClusterId::try_from(body).ok());
        let (Some(cluster), Some(node)) = (cluster, number(NODE)?) else {
            return Err(damaged("its cluster and node id are missing".to_owned()));
        };
        let incarnation = number(INCARNATION)?.unwrap_or(0);
        let store_id = number(STORE_ID)?.unwrap_or(0);
        let manifest = meta(MANIFEST)?.map(chunk::decode_manifest).transpose();
        let manifest = manifest.map_err(|bad| damaged(format!("its manifest: {bad}")))?;
        let meta_start = records.partition_point(|(key, _)| key.first() < Some(&b'm'));
        let of_log = records.get(..meta_start).unwrap_or_default();
        let log = load::read(of_log, &cluster, manifest.as_ref());
        let log = log.map_err(|damage| damage_error(dir, damage))?;
        let identity = Identity {
            cluster,
            node,
            incarnation,
            store_id,
        };
        Ok(Self {
            identity,
            manifest,
            log,
        })
    }
}

fn newer(dir: &Path, found: u8) -> OpenError {
    OpenError::Format {
        dir: dir.to_owned(),
        found,
        known: chunk::FORMAT,
    }
}

/// Whether a record is the second or a later piece of one entry.
fn is_piece(key: &Key) -> bool {
    chunk::parse_entry_key(key).is_some_and(|(_, piece)| piece > 0)
}

fn damage_error(dir: &Path, damage: Damage) -> OpenError {
    match damage.newer_format {
        Some(found) => newer(dir, found),
        None => {
            let Damage {
                what: detail,
                last_good,
                ..
            } = damage;
            OpenError::Damaged {
                dir: dir.to_owned(),
                what: detail,
                last_good: (last_good > 0).then_some(last_good),
                detail: None,
            }
        }
    }
}
