//! Writes a task's output in the CRI log format, and decides when the task must wait for its client.
//!
//! Without a client, output that a full disk refuses is dropped and counted. A slow disk blocks the
//! writer.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::private_dir::inherited_mode;
use crate::runtime::logs::attachment::Attachment;
use crate::runtime::logs::line::{Head, MAX_CONTENT, Stream};
use crate::runtime::logs::{CURRENT, trim};

/// How far a task may be ahead of its client. It is several times what the client reads between two
/// reports, so that a quick client never holds up the task.
const WINDOW: u64 = 16 << 20;

/// How long the start of a line waits for its end. A progress bar has none, and an ordinary line
/// should not be split between two writes.
const PARTIAL_DELAY: Duration = Duration::from_millis(250);

/// Both streams of one run, into one file.
#[derive(Debug)]
pub(crate) struct LogWriter {
    directory: PathBuf,
    file: File,
    /// Bytes in the file, without any of `lines`.
    size: u64,
    /// The most output to keep; 0 = all.
    limit: u64,
    /// The size at which the log was last trimmed.
    trimmed_at: u64,
    /// `None` once the task must not wait any more.
    client: Option<Attachment>,
    /// The size up to which the task may write without asking how far the client is.
    allowed: u64,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    /// When the unfinished lines in those two are written.
    partial_at: Option<Instant>,
    /// Formatted lines not yet written.
    lines: Vec<u8>,
    /// How much of `lines` the disk took before it was full.
    written: usize,
    /// How much of the task's own output is in `lines`.
    content: u64,
    /// Lost in all.
    dropped_total: u64,
}

impl LogWriter {
    /// Opens the log in `directory`, which is made if it is missing.
    pub(crate) fn open(directory: &Path, limit: u64) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(inherited_mode(directory, 0o755))
            .create(directory)?;
        let path = directory.join(CURRENT);
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(inherited_mode(&path, 0o644))
            .open(path)?;
        let size = file.metadata()?.len();
        Ok(Self {
            directory: directory.to_owned(),
            file,
            size,
            limit,
            trimmed_at: 0,
            client: Some(Attachment::beside(directory)),
            allowed: WINDOW,
            stdout: Vec::new(),
            stderr: Vec::new(),
            partial_at: None,
            lines: Vec::new(),
            written: 0,
            content: 0,
            dropped_total: 0,
        })
    }

    /// Appends task output. Complete lines are written immediately.
    pub(crate) fn write(&mut self, stream: Stream, bytes: &[u8], at_ns: u64) {
        let mut rest = std::mem::take(self.partial(stream));
        rest.extend_from_slice(bytes);
        let head = Head::new(at_ns, stream);
        let mut at = 0;
        loop {
            let piece = rest.get(at..).unwrap_or_default();
            match memchr::memchr(b'\n', piece).filter(|end| *end <= MAX_CONTENT) {
                Some(end) => {
                    self.line(&head, piece.get(..end).unwrap_or_default(), true);
                    at += end + 1;
                }
                None if piece.len() > MAX_CONTENT => {
                    let part = piece.get(..MAX_CONTENT).unwrap_or_default();
                    self.line(&head, part, false);
                    at += MAX_CONTENT;
                }
                None => break,
            }
        }
        rest.drain(..at.min(rest.len()));
        *self.partial(stream) = rest;
        // Only the end of a waiting line restarts the delay, or a busy progress bar would never appear.
        let is_only_line = self.stdout.is_empty() || self.stderr.is_empty();
        let has_rest = !self.partial(stream).is_empty();
        if self.stdout.is_empty() && self.stderr.is_empty() {
            self.partial_at = None;
        } else if self.partial_at.is_none() || (at > 0 && has_rest && is_only_line) {
            self.partial_at = Some(Instant::now() + PARTIAL_DELAY);
        }
        self.flush();
    }

    /// When [`Self::write_partial`] is due.
    pub(crate) fn partial_at(&self) -> Option<Instant> {
        self.partial_at
    }

    /// Writes the unfinished line of each stream, up to its last whole character.
    pub(crate) fn write_partial(&mut self, at_ns: u64) {
        self.partial_at = None;
        for stream in [Stream::Stdout, Stream::Stderr] {
            let mut part = std::mem::take(self.partial(stream));
            let cut = part.utf8_chunks().last().map_or(0, |it| it.invalid().len());
            *self.partial(stream) = part.split_off(part.len() - cut);
            if !part.is_empty() {
                self.line(&Head::new(at_ns, stream), &part, false);
            }
        }
        self.flush();
    }

    /// Writes the unterminated last line of each stream.
    pub(crate) fn finish(&mut self, at_ns: u64) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let rest = std::mem::take(self.partial(stream));
            if !rest.is_empty() {
                self.line(&Head::new(at_ns, stream), &rest, false);
            }
        }
        self.flush();
    }

    /// Whether the task must wait: its client is too far behind, or the disk has no room for output
    /// that the client has yet to get.
    pub(crate) fn is_behind(&mut self) -> bool {
        self.flush();
        if self.size >= self.allowed {
            self.allowed = self.delivered().unwrap_or(self.size).saturating_add(WINDOW);
        }
        self.size >= self.allowed || self.content > 0
    }

    /// Lets what is left of an ended task write as much as the disk takes.
    pub(crate) fn lift_window(&mut self) {
        self.allowed = u64::MAX;
    }

    /// Lets a task that is being stopped write without waiting, so that it can use its grace period.
    pub(crate) fn stop_waiting(&mut self) {
        self.client = None;
    }

    fn delivered(&self) -> Option<u64> {
        self.client.as_ref()?.delivered()
    }

    /// The bytes of output that were dropped.
    pub(crate) fn dropped_total(&self) -> u64 {
        self.dropped_total
    }

    fn partial(&mut self, stream: Stream) -> &mut Vec<u8> {
        match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        }
    }

    fn line(&mut self, head: &Head, content: &[u8], whole: bool) {
        head.write(content, whole, &mut self.lines);
        self.content += content.len() as u64 + u64::from(whole);
    }

    fn flush(&mut self) {
        while let Some(rest @ [_, ..]) = self.lines.get(self.written..) {
            match self.file.write(rest) {
                Ok(written @ 1..) => self.written += written,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Ok(0) | Err(_) if self.delivered().is_some() => return,
                Ok(0) | Err(_) => return self.drop_lines(),
            }
        }
        self.size += self.lines.len() as u64;
        self.lines.clear();
        (self.written, self.content) = (0, 0);
        if self.limit > 0 && self.size - self.trimmed_at > self.limit / 4 {
            self.trimmed_at = self.size;
            let _keeps_all = trim(&self.directory, self.limit);
        }
    }

    fn drop_lines(&mut self) {
        // A torn line would merge with the next one.
        let _best_effort = self.file.set_len(self.size);
        self.dropped_total += self.content;
        (self.written, self.content) = (0, 0);
        // Readers take an empty line for a gap.
        self.lines = vec![b'\n'];
    }
}
