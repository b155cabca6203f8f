//! Writes a task's output in the CRI log format, and rotates full files by renaming them.
//!
//! On a full disk, output is dropped and counted. A slow disk blocks the writer.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::private_dir::inherited_mode;
use crate::runtime::logs::line::{MAX_CONTENT, Stream, head};
use crate::runtime::logs::{MAX_FILES, file_path, shift_files};

/// How long the start of a line waits for its end. A progress bar has none, and an ordinary line
/// should not be split between two writes.
const PARTIAL_DELAY: Duration = Duration::from_millis(250);

/// Both streams of one run, into one file.
#[derive(Debug)]
pub(super) struct LogWriter {
    directory: PathBuf,
    file: File,
    /// Bytes in the present file, up to the end of its last line.
    size: u64,
    max_bytes: u64,
    files: u32,
    stdout: Vec<u8>,
    stderr: Vec<u8>,
    /// When the unfinished lines in those two are written.
    partial_at: Option<Instant>,
    /// Formatted lines not yet written.
    lines: Vec<u8>,
    /// How much of the task's own output is in `lines`.
    content: u64,
    /// Lost since the last marker line.
    dropped: u64,
    /// Lost in all.
    dropped_total: u64,
}

impl LogWriter {
    /// Opens the log in `directory`, which is made if it is missing.
    pub(super) fn open(directory: &Path, max_bytes: u64, files: u32) -> io::Result<Self> {
        DirBuilder::new()
            .recursive(true)
            .mode(inherited_mode(directory, 0o755))
            .create(directory)?;
        let file = open_append(&file_path(directory, 0))?;
        let size = file.metadata()?.len();
        Ok(Self {
            directory: directory.to_owned(),
            file,
            size,
            max_bytes: max_bytes.max(1),
            files: files.clamp(1, MAX_FILES),
            stdout: Vec::new(),
            stderr: Vec::new(),
            partial_at: None,
            lines: Vec::new(),
            content: 0,
            dropped: 0,
            dropped_total: 0,
        })
    }

    /// Appends task output. Complete lines are written immediately.
    pub(super) fn write(&mut self, stream: Stream, bytes: &[u8], at_ns: u64) {
        let mut rest = std::mem::take(self.partial(stream));
        rest.extend_from_slice(bytes);
        let mut at = 0;
        loop {
            let piece = rest.get(at..).unwrap_or_default();
            match piece
                .iter()
                .take(MAX_CONTENT + 1)
                .position(|byte| *byte == b'\n')
            {
                Some(end) => {
                    self.line(stream, piece.get(..end).unwrap_or_default(), true, at_ns);
                    at += end + 1;
                }
                None if piece.len() > MAX_CONTENT => {
                    let part = piece.get(..MAX_CONTENT).unwrap_or_default();
                    self.line(stream, part, false, at_ns);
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
    pub(super) fn partial_at(&self) -> Option<Instant> {
        self.partial_at
    }

    /// Writes the unfinished line of each stream, up to its last whole character.
    pub(super) fn write_partial(&mut self, at_ns: u64) {
        self.partial_at = None;
        for stream in [Stream::Stdout, Stream::Stderr] {
            let mut part = std::mem::take(self.partial(stream));
            let cut = part.utf8_chunks().last().map_or(0, |it| it.invalid().len());
            *self.partial(stream) = part.split_off(part.len() - cut);
            if !part.is_empty() {
                self.line(stream, &part, false, at_ns);
            }
        }
        self.flush();
    }

    /// Writes the unterminated last line of each stream.
    pub(super) fn finish(&mut self, at_ns: u64) {
        for stream in [Stream::Stdout, Stream::Stderr] {
            let rest = std::mem::take(self.partial(stream));
            if !rest.is_empty() {
                self.line(stream, &rest, false, at_ns);
            }
        }
        self.flush();
    }

    /// The bytes of output that were dropped.
    pub(super) fn dropped_total(&self) -> u64 {
        self.dropped_total
    }

    fn partial(&mut self, stream: Stream) -> &mut Vec<u8> {
        match stream {
            Stream::Stdout => &mut self.stdout,
            Stream::Stderr => &mut self.stderr,
        }
    }

    fn line(&mut self, stream: Stream, content: &[u8], whole: bool, at_ns: u64) {
        let head = head(at_ns, stream, whole);
        let length = size(&head) + size(content) + 1;
        let after = self.size + size(&self.lines) + length;
        if after > self.max_bytes && self.size + size(&self.lines) > 0 {
            self.flush();
            self.rotate();
        }
        if self.dropped > 0 && self.lines.is_empty() {
            let text = format!(
                "[mete: {} bytes of output dropped: the disk is full]",
                self.dropped
            );
            self.lines.extend(crate::runtime::logs::line::head(
                at_ns,
                Stream::Stderr,
                true,
            ));
            self.lines.extend(text.as_bytes());
            self.lines.push(b'\n');
        }
        self.lines.extend(head);
        self.lines.extend_from_slice(content);
        self.lines.push(b'\n');
        self.content += size(content) + u64::from(whole);
    }

    fn flush(&mut self) {
        if self.lines.is_empty() {
            return;
        }
        match self.file.write_all(&self.lines) {
            Ok(()) => {
                self.size += size(&self.lines);
                self.dropped = 0;
            }
            Err(_full) => {
                // A partial line would merge with the next one.
                let _best_effort = self.file.set_len(self.size);
                self.dropped += self.content;
                self.dropped_total += self.content;
            }
        }
        self.lines.clear();
        self.content = 0;
    }

    fn rotate(&mut self) {
        if shift_files(&self.directory, self.files).is_err() {
            // Continuing in an oversized file loses nothing; the next line tries again.
            return;
        }
        if let Ok(file) = open_append(&file_path(&self.directory, 0)) {
            self.file = file;
            self.size = 0;
        }
    }
}

fn open_append(path: &Path) -> io::Result<File> {
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(inherited_mode(path, 0o644))
        .open(path)
}

fn size(bytes: &[u8]) -> u64 {
    u64::try_from(bytes.len()).unwrap_or(u64::MAX)
}
