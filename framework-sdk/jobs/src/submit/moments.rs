//! Parses points in time such as `now+2h`, `16:00` and `2026-07-01T08:00`.
//!
//! The [`Dialect`]s differ as follows. The differences are released behaviour and must stay.
//!
//! | Text | `Native` | `SlurmFuture` | `SlurmPast` |
//! |---|---|---|---|
//! | `now` | 0, for "immediately" | 0 | The current time |
//! | `today` | The current time | The current time | The last midnight |
//! | `tomorrow` | This time tomorrow | The next midnight | The next midnight |
//! | `16:00`, `noon`, `midnight` | The next | The next | The last |
//! | `07/01`, `0701` | Invalid | The next | The last |
//! | `4pm`, `fika` | Invalid | The next | Invalid |
//! | `now-2days` | Invalid | Invalid | Valid |
//! | `now+1h30m`, a UTC offset | Valid | Valid | Unsupported |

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

/// The rules by which a time is read.
#[derive(Clone, Copy, Debug)]
pub enum Dialect {
    /// mete's flags and job files.
    Native,
    /// Start times and deadlines in Slurm's commands and `#SBATCH` lines; see [`from_slurm`].
    SlurmFuture,
    /// The bounds of `sacct`'s period.
    SlurmPast,
}

/// The units of an offset from `now`, in seconds.
const UNITS: [(&str, u32); 5] = [
    ("seconds", 1),
    ("minutes", 60),
    ("hours", 3_600),
    ("days", 86_400),
    ("weeks", 604_800),
];

const FORMS: &str = "use now+2h, 16:00, 2026-07-01 or 2026-07-01T08:00";

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        parse(text, Dialect::Native, &ZonedDateTime::now())
            .ok_or_else(|| format!("'{text}' is not a valid time; {FORMS}"))
    }
}

