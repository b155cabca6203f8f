//! Crash-consistency test of the real store: replays recorded I/O with simulated power cuts.
//!
//! A workload runs once on sled and real snapshot files while every write, sync and rename is
//! recorded, with a mark after each operation that returned. For each cut, the test builds a
//! possible disk image, opens it, and checks it against what was acknowledged at the last mark.
//! `METE_LONG=1` cuts 1 000 times instead of 200, over more recordings; `METE_SEED=n` repeats a
//! run.

mod image;
mod recorder;
mod workload;

use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;

use image::Durable;
use mete_broker::store::{Entry, EntryKind, HardState, LogStore as _, Settings, SledStore};
use mete_test_support::Rng;
use parking_lot::Mutex;
use recorder::Event;
use rustix::process::{Resource, Rlimit, setrlimit};
use workload::{Profile, Promised, check_image, settings};

/// One recording at a time: the recorder sees the whole process.
static RECORDER_LOCK: Mutex<()> = Mutex::new(());

struct Recording {
    events: Vec<Event>,
    /// What was promised at each mark.
    promised: Vec<Promised>,
    root: tempfile::TempDir,
}

fn record(seed: u64, profile: Profile) -> Recording {
    let root = tempfile::tempdir().expect("a temporary directory");
    recorder::start(root.path());
    let promised = workload::run(root.path(), seed, profile);
    let events = recorder::stop();
    Recording {
        events,
        promised,
        root,
    }
}

impl Recording {
    /// Cuts the power at a point chosen by `seed`, and checks the resulting image.
    fn cut(&self, seed: u64, durable: Durable) -> Result<(), String> {
        let mut rng = Rng::new(seed);
        let cut = rng.index(self.events.len()) + 1;
        let mut marks = self.events[..cut].iter().rev();
        let last = marks.find_map(|event| {
            let Event::Mark(number) = event else {
                return None;
            };
            Some(*number)
        });
        let target = tempfile::tempdir().map_err(|error| error.to_string())?;
        image::build(
            &self.events,
            cut,
            durable,
            &mut rng,
            self.root.path(),
            target.path(),
        );
        let before = last.map(|number| self.promised[number].clone());
        let after = self
            .promised
            .get(last.map_or(0, |number| number + 1))
            .cloned();
        let path = target.path().to_owned();
        let checked = with_deadline(move || check_image(&path, before.as_ref(), after.as_ref()));
        checked.map_err(|problem| format!("image {seed}, cut at event {cut}: {problem}"))
    }
}

const HANGS: &str = "the store hangs while opening";

/// sled may deadlock on a corrupt image.
fn with_deadline(work: impl FnOnce() -> Result<(), String> + Send + 'static) -> Result<(), String> {
    let (done, result) = mpsc::sync_channel(1);
    let thread = std::thread::Builder::new().name("image".to_owned());
    thread
        .spawn(move || drop(done.send(work())))
        .map_err(|error| error.to_string())?;
    match result.recv_timeout(Duration::from_secs(60)) {
        Ok(answer) => answer,
        Err(mpsc::RecvTimeoutError::Timeout) => Err(HANGS.to_owned()),
        Err(mpsc::RecvTimeoutError::Disconnected) => Err("the check panicked".to_owned()),
    }
}

#[test]
fn acknowledged_writes_survive_power_cut() {
    let _guard = RECORDER_LOCK.lock();
    let long = std::env::var("METE_LONG").is_ok_and(|value| value != "0");
    let (recordings, images) = if long { (10, 100) } else { (2, 100) };
    let mut wrong = Vec::new();
    for recording in 0..recordings {
        let seed = mete_test_support::seed() * 1_000 + recording;
        let recorded = record(seed, Profile::Restarting);
        assert!(
            recorded.promised.len() > 150,
            "the workload is too small to mean anything"
        );
        for number in 0..images {
            let cut = recorded.cut(seed * 10_000 + number, Durable::AsIs);
            wrong.extend(
                cut.err()
                    .map(|problem| format!("recording {seed}, {problem}")),
            );
        }
    }
    let first: Vec<&String> = wrong.iter().take(5).collect();
    assert!(
        wrong.is_empty(),
        "{} of {} images are wrong: {first:#?}",
        wrong.len(),
        recordings * images
    );
}

/// Images of the negative control.
const UNSYNCED: u64 = 30;

/// Processes that open them, each from where the last one died.
const MAX_CHILDREN: u32 = 4;

/// Marks the child process of the negative control, and holds the number of its first image.
const FIRST_IMAGE: &str = "METE_FIRST_IMAGE";

/// The negative control. Without the interposed `sync_file_range` a flush syncs nothing, and the
/// same check on the same images must detect that, or the test above would prove nothing.
///
/// On such an image sled may loop forever, allocating memory and holding a process-wide lock. A
/// thread cannot be stopped, so a child process opens the images. An image that kills the child has
/// no verdict.
#[test]
fn check_fails_without_interposed_sync() {
    if let Ok(first) = std::env::var(FIRST_IMAGE) {
        return check_unsynced(first.parse().expect("a number"));
    }
    let _guard = RECORDER_LOCK.lock();
    let (mut next, mut wrong, mut output) = (0, 0, String::new());
    for _ in 0..MAX_CHILDREN {
        let leftovers = tempfile::tempdir().expect("a temporary directory");
        let child = Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", "check_fails_without_interposed_sync"])
            .arg("--nocapture")
            .env(FIRST_IMAGE, next.to_string())
            .env("TMPDIR", leftovers.path())
            .output()
            .expect("this program starts");
        let stderr = String::from_utf8_lossy(&child.stderr);
        let count = |verdict| stderr.lines().filter(|it| it.starts_with(verdict)).count() as u64;
        wrong += count("verdict: Err");
        next += count("verdict: ") + 1;
        output.push_str(&stderr);
        if child.status.success() {
            break;
        }
    }

    assert!(
        wrong >= UNSYNCED / 2,
        "only {wrong} of {UNSYNCED} fail: {output}"
    );
}

