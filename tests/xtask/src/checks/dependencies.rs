//! Runs cargo-deny, configured in `.deny.toml`.

use std::process::Command;

use anyhow::Result;

use crate::process::{command, run};
use crate::setup::Tool;
use crate::tally::Tally;

fn deny(args: &str) -> Result<Command> {
    let mut deny = command(Tool::Deny.install()?.join("bin/cargo-deny"));
    deny.args(args.split(' '));
    Ok(deny)
}

/// Licences, banned crates and sources.
pub(crate) fn policy() -> Result<Tally> {
    run(&mut deny(
        "--locked --workspace check licenses bans sources",
    )?)?;
    Ok(Tally::passed())
}

/// Security advisories. They change without a commit, so they are not part of the gate.
pub(crate) fn advisories() -> Result<Tally> {
    if run(&mut deny("fetch db")?).is_err() {
        return Ok(Tally::skipped("the advisory database cannot be fetched"));
    }
    run(&mut deny("--locked --workspace check advisories")?)?;
    Ok(Tally::passed())
}
