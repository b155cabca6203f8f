//! The store workload that is recorded, and the state that it has promised at each mark.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::path::Path;

use mete_broker::store::{
    Applied, ClusterId, Entry, EntryKind, HardState, Loaded, LogStore as _, Manifest, Origin,
    Settings, SledStore,
};

use crate::recorder;
use mete_test_support::Rng;

pub(crate) const CLUSTER: ClusterId = *b"a power cut test";

/// Small enough that a short workload sees several generations.
pub(crate) fn settings(root: &Path) -> Settings {
    Settings {
        cache_bytes: 16 << 20,
        // Wrap the WAL many times.
        journal_bytes: 64 << 10,
        rotate_above_bytes: 1 << 20,
        rotate_above_live_factor: 2,
        // The reserve is made by a system call that no recorder sees; its absence is always legal.
        reserve_bytes: 0,
        ..Settings::new(&root.join("store"))
    }
}

/// What was promised when an operation returned.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Promised {
    hard: HardState,
    entries: BTreeMap<u64, (u64, u64)>,
    first_retained: u64,
    manifest: Option<Manifest>,
    /// The applied index that is certainly on disk, and the newest written.
    applied: (u64, u64),
}

fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

struct Workload {
    store: SledStore,
    promised: Promised,
    history: Vec<Promised>,
    rng: Rng,
}

/// The kind of workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Profile {
    /// With restarts and new generations, as over months.
    Restarting,
    /// One start and one generation, so that hardly anything but the log's own flush syncs.
    Steady,
}

/// Runs about 220 operations below `root`, and returns the promised state after each.
pub(crate) fn run(root: &Path, seed: u64, profile: Profile) -> Vec<Promised> {
    let found = SledStore::bootstrap(settings(root), CLUSTER, 1).expect("an empty directory");
    let (promised, history) = (Promised::default(), Vec::new());
    let mut workload = Workload {
        store: found,
        promised,
        history,
        rng: Rng::new(seed),
    };
    workload.done();
    for _ in 0..220 {
        match workload.rng.index(20) {
            0..=10 => workload.append(0),
            11 | 12 => {
                let overwrite = workload.rng.below(30) + 1;
                workload.append(overwrite);
            }
            13 => workload.vote(),
            14 => workload.save_applied(),
            15..=17 => workload.snapshot(profile),
            18 => workload.install(),
            _ if profile == Profile::Steady => workload.append(0),
            _ => workload = workload.restart(root),
        }
    }
    workload.store.close().expect("room on the disk");
    workload.done();
    workload.history
}

impl Workload {
    fn done(&mut self) {
        recorder::mark(self.history.len());
        self.history.push(self.promised.clone());
    }

    fn base(&self) -> u64 {
        self.promised
            .manifest
            .as_ref()
            .map_or(0, |manifest| manifest.at.index)
    }

    fn last(&self) -> u64 {
        self.promised
            .entries
            .last_key_value()
            .map_or(self.base(), |(index, _)| *index)
    }

    fn append(&mut self, overwrite: u64) {
        let first = self
            .last()
            .saturating_sub(overwrite)
            .max(self.base().max(self.promised.applied.1))
            + 1;
        self.promised.hard.term += u64::from(overwrite > 0 || self.promised.hard.term == 0);
        let term = self.promised.hard.term;
        let count = [1, 1, 3, 10, 60][self.rng.index(5)];
        let mut entries = Vec::new();
        for index in first..first + count {
            let size = match self.rng.index(40) {
                0 => 7_000 + self.rng.index(30_000),
                _ => self.rng.index(500),
            };
            let fill = self.rng.index(256);
            let data = (0..size)
                .map(|at| (at * 7 + fill).to_le_bytes()[0])
                .collect();
            entries.push(Entry {
                index,
                term,
                kind: EntryKind::Command,
                data,
            });
        }
        self.store
            .append(&entries, &self.promised.hard)
            .expect("room on the disk");
        self.promised.entries.split_off(&first);
        let stored = entries
            .iter()
            .map(|entry| (entry.index, (entry.term, hash(&entry.data))));
        self.promised.entries.extend(stored);
        self.flushed();
    }

    fn flushed(&mut self) {
        // As at the end of most turns, but not of those that the cut ends.
        if self.rng.index(3) > 0 {
            self.store.settle().expect("room on the disk");
        }
        self.promised.applied.0 = self.promised.applied.1;
        self.done();
    }

