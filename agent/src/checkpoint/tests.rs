//! Tests recovery from crashes at every byte and step, from damage, reboots and a full disk.

use std::fs;
use std::path::Path;

use super::*;

const BOOT: Uuid = Uuid::from_u128(1);
const AGENT: Uuid = Uuid::from_u128(2);

fn record(kind: u16, text: &str) -> Record {
    Record {
        kind,
        payload: text.as_bytes().to_vec(),
    }
}

fn open(directory: &Path) -> (Checkpoint, Recovered) {
    Checkpoint::open(directory, BOOT, Uuid::from_u128(99)).expect("always opens")
}

/// A directory with three batches, and where each ends in the file.
fn written() -> (tempfile::TempDir, Vec<Vec<Record>>, Vec<u64>) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let batches = vec![
        vec![record(1, "grant"), record(1, "launch"), record(2, "status")],
        vec![record(7, "")],
        vec![record(4, "kill"), record(2, &"long ".repeat(3))],
    ];
    let (mut checkpoint, _) =
        Checkpoint::open(directory.path(), BOOT, AGENT).expect("an empty directory");
    let ends = batches
        .iter()
        .map(|batch| {
            checkpoint.append(batch).expect("room");
            checkpoint.size()
        })
        .collect();
    (directory, batches, ends)
}

fn whole_batches(batches: &[Vec<Record>], ends: &[u64], cut: u64) -> Vec<Record> {
    let whole = ends.iter().filter(|end| **end <= cut).count();
    batches[..whole].concat()
}

#[test]
fn truncation_leaves_whole_batches() {
    let (directory, batches, ends) = written();
    let bytes = fs::read(directory.path().join(CURRENT)).expect("written");
    let last = *ends.last().expect("three batches");
    let start = 68;

    for cut in start..=last {
        for zeros_follow in [true, false] {
            let crashed = tempfile::tempdir().expect("a temporary directory");
            let length = usize::try_from(cut).expect("small");
            let mut truncated = bytes[..length].to_vec();
            if zeros_follow {
                truncated.resize(bytes.len(), 0);
            }
            fs::write(crashed.path().join(CURRENT), truncated).expect("room");

            let (mut checkpoint, found) = open(crashed.path());

            assert_eq!(
                found.records,
                whole_batches(&batches, &ends, cut),
                "cut at {cut}"
            );
            assert_eq!(found.agent_id, AGENT, "cut at {cut}");
            if cut == start || ends.contains(&cut) {
                assert!(found.damage.is_empty(), "cut at {cut}: {:?}", found.damage);
            }
            checkpoint.append(&[record(9, "next")]).expect("room");
            let (_, again) = open(crashed.path());
            assert_eq!(
                again.records.last(),
                Some(&record(9, "next")),
                "cut at {cut}"
            );
        }
    }
}

#[test]
fn flipped_bit_ends_replay() {
    let (directory, batches, ends) = written();
    let bytes = fs::read(directory.path().join(CURRENT)).expect("written");
    let all = batches.concat();
    let last = usize::try_from(*ends.last().expect("three batches")).expect("small");

    for at in 68..last {
        let damaged = tempfile::tempdir().expect("a temporary directory");
        let mut bytes = bytes.clone();
        bytes[at] ^= 0x10;
        fs::write(damaged.path().join(CURRENT), bytes).expect("room");

        let (_, found) = open(damaged.path());

        assert!(
            all.starts_with(&found.records),
            "flipped at {at}: {:?}",
            found.records
        );
        assert!(
            found.records.len() < all.len(),
            "flipped at {at} and not noticed"
        );
        assert!(!found.damage.is_empty(), "flipped at {at} and not told");
    }
}

#[test]
fn stale_bytes_are_not_records() {
    let (directory, _, ends) = written();
    let path = directory.path().join(CURRENT);
    let bytes = fs::read(&path).expect("written");
    let (first, third) = (
        usize::try_from(ends[0]).expect("small"),
        usize::try_from(ends[2]).expect("small"),
    );

    // The first batch, then bytes that followed another batch.
    let mut mixed = bytes[..first].to_vec();
    mixed.extend(&bytes[68..third]);
    fs::write(&path, mixed).expect("room");

    let (_, found) = open(directory.path());
    assert_eq!(
        found.records.len(),
        3,
        "only the first batch is its own: {:?}",
        found.records
    );
}

