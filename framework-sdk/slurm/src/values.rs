//! Parsers for the values of Slurm's options. An error says what is expected.

use clap::ValueEnum as _;
use mete_common::hostlist;
use mete_jobs::submit::mail::Event;
use mete_sdk::model::Bytes;

/// Ten years.
const MAX_TIME_SECONDS: u64 = 315_360_000;

pub(super) fn count(text: &str) -> Result<u32, String> {
    let count = text.parse().ok().filter(|count| *count > 0);
    count.ok_or_else(|| "expected a whole number of at least 1".to_owned())
}

/// `4G`, `500MB`; without a unit in MiB.
pub fn bytes(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|letter: char| letter.is_ascii_alphabetic());
    let unit: u64 = match &*text.get(digits.len()..).unwrap_or_default().to_uppercase() {
        "K" | "KB" => 1 << 10,
        "" | "M" | "MB" => 1 << 20,
        "G" | "GB" => 1 << 30,
        "T" | "TB" => 1 << 40,
        _ => return Err("the unit must be K, M, G or T".to_owned()),
    };
    let count: Option<u64> = digits.parse().ok();
    count
        .and_then(|count| count.checked_mul(unit)?.checked_next_multiple_of(1 << 20))
        .ok_or_else(|| "expected a whole number followed by K, M, G or T".to_owned())
}

pub(super) fn size(text: &str) -> Result<Bytes, String> {
    bytes(text).map(Bytes)
}

/// A time limit in milliseconds, rounded up to whole minutes as in Slurm; 0 means none.
pub fn time_limit(text: &str) -> Result<u64, String> {
    Ok(seconds(text)?.next_multiple_of(60) * 1000)
}

/// `90` minutes, `10:00`, `2:00:00`, `1-12`, `1-12:30` or `1-12:30:00`; 0 means no limit.
pub(super) fn seconds(text: &str) -> Result<u64, String> {
    if ["unlimited", "infinite", "-1"].contains(&&*text.to_lowercase()) {
        return Ok(0);
    }
    let (days, rest) = text.split_once('-').unwrap_or(("0", text));
    let units: &[u64] = match (text.contains('-'), rest.matches(':').count()) {
        (false, 0 | 1) => &[86_400, 60, 1],
        _ => &[86_400, 3_600, 60, 1],
    };
    let parts = [days].into_iter().chain(rest.split_terminator(':'));
    let sum = parts.enumerate().try_fold(0_u64, |sum, (at, part)| {
        sum.checked_add(part.parse::<u64>().ok()?.checked_mul(*units.get(at)?)?)
    });
    sum.filter(|sum| *sum <= MAX_TIME_SECONDS && !text.is_empty())
        .ok_or_else(|| {
            "use minutes, hours:minutes:seconds or days-hours:minutes:seconds".to_owned()
        })
}

/// A point in time in milliseconds since the Unix epoch; 0 means now.
pub fn moment(text: &str) -> Result<u64, String> {
    crate::time::future_moment(text, &jiff::ZonedDateTime::now())
}

/// Converts `--nice` to a priority. A priority point is worth ten minutes of waiting, so 100 nice
/// points make one.
pub fn nice(text: &str) -> Result<i32, String> {
    let nice = if text.is_empty() {
        Ok(100)
    } else {
        text.parse::<i32>()
    };
    let nice = nice.map_err(|_| "expected a whole number".to_owned())?;
    Ok(-(nice / 100 + (nice % 100).signum()))
}

/// Spells out Slurm's short forms: a bare id means `afterany`, `41_*` the whole array, `0` nothing.
#[must_use]
pub fn dependency(text: &str) -> String {
    if text == "0" {
        return String::new();
    }
    let spell = |part: &str| match part.split_once(':') {
        Some((kind, jobs)) => format!("{}:{jobs}", kind.to_lowercase()),
        None if part.starts_with(|c: char| c.is_ascii_digit()) => format!("afterany:{part}"),
        None => part.to_lowercase(),
    };
    text.replace("_*", "")
        .split_inclusive([',', '?'])
        .map(spell)
        .collect()
}

/// Slurm accepts brackets around the indices, and `%0` for no throttle.
pub(super) fn array(text: &str) -> Result<String, String> {
    let text = text.replace(['[', ']'], "");
    let text = text.strip_suffix("%0").unwrap_or(&text);
    if text.is_empty() {
        return Err("expected indices such as 0-99".to_owned());
    }
    Ok(text.to_owned())
}

