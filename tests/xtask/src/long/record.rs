//! Remembers how each step of the long suite last went, in the user's state directory, where all
//! checkouts share it.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde_json::{Map, Value, json};

/// What is known about one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    /// The commit at which it last passed.
    pub(super) commit: Option<String>,
    /// The tests that it skipped then.
    pub(super) skipped: u64,
    /// How long it last took, or ran before it was stopped.
    pub(super) seconds: u64,
}

#[derive(Debug)]
pub(super) struct Record {
    pub(super) path: PathBuf,
}

impl Record {
    pub(super) fn of_user() -> Result<Self> {
        let state = std::env::var_os("XDG_STATE_HOME").filter(|it| !it.is_empty());
        let state = state.map(PathBuf::from);
        let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")));
        let path = state
            .context("HOME is not set")?
            .join("mete/long-suite.json");
        Ok(Self { path })
    }

    pub(super) fn get(&self, step: &str) -> Result<Entry> {
        let entry = self.read()?.remove(step).unwrap_or_default();
        Ok(Entry {
            commit: entry["commit"].as_str().map(str::to_owned),
            skipped: entry["skipped"].as_u64().unwrap_or(0),
            seconds: entry["seconds"].as_u64().unwrap_or(0),
        })
    }

    pub(super) fn update(&self, step: &str, change: impl FnOnce(&mut Entry)) -> Result<()> {
        fs::create_dir_all(self.path.parent().unwrap_or(Path::new(".")))?;
        // Another checkout may be running other steps.
        let lock = File::create(self.path.with_extension("lock"))?;
        lock.lock()?;
        let (mut steps, mut entry) = (self.read()?, self.get(step)?);
        change(&mut entry);
        let entry =
            json!({ "commit": entry.commit, "skipped": entry.skipped, "seconds": entry.seconds });
        steps.insert(step.to_owned(), entry);
        let draft = self.path.with_extension("new");
        fs::write(&draft, serde_json::to_string_pretty(&steps)?)?;
        Ok(fs::rename(draft, &self.path)?)
    }

    fn read(&self) -> Result<Map<String, Value>> {
        let steps = match fs::read(&self.path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Map::new()),
            Err(error) => Err(error),
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(Into::into),
        };
        steps.with_context(|| {
            format!(
                "cannot read {}; remove it to start over",
                self.path.display()
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_other_steps_and_refuses_damage() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("mete/long-suite.json");
        let record = Record { path: path.clone() };
        assert_eq!(record.get("vm").expect("no file"), Entry::default());
        let passed = Entry {
            commit: Some("abc".to_owned()),
            skipped: 2,
            seconds: 90,
        };
        record
            .update("vm", |it| *it = passed.clone())
            .expect("written");
        record.update("arm", |it| it.seconds = 5).expect("written");
        assert_eq!(record.get("vm").expect("read"), passed);
        assert_eq!(record.get("arm").expect("read").commit, None);

        fs::write(&path, "{").expect("written");
        record.update("arm", |_| ()).expect_err("damaged");
        assert_eq!(fs::read_to_string(path).expect("kept"), "{");
    }
}
