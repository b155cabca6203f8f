//! Durations and points in time, in milliseconds, as Slurm's status commands print and read them.

use jiff::civil::Date;
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};
use mete_client::moment::{self, Direction};
use mete_jobs::submit::moments::Moment;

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
    let text = with_iso_date(text, now.date(), -1).unwrap_or_else(|| text.to_owned());
    moment::parse(&text, now, Direction::Last).map(|it| it.0)
}

/// Parses a start time or deadline; 0 means now.
///
/// # Errors
/// The text is no time.
pub fn future_moment(text: &str, now: &ZonedDateTime) -> Result<u64, String> {
    let text = match &*text.to_lowercase() {
        "tomorrow" => "midnight".to_owned(),
        text => with_iso_date(text, now.date(), 1).unwrap_or_else(|| text.to_owned()),
    };
    Ok(Moment::parse(&text, now)?.0)
}

/// Rewrites a leading `MM/DD[/YY]`, `MM.DD[.YY]` or `MMDD[YY]`. Without a year, it is the nearest such
/// day in the future if `step` is 1, and in the past if it is -1.
fn with_iso_date(text: &str, today: Date, step: i16) -> Option<String> {
    let (day, time) = text
        .split_once([' ', '-', 'T', 't'])
        .unwrap_or((text, "0:00"));
    let digits = day.replace(['/', '.'], "");
    let in_year = |year: i16| Date::strptime("%m%d%Y", format!("{digits}{year}")).ok();
    let date = match digits.len() {
        // `2012-03-01` has no month 20, so no year is taken for a day.
        4 => in_year(today.year())
            .filter(|it| *it == today || (*it > today) == (step > 0))
            .or_else(|| in_year(today.year() + step))?,
        6 => Date::strptime("%m%d%y", &digits).ok()?,
        _ => return None,
    };
    Some(format!("{date} {time}"))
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
    fn start_times_lie_in_the_future() {
        let now = "2026-03-10T15:30:00+00:00[UTC]".parse().expect("a time");
        for (text, full) in [
            ("tomorrow", "2026-03-11"),
            ("4pm", "2026-03-10T16:00"),
            ("03/01", "2027-03-01"),
            ("12/31/27-9:00", "2027-12-31T09:00"),
            ("123127", "2027-12-31"),
        ] {
            let full = future_moment(full, &now).expect("a time");
            assert_eq!(future_moment(text, &now), Ok(full), "{text}");
        }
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
