//! Plans which records an append or a trim writes and removes. Pure, no I/O.
//!
//! A map of the stored chunks (first index to extent) tells an overwrite which records it cuts and
//! a trim which ones it may drop.

use std::collections::BTreeMap;

use crate::store::Entry;
use crate::store::chunk::{self, Key, Record, Stamp};

/// One chunk on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Extent {
    /// Its last index (its first is the map's key).
    pub last: u64,
    /// How many keys it takes: 1, or the pieces of one large entry.
    pub keys: u32,
    /// Bytes of its values.
    pub bytes: u64,
}

/// A batch of writes and removals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// Records to write.
    pub writes: Vec<(Key, Vec<u8>)>,
    /// Records to remove. Never one that is also written.
    pub removals: Vec<Key>,
}

/// The index of the chunks on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChunkMap {
    chunks: BTreeMap<u64, Extent>,
}

impl ChunkMap {
    /// Records a chunk found at the start.
    pub fn insert(&mut self, first: u64, extent: Extent) {
        self.chunks.insert(first, extent);
    }

    /// The last index that is in the log, if any is.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.chunks.last_key_value().map(|(_, extent)| extent.last)
    }

    /// The first index that is in the log, if any is.
    #[must_use]
    pub fn first_index(&self) -> Option<u64> {
        self.chunks.first_key_value().map(|(first, _)| *first)
    }

    /// Bytes of all values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.chunks.values().map(|extent| extent.bytes).sum()
    }

    /// The keys of every chunk, in order.
    #[must_use]
    pub fn keys(&self) -> Vec<Key> {
        self.chunks
            .iter()
            .flat_map(|(first, extent)| extent_keys(*first, *extent))
            .collect()
    }

    /// Plans an append: entries from the first one's index on replace what is there.
    ///
    /// `stamp` gives the sequence of the first record written; each further record takes the next
    /// one, and `stamp` is left at the next free one. `read` fetches a record that has to be cut.
    pub fn append<E>(
        &mut self,
        stamp: &mut Stamp,
        entries: &[Entry],
        mut read: impl FnMut(&Key) -> Result<Record, E>,
    ) -> Result<Plan, E> {
        let mut plan = Plan::default();
        let Some(first) = entries.first().map(|entry| entry.index) else {
            return Ok(plan);
        };
        if let Some(prefix) = self.cut_middle(first, &mut read)? {
            self.write(&mut plan, stamp, &prefix);
        }
        let removed = self.chunks.split_off(&first);
        self.write(&mut plan, stamp, entries);
        let written: std::collections::BTreeSet<&Key> =
            plan.writes.iter().map(|(key, _)| key).collect();
        plan.removals = removed
            .into_iter()
            .flat_map(|(first, extent)| extent_keys(first, extent))
            .filter(|key| !written.contains(key))
            .collect();
        Ok(plan)
    }

    /// If `from` lies inside a chunk: the entries of that chunk below it.
    fn cut_middle<E>(
        &self,
        from: u64,
        read: &mut impl FnMut(&Key) -> Result<Record, E>,
    ) -> Result<Option<Vec<Entry>>, E> {
        let Some((first, extent)) = self.chunks.range(..from).next_back() else {
            return Ok(None);
        };
        if extent.last < from {
            return Ok(None);
        }
        // A chunk of several keys holds one entry and cannot be cut in the middle.
        match read(&chunk::entry_key(*first, 0))? {
            Record::Chunk(_, entries) => Ok(Some(
                entries
                    .into_iter()
                    .filter(|entry| entry.index < from)
                    .collect(),
            )),
            Record::Piece(..) | Record::Head(..) => Ok(None),
        }
    }

    fn write(&mut self, plan: &mut Plan, stamp: &mut Stamp, mut entries: &[Entry]) {
        while let Some(entry) = entries.first() {
            let (keys, bytes, count) = if chunk::fits_alone(entry) {
                let (value, count) = chunk::encode_chunk(stamp, entries);
                let bytes = value.len();
                plan.writes.push((chunk::entry_key(entry.index, 0), value));
                (1, bytes, count)
            } else {
                let pieces = chunk::encode_pieces(stamp, entry);
                let bytes = pieces.iter().map(|(_, value)| value.len()).sum();
                let keys = pieces.len();
                plan.writes.extend(pieces);
                (keys, bytes, 1)
            };
            stamp.sequence += 1;
            let last = entry.index + (count as u64).saturating_sub(1);
            let keys = u32::try_from(keys).unwrap_or(u32::MAX);
            self.chunks.insert(
                entry.index,
                Extent {
                    last,
                    keys,
                    bytes: bytes as u64,
                },
            );
            entries = entries.get(count..).unwrap_or_default();
        }
    }

    /// The keys of every chunk that lies wholly below `first_retained`; they are forgotten here.
    pub fn trim(&mut self, first_retained: u64) -> Vec<Key> {
        let mut keys = Vec::new();
        while let Some((first, extent)) = self.chunks.first_key_value() {
            if extent.last >= first_retained {
                break;
            }
            keys.extend(extent_keys(*first, *extent));
            self.chunks.pop_first();
        }
        keys
    }

    /// Forgets everything; returns the keys.
    pub fn clear(&mut self) -> Vec<Key> {
        let keys = self.keys();
        self.chunks.clear();
        keys
    }
}

fn extent_keys(first: u64, extent: Extent) -> impl Iterator<Item = Key> {
    (0..extent.keys).map(move |piece| chunk::entry_key(first, piece))
}
