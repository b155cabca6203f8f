//! A time zone as a table of UTC offsets. The table is replicated, so that masters with different
//! versions of the time zone database agree.

use jiff::civil::Date;

use crate::time::{Span, Timestamp};

pub(super) const DAY_MS: u64 = Span::days(1).0;

/// A named time zone. The default is UTC.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Zone {
    /// Its IANA name, such as `Europe/Berlin`.
    pub name: String,
    /// The seconds east of UTC from each time on, oldest first. The first time is zero.
    pub offsets: Vec<(Timestamp, i32)>,
}

fn millis(seconds: i32) -> i64 {
    i64::from(seconds).saturating_mul(1000)
}

impl Zone {
    fn offset(&self, at: Timestamp) -> i64 {
        let index = self
            .offsets
            .partition_point(|it| it.0 <= at)
            .saturating_sub(1);
        self.offsets.get(index).map_or(0, |it| millis(it.1))
    }

    /// What a local clock shows, in milliseconds since its 1970-01-01 00:00.
    #[must_use]
    pub fn to_local(&self, at: Timestamp) -> u64 {
        at.0.saturating_add_signed(self.offset(at))
    }

    /// When a local clock first shows this time, or jumps over it.
    #[must_use]
    pub fn to_utc(&self, local: u64) -> Timestamp {
        let earlier = Timestamp(local.saturating_sub(DAY_MS));
        let at = Timestamp(local.saturating_sub_signed(self.offset(earlier)));
        match self
            .offsets
            .get(self.offsets.partition_point(|it| it.0 <= earlier))
        {
            Some(&(change, offset)) if change <= at => {
                change.max(Timestamp(local.saturating_sub_signed(millis(offset))))
            }
            Some(_) | None => at,
        }
    }

    /// `2027-01-07 09:00+01:00`, with seconds if there are any.
    #[must_use]
    pub fn format(&self, at: Timestamp) -> String {
        let (local, offset) = (self.to_local(at), self.offset(at));
        let day = date(local);
        let sign = if offset < 0 { '-' } else { '+' };
        let (time, offset) = (
            time_of_day(Span(local)),
            time_of_day(Span(offset.unsigned_abs())),
        );
        format!("{day} {time}{sign}{offset}")
    }
}

/// `08:00` or `08:00:30`, for the time since some midnight.
#[must_use]
pub fn time_of_day(time: Span) -> String {
    let seconds = time.0 % DAY_MS / 1000;
    let text = format!("{:02}:{:02}", seconds / 3600, seconds / 60 % 60);
    match seconds % 60 {
        0 => text,
        rest => format!("{text}:{rest:02}"),
    }
}

/// The date this many milliseconds after 1970 began.
pub(crate) fn date(ms: u64) -> Date {
    let at = i64::try_from(ms)
        .ok()
        .and_then(|it| jiff::Timestamp::from_millisecond(it).ok());
    at.map_or(Date::MAX, |it| jiff::tz::Offset::UTC.to_datetime(it).date())
}
