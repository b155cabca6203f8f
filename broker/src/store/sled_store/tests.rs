//! Tests the sled store on a real disk: the contract, rotation and the errors at startup.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use mete_test_support::SmallDisk;
use proptest::prelude::*;
use rand::SeedableRng as _;

use super::*;
use crate::guard::run_guarded;
use crate::store::EntryKind;
use crate::store::contract::{live, scenario};

const CLUSTER: ClusterId = *b"sled store tests";

fn settings(dir: &Path) -> Settings {
    Settings {
        cache_bytes: 16 << 20,
        journal_bytes: 32 << 10,
        rotate_above_bytes: 1 << 20,
        rotate_above_live_factor: 2,
        reserve_bytes: 1 << 16,
        ..Settings::new(&dir.join("store"))
    }
}

/// Opens or bootstraps the store. A child that another test has forked holds this process's locks
/// until it calls exec, so this retries.
fn open(dir: &Path) -> Result<SledStore, OpenError> {
    let end = Instant::now() + Duration::from_secs(10);
    loop {
        match open_once(dir) {
            Err(OpenError::Locked { .. }) if Instant::now() < end => std::thread::yield_now(),
            opened => return opened,
        }
    }
}

fn open_once(dir: &Path) -> Result<SledStore, OpenError> {
    let settings = settings(dir);
    if SledStore::exists(&settings.dir)? {
        SledStore::open(settings)
    } else {
        SledStore::bootstrap(settings, CLUSTER, 1)
    }
}

fn entries(indexes: std::ops::RangeInclusive<u64>, size: usize) -> Vec<Entry> {
    let kind = EntryKind::Command;
    let data = |index: u64| {
        index
            .to_le_bytes()
            .iter()
            .copied()
            .cycle()
            .take(size)
            .collect()
    };
    indexes
        .map(|index| Entry {
            index,
            term: 1,
            kind,
            data: data(index),
        })
        .collect()
}

const HARD: HardState = HardState {
    term: 1,
    vote: 1,
    commit: 0,
};

/// A store with 60 appends of varied sizes, closed gracefully.
fn filled(dir: &Path) -> Vec<Entry> {
    let mut store = open(dir).expect("an empty directory");
    let mut all = Vec::new();
    let mut next = 1;
    for turn in 0..60_u64 {
        let batch = entries(
            next..=next + turn % 7,
            50 + usize::try_from(turn).expect("small") * 20,
        );
        store.append(&batch, &HARD).expect("room");
        next += batch.len() as u64;
        all.extend(batch);
    }
    store.close().expect("room");
    all
}

/// The generation that CURRENT names.
fn live_generation(dir: &Path) -> PathBuf {
    let store = dir.join("store");
    let current = fs::read_to_string(store.join("CURRENT")).expect("a whole store");
    store.join(current.trim_end())
}

fn error_message(opened: Result<SledStore, OpenError>) -> String {
    opened.map_or_else(|error| error.to_string(), |_| "it opened".to_owned())
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, ..ProptestConfig::default() })]

    #[test]
    fn satisfies_store_contract(actions in scenario()) {
        let dir = tempfile::tempdir().expect("a temporary directory");
        live(&actions, || open(dir.path()));
    }
}

#[test]
fn rotation_shrinks_file_and_keeps_content() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut store = open(dir.path()).expect("an empty directory");
    let mut last = 0;
    let mut largest = 0;
    while store.generation() < 3 {
        assert!(
            last < 60_000,
            "the file has {} bytes and never rotates",
            store.file_bytes()
        );
        store
            .append(&entries(last + 1..=last + 100, 300), &HARD)
            .expect("room");
        last += 100;
        largest = largest.max(store.file_bytes());
        if last % 1_000 == 0 {
            let at = Applied {
                index: last - 50,
                term: 1,
                membership: Vec::new(),
            };
            let writer = store.snapshot_writer(&at, Origin::Made).expect("room");
            let manifest = writer.finish(0).expect("room");
            store.publish_snapshot(&manifest).expect("room");
            store.trim(last - 49).expect("room");
            assert!(store.compact(false).expect("room").is_none());
        }
    }
    assert!(
        store.file_bytes() < largest,
        "{} of {largest}",
        store.file_bytes()
    );
    let (incarnation, store_id) = (store.identity().incarnation, store.identity().store_id);
    assert_ne!(store_id, 0);
    drop(store);

    let mut store = open(dir.path()).expect("it opens");
    let loaded = store.take_loaded().expect("new");
    assert_eq!(loaded.entries.last().map(|entry| entry.index), Some(last));
    let expected = entries(last - 49..=last, 300);
    let found: Vec<_> = loaded
        .entries
        .into_iter()
        .filter(|e| e.index > last - 50)
        .collect();
    assert_eq!(found, expected);
    assert_eq!(loaded.identity.incarnation, incarnation + 1);
    assert_eq!(
        loaded.identity.store_id, store_id,
        "also in another generation"
    );
    let other = tempfile::tempdir().expect("a temporary directory");
    let other = open(other.path()).expect("an empty directory");
    assert_ne!(other.identity().store_id, store_id, "another store");
    let generations = fs::read_dir(dir.path().join("store"))
        .expect("it is there")
        .filter(|entry| {
            let name = entry.as_ref().expect("it is there").file_name();
            name.to_string_lossy().starts_with("gen-")
        });
    assert_eq!(generations.count(), 1);
}

