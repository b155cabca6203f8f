//! The layout of the state directory: file names, `CURRENT`, cleanup and the disk reserve.
//!
//! Every rename is followed by a sync of the directory, and every new directory by a sync of its
//! parent; otherwise a power cut could lose the name.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::store::{OpenError, Origin, flush_mark};

const CURRENT: &str = "CURRENT";
/// Exists during bootstrap. Without `CURRENT`, it shows that nothing was acknowledged yet.
const FOUNDING: &str = "FOUNDING";
const RESERVE: &str = "RESERVE";
const LOCK: &str = "LOCK";
const CURRENT_NEW: &str = "CURRENT.new";
const GENERATION: &str = "gen-";
const SNAPSHOT: &str = "snap-";
const PART: &str = ".part-";
const QUARANTINE: &str = "quarantine-";

/// The contents of a store's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found {
    /// Nothing, or an unfinished bootstrap.
    Nothing,
    /// A store; the number of its live generation.
    Generation(u64),
}

/// The path of a generation.
#[must_use]
pub fn generation_path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{GENERATION}{number:06}"))
}

/// The name of the snapshot file for the machine at `index`.
#[must_use]
pub fn snapshot_name(index: u64, origin: Origin) -> String {
    let origin = match origin {
        Origin::Made => "",
        Origin::Received => "-received",
    };
    format!("{SNAPSHOT}{index:010}{origin}")
}

/// The name of a partially received snapshot. The full length and digest identify it for a resume.
#[must_use]
pub fn part_name(index: u64, bytes: u64, digest: u64) -> String {
    let full_name = snapshot_name(index, Origin::Received);
    format!("{full_name}{PART}{bytes}-{digest:016x}")
}

fn index_of(snapshot: &str) -> Option<u64> {
    let digits = snapshot.strip_prefix(SNAPSHOT)?.split('-').next()?;
    digits.parse().ok()
}

/// The index of a snapshot of which that file is a part.
fn part_of(name: &str) -> Option<u64> {
    name.split_once(PART)
        .and_then(|(full_name, _)| index_of(full_name))
}

/// Deletes partial snapshots up to `index`. Failed deletions are retried on the next call.
pub fn drop_parts(dir: &Path, index: u64) {
    for (name, path) in entries(dir).unwrap_or_default() {
        if part_of(&name).is_some_and(|of| of <= index)
            && let Err(error) = fs::remove_file(&path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot delete a partial snapshot");
        }
    }
}

/// Inspects `dir` without opening the log or changing anything.
///
/// # Errors
/// [`OpenError::Foreign`] for anything that no store has, [`OpenError::Damaged`] if generations are
/// there but CURRENT is not, [`OpenError::Io`].
pub fn inspect(dir: &Path) -> Result<Found, OpenError> {
    let listing = match fs::read_dir(dir) {
        Ok(listing) => listing,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
            return Err(foreign(dir, "a file instead of a directory"));
        }
        Err(error) => return Err(OpenError::io("list", dir)(error)),
    };
    let mut generations = 0_u32;
    for entry in listing {
        let name = entry.map_err(OpenError::io("list", dir))?.file_name();
        let name = name.to_string_lossy();
        // The directory may be the root of a file system.
        if !is_store_file(&name) && name != "lost+found" {
            return Err(foreign(dir, &name));
        }
        generations += u32::from(name.starts_with(GENERATION));
    }
    let current = dir.join(CURRENT);
    match fs::read(&current) {
        Ok(text) => {
            let number = parse_current(dir, &String::from_utf8_lossy(&text))?;
            if !generation_path(dir, number).is_dir() {
                let detail = format!("CURRENT names generation {number}, which is missing");
                return Err(OpenError::damaged(dir, detail));
            }
            Ok(Found::Generation(number))
        }
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(OpenError::io("read", &current)(error))
        }
        Err(_) if generations == 0 || dir.join(FOUNDING).exists() => Ok(Found::Nothing),
        Err(_) => {
            let detail = "CURRENT is missing, but generation directories exist";
            Err(OpenError::damaged(dir, detail))
        }
    }
}

/// Takes the store's lock for as long as the file lives: one process at a time.
///
/// # Errors
/// [`OpenError::Locked`] if another one has it, [`OpenError::Io`].
pub fn lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join(LOCK);
    let opened = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path);
    let file = opened.map_err(OpenError::io("open", &path))?;
    match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => Ok(file),
        Err(error) if error == rustix::io::Errno::WOULDBLOCK => Err(OpenError::Locked {
            dir: dir.to_owned(),
        }),
        Err(error) => Err(OpenError::io("lock", &path)(error.into())),
    }
}

fn foreign(dir: &Path, found: &str) -> OpenError {
    OpenError::Foreign {
        dir: dir.to_owned(),
        found: found.to_owned(),
    }
}

