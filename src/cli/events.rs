//! `mete events`: lists or follows cluster events. After a disconnect it resumes in order and
//! without duplicates.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use clap::Args;
use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::objects::watch_events;
use mete_cli::output::view::{Time, non_zero};
use mete_cli::output::{Format, Listing, Table, note, out, reader_is_gone, view};
use mete_model::Code;
use mete_proto::events::v1::{Event, WatchRequest};
use serde_json::Value;

use crate::values::{self, Since};

/// How far back to list without `--since` or `--follow`.
const DEFAULT_LOOKBACK_MS: u64 = 3_600_000;

/// How far back to resume after a compacted revision. Events already shown are skipped.
const GAP_LOOKBACK_MS: u64 = 600_000;

/// Delay before reopening a broken stream.
const RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// `events`.
#[derive(Clone, Debug, Args)]
pub struct Events {
    /// Keep printing new events
    #[arg(short, long)]
    pub follow: bool,
    /// Start after this revision or this long ago, such as 5m; defaults to 1h, or to now with -f
    #[arg(long, value_name = "REV|SPAN", value_parser = values::since)]
    pub since: Option<Since>,
}

/// Runs the command.
///
/// # Errors
/// `COMPACTED` if the requested events have been discarded, or any other failure of the call.
pub async fn run(client: &Client, flags: Events) -> Outcome {
    let follow = flags.follow || client.globals.watch.is_some();
    if follow && client.globals.local {
        return Err(CliError::flag("--local", "following events needs a leader"));
    }
    if let Some(Since::Revision(revision)) = flags.since {
        check_reached(client, revision, follow).await?;
    }
    let mut printer = Printer {
        client,
        events: Vec::new(),
        last: (0, 0),
        follow,
    };
    if follow {
        return keep_following(flags.since, &mut printer).await;
    }
    let since = flags.since.unwrap_or(Since::Ago(DEFAULT_LOOKBACK_MS));
    copy(since, false, &mut printer).await?;
    listing(&printer.events, printer.last.0).print(&client.style)
}

/// Follows the events after `since`, or from now, over any number of streams.
async fn keep_following(mut since: Option<Since>, printer: &mut Printer<'_>) -> Outcome {
    let mut is_resumed = false;
    loop {
        match follow(&mut since, printer).await {
            Ok(()) if reader_is_gone() => return Ok(()),
            Ok(()) => {}
            Err(error) if error.is_transient() => note(&format!(
                "the event stream was interrupted ({}); reconnecting",
                error.message
            )),
            // Each master keeps its own event history, and a different one may be answering.
            Err(error) if is_resumed && error.is(Code::Compacted) => {
                if let Some(Since::Revision(start)) = since {
                    printer.last = printer.last.max((start, u32::MAX));
                }
                let last = printer.last.0;
                note(&format!(
                    "events after revision {last} have been discarded: some may be missing here"
                ));
                since = Some(Since::Ago(GAP_LOOKBACK_MS));
            }
            Err(error) => return Err(error),
        }
        is_resumed = true;
        tokio::time::sleep(RECONNECT_DELAY).await;
    }
}

/// Follows one stream. It turns `since` into a revision, because "now" or an age would name a later
/// starting point on each reconnection.
async fn follow(since: &mut Option<Since>, printer: &mut Printer<'_>) -> Outcome {
    let start = match *since {
        Some(Since::Revision(revision)) => revision,
        Some(Since::Ago(_)) | None => printer.client.cluster.status().await?.revision,
    };
    if let Some(age @ Since::Ago(_)) = *since {
        copy(age, false, printer).await?;
    }
    *since = Some(Since::Revision(start));
    // Request the last revision again, as it may have more events. Duplicates are skipped.
    let resume = start.max(printer.last.0.saturating_sub(1));
    copy(Since::Revision(resume), true, printer).await
}

/// Reports a `--since` revision that the cluster has not reached yet.
///
/// # Errors
/// `INVALID` unless following.
async fn check_reached(client: &Client, revision: u64, follow: bool) -> Outcome {
    let newest = client.cluster.status().await?.revision;
    match ahead(revision, newest, follow) {
        None => Ok(()),
        Some(message) if follow => {
            note(&message);
            Ok(())
        }
        Some(message) => Err(CliError::new(Code::Invalid, message)
            .detail(
                "the revision may be from another cluster, or from before this one was re-created",
            )
            .next("mete events --since 1h", "show the last hour")
            .next(
                format!("mete events -f --since {revision}"),
                "wait until it is reached",
            )),
    }
}

/// The message for a revision that is not reached yet.
fn ahead(revision: u64, newest: u64, follow: bool) -> Option<String> {
    let message = format!("revision {revision} does not exist yet (latest: {newest})");
    let waits = if follow { "; waiting for it" } else { "" };
    (revision > newest).then(|| message + waits)
}