pub(super) fn file(text: &str) -> Result<&str, String> {
    match text {
        "" => Err("expected a file name".to_owned()),
        _ if text.eq_ignore_ascii_case("none") => Ok("/dev/null"),
        _ => Ok(text),
    }
}

pub(super) fn exclusive(text: &str) -> Result<bool, String> {
    match text {
        "" | "exclusive" => Ok(true),
        "oversubscribe" => Ok(false),
        _ => Err(
            "sharing by user, label or topology is not supported; leave out the value".to_owned(),
        ),
    }
}

pub(super) fn is_own_user(text: &str) -> bool {
    text.parse() == Ok(uzers::get_current_uid())
        || uzers::get_current_username().is_some_and(|it| it == text)
}

pub(super) fn is_own_group(text: &str) -> bool {
    text.parse() == Ok(uzers::get_current_gid())
        || uzers::get_current_groupname().is_some_and(|it| it == text)
}

/// `END,FAIL`. As in Slurm, unknown words count only if there is no other. `STAGE_OUT` concerns
/// burst buffers, so it never occurs.
pub(super) fn mail_types(text: &str) -> Result<Vec<Event>, String> {
    let words = text.to_lowercase().replace('_', "-");
    let events = words.split(',').map(|it| Event::from_str(it.trim(), false));
    let events: Vec<Event> = events.flatten().collect();
    match events.as_slice() {
        [] if words.contains("stage-out") => Ok(vec![Event::None]),
        [] => Err("use BEGIN, END, FAIL, REQUEUE, TIME_LIMIT, ALL or NONE".to_owned()),
        _ => Ok(events),
    }
}

/// A host list or, if it has a `/`, the path of a file with one.
pub(super) fn node_names(text: &str) -> Result<Vec<String>, String> {
    if text.contains('/') {
        node_file(text)
    } else {
        distinct_nodes(text)
    }
}

pub(super) fn node_file(path: &str) -> Result<Vec<String>, String> {
    let text = mete_common::text_file::read(path.as_ref(), "node file").map_err(|it| it.message)?;
    distinct_nodes(&text)
}

fn distinct_nodes(text: &str) -> Result<Vec<String>, String> {
    let (mut names, mut seen) = (Vec::new(), std::collections::BTreeSet::new());
    let lines = text.lines().filter_map(|line| line.split('#').next());
    for list in lines.flat_map(str::split_whitespace) {
        names.extend(
            hostlist::expand(list)?
                .into_iter()
                .filter(|it| seen.insert(it.clone())),
        );
    }
    Ok(names)
}

/// `2`, `a100:2`, `a100` or nothing, as a type and a count.
pub(super) fn typed_count(text: &str) -> Result<(&str, u32), String> {
    let is_type = |text: &str| text.contains(char::is_alphabetic);
    let (kind, count) = match text.split_once(':') {
        Some(both) => both,
        None if text.is_empty() || is_type(text) => (text, "1"),
        None => ("", text),
    };
    let count = count
        .parse()
        .map_err(|_| "expected [TYPE:]COUNT".to_owned())?;
    Ok((kind, count))
}

/// Whether a feature is an NVIDIA or AMD product series followed by a model number.
pub(crate) fn is_gpu_model(feature: &str) -> bool {
    const SERIES: [&str; 14] = [
        "a", "b", "gb", "gh", "gtx", "h", "k", "l", "mi", "p", "rtx", "rtxa", "t", "v",
    ];
    let feature = feature.to_lowercase();
    let series = feature.split_once(|c: char| c.is_ascii_digit());
    feature.chars().all(|c| c.is_ascii_alphanumeric())
        && series.is_some_and(|(series, _)| SERIES.contains(&series))
        && (feature.len() > 2 || ["a2", "l2", "l4", "p4", "t4"].contains(&feature.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_time_limits() {
        for (text, minutes) in [
            ("2-", 2880),
            ("1:90", 3),
            ("1-1:1", 1501),
            ("1:1:1", 62),
            ("INFINITE", 0),
            ("0-00:00:00", 0),
        ] {
            assert_eq!(time_limit(text), Ok(minutes * 60_000), "{text}");
        }
        for text in ["", ":", "-", "1h", "1:2:3:4", "99999-0"] {
            assert!(time_limit(text).is_err(), "{text}");
        }
    }

    #[test]
    fn spells_out_dependencies() {
        assert_eq!(
            dependency("AFTEROK:1_*,2,singleton"),
            "afterok:1,afterany:2,singleton"
        );
    }
}
