//! The per-framework key-value store: atomic compare-and-swap writes with size limits.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::FrameworkId;

use super::validate::Faults;
use super::{ApplyContext, Plan, calls, preview_of};
use crate::command::{StoreDelete, StorePut};
use crate::effect::{Change, StoreVerdict, Verdict};
use crate::limits::{
    LARGE_STORE_BYTES, LARGE_STORE_BYTES_IN_ALL, STORE_BYTES, STORE_BYTES_IN_ALL, STORE_KEY_BYTES,
    STORE_VALUE_BYTES, STORE_WRITE_BYTES,
};
use crate::record::StoreRecord;
use crate::rejection::Rejection;
use crate::state::{Preview, State, Store};

#[derive(Debug)]
pub(crate) struct Write<'a> {
    framework: FrameworkId,
    puts: &'a [StorePut],
    deletes: &'a [StoreDelete],
    verdict: StoreVerdict,
    bytes: u64,
    changes: bool,
}

pub(crate) fn write<'a>(
    state: &State,
    framework: FrameworkId,
    puts: &'a [StorePut],
    deletes: &'a [StoreDelete],
) -> Result<Write<'a>, Rejection> {
    calls::find(state, framework)?;
    validate(puts, deletes)?;
    let mut write = Write {
        framework,
        puts,
        deletes,
        verdict: StoreVerdict::Written,
        bytes: state.store_bytes(framework),
        changes: false,
    };
    let conflicts = conflicts(state, framework, puts, deletes);
    if !conflicts.is_empty() {
        write.verdict = StoreVerdict::Conflict(conflicts);
        return Ok(write);
    }
    let used = write.bytes;
    let wanted = bytes_after(state, framework, puts, deletes, used);
    let limit = state.store_limit(framework);
    // A write that shrinks the store passes even above the limit.
    if wanted > limit && wanted > used {
        write.verdict = StoreVerdict::Full {
            used,
            wanted,
            limit,
        };
        return Ok(write);
    }
    write.bytes = wanted;
    write.changes = !puts.is_empty()
        || deletes
            .iter()
            .any(|delete| state.store_get(framework, &delete.key).is_some());
    Ok(write)
}

fn validate(puts: &[StorePut], deletes: &[StoreDelete]) -> Result<(), Rejection> {
    let mut faults = Faults::default();
    let mut keys: BTreeSet<&[u8]> = BTreeSet::new();
    let mut bytes: usize = 0;
    let puts_keys = puts.iter().map(|put| put.key.as_slice()).enumerate();
    let deletes_keys = deletes
        .iter()
        .map(|delete| delete.key.as_slice())
        .enumerate();
    let all = puts_keys
        .map(|(at, key)| ("puts", at, key))
        .chain(deletes_keys.map(|(at, key)| ("deletes", at, key)));
    for (list, at, key) in all {
        let field = || format!("{list}[{at}].key");
        if key.is_empty() || key.len() > STORE_KEY_BYTES {
            let fault = format!(
                "has {} bytes, but must have 1 to {STORE_KEY_BYTES}",
                key.len()
            );
            faults.add(field(), fault);
        }
        if !keys.insert(key) {
            faults.add(field(), "appears twice in this write");
        }
        bytes = bytes.saturating_add(key.len());
    }
    for (at, put) in puts.iter().enumerate() {
        let length = put.value.len();
        if length > STORE_VALUE_BYTES {
            faults.add(
                format!("puts[{at}].value"),
                format!("has {length} bytes, above the limit of {STORE_VALUE_BYTES}"),
            );
        }
        bytes = bytes.saturating_add(length);
    }
    if bytes > STORE_WRITE_BYTES {
        faults.add(
            "puts",
            format!("the write has {bytes} bytes, above the limit of {STORE_WRITE_BYTES}"),
        );
    }
    faults.result()
}

fn conflicts(
    state: &State,
    framework: FrameworkId,
    puts: &[StorePut],
    deletes: &[StoreDelete],
) -> Vec<(Vec<u8>, u64)> {
    let puts = puts.iter().map(|put| (&put.key, put.expected));
    let deletes = deletes.iter().map(|delete| (&delete.key, delete.expected));
    puts.chain(deletes)
        .filter_map(|(key, expected)| {
            let expected = expected?;
            let current = state
                .store_get(framework, key)
                .map_or(0, |record| record.revision);
            (expected != current).then(|| (key.clone(), current))
        })
        .collect()
}

fn bytes_after(
    state: &State,
    framework: FrameworkId,
    puts: &[StorePut],
    deletes: &[StoreDelete],
    used: u64,
) -> u64 {
    let put_keys = puts.iter().map(|put| &put.key);
    let freed = put_keys
        .chain(deletes.iter().map(|delete| &delete.key))
        .filter_map(|key| state.store_get(framework, key))
        .map(|record| size(record.key.len(), record.value.len()))
        .fold(0, u64::saturating_add);
    let added = puts
        .iter()
        .map(|put| size(put.key.len(), put.value.len()))
        .fold(0, u64::saturating_add);
    used.saturating_sub(freed).saturating_add(added)
}

/// A record's size as counted against the limits.
pub(crate) fn size(key: usize, value: usize) -> u64 {
    u64::try_from(key.saturating_add(value)).unwrap_or(u64::MAX)
}

impl Plan for Write<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::StoreWritten(self.verdict.clone()))
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let verdict = Verdict::StoreWritten(self.verdict);
        if !self.changes {
            return verdict;
        }
        let store = state.stores.entry(self.framework).or_default();
        for delete in self.deletes {
            store.records.remove(&delete.key);
        }
        for put in self.puts {
            let value = Arc::from(put.value.as_slice());
            if let Some(record) = store.records.get_mut(&put.key) {
                record.value = value;
                record.revision = ctx.revision;
                continue;
            }
            let record = StoreRecord {
                framework: self.framework,
                key: put.key.clone(),
                value,
                revision: ctx.revision,
            };
            store.records.insert(put.key.clone(), record);
        }
        let before = std::mem::replace(&mut store.bytes, self.bytes);
        if store.records.is_empty() {
            state.stores.remove(&self.framework);
        }
        state.store_bytes = state
            .store_bytes
            .saturating_sub(before)
            .saturating_add(self.bytes);
        ctx.changed(Change::Framework(self.framework));
        verdict
    }
}

impl State {
    /// The size to which a framework's store may grow, given the other stores.
    #[must_use]
    pub fn store_limit(&self, framework: FrameworkId) -> u64 {
        let (each, all) = if self.level() >= crate::LARGE_QUEUE_LEVEL {
            (LARGE_STORE_BYTES, LARGE_STORE_BYTES_IN_ALL)
        } else {
            (STORE_BYTES, STORE_BYTES_IN_ALL)
        };
        let others = self.store_bytes.saturating_sub(self.store_bytes(framework));
        each.min(all.saturating_sub(others))
    }
}

impl Store {
    /// Inserts a record from a snapshot.
    pub(crate) fn restore(&mut self, record: StoreRecord) -> bool {
        let bytes = size(record.key.len(), record.value.len());
        self.bytes = self.bytes.saturating_add(bytes);
        self.records.insert(record.key.clone(), record).is_none()
    }
}
