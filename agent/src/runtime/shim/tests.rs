//! Tests the log writer.

use mete_test_support::SmallDisk;

use super::log::LogWriter;
use crate::runtime::logs::attachment::Attachment;
use crate::runtime::logs::{Begin, LogLine, LogReader, Stream};

#[test]
fn full_disk_reports_dropped_output() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(directory.path(), 64) else {
        return;
    };
    let path = disk.path();
    let mut log = LogWriter::open(path, 0).expect("room for an empty file");
    let filler = path.join("filler");
    log.write(Stream::Stdout, b"before\n", 1);
    std::fs::write(&filler, vec![0; 80 << 10]).expect_err("less room than that");

    log.write(Stream::Stdout, &[b'x'; 9_999], 2);
    log.write(Stream::Stdout, b"\n", 2);
    std::fs::remove_file(&filler).expect("there");
    log.write(Stream::Stdout, b"after\n", 3);
    log.finish(4);

    assert_eq!(log.dropped_total(), 10_000, "the line and its end");
    let mut reader = LogReader::open(path, Begin::default()).expect("readable");
    let lines = reader.read().expect("readable");
    let text = String::from_utf8(lines.iter().flat_map(LogLine::bytes).collect()).expect("text");
    assert_eq!(text, "before\n[mete: output is missing here]\nafter\n");
}

#[test]
fn full_disk_holds_attached_task() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let Some(disk) = SmallDisk::mount(directory.path(), 64) else {
        return;
    };
    let (path, filler) = (disk.path().join("log"), disk.path().join("filler"));
    Attachment::beside(&path).create().expect("room");
    let mut log = LogWriter::open(&path, 0).expect("room for an empty file");
    log.write(Stream::Stdout, b"before\n", 1);
    std::fs::write(&filler, vec![0; 80 << 10]).expect_err("less room than that");

    log.write(Stream::Stdout, &b"x\n".repeat(500), 2);
    assert!(log.is_behind());
    std::fs::remove_file(&filler).expect("there");
    assert!(!log.is_behind());

    let mut reader = LogReader::open(&path, Begin::default()).expect("readable");
    assert_eq!(reader.read().expect("readable").len(), 501);
    assert!(!reader.has_gap() && log.dropped_total() == 0);
}

#[test]
fn unfinished_line_is_written_up_to_a_whole_character() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut log = LogWriter::open(directory.path(), 0).expect("a log");
    let (start, rest) = "\r50%█\n".as_bytes().split_at(5);
    log.write(Stream::Stderr, start, 1);
    let due = log.partial_at().expect("a timer");
    log.write(Stream::Stdout, b"line\n", 2);
    assert_eq!(
        log.partial_at(),
        Some(due),
        "other output does not delay it"
    );
    log.write_partial(3);
    log.write(Stream::Stderr, rest, 4);

    assert_eq!(log.partial_at(), None);
    let mut reader = LogReader::open(directory.path(), Begin::default()).expect("readable");
    let lines = reader.read().expect("readable");
    assert_eq!(
        Vec::from_iter(lines.iter().map(LogLine::bytes)),
        ["line\n", "\r50%", "█\n"].map(str::as_bytes)
    );
    log.write(Stream::Stdout, b"last", 5);
    log.finish(6);
    let tail = Begin {
        tail: Some(1),
        since_ns: None,
    };
    let lines = LogReader::open(directory.path(), tail)
        .and_then(|mut it| it.read())
        .expect("readable");
    assert_eq!(Vec::from_iter(lines.iter().map(LogLine::bytes)), [b"last"]);
}
