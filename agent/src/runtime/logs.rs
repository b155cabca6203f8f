//! Reads and follows a task's rotated log files.
//!
//! A [`LogReader`] walks `log.4 … log.1 log` from oldest to newest. Its [`Position`] is a device,
//! inode and offset, so rotation neither loses nor repeats lines, even across readers. It never
//! waits: at the end [`LogReader::read`] returns an empty batch, and a follower polls again.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use crate::not_found::if_found;

pub mod line;

pub use self::line::{LogLine, Stream};

/// The current log file. Rotated files have a numeric suffix.
pub const CURRENT: &str = "log";
/// The directory that holds one log directory per container.
pub const CONTAINERS: &str = "containers";
/// The file with launch progress, which the node API streams until the task starts.
pub const PREPARING: &str = "preparing";
/// An empty file that exists once rotation has deleted output.
pub(crate) const DISCARDED: &str = "discarded";
/// No task keeps more files.
pub const MAX_FILES: u32 = 100;
const READ_SIZE: usize = 64 << 10;
/// No line is longer: 16 KiB of content and a head.
const MAX_LINE_LEN: usize = 20 << 10;

/// The `number`th oldest file of a log: 0 is the one written to.
#[must_use]
pub fn file_path(directory: &Path, number: u32) -> PathBuf {
    if number == 0 {
        directory.join(CURRENT)
    } else {
        directory.join(format!("{CURRENT}.{number}"))
    }
}

/// Renames each log file to the next number, so that `files` are kept once `log` is reopened.
pub(crate) fn shift_files(directory: &Path, files: u32) -> io::Result<()> {
    let path = |number| file_path(directory, number);
    if path(files.saturating_sub(1)).exists() {
        // Rotation must go on when the disk is full.
        let _best_effort = File::create_new(directory.join(DISCARDED));
    }
    for number in (1..files).rev() {
        if_found(std::fs::rename(path(number - 1), path(number)))?;
    }
    if files == 1 {
        std::fs::remove_file(path(0))?;
    }
    Ok(())
}

/// The total size of a log's files.
#[must_use]
pub fn size(directory: &Path) -> u64 {
    let files = (0..=MAX_FILES).map(|number| std::fs::metadata(file_path(directory, number)));
    files.map_while(Result::ok).map(|file| file.len()).sum()
}

/// A position in a log that survives rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Of the file.
    pub device: u64,
    /// Of the file.
    pub inode: u64,
    /// Bytes from its beginning.
    pub offset: u64,
}

/// Where to begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Begin {
    /// Only the last lines, this many; none: from the oldest kept.
    pub tail: Option<usize>,
    /// Only lines written at or after this time, Unix nanoseconds.
    pub since_ns: Option<u64>,
}

/// Reads one run's log.
#[derive(Debug)]
pub struct LogReader {
    directory: PathBuf,
    at: Option<Open>,
    since_ns: Option<u64>,
    /// Lines to skip before the first one is returned.
    skip: usize,
}

#[derive(Debug)]
struct Open {
    file: File,
    device: u64,
    inode: u64,
    offset: u64,
}

impl Open {
    fn new(path: &Path, offset: u64) -> io::Result<Self> {
        let file = File::open(path)?;
        let found = file.metadata()?;
        Ok(Self {
            file,
            device: found.dev(),
            inode: found.ino(),
            offset,
        })
    }

    fn is(&self, found: &Metadata) -> bool {
        self.device == found.dev() && self.inode == found.ino()
    }
}

impl LogReader {
    /// Begins in `directory`, which may still be empty.
    ///
    /// # Errors
    /// A file exists but cannot be read.
    pub fn open(directory: &Path, begin: Begin) -> io::Result<Self> {
        let mut reader = Self {
            directory: directory.to_owned(),
            at: None,
            since_ns: begin.since_ns,
            skip: 0,
        };
        if let Some(wanted) = begin.tail {
            // Count the lines, then skip them: the files are bounded and this needs no memory.
            let (mut lines, mut is_unfinished) = (0_usize, false);
            loop {
                let batch = reader.read()?;
                if batch.is_empty() {
                    break;
                }
                // A line split into parts counts once, at its last part.
                lines += batch.iter().filter(|line| line.whole).count();
                is_unfinished = batch.last().is_some_and(|line| !line.whole);
            }
            reader.at = None;
            reader.skip = lines.saturating_sub(wanted.saturating_sub(is_unfinished.into()));
        }
        Ok(reader)
    }

