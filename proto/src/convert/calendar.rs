//! Converts calendar entries, for the API, the log and snapshots.

use mete_model::calendar::{CalendarPatch, Entry, NEVER, Repeat, Running, Schedule, Window, Zone};
use mete_model::{RolePath, Span, Timestamp};

use super::faults::{At, Faults};
use super::ids::read_role;
use super::quota::{read_amounts, set, write_amounts};
use crate::types::v1 as wire;

fn write_role(role: Option<&RolePath>) -> String {
    role.map(ToString::to_string).unwrap_or_default()
}

fn write_end(window: &Window) -> u64 {
    if window.end == NEVER { 0 } else { window.end.0 }
}

/// Reads an entry. [`Entry::validate`] checks that its fields go together.
pub fn read_entry(entry: wire::CalendarEntry, at: At<'_>, faults: &mut Faults) -> Option<Entry> {
    if entry.maintenance && !entry.role.is_empty() {
        faults.add(at.field("role"), "give either a role or maintenance");
    }
    let running = Running::ALL
        .into_iter()
        .find(|it| entry.running.is_empty() || it.as_str() == entry.running);
    if running.is_none() {
        faults.add(at.field("running"), "must be refuse, keep or evict");
    }
    let guarantee = read_amounts(entry.guarantee, at.field("guarantee"), faults)?;
    let [role, from] =
        [(&entry.role, "role"), (&entry.from_role, "from_role")].map(|(text, field)| {
            match text.as_str() {
                "" => Some(None),
                text => read_role(text, at.field(field), faults).map(Some),
            }
        });
    let roles = entry
        .roles
        .iter()
        .map(|it| read_role(it, at.field("roles"), faults))
        .collect::<Option<_>>()?;
    let end = if entry.end_ms == 0 {
        NEVER
    } else {
        Timestamp(entry.end_ms)
    };
    let schedule = Schedule {
        period: Timestamp(entry.start_ms)..end,
        repeat: entry.repeat.map(|it| Repeat {
            days: u8::try_from(it.days).unwrap_or(u8::MAX),
            time: Span(it.time_ms),
            length: Span(it.length_ms),
        }),
        zone: Zone {
            name: entry.time_zone,
            offsets: entry
                .offsets
                .iter()
                .map(|it| (Timestamp(it.since_ms), it.seconds))
                .collect(),
        },
    };
    Some(Entry {
        name: entry.name,
        schedule,
        role: role?,
        is_shared: !entry.maintenance && entry.role.is_empty(),
        guarantee: guarantee
            .into_iter()
            .map(|(kind, it)| (kind, it.unwrap_or(0)))
            .collect(),
        nodes: entry.nodes.into_iter().collect(),
        from: from?,
        exclusive: entry.exclusive,
        by_name: entry.by_name,
        users: entry.users.into_iter().collect(),
        groups: entry.groups.into_iter().collect(),
        roles,
        running: running?,
        comment: entry.comment,
    })
}

/// Writes an entry.
#[must_use]
pub fn write_entry(entry: &Entry) -> wire::CalendarEntry {
    let Schedule {
        period,
        repeat,
        zone,
    } = &entry.schedule;
    let offsets = zone
        .offsets
        .iter()
        .map(|&(since, seconds)| wire::UtcOffset {
            since_ms: since.0,
            seconds,
        });
    wire::CalendarEntry {
        name: entry.name.clone(),
        start_ms: period.start.0,
        end_ms: write_end(period),
        repeat: repeat.map(|it| wire::CalendarRepeat {
            days: it.days.into(),
            time_ms: it.time.0,
            length_ms: it.length.0,
        }),
        time_zone: zone.name.clone(),
        offsets: offsets.collect(),
        role: write_role(entry.role.as_ref()),
        maintenance: entry.is_maintenance(),
        guarantee: write_amounts(&set(&entry.guarantee)),
        nodes: entry.nodes.iter().cloned().collect(),
        from_role: write_role(entry.from.as_ref()),
        exclusive: entry.exclusive,
        by_name: entry.by_name,
        users: entry.users.iter().cloned().collect(),
        groups: entry.groups.iter().cloned().collect(),
        roles: entry.roles.iter().map(ToString::to_string).collect(),
        running: entry.running.as_str().to_owned(),
        comment: entry.comment.clone(),
    }
}

/// Reads the field `calendar` of a change.
pub fn read_patch(
    change: Option<wire::CalendarChange>,
    faults: &mut Faults,
) -> Option<CalendarPatch> {
    let (change, list) = (change.unwrap_or_default(), At::root("calendar.put"));
    let mut patch: CalendarPatch = change.remove.into_iter().map(|it| (it, None)).collect();
    for (index, entry) in change.put.into_iter().enumerate() {
        let entry = read_entry(entry, list.index(index), faults)?;
        if patch.insert(entry.name.clone(), Some(entry)).is_some() {
            faults.add(list.index(index), "its name is listed more than once");
        }
    }
    Some(patch)
}

/// Writes a change; `None` if it is empty.
#[must_use]
pub fn write_patch(patch: &CalendarPatch) -> Option<wire::CalendarChange> {
    (!patch.is_empty()).then(|| wire::CalendarChange {
        put: patch.values().flatten().map(write_entry).collect(),
        remove: patch
            .iter()
            .filter(|it| it.1.is_none())
            .map(|it| it.0.clone())
            .collect(),
    })
}

/// Writes one window of an entry.
#[must_use]
pub fn write_window(entry: &Entry, window: &Window) -> wire::CalendarWindow {
    wire::CalendarWindow {
        name: entry.name.clone(),
        role: write_role(entry.role.as_ref()),
        start_ms: window.start.0,
        end_ms: write_end(window),
    }
}