async fn copy(since: Since, follow: bool, printer: &mut Printer<'_>) -> Outcome {
    let mut request = WatchRequest {
        follow,
        local: printer.client.globals.local,
        ..WatchRequest::default()
    };
    match since {
        Since::Revision(revision) => request.from_revision = Some(revision),
        Since::Ago(ms) => request.since_ms_ago = Some(ms),
    }
    let mut stream = watch_events(printer.client, request).await?;
    while let Some(event) = stream.message().await? {
        printer.take(event)?;
        if reader_is_gone() {
            break;
        }
    }
    Ok(())
}

struct Printer<'a> {
    client: &'a Client,
    /// The events to print at the end, unless following.
    events: Vec<Event>,
    /// Revision and number of the last one.
    last: (u64, u32),
    follow: bool,
}

impl Printer<'_> {
    fn take(&mut self, event: Event) -> Outcome {
        let position = (event.revision, event.number);
        if position <= self.last {
            return Ok(());
        }
        self.last = position;
        if !self.follow {
            self.events.push(event);
            return Ok(());
        }
        let mut style = self.client.style.clone();
        let item = view::to_json(&EventView::new(&event));
        let wanted = |(field, value): &(String, String)| match item.get(field) {
            Some(Value::String(text)) => text == value,
            other => other.map(Value::to_string).as_ref() == Some(value),
        };
        if !style.filter.iter().all(wanted) {
            return Ok(());
        }
        if !style.format.is_machine() {
            let (time, kind, object) = (time(&event), &event.kind, &event.object);
            let message = &event.message;
            return out(&format!("{time}  {kind:<24} {object:<28} {message}\n"));
        }
        if style.format != Format::Name {
            style.format = Format::Jsonl;
        }
        let mut listing = listing(&[event], 0);
        listing.choose(&style)?;
        out(&listing.text(&style)?)
    }
}

/// The newest `limit` events of the last `back_ms` milliseconds, as JSON, even without a leader.
pub async fn latest(client: &Client, back_ms: u64, limit: usize) -> Outcome<Vec<Value>> {
    let request = WatchRequest {
        since_ms_ago: Some(back_ms),
        local: true,
        ..WatchRequest::default()
    };
    let mut stream = watch_events(client, request).await?;
    let mut latest = VecDeque::new();
    while let Some(event) = stream.message().await? {
        if latest.len() >= limit {
            latest.pop_front();
        }
        latest.push_back(view::to_json(&EventView::new(&event)));
    }
    Ok(latest.into())
}

view! {
    struct EventView(event: &Event) as "EventList" {
        revision: u64,
        number: u32,
        at: Time = Time(event.at_ms),
        kind: String,
        object: String,
        message: String,
        actor: Option<String>,
        facts: BTreeMap<String, String>,
        name: String = format!("{}.{}", event.revision, event.number),
    }
}

fn time(event: &Event) -> String {
    Time(event.at_ms).text().unwrap_or_default()
}

fn listing(events: &[Event], revision: u64) -> Listing {
    Table::new("EventList", events, EventView::new)
        .column("TIME", time)
        .column("KIND", |event| &event.kind)
        .column("OBJECT", |event| &event.object)
        .column("MESSAGE", |event| &event.message)
        .wide()
        .column("ACTOR", |event| &event.actor)
        .column("REVISION", |event| event.revision)
        .finish(non_zero(revision))
}

#[cfg(test)]
mod tests {
    use mete_cli::client::Cluster;
    use mete_cli::globals::Globals;
    use mete_cli::output::Style;

    use super::*;

    #[test]
    fn reports_future_revision() {
        assert_eq!(ahead(7, 7, true), None);
        assert_eq!(
            ahead(8, 7, true).as_deref(),
            Some("revision 8 does not exist yet (latest: 7); waiting for it")
        );
        let message = ahead(8, 7, false).expect("said");
        assert!(!message.contains("until"), "{message}");
    }

    fn event(revision: u64, number: u32) -> Event {
        Event {
            revision,
            number,
            kind: "task_ended".to_owned(),
            ..Event::default()
        }
    }

    #[test]
    fn skips_duplicate_events() {
        let client = Client {
            cluster: Cluster::new(Vec::new(), RECONNECT_DELAY),
            style: Style::default(),
            chosen: mete_cli::client::context::SelectedCluster::default(),
            globals: Globals::default(),
        };
        let mut printer = Printer {
            client: &client,
            events: Vec::new(),
            last: (0, 0),
            follow: false,
        };
        for (revision, number) in [(5, 0), (5, 1), (5, 0), (5, 1), (5, 2), (6, 0)] {
            printer.take(event(revision, number)).expect("taken");
        }
        let rows = listing(&printer.events, 0).rows;
        let names: Vec<&str> = rows.iter().map(|row| row.name.as_str()).collect();
        assert_eq!(names, ["5.0", "5.1", "5.2", "6.0"]);
    }
}
