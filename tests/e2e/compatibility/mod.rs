//! Checks that the current binary opens what every release stored, and follows the last one's manual.
//!
//! Each `v*` directory holds the archives of one release; see `docs/internals/compatibility.md`. Never
//! edit them to make a test pass.

mod cluster;
mod history;
mod interface;
mod stored;

use std::path::Path;
use std::process::Command;

use serde::de::DeserializeOwned;

/// A file of the last release, if it had that.
pub(crate) fn released(path: &str) -> Option<String> {
    let commit = include_str!("../../releases.txt").lines().next_back();
    let commit = commit.expect("a release");
    let git = |args: &[&str]| {
        let mut git = Command::new("git");
        git.current_dir(env!("CARGO_MANIFEST_DIR")).args(args);
        let output = git.output().expect("git starts");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "the clone lacks {commit}: {error}");
        String::from_utf8(output.stdout).expect("UTF-8")
    };
    let exists = !git(&["ls-tree", commit, path]).is_empty();
    exists.then(|| git(&["show", &format!("{commit}:{path}")]))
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
