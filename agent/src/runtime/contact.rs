//! The file through which an agent tells all its shims when it last had contact with a leader.
//!
//! A heartbeat costs one write, however many runs there are. A shim reads the file only when its
//! `stop_if_silent` would expire. The file includes the boot id, in case the run directory survives
//! a reboot.

use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use mete_proto::internal::v1::ContactRecord;
use rustix::time::{ClockId, clock_gettime};

use super::records::RunDirectory;
use crate::contact::BootTime;

const NAME: &str = "contact";

/// An agent's contact file.
#[derive(Debug, Clone)]
pub struct ContactFile {
    directory: RunDirectory,
    boot_id: String,
}

impl ContactFile {
    /// Below the directory of the agent's runs.
    #[must_use]
    pub fn below(run_directory: &Path, boot_id: String) -> Self {
        Self {
            directory: RunDirectory::at(run_directory),
            boot_id,
        }
    }

    /// The file at `path`, as given in a shim's spec.
    #[must_use]
    pub fn at(path: &Path, boot_id: String) -> Option<Self> {
        let named = path.file_name() == Some(OsStr::new(NAME));
        let directory = path.parent().filter(|_| named)?;
        Some(Self::below(directory, boot_id))
    }

    /// The path.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.directory.path().join(NAME)
    }

    /// Records contact with a leader.
    ///
    /// # Errors
    /// The write failed, so runs keep using the previous time.
    pub fn write(&self, at: BootTime) -> io::Result<()> {
        let record = ContactRecord {
            version: 1,
            boot_id: self.boot_id.clone(),
            heard_ms: at.0,
        };
        self.directory.write(NAME, &record)
    }

    /// The last contact with a leader in this boot, if any is recorded.
    #[must_use]
    pub fn read(&self) -> Option<BootTime> {
        let record: ContactRecord = self.directory.read(NAME).ok()?;
        let last_contact = BootTime(record.heard_ms);
        // Ignore a record from another boot or from the future.
        (record.boot_id == self.boot_id && last_contact <= now()).then_some(last_contact)
    }
}

/// Reads `CLOCK_BOOTTIME`, which includes suspend.
#[must_use]
pub fn now() -> BootTime {
    let time = clock_gettime(ClockId::Boottime);
    let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
    let millis = u64::try_from(time.tv_nsec / 1_000_000).unwrap_or(0);
    BootTime(seconds.saturating_mul(1000).saturating_add(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_only_this_boot() {
        let home = tempfile::tempdir().expect("a directory");
        let file = ContactFile::below(home.path(), "b1".to_owned());
        assert_eq!(file.read(), None, "nothing was written");

        let at = now();
        file.write(at).expect("room");
        let from_spec = ContactFile::at(&file.path(), "b1".to_owned()).expect("its own path");
        assert_eq!(from_spec.read(), Some(at));
        let booted = ContactFile::below(home.path(), "b2".to_owned());
        assert_eq!(booted.read(), None, "of an earlier boot");

        file.write(BootTime(at.0 + 3_600_000)).expect("room");
        assert_eq!(file.read(), None, "from the future");
        std::fs::write(file.path(), b"\xff\xff").expect("room");
        assert_eq!(file.read(), None, "damaged");
        assert!(ContactFile::at(Path::new("/tmp/other"), String::new()).is_none());
    }
}