fn is_store_file(name: &str) -> bool {
    let exact = [
        CURRENT,
        CURRENT_NEW,
        FOUNDING,
        RESERVE,
        LOCK,
        flush_mark::NAME,
        mete_client::security::files::DIRECTORY,
    ];
    let prefixes = [GENERATION, SNAPSHOT, QUARANTINE];
    exact.contains(&name) || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn parse_current(dir: &Path, text: &str) -> Result<u64, OpenError> {
    let number = text
        .trim_end()
        .strip_prefix(GENERATION)
        .and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| {
        let detail = format!("CURRENT contains {text:?}, which is not a generation name");
        OpenError::damaged(dir, detail)
    })
}

/// Deletes the remains of an unfinished bootstrap.
///
/// Call it under the lock only, and only when [`inspect`] found nothing.
pub fn clear_unfinished(dir: &Path) -> Result<(), OpenError> {
    for (name, path) in entries(dir).map_err(OpenError::io("list", dir))? {
        if name.starts_with(GENERATION) {
            fs::remove_dir_all(&path).map_err(OpenError::io("remove the unfinished", &path))?;
        } else if name.starts_with(SNAPSHOT) || name == flush_mark::NAME {
            fs::remove_file(&path).map_err(OpenError::io("remove the unfinished", &path))?;
        }
    }
    Ok(())
}

/// Marks the directory as a store that is being made.
pub fn begin_bootstrap(dir: &Path) -> Result<(), OpenError> {
    let mark = dir.join(FOUNDING);
    File::create(&mark).map_err(OpenError::io("create", &mark))?;
    sync_dir(dir).map_err(OpenError::io("sync", dir))
}

/// Finishes a bootstrap; the store exists from here on.
pub fn end_bootstrap(dir: &Path, generation: u64) -> Result<(), OpenError> {
    set_current(dir, generation).map_err(OpenError::io("write CURRENT in", dir))?;
    let mark = dir.join(FOUNDING);
    fs::remove_file(&mark).map_err(OpenError::io("remove", &mark))
}

/// Names `generation` as the live one, atomically and durably.
pub fn set_current(dir: &Path, generation: u64) -> io::Result<()> {
    prepare_current(dir, generation)?;
    switch_current(dir)
}

/// The first half: writes the new CURRENT under a temporary name.
pub fn prepare_current(dir: &Path, generation: u64) -> io::Result<()> {
    let mut file = File::create(dir.join(CURRENT_NEW))?;
    writeln!(file, "{GENERATION}{generation:06}")?;
    file.sync_all()
}

/// The second half. After an error, either generation may be the live one.
pub fn switch_current(dir: &Path) -> io::Result<()> {
    fs::rename(dir.join(CURRENT_NEW), dir.join(CURRENT))?;
    sync_dir(dir)
}

/// Removes what a crash may have left: stale generations, snapshots without a manifest and
/// unfinished files. Quarantined files and partial newer snapshots stay.
pub fn clean(dir: &Path, live: u64, snapshot: Option<&str>) -> Result<(), OpenError> {
    let live = generation_path(dir, live);
    let newest = snapshot.and_then(index_of).unwrap_or(0);
    for (name, path) in entries(dir).map_err(OpenError::io("list", dir))? {
        let stale_generation = name.starts_with(GENERATION) && path != live;
        let arrives = part_of(&name).is_some_and(|index| index > newest);
        let stale_snapshot =
            name.starts_with(SNAPSHOT) && Some(name.as_str()) != snapshot && !arrives;
        if stale_generation {
            tracing::info!(path = %path.display(), "removing a stale generation");
            fs::remove_dir_all(&path).map_err(OpenError::io("remove the old", &path))?;
        } else if stale_snapshot || name == CURRENT_NEW || name == FOUNDING {
            fs::remove_file(&path).map_err(OpenError::io("remove the old", &path))?;
        }
    }
    Ok(())
}

/// The disk usage of `dir`, without the reserve. Files that vanish or cannot be read count as zero.
pub fn used_bytes(dir: &Path) -> u64 {
    let mut sum: u64 = 0;
    for (name, path) in entries(dir).unwrap_or_default() {
        let Ok(metadata) = fs::symlink_metadata(&path) else {
            continue;
        };
        // Count blocks, not the length: a file may be preallocated or sparse.
        let allocated = metadata.blocks().saturating_mul(512);
        let bytes = match (metadata.is_dir(), name.as_str()) {
            (true, _) => used_bytes(&path),
            (false, RESERVE) => 0,
            (false, _) => allocated,
        };
        sum = sum.saturating_add(bytes);
    }
    sum
}

fn entries(dir: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let name_and_path = |entry: fs::DirEntry| {
        (
            entry.file_name().to_string_lossy().into_owned(),
            entry.path(),
        )
    };
    fs::read_dir(dir)?
        .map(|entry| entry.map(name_and_path))
        .collect()
}

/// Moves a damaged store aside without changing its content, and returns the new path.
pub fn quarantine(dir: &Path, label: &str) -> Result<PathBuf, OpenError> {
    let base = dir
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let to = dir.with_file_name(format!("{QUARANTINE}{base}-{label}"));
    fs::rename(dir, &to).map_err(OpenError::io("move away", dir))?;
    if let Some(parent) = to.parent() {
        sync_dir(parent).map_err(OpenError::io("sync", parent))?;
    }
    Ok(to)
}