impl TryFrom<String> for Moment {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// Parses a time relative to `now`, and in its time zone.
#[must_use]
pub fn parse(text: &str, dialect: Dialect, now: &ZonedDateTime) -> Option<Moment> {
    let ms = match dialect {
        Dialect::Native => future(text, now)?.as_millisecond(),
        Dialect::SlurmFuture => future(&from_slurm(text, now.date()), now)?.as_millisecond(),
        Dialect::SlurmPast => past_ms(&text.to_lowercase(), now)?.max(0),
    };
    u64::try_from(ms).ok().map(Moment)
}

fn on_day(today: Date, offset: i64, time: Time) -> Option<DateTime> {
    Some(today.checked_add(offset.days()).ok()?.to_datetime(time))
}

fn in_zone(local: DateTime, now: &ZonedDateTime) -> Option<Timestamp> {
    let zoned = local.to_zoned_datetime(now.time_zone().clone());
    Some(zoned.ok()?.timestamp())
}

fn future(text: &str, now: &ZonedDateTime) -> Option<Timestamp> {
    if let Some(offset) = text.strip_prefix("now+") {
        let offset = i64::try_from(span(offset)?.0).ok()?;
        let ms = now.timestamp().as_millisecond().checked_add(offset)?;
        return Timestamp::from_millisecond(ms).ok();
    }
    if let Ok(at) = text.parse::<Timestamp>() {
        return Some(at);
    }
    let next = |time: Time| on_day(now.date(), i64::from(now.time() >= time), time);
    let local = match (text, text.parse::<Time>()) {
        ("now", _) => return Timestamp::from_millisecond(0).ok(),
        ("today", _) => return Some(now.timestamp()),
        ("tomorrow", _) => next(now.time())?,
        ("midnight", _) => next(Time::midnight())?,
        ("noon" | "teatime", _) => next(time_of_day(text)?.parse().ok()?)?,
        (_, Ok(time)) if text.contains(':') && !text.contains('-') => next(time)?,
        _ => match text.parse::<DateTime>() {
            Ok(at) => at,
            Err(_) => text.parse::<Date>().ok()?.to_datetime(Time::midnight()),
        },
    };
    in_zone(local, now)
}

/// Parses `2h`, or Slurm's forms `2hours` and `90` (seconds).
fn span(text: &str) -> Option<Span> {
    if let Ok(span) = text.parse::<Span>() {
        return Some(span);
    }
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let seconds = match text.get(digits.len()..)?.trim_end_matches('s') {
        "" => 1,
        unit => {
            UNITS
                .iter()
                .find(|it| it.0.trim_end_matches('s') == unit)?
                .1
        }
    };
    let count: u64 = digits.parse().ok()?;
    Some(Span::seconds(count.checked_mul(u64::from(seconds))?))
}

/// Rewrites a time in [`Dialect::SlurmFuture`] as [`Dialect::Native`]. Unknown forms are unchanged.
#[must_use]
pub fn from_slurm(text: &str, today: Date) -> String {
    let lower = text.to_lowercase();
    let day_and_time = || {
        let (day, time) = lower.split_once([' ', '-']).unwrap_or((&lower, "0:00"));
        Some(format!(
            "{}T{}",
            future_date(day, today)?,
            time_of_day(time)?
        ))
    };
    match lower.as_str() {
        "tomorrow" | "midnight" => "midnight".to_owned(),
        relative if relative.starts_with("now") || relative == "today" => lower.clone(),
        other => time_of_day(other)
            .or_else(day_and_time)
            .unwrap_or_else(|| text.to_owned()),
    }
}

/// `today`, `tomorrow`, `MM/DD[/YY]`, `MM.DD[.YY]` or `MMDD[YY]`.
fn future_date(text: &str, today: Date) -> Option<Date> {
    let digits = text.replace(['/', '.'], "");
    let in_year = |year: i16| Date::strptime("%m%d%Y", format!("{digits}{year}")).ok();
    match (text, digits.len()) {
        ("today", _) => Some(today),
        ("tomorrow", _) => today.tomorrow().ok(),
        (_, 4) => in_year(today.year())
            .filter(|day| *day >= today)
            .or(in_year(today.year() + 1)),
        (_, 6) => Date::strptime("%m%d%y", &digits).ok(),
        _ => None,
    }
}

/// `4pm`, `4:30 pm`, `9:00:30` or a name, as `HH:MM[:SS]`.
fn time_of_day(text: &str) -> Option<String> {
    const NAMED: [(&str, u8); 4] = [
        ("elevenses", 11),
        ("noon", 12),
        ("fika", 15),
        ("teatime", 16),
    ];
    if let Some((_, hour)) = NAMED.iter().find(|it| it.0 == text) {
        return Some(format!("{hour}:00"));
    }
    let half_day = text
        .strip_suffix("am")
        .or(text.strip_suffix("pm"))
        .map(str::trim_end);
    let (hour, rest) = half_day
        .unwrap_or(text)
        .split_once(':')
        .or(half_day.zip(Some("00")))?;
    let hour = match (hour.parse::<u8>().ok()?, half_day) {
        (hour, None) => hour,
        (hour @ 1..=12, Some(_)) => hour % 12 + if text.ends_with("pm") { 12 } else { 0 },
        (_, Some(_)) => return None,
    };
    Some(format!("{hour:02}:{rest}"))
}

fn past_ms(text: &str, now: &ZonedDateTime) -> Option<i64> {
    let Some(offset) = text.strip_prefix("now") else {
        let local = past_local_time(text, now.date(), now.time())?;
        return Some(in_zone(local, now)?.as_millisecond());
    };
    let count = offset.trim_end_matches(char::is_alphabetic);
    let unit = offset.get(count.len()..)?;
    let (_, seconds) = UNITS.iter().find(|it| it.0.starts_with(unit))?;
    let count: i64 = if offset.is_empty() {
        0
    } else {
        count.parse().ok()?
    };
    let offset = count.checked_mul(i64::from(*seconds) * 1_000)?;
    offset.checked_add(now.timestamp().as_millisecond())
}

fn past_local_time(text: &str, today: Date, now: Time) -> Option<DateTime> {
    let text = match text {
        "today" | "midnight" => return on_day(today, 0, Time::midnight()),
        "tomorrow" => return on_day(today, 1, Time::midnight()),
        "noon" => "12:00",
        other => other,
    };
    let clock = |text: &str| {
        text.parse::<Time>()
            .or_else(|_| format!("0{text}").parse())
            .ok()
    };
    let (date, time) = match text.rsplit_once(['t', '-', ' ']) {
        _ if !text.contains(':') => (text, Time::midnight()),
        Some((date, time)) => (date, clock(time)?),
        None => return clock(text).and_then(|time| on_day(today, -i64::from(time > now), time)),
    };
    if date.contains('-') {
        return Some(date.parse::<Date>().ok()?.to_datetime(time));
    }
    let digits = date.replace(['/', '.'], "");
    let (month, day): (i8, i8) = (
        digits.get(..2)?.parse().ok()?,
        digits.get(2..4)?.parse().ok()?,
    );
    let year = match digits.get(4..)? {
        "" => today.year() - i16::from((month, day) > (today.month(), today.day())),
        year => 2000 + i16::from(year.parse::<u8>().ok()?),
    };
    Some(Date::new(year, month, day).ok()?.to_datetime(time))
}
