//! Tests the log reader against the writer.

use std::os::unix::fs::FileExt;
use std::time::SystemTime;

use mete_proto::exec::DETACH_AFTER;
use tempfile::TempDir;

use super::attachment::ATTACHMENT_FILE;
use super::*;
use crate::runtime::shim::log::LogWriter;

const GAP: &str = "[mete: output is missing here]";

/// A task's directory and the writer of its log.
struct Log {
    task: TempDir,
    writer: LogWriter,
}

impl Log {
    fn new(limit: u64) -> Self {
        let task = tempfile::tempdir().expect("a temporary directory");
        let writer = LogWriter::open(&task.path().join("log"), limit).expect("writable");
        Self { task, writer }
    }

    fn path(&self) -> PathBuf {
        self.task.path().join("log")
    }

    /// Writes each number as a line, at that many nanoseconds.
    fn write(&mut self, numbers: impl IntoIterator<Item = u64>) {
        for number in numbers {
            let line = format!("{number}\n");
            self.writer.write(Stream::Stdout, line.as_bytes(), number);
        }
    }

    fn open(&self, tail: Option<usize>, since_ns: Option<u64>) -> LogReader {
        LogReader::open(&self.path(), Begin { tail, since_ns }).expect("readable")
    }

    /// Like another process that has only the position.
    fn resume(&self, reader: &LogReader) -> LogReader {
        LogReader::resume(&self.path(), reader.position().expect("has read")).expect("readable")
    }
}

fn all(reader: &mut LogReader) -> Vec<u8> {
    let batches = std::iter::repeat_with(|| reader.read().expect("readable"));
    let lines = batches.take_while(|it| !it.is_empty()).flatten();
    lines.flat_map(|it| it.bytes()).collect()
}

fn text(reader: &mut LogReader) -> String {
    String::from_utf8(all(reader)).expect("text")
}

fn lines(numbers: impl IntoIterator<Item = u64>) -> String {
    numbers.into_iter().map(|it| format!("{it}\n")).collect()
}

#[test]
fn binary_output_round_trips() {
    let mut log = Log::new(0);
    let mut wrote: Vec<u8> = (0..=255).cycle().take(100_000).collect();
    wrote.extend(vec![0; 500_000]);

    for piece in wrote.chunks(777) {
        log.writer.write(Stream::Stdout, piece, 1);
    }
    log.writer.finish(2);

    assert_eq!(all(&mut log.open(None, None)), wrote);
    let text = std::fs::read(log.path().join(CURRENT)).expect("readable");
    let longest = text.split(|byte| *byte == b'\n').map(<[u8]>::len).max();
    assert!(
        longest < Some(17 << 10),
        "lines are split at 16 KiB: {longest:?}"
    );
}

#[test]
fn quick_reader_misses_nothing_of_a_limited_log() {
    let mut log = Log::new(64 << 10);
    let (mut reader, mut read) = (log.open(None, None), String::new());

    for start in (0..20_000).step_by(500) {
        log.write(start..start + 500);
        read += &text(&mut reader);
        reader = log.resume(&reader);
    }

    assert_eq!((read, reader.has_gap()), (lines(0..20_000), false));
    assert!(stored(&log.path()) < 200 << 10);
}

#[test]
fn slow_reader_meets_a_gap() {
    let mut log = Log::new(64 << 10);
    log.write([0]);
    let mut reader = log.open(None, None);
    assert_eq!(text(&mut reader), "0\n");
    let mut resumed = log.resume(&reader);

    log.write(1..20_000);

    for reader in [&mut reader, &mut resumed, &mut log.open(None, None)] {
        let text = text(reader);
        let rest = text.strip_prefix(&format!("{GAP}\n")).expect("a gap");
        assert_eq!(rest, lines(20_000 - rest.lines().count() as u64..20_000));
        assert!(log.resume(reader).has_gap());
    }
    for (tail, since_ns, has_gap) in [
        (Some(1000), None, false),
        (Some(19_000), None, true),
        (None, Some(19_000), false),
        (None, Some(1000), true),
    ] {
        let mut reader = log.open(tail, since_ns);
        assert_eq!(text(&mut reader).contains(GAP), has_gap);
        assert_eq!(reader.has_gap(), has_gap, "{tail:?} {since_ns:?}");
    }
}