    /// Resumes at a position, or at the oldest file if that position was rotated out.
    ///
    /// # Errors
    /// A file exists but cannot be read.
    pub fn resume(directory: &Path, from: Position) -> io::Result<Self> {
        let mut reader = Self {
            directory: directory.to_owned(),
            at: None,
            since_ns: None,
            skip: 0,
        };
        for number in 0..=MAX_FILES {
            let path = file_path(directory, number);
            match Open::new(&path, from.offset) {
                Ok(mut open) if open.device == from.device && open.inode == from.inode => {
                    if open.file.metadata()?.len() < from.offset {
                        // Another file has reused the inode.
                        open.offset = 0;
                    }
                    reader.at = Some(open);
                    break;
                }
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound && number > 0 => break,
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        Ok(reader)
    }

    /// The position after the last line returned.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        let at = self.at.as_ref()?;
        Some(Position {
            device: at.device,
            inode: at.inode,
            offset: at.offset,
        })
    }

    /// The next lines, some 64 KiB of them; empty when there are none now.
    pub fn read(&mut self) -> io::Result<Vec<LogLine>> {
        loop {
            let lines = self.read_piece()?;
            let Some(lines) = lines else {
                return Ok(Vec::new());
            };
            let wanted: Vec<LogLine> = lines.into_iter().filter(|line| self.wants(line)).collect();
            if !wanted.is_empty() {
                return Ok(wanted);
            }
        }
    }

    fn wants(&mut self, line: &LogLine) -> bool {
        if self.since_ns.is_some_and(|since| line.at_ns < since) {
            return false;
        }
        if self.skip > 0 {
            if line.whole {
                self.skip -= 1;
            }
            return false;
        }
        true
    }

    /// Whole lines from the present file, or from the next; `None` at the end of all.
    fn read_piece(&mut self) -> io::Result<Option<Vec<LogLine>>> {
        if self.at.is_none() {
            self.at = self.oldest()?;
        }
        // Bounded: each iteration either reads or advances by one file.
        for _ in 0..=MAX_FILES {
            // Check before reading, so that output written in between is not skipped.
            let newer = self.newer()?;
            let Some(at) = &mut self.at else {
                return Ok(None);
            };
            let mut bytes = vec![0; READ_SIZE];
            let read = at.file.read_at(&mut bytes, at.offset)?;
            bytes.truncate(read);
            let (lines, used) = line::parse_lines(&bytes);
            if used > 0 {
                at.offset += u64::try_from(used).map_err(io::Error::other)?;
                return Ok(Some(lines));
            }
            if bytes.len() >= MAX_LINE_LEN {
                // Skip data that is too long to become a log line.
                at.offset += u64::try_from(bytes.len()).map_err(io::Error::other)?;
                return Ok(Some(Vec::new()));
            }
            match newer {
                // A file that is not written to any more ends here; a torn rest stays unread.
                Some(next) => self.at = Some(next),
                None => return Ok(None),
            }
        }
        Ok(None)
    }

    fn oldest(&self) -> io::Result<Option<Open>> {
        let mut found = None;
        for number in 0..=MAX_FILES {
            match Open::new(&file_path(&self.directory, number), 0) {
                Ok(open) => found = Some(open),
                // Between two renames of a rotation `log` is missing for a moment.
                Err(error) if error.kind() == io::ErrorKind::NotFound && number == 0 => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    /// The file after the present one, if the present one is not the newest.
    fn newer(&self) -> io::Result<Option<Open>> {
        let Some(at) = &self.at else { return Ok(None) };
        let mut before: Option<u32> = None;
        for number in 0..=MAX_FILES {
            match std::fs::metadata(file_path(&self.directory, number)) {
                Ok(found) if at.is(&found) => {
                    return match before {
                        Some(newer) => self.open_if_exists(newer),
                        None => Ok(None),
                    };
                }
                Ok(_) => before = Some(number),
                Err(error) if error.kind() == io::ErrorKind::NotFound && number == 0 => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => break,
                Err(error) => return Err(error),
            }
        }
        // The file was rotated out, so continue with the oldest one.
        self.oldest()
    }

    fn open_if_exists(&self, number: u32) -> io::Result<Option<Open>> {
        if_found(Open::new(&file_path(&self.directory, number), 0))
    }
}

#[cfg(test)]
mod tests;
