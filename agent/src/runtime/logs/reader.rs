//! Reads and follows a log, and notices whatever is missing from it.
//!
//! A [`LogReader`] never waits: at the end [`LogReader::read`] returns an empty batch, and a
//! follower polls again. Holes and anything else that is not a log line are a *gap*, which it
//! returns as one line on stderr.

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rustix::fs::{SeekFrom, seek};

use super::line::{self, LogLine, Stream};
use crate::not_found::if_found;

const READ_SIZE: usize = 64 << 10;
/// No line is longer: 16 KiB of content and a head.
const MAX_LINE_LEN: usize = 20 << 10;
/// Exists if the oldest file of a split log was deleted.
const DISCARDED: &str = "discarded";
const GAP: &str = "[mete: output is missing here]";

/// Where a reader stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// Of the file.
    pub inode: u64,
    /// Bytes from its beginning.
    pub offset: u64,
    /// Whether the reader has met a gap.
    pub has_gap: bool,
}

/// Where to begin.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Begin {
    /// Only the last lines, this many; none: all.
    pub tail: Option<usize>,
    /// Only lines written at or after this time, Unix nanoseconds.
    pub since_ns: Option<u64>,
}

/// Reads one run's log.
#[derive(Debug, Default)]
pub struct LogReader {
    directory: PathBuf,
    at: Option<Open>,
    since_ns: Option<u64>,
    /// Lines to skip before the first one is returned.
    skip: usize,
    /// A gap lies before the next line.
    is_after_gap: bool,
    has_gap: bool,
}

#[derive(Debug)]
struct Open {
    file: File,
    inode: u64,
    /// The size when it was opened.
    size: u64,
    offset: u64,
}

/// The lines from some point of a log to its end.
#[derive(Debug, Default)]
struct Survey {
    /// A line that is split into parts counts once, at its last part.
    lines: usize,
    is_unfinished: bool,
    first_ns: Option<u64>,
}

fn open_files(directory: &Path) -> io::Result<Vec<Open>> {
    let mut all = Vec::new();
    for path in super::files(directory) {
        if let Some(file) = if_found(File::open(path))? {
            let found = file.metadata()?;
            all.push(Open {
                file,
                inode: found.ino(),
                size: found.len(),
                offset: 0,
            });
        }
    }
    Ok(all)
}

impl LogReader {
    fn new(directory: &Path) -> Self {
        Self {
            directory: directory.to_owned(),
            ..Self::default()
        }
    }

    /// Begins in `directory`, which may still be empty.
    ///
    /// # Errors
    /// A file exists but cannot be read.
    pub fn open(directory: &Path, begin: Begin) -> io::Result<Self> {
        let mut reader = Self::new(directory);
        if begin != Begin::default()
            && let Some(newest) = open_files(directory)?.pop()
        {
            reader = Self::near_end(directory, &newest, begin)?;
        }
        reader.since_ns = begin.since_ns;
        Ok(reader)
    }

    /// Looks ever further back from the end, so that the work follows the lines that are wanted.
    fn near_end(directory: &Path, newest: &Open, begin: Begin) -> io::Result<Self> {
        let mut span = READ_SIZE as u64;
        loop {
            let start = newest.size.checked_sub(span).map(|offset| Position {
                inode: newest.inode,
                offset,
                has_gap: false,
            });
            let reader = || match start {
                Some(start) => Self::resume(directory, start),
                None => Ok(Self::new(directory)),
            };
            let seen = reader()?.survey(newest)?;
            // A start within a line reads as a gap, and the next line may lack its first parts.
            let has_tail = begin
                .tail
                .is_some_and(|it| it < seen.lines.saturating_sub(1));
            let has_older = seen.first_ns.is_some() && seen.first_ns < begin.since_ns;
            if start.is_none() || has_tail || has_older {
                let wanted = begin.tail.unwrap_or(usize::MAX);
                let whole = wanted.saturating_sub(seen.is_unfinished.into());
                return Ok(Self {
                    skip: seen.lines.saturating_sub(whole),
                    ..reader()?
                });
            }
            span = span.saturating_mul(4);
        }
    }

    /// Stops at the size that `newest` had, since the task may write faster than this reads.
    fn survey(mut self, newest: &Open) -> io::Result<Survey> {
        let mut seen = Survey::default();
        let is_end = |at: Position| at.inode == newest.inode && at.offset >= newest.size;
        while !self.position().is_some_and(is_end) {
            let batch = self.read()?;
            let Some(last) = batch.last() else { break };
            seen.lines += batch.iter().filter(|line| line.whole).count();
            seen.is_unfinished = !last.whole;
            seen.first_ns = seen.first_ns.or(batch.first().map(|line| line.at_ns));
        }
        Ok(seen)
    }

