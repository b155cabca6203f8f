//! The `FLUSHED` file, which records outside sled how far the log was flushed.
//!
//! sled treats damage in its newest segment as a torn write and silently drops the rest. This file
//! tells the two apart: it holds the write sequence of the newest flushed record, and a log that
//! ends before it has lost data. It needs no sync, because it is written after the flush and can
//! only lag.
//!
//! Bootstrap writes and syncs both slots; afterwards they are overwritten in turn, so a power cut
//! tears at most one. If the file is missing or has no valid slot, the same cause may have damaged
//! the log, and the store refuses to open until an operator writes [`ACCEPT`] into the file.
//!
//! ```text
//! FLUSHED  two slots, written in turn: sequence u64, CRC32C
//! ```

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::store::{Fault, OpenError};

/// The file's name in the store's directory.
pub(super) const NAME: &str = "FLUSHED";
const SLOT_BYTES: usize = 12;
/// The text that an operator writes into the file to accept the log unverified.
pub(super) const ACCEPT: &str = "accept the log as it is";
/// Each slot has its own sector, even with 4 KiB sectors, so a torn write affects only one.
const SLOT_STRIDE: u64 = 4096;
/// The second slot's offset in older releases, used while the file is too short for the current
/// one.
const FORMER_STRIDE: usize = 512;

/// The content of the file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The newest sequence that was noted as flushed.
    Noted(u64),
    /// The operator's [`ACCEPT`].
    Accepted,
    /// No file.
    Missing,
    /// No slot has a valid checksum.
    Damaged,
}

/// The open file.
#[derive(Debug)]
pub(super) struct FlushMark {
    file: File,
    path: PathBuf,
    newest: u64,
    slot: u64,
}

impl FlushMark {
    /// Makes the mark, both slots written, and syncs it. Its name is durable once the directory is
    /// synced.
    pub(super) fn create(dir: &Path, sequence: u64) -> Result<Self, OpenError> {
        let path = dir.join(NAME);
        let file = File::create(&path).map_err(OpenError::io("create", &path))?;
        let sealed = seal(sequence);
        let written = [0, 1]
            .into_iter()
            .try_for_each(|slot| file.write_all_at(&sealed, slot * SLOT_STRIDE))
            .and_then(|()| file.sync_all());
        written.map_err(OpenError::io("write", &path))?;
        Ok(Self {
            file,
            path,
            newest: sequence,
            slot: 0,
        })
    }

    /// Opens the mark. `newest` is 0 if it has no valid slot; see [`inspect`].
    pub(super) fn open(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(NAME);
        let bytes = fs::read(&path).map_err(OpenError::io("read", &path))?;
        let slots = slots(&bytes);
        let newest = slots.iter().flatten().max().copied().unwrap_or(0);
        // Never overwrite the only valid slot.
        let slot = u64::from(slots.first().copied().flatten() == Some(newest));
        let opened = OpenOptions::new().write(true).open(&path);
        let file = opened.map_err(OpenError::io("open", &path))?;
        Ok(Self {
            file,
            path,
            newest,
            slot,
        })
    }

    /// The newest sequence that was noted as flushed; 0 if none.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// Records that the record with this sequence, and all before it, are flushed.
    pub(super) fn note(&mut self, sequence: u64) -> Result<(), Fault> {
        if sequence == self.newest {
            return Ok(());
        }
        let sealed = seal(sequence);
        let written = self.file.write_all_at(&sealed, self.slot * SLOT_STRIDE);
        written.map_err(Fault::io("write", &self.path))?;
        self.newest = sequence;
        self.slot = 1 - self.slot;
        Ok(())
    }
}

fn seal(sequence: u64) -> Vec<u8> {
    let bytes = sequence.to_le_bytes();
    [bytes.as_slice(), &crc32c::crc32c(&bytes).to_le_bytes()].concat()
}