#[test]
fn crash_during_compaction_loses_nothing() {
    let (directory, batches, _) = written();
    let all = batches.concat();
    let live = vec![record(1, "live")];
    let copy = |names: &[(&str, &str)]| {
        let to = tempfile::tempdir().expect("a temporary directory");
        for (from, name) in names {
            fs::copy(directory.path().join(from), to.path().join(name)).expect("there");
        }
        to
    };
    let header = Header {
        counter: 50,
        agent_id: AGENT,
        boot_id: BOOT,
        epoch: 3,
    };
    write_next(directory.path(), &header, &live).expect("room");

    // Half written, complete, the present one moved away, both moved.
    let half = copy(&[(CURRENT, CURRENT)]);
    let next = fs::read(directory.path().join(NEXT)).expect("written");
    fs::write(half.path().join(NEXT), &next[..80]).expect("room");
    assert_eq!(open(half.path()).1.records, all, "half written");
    let complete = copy(&[(CURRENT, CURRENT), (NEXT, NEXT)]);
    assert_eq!(open(complete.path()).1.records, all, "written, not renamed");
    let moved = copy(&[(CURRENT, PREVIOUS), (NEXT, NEXT)]);
    assert_eq!(open(moved.path()).1.records, all, "present one renamed");
    let done = copy(&[(CURRENT, PREVIOUS), (NEXT, CURRENT)]);
    let (_, found) = open(done.path());
    assert_eq!((found.records, found.topology_epoch), (live, 4), "done");
}

#[test]
fn damaged_file_falls_back_to_previous() {
    let (directory, batches, _) = written();
    drop(open(directory.path()));
    let path = directory.path().join(CURRENT);
    let mut bytes = fs::read(&path).expect("written");
    bytes[20] ^= 1;
    fs::write(&path, bytes).expect("room");

    let (_, found) = open(directory.path());

    assert_eq!(
        found.records,
        batches.concat(),
        "the previous one holds the same"
    );
    assert!(
        found.damage[0].contains("wrong checksum"),
        "{:?}",
        found.damage
    );
    assert!(directory.path().join(DAMAGED).exists());
}

#[test]
fn starts_empty_when_both_are_damaged() {
    let (directory, _, _) = written();
    drop(open(directory.path()));
    for (name, content) in [(CURRENT, &b"METEAGNTgarbage"[..]), (PREVIOUS, b"")] {
        fs::write(directory.path().join(name), content).expect("room");
    }

    let (mut checkpoint, found) = open(directory.path());

    assert!(!found.found && found.records.is_empty());
    assert_eq!(found.damage.len(), 2, "{:?}", found.damage);
    assert_eq!(found.agent_id, Uuid::from_u128(99), "a fresh identity");
    checkpoint.append(&[record(1, "goes on")]).expect("works");
}

#[test]
fn reboot_is_reported_once() {
    let (directory, batches, _) = written();

    let (_, first) =
        Checkpoint::open(directory.path(), Uuid::from_u128(7), Uuid::nil()).expect("always opens");
    let (_, second) =
        Checkpoint::open(directory.path(), Uuid::from_u128(7), Uuid::nil()).expect("always opens");

    assert!(first.rebooted && !second.rebooted);
    assert_eq!((first.agent_id, first.records), (AGENT, batches.concat()));
}

#[test]
fn compacts_after_doubling() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut checkpoint, _) = open(directory.path());
    let mut appended = 0;
    while !checkpoint.wants_compaction() {
        checkpoint
            .append(&[record(2, &"x".repeat(1000))])
            .expect("room");
        appended += 1;
        assert!(appended < 1000, "never wanted");
    }
    let live = [record(1, "only this")];

    checkpoint.compact(&live).expect("room");

    assert!(!checkpoint.wants_compaction());
    checkpoint.append(&[record(1, "and this")]).expect("room");
    let (_, found) = open(directory.path());
    assert_eq!(
        found.records,
        [record(1, "only this"), record(1, "and this")]
    );
}

