//! Calendar entries in lists, plans and requests.

use mete_cli::command::Client;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::view::{Counts, Time, non_empty};
use mete_cli::output::{display, view};
use mete_client::calendar::{Calendar, Drafts, describe, resolve_all};
use mete_model::calendar::{CalendarPatch, Entry};
use mete_model::{Code, Timestamp};
use mete_proto::convert::Faults;
use mete_proto::convert::calendar::{read_patch, write_patch};
use mete_proto::types::v1::CalendarChange;

use super::warnings;

view! {
    struct CalendarEntryView(entry: &Entry, now: Timestamp) as "CalendarList"
    where window = entry.schedule.next(now).unwrap_or_default();
    {
        name: String,
        /// Either booking or maintenance.
        kind: &'static str = entry.kind(),
        active: bool = entry.schedule.contains(now),
        role: Option<String> = entry.role.as_ref().map(ToString::to_string),
        from: Option<String> = entry.from.as_ref().map(ToString::to_string),
        guarantee: Counts = entry.guarantee.iter().map(|it| (it.0.to_string(), *it.1)).collect(),
        /// Empty for maintenance of all nodes.
        nodes: Vec<String> = entry.nodes.iter().cloned().collect(),
        /// Of the present or next window.
        start: Time = Time(window.start.0),
        end: Time = Time(window.end.0),
        repeat: Option<String> = entry.schedule.repeat.map(|it| it.days_text()),
        until: Time = Time(entry.schedule.period.end.0),
        time_zone: String = entry.schedule.zone.name.clone(),
        exclusive: bool = entry.exclusive || entry.is_shared,
        by_name: bool,
        users: Vec<String> = entry.users.iter().cloned().collect(),
        groups: Vec<String> = entry.groups.iter().cloned().collect(),
        roles: Vec<String> = entry.roles.iter().map(ToString::to_string).collect(),
        running: &'static str = entry.running.as_str(),
        comment: Option<String> = non_empty(&entry.comment),
    }
    struct CalendarEditView {
        name: String,
        /// Null if it is removed.
        entry: Option<CalendarEntryView>,
    }
}

/// `active` or `in 2h`.
pub(crate) fn state(entry: &Entry, now: Timestamp) -> String {
    let coming = entry.schedule.next(now).filter(|it| it.start > now);
    coming.map_or_else(
        || "active".to_owned(),
        |it| format!("in {}", it.start.since(now).rough()),
    )
}

fn read(change: Option<&CalendarChange>) -> CalendarPatch {
    read_patch(change.cloned(), &mut Faults::new()).unwrap_or_default()
}

pub(super) fn edits(change: Option<&CalendarChange>) -> Vec<CalendarEditView> {
    let view = |entry: Entry| CalendarEntryView::new(&entry, display::now());
    read(change)
        .into_iter()
        .map(|(name, entry)| CalendarEditView::new(name, entry.map(view)))
        .collect()
}

pub(crate) fn lines(change: Option<&CalendarChange>) -> Vec<String> {
    let lines = read(change).into_iter();
    lines
        .map(|(name, entry)| entry.map_or_else(|| format!("{name} removed"), |it| describe(&it)))
        .collect()
}

/// Resolves a file's entries by the cluster's clock.
pub(super) async fn request(client: &Client, drafts: &Drafts) -> Outcome<Option<CalendarChange>> {
    if drafts.is_empty() {
        return Ok(None);
    }
    let calendar = Box::pin(Calendar::fetch(&client.cluster)).await?;
    let clock = calendar.clock();
    let patch = resolve_all(drafts, &clock).map_err(|fault| CliError::new(Code::Usage, fault))?;
    let ended = drafts
        .iter()
        .zip(patch.values())
        .filter(|((_, draft), entry)| draft.is_some() && entry.is_none());
    warnings::print(
        ended
            .map(|((name, _), _)| format!("calendar.{name} has ended, and is left out"))
            .collect(),
    );
    Ok(write_patch(&patch))
}