/// Reads the file without opening it for writing.
pub(super) fn inspect(dir: &Path) -> Result<Found, OpenError> {
    let path = dir.join(NAME);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Missing),
        Err(error) => return Err(OpenError::io("read", &path)(error)),
    };
    if bytes.trim_ascii() == ACCEPT.as_bytes() {
        return Ok(Found::Accepted);
    }
    let newest = slots(&bytes).into_iter().flatten().max();
    Ok(newest.map_or(Found::Damaged, Found::Noted))
}

/// The sequence in each slot; `None` if the slot is corrupt.
fn slots(bytes: &[u8]) -> Vec<Option<u64>> {
    let sequence = |slot: &[u8]| {
        let slot = slot.get(..SLOT_BYTES)?;
        let sequence = u64::from_le_bytes(*slot.first_chunk()?);
        (seal(sequence) == slot).then_some(sequence)
    };
    let second = usize::try_from(SLOT_STRIDE).unwrap_or(usize::MAX);
    let second = if bytes.len() > second {
        second
    } else {
        FORMER_STRIDE
    };
    let slots = [bytes, bytes.get(second..).unwrap_or_default()];
    slots.map(sequence).to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_slot_falls_back_to_previous() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut mark = FlushMark::create(dir.path(), 0).expect("room");
        assert_eq!(inspect(dir.path()).expect("it is there"), Found::Noted(0));
        for sequence in [7, 8, 9] {
            mark.note(sequence).expect("room");
        }
        assert_eq!(
            FlushMark::open(dir.path()).expect("it is there").newest(),
            9
        );

        // The third note went into the first slot again.
        mark.file.write_all_at(b"torn", 0).expect("room");
        assert_eq!(
            FlushMark::open(dir.path()).expect("it is there").newest(),
            8
        );
    }

    #[test]
    fn only_valid_slot_is_not_overwritten() {
        for torn in [0, SLOT_STRIDE] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let mut mark = FlushMark::create(dir.path(), 7).expect("room");
            mark.note(8).expect("room");
            // All of a sector of 4 KiB.
            mark.file.write_all_at(&[0xff; 4096], torn).expect("room");
            let mut mark = FlushMark::open(dir.path()).expect("it is there");
            let before = mark.newest();
            mark.note(9).expect("room");
            // As if that write had been torn too.
            let slots = slots(&fs::read(dir.path().join(NAME)).expect("it is there"));
            assert_eq!(slots.iter().flatten().min(), Some(&before), "{slots:?}");
        }
    }

    #[test]
    fn old_slot_layout_is_supported() {
        for (first, second) in [(7, 8), (9, 8)] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let mut former = seal(first);
            former.resize(FORMER_STRIDE, 0);
            former.extend(seal(second));
            fs::write(dir.path().join(NAME), former).expect("room");
            let newest = first.max(second);
            assert_eq!(
                inspect(dir.path()).expect("it is there"),
                Found::Noted(newest)
            );
            let mut mark = FlushMark::open(dir.path()).expect("it is there");
            for sequence in 10..14 {
                mark.note(sequence).expect("room");
                let noted = Found::Noted(sequence);
                assert_eq!(inspect(dir.path()).expect("it is there"), noted);
            }
        }
    }

    #[test]
    fn missing_or_corrupt_mark_is_not_zero() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let inspect = || inspect(dir.path()).expect("readable");
        assert_eq!(inspect(), Found::Missing);
        for damaged in [[].as_slice(), &[0; 600], b"accept", &[0xff; 12]] {
            fs::write(dir.path().join(NAME), damaged).expect("room");
            assert_eq!(inspect(), Found::Damaged, "{damaged:?}");
        }
        fs::write(dir.path().join(NAME), format!("{ACCEPT}\n")).expect("room");
        assert_eq!(inspect(), Found::Accepted);
        FlushMark::create(dir.path(), 12).expect("room");
        assert_eq!(inspect(), Found::Noted(12));
    }
}