/// Syncs a directory's names.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Free bytes that an ordinary user may still write below `path`.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    let stats = rustix::fs::statvfs(path)?;
    Ok(stats.f_bavail.saturating_mul(stats.f_frsize))
}

/// A preallocated file that is released when the disk fills, so the store can still start and
/// compact.
#[derive(Debug)]
pub struct Reserve {
    path: PathBuf,
    bytes: u64,
    /// It was released and could not be recreated yet.
    released: bool,
    /// It is absent for lack of space, possibly since before this start.
    missing: bool,
    /// The disk was nearly full at the last check.
    low: AtomicBool,
}

impl Reserve {
    /// The reserve of the store in `dir`. Nothing is allocated yet.
    #[must_use]
    pub fn new(dir: &Path, bytes: u64) -> Self {
        Self {
            path: dir.join(RESERVE),
            bytes,
            released: false,
            missing: false,
            low: AtomicBool::new(false),
        }
    }

    /// At startup, releases the reserve if less than its size is free, or creates it if there is
    /// enough space.
    ///
    /// # Errors
    /// [`OpenError::DiskFull`] if less than a quarter of its size is free even then,
    /// [`OpenError::Io`].
    pub fn settle(&mut self, dir: &Path) -> Result<(), OpenError> {
        let free = free_bytes(dir).map_err(OpenError::io("read the free space of", dir))?;
        if free >= self.bytes.saturating_mul(2) {
            self.replenish(dir);
            return Ok(());
        }
        if free < self.bytes && self.path.exists() {
            self.release(free)
                .map_err(OpenError::io("delete the disk reserve", &self.path))?;
        }
        self.missing = !self.path.exists();
        let free_bytes = free_bytes(dir).map_err(OpenError::io("read the free space of", dir))?;
        let wanted_bytes = self.bytes / 4;
        if free_bytes < wanted_bytes {
            return Err(OpenError::DiskFull {
                dir: dir.to_owned(),
                free_bytes,
                wanted_bytes,
            });
        }
        Ok(())
    }

    fn release(&mut self, free: u64) -> io::Result<()> {
        let path = self.path.display();
        tracing::warn!(%path, free, "disk nearly full: releasing the disk reserve");
        fs::remove_file(&self.path)?;
        (self.released, self.missing) = (true, true);
        Ok(())
    }

    /// Whether entries of this size fit, with space left for votes. Releases the reserve if they
    /// need it, and recreates it when there is enough space.
    pub fn has_space_for(&mut self, bytes: u64) -> bool {
        let Some(dir) = self.path.parent().map(Path::to_owned) else {
            return true;
        };
        // sled rounds up and also writes metadata.
        let needed = bytes.saturating_mul(3).saturating_add(self.bytes / 8);
        let Ok(free) = free_bytes(&dir) else {
            return true;
        };
        if self.missing && free >= self.bytes.saturating_mul(2) {
            (self.released, self.missing) = (false, false);
            self.replenish(&dir);
        }
        if free < needed.max(self.floor_bytes()) && self.path.exists() {
            if let Err(error) = self.release(free) {
                tracing::warn!(%error, "cannot release the disk reserve");
            }
            return free_bytes(&dir).map_or(true, |free| free >= needed);
        }
        free >= needed
    }

    /// Creates the reserve if twice its size is free. A failure is ignored, because the limit on
    /// free space still applies.
    pub fn replenish(&self, dir: &Path) {
        let has_space = free_bytes(dir).is_ok_and(|free| free >= self.bytes.saturating_mul(2));
        if !has_space || self.bytes == 0 || self.path.exists() {
            return;
        }
        let created = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .open(&self.path);
        let allocated = created.and_then(|file| {
            let flags = rustix::fs::FallocateFlags::empty();
            rustix::fs::fallocate(&file, flags, 0, self.bytes).map_err(io::Error::from)
        });
        if let Err(error) = allocated {
            tracing::info!(%error, "no disk reserve: this file system cannot preallocate");
            let _ = fs::remove_file(&self.path);
        }
    }

    /// Whether new commands must be refused: less space is free than the reserve's size. With
    /// hysteresis: it clears at 1.25 times that size, or at twice if the reserve was released.
    #[must_use]
    pub fn space_low(&self) -> bool {
        let Some(dir) = self.path.parent() else {
            return false;
        };
        let needed = if self.released {
            self.bytes.saturating_mul(2)
        } else if self.low.load(Ordering::Relaxed) {
            self.bytes.saturating_add(self.bytes / 4)
        } else {
            self.bytes
        };
        let low = free_bytes(dir).is_ok_and(|free| free < needed);
        self.low.store(low, Ordering::Relaxed);
        low
    }

    /// The free space that only the log may use.
    #[must_use]
    pub fn floor_bytes(&self) -> u64 {
        self.bytes / 4
    }

    /// The file, for errors.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }
}
