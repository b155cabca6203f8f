//! `mete admin debug bundle`: writes the cluster's status, objects and events to one file.
//!
//! The format is JSON Lines rather than an archive, so that users can review it before sharing it.
//! Each line has the fields that the commands print. Task commands are redacted; environments,
//! framework stores and job files are never read. A part that cannot be fetched is recorded as
//! missing, since a bundle is most needed when something is broken.

use std::path::Path;

use mete_model::Code;
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, Kind, Object};
use serde_json::{Value, json};

use super::support::atomic_file::{Output, Target};
use super::support::client::Client;
use super::{admin, events, framework, node, offer, quota, status, task, ticket};
use crate::error::{CliError, Outcome, exit};
use crate::output::progress::Progress;
use crate::output::{Listing, display, note, print_one};

/// The bundle's format identifier.
const SCHEMA: &str = "mete.bundle/v1";

/// How far back events are asked for.
const EVENTS_BACK_MS: u64 = 24 * 3_600_000;

/// Maximum number of events; the newest are kept.
const MAX_EVENTS: usize = 20_000;

/// What the bundle omits, listed in its header.
const LEFT_OUT: [&str; 4] = [
    "commands and environments of tasks",
    "job files",
    "the contents of framework stores",
    "logs of tasks and of mete's own processes (journalctl -u 'mete-*' on their machines)",
];

/// Writes the bundle atomically.
///
/// # Errors
/// No master answers; the file cannot be written.
pub async fn write(client: &Client, file: &Path, force: bool) -> Outcome {
    let target = Target::new(file, force, "mete admin debug bundle")?;
    let status = status::fetch(client).await?;
    let mut progress = Progress::new(client.globals.progress, target.name(), "Ctrl-C to cancel");
    let mut lines = Lines {
        out: target.begin()?,
        count: 0,
        bytes: 0,
        missing: Vec::new(),
    };
    let written = tokio::select! {
        written = gather(client, &status, &mut lines, &mut progress) => written,
        () = crate::daemon::stop_signal(), if !target.is_stdout() => {
            let sentence = format!("interrupted; {} was not written", target.name());
            Err(CliError::new(Code::TimedOut, sentence).exit(exit::SIGNAL_BASE.saturating_add(2)))
        }
    };
    progress.clear();
    written?;
    let Lines {
        out,
        count,
        bytes,
        missing,
    } = lines;
    out.finish()?;
    let mut text = format!(
        "wrote {} ({count} lines, {}); review it before sharing it",
        target.name(),
        mete_model::Bytes(bytes)
    );
    for what in &missing {
        text += &format!("\n  missing: {what}");
    }
    if target.is_stdout() {
        note(&text);
        return Ok(());
    }
    let item = json!({
        "name": target.name(),
        "lines": count,
        "bytes": bytes,
        "missing": missing,
        "left_out": LEFT_OUT,
    });
    print_one(
        &client.style,
        "DebugBundle",
        Some(status.revision),
        item,
        &text,
    )
}

/// The file, line by line.
struct Lines<'a> {
    out: Output<'a>,
    count: u64,
    bytes: u64,
    missing: Vec<String>,
}

impl Lines<'_> {
    fn put(&mut self, part: &str, facts: Value) -> Outcome {
        let mut line = json!({ "part": part, "facts": facts }).to_string();
        line.push('\n');
        self.count += 1;
        self.bytes += line.len() as u64;
        self.out.write(line.as_bytes())
    }

    /// Writes all items of a part, or a `missing` line with the error.
    fn put_all(&mut self, part: &str, all: Outcome<Vec<Value>>) -> Outcome {
        match all {
            Ok(all) => all.into_iter().try_for_each(|facts| self.put(part, facts)),
            Err(error) => {
                let why = format!("{part}: {}: {}", error.code, error.message);
                self.missing.push(why.clone());
                self.put("missing", json!({ "what": part, "why": why }))
            }
        }
    }
}

async fn gather(
    client: &Client,
    status: &mete_proto::admin::v1::GetStatusResponse,
    lines: &mut Lines<'_>,
    progress: &mut Progress,
) -> Outcome {
    let head = json!({
        "schema": SCHEMA,
        "taken": display::time(display::now().0),
        "client_version": env!("CARGO_PKG_VERSION"),
        "revision": status.revision,
        "left_out": LEFT_OUT,
    });
    lines.put("bundle", head)?;
    lines.put("status", status::facts(status))?;
    let raft = admin::raft(client).await;
    if let Ok(raft) = &raft {
        for (master, said) in admin::local_statuses(raft).await {
            let own = said.map(|said| vec![status::facts(&said)]);
            lines.put_all(&format!("status of {}", admin::name(master.id)), own)?;
        }
    }
    lines.put_all("master", raft.map(|raft| facts(admin::listing(&raft))))?;
    // Without a leader, read from any master.
    let without_leader = status.leader_address.is_empty();
    let cluster = client.cluster.clone().local(without_leader);
    for (part, kind) in [
        ("node", Kind::Node),
        ("framework", Kind::Framework),
        ("role", Kind::Role),
        ("claim", Kind::Claim),
        ("ticket", Kind::Ticket),
        ("offer", Kind::Offer),
        ("ended_offer", Kind::EndedOffer),
        ("task", Kind::Task),
    ] {
        let listed = cluster.list(kind, Filter::default()).await;
        let all = listed.map(|(revision, objects)| rows(kind, revision, objects));
        lines.put_all(part, all)?;
    }
    progress.say(&format!("{} lines written, fetching events", lines.count));
    let latest = events::latest(client, EVENTS_BACK_MS, MAX_EVENTS);
    let latest = tokio::time::timeout(client.cluster.timeout(), latest).await;
    let late = || CliError::new(Code::TimedOut, "timed out fetching events");
    lines.put_all("event", latest.unwrap_or_else(|_late| Err(late())))?;
    // The trailer marks the bundle as complete.
    let count = lines.count;
    lines.put("end", json!({ "lines_before": count }))
}

fn facts(listing: Listing) -> Vec<Value> {
    let rows = listing.rows.into_iter();
    rows.map(|row| Value::Object(row.facts)).collect()
}

fn rows(kind: Kind, revision: u64, objects: Vec<Object>) -> Vec<Value> {
    match kind {
        Kind::Node => facts(node::listing(revision, objects)),
        Kind::Framework => facts(framework::listing(revision, objects)),
        Kind::Claim => facts(framework::claims(revision, objects)),
        Kind::Ticket => facts(ticket::listing(revision, objects)),
        Kind::Offer => facts(offer::listing(revision, objects)),
        Kind::EndedOffer => facts(offer::over(revision, objects)),
        Kind::Role => {
            let roles = objects.into_iter().filter_map(|object| {
                let Content::Role(role) = object.object? else {
                    return None;
                };
                Some(Value::Object(quota::tree::named(&role)))
            });
            roles.collect()
        }
        Kind::Task | Kind::Unspecified => {
            let mut tasks = facts(task::listing(revision, objects));
            tasks.iter_mut().for_each(redact);
            tasks
        }
    }
}

/// Replaces a task's command, which may contain a password, with its word count.
fn redact(task: &mut Value) {
    if let Some(command) = task.get_mut("command") {
        let words = command.as_array().map_or(0, Vec::len);
        *command = json!(format!("{words} words left out"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_task_is_started_with_is_left_out() {
        let mut task = json!({ "task": "t", "command": ["login", "--password=secret"] });
        redact(&mut task);
        assert_eq!(task, json!({ "task": "t", "command": "2 words left out" }));
    }
}
