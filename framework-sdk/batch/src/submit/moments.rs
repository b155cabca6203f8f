//! Parses points in time such as `now+2h`, `16:00` and `2026-07-01T08:00`, as Slurm does.

use std::str::FromStr;

use jiff::civil::{Date, DateTime, Time};
use jiff::{Timestamp, ToSpan, ZonedDateTime};
use mete_sdk::model::Span;
use serde::Deserialize;

/// A point in time in milliseconds since the Unix epoch; 0 means "immediately". Text without a time
/// zone is read as local time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Moment(pub u64);

const FORMS: &str = "use now+2h, 16:00, 2026-07-01 or 2026-07-01T08:00";

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        read(text, &ZonedDateTime::now())
            .ok_or_else(|| format!("'{text}' is not a valid time; {FORMS}"))
    }
}

impl TryFrom<String> for Moment {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

fn read(text: &str, now: &ZonedDateTime) -> Option<Moment> {
    let of = |at: Timestamp| u64::try_from(at.as_millisecond()).ok().map(Moment);
    let day = |days: i64, at: Time| {
        let date = now.date().checked_add(days.days()).ok()?;
        of(date
            .to_datetime(at)
            .to_zoned_datetime(now.time_zone().clone())
            .ok()?
            .timestamp())
    };
    match text {
        "now" => return Some(Moment(0)),
        "today" => return of(now.timestamp()),
        "tomorrow" => return day(1, now.time()),
        "midnight" => return day(1, Time::midnight()),
        "noon" | "teatime" => {
            let at = Time::new(if text == "noon" { 12 } else { 16 }, 0, 0, 0).ok()?;
            return day(i64::from(now.time() >= at), at);
        }
        _ => {}
    }
    if let Some(later) = text.strip_prefix("now+") {
        let Span(later) = span(later)?;
        let later = i64::try_from(later).ok()?;
        return of(now.timestamp().checked_add(later.milliseconds()).ok()?);
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return of(at);
    }
    if let Ok(at) = text.parse::<Time>()
        && text.contains(':')
        && !text.contains('-')
    {
        return day(i64::from(now.time() >= at), at);
    }
    let at = match text.parse::<DateTime>() {
        Ok(at) => at,
        Err(_) => text.parse::<Date>().ok()?.to_datetime(Time::midnight()),
    };
    of(at
        .to_zoned_datetime(now.time_zone().clone())
        .ok()?
        .timestamp())
}

/// Parses `2h`, or Slurm's forms `2hours` and `90` (seconds).
fn span(text: &str) -> Option<Span> {
    const UNITS: [(&str, u64); 5] = [
        ("second", 1),
        ("minute", 60),
        ("hour", 3_600),
        ("day", 86_400),
        ("week", 604_800),
    ];
    if let Ok(span) = text.parse::<Span>() {
        return Some(span);
    }
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit = text.get(digits.len()..)?.trim_end_matches('s');
    let seconds = match unit {
        "" => 1,
        unit => UNITS.iter().find(|(known, _)| *known == unit)?.1,
    };
    let count: u64 = digits.parse().ok()?;
    Some(Span::seconds(count.checked_mul(seconds)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_native_forms() {
        let now: ZonedDateTime = "2026-03-10T15:30:00+00:00[UTC]".parse().expect("a time");
        for (text, then) in [
            ("now+90m", "2026-03-10T17:00:00Z"),
            ("now+2hours", "2026-03-10T17:30:00Z"),
            ("now+60", "2026-03-10T15:31:00Z"),
            ("16:00", "2026-03-10T16:00:00Z"),
            ("08:15:30", "2026-03-11T08:15:30Z"),
            ("noon", "2026-03-11T12:00:00Z"),
            ("midnight", "2026-03-11T00:00:00Z"),
            ("tomorrow", "2026-03-11T15:30:00Z"),
            ("2026-07-01", "2026-07-01T00:00:00Z"),
            ("2026-07-01T08:00", "2026-07-01T08:00:00Z"),
            ("2026-07-01T08:00:00+02:00", "2026-07-01T06:00:00Z"),
        ] {
            let then: Timestamp = then.parse().expect("a time");
            let ms = u64::try_from(then.as_millisecond()).expect("after 1970");
            assert_eq!(read(text, &now), Some(Moment(ms)), "{text}");
        }
        assert_eq!(read("now", &now), Some(Moment(0)));
        for bad in ["", "soon", "now+", "now+2x", "25:00", "2026-13-01"] {
            assert_eq!(read(bad, &now), None, "{bad}");
        }
    }
}
