//! The audit log: one JSON object per line.
//!
//! The file is opened for each record, so logrotate needs no signal. Refusals are rate-limited,
//! because anybody can cause them. A full file is rotated, and the oldest one is deleted.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::json;

use super::limits::Bucket;

const REFUSALS_PER_SECOND: u32 = 50;
const MAX_TEXT_BYTES: usize = 2_000;
const MAX_FILE_BYTES: u64 = 64 << 20;
const ROTATED_FILES: u32 = 3;
/// The time between two refusals once they fill half a file, so that they cannot displace changes.
const FLOOD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct AuditLog {
    path: Option<PathBuf>,
    max_file_bytes: u64,
    /// Its lock also serializes writes and rotation.
    refusals: Mutex<Refusals>,
}

#[derive(Debug)]
struct Refusals {
    rate: Bucket,
    /// How many were left out since the last record.
    omitted: u64,
    /// Their size in the current file.
    bytes: u64,
    last: Instant,
}

pub(super) struct Record<'a> {
    pub(super) identity: &'a str,
    /// The member that vouched for a user.
    pub(super) via: &'a str,
    pub(super) run: &'a str,
    pub(super) address: Option<SocketAddr>,
    pub(super) call: &'a str,
    pub(super) outcome: &'a str,
    pub(super) detail: &'a str,
}

impl AuditLog {
    pub(super) fn new(directory: Option<&Path>) -> Self {
        Self {
            path: directory.map(|it| it.join("audit.jsonl")),
            max_file_bytes: MAX_FILE_BYTES,
            refusals: Mutex::new(Refusals {
                rate: Bucket::new(REFUSALS_PER_SECOND),
                omitted: 0,
                bytes: 0,
                last: Instant::now(),
            }),
        }
    }

    pub(super) fn write(&self, record: &Record<'_>, is_refusal: bool) {
        let Some(path) = &self.path else { return };
        let mut refusals = self.refusals.lock();
        let is_flooded =
            refusals.bytes > self.max_file_bytes / 2 && refusals.last.elapsed() < FLOOD_INTERVAL;
        if is_refusal && (is_flooded || !refusals.rate.take()) {
            refusals.omitted += 1;
            return;
        }
        let omitted = std::mem::take(&mut refusals.omitted);
        let cut = |text: &str| text[..text.floor_char_boundary(MAX_TEXT_BYTES)].to_owned();
        let line = json!({
            "time": format!("{:.3}", jiff::Timestamp::now()),
            "identity": cut(record.identity),
            "via": record.via,
            "run": cut(record.run),
            "address": record.address,
            "call": cut(record.call),
            "outcome": record.outcome,
            "detail": cut(record.detail),
            "refusals_omitted": omitted,
        });
        let text = format!("{line}\n");
        if is_refusal {
            refusals.bytes += text.len() as u64;
            refusals.last = Instant::now();
        }
        match self.append(path, &text) {
            Ok(size) => refusals.bytes = refusals.bytes.min(size),
            Err(error) => {
                tracing::error!(%error, path = %path.display(), %line, "cannot write the audit log");
            }
        }
    }

    /// Returns the size of the current file.
    fn append(&self, path: &Path, line: &str) -> io::Result<u64> {
        let open = || {
            OpenOptions::new()
                .append(true)
                .create(true)
                .mode(0o600)
                .open(path)
        };
        let (mut file, length) = (open()?, line.len() as u64);
        let mut size = file.metadata()?.len() + length;
        if size > self.max_file_bytes {
            rotate(path)?;
            (file, size) = (open()?, length);
        }
        file.write_all(line.as_bytes()).map(|()| size)
    }
}

/// The names differ from logrotate's, whose files are left alone.
fn rotate(path: &Path) -> io::Result<()> {
    let rotated = |age: u32| path.with_extension(format!("{age}.jsonl"));
    for age in (1..ROTATED_FILES)
        .rev()
        .filter(|age| rotated(*age).exists())
    {
        fs::rename(rotated(age), rotated(age + 1))?;
    }
    fs::rename(path, rotated(1))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The files, newest first, after the change `first` and 200 other records.
    fn files_after(is_refusal: bool) -> io::Result<Vec<String>> {
        let directory = tempfile::tempdir()?;
        let log = AuditLog {
            max_file_bytes: 1_000,
            ..AuditLog::new(Some(directory.path()))
        };
        let write = |detail: &str, is_refusal| {
            let record = Record {
                identity: "user:u1",
                via: "",
                run: "",
                address: None,
                call: "Submit",
                outcome: "",
                detail,
            };
            log.write(&record, is_refusal);
        };
        write("first", false);
        (0..200).for_each(|index| write(&format!("job-{index}"), is_refusal));
        let paths = ["", ".1", ".2", ".3", ".4"]
            .map(|it| directory.path().join(format!("audit{it}.jsonl")));
        Ok(paths.iter().flat_map(fs::read_to_string).collect())
    }

    #[test]
    fn size_is_capped() -> io::Result<()> {
        let files = files_after(false)?;
        assert_eq!(files.len(), 4);
        assert!(files.iter().all(|it| it.len() <= 1_000));
        assert!(files[0].contains("job-199"));
        Ok(())
    }

    #[test]
    fn refusals_displace_nothing() -> io::Result<()> {
        assert!(files_after(true)?[0].contains("first"));
        Ok(())
    }
}
