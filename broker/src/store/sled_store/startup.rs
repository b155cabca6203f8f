//! Startup checks outside sled: side files, the `FLUSHED` file and the snapshot.

use std::fs;
use std::io;
use std::path::Path;

use crate::store::flush_mark::{self, FlushMark};
use crate::store::layout;
use crate::store::record_log::Contents;
use crate::store::snapshot_file::SnapshotReader;
use crate::store::{ClusterId, Manifest, OpenError};

/// Side files are never synced: a value that went there is not durable.
pub(super) fn has_side_files(generation: &Path) -> io::Result<bool> {
    match fs::read_dir(generation.join("blobs")) {
        Ok(mut entries) => Ok(entries.next().is_some()),
        // A power cut may have lost an empty directory that holds nothing.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

/// Opens `FLUSHED`. If it is missing or damaged, only an operator can accept the log.
pub(super) fn open_mark(dir: &Path, contents: &Contents) -> Result<FlushMark, OpenError> {
    let detail = match flush_mark::inspect(dir)? {
        flush_mark::Found::Noted(_) => return FlushMark::open(dir),
        flush_mark::Found::Accepted => {
            let newest = contents.log.sequence.saturating_sub(1);
            tracing::warn!(
                dir = %dir.display(),
                newest,
                last_index = last_index(contents),
                "accepting the end of the log unverified, as requested in FLUSHED"
            );
            return FlushMark::create(dir, newest);
        }
        flush_mark::Found::Missing => "the file FLUSHED is missing",
        flush_mark::Found::Damaged => "the file FLUSHED cannot be read",
    };
    Err(OpenError::NoMark {
        dir: dir.to_owned(),
        what: detail,
        last: last_index(contents),
    })
}

pub(super) fn last_index(contents: &Contents) -> u64 {
    let base = contents
        .manifest
        .as_ref()
        .map_or(0, |manifest| manifest.at.index);
    contents
        .log
        .entries
        .last()
        .map_or(base, |entry| entry.index)
}

/// Fails if the log ends before the flushed mark, which means that sled took damage for a torn
/// write.
pub(super) fn check_flushed(
    dir: &Path,
    contents: &Contents,
    flushed: u64,
) -> Result<(), OpenError> {
    let newest = contents.log.sequence.saturating_sub(1);
    if newest >= flushed {
        return Ok(());
    }
    let last_good = last_index(contents);
    Err(OpenError::Damaged {
        dir: dir.to_owned(),
        what: format!("{flushed} writes were flushed, but only {newest} can be read"),
        last_good: (last_good > 0).then_some(last_good),
        detail: None,
    })
}

/// Makes the directory and syncs the names on the way to it.
pub(super) fn make_dir(dir: &Path) -> Result<(), OpenError> {
    fs::create_dir_all(dir).map_err(OpenError::io("create the directory", dir))?;
    let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
    parent.map_or(Ok(()), |parent| {
        layout::sync_dir(parent).map_err(OpenError::io("sync", parent))
    })
}

/// The live snapshot's file must be there and be the one that the manifest means. Its pieces are
/// checked when it is read.
pub(super) fn check_snapshot(
    dir: &Path,
    cluster: &ClusterId,
    manifest: &Manifest,
) -> Result<(), OpenError> {
    let damaged = |detail: String| OpenError::damaged(dir, detail);
    let file = &manifest.file;
    let reader = SnapshotReader::open(&dir.join(file))
        .map_err(|error| damaged(format!("the snapshot {file}: {error}")))?;
    if reader.cluster() != cluster || *reader.at() != manifest.at {
        return Err(damaged(format!(
            "the snapshot {file} does not match the manifest"
        )));
    }
    Ok(())
}

/// Bytes as hexadecimal digits.
pub(super) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