#[test]
fn second_open_reports_lock() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let _first = open(dir.path()).expect("an empty directory");

    assert!(error_message(open_once(dir.path())).contains("another master holds it"));
}

#[test]
fn missing_and_foreign_directories_are_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let missing = error_message(SledStore::open(settings(dir.path())));
    assert!(missing.contains("there is none"), "{missing}");
    assert!(!dir.path().join("store").exists());

    fs::create_dir(dir.path().join("store")).expect("room");
    fs::write(dir.path().join("store/thesis.tex"), "precious").expect("room");
    let foreign = error_message(open(dir.path()));
    assert!(
        foreign.contains("not a mete store") && foreign.contains("thesis.tex"),
        "{foreign}"
    );
    let left: Vec<_> = fs::read_dir(dir.path().join("store"))
        .expect("it is there")
        .collect();
    assert_eq!(left.len(), 1);

    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let on_a_file = SledStore::open(Settings::new(file.path()));
    assert!(error_message(on_a_file).contains("not a mete store"));
}

#[test]
fn bootstrap_reports_existing_store() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(open(dir.path()).expect("an empty directory"));

    let text = error_message(SledStore::bootstrap(settings(dir.path()), [1; 16], 9));

    assert!(
        text.contains("a store of cluster 736c6564") && text.contains("node 1"),
        "{text}"
    );
}

#[test]
fn missing_or_invalid_current_is_refused() {
    for wrong in [None, Some("gen-000044\n"), Some("generation one"), Some("")] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        filled(dir.path());
        let generation = live_generation(dir.path());
        let current = dir.path().join("store/CURRENT");
        match wrong {
            Some(text) => fs::write(&current, text).expect("room"),
            None => fs::remove_file(&current).expect("it was there"),
        }

        assert!(
            error_message(open(dir.path())).contains("damaged"),
            "{wrong:?}"
        );
        assert!(generation.is_dir());
    }
}

#[test]
fn lost_flush_mark_needs_operator() {
    for lost in [None, Some([].as_slice()), Some(&[0; 524])] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let expected = filled(dir.path());
        let note = dir.path().join("store/FLUSHED");
        match lost {
            Some(bytes) => fs::write(&note, bytes).expect("room"),
            None => fs::remove_file(&note).expect("it was there"),
        }
        let before = copy_of(dir.path());
        let text = error_message(open(dir.path()));
        let last = format!("up to index {}", expected.len());
        assert!(text.contains("FLUSHED") && text.contains(&last), "{text}");
        assert!(
            copy_of(dir.path()) == before,
            "a refused start changes nothing"
        );

        let accept = text.rsplit_once("echo '").expect("the way out").1;
        let (word, _) = accept.split_once('\'').expect("a word");
        fs::write(&note, format!("{word}\n")).expect("room");
        let mut store = open(dir.path()).expect("accepted");
        assert_eq!(store.take_loaded().expect("new").entries, expected);
        drop(store);
        open(dir.path()).expect("the note is whole again");
    }
}

#[test]
fn initial_flush_mark_is_valid() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(open(dir.path()).expect("an empty directory"));
    let mut store = open(dir.path()).expect("nothing was flushed, and that is known");
    assert!(store.take_loaded().expect("new").entries.is_empty());
}

