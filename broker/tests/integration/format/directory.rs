//! Tests that a state directory written by an earlier release still opens.

use std::path::{Path, PathBuf};

use super::{corpus, parts, written};
use crate::generator::Generator;
use mete_broker::format::{digest, verifies};
use mete_broker::store::{
    Applied, Entry, EntryKind, HardState, LogStore, Origin, Settings, SledStore,
};

/// As many commands as the corpus had when the directory was written.
const COMMANDS: u64 = 27;

/// A log of old commands, one of them too large for one record of the store.
fn old_log() -> Vec<Entry> {
    let command = |number: u64| Entry {
        index: 102 + number,
        term: 7 + number / 20,
        kind: EntryKind::Command,
        data: std::fs::read(corpus("log").join(format!("first-{number:02}.bin"))).unwrap(),
    };
    let mut entries: Vec<Entry> = (0..COMMANDS).map(command).collect();
    let kinds = [
        (EntryKind::Change, vec![1, 2, 3]),
        (EntryKind::ChangeV2, vec![4]),
        (
            EntryKind::Command,
            (0..40_000_u32).map(|at| at.to_le_bytes()[0]).collect(),
        ),
    ];
    for (kind, data) in kinds {
        let (index, term) = (102 + entries.len() as u64, 9);
        entries.push(Entry {
            index,
            term,
            kind,
            data,
        });
    }
    entries
}

fn old_hard_state() -> HardState {
    HardState {
        term: 9,
        vote: 3,
        commit: 120,
    }
}

fn old_position() -> Applied {
    Applied {
        index: 101,
        term: 6,
        membership: b"one, two, three".to_vec(),
    }
}

const CLUSTER: [u8; 16] = *b"an old directory";

fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(files_below(&path));
        } else {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// sled's file ends in megabytes of zeros, so the corpus stores only their count.
fn without_zeros(bytes: &[u8]) -> Vec<u8> {
    let end = bytes
        .iter()
        .rposition(|byte| *byte != 0)
        .map_or(0, |at| at + 1);
    let mut out = (bytes.len() as u64).to_le_bytes().to_vec();
    out.extend_from_slice(&bytes[..end]);
    out
}

fn with_zeros(bytes: &[u8]) -> Vec<u8> {
    let (length, bytes) = bytes.split_first_chunk::<8>().unwrap();
    let mut out = bytes.to_vec();
    out.resize(usize::try_from(u64::from_le_bytes(*length)).unwrap(), 0);
    out
}

fn write_old_directory(corpus: &Path) {
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings {
        reserve_bytes: 0,
        ..Settings::new(&dir.path().join("store"))
    };
    let mut store = SledStore::bootstrap(settings.clone(), CLUSTER, 3).unwrap();
    let mut writer = store
        .snapshot_writer(&old_position(), Origin::Received)
        .unwrap();
    let parts = parts(&mut Generator::new(2));
    std::io::Write::write_all(&mut writer, &written(&parts)).unwrap();
    let manifest = writer.finish(digest(parts.into_iter())).unwrap();
    store
        .install_snapshot(&manifest, &old_hard_state())
        .unwrap();
    let entries = old_log();
    for turn in entries.chunks(10) {
        store.append(turn, &old_hard_state()).unwrap();
    }
    store
        .save_applied(
            &old_hard_state(),
            &Applied {
                index: 105,
                ..old_position()
            },
        )
        .unwrap();
    store.close().unwrap();
    drop(store);
    for file in files_below(&settings.dir) {
        let name = file.strip_prefix(&settings.dir).unwrap();
        let target = corpus.join(name);
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        if file.file_name().is_some_and(|name| name != "LOCK") {
            std::fs::write(target, without_zeros(&std::fs::read(file).unwrap())).unwrap();
        }
    }
}

#[test]
fn old_directory_opens_intact() {
    let corpus = corpus("directory").join("first");
    if std::env::var_os("METE_WRITE_CORPUS").is_some() && !corpus.exists() {
        write_old_directory(&corpus);
    }
    let dir = tempfile::tempdir().unwrap();
    let settings = Settings {
        reserve_bytes: 0,
        ..Settings::new(&dir.path().join("store"))
    };
    for file in files_below(&corpus) {
        let target = settings.dir.join(file.strip_prefix(&corpus).unwrap());
        std::fs::create_dir_all(target.parent().unwrap()).unwrap();
        std::fs::write(target, with_zeros(&std::fs::read(file).unwrap())).unwrap();
    }

    let mut store = SledStore::open(settings).unwrap();

    let loaded = store.take_loaded().unwrap();
    assert_eq!(
        (loaded.identity.cluster, loaded.identity.node),
        (CLUSTER, 3)
    );
    assert_eq!(loaded.hard, old_hard_state());
    assert_eq!(
        loaded.applied,
        Some(Applied {
            index: 105,
            ..old_position()
        })
    );
    assert_eq!(loaded.cut_from, None);
    assert_eq!(loaded.entries, old_log());
    let manifest = loaded.manifest.unwrap();
    assert_eq!(manifest.at, old_position());
    let mut content = Vec::new();
    let mut source = store.open_snapshot(&manifest).unwrap();
    std::io::Read::read_to_end(&mut source, &mut content).unwrap();
    assert_eq!(content.len() as u64, manifest.bytes);
    assert!(verifies(manifest.digest, super::digest_as_read(&content)));
}