/// Prints a verdict for each image from `first` on, with bounded memory.
fn check_unsynced(first: u64) {
    for (resource, max) in [(Resource::Data, 1 << 30), (Resource::Core, 0)] {
        let limit = Rlimit {
            current: Some(max),
            maximum: Some(max),
        };
        setrlimit(resource, limit).expect("a limit can be lowered");
    }
    std::panic::set_hook(Box::new(|info| {
        // sled is expected to panic on most of these images.
        let thread = std::thread::current();
        if !matches!(thread.name(), Some("image" | "mete-store-open") | None) {
            eprintln!("{info}");
        }
    }));
    let seed = mete_test_support::seed() * 1_000 + 77;
    let recorded = record(seed, Profile::Steady);
    let control = recorded.cut(seed * 10_000 + first, Durable::AsIs);
    assert_eq!(control, Ok(()), "the limits alone make an image wrong");
    for number in first..UNSYNCED {
        let verdict = recorded.cut(seed * 10_000 + number, Durable::OnlyFsync);
        // Later images would block on it.
        assert!(
            !verdict
                .as_ref()
                .is_err_and(|resource| resource.ends_with(HANGS))
        );
        eprintln!("verdict: {verdict:?}");
    }
}

/// Counts what reaches the disk, per kind of turn.
#[test]
fn append_costs_one_sync() {
    let _guard = RECORDER_LOCK.lock();
    let root = tempfile::tempdir().expect("a temporary directory");
    recorder::start(root.path());
    // As shipped: the end of a round costs syncs of its own.
    let settings = Settings {
        journal_bytes: Settings::new(root.path()).journal_bytes,
        ..settings(root.path())
    };
    let found = SledStore::bootstrap(settings, workload::CLUSTER, 1);
    let mut store = found.expect("an empty directory");
    let hard = HardState {
        term: 1,
        vote: 1,
        commit: 0,
    };
    let mut next = 1;
    let mut append = |store: &mut SledStore, count: u64, size: usize| {
        let kind = EntryKind::Command;
        let entry = |index| Entry {
            index,
            term: 1,
            kind,
            data: vec![9; size],
        };
        let entries: Vec<Entry> = (next..next + count).map(entry).collect();
        next += count;
        store.append(&entries, &hard).expect("room on the disk");
    };

    for number in 0..100 {
        append(&mut store, 24, 250);
        recorder::mark(number);
    }
    for number in 100..120 {
        append(&mut store, 100, 300);
        recorder::mark(number);
    }
    store.append(&[], &hard).expect("room on the disk");
    recorder::mark(120);
    drop(store);

    let events = recorder::stop();
    let turns: Vec<&[Event]> = events
        .split(|event| matches!(event, Event::Mark(_)))
        .collect();
    let syncs = |turn: &[Event]| {
        turn.iter()
            .filter(|event| matches!(event, Event::Sync { .. }))
            .count()
    };
    let sum = |turns: &[&[Event]]| -> usize { turns.iter().map(|turn| syncs(turn)).sum() };
    let (one_value, five_values) = (sum(&turns[1..100]), sum(&turns[100..120]));
    // Now and then the engine changes its segment and syncs twice.
    assert!(
        (99..=106).contains(&one_value),
        "{one_value} syncs in 99 turns of one value"
    );
    assert!(
        (20..=24).contains(&five_values),
        "{five_values} syncs in 20 turns of five values"
    );
    assert_eq!(syncs(turns[120]), 1, "for a hard state alone");
    let is_interposed =
        |event: &Event| matches!(event, Event::Sync { data_only, .. } if *data_only);
    let data_only = events.iter().any(is_interposed);
    assert!(
        data_only,
        "no fdatasync at all: the own symbol is not in this program"
    );
}

/// The check itself: it must refuse an image from which one promised file is gone.
#[test]
fn check_detects_missing_log() {
    let _guard = RECORDER_LOCK.lock();
    let recorded = record(5, Profile::Restarting);
    let target = tempfile::tempdir().expect("a temporary directory");
    let mut rng = Rng::new(5);
    let root = recorded.root.path();
    let event_count = recorded.events.len();
    image::build(
        &recorded.events,
        event_count,
        Durable::AsIs,
        &mut rng,
        root,
        target.path(),
    );
    let promised = recorded.promised.last().expect("a long workload");
    assert_eq!(check_image(target.path(), Some(promised), None), Ok(()));

    let store = target.path().join("store");
    for entry in std::fs::read_dir(&store).expect("it is there") {
        let path = entry.expect("it is there").path();
        if path
            .file_name()
            .is_some_and(|name| name.to_string_lossy().starts_with("gen-"))
        {
            zero_the_end(&path.join("db"));
            std::fs::remove_file(path.join("journal")).expect("it is there");
        }
    }
    assert!(check_image(target.path(), Some(promised), None).is_err());
}

fn zero_the_end(path: &Path) {
    let mut bytes = std::fs::read(path).expect("the engine's file");
    let written = bytes.iter().rposition(|byte| *byte != 0).unwrap_or(0);
    let from = written.saturating_sub(20_000);
    bytes[from..].fill(0);
    std::fs::write(path, bytes).expect("room on the disk");
}