#[test]
fn sled_error_is_only_a_detail() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    filled(dir.path());
    let log = live_generation(dir.path()).join("db");
    let mut bytes = fs::read(&log).expect("it is there");
    let used = bytes.iter().rposition(|byte| *byte != 0).expect("used");
    for byte in bytes.iter_mut().take(used / 2 + 600).skip(used / 2) {
        *byte ^= 0x5a;
    }
    fs::write(&log, bytes).expect("room");
    let error = open(dir.path()).expect_err("damage in the middle");
    let text = error.to_string();
    assert!(text.contains("it is damaged: "), "{text}");
    let leaked = ["Corruption", "DiskPtr", "panic", "index 0", "backtrace"];
    assert!(!leaked.iter().any(|word| text.contains(word)), "{text}");

    // And one that sled itself finds.
    fs::write(live_generation(dir.path()).join("conf"), "no configuration").expect("room");
    let error = open(dir.path()).expect_err("damage");
    let text = error.to_string();
    assert!(text.contains("the last intact index is unknown"), "{text}");
    assert!(!leaked.iter().any(|word| text.contains(word)), "{text}");
    let below = std::error::Error::source(&error).map(ToString::to_string);
    let below = below.expect("the detail is kept");
    assert!(below.starts_with("sled reported: "), "{below}");
}

#[test]
fn disk_usage_excludes_reserve() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    filled(dir.path());
    let store = open(dir.path()).expect("a whole store");
    let before = store.disk_bytes();
    let log = fs::metadata(live_generation(dir.path()).join("db")).expect("it is there");
    assert!(log.len() > 0 && before > 0);
    let snapshot = dir.path().join("store/snap-x");
    fs::write(&snapshot, vec![7_u8; 1 << 20]).expect("room");
    assert!(
        store.disk_bytes() >= before + (1 << 20),
        "a snapshot counts"
    );
    fs::write(dir.path().join("store/RESERVE"), vec![7_u8; 4 << 20]).expect("room");
    assert!(
        store.disk_bytes() < before + (4 << 20),
        "the reserve does not"
    );
}

#[test]
fn side_files_are_refused() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    filled(dir.path());
    // One far above anything real, so that sled's own cleaning does not take it for its own.
    let blob = live_generation(dir.path()).join("blobs/1");
    fs::write(blob, "never synced").expect("room");

    assert!(error_message(open(dir.path())).contains("side files"));
}

#[test]
fn missing_or_changed_snapshot_is_refused() {
    for is_deleted in [true, false] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut store = open(dir.path()).expect("an empty directory");
        store.append(&entries(1..=5, 10), &HARD).expect("room");
        let at = Applied {
            index: 5,
            term: 1,
            membership: Vec::new(),
        };
        let manifest = store
            .snapshot_writer(&at, Origin::Made)
            .expect("room")
            .finish(0)
            .expect("room");
        store.publish_snapshot(&manifest).expect("room");
        drop(store);
        let path = dir.path().join("store").join(&manifest.file);
        if is_deleted {
            fs::remove_file(&path).expect("it was there");
        } else {
            let mut bytes = fs::read(&path).expect("it is there");
            bytes[30] ^= 1;
            fs::write(&path, bytes).expect("room");
        }

        let text = error_message(open(dir.path()));
        assert!(
            text.contains("damaged") && text.contains(&manifest.file),
            "{text}"
        );
    }
}

#[test]
fn full_disk_reports_needed_bytes() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let greedy = Settings {
        reserve_bytes: u64::MAX / 4,
        ..settings(dir.path())
    };

    let text = error_message(SledStore::bootstrap(greedy, CLUSTER, 1));

    assert!(text.contains("are needed to start and compact"), "{text}");
}

#[test]
fn reserve_is_allocated_and_sets_threshold() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let store = open(dir.path()).expect("an empty directory");
    assert!(!store.space_low());
    let reserve = dir.path().join("store/RESERVE");
    assert_eq!(
        fs::metadata(reserve).map(|file| file.len()).ok(),
        Some(1 << 16)
    );

    assert!(Reserve::new(dir.path(), u64::MAX).space_low());
}

#[test]
fn released_reserve_is_recreated() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(dir.path(), 4 << 10) else {
        return;
    };
    let reserve = || Reserve::new(dir.path(), 1 << 20);
    let exists = || dir.path().join("RESERVE").exists();
    let mut first = reserve();
    first.settle(dir.path()).expect("there is plenty");
    assert!(exists());
    disk.take_all_but(100 << 10, "filler");
    assert!(first.has_space_for(0) && !exists());

    let mut second = reserve();
    second
        .settle(dir.path())
        .expect("what it gave up is enough");
    assert!(second.has_space_for(0) && !exists());
    disk.give_back("filler");

    assert!(second.has_space_for(0) && exists());
}

