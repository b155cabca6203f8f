//! `cargo xtask setup`: installs what the checks and tests need.
//!
//! System packages are installed only as root on Debian and its derivatives. Whatever cannot be
//! installed is reported as skipped, and so are the tests that need it.

mod cache;
pub(crate) mod packages;
mod tools;

use std::path::PathBuf;

use anyhow::Result;

use crate::releases;
use crate::tally::Tally;

pub(crate) use tools::{Tool, Unavailable};

pub(crate) fn run(long: bool) -> Result<Tally> {
    let mut tally = packages::install(long);
    let mut tools = Tool::GATE.to_vec();
    if long {
        tools.extend(Tool::LONG);
        tools.extend(releases().map(Tool::Release));
    }
    for tool in tools {
        tally.add(outcome("setup", tool.install().map(|_| Tally::passed())));
    }
    Ok(tally)
}

/// Builds the release with this commit unless it is cached, and returns its binary.
pub(crate) fn released_binary(commit: &'static str) -> Result<PathBuf> {
    Ok(Tool::Release(commit).install()?.join("bin/mete"))
}

/// Counts the error of the check `name` as a skip if a tool is unavailable, and else as a failure.
pub(crate) fn outcome(name: &str, result: Result<Tally>) -> Tally {
    result.unwrap_or_else(|error| match error.is::<Unavailable>() {
        true => Tally::skipped(format!("{name}: {error:#}")),
        false => Tally::from_failures(vec![format!("{name}: {error:#}")]),
    })
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn only_missing_tools_skip() {
        let missing = outcome("api", Err(anyhow!("no npm").context(Unavailable)));
        assert_eq!(missing, Tally::skipped("api: a tool is missing: no npm"));
        assert_eq!(
            outcome("api", Err(anyhow!("broken"))).failed,
            ["api: broken"]
        );
    }
}
