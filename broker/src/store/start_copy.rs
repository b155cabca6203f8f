//! Copies the live generation at startup, because sled's recovery is not crash-safe.
//!
//! While it opens, sled truncates torn writes, overwrites unused segments without a sync, and
//! renames its recovery snapshot without syncing the directory. A power cut at that moment can
//! leave an unreadable database. Startup therefore opens and verifies a copy before it switches
//! `CURRENT`, and a refused store stays untouched.

use std::fs::{self, File};
use std::io;
use std::path::Path;
use std::time::Duration;

use rustix::fs::FlockOperation;

use crate::store::{layout, wal};

/// Retries while a sled instance that this process has just closed still holds its file lock.
const LOCK_TRIES: u32 = 40;
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether to copy this file of a generation. sled's unfinished files are skipped.
fn should_copy(name: &str) -> bool {
    let is_snapshot = name.starts_with("snap.") && !name.ends_with("generating");
    is_snapshot || ["conf", "db", wal::NAME].contains(&name)
}

/// Bytes that a copy of the generation takes.
pub(super) fn bytes(generation: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(generation)? {
        let entry = entry?;
        if should_copy(&entry.file_name().to_string_lossy()) {
            sum += entry.metadata()?.len();
        }
    }
    Ok(sum)
}

/// Copies the generation in `from` to `to`, replacing what an earlier start left there. Durable on
/// return, except the name of `to` itself.
pub(super) fn copy(from: &Path, to: &Path) -> io::Result<()> {
    let _lock = engine_lock(&from.join("db"))?;
    if to.exists() {
        fs::remove_dir_all(to)?;
    }
    fs::create_dir_all(to.join("blobs"))?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if should_copy(&entry.file_name().to_string_lossy()) {
            let target = to.join(entry.file_name());
            copy_file(&entry.path(), &target)?;
        }
    }
    layout::sync_dir(&to.join("blobs"))?;
    layout::sync_dir(to)
}

fn copy_file(from: &Path, to: &Path) -> io::Result<()> {
    let (mut source, mut target) = (File::open(from)?, File::create(to)?);
    let mut buffer = vec![0_u8; 1 << 20];
    loop {
        let count = io::Read::read(&mut source, &mut buffer)?;
        let Some(part) = buffer.get(..count).filter(|part| !part.is_empty()) else {
            break;
        };
        io::Write::write_all(&mut target, part)?;
    }
    target.sync_all()
}

/// Waits until a sled instance of this process, closed a moment ago, has written its last. Other
/// processes are kept out by the store's own lock.
fn engine_lock(data: &Path) -> io::Result<File> {
    let file = File::open(data)?;
    let mut tries = 0;
    loop {
        match rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => return Ok(file),
            Err(error) if error == rustix::io::Errno::WOULDBLOCK && tries < LOCK_TRIES => {
                tries += 1;
                std::thread::sleep(LOCK_RETRY_INTERVAL);
            }
            Err(error) => return Err(error.into()),
        }
    }
}