#[test]
fn unfinished_sled_snapshot_is_harmless() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let expected = filled(dir.path());
    let left = live_generation(dir.path()).join("snap.FFFFFFFFFFFFFFFF.generating");
    fs::write(&left, "torn").expect("room");

    let mut store = open(dir.path()).expect("nothing depends on it");

    assert_eq!(store.take_loaded().expect("new").entries, expected);
    assert!(!left.exists());
    drop(store);
    // Without space for a copy, the generation itself is opened.
    let live_dir = live_generation(dir.path());
    fs::write(live_dir.join("snap.FFFFFFFFFFFFFFFF.generating"), "torn").expect("room");
    let (generation, records) =
        Generation::open(&live_dir, &live_dir, 16 << 20).expect("it opens in place");
    assert!(records.len() >= 60 && generation.file_bytes() > 0);
}

#[test]
fn refused_store_is_unchanged() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    filled(dir.path());
    let db = live_generation(dir.path()).join("db");
    let mut bytes = fs::read(&db).expect("it is there");
    bytes[3_000..9_000].fill(0xa5);
    fs::write(&db, bytes).expect("room");
    let before = copy_of(dir.path());

    let text = error_message(open(dir.path()));

    assert!(text.contains("it is damaged"), "{text}");
    assert_eq!(copy_of(dir.path()), before);
}

/// Whether sled panics, rather than fails, when it opens this generation.
fn engine_panics(generation: &Path) -> bool {
    let path = generation.to_owned();
    let opened = run_guarded("mete-store-test", move || {
        Generation::open_unguarded(&path, 16 << 20).map(drop)
    });
    opened.is_err()
}

#[test]
fn sled_panic_becomes_error() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    // Several of sled's segments: damage in the last one passes for an unfinished write.
    let mut store = open(dir.path()).expect("an empty directory");
    for turn in 0..60 {
        store
            .append(&entries(turn * 100 + 1..=turn * 100 + 100, 400), &HARD)
            .expect("room");
    }
    store.close().expect("room");
    drop(store);
    let live = live_generation(dir.path());
    // Without its recovery snapshot sled reads all of its log when it opens.
    for entry in fs::read_dir(&live).expect("it is there") {
        let path = entry.expect("it is there").path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        if name.starts_with("snap.") {
            fs::remove_file(&path).expect("it is there");
        }
    }
    let intact = fs::read(live.join("db")).expect("it is there");
    let trial = dir.path().join("trial");
    let damaged = (0..intact.len()).step_by(9_973).find_map(|at| {
        let mut bytes = intact.clone();
        *bytes.get_mut(at)? ^= 0x55;
        drop(fs::remove_dir_all(&trial));
        fs::create_dir_all(trial.join("blobs")).expect("room");
        fs::copy(live.join("conf"), trial.join("conf")).expect("room");
        fs::write(trial.join("db"), &bytes).expect("room");
        engine_panics(&trial).then_some(bytes)
    });
    fs::write(live.join("db"), damaged.expect("a place where it panics")).expect("room");
    let before = copy_of(&dir.path().join("store"));

    let error = open(dir.path()).expect_err("it is damaged");

    let text = error.to_string();
    assert!(text.contains("it is damaged"), "{text}");
    let name = live.file_name().expect("a name").to_string_lossy();
    assert!(text.contains(&*name), "{name} is not in: {text}");
    let OpenError::Damaged { detail, .. } = error else {
        panic!("{error:?}");
    };
    assert!(detail.is_some(), "the engine's own words are kept");
    assert_eq!(copy_of(&dir.path().join("store")), before);
}

#[test]
fn unfinished_bootstrap_restarts() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(open(dir.path()).expect("an empty directory"));
    let store = dir.path().join("store");
    fs::remove_file(store.join("CURRENT")).expect("it was there");
    fs::write(store.join("FOUNDING"), "").expect("room");

    let mut store = open(dir.path()).expect("it founds again");

    assert_eq!(store.take_loaded().expect("new").identity.incarnation, 1);
}

