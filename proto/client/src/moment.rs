//! Parses the points in time that users type, for every command.
//!
//! A text is `now` with an optional offset, a time with a UTC offset, or a local day and time of
//! day, of which either may be left out.

use jiff::civil::{Date, DateTime, Time};
use jiff::{SignedDuration, ToSpan as _, ZonedDateTime};
use mete_model::calendar::{DAYS, NAMED_DAYS};
use mete_model::{Span, Timestamp};

/// Which day a time of day or a weekday means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// The first after now.
    Next,
    /// The last until now.
    Last,
    /// The first after this start of a period. A day without a time is part of the period.
    EndAfter(Timestamp),
}

/// The units of an offset from `now`, in seconds. They may be abbreviated.
const UNITS: [(&str, u64); 5] = [
    ("seconds", 1),
    ("minutes", 60),
    ("hours", 3_600),
    ("days", 86_400),
    ("weeks", 604_800),
];

/// Slurm's names, with their hours.
const NAMED_TIMES: [(&str, u64); 5] = [
    ("midnight", 0),
    ("elevenses", 11),
    ("noon", 12),
    ("fika", 15),
    ("teatime", 16),
];

const NAMED_DATES: [(&str, i64); 3] = [("yesterday", -1), ("today", 0), ("tomorrow", 1)];

/// Parses a time relative to `now`, and in its time zone. One before 1970 is zero as a
/// [`Direction::Last`], and else invalid, because zero means "none" in a request.
#[must_use]
pub fn parse(text: &str, now: &ZonedDateTime, direction: Direction) -> Option<Timestamp> {
    let to_utc = |local| now.time_zone().to_timestamp(local).ok().map(to_model);
    parse_with(text, now, direction, to_utc).filter(|it| it.0 > 0 || direction == Direction::Last)
}

/// Like [`parse`], with another conversion of local times.
pub(crate) fn parse_with(
    text: &str,
    now: &ZonedDateTime,
    direction: Direction,
    to_utc: impl Fn(DateTime) -> Option<Timestamp>,
) -> Option<Timestamp> {
    let text = text.trim().to_lowercase();
    if let Some(offset) = text.strip_prefix("now") {
        return shifted(to_model(now.timestamp()), offset.trim());
    }
    if let Ok(at) = text.parse() {
        return Some(to_model(at));
    }
    let (day, time) = split(&text)?;
    let is_end = matches!(direction, Direction::EndAfter(_));
    let time = time.unwrap_or(Span::days(is_end.into()));
    let on = |date: Date| {
        let time = SignedDuration::from_millis(time.0.try_into().ok()?);
        to_utc(DateTime::from(date).checked_add(time).ok()?)
    };
    if let Some(date) = date(day, now.date()) {
        return on(date);
    }
    let from = match direction {
        Direction::EndAfter(start) => {
            jiff::Timestamp::from_millisecond(start.0.try_into().ok()?).ok()?
        }
        Direction::Next | Direction::Last => now.timestamp(),
    };
    let (bits, is_past) = (days(day)?, direction == Direction::Last);
    let step = if is_past { -1 } else { 1 }.days();
    // One day early, since `to_utc` may have another offset at `from`.
    let first = now
        .time_zone()
        .to_datetime(from)
        .date()
        .checked_sub(step)
        .ok()?;
    let dates = first.series(step).take(10);
    dates
        .filter(|it| bits & 1 << it.weekday().to_monday_zero_offset() != 0)
        .filter_map(on)
        .find(|it| (*it <= to_model(from)) == is_past)
}

fn to_model(at: jiff::Timestamp) -> Timestamp {
    Timestamp(at.as_millisecond().try_into().unwrap_or(0))
}

/// Applies `+1h30m`, or Slurm's `-2days` and `+90` (seconds).
fn shifted(now: Timestamp, offset: &str) -> Option<Timestamp> {
    let Some((sign, text)) = offset.split_at_checked(1) else {
        return offset.is_empty().then_some(now);
    };
    let Span(ms) = text.trim().parse().ok().or_else(|| {
        let digits = text.trim_end_matches(char::is_alphabetic);
        let unit = text.strip_prefix(digits)?;
        let (_, seconds) = UNITS.iter().find(|it| it.0.starts_with(unit))?;
        Some(Span::seconds(
            digits.parse::<u64>().ok()?.checked_mul(*seconds)?,
        ))
    })?;
    match sign {
        "+" => Some(Timestamp(now.0.checked_add(ms)?))
            .filter(|it| *it < to_model(jiff::Timestamp::MAX)),
        "-" => Some(Timestamp(now.0.saturating_sub(ms))),
        _ => None,
    }
}

/// The day and the time of day.
fn split(text: &str) -> Option<(&str, Option<Span>)> {
    if let Some(time) = time_of_day(text) {
        return Some(("daily", Some(time)));
    }
    // The separators also occur within either part.
    let follows_digit = |at| {
        text.get(..at)
            .is_some_and(|it| it.ends_with(|it: char| it.is_ascii_digit()))
    };
    let places = text.match_indices([' ', 't', '-']);
    let mut places = places.filter(|(at, mark)| *mark == " " || follows_digit(*at));
    let both = places.find_map(|(at, _)| {
        Some((
            text.get(..at)?,
            Some(time_of_day(text.get(at + 1..)?.trim())?),
        ))
    });
    both.or_else(|| (!text.contains(':')).then_some((text, None)))
}

