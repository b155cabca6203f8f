use super::*;

/// A Thursday.
const NOW: &str = "2027-03-25T10:30Z";

fn at(text: &str) -> Timestamp {
    Timestamp(
        text.parse::<jiff::Timestamp>()
            .expect("a time")
            .as_millisecond()
            .unsigned_abs(),
    )
}

fn entry(keys: &str) -> Result<Entry, String> {
    let text = format!(
        "calendar.x = {{ role = 'ml', guarantee.gpu = 8, time_zone = 'Europe/Berlin', {keys} }}"
    );
    let change = crate::quota::file::read(&text).map_err(|it| it.concat())?;
    change.calendar["x"]
        .as_ref()
        .expect("a draft")
        .resolve("x", &Clock::utc(at(NOW)))
}

#[test]
fn windows() {
    for (keys, expected) in [
        ("duration = '2h'", "03-25T10:30 03-25T12:30"),
        ("start = 'Friday', end = 'sun'", "03-25T23:00 03-28T22:00"),
        (
            "start = 'thu 9:00', end = '17:00'",
            "04-01T07:00 04-01T15:00",
        ),
        (
            "start = 2027-04-02T08:00:00, end = 2027-04-02",
            "04-02T06:00 04-02T22:00",
        ),
        (
            "start = 'tomorrow 8:00', end = '2027-03-26 09:00-05:00'",
            "03-26T07:00 03-26T14:00",
        ),
        // The night of the change to summer time is an hour shorter.
        (
            "repeat = 'fri-sat', start = '20:00', end = '8:00'",
            "03-26T19:00 03-27T07:00 03-27T19:00 03-28T06:00",
        ),
        (
            "repeat = 'weekdays', start = 08:00:00, end = '24:00', until = 'thu'",
            "03-25T07:00 03-25T23:00 03-26T07:00 03-26T23:00",
        ),
        (
            "repeat = 'weekly', start = 'fri 18:00', end = 'mon 8:00'",
            "03-26T17:00 03-29T06:00 04-02T16:00 04-05T06:00",
        ),
        (
            "repeat = ['sun'], start = '2:30', duration = '1h'",
            "03-28T01:00 03-28T01:30 04-04T00:30 04-04T01:30",
        ),
    ] {
        let entry = entry(keys).expect(keys);
        let windows = entry
            .schedule
            .within(at(NOW)..mete_model::calendar::NEVER)
            .take(2);
        let expected: Vec<_> = expected
            .split(' ')
            .map(|it| at(&format!("2027-{it}Z")))
            .collect();
        assert_eq!(
            windows
                .flat_map(|it| [it.start, it.end])
                .collect::<Vec<_>>(),
            expected,
            "{keys}"
        );
        assert_eq!(
            Draft::from(entry.clone()).resolve("x", &Clock::utc(at("2027-03-26T00:00Z"))),
            Ok(entry)
        );
    }
}

#[test]
fn new_start_keeps_length_and_date() {
    for keys in [
        "start = '3:00', repeat = 'daily'",
        "start = '2027-06-01 3:00'",
        "start = '2027-06-01 3:00', repeat = 'daily'",
    ] {
        let keys = format!("{keys}, duration = '1h'");
        let mut draft = Draft::from(entry(&keys).expect("an entry"));
        draft.set("start", "5:00").expect("a time");
        assert_eq!(
            draft.resolve("x", &Clock::utc(at(NOW))),
            entry(&keys.replace("3:00", "5:00"))
        );
    }
}

#[test]
fn refusals() {
    for (keys, fault) in [
        ("start = 'now'", "give an end"),
        ("end = 'sun', duration = '1h'", "not both"),
        ("start = '2027-02-30', duration = '1h'", "not a valid time"),
        (
            "start = '2027-05-02', end = '2027-04-30'",
            "after its start",
        ),
        ("repeat = 'daily', duration = '25h'", "before the next"),
        ("repeat = 'monthly', duration = '1h'", "expected daily"),
        ("until = 'sun', duration = '1h'", "needs repeat"),
        ("maintenance = true, duration = '1h'", "either a role"),
        ("nodes = 'all', duration = '1h'", "name its nodes"),
    ] {
        let error = entry(keys).expect_err(keys);
        assert!(
            error.contains(fault) && error.starts_with("line 1"),
            "{keys}: {error}"
        );
    }
}

#[test]
fn zones_agree_with_jiff() {
    for name in [
        "Europe/Berlin",
        "America/Santiago",
        "Australia/Lord_Howe",
        "Asia/Kathmandu",
    ] {
        let (ours, theirs) = (
            zone(name).expect("a zone"),
            jiff::tz::TimeZone::get(name).expect("a zone"),
        );
        for time in (0..40_000).map(|it| at(NOW).after(mete_model::Span::minutes(it * 20))) {
            let instant = jiff::Timestamp::from_millisecond(time.0.cast_signed()).expect("a time");
            let local = theirs.to_datetime(instant);
            assert!(
                ours.format(time)
                    .starts_with(&local.to_string().replace('T', " ")[..16])
            );
            let first = theirs.to_timestamp(local).expect("a time").as_millisecond();
            assert_eq!(
                ours.to_utc(ours.to_local(time)).0,
                first.unsigned_abs(),
                "{name} {local}"
            );
        }
    }
}

/// The files below right/ have no rule for later years. Not every system installs them.
#[test]
fn zone_table_ends() {
    let zone = times::zone("right/Europe/Berlin").or_else(|_| times::zone("Europe/Berlin"));
    let offsets = zone.expect("a zone").offsets;
    assert!((20..=121).contains(&offsets.len()), "{}", offsets.len());
    assert!(offsets.is_sorted_by(|a, b| a.0 < b.0));
}
