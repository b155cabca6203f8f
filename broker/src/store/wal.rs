//! A write-ahead log (WAL) in front of sled, in a preallocated file that is reused circularly.
//!
//! A sled flush wakes a thread pool and grows a file, which forces a metadata sync. A WAL commit is
//! one write and one `fdatasync` in existing blocks. sled receives the same changes afterwards and
//! is flushed once per *round*, when the file is full and writing wraps to its start.
//!
//! Frames are checksummed and numbered without gaps. sled records the last frame that it has on
//! disk, and a round starts with the next number, so a leftover frame never looks current.
//!
//! ```text
//! frame  length u32 of what follows the CRC32C, CRC32C, form u8, number u64, newest u64, changes
//! change 1, key length u16, key, value length u32, value; or 0, key length u16, key
//! ```

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::store::chunk::Key;

/// The file's name in the generation's directory.
pub(super) const NAME: &str = "journal";

/// The frame format version.
const FORM: u8 = 1;

/// Length and CRC32C.
const SEAL_BYTES: usize = 4 + 4;
/// Form, number, newest.
const HEAD_BYTES: usize = 1 + 8 + 8;

const REMOVED: u8 = 0;
const WRITTEN: u8 = 1;

/// A record written, or removed.
pub(super) type Change = (Key, Option<Vec<u8>>);

/// Changes that were made durable together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    /// Its sequence number within the generation.
    pub(super) number: u64,
    /// The write sequence of the newest record at that time.
    pub(super) newest: u64,
    /// In order.
    pub(super) changes: Vec<Change>,
}

/// The open file.
#[derive(Debug)]
pub(super) struct Wal {
    file: File,
    bytes: u64,
    /// Where the next frame goes.
    end: u64,
    /// Number of the last frame.
    number: u64,
}

impl Wal {
    /// Opens the WAL in `dir`, or makes one of `bytes` bytes. Its name is durable once the
    /// directory is synced.
    pub(super) fn open(dir: &Path, bytes: usize) -> io::Result<Self> {
        let path = dir.join(NAME);
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(true).truncate(false);
        let file = options.open(path)?;
        let mut length = file.metadata()?.len();
        if length == 0 {
            // Write zeros instead of `fallocate`, or each block's first write would change file
            // metadata. One large write would leave large folios in the page cache, and the kernel
            // walks a whole folio for each commit.
            let zeros = [0; 16 << 10];
            for at in (0..bytes).step_by(zeros.len()) {
                file.write_all_at(&zeros[..zeros.len().min(bytes - at)], at as u64)?;
            }
            file.sync_all()?;
            length = bytes as u64;
        }
        Ok(Self {
            file,
            bytes: length,
            end: 0,
            number: 0,
        })
    }

    /// The intact frames after number `after`.
    pub(super) fn read_after(&self, after: u64) -> io::Result<Vec<Frame>> {
        let length = usize::try_from(self.bytes).unwrap_or(usize::MAX);
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, 0)?;
        let (mut rest, mut frames, mut expected) = (bytes.as_slice(), Vec::new(), after + 1);
        while let Some((frame, tail)) = decode(rest).filter(|(it, _)| it.number == expected) {
            frames.push(frame);
            rest = tail;
            expected += 1;
        }
        Ok(frames)
    }

    /// Number of the last frame.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// The file was created but never preallocated, so it is unusable.
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Wraps to the start of the file. sled must have flushed all earlier frames.
    pub(super) fn begin_round(&mut self) {
        self.end = 0;
    }

    /// Skips ahead to a number that no frame in the file can have, even a damaged one.
    pub(super) fn skip_numbers_above(&mut self, number: u64) {
        // No file holds as many frames as it has bytes.
        self.number = number.saturating_add(self.bytes);
    }

    /// Makes the writes durable as one frame. False, and nothing done, if the round has no space
    /// left for them.
    pub(super) fn write(&mut self, newest: u64, writes: &[Vec<Change>]) -> io::Result<bool> {
        let number = self.number + 1;
        let frame = encode(number, newest, writes);
        let end = self.end + frame.len() as u64;
        if end > self.bytes {
            return Ok(false);
        }
        self.file.write_all_at(&frame, self.end)?;
        self.file.sync_data()?;
        (self.end, self.number) = (end, number);
        Ok(true)
    }
}

fn encode(number: u64, newest: u64, writes: &[Vec<Change>]) -> Vec<u8> {
    let changes = writes.iter().flatten();
    let content = |(key, value): &Change| 7 + key.len() + value.as_ref().map_or(0, Vec::len);
    let content: usize = changes.clone().map(content).sum();
    let mut out = Vec::with_capacity(SEAL_BYTES + HEAD_BYTES + content);
    out.extend_from_slice(&[0; SEAL_BYTES]);
    out.push(FORM);
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&newest.to_le_bytes());
    for (key, value) in changes {
        out.push(if value.is_some() { WRITTEN } else { REMOVED });
        // Keys of the log have 13 bytes, others a dozen letters; values end at 7 KB.
        let length = u16::try_from(key.len()).unwrap_or(u16::MAX);
        out.extend_from_slice(&length.to_le_bytes());
        out.extend_from_slice(key);
        if let Some(value) = value {
            let length = u32::try_from(value.len()).unwrap_or(u32::MAX);
            out.extend_from_slice(&length.to_le_bytes());
            out.extend_from_slice(value);
        }
    }
    if let Some((seal, body)) = out.split_first_chunk_mut::<SEAL_BYTES>() {
        let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_le_bytes();
        let checksum = crc32c::crc32c(body).to_le_bytes();
        let [a, b, c, d] = length;
        let [e, f, g, h] = checksum;
        *seal = [a, b, c, d, e, f, g, h];
    }
    out
}

