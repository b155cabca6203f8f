//! Small text files that survive an agent restart but not a reboot.
//!
//! They hold state that the kernel cannot report again, and are stored with the run records.

use std::io;
use std::path::{Path, PathBuf};

use mete_common::fs;

use crate::private_dir::private_directory;

/// A list of lines, stored with the boot id.
#[derive(Debug)]
pub(crate) struct BootFile {
    path: PathBuf,
    boot_id: String,
    lines: Vec<String>,
}

impl BootFile {
    /// Reads the file `name` in `runs`. It is empty if it is missing or from another boot.
    pub(crate) fn read(runs: &Path, name: &str, boot_id: &str) -> Self {
        let path = runs.join(name);
        let text = std::fs::read_to_string(&path).unwrap_or_default();
        let mut lines = text.lines();
        let is_of_now = lines.next() == Some(boot_id);
        Self {
            path,
            boot_id: boot_id.to_owned(),
            lines: lines.filter(|_| is_of_now).map(str::to_owned).collect(),
        }
    }

    pub(crate) fn lines(&self) -> &[String] {
        &self.lines
    }

    /// Replaces the content. A failed write is logged and retried by the next call.
    pub(crate) fn set(&mut self, lines: Vec<String>) {
        if lines == self.lines {
            return;
        }
        match self.write(&lines) {
            Ok(()) => self.lines = lines,
            Err(error) => {
                let path = self.path.display();
                tracing::warn!(%path, %error, "cannot save state for the next agent restart");
            }
        }
    }

    fn write(&self, lines: &[String]) -> io::Result<()> {
        if let Some(runs) = self.path.parent() {
            private_directory(runs)?;
        }
        let own = std::iter::once(&self.boot_id);
        let text: Vec<&str> = own.chain(lines).map(String::as_str).collect();
        fs::replace(&self.path, text.join("\n").as_bytes(), 0o666, fs::Sync::No)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_boots_are_ignored() {
        let runs = tempfile::tempdir().expect("a directory");
        let read = |boot: &str| BootFile::read(runs.path(), "n", boot);
        assert!(read("b1").lines().is_empty(), "nobody has written it");
        read("b1").set(vec!["one".to_owned(), "two".to_owned()]);
        assert_eq!(read("b1").lines(), ["one", "two"]);
        assert!(read("b2").lines().is_empty(), "of an earlier boot");
        read("b1").set(Vec::new());
        assert!(read("b1").lines().is_empty());
    }
}