    fn vote(&mut self) {
        self.promised.hard.term += 1;
        self.promised.hard.vote = self.rng.below(3) + 1;
        self.store
            .append(&[], &self.promised.hard)
            .expect("room on the disk");
        self.flushed();
    }

    fn at(&self, index: u64) -> Applied {
        let term = self
            .promised
            .entries
            .get(&index)
            .map_or(self.promised.hard.term, |(term, _)| *term);
        Applied {
            index,
            term,
            membership: b"one voter".to_vec(),
        }
    }

    fn save_applied(&mut self) {
        let at = self.at(self.last());
        self.promised.hard.commit = self.promised.hard.commit.max(at.index);
        self.store
            .save_applied(&self.promised.hard, &at)
            .expect("room on the disk");
        self.promised.applied.1 = at.index;
        self.done();
    }

    fn write(&mut self, index: u64) -> Manifest {
        let mut writer = self
            .store
            .snapshot_writer(&self.at(index), Origin::Made)
            .expect("room on the disk");
        let bytes = [0, 3_000, 90_000, 1_200_000][self.rng.index(4)];
        let content: Vec<u8> = (0..bytes)
            .map(|at: usize| (at * 31).to_le_bytes()[1])
            .collect();
        writer.write_all(&content).expect("room on the disk");
        writer.finish(hash(&content)).expect("room on the disk")
    }

    fn snapshot(&mut self, profile: Profile) {
        let index = self.last().saturating_sub(self.rng.below(40));
        if index <= self.base() {
            return;
        }
        let manifest = self.write(index);
        self.store
            .publish_snapshot(&manifest)
            .expect("room on the disk");
        self.promised.manifest = Some(manifest);
        self.promised.hard.commit = self.promised.hard.commit.max(index);
        self.flushed();
        let first_retained = self.base().saturating_sub(self.rng.below(30)) + 1;
        self.store.trim(first_retained).expect("room on the disk");
        self.promised.first_retained = self.promised.first_retained.max(first_retained);
        self.done();
        if profile == Profile::Restarting {
            self.store.compact(false).expect("room on the disk");
            self.done();
        }
    }

    fn install(&mut self) {
        let index = self.last() + self.rng.below(20) + 1;
        let manifest = self.write(index);
        self.promised.hard.commit = index;
        self.store
            .install_snapshot(&manifest, &self.promised.hard)
            .expect("room on the disk");
        self.promised.entries.clear();
        self.promised.manifest = Some(manifest);
        self.promised.applied.1 = index;
        self.flushed();
    }

    fn restart(self, root: &Path) -> Self {
        let Self {
            mut store,
            promised,
            history,
            rng,
        } = self;
        store.close().expect("room on the disk");
        drop(store);
        let store = SledStore::open(settings(root)).expect("a sound store");
        let mut workload = Self {
            store,
            promised,
            history,
            rng,
        };
        workload.flushed();
        workload
    }
}

/// Opens the image and compares it with the promised states before and after the interrupted
/// operation.
pub(crate) fn check_image(
    root: &Path,
    before: Option<&Promised>,
    after: Option<&Promised>,
) -> Result<(), String> {
    let settings = settings(root);
    let exists = SledStore::exists(&settings.dir).map_err(|error| error.to_string())?;
    let Some(before) = before else {
        // Nothing was promised, and a missing store can be bootstrapped again.
        let opened = if exists {
            SledStore::open(settings)
        } else {
            SledStore::bootstrap(settings, CLUSTER, 1)
        };
        return opened
            .map(drop)
            .map_err(|error| format!("a founding cut short: {error}"));
    };
    let mut store = SledStore::open(settings.clone()).map_err(|error| error.to_string())?;
    let loaded = store
        .take_loaded()
        .ok_or("a fresh store was asked already")?;
    let after = after.unwrap_or(before);
    check_hard(&loaded, before, after)?;
    check_entries(&loaded, before, after)?;
    check_manifest(&store, &loaded, before, after)?;
    check_usable(store, settings, &loaded)
}

