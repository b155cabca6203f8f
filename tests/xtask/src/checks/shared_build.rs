//! Checks that `cargo run` and the tests select the same features, so that they share one build.

use std::collections::BTreeSet;

use anyhow::Result;

use crate::process::{cargo, output};
use crate::tally::Tally;

pub(crate) fn run() -> Result<Tally> {
    let (binary, tests) = (crates("")?, crates("--workspace --edges=dev")?);
    let describe = |it| format!("the tests add features to {it}; enable them in the root package");
    Ok(Tally::from_failures(
        binary.difference(&tests).map(describe).collect(),
    ))
}

/// Each selected crate with its features.
fn crates(selection: &str) -> Result<BTreeSet<String>> {
    let tree = "tree --locked --prefix=none --format={p}[{f}] --edges=normal,no-proc-macro";
    let tree = output(&mut cargo(&format!("{tree} {selection}")))?;
    Ok(tree.lines().map(|line| line.replace(" (*)", "")).collect())
}
