//! Checks that `cargo run` compiles nothing that the tests do not, so that they share one build.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use crate::build::artifacts;
use crate::process::cargo;
use crate::tally::Tally;

pub(crate) fn run() -> Result<Tally> {
    let tests = artifacts(&mut cargo("test --quiet --workspace --no-run"))?;
    let shared: BTreeSet<_> = tests.iter().map(|it| it["filenames"].to_string()).collect();
    // Dependencies come first, so the first difference causes the others.
    for artifact in artifacts(&mut cargo("build --quiet"))? {
        if !shared.contains(&artifact["filenames"].to_string()) {
            let name = &artifact["target"]["name"];
            bail!(
                "the tests compile {name} differently; add it to the root package as they use it"
            );
        }
    }
    Ok(Tally::passed())
}