/// `2027-03-01`, the first of `2027-03`, or a day by its name.
fn date(text: &str, today: Date) -> Option<Date> {
    if let Some((_, offset)) = NAMED_DATES.iter().find(|it| it.0 == text) {
        return today.checked_add(offset.days()).ok();
    }
    let texts = [text.to_owned(), format!("{text}-01")];
    texts
        .iter()
        .find_map(|it| Date::strptime("%Y-%m-%d", it).ok())
        // `27-07-01` could mean several days.
        .filter(|it| it.year() >= 1000)
}

/// `8:00`, `08:00:30`, `24:00`, `4pm` or `noon`, since midnight.
pub(crate) fn time_of_day(text: &str) -> Option<Span> {
    if text == "24:00" {
        return Some(Span::days(1));
    }
    if let Some((_, hour)) = NAMED_TIMES.iter().find(|it| it.0 == text) {
        return Some(Span::minutes(hour * 60));
    }
    let formats = ["%H:%M:%S%.f", "%H:%M", "%I:%M:%S %p", "%I:%M %p", "%I %p"];
    let time = formats
        .iter()
        .find_map(|it| Time::strptime(it, text).ok())?;
    let ms = time.duration_since(Time::midnight()).as_millis();
    Some(Span(ms.try_into().ok()?))
}

fn day_number(text: &str) -> Option<usize> {
    DAYS.iter()
        .position(|it| text.trim().len() >= 3 && it.starts_with(text.trim()))
}

/// `daily`, `mon,thu` or `fri-mon`, as bits.
pub(crate) fn days(text: &str) -> Option<u8> {
    text.to_lowercase().split(',').try_fold(0, |bits, part| {
        if let Some((_, named)) = NAMED_DAYS.iter().find(|it| it.0 == part.trim()) {
            return Some(bits | named);
        }
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let (first, last) = (day_number(first)?, day_number(last)?);
        Some((first..=first + (last + 7 - first) % 7).fold(bits, |bits, day| bits | 1 << (day % 7)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str, direction: Direction) -> Option<String> {
        // A Tuesday.
        let now = "2026-03-10T15:30:00+00:00[UTC]".parse().expect("a time");
        let ms = parse(text, &now, direction)?.0.try_into().expect("a time");
        let at = jiff::Timestamp::from_millisecond(ms).expect("a time");
        Some(at.strftime("%m-%d %H:%M").to_string())
    }

    #[test]
    fn complete_times_have_no_direction() {
        for (text, expected) in [
            ("now", "03-10 15:30"),
            ("now+1h30m", "03-10 17:00"),
            ("now+2hours", "03-10 17:30"),
            ("now+60", "03-10 15:31"),
            ("now-2days", "03-08 15:30"),
            ("Today", "03-10 00:00"),
            ("yesterday noon", "03-09 12:00"),
            ("tomorrow 4:30 PM", "03-11 16:30"),
            ("2026-07", "07-01 00:00"),
            ("2026-07-01", "07-01 00:00"),
            ("2026-07-01T08:00", "07-01 08:00"),
            ("2026-07-01-08:00:00", "07-01 08:00"),
            ("2026-07-01T08:00:00+02:00", "07-01 06:00"),
        ] {
            for direction in [Direction::Next, Direction::Last] {
                assert_eq!(read(text, direction).as_deref(), Some(expected), "{text}");
            }
        }
    }

    #[test]
    fn direction_chooses_the_day() {
        for (text, next, last) in [
            ("16:00", "03-10 16:00", "03-09 16:00"),
            ("8:15:30", "03-11 08:15", "03-10 08:15"),
            ("4pm", "03-10 16:00", "03-09 16:00"),
            ("12:30 AM", "03-11 00:30", "03-10 00:30"),
            ("midnight", "03-11 00:00", "03-10 00:00"),
            ("teatime", "03-10 16:00", "03-09 16:00"),
            ("tue", "03-17 00:00", "03-10 00:00"),
            ("sat 9:00", "03-14 09:00", "03-07 09:00"),
        ] {
            let found = [Direction::Next, Direction::Last].map(|it| read(text, it));
            assert_eq!(found, [next, last].map(|it| Some(it.to_owned())), "{text}");
        }
    }

    #[test]
    fn refuses_other_texts() {
        for text in [
            "",
            "soon",
            "now+",
            "now-",
            "now+2x",
            "now-1year",
            "nowé",
            "25:00",
            "13pm",
            "2026-13",
            "2026-13-01",
            "07/01",
            "27-07-01",
            "1969-01-01",
            "1130",
            "2026-07-01T25:00",
        ] {
            assert_eq!(read(text, Direction::Next), None, "{text}");
        }
    }
}
