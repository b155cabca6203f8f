//! The calendar in the admin API and in `mete why`.

use mete_client::calendar::zone;
use mete_model::calendar::{CalendarPatch, Entry, NEVER};
use mete_model::{Code, Span, Timestamp};
use mete_proto::admin::v1::GetCalendarResponse;
use mete_proto::convert::calendar::{read_patch, write_entry, write_window};
use mete_proto::convert::{At, Faults};
use mete_proto::types::v1::CalendarChange;
use mete_state::{ClaimRecord, State};

use super::{ReadError, list};
use crate::handle::Handle;

/// The entries that one explanation names.
const MAX_NAMED: usize = 3;

pub(crate) async fn get(handle: &Handle) -> Result<GetCalendarResponse, ReadError> {
    list::read_barrier(handle).await?;
    let now = handle.read(|master| master.now().at).await?;
    let state = handle.state();
    let (entries, windows) = state
        .calendar(now)
        .map(|(it, window)| (write_entry(it), write_window(it, &window)))
        .unzip();
    Ok(GetCalendarResponse {
        revision: state.revision(),
        entries,
        windows,
        now_ms: now.0,
        supports_guests: true,
    })
}

/// Reads a requested change, and looks up its time zones.
pub(crate) fn read_change(
    change: Option<CalendarChange>,
    faults: &mut Faults,
) -> Option<CalendarPatch> {
    let mut patch = read_patch(change, faults)?;
    for Entry { schedule, .. } in patch.values_mut().flatten() {
        schedule.zone = zone(&schedule.zone.name)
            .map_err(|it| faults.add(At::root("calendar.put.time_zone"), it))
            .ok()?;
    }
    Some(patch)
}

/// The longest time between two windows of an entry that repeats without an end.
fn longest_gap(entry: &Entry, now: Timestamp) -> Option<Span> {
    let windows: Vec<_> = entry.schedule.within(now..NEVER).take(8).collect();
    windows
        .windows(2)
        .map(|it| it[1].start.since(it[0].end))
        .max()
        .filter(|_| entry.schedule.period.end == NEVER)
}

/// The windows that bear on a waiting claim.
pub(super) fn obstacles(
    state: &State,
    record: &ClaimRecord,
    now: Timestamp,
) -> Vec<(Code, String)> {
    let terms = state.terms_of(record.framework, &record.claim);
    let own = state.booking_of(&record.claim.role, &terms).filter(|_| {
        state
            .booked_start(&record.claim.role, &terms, now)
            .is_some()
    });
    let own = own.and_then(|it| {
        Some((
            Code::Booking,
            format!(
                "its {} lasts {}",
                it.title(),
                it.schedule.describe(&it.schedule.next(now)?)
            ),
        ))
    });
    let mut closed = state.closed_to(&record.claim, &terms, now);
    closed.sort_by_key(|it| it.1.start);
    let closed = closed.into_iter().map(|(entry, window)| {
        let nodes = mete_client::calendar::nodes_text(entry);
        let mut text = format!(
            "{} takes {nodes:.200} {}",
            entry.title(),
            entry.schedule.describe(&window)
        );
        if let Some(gap) =
            longest_gap(entry, now).filter(|it| record.claim.expected_runtime >= Some(*it))
        {
            text += &format!(
                "; it repeats, and no time limit of {gap} or more ever fits between two windows"
            );
        } else if now < window.start {
            text += &format!(
                "; only a time limit below {} fits before it",
                window.start.since(now).rough()
            );
        }
        (
            if entry.is_booking() {
                Code::Booking
            } else {
                Code::Maintenance
            },
            text,
        )
    });
    own.into_iter().chain(closed).take(MAX_NAMED).collect()
}
