//! Checks that the current binary works for the users of every earlier release.
//!
//! Each `v*` directory holds what one release stored and accepted; see
//! `docs/internals/compatibility.md`. Never edit a release's files to make a test pass.

mod cluster;
mod history;
mod interface;
mod probes;
mod stored;

use std::path::{Path, PathBuf};
use std::process::Command;

use serde::de::DeserializeOwned;

use crate::support::reap::entries;

/// The fixture directories, one for each release.
fn releases() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/e2e/compatibility");
    let mut releases = entries(&root);
    releases.retain(|path| path.join("commands.json").exists());
    assert!(!releases.is_empty(), "no fixtures in {}", root.display());
    releases
}

/// Whether `METE_EARLIER` is the first release. The second has the same version, but added Slurm's
/// commands.
pub(crate) fn earlier_is_first_release() -> bool {
    std::env::var_os("METE_EARLIER").is_some_and(|binary| {
        let help = Command::new(binary).args(["slurm", "--help"]).output();
        !help.expect("METE_EARLIER starts").status.success()
    })
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn read_json<T: DeserializeOwned>(path: &Path) -> T {
    serde_json::from_str(&read(path)).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn arg(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}
