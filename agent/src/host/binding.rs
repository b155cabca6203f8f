//! Binds a state directory to its host, so that a copy of it does not start.
//!
//! To the masters, a copy on another host looks like a reboot, which ends the original's runs. The
//! `host` file therefore records its own inode, which reveals a copy of the files, and the
//! machine's identity, which reveals a copy of the disk.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use crate::discover::Roots;

/// The name of the file in the state directory.
pub(super) const FILE: &str = "host";

/// The key that marks a directory whose agent a master has found to be a clone.
const DUPLICATE: &str = "duplicate";

/// The state directory is a copy of another agent's.
#[derive(Debug, thiserror::Error)]
#[error(
    "the state directory {directory} is a copy: {evidence}; to add a node, empty the directory, or \
     if this is the original node, delete its file '{FILE}'"
)]
pub struct Copied {
    directory: PathBuf,
    evidence: &'static str,
}

/// What identifies a host. Values that cannot be read are left out.
#[derive(Debug)]
pub(crate) struct Host(BTreeMap<String, String>);

impl Host {
    pub(crate) fn read(roots: &Roots) -> Self {
        let files = [
            ("product", roots.sysfs.join("class/dmi/id/product_uuid")),
            ("machine", PathBuf::from("/etc/machine-id")),
            ("hostname", roots.procfs.join("sys/kernel/hostname")),
        ];
        let values = files.into_iter().filter_map(|(key, path)| {
            let value = std::fs::read_to_string(path).ok()?.trim().to_owned();
            (!value.is_empty()).then(|| (key.to_owned(), value))
        });
        Self(values.collect())
    }

    /// Checks that `directory` is unbound or was bound here.
    pub(crate) fn check(&self, directory: &Path) -> Result<(), Copied> {
        let path = directory.join(FILE);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let recorded: BTreeMap<&str, &str> = text
            .split_inclusive('\n')
            .filter_map(|line| line.strip_suffix('\n')?.split_once('='))
            .collect();
        let present = self.with_file(&path);
        let differs = |key: &str| {
            let both = recorded.get(key).zip(present.get(key));
            both.is_some_and(|(recorded, present)| recorded != present)
        };
        let evidence = if recorded.contains_key(DUPLICATE) {
            "a master saw another agent running with its identity"
        } else if differs("product") || differs("machine") && differs("hostname") {
            // Diskless hosts get a new machine id at each boot, and any host can be renamed.
            "it was created on another machine"
        } else if differs("inode") || differs("created") {
            "its files were copied from elsewhere"
        } else {
            return Ok(());
        };
        Err(Copied {
            directory: directory.to_owned(),
            evidence,
        })
    }

    /// Binds `directory` to this host. The file is overwritten in place to keep its inode.
    pub(super) fn bind(&self, directory: &Path) -> io::Result<()> {
        let path = directory.join(FILE);
        let mut options = OpenOptions::new();
        let mut file = options.create(true).append(true).mode(0o600).open(&path)?;
        let values = self.with_file(&path).into_iter();
        let lines: Vec<String> = values.map(|(key, it)| format!("{key}={it}\n")).collect();
        if std::fs::read_to_string(&path).is_ok_and(|text| text == lines.concat()) {
            return Ok(());
        }
        file.set_len(0)?;
        file.write_all(lines.concat().as_bytes())?;
        file.sync_all()
    }

    fn with_file(&self, path: &Path) -> BTreeMap<String, String> {
        let mut values = self.0.clone();
        if let Ok(file) = std::fs::metadata(path) {
            values.insert("inode".to_owned(), file.ino().to_string());
            let created = file.created().ok();
            let created = created.and_then(|at| at.duration_since(UNIX_EPOCH).ok());
            values.extend(created.map(|at| ("created".to_owned(), at.as_secs().to_string())));
        }
        values
    }
}

/// Keeps a clone from starting again, since it could otherwise register while the original is down.
pub(super) fn mark_duplicate(directory: &Path) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .create(true)
        .append(true)
        .open(directory.join(FILE))?;
    writeln!(file, "{DUPLICATE}=true")?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(product: &str, machine: &str, hostname: &str) -> Host {
        let values = [
            ("product", product),
            ("machine", machine),
            ("hostname", hostname),
        ];
        let known = values.into_iter().filter(|(_, value)| !value.is_empty());
        Host(known.map(|(key, it)| (key.into(), it.into())).collect())
    }

    fn bound() -> tempfile::TempDir {
        let directory = tempfile::tempdir().expect("a directory");
        let first = host("p", "m", "h");
        first.check(directory.path()).expect("it is unbound");
        first.bind(directory.path()).expect("it is writable");
        directory
    }

    #[test]
    fn cloned_disk_is_refused() {
        let directory = bound();
        for (other, is_same) in [
            (host("p", "m", "h"), true),
            (host("p", "new", "h"), true),
            (host("", "m", "renamed"), true),
            (host("other", "m", "h"), false),
            (host("", "other", "other"), false),
        ] {
            assert_eq!(other.check(directory.path()).is_ok(), is_same, "{other:?}");
        }
    }

    #[test]
    fn copy_is_refused_but_rename_allowed() {
        let (original, other) = (bound(), tempfile::tempdir().expect("a directory"));
        let this_host = host("p", "m", "h");
        std::fs::copy(original.path().join(FILE), other.path().join(FILE)).expect("a copy");
        assert!(this_host.check(other.path()).is_err());
        let renamed = other.path().join("renamed");
        std::fs::rename(original.path(), &renamed).expect("the same file system");
        this_host.check(&renamed).expect("it is the same directory");
    }

    #[test]
    fn marked_duplicate_is_refused() {
        let (directory, this_host) = (bound(), host("p", "m", "h"));
        mark_duplicate(directory.path()).expect("it is writable");
        assert!(this_host.check(directory.path()).is_err());
        std::fs::remove_file(directory.path().join(FILE)).expect("it exists");
        this_host.check(directory.path()).expect("it is unbound");
    }
}
