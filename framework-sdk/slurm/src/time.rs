//! Durations and points in time, in milliseconds, as Slurm's status commands print and read them.

use jiff::civil::{Date, DateTime, Time};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan as _, ZonedDateTime};

/// `00:05:00` or `2-00:05:00`, as in `sacct` and `scontrol`.
pub fn clock(ms: u64) -> String {
    let all = ms / 1_000;
    let time = format!(
        "{:02}:{:02}:{:02}",
        all / 3_600 % 24,
        all / 60 % 60,
        all % 60
    );
    match all / 86_400 {
        0 => time,
        days => format!("{days}-{time}"),
    }
}

/// `5:00`, `1:05:00` or `2-00:05:00`, as in `squeue` and `sinfo`.
pub fn compact(ms: u64) -> String {
    let clock = clock(ms);
    let short = clock.strip_prefix("00:").unwrap_or(&clock);
    short.strip_prefix('0').unwrap_or(short).to_owned()
}

/// `2026-07-01T08:00:00` in local time, or in the `strftime` format of `SLURM_TIME_FORMAT`.
pub fn timestamp(ms: u64) -> String {
    const STANDARD: &str = "%Y-%m-%dT%H:%M:%S";
    let custom = std::env::var("SLURM_TIME_FORMAT").ok();
    let custom = custom.filter(|format| format.contains('%'));
    let text = custom.and_then(|format| strftime(&format, ms));
    text.or_else(|| strftime(STANDARD, ms)).unwrap_or_default()
}

/// Formats a local time; `None` if the format or the time is invalid.
pub fn strftime(format: &str, ms: u64) -> Option<String> {
    let at = Timestamp::from_millisecond(i64::try_from(ms).ok()?).ok()?;
    jiff::fmt::strtime::format(format, &at.to_zoned_datetime(TimeZone::system())).ok()
}

/// Parses a bound of an accounting period. Unlike a job's start time, `16:00` and `07/01` mean the
/// most recent such time.
pub fn past_moment(text: &str, now: &ZonedDateTime) -> Option<u64> {
    const UNITS: [(&str, i64); 5] = [
        ("seconds", 1),
        ("minutes", 60),
        ("hours", 3_600),
        ("days", 86_400),
        ("weeks", 604_800),
    ];
    let text = text.to_lowercase();
    let ms = if let Some(offset) = text.strip_prefix("now") {
        let count = offset.trim_end_matches(char::is_alphabetic);
        let unit = UNITS
            .iter()
            .find(|it| it.0.starts_with(&offset[count.len()..]))?;
        let count: i64 = if offset.is_empty() {
            0
        } else {
            count.parse().ok()?
        };
        count
            .checked_mul(unit.1 * 1_000)?
            .checked_add(now.timestamp().as_millisecond())?
    } else {
        let local = past_local_time(&text, now.date(), now.time())?;
        local
            .to_zoned_datetime(now.time_zone().clone())
            .ok()?
            .timestamp()
            .as_millisecond()
    };
    Some(u64::try_from(ms).unwrap_or(0))
}

fn past_local_time(text: &str, today: Date, now: Time) -> Option<DateTime> {
    let day = |offset: i64, time| Some(today.checked_add(offset.days()).ok()?.to_datetime(time));
    let text = match text {
        "today" | "midnight" => return day(0, Time::midnight()),
        "tomorrow" => return day(1, Time::midnight()),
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
        None => return clock(text).and_then(|time| day(-i64::from(time > now), time)),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compact_durations_drop_leading_zeros() {
        let all = [0, 600, 3_601, 90_000].map(|seconds| compact(seconds * 1_000));
        assert_eq!(all, ["0:00", "10:00", "1:00:01", "1-01:00:00"]);
    }

    #[test]
    fn accounting_times_lie_in_the_past() {
        let now = "2026-03-10T15:30:00+00:00[UTC]".parse().expect("a time");
        for (text, full) in [
            ("now-2days", "2026-03-08T15:30"),
            ("16:00", "2026-03-09T16:00"),
            ("8:00", "2026-03-10-08:00:00"),
            ("0701", "2025-07-01"),
            ("07/01/24-10:00", "2024-07-01T10:00"),
        ] {
            let full = past_moment(full, &now).expect("a time");
            assert_eq!(past_moment(text, &now), Some(full), "{text}");
        }
        for bad in ["", "now-", "now-1year", "1301", "25:00"] {
            assert_eq!(past_moment(bad, &now), None, "{bad}");
        }
    }
}
