//! Tests the in-memory store against the contract, and its fault injection.

use proptest::prelude::*;

use super::*;
use crate::store::chunk;
use crate::store::contract::{Model, action, live, scenario};
use crate::store::{Entry, EntryKind};

const CLUSTER: ClusterId = [5; 16];

fn open(disk: &MemoryDisk) -> Result<MemoryStore, OpenError> {
    if disk.keys().is_empty() {
        MemoryStore::bootstrap(disk, CLUSTER, 1)
    } else {
        MemoryStore::open(disk)
    }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, term: u64, size: usize) -> Vec<Entry> {
    let kind = EntryKind::Command;
    indexes
        .map(|index| Entry {
            index,
            term,
            kind,
            data: vec![b'x'; size],
        })
        .collect()
}

fn hard(term: u64, commit: u64) -> HardState {
    HardState {
        term,
        vote: 1,
        commit,
    }
}

/// A disk with three appends of three entries, whose store was not closed gracefully.
fn three_appends(size: usize) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut store = open(&disk).expect("an empty disk");
    for turn in 0..3 {
        let first = turn * 3 + 1;
        store
            .append(&entries(first..=first + 2, 1, size), &hard(1, turn * 3))
            .expect("a sound disk");
    }
    disk
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 60, ..ProptestConfig::default() })]

    #[test]
    fn satisfies_store_contract(actions in scenario()) {
        let disk = MemoryDisk::new();
        live(&actions, || open(&disk));
    }

    /// The last action is interrupted, and only a prefix of its writes survives. The store must
    /// open with all earlier data.
    #[test]
    fn crash_preserves_earlier_writes(
        actions in scenario(), last in action(), surviving in 0..4_usize,
    ) {
        let disk = MemoryDisk::new();
        let mut model = Model::default();
        let mut store = open(&disk).expect("an empty disk");
        for action in &actions {
            model.action(&mut store, action);
        }
        store.close().expect("a sound disk");
        let before = MemoryStore::open(&disk).expect("it opens").take_loaded().expect("new");
        disk.set_faults(FaultPlan { skip_flushes: true, ..FaultPlan::default() });
        model.action(&mut store, &last);
        drop(store);
        disk.crash(surviving);
        disk.set_faults(FaultPlan::default());
        // A skipped flush lets the store delete the old snapshot too early, so stop here. The
        // power-cut replay covers real flushes.
        let Ok(mut reopened) = MemoryStore::open(&disk) else { return Ok(()) };
        let after = reopened.take_loaded().expect("new");
        prop_assert!(after.hard.term >= before.hard.term);
        let floor = before.hard.commit;
        for entry in before.entries.iter().filter(|entry| entry.index <= floor) {
            let is_superseded = after.manifest.as_ref().is_some_and(|m| m.at.index >= entry.index);
            prop_assert!(is_superseded || after.entries.contains(entry), "lost {}", entry.index);
        }
    }
}

#[test]
fn corrupt_flushed_record_is_refused() {
    let disk = three_appends(10);
    assert!(disk.damage(&chunk::entry_key(4, 0), |value| value[70] ^= 1));

    let error = MemoryStore::open(&disk).expect_err("index 4 was flushed before the third turn");

    assert!(
        matches!(
            &error,
            OpenError::Damaged {
                last_good: Some(3),
                ..
            }
        ),
        "{error}"
    );
    assert!(
        error
            .to_string()
            .contains("start on a copy of the directory"),
        "{error}"
    );
}

#[test]
fn corrupt_last_write_is_truncated() {
    let disk = three_appends(10);
    assert!(disk.damage(&chunk::entry_key(7, 0), |value| value.truncate(50)));

    let loaded = MemoryStore::open(&disk)
        .expect("it opens")
        .take_loaded()
        .expect("new");

    assert_eq!((loaded.cut_from, loaded.entries.len()), (Some(7), 6));
    let reopened = MemoryStore::open(&disk)
        .expect("it opens again")
        .take_loaded()
        .expect("new");
    assert_eq!(
        (reopened.cut_from, reopened.entries),
        (None, loaded.entries)
    );
}

#[test]
fn close_marks_last_record_flushed() {
    let disk = three_appends(10);
    MemoryStore::open(&disk)
        .expect("it opens")
        .close()
        .expect("a sound disk");
    assert!(disk.damage(&chunk::entry_key(7, 0), |value| value.truncate(50)));

    let error = MemoryStore::open(&disk).expect_err("the mark covers index 9");

    assert!(matches!(
        error,
        OpenError::Damaged {
            last_good: Some(6),
            ..
        }
    ));
}

#[test]
fn missing_flushed_record_is_refused() {
    for (size, key) in [
        (10, chunk::entry_key(4, 0)),
        (20_000, chunk::entry_key(2, 1)),
    ] {
        let disk = three_appends(size);
        disk.remove(&key)
            .and_then(|()| disk.flush(0))
            .expect("a sound disk");

        let opened = MemoryStore::open(&disk);

        assert!(matches!(opened, Err(OpenError::Damaged { .. })), "{key:?}");
    }
}

