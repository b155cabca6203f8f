//! Looks up time zones, and parses the calendar's times.

use jiff::tz::{Offset, TimeZone};
use mete_model::calendar::Zone;
use mete_model::{Span, Timestamp};

use crate::moment::{self, Direction};

pub(super) const DAY_MS: u64 = Span::days(1).0;

/// A zone's table covers the years 2010 to 2069.
const TABLE_SECONDS: std::ops::Range<i64> = 1_262_304_000..3_155_760_000;

/// What relative and local times refer to.
#[derive(Clone, Debug)]
pub struct Clock {
    /// The present.
    pub now: Timestamp,
    /// The default time zone; `None` if its name is unknown.
    pub zone: Option<String>,
}

impl Clock {
    /// A clock in UTC.
    #[must_use]
    pub fn utc(now: Timestamp) -> Self {
        Self {
            now,
            zone: Some("UTC".to_owned()),
        }
    }

    /// A clock in this machine's time zone.
    #[must_use]
    pub fn local(now: Timestamp) -> Self {
        let system = TimeZone::system();
        let is_utc = system.to_offset(jiff::Timestamp::now()).seconds() == 0
            && system.following(jiff::Timestamp::now()).next().is_none();
        let zone = if is_utc {
            Some("UTC")
        } else {
            system.iana_name()
        };
        Self {
            now,
            zone: zone.map(str::to_owned),
        }
    }
}

fn time_zone(name: &str) -> Result<TimeZone, String> {
    let found = if name.is_empty() || name.eq_ignore_ascii_case("utc") {
        Ok(TimeZone::UTC)
    } else {
        TimeZone::get(name)
    };
    found.map_err(|_| format!("unknown time zone '{name:.60}'; use a name from the tzdata package, such as Europe/Berlin"))
}

/// The zone with this IANA name. An empty one is UTC.
///
/// # Errors
/// This machine's time zone database lacks it.
pub fn zone(name: &str) -> Result<Zone, String> {
    let found = time_zone(name)?;
    let first = jiff::Timestamp::from_second(TABLE_SECONDS.start).unwrap_or_default();
    let mut previous = first;
    let changes = found
        .following(first)
        // jiff repeats the last transition forever if the file has no rule for later years.
        .take_while(|it| std::mem::replace(&mut previous, it.timestamp()) < it.timestamp())
        .take_while(|it| it.timestamp().as_second() < TABLE_SECONDS.end);
    let changes = changes.map(|it| {
        (
            Timestamp(it.timestamp().as_millisecond().unsigned_abs()),
            it.offset().seconds(),
        )
    });
    Ok(Zone {
        name: found.iana_name().unwrap_or(name).to_owned(),
        offsets: std::iter::once((Timestamp(0), found.to_offset(first).seconds()))
            .chain(changes)
            .collect(),
    })
}

/// Parses a point in time. With `start`, it is the end of a period: a weekday or time of day is then
/// the first after `start`, and a day without a time is included.
///
/// # Errors
/// The text has none of the forms.
pub fn moment(
    text: &str,
    zone: &Zone,
    now: Timestamp,
    start: Option<Timestamp>,
) -> Result<Timestamp, String> {
    let at = |ms: u64| jiff::Timestamp::from_second(i64::try_from(ms / 1000).ok()?).ok();
    let direction = start.map_or(Direction::Next, Direction::EndAfter);
    // An entry's windows follow the zone's table, so its first one must too.
    let to_utc = |local| {
        let ms = Offset::UTC.to_timestamp(local).ok()?.as_millisecond();
        Some(zone.to_utc(ms.try_into().ok()?))
    };
    let read = || {
        let offset = at(zone.to_local(now))?.duration_since(at(now.0)?);
        let now = at(now.0)?.to_zoned_datetime(TimeZone::fixed(offset.try_into().ok()?));
        moment::parse_with(text, &now, direction, to_utc)
    };
    read().ok_or_else(|| {
        format!("'{text:.60}' is not a valid time; use now+2h, 16:00, thursday, 'thu 9:00' or 2027-01-07T09:00")
    })
}
