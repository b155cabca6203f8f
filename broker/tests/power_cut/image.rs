//! Builds the disk images that a power cut during a recorded workload could leave.
//!
//! Only writes synced before the cut are durable. Each later write may be present, missing or torn
//! at 512 bytes. Creates, renames and unlinks persist in order, as on a journalling file system;
//! any prefix of those after the last directory sync may survive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use mete_test_support::Rng;

use crate::recorder::{Event, FileId};

const SECTOR: usize = 512;

/// What counts as a sync of the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Durable {
    /// Both fsync and fdatasync, as in production.
    AsIs,
    /// Only fsync, as without the interposed `sync_file_range`, where sled's flush syncs nothing.
    OnlyFsync,
}

/// Writes the image after `events[..cut]` into `target`. Paths are moved from `root`.
pub(crate) fn build(
    events: &[Event],
    cut: usize,
    durable: Durable,
    rng: &mut Rng,
    root: &Path,
    target: &Path,
) {
    let seen = &events[..cut];
    let names = names_after(seen, surviving_names(seen, rng), root);
    let mut contents: BTreeMap<FileId, Vec<u8>> = BTreeMap::new();
    let wanted: BTreeSet<FileId> = names.values().map(|(file, _)| *file).collect();
    let synced = last_syncs(seen, durable);
    // Vary the survival rate: a cut may lose nearly all unsynced writes, or nearly none.
    let survival_tenths = [1, 5, 9][rng.index(3)];
    for (position, event) in seen.iter().enumerate() {
        let is_synced = |file: &FileId| synced.get(file).is_some_and(|last| position < *last);
        match event {
            Event::Create { file, .. } => drop(contents.insert(*file, Vec::new())),
            Event::Truncate { file, length } if wanted.contains(file) => {
                if is_synced(file) || rng.index(10) < survival_tenths {
                    let content = contents.entry(*file).or_default();
                    content.resize(usize::try_from(*length).expect("a small file"), 0);
                }
            }
            Event::Write {
                file,
                offset,
                bytes,
            } if wanted.contains(file) => {
                let content = contents.entry(*file).or_default();
                let offset = usize::try_from(*offset).expect("a small file");
                if is_synced(file) {
                    put(content, offset, bytes);
                } else {
                    tear(content, offset, bytes, survival_tenths, rng);
                }
            }
            Event::Truncate { .. }
            | Event::Write { .. }
            | Event::Sync { .. }
            | Event::Rename { .. }
            | Event::Unlink { .. }
            | Event::Mark(_) => {}
        }
    }
    for (name, (file, is_dir)) in names {
        let path = target.join(name);
        if is_dir {
            fs::create_dir_all(&path).expect("room for an image");
        } else {
            let content = contents.get(&file).map(Vec::as_slice).unwrap_or_default();
            fs::write(&path, content).expect("room for an image");
        }
    }
}

fn put(content: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if content.len() < end {
        content.resize(end, 0);
    }
    content[offset..end].copy_from_slice(bytes);
}

/// A write that no sync covers: whole, missing, or some of its sectors.
fn tear(content: &mut Vec<u8>, offset: usize, bytes: &[u8], survival_tenths: usize, rng: &mut Rng) {
    let is_intact = rng.index(10) < survival_tenths;
    if is_intact {
        put(content, offset, bytes);
    } else if rng.index(2) == 0 {
        let mut at = 0;
        while at < bytes.len() {
            // Sectors lie on the disk's grid, not on the write's.
            let next = (SECTOR - (offset + at) % SECTOR + at).min(bytes.len());
            if rng.index(2) == 0 {
                put(content, offset + at, &bytes[at..next]);
            }
            at = next;
        }
    }
}

/// For each file, the position of its last sync.
fn last_syncs(seen: &[Event], durable: Durable) -> BTreeMap<FileId, usize> {
    let mut last = BTreeMap::new();
    for (position, event) in seen.iter().enumerate() {
        if let Event::Sync { file, data_only } = event
            && (durable == Durable::AsIs || !data_only)
        {
            last.insert(*file, position);
        }
    }
    last
}

fn changes_names(event: &Event) -> bool {
    matches!(
        event,
        Event::Create { .. } | Event::Rename { .. } | Event::Unlink { .. }
    )
}

/// Up to which event the names survive: all before the last sync of a directory, and by chance
/// more.
fn surviving_names(seen: &[Event], rng: &mut Rng) -> usize {
    let dirs: BTreeSet<FileId> = seen
        .iter()
        .filter_map(|event| {
            let Event::Create {
                file, is_dir: true, ..
            } = event
            else {
                return None;
            };
            Some(*file)
        })
        .collect();
    let is_dir_sync =
        |event: &Event| matches!(event, Event::Sync { file, .. } if dirs.contains(file));
    let safe = seen
        .iter()
        .rposition(is_dir_sync)
        .map_or(0, |position| position + 1);
    let open: Vec<usize> = (safe..seen.len())
        .filter(|at| changes_names(&seen[*at]))
        .collect();
    match rng.index(open.len() + 1) {
        0 => safe,
        surviving => open[surviving - 1] + 1,
    }
}

type Names = BTreeMap<PathBuf, (FileId, bool)>;

fn names_after(seen: &[Event], surviving: usize, root: &Path) -> Names {
    let relative = |path: &Path| path.strip_prefix(root).expect("below the root").to_owned();
    let mut names = Names::new();
    for event in &seen[..surviving] {
        match event {
            Event::Create { path, file, is_dir } => {
                names.insert(relative(path), (*file, *is_dir));
            }
            Event::Rename { from, to } => {
                if let Some(file) = names.remove(&relative(from)) {
                    names.insert(relative(to), file);
                }
            }
            Event::Unlink { path } => drop(names.remove(&relative(path))),
            Event::Truncate { .. } | Event::Write { .. } | Event::Sync { .. } | Event::Mark(_) => {}
        }
    }
    names
}
