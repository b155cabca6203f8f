//! Tests of points in time.

use jiff::{Timestamp, ZonedDateTime};
use mete_jobs::submit::moments::*;

fn read(text: &str, now: &ZonedDateTime) -> Option<Moment> {
    Moment::parse(text, now).ok()
}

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
        ("today", "2026-03-10T15:30:00Z"),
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
