//! The audit log: one JSON object per line.
//!
//! The file is opened for each record, so logrotate needs no signal. Refusals are rate-limited,
//! because anybody can cause them.

use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use serde_json::json;

use super::limits::Bucket;

const REFUSALS_PER_SECOND: u32 = 50;
const MAX_TEXT_BYTES: usize = 2_000;

#[derive(Debug)]
pub(super) struct AuditLog {
    path: Option<PathBuf>,
    /// With the number of refusals that were left out since the last record.
    refusals: Mutex<(Bucket, u64)>,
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
            refusals: Mutex::new((Bucket::new(REFUSALS_PER_SECOND), 0)),
        }
    }

    pub(super) fn write(&self, record: &Record<'_>, is_refusal: bool) {
        let Some(path) = &self.path else { return };
        let omitted = {
            let (bucket, omitted) = &mut *self.refusals.lock();
            if is_refusal && !bucket.take() {
                *omitted += 1;
                return;
            }
            std::mem::take(omitted)
        };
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
        if let Err(error) = append(path, &format!("{line}\n")) {
            tracing::error!(%error, path = %path.display(), %line, "cannot write the audit log");
        }
    }
}

fn append(path: &Path, line: &str) -> io::Result<()> {
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path);
    file?.write_all(line.as_bytes())
}
