//! `mete admin upgrade check`: checks that one master can be stopped for a rolling upgrade.
//!
//! It is run before each master, so a cluster with two releases passes.

pub mod wait;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::checks;
use mete_cli::upgrade::{gather, judge};

/// Runs the checks once.
///
/// # Errors
/// No master answers, or there is no leader.
pub async fn check(client: &Client) -> Outcome {
    let (revision, health, _) = gather(client, &[]).await?;
    let checks = judge(&health);
    let mut listing = checks::listing("UpgradeCheck", &checks);
    listing.revision = Some(revision);
    listing.footer += if checks::any_fails(&checks) {
        "not safe now"
    } else {
        "safe: stop one master, start its new release, and check again before the next"
    };
    listing.print(&client.style)
}