fn check_hard(loaded: &Loaded, before: &Promised, after: &Promised) -> Result<(), String> {
    let vote = |hard: &HardState| (hard.term, hard.vote);
    if ![vote(&before.hard), vote(&after.hard)].contains(&vote(&loaded.hard)) {
        return Err(format!(
            "{:?} instead of {:?} or {:?}",
            loaded.hard, before.hard, after.hard
        ));
    }
    if loaded.hard.commit > after.hard.commit.max(before.hard.commit) {
        return Err(format!(
            "committed up to {}, which nobody said",
            loaded.hard.commit
        ));
    }
    let applied = loaded.applied.as_ref().map_or(0, |applied| applied.index);
    if applied < before.applied.0 || applied > after.applied.1 {
        return Err(format!(
            "applied {applied}, not {:?}..{:?}",
            before.applied, after.applied
        ));
    }
    Ok(())
}

fn check_entries(loaded: &Loaded, before: &Promised, after: &Promised) -> Result<(), String> {
    let base = loaded
        .manifest
        .as_ref()
        .map_or(0, |manifest| manifest.at.index);
    let first_index = before.first_retained.max(after.first_retained);
    let of = |promised: &Promised| -> Vec<(u64, (u64, u64))> {
        promised
            .entries
            .range(first_index..)
            .map(|(index, entry)| (*index, *entry))
            .collect()
    };
    let above = loaded
        .entries
        .iter()
        .filter(|entry| entry.index >= first_index);
    let found: Vec<(u64, (u64, u64))> = above
        .map(|entry| (entry.index, (entry.term, hash(&entry.data))))
        .collect();
    let (old, new) = (of(before), of(after));
    let between = found.starts_with(&old) && new.starts_with(&found);
    if found != old && found != new && !between {
        let ends = |entries: &[(u64, (u64, u64))]| {
            (
                entries.first().map(|entry| entry.0),
                entries.last().map(|entry| entry.0),
            )
        };
        let (found, old, new) = (ends(&found), ends(&old), ends(&new));
        return Err(format!("entries {found:?} instead of {old:?} or {new:?}"));
    }
    for entry in loaded
        .entries
        .iter()
        .filter(|entry| entry.index < first_index)
    {
        let stored = (entry.term, hash(&entry.data));
        if before
            .entries
            .get(&entry.index)
            .is_some_and(|promised| *promised != stored)
        {
            return Err(format!("the entry at {} changed", entry.index));
        }
    }
    match loaded.entries.first() {
        Some(first) if first.index > base + 1 => Err(format!("a gap above {base}")),
        Some(_) | None => Ok(()),
    }
}

fn check_manifest(
    store: &SledStore,
    loaded: &Loaded,
    before: &Promised,
    after: &Promised,
) -> Result<(), String> {
    if loaded.manifest != before.manifest && loaded.manifest != after.manifest {
        return Err(format!("an unknown snapshot {:?} is live", loaded.manifest));
    }
    let Some(manifest) = &loaded.manifest else {
        return Ok(());
    };
    let mut content = Vec::new();
    let mut source = store
        .open_snapshot(manifest)
        .map_err(|fault| fault.to_string())?;
    source
        .read_to_end(&mut content)
        .map_err(|error| format!("the snapshot: {error}"))?;
    if hash(&content) == manifest.digest {
        Ok(())
    } else {
        Err("the snapshot changed".to_owned())
    }
}

/// The store must also accept and persist new writes.
fn check_usable(mut store: SledStore, settings: Settings, loaded: &Loaded) -> Result<(), String> {
    let base = loaded
        .manifest
        .as_ref()
        .map_or(0, |manifest| manifest.at.index);
    let index = loaded.entries.last().map_or(base, |entry| entry.index) + 1;
    let hard = HardState {
        term: loaded.hard.term + 1,
        ..loaded.hard
    };
    let kind = EntryKind::Command;
    let entry = Entry {
        index,
        term: hard.term,
        kind,
        data: b"goes on".to_vec(),
    };
    store
        .append(std::slice::from_ref(&entry), &hard)
        .map_err(|fault| fault.to_string())?;
    drop(store);
    let mut store = SledStore::open(settings).map_err(|error| format!("second start: {error}"))?;
    let reloaded = store
        .take_loaded()
        .ok_or("a fresh store was asked already")?;
    if reloaded.entries.last() != Some(&entry) || reloaded.hard != hard {
        return Err("what was written after the cut is not there".to_owned());
    }
    Ok(())
}
