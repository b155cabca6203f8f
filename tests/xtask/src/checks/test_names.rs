//! Checks that no test is hidden: `cargo xtask test NAME` finds each one that nextest lists, and
//! no library with `test = false` has any.

use anyhow::Result;

use crate::process::metadata;
use crate::tally::Tally;
use crate::{nextest, test_index};

/// `packages` are Cargo's options for those whose tests it builds and lists.
pub(crate) fn run(packages: &[String]) -> Result<Tally> {
    let mut failures = Vec::new();
    let binaries = test_index::binaries()?;
    for (package, test) in nextest::all_tests(packages)? {
        let mut own = binaries.iter().filter(|it| it.package == package);
        if !own.any(|binary| binary.tests.contains(&test)) {
            failures.push(format!("test_index.rs does not find {test} of {package}"));
        }
    }
    let metadata = metadata()?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    for target in packages.flat_map(|it| it["targets"].as_array().into_iter().flatten()) {
        if let Some(root) = target["src_path"].as_str()
            && target["test"] == false
        {
            let tests = test_index::tests_of(root.as_ref())?.into_iter();
            failures.extend(tests.map(|test| {
                format!("{root}: {test} never runs; move it to the crate's integration tests")
            }));
        }
    }
    Ok(Tally::from_failures(failures))
}