/// The frame at the beginning of `bytes`, if a whole one is there, and what follows it.
fn decode(bytes: &[u8]) -> Option<(Frame, &[u8])> {
    let mut rest = bytes;
    let length = u32::from_le_bytes(take(&mut rest)?);
    let checksum = u32::from_le_bytes(take(&mut rest)?);
    let (mut body, tail) = rest.split_at_checked(usize::try_from(length).ok()?)?;
    if body.len() < HEAD_BYTES || crc32c::crc32c(body) != checksum {
        return None;
    }
    let [form] = take(&mut body)?;
    let number = u64::from_le_bytes(take(&mut body)?);
    let newest = u64::from_le_bytes(take(&mut body)?);
    let mut changes = Vec::new();
    while !body.is_empty() {
        let [kind] = take(&mut body)?;
        let length = u16::from_le_bytes(take(&mut body)?);
        let key = take_bytes(&mut body, usize::from(length))?;
        let value = match kind {
            WRITTEN => {
                let length = u32::from_le_bytes(take(&mut body)?);
                Some(take_bytes(&mut body, usize::try_from(length).ok()?)?)
            }
            REMOVED => None,
            _ => return None,
        };
        changes.push((key, value));
    }
    let frame = Frame {
        number,
        newest,
        changes,
    };
    (form == FORM).then_some((frame, tail))
}

fn take<const N: usize>(from: &mut &[u8]) -> Option<[u8; N]> {
    let (head, rest) = from.split_first_chunk::<N>()?;
    *from = rest;
    Some(*head)
}

fn take_bytes(from: &mut &[u8], count: usize) -> Option<Vec<u8>> {
    let (head, rest) = from.split_at_checked(count)?;
    *from = rest;
    Some(head.to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(number: u64) -> Vec<Change> {
        let key = number.to_be_bytes().to_vec();
        let value = vec![number.to_le_bytes()[0]; 300];
        vec![(key, Some(value)), (b"gone".to_vec(), None)]
    }

    fn numbers(journal: &Wal, after: u64) -> Vec<u64> {
        let frames = journal.read_after(after).expect("readable");
        for frame in &frames {
            assert_eq!(frame.changes, changes(frame.number));
            assert_eq!(frame.newest, frame.number * 10);
        }
        frames.iter().map(|frame| frame.number).collect()
    }

    fn write(journal: &mut Wal) -> bool {
        let number = journal.number() + 1;
        let written = journal.write(number * 10, &[changes(number)]);
        written.expect("room on the disk")
    }

    #[test]
    fn replay_skips_torn_and_stale_frames() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut journal = Wal::open(dir.path(), 2_000).expect("room");
        assert_eq!(numbers(&journal, 0), [0; 0]);
        while write(&mut journal) {}
        assert_eq!(numbers(&journal, 0), [1, 2, 3, 4, 5]);
        // sled has flushed them, so the next round overwrites them with frames of the same length.
        journal.begin_round();
        assert_eq!(numbers(&journal, 5), [0; 0]);
        assert!(write(&mut journal) && write(&mut journal));
        assert_eq!(numbers(&journal, 5), [6, 7]);

        let mut reopened = Wal::open(dir.path(), 70).expect("it is there");
        assert_eq!(numbers(&reopened, 5), [6, 7]);
        let second = encode(6, 60, &[changes(6)]).len() as u64;
        journal
            .file
            .write_all_at(&[0xff], second + 40)
            .expect("room");
        assert_eq!(numbers(&reopened, 5), [6]);

        // After corruption, old frames further on must not appear to follow the new ones.
        reopened.skip_numbers_above(5);
        assert!(write(&mut reopened));
        assert_eq!(
            numbers(&reopened, reopened.number() - 1),
            [reopened.number()]
        );
    }

    #[test]
    fn arbitrary_bytes_never_panic() {
        let encoded = encode(1, 1, &[changes(1)]);
        for length in 0..encoded.len() {
            assert_eq!(decode(&encoded[..length]), None);
        }
        for at in 0..encoded.len() {
            let mut damaged = encoded.clone();
            damaged[at] ^= 0x81;
            assert_eq!(decode(&damaged), None);
        }
        // A valid checksum over an invalid body.
        for length in HEAD_BYTES..60 {
            let body = vec![1; length];
            let mut frame = u32::try_from(length).expect("small").to_le_bytes().to_vec();
            frame.extend_from_slice(&crc32c::crc32c(&body).to_le_bytes());
            frame.extend_from_slice(&body);
            assert!(decode(&frame).is_none_or(|(frame, _)| frame.changes.is_empty()));
        }
    }

    /// Frames of earlier releases must stay readable.
    #[test]
    fn disk_format_is_stable() {
        let changes = vec![
            (b"e".to_vec(), Some(b"value".to_vec())),
            (b"m".to_vec(), None),
        ];
        let frame = encode(3, 9, &[changes]);
        let checksum = &frame[4..8];
        let expected = [
            &[34, 0, 0, 0],
            checksum,
            &[1],
            &[3, 0, 0, 0, 0, 0, 0, 0],
            &[9, 0, 0, 0, 0, 0, 0, 0],
            &[1, 1, 0, b'e', 5, 0, 0, 0],
            b"value",
            &[0, 1, 0, b'm'],
        ]
        .concat();
        assert_eq!(frame.len(), expected.len());
        assert_eq!(frame[8..], expected[8..]);
    }
}
