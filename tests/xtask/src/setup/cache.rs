//! Keeps installed tools in the user's cache directory, where all checkouts share them.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// Marks an entry whose installation finished.
const COMPLETE: &str = ".complete";

pub(super) fn directory() -> Result<PathBuf> {
    let cache = std::env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let cache = cache.or_else(|| Some(std::env::home_dir()?.join(".cache")));
    Ok(cache.context("HOME is not set")?.join("mete"))
}

/// Returns the entry for `name` built from `inputs`; calls `install` to fill it if it is missing.
///
/// Entries are built in place, because Python and conda environments cannot be moved.
pub(super) fn entry(
    cache: &Path,
    name: &str,
    inputs: &str,
    install: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let mut hasher = DefaultHasher::new();
    inputs.hash(&mut hasher);
    let entry = cache.join(format!("{name}-{:016x}", hasher.finish()));
    fs::create_dir_all(cache)?;
    let lock = File::create(cache.join(format!(".{name}.lock")))?;
    lock.lock()?;
    if !entry.join(COMPLETE).exists() {
        eprintln!("installing {name} in {}", entry.display());
        if entry.exists() {
            fs::remove_dir_all(&entry)?;
        }
        install(&entry).with_context(|| format!("cannot install {name}"))?;
        fs::write(entry.join(COMPLETE), "")?;
    }
    Ok(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reinstalls_after_failure_or_changed_inputs() {
        let cache = tempfile::tempdir().expect("a directory");
        let mut installs = 0;
        let mut get = |inputs: &str, succeeds: bool| {
            entry(cache.path(), "tool", inputs, |entry| {
                installs += 1;
                fs::create_dir(entry)?;
                anyhow::ensure!(succeeds, "interrupted");
                Ok(())
            })
        };
        get("1.0", false).expect_err("interrupted");
        let first = get("1.0", true).expect("installed");
        assert_eq!(get("1.0", true).expect("cached"), first);
        assert_ne!(get("2.0", true).expect("installed"), first);
        assert_eq!(installs, 3);
    }
}