#[test]
fn damage_is_a_gap() {
    let mut log = Log::new(0);
    log.write(1..=3);
    let file = File::options().write(true).open(log.path().join(CURRENT));
    let second_line = size(&log.path()) / 3;
    file.and_then(|it| it.write_all_at(b"?", second_line))
        .expect("writable");

    assert_eq!(text(&mut log.open(None, None)), format!("1\n{GAP}\n3\n"));
}

#[test]
fn tail_and_since_filter_lines() {
    let mut log = Log::new(0);
    log.write(1..=20_000);
    let read = |tail, since_ns| text(&mut log.open(tail, since_ns));

    // Around the lines that fit the first look back.
    for wanted in [0, 2, 19_999, 20_000, 30_000].into_iter().chain(1420..1430) {
        let first = 20_001_u64.saturating_sub(wanted).max(1);
        let tail = usize::try_from(wanted).ok();
        assert_eq!(read(tail, None), lines(first..=20_000), "{wanted}");
        assert_eq!(read(None, Some(first)), lines(first..=20_000), "{wanted}");
    }
    assert_eq!(read(Some(3), Some(19_999)), "19999\n20000\n");
    assert_eq!(read(Some(1), Some(19_999)), "20000\n");
}

#[test]
fn follows_log_created_later() {
    let task = tempfile::tempdir().expect("a temporary directory");
    let mut reader = LogReader::open(task.path(), Begin::default()).expect("not there yet");
    assert_eq!(all(&mut reader), b"");

    let mut writer = LogWriter::open(task.path(), 0).expect("writable");
    writer.write(Stream::Stderr, b"now\n", 1);

    assert_eq!(all(&mut reader), b"now\n");
}

#[test]
fn follows_split_log() {
    let mut log = Log::new(0);
    let mut follower = log.open(None, None);
    let directory = log.path();
    let rename = |from, to| std::fs::rename(directory.join(from), directory.join(to));
    for number in 1..=3 {
        log.write([number]);
        assert_eq!(text(&mut follower), lines([number]));
        if number < 3 {
            drop(rename("log.1", "log.2"));
            rename("log", "log.1").expect("a log");
            log.writer = LogWriter::open(&directory, 0).expect("writable");
        }
    }

    assert_eq!(text(&mut log.open(None, None)), lines(1..=3));
    assert_eq!(text(&mut log.open(Some(2), None)), lines(2..=3));
    rename("log.2", "discarded").expect("a log");
    assert_eq!(text(&mut log.open(None, None)), format!("{GAP}\n2\n3\n"));
}

#[test]
fn task_waits_for_its_client_until_that_is_gone() {
    let mut log = Log::new(64 << 10);
    let client = Attachment::beside(&log.path());
    client.create().expect("writable");
    let write_until_held = |log: &mut Log| {
        (0..20).find(|_| {
            log.writer.write(Stream::Stdout, &[b'x'; 1 << 20], 1);
            log.writer.is_behind()
        })
    };

    assert!(write_until_held(&mut log).is_some());
    let mut reader = log.open(None, None);
    assert!(all(&mut reader).len() > 15 << 20 && !reader.has_gap());
    client.renew(size(&log.path())).expect("writable");
    assert!(!log.writer.is_behind());

    assert!(write_until_held(&mut log).is_some());
    let file = File::open(log.task.path().join(ATTACHMENT_FILE)).expect("attached");
    file.set_modified(SystemTime::now() - DETACH_AFTER)
        .expect("writable");
    assert_eq!(write_until_held(&mut log), None);
    assert!(stored(&log.path()) < 1 << 20);
}
