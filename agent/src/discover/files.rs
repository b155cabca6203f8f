//! Reads sysfs and procfs files, either from directories or from a capture.
//!
//! A capture holds exactly the files that a discovery read, so discovery can be replayed from it.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::PathBuf;

use super::{DiscoverError, Roots};

const MAX_BYTES: usize = 1 << 20;

/// Files by their name in a capture, such as `sys/devices/system/cpu/online`.
pub type Captured = BTreeMap<String, String>;

/// A source of sysfs and procfs files.
#[derive(Debug)]
pub struct Files {
    source: Source,
    seen: Option<RefCell<Captured>>,
}

#[derive(Debug)]
enum Source {
    Roots(Roots),
    Captured(Captured),
}

impl Files {
    /// The files below these roots.
    #[must_use]
    pub fn below(roots: &Roots) -> Self {
        Self {
            source: Source::Roots(roots.clone()),
            seen: None,
        }
    }

    /// The files of a capture.
    #[must_use]
    pub fn captured(files: Captured) -> Self {
        Self {
            source: Source::Captured(files),
            seen: None,
        }
    }

    /// Starts capturing the files that are read.
    #[must_use]
    pub fn remembering(self) -> Self {
        let seen = Some(RefCell::default());
        Self { seen, ..self }
    }

    /// Everything that was read since [`Self::remembering`].
    #[must_use]
    pub fn into_seen(self) -> Captured {
        self.seen.map(RefCell::into_inner).unwrap_or_default()
    }

    /// Where a file is, for messages.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        let Source::Roots(roots) = &self.source else {
            return PathBuf::from(name);
        };
        match name.split_once('/') {
            Some(("sys", rest)) => roots.sysfs.join(rest),
            Some(("proc", rest)) => roots.procfs.join(rest),
            _ => PathBuf::from(name),
        }
    }

    pub(super) fn read(&self, name: &str) -> io::Result<String> {
        let mut text = match &self.source {
            Source::Roots(_) => {
                String::from_utf8_lossy(&std::fs::read(self.path(name))?).into_owned()
            }
            Source::Captured(files) => {
                let file = files.get(name).cloned();
                file.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?
            }
        };
        if text.len() > MAX_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        // Some kernels include the terminator of a C string, and whatever follows it.
        text.truncate(text.find('\0').unwrap_or(text.len()));
        if let Some(seen) = &self.seen {
            seen.borrow_mut().insert(name.to_owned(), text.clone());
        }
        Ok(text)
    }

    /// A directory's sorted entries; empty if it is missing.
    pub(super) fn names(&self, directory: &str) -> Vec<String> {
        let mut names: Vec<String> = match &self.source {
            Source::Roots(_) => {
                let entries = std::fs::read_dir(self.path(directory))
                    .into_iter()
                    .flatten();
                let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
                names.collect()
            }
            Source::Captured(files) => {
                let inner = format!("{directory}/");
                let below = files.range(inner.clone()..);
                let below = below.map_while(|(name, _)| name.strip_prefix(&inner));
                below
                    .filter_map(|rest| Some(rest.split('/').next()?.to_owned()))
                    .collect()
            }
        };
        names.sort_unstable();
        names.dedup();
        names
    }

    /// The numbers of a folder's entries such as `cpu0` and `cpu1`.
    pub(super) fn numbered(&self, directory: &str, prefix: &str) -> BTreeSet<u32> {
        let names = self.names(directory).into_iter();
        names
            .filter_map(|name| name.strip_prefix(prefix)?.parse().ok())
            .collect()
    }

    /// The number in a file, or `None` if it is missing or invalid. The kernel writes -1 for
    /// unknown.
    pub(super) fn number<T: std::str::FromStr>(&self, name: &str) -> Option<T> {
        self.read(name).ok()?.trim().parse().ok()
    }

    pub(super) fn unreadable(&self, name: &str, source: io::Error) -> DiscoverError {
        let is_proc = name.starts_with("proc/");
        DiscoverError::Read {
            path: self.path(name),
            kind: if is_proc { "procfs" } else { "sysfs" },
            source,
        }
    }

    pub(super) fn invalid_content(
        &self,
        name: &str,
        found: &str,
        expected: &'static str,
    ) -> DiscoverError {
        DiscoverError::Content {
            path: self.path(name),
            found: found.chars().take(40).collect(),
            expected,
        }
    }
}
