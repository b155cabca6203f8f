//! Runs the isolation, NUMA and package tests in the virtual machine of `tests/guest`, which has
//! systemd, cgroup v2 only and two NUMA nodes.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use crate::nextest::{parse_skip, test_binary};
use crate::process::{command, is_installed, is_root, root};
use crate::setup::released_binary;
use crate::tally::Tally;
use crate::{build, package, releases};

/// The tests whose result depends on the kernel's cgroup, NUMA and quota support. Emulation is too
/// slow for all of the agent's tests.
const AGENT_TESTS: [&str; 11] = [
    "containers::limits::",
    "containers::parts::",
    "runtime::adoption::",
    "runtime::cores::",
    "runtime::devices::",
    "runtime::disk::",
    "runtime::head_start::",
    "runtime::io::",
    "runtime::limits::",
    "runtime::memory::",
    "runtime::view::",
];

/// Runs both test binaries in one boot; `$0` is the end-to-end tests and `$@` the agent's. The
/// former need the machine to themselves.
const SCRIPT: &str = r#""$@"; status=$?; "$0" --ignored --test-threads=1 vm:: && exit $status"#;

pub(crate) fn run() -> Result<Tally> {
    if !is_root() || !is_installed("qemu-system-x86_64") || !is_installed("/lib/systemd/systemd") {
        return Ok(Tally::skipped(
            "the virtual machine needs root, QEMU and systemd",
        ));
    }
    let e2e = test_binary("mete::e2e")?;
    let mete = build::mete_binary()?;
    let packages = tempfile::tempdir_in(root().join("target"))?;
    let mut guest = command(root().join("tests/guest/run"));
    for (variable, revision) in [("METE_PACKAGE", 1), ("METE_NEXT_PACKAGE", 2)] {
        let path = package::build_test_deb(&mete, revision, packages.path())?;
        guest.env(variable, path);
    }
    let oldest = releases().next().context("no releases")?;
    let mut guest = guest
        .env("METE_EARLIER", released_binary(oldest)?)
        .args(["sh", "-c", SCRIPT])
        .arg(&e2e)
        .arg(test_binary("mete-agent::integration")?)
        // Its time bound is for real hardware.
        .args(["--skip", "start_overhead_is_small"])
        .arg("--test-threads=2")
        .args(AGENT_TESTS)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut console = Vec::new();
    for line in BufReader::new(guest.stdout.take().context("no pipe")?).split(b'\n') {
        let line = String::from_utf8_lossy(&line?).trim_end().to_owned();
        println!("{line}");
        console.push(line);
    }
    let (status, tally) = (guest.wait()?, tally(&console));
    ensure!(
        !tally.failed.is_empty() || status.success() && tally.passed > 0,
        "the virtual machine did not finish the tests: {status}"
    );
    Ok(tally)
}

/// Counts the results in libtest's output.
fn tally(console: &[String]) -> Tally {
    let skips: BTreeMap<_, _> = console.iter().filter_map(|line| parse_skip(line)).collect();
    let results =
        (console.iter()).filter_map(|line| line.strip_prefix("test ")?.split_once(" ... "));
    let mut tally = Tally::default();
    for (name, result) in results {
        match (result, skips.get(name)) {
            ("FAILED", _) => tally.failed.push(format!("vm {name}")),
            (_, Some(reason)) => tally.skipped.push(format!("vm {name}: {reason}")),
            (_, None) => tally.passed += 1,
        }
    }
    tally
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_the_results_on_the_console() {
        let console = [
            "SKIPPED a::b: no cgroup v1",
            "test a::b ... ok",
            "test a::c ... ok",
            "test a::d ... FAILED",
            "test result: FAILED. 2 passed; 1 failed",
        ];
        let counts = tally(&console.map(str::to_owned)).counts();
        assert_eq!(counts, "1 passed, 1 failed, 1 skipped");
    }
}
