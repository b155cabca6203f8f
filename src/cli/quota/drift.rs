//! Finds what a cluster has beyond a roles file that claims to be complete.

use std::path::Path;

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::note;
use mete_cli::text_file;
use toml::{Table, Value};

use super::export::roles_file;
use crate::values::quota_kind;

/// The settings whose kinds a file changes one by one.
const AMOUNTS: [&str; 4] = ["guarantee", "reserve", "limit", "count"];

/// Warns of each role, setting and calendar entry that a complete file omits, and counts them.
pub(super) async fn report(client: &Client, file: Option<&Path>) -> Outcome<usize> {
    // A pipe cannot be read again.
    let Some(file) = file.filter(|it| it.is_file()) else {
        return Ok(0);
    };
    if !super::scenario::roles(file)?.is_complete {
        return Ok(0);
    }
    let listed: Table = text_file::read(file, "roles file")?
        .parse()
        .unwrap_or_default();
    let current: Table = roles_file(client).await?.1.parse().unwrap_or_default();
    let mut found = Vec::new();
    omitted(&current, &listed, &[], &mut found);
    for what in &found {
        note(&format!(
            "warning: the cluster has {what}, which the file omits; applying it does not remove that"
        ));
    }
    Ok(found.len())
}

fn omitted(current: &Table, listed: &Table, path: &[&str], found: &mut Vec<String>) {
    let is_amounts = matches!(path, ["root", _] | ["roles", _, _]);
    let is_same =
        |one: &str, other: &str| one == other || is_amounts && quota_kind(one) == quota_kind(other);
    for (key, value) in current {
        let path = [path, &[key]].concat();
        let other = listed.iter().find(|it| is_same(it.0, key)).map(|it| it.1);
        let is_merged = match path[..] {
            [_] | ["roles", _] => true,
            ["root", setting] | ["roles", _, setting] => AMOUNTS.contains(&setting),
            _ => false,
        };
        match (
            value.as_table().filter(|_| is_merged),
            other.and_then(Value::as_table),
        ) {
            (_, Some(table)) if table.get("remove") == Some(&Value::Boolean(true)) => {}
            (Some(inner), Some(table)) => omitted(inner, table, &path, found),
            (Some(inner), None) if path.len() == 1 => omitted(inner, &Table::new(), &path, found),
            _ => found.extend(other.is_none().then(|| path.join("."))),
        }
    }
}