    /// Resumes at a position. If the log has lost it, the reader starts again after a gap.
    ///
    /// # Errors
    /// A file exists but cannot be read.
    pub fn resume(directory: &Path, from: Position) -> io::Result<Self> {
        let mut files = open_files(directory)?.into_iter();
        let at = files.find(|it| it.inode == from.inode);
        Ok(Self {
            is_after_gap: at.as_ref().is_none_or(|it| it.size < from.offset),
            has_gap: from.has_gap,
            at: at.map(|it| Open {
                offset: from.offset.min(it.size),
                ..it
            }),
            ..Self::new(directory)
        })
    }

    /// The position after the last line returned.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        self.at.as_ref().map(|at| Position {
            inode: at.inode,
            offset: at.offset,
            has_gap: self.has_gap || self.is_after_gap,
        })
    }

    /// Whether output is missing among the lines returned.
    #[must_use]
    pub fn has_gap(&self) -> bool {
        self.has_gap
    }

    /// The next lines, some 64 KiB of them; empty when there are none now.
    ///
    /// # Errors
    /// A file exists but cannot be read.
    pub fn read(&mut self) -> io::Result<Vec<LogLine>> {
        let mut wanted = Vec::new();
        while wanted.is_empty() {
            let Some(piece) = self.read_piece()? else {
                self.report_gap(line::now_ns(), &mut wanted);
                break;
            };
            for line in piece {
                let Some(line) = line else {
                    self.is_after_gap = true;
                    continue;
                };
                self.report_gap(line.at_ns, &mut wanted);
                if self.wants(&line) {
                    wanted.push(line);
                }
            }
        }
        Ok(wanted)
    }

    /// As a line, a gap counts only if it lies in the part of the log that was asked for.
    fn report_gap(&mut self, at_ns: u64, wanted: &mut Vec<LogLine>) {
        if !std::mem::take(&mut self.is_after_gap) {
            return;
        }
        let gap = LogLine {
            at_ns,
            stream: Stream::Stderr,
            whole: true,
            content: GAP.into(),
        };
        if self.wants(&gap) {
            self.has_gap = true;
            wanted.push(gap);
        }
    }

    fn wants(&mut self, line: &LogLine) -> bool {
        if self.skip > 0 {
            self.skip -= usize::from(line.whole);
            return false;
        }
        self.since_ns.is_none_or(|since| line.at_ns >= since)
    }

    /// The next lines, with `None` for anything else; `None` at the end of the log.
    fn read_piece(&mut self) -> io::Result<Option<Vec<Option<LogLine>>>> {
        let Some(at) = &mut self.at else {
            self.at = open_files(&self.directory)?.into_iter().next();
            self.is_after_gap |= self.at.is_some() && self.directory.join(DISCARDED).exists();
            return Ok(self.at.is_some().then(Vec::new));
        };
        let mut bytes = vec![0; READ_SIZE];
        let read = at.file.read_at(&mut bytes, at.offset)?;
        bytes.truncate(read);
        if read > 0 && at.skip_hole(&bytes)? {
            return Ok(Some(vec![None]));
        }
        match line::parse_lines(&bytes) {
            (_, 0) if read >= MAX_LINE_LEN => {
                at.offset += read as u64;
                Ok(Some(vec![None]))
            }
            (_, 0) => Ok(self.leave_file(read as u64)?.then(Vec::new)),
            (lines, used) => {
                at.offset += used as u64;
                Ok(Some(lines))
            }
        }
    }

    /// Goes on to the next file of a split log. `rest` is the unfinished line at the end of this one.
    /// Returns whether there is more to read.
    fn leave_file(&mut self, rest: u64) -> io::Result<bool> {
        let Some(at) = &self.at else { return Ok(false) };
        let files = open_files(&self.directory)?;
        let own = files.iter().position(|it| it.inode == at.inode);
        let Some(next) = files.into_iter().nth(own.map_or(0, |it| it + 1)) else {
            return Ok(false);
        };
        // The writer may have added to this file just before it began the next.
        if at.file.metadata()?.len() <= at.offset + rest {
            self.is_after_gap |= own.is_none() || rest > 0;
            self.at = Some(next);
        }
        Ok(true)
    }
}

impl Open {
    /// Moves past a hole at the offset, from which `bytes` were read. Returns whether there is one.
    ///
    /// A hole that was punched during that read may have zeroed any part of `bytes`. It grows from
    /// the start of the file, and no line begins with a zero, so reading the first byte again tells.
    fn skip_hole(&mut self, bytes: &[u8]) -> io::Result<bool> {
        let mut first = [1];
        self.file.read_at(&mut first, self.offset)?;
        if first != [0] {
            return Ok(false);
        }
        let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
        let data = seek(&self.file, SeekFrom::Data(self.offset)).unwrap_or(0);
        self.offset = data.max(self.offset + zeros.max(1) as u64);
        Ok(true)
    }
}
