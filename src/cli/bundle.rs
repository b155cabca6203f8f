//! `mete admin debug bundle`: writes the cluster's status, objects and events to one file.
//!
//! The format is JSON Lines rather than an archive, so that users can review it before sharing it.
//! Each line has the fields that the commands print. Task commands are redacted; environments,
//! framework stores and job files are never read. A part that cannot be fetched is recorded as
//! missing, since a bundle is most needed when something is broken.

use std::path::Path;

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::progress::Progress;
use mete_cli::output::view::{Time, to_json};
use mete_cli::output::{View, display, note, view};
use mete_cli::{health, masters, objects};
use mete_model::Code;
use mete_proto::admin::v1::{Filter, GetStatusResponse, Kind, Object};
use serde::Serialize;
use serde_json::{Value, json};

use super::quota::views::RoleView;
use super::status::StatusView;
use super::support::atomic_file::{Output, Target};
use super::{admin, events, framework, node, offer, snapshot, task, ticket};

/// The bundle's format identifier.
const SCHEMA: &str = "mete.bundle/v1";

/// How far back events are asked for.
const EVENTS_BACK_MS: u64 = 24 * 3_600_000;

/// Maximum number of events; the newest are kept.
const MAX_EVENTS: usize = 20_000;

/// What the bundle omits, listed in its header.
const OMITTED: [&str; 4] = [
    "commands and environments of tasks",
    "job files",
    "the contents of framework stores",
    "logs of tasks and of mete's own processes (journalctl -u 'mete-*' on their machines)",
];

view! {
    struct BundleView as "DebugBundle" {
        name: String,
        lines: u64,
        bytes: u64,
        missing: Vec<String>,
        left_out: Vec<&'static str>,
    }
}

/// Writes the bundle atomically.
///
/// # Errors
/// No master answers; the file cannot be written.
pub async fn write(client: &Client, file: &Path, force: bool) -> Outcome {
    let target = Target::new(file, force, "mete admin debug bundle")?;
    let status = health::fetch(client).await?;
    let mut progress = Progress::new(client.globals.progress, target.name(), "Ctrl-C to cancel");
    let mut lines = Lines {
        out: target.begin()?,
        count: 0,
        bytes: 0,
        missing: Vec::new(),
    };
    let written = tokio::select! {
        written = gather(client, &status, &mut lines, &mut progress) => written,
        () = mete_cli::signals::stop_signal(), if !target.is_stdout() => {
            Err(snapshot::interrupted(&target))
        }
    };
    progress.clear();
    written?;
    lines.out.finish()?;
    let view = BundleView::new(
        target.name(),
        lines.count,
        lines.bytes,
        lines.missing,
        OMITTED,
    );
    let (name, size) = (&view.name, mete_model::Bytes(view.bytes));
    let mut text = format!(
        "wrote {name} ({} lines, {size}); review it before sharing it",
        view.lines
    );
    text.extend(
        view.missing
            .iter()
            .map(|what| format!("\n  missing: {what}")),
    );
    if target.is_stdout() {
        note(&text);
        return Ok(());
    }
    view.print(&client.style, status.revision, &text)
}

/// The file, line by line.
struct Lines<'a> {
    out: Output<'a>,
    count: u64,
    bytes: u64,
    missing: Vec<String>,
}

impl Lines<'_> {
    fn put(&mut self, part: &str, value: impl Serialize) -> Outcome {
        let mut line = json!({ "part": part, "facts": value }).to_string();
        line.push('\n');
        self.count += 1;
        self.bytes += line.len() as u64;
        self.out.write(line.as_bytes())
    }

    /// Writes all items of a part, or a `missing` line with the error.
    fn put_all(&mut self, part: &str, all: Outcome<Vec<impl Serialize>>) -> Outcome {
        match all {
            Ok(all) => all.into_iter().try_for_each(|value| self.put(part, value)),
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
    status: &GetStatusResponse,
    lines: &mut Lines<'_>,
    progress: &mut Progress,
) -> Outcome {
    let head = json!({
        "schema": SCHEMA,
        "taken": Time(display::now().0),
        "client_version": env!("CARGO_PKG_VERSION"),
        "revision": status.revision,
        "left_out": OMITTED,
    });
    lines.put("bundle", head)?;
    lines.put("status", StatusView::new(status))?;
    let raft = masters::raft(client).await;
    if let Ok(raft) = &raft {
        for (master, own) in masters::local_statuses(raft).await {
            let own = own.map(|own| vec![StatusView::new(&own)]);
            lines.put_all(&format!("status of {}", masters::name(master.id)), own)?;
        }
    }
    lines.put_all(
        "master",
        raft.map(|raft| admin::listing(&raft).into_items()),
    )?;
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
    progress.report(&format!("{} lines written, fetching events", lines.count));
    let latest = events::latest(client, EVENTS_BACK_MS, MAX_EVENTS);
    let latest = tokio::time::timeout(client.cluster.timeout(), latest).await;
    let late = || CliError::new(Code::TimedOut, "timed out fetching events");
    lines.put_all("event", latest.unwrap_or_else(|_late| Err(late())))?;
    // The trailer marks the bundle as complete.
    let count = lines.count;
    lines.put("end", json!({ "lines_before": count }))
}

fn rows(kind: Kind, revision: u64, objects: Vec<Object>) -> Vec<Value> {
    match kind {
        Kind::Node => node::show::listing(revision, objects).into_items(),
        Kind::Framework => framework::listing(revision, objects).into_items(),
        Kind::Claim => framework::claims(revision, objects).into_items(),
        Kind::Ticket => ticket::listing(revision, objects).into_items(),
        Kind::Offer => offer::listing(revision, objects).into_items(),
        Kind::EndedOffer => offer::history_listing(revision, objects).into_items(),
        Kind::Role => {
            let roles = objects.into_iter().filter_map(objects::role_of);
            roles.map(|role| to_json(&RoleView::new(&role))).collect()
        }
        Kind::Task | Kind::Unspecified => {
            let mut tasks = task::listing(revision, objects).into_items();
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
    fn redacts_task_command() {
        let mut task = json!({ "task": "t", "command": ["login", "--password=secret"] });
        redact(&mut task);
        assert_eq!(task, json!({ "task": "t", "command": "2 words left out" }));
    }
}
