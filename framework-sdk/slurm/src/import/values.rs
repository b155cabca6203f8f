//! Parses the values of Slurm's configuration. `None` stands for no limit.

use mete_model::Span;
use mete_model::policy::Measure;
use mete_model::quota::Kind;

/// A longer limit counts as none.
const MAX_TIME: Span = Span::days(36_500);

fn is_unlimited(text: &str) -> bool {
    let words = ["", "-1", "unlimited", "infinite", "none", "4294967295"];
    words.iter().any(|it| it.eq_ignore_ascii_case(text))
}

pub(super) fn flag(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "yes" | "true" | "up" | "1" => Ok(true),
        "no" | "false" | "down" | "0" => Ok(false),
        _ => Err("expected YES or NO".to_owned()),
    }
}

/// Splits off a unit, as the exponent of 1024.
pub(super) fn with_unit(text: &str) -> Option<(f64, Option<i32>)> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text[digits.len()..].to_uppercase();
    let mut units = ["K", "M", "G", "T", "P"].into_iter().zip(1..);
    let exponent = units.find(|it| unit == it.0 || unit.strip_suffix('B') == Some(it.0));
    let number: f64 = digits.parse().ok()?;
    (number.is_finite() && (unit.is_empty() || exponent.is_some()))
        .then_some((number, exponent.map(|it| it.1)))
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
pub(super) fn round(number: f64) -> u64 {
    number.round() as u64
}

/// A whole number, also `4K`.
pub(super) fn count(text: &str) -> Result<Option<u64>, String> {
    if is_unlimited(text) {
        return Ok(None);
    }
    let number = with_unit(text).map(|(it, unit)| it * 1024_f64.powi(unit.unwrap_or(0)));
    // `2.000` could mean two or two thousand.
    let is_whole = !text.contains('.') || text.ends_with(char::is_alphabetic);
    let number = number.filter(|it| (0.0..1e15).contains(it) && is_whole);
    let number = number.ok_or("expected a whole number or UNLIMITED")?;
    Ok(Some(round(number)))
}

/// In bytes. Without a unit, the number is in MiB.
pub(super) fn memory(text: &str) -> Result<Option<u64>, String> {
    if is_unlimited(text) {
        return Ok(None);
    }
    let mib = with_unit(text).map(|(it, unit)| it * 1024_f64.powi(unit.unwrap_or(2) - 2));
    let mib = mib.filter(|it| (0.0..1e12).contains(it));
    let mib = mib.ok_or("expected megabytes, or a size such as 4G")?;
    Ok(Some(round(mib.ceil()) << 20))
}

/// Memory in `slurm.conf`, where `4K` is 4096 megabytes and 0 means unset.
pub(super) fn conf_memory(text: &str) -> Result<Option<u64>, String> {
    Ok(memory(&text.replace(['k', 'K'], "G"))?.filter(|it| *it > 0))
}

/// Minutes or a form such as `2-12:00:00`, rounded up to minutes.
pub(super) fn time(text: &str) -> Result<Option<Span>, String> {
    if is_unlimited(text) {
        return Ok(None);
    }
    // The parser of job options allows only ten years, so it does not get to see large numbers.
    let (large, unit, rest) = match text.split_once('-') {
        Some((days, rest)) => (days, 86_400, format!("0-{rest}")),
        None if text.contains(':') => ("0", 0, text.to_owned()),
        None => (text, 60, "0".to_owned()),
    };
    let form = "expected minutes, hours:minutes:seconds, days-hours or UNLIMITED";
    let large = u64::from(large.parse::<u32>().map_err(|_| form)?);
    let seconds = large * unit + crate::values::seconds(&rest).map_err(|_| form)?;
    Ok(Some(Span::minutes(seconds.div_ceil(60))).filter(|it| *it <= MAX_TIME))
}

/// Seconds, or `hours:minutes:seconds`.
pub(super) fn grace(text: &str) -> Result<Span, String> {
    let seconds = text.parse::<u32>().map(u64::from);
    let seconds = seconds.or_else(|_| crate::values::seconds(text));
    seconds
        .map(Span::seconds)
        .map_err(|_| "expected seconds".to_owned())
}

/// What mete calls a trackable resource, if it counts it.
pub(super) fn measure(tres: &str) -> Option<Measure> {
    let lower = tres.to_lowercase();
    let kind = match lower.split_once('/').unwrap_or((&lower, "")) {
        ("node" | "nodes" | "4", "") => return Some(Measure::Nodes),
        ("cpu" | "cpus" | "1", "") => "cpu".to_owned(),
        ("mem" | "memory" | "2", "") => "mem".to_owned(),
        ("gres", "gpumem" | "gpuutil") => return None,
        ("gres", class) => format!("dev/{}", class.replace(':', "/")),
        ("license", _) => format!("count/{}", tres.split_once('/')?.1),
        _ => return None,
    };
    kind.parse().ok().map(Measure::Resource)
}

/// An amount in the measure's unit.
pub(super) fn amount(measure: &Measure, text: &str) -> Result<Option<u64>, String> {
    let is_milli = matches!(measure, Measure::Resource(Kind::Cpu | Kind::Device(_)));
    if *measure == Measure::Resource(Kind::Memory) {
        memory(text)
    } else {
        Ok(count(text)?.map(|it| if is_milli { it * 1000 } else { it }))
    }
}

/// The pairs of `cpu=8,mem=16G`.
pub(super) fn pairs(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let items = text
        .split(',')
        .map(str::trim)
        .filter(|it| !is_unlimited(it));
    let pairs = items.map(|item| {
        let pair = item.split_once('=').map(|it| (it.0.trim(), it.1.trim()));
        let pair = pair.filter(|it| !it.1.is_empty());
        pair.ok_or_else(|| format!("expected NAME=AMOUNT, not '{item:.40}'"))
    });
    pairs.collect()
}
