//! A job's start time or deadline.

use std::str::FromStr;

use jiff::ZonedDateTime;
use mete_client::moment::{self, Direction};
use serde::Deserialize;

/// A point in time in milliseconds since the Unix epoch; 0 means "immediately". Text without a time
/// zone is read as local time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Moment(pub u64);

const FORMS: &str = "use now+2h, 16:00, 2026-07-01 or 2026-07-01T08:00";

impl Moment {
    /// Parses a time relative to `now`.
    ///
    /// # Errors
    /// The text is no time.
    pub fn parse(text: &str, now: &ZonedDateTime) -> Result<Self, String> {
        let at = match text {
            "now" => return Ok(Self(0)),
            // For a job, these keep the time of day.
            "today" => moment::parse("now", now, Direction::Next),
            "tomorrow" => moment::parse("now+1d", now, Direction::Next),
            _ => moment::parse(text, now, Direction::Next),
        };
        at.map(|it| Self(it.0))
            .ok_or_else(|| format!("'{text}' is not a valid time; {FORMS}"))
    }
}

impl FromStr for Moment {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text, &ZonedDateTime::now())
    }
}

impl TryFrom<String> for Moment {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
