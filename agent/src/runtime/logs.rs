//! A task's log: one file that only grows, so that an offset in it is a position for good.
//!
//! Output is dropped by punching a hole in the start of the file. That needs nothing from the
//! writer, which may be a container runtime, and no reader can pass the hole without noticing it.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FallocateFlags, fallocate};

pub(crate) mod attachment;
pub mod line;
mod reader;

use self::attachment::Attachment;
pub use self::line::{LogLine, Stream};
pub use self::reader::{Begin, LogReader, Position};

/// The log file.
pub const CURRENT: &str = "log";
/// The directory that holds one log directory per container.
pub const CONTAINERS: &str = "containers";
/// The file with launch progress, which the node API streams until the task starts.
pub const PREPARING: &str = "preparing";

/// Holes end at a multiple of this, so that they free whole pages.
const HOLE_UNIT: u64 = 64 << 10;

/// A log's files, oldest first. A log that release 0.2.1 or an earlier one began is split into
/// `… log.2 log.1 log`.
fn files(directory: &Path) -> Vec<PathBuf> {
    let earlier = (1..).map(|number| directory.join(format!("{CURRENT}.{number}")));
    let mut files: Vec<_> = earlier.take_while(|path| path.exists()).collect();
    files.reverse();
    files.push(directory.join(CURRENT));
    files
}

fn metadata(directory: &Path) -> impl Iterator<Item = std::fs::Metadata> {
    let files = files(directory).into_iter();
    files.filter_map(|path| path.metadata().ok())
}

/// The size of a log, including what was dropped.
#[must_use]
pub fn size(directory: &Path) -> u64 {
    metadata(directory).map(|file| file.len()).sum()
}

/// The bytes of a log that are on the disk.
pub(crate) fn stored(directory: &Path) -> u64 {
    // A file system may allocate beyond the end of a growing file.
    let sizes = metadata(directory).map(|file| file.len().min(file.blocks() * 512));
    sizes.sum()
}

/// Drops all but the newest `keep` bytes, except what an attached client has yet to get.
pub(crate) fn trim(directory: &Path, keep: u64) -> io::Result<()> {
    let file = File::options().write(true).open(directory.join(CURRENT))?;
    let excess = file.metadata()?.len().saturating_sub(keep);
    let delivered = Attachment::beside(directory).delivered();
    let end = excess.min(delivered.unwrap_or(u64::MAX)) / HOLE_UNIT * HOLE_UNIT;
    if end > 0 {
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, 0, end)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