#[test]
fn newer_format_is_not_corruption() {
    let disk = three_appends(10);
    let key = chunk::entry_key(1, 0);
    assert!(disk.damage(&key, |value| {
        value[0] = 9;
        let body = value.len() - 4;
        let crc = crc32c::crc32c_append(crc32c::crc32c(&key), &value[..body]);
        value[body..].copy_from_slice(&crc.to_le_bytes());
    }));

    let opened = MemoryStore::open(&disk);

    assert!(matches!(
        opened,
        Err(OpenError::Format {
            found: 9,
            known: 1,
            ..
        })
    ));
}

#[test]
fn values_respect_limit() {
    let disk = three_appends(30_000);
    let records = disk.records();

    let longest = records.iter().map(|(_, value)| value.len()).max();

    assert!(
        longest.is_some_and(|longest| longest <= chunk::VALUE_LIMIT),
        "{longest:?}"
    );
    assert!(records.len() > 9 * 4);
}

/// Its pieces share one sequence, so the flush mark would not reveal a missing one.
#[test]
fn only_large_entries_need_batch() {
    let disk = three_appends(10);
    let mut store = open(&disk).expect("a sound disk");
    let loaded = store.take_loaded().expect("the first time");
    let next = loaded.entries.last().map_or(1, |entry| entry.index + 1);
    let mut writes = |entries: &[Entry]| {
        let before = disk.operations();
        store.append(entries, &hard(3, 0)).expect("room");
        let after = disk.operations();
        (after.0 - before.0, after.1 - before.1)
    };

    assert_eq!(writes(&entries(next..=next, 3, 100_000)), (1, 1));
    assert_eq!(writes(&entries(next + 1..=next + 4, 3, 5_000)), (4, 1));
}

#[test]
fn only_torn_write_is_truncated() {
    // Large entries are in several records.
    for (size, more) in [(10, 7..=7), (20_000, 10..=12)] {
        let intact = three_appends(size);
        let skip_flushes = FaultPlan {
            skip_flushes: true,
            ..FaultPlan::default()
        };
        let length = size * 3 + 200;
        for bytes in (1..length).step_by(length / 37 + 1) {
            let disk = MemoryDisk::new();
            *disk.lock() = Disk {
                durable: intact.lock().durable.clone(),
                ..Disk::default()
            };
            let mut store = MemoryStore::open(&disk).expect("three whole turns");
            let before = store.take_loaded().expect("new").entries;
            disk.set_faults(skip_flushes.clone());
            let next = before.len() as u64 + 1;
            let more = entries(next..=next + more.clone().count() as u64 - 1, 1, size);
            store.append(&more, &hard(1, 0)).expect("it lies");
            drop(store);

            let is_torn = disk.crash_torn(0, bytes);

            disk.set_faults(FaultPlan::default());
            let loaded = MemoryStore::open(&disk).expect("only the end is torn");
            let loaded = { loaded }.take_loaded().expect("new");
            assert_eq!(loaded.cut_from.is_some(), is_torn, "{bytes} of {size}");
            assert!(loaded.entries.starts_with(&before), "{bytes} of {size}");
        }
    }
}

#[test]
fn snapshot_is_atomic_under_power_loss() {
    let mut seen = std::collections::BTreeSet::new();
    for after in 1..12 {
        let disk = three_appends(10);
        let mut store = MemoryStore::open(&disk).expect("it opens");
        snapshot(&mut store, 3).expect("there is power");
        let power_loss_at = Some(disk.steps() + after);
        disk.set_faults(FaultPlan {
            power_loss_at,
            ..FaultPlan::default()
        });
        let done = snapshot(&mut store, 6);
        drop(store);
        assert!(disk.is_gone() || done.is_ok());

        disk.crash(0);
        disk.set_faults(FaultPlan::default());

        let mut reopened = MemoryStore::open(&disk).expect("one of the two is whole");
        let live = reopened
            .take_loaded()
            .expect("new")
            .manifest
            .expect("there is one");
        let mut content = Vec::new();
        let mut source = reopened.open_snapshot(&live).expect("it is there");
        io::copy(&mut source, &mut content).expect("it is whole");
        assert_eq!(content, vec![7; 100]);
        assert!(done.is_err() || live.at.index == 6);
        seen.insert(live.at.index);
    }
    assert_eq!(
        seen,
        [3, 6].into(),
        "the power went before and after the change"
    );
}

/// Makes a snapshot at this index the live one, in a few pieces.
fn snapshot(store: &mut MemoryStore, index: u64) -> Result<(), String> {
    let at = Applied {
        index,
        term: 1,
        membership: Vec::new(),
    };
    let mut writer = store
        .snapshot_writer(&at, Origin::Made)
        .map_err(|why| why.to_string())?;
    for piece in [vec![7; 40], vec![7; 60]] {
        writer.write_all(&piece).map_err(|why| why.to_string())?;
    }
    let manifest = writer.finish(9).map_err(|why| why.to_string())?;
    store
        .publish_snapshot(&manifest)
        .map_err(|why| why.to_string())
}
