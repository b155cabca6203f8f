//! `cargo xtask setup`: installs what the checks and tests need.
//!
//! System packages are installed only as root on Debian and its derivatives. Whatever cannot be
//! installed is reported as skipped, and so are the tests that need it.

mod cache;
mod packages;
mod tools;

use anyhow::Result;

use crate::process::is_installed;
use crate::tally::Tally;

pub(crate) use tools::Tool;

pub(crate) fn run(long: bool) -> Result<Tally> {
    let mut tally = packages::install(long);
    let tools = Tool::GATE.iter().chain(Tool::LONG.iter().filter(|_| long));
    for tool in tools {
        let result = match tool.install() {
            Ok(_) => Tally::passed(),
            Err(error) if !is_installed(tool.installer()) => Tally::skipped(format!("{error:#}")),
            Err(error) => Tally::from_failures(vec![format!("{error:#}")]),
        };
        tally.add(result);
    }
    Ok(tally)
}
