//! Checks the clusters that a command names. Only a command that names one asks the masters.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::globals::Globals;

use super::{query, usage};
use crate::status::cluster::{self, DEFAULT_NAME};
use crate::status::format::escape;

pub(super) async fn learn_name(globals: &Globals) -> Outcome {
    Box::pin(query::policy(&Client::new(globals)?))
        .await
        .map(drop)
}

/// Learns the site's name, unless a list of clusters can do without.
async fn learn_for(globals: &Globals, list: &str) -> Outcome {
    if !["", DEFAULT_NAME].contains(&list) {
        learn_name(globals).await?;
    }
    Ok(())
}

fn unknown(name: &str) -> CliError {
    usage(format!("No cluster '{}' known by database.", escape(name))).detail(format!(
        "this cluster is '{}'; select another with METE_CONTEXT",
        cluster::name()
    ))
}

/// A report must cover every cluster in its list.
pub(super) async fn check_all(globals: &Globals, list: &str) -> Outcome {
    learn_for(globals, list).await?;
    let other = list.split(',').find(|it| !cluster::is_named(it));
    other.map_or(Ok(()), |it| Err(unknown(it)))
}

/// A job may run on any cluster in its list. If this one is missing, `command` says so.
pub(super) async fn admit(globals: &Globals, command: &str, list: Option<&str>) -> Outcome<bool> {
    let list = list.unwrap_or_default();
    learn_for(globals, list).await?;
    let is_listed = list.trim_matches(',').split(',').any(cluster::is_named);
    if !is_listed {
        super::report(command, &unknown(list));
    }
    Ok(is_listed)
}
