//! Runs the README's first command, whose binary no test uses.

use anyhow::{Result, ensure};

use crate::process::{self, cargo};
use crate::tally::Tally;
use crate::{build, leaks};

/// Each needs a part that the demo's build leaves out.
const OMITTED: [&str; 6] = [
    "demo --kubernetes",
    "framework test --tasks 1 -- true",
    "help kube start",
    "help schema",
    "kube start",
    "replay trace.csv",
];

pub(crate) fn run() -> Result<Tally> {
    let tally = leaks::check(|temp| {
        process::run(cargo("demo").env("TMPDIR", temp)).map(|()| Tally::passed())
    })?;
    let mete = build::run(&mut cargo("build --no-default-features"), "dev")?;
    for line in OMITTED {
        let output = process::command(&mete).args(line.split(' ')).output()?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !output.status.success() && error.contains("cargo build"),
            "`mete {line}` does not say how to get the full build: {error}"
        );
    }
    Ok(tally)
}