/// Copies a running store's directory, as a kill would leave it.
fn killed(from: &Path, change: impl FnOnce(&Path)) -> tempfile::TempDir {
    let killed = tempfile::tempdir().expect("a temporary directory");
    for (path, bytes) in copy_of(from) {
        let to = path.strip_prefix(from).expect("inside");
        let to = killed.path().join(to);
        fs::create_dir_all(to.parent().expect("inside")).expect("room");
        fs::write(to, bytes).expect("room");
    }
    let blobs = live_generation(killed.path()).join("blobs");
    fs::create_dir_all(blobs).expect("room");
    change(&live_generation(killed.path()).join("journal"));
    killed
}

#[test]
fn wal_is_replayed_and_verified() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut store = open(dir.path()).expect("an empty directory");
    // Ends in a round of the WAL that has just begun, and after one turn too large for any.
    let mut all = Vec::new();
    for (turn, size) in [900; 40].into_iter().chain([6_000, 20, 20, 20]).enumerate() {
        let next = all.len() as u64 + 1;
        let count = if size == 6_000 {
            9
        } else {
            1 + turn as u64 % 3
        };
        let batch = entries(next..=next + count, size);
        store.append(&batch, &HARD).expect("room");
        if turn % 2 == 0 {
            store.settle().expect("room");
        }
        all.extend(batch);

        let killed = killed(dir.path(), |_| {});
        let mut reopened = open(killed.path()).expect("nothing is lost");
        assert_eq!(reopened.take_loaded().expect("new").entries, all, "{turn}");
    }

    let damage = |at: usize| {
        killed(dir.path(), |journal| {
            let mut bytes = fs::read(journal).expect("it is there");
            bytes[at] ^= 0x10;
            fs::write(journal, bytes).expect("room");
        })
    };
    for at in [5, 200, 400] {
        let text = error_message(open(damage(at).path()));
        assert!(text.contains("it is damaged"), "{at}: {text}");
    }
    let past_last_frame = damage((32 << 10) - 1);
    let mut reopened = open(past_last_frame.path()).expect("nothing is there");
    assert_eq!(reopened.take_loaded().expect("new").entries, all);
}

/// Every file's bytes, by path.
fn copy_of(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(&next).expect("it is there") {
            let path = entry.expect("it is there").path();
            if path.is_dir() {
                dirs.push(path);
            } else if path
                .file_name()
                .is_some_and(|name| name != "RESERVE" && name != "LOCK")
            {
                files.insert(path.clone(), fs::read(&path).expect("it is there"));
            }
        }
    }
    files
}

/// Flips one bit per run in every kind of file. The store must open with its whole content or fail.
#[test]
fn bit_flip_is_harmless_or_detected() {
    let original = tempfile::tempdir().expect("a temporary directory");
    let expected = filled(original.path());
    let files = copy_of(original.path());
    let (mut harmless, mut refused) = (0, 0);
    let mut rng = rand_pcg::Pcg32::seed_from_u64(1);
    let mut random = move |below: usize| rand::RngExt::random_range(&mut rng, 0..below);
    let paths: Vec<&PathBuf> = files
        .keys()
        .filter(|path| !files[*path].is_empty())
        .collect();
    for run in 0..60 {
        let dir = tempfile::tempdir().expect("a temporary directory");
        for (path, bytes) in &files {
            let to = dir
                .path()
                .join(path.strip_prefix(original.path()).expect("inside"));
            fs::create_dir_all(to.parent().expect("inside")).expect("room");
            fs::write(to, bytes).expect("room");
        }
        // Most flips go to the data, some to the small files.
        let path = if run % 4 == 0 {
            paths[random(paths.len())]
        } else {
            paths
                .iter()
                .max_by_key(|path| files[**path].len())
                .expect("there are files")
        };
        let mut bytes = files[path].clone();
        let written = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0) + 1;
        bytes[random(written)] ^= 1 << random(8);
        fs::write(
            dir.path()
                .join(path.strip_prefix(original.path()).expect("inside")),
            bytes,
        )
        .expect("room");

        match open(dir.path()) {
            Ok(mut store) => {
                let loaded = store.take_loaded().expect("new");
                assert_eq!(
                    loaded.entries,
                    expected,
                    "silent damage by {}",
                    path.display()
                );
                assert_eq!(loaded.hard, HARD);
                harmless += 1;
            }
            Err(_) => refused += 1,
        }
    }
    assert!(
        refused > 0 && harmless + refused == 60,
        "{refused} refused, {harmless} harmless"
    );
}