#[test]
fn epoch_rises_at_each_start() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let epochs = [(); 3].map(|()| open(directory.path()).1.topology_epoch);
    assert_eq!(epochs, [1, 2, 3]);

    let of_an_earlier_release = Header {
        counter: 90,
        agent_id: AGENT,
        boot_id: BOOT,
        epoch: 0,
    };
    write_next(directory.path(), &of_an_earlier_release, &[]).expect("room");
    fs::rename(directory.path().join(NEXT), directory.path().join(CURRENT)).expect("there");
    assert_eq!(open(directory.path()).1.topology_epoch, 2, "it said 1");
}

#[test]
fn recorded_epoch_is_never_reused() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let epoch_record = |epoch| {
        crate::checkpoint::records::to_entry(&crate::core::Record::Epoch(epoch)).to_record()
    };
    let (mut checkpoint, _) = open(directory.path());
    checkpoint.append(&[epoch_record(5)]).expect("room");
    drop(checkpoint);
    let (mut checkpoint, found) = open(directory.path());
    assert_eq!(found.topology_epoch, 6);
    checkpoint.append(&[epoch_record(9)]).expect("room");
    checkpoint.compact(&[]).expect("room");
    drop(checkpoint);
    assert_eq!(
        open(directory.path()).1.topology_epoch,
        10,
        "also after a compaction"
    );
}

#[test]
fn newer_format_is_refused() {
    let header = Header {
        counter: 1,
        agent_id: AGENT,
        boot_id: BOOT,
        epoch: 0,
    };
    let mut bytes = header.encode();
    bytes[8] = 2;
    let crc = crc32c::crc32c(&bytes[..64]);
    bytes[64..68].copy_from_slice(&crc.to_le_bytes());

    let error = Header::decode(&bytes).expect_err("a later format");

    assert!(
        error.contains("format 2") && error.contains("up to 1"),
        "{error}"
    );
}

#[test]
fn invalid_record_is_not_written() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (mut checkpoint, _) = open(directory.path());
    let size = checkpoint.size();

    checkpoint
        .append(&[record(0, "no kind")])
        .expect_err("kind 0");
    checkpoint
        .append(&[Record {
            kind: 1,
            payload: vec![0; (16 << 20) + 1],
        }])
        .expect_err("too large");

    assert_eq!(checkpoint.size(), size);
}

#[test]
fn known_and_unknown_entries_round_trip() {
    use mete_proto::internal::v1::CheckpointKill;

    let kill = Entry::Kill(CheckpointKill {
        grace_ms: 5,
        ..CheckpointKill::default()
    });
    assert_eq!(Entry::from_record(&kill.to_record()), kill);
    for unknown in [
        record(77, "from the future"),
        record(4, "\u{7f} not a message"),
    ] {
        let entry = Entry::from_record(&unknown);
        assert_eq!(entry, Entry::Unknown(unknown.clone()));
        assert_eq!(entry.to_record(), unknown);
    }
}

#[test]
fn first_format_still_loads() {
    let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/corpus/checkpoint-1");

    let directory = tempfile::tempdir().expect("a temporary directory");
    fs::copy(&corpus, directory.path().join(CURRENT)).expect("in the repository");

    let (_, found) = open(directory.path());

    assert_eq!(found.agent_id, AGENT);
    assert_eq!(found.damage, Vec::<String>::new());
    let kinds: Vec<u16> = found.records.iter().map(|record| record.kind).collect();
    assert_eq!(kinds, [1, 1, 2, 7, 4, 2]);
}

#[test]
fn full_disk_uses_preallocated_space() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = mete_test_support::SmallDisk::mount(directory.path(), 4 << 10) else {
        return;
    };
    let path = disk.path();
    let (mut checkpoint, _) = open(path);
    disk.take_all_but(0, "filler");
    let piece = record(2, &"y".repeat(10_000));

    let mut appended = 0;
    let error = loop {
        match checkpoint.append(std::slice::from_ref(&piece)) {
            Ok(()) => appended += 1,
            Err(error) => break error,
        }
        assert!(appended < 1000, "the disk was not full");
    };

    assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    assert!(
        appended >= 50,
        "half a chunk is allocated ahead, but only {appended} fitted"
    );
    // Compaction has its own preallocated space, and appends work again afterwards.
    checkpoint
        .compact(std::slice::from_ref(&piece))
        .expect("has space kept for it");
    checkpoint
        .append(std::slice::from_ref(&piece))
        .expect("room again");
    let (_, found) = open(path);
    assert_eq!(found.records.len(), 2);
}
