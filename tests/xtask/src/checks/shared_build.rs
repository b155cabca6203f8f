//! Checks that `cargo demo`, `cargo run`, a test selected by name and the doctests all use the libraries that the
//! tests have built, so that none is compiled twice.

use std::collections::BTreeSet;

use anyhow::{Result, bail};

use crate::build::artifacts;
use crate::process::cargo;
use crate::tally::Tally;

/// Cargo's arguments for each. The third is what `cargo xtask test NAME` makes of one test.
const BUILDS: [&str; 4] = [
    "build --quiet --bin=mete --no-default-features",
    "build --quiet --bin=mete",
    "test --quiet --no-run --package=mete --package=mete-proto --test=integration",
    "test --quiet --workspace --doc",
];

pub(crate) fn run() -> Result<Tally> {
    let tests = artifacts(&mut cargo("test --quiet --workspace --no-run"))?;
    let shared: BTreeSet<_> = tests.iter().map(|it| it["filenames"].to_string()).collect();
    for build in BUILDS {
        // Dependencies come first, so the first difference causes the others.
        for artifact in artifacts(&mut cargo(build))? {
            // The demo's binary differs, but has the same path.
            if !shared.contains(&artifact["filenames"].to_string()) {
                let name = &artifact["target"]["name"];
                bail!(
                    "`cargo {build}` compiles {name} differently from the tests; \
                     add it to the root package as they use it"
                );
            }
        }
    }
    Ok(Tally::passed())
}
