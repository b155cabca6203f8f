//! Reads the value of one rule, in the spellings of mete's flags and of Slurm.

use std::collections::BTreeSet;

use mete_common::text_file::{self, DeValue, plain};
use mete_common::{hostlist, values};
use mete_model::Span;
use mete_model::policy::{Key, Limits, Measure, Value, ValueType};
use mete_model::quota::Kind;

/// Limits the memory that a list of ranges can demand.
const MAX_NODES: usize = 200_000;

/// Slurm's words for the absence of a limit.
const NO_LIMIT: [&str; 4] = ["unlimited", "infinite", "none", "-1"];

/// Reads the value of `key`. `source` is the text of the whole file.
pub(super) fn read(key: Key, value: &text_file::Value<'_>, source: &str) -> Result<Value, String> {
    let text = || match value.get_ref().as_datetime() {
        // TOML takes 01:30:00 without quotes for a time of day.
        Some(_) => Ok(source.get(value.span()).unwrap_or_default().to_owned()),
        None => trimmed(value.get_ref()),
    };
    let bound = || text().and_then(bounded);
    Ok(match key.value_type() {
        ValueType::Flag => Value::Flag(flag(&text()?)?),
        ValueType::Number if matches!(key, Key::Priority | Key::Tier) => {
            Value::Number(number(&text()?)?)
        }
        ValueType::Number => Value::Number(number(&bound()?)?),
        ValueType::Weight => Value::Weight(values::weight(&text()?)?),
        ValueType::Time if key == Key::Budget => Value::Time(budget(&bound()?)?),
        ValueType::Time => Value::Time(time(&bound()?)?),
        ValueType::Bytes => Value::Bytes(values::bytes(&bound()?)?),
        ValueType::Band => Value::Band(values::band(&text()?.to_lowercase())?),
        ValueType::Name => Value::Name(text()?),
        ValueType::Names => Value::Names(names(key, value.get_ref())?),
        ValueType::Limits => Value::Limits(limits(key, value.get_ref())?),
    })
}

fn trimmed(value: &DeValue<'_>) -> Result<String, String> {
    Ok(plain(value)?.trim().to_owned())
}

/// Refuses "unlimited", which would suggest that it lifts the limits of other tables.
fn bounded(text: String) -> Result<String, String> {
    if NO_LIMIT.iter().any(|it| it.eq_ignore_ascii_case(&text)) {
        return Err(format!("instead of '{text}', leave it out"));
    }
    Ok(text)
}

fn flag(text: &str) -> Result<bool, String> {
    match text.to_lowercase().as_str() {
        "true" | "yes" => Ok(true),
        "false" | "no" => Ok(false),
        _ => Err("expected true or false".to_owned()),
    }
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    let whole = text.strip_suffix(".0").unwrap_or(text).parse();
    whole.map_err(|_| format!("'{text}' is not a whole number in the allowed range"))
}

/// Slurm reads `30` as minutes and `30:00` as minutes and seconds. Both are refused, since they are
/// easily meant otherwise.
fn time(text: &str) -> Result<Span, String> {
    let is_number = |it: &str| it.parse::<u64>().is_ok();
    if is_number(text) {
        return Err(format!(
            "the unit is missing, such as \"{text}m\" or \"{text}h\""
        ));
    }
    if let Some((a, b)) = text.split_once(':')
        && is_number(a)
        && is_number(b)
    {
        return Err(format!(
            "'{text}' is ambiguous; write \"{a}m{b}s\" or \"{a}h{b}m\""
        ));
    }
    values::some_time(&short_units(text))
}

/// Unlike other times, it may be zero or a fraction of hours.
fn budget(text: &str) -> Result<Span, String> {
    let hours = text.strip_suffix('h').and_then(millionths);
    match hours.and_then(|it| it.checked_mul(18)) {
        Some(fifths_of_ms) => Ok(Span(fifths_of_ms / 5)),
        None => text.parse().or_else(|_| time(text)),
    }
}

fn millionths(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    format!("{whole}{fraction:0<6}")
        .parse()
        .ok()
        .filter(|_| fraction.len() <= 6 && text.contains(|c: char| c.is_ascii_digit()))
}

/// Rewrites `1 day 12 hours` as `1d12h`.
fn short_units(text: &str) -> String {
    let mut short = String::new();
    for word in text.split_whitespace() {
        let (number, unit) = word.split_at(word.trim_end_matches(char::is_alphabetic).len());
        if !number.is_empty() && short.ends_with(|c: char| c.is_ascii_digit()) {
            return text.to_owned();
        }
        short += number;
        short += match unit.to_lowercase().as_str() {
            "d" | "day" | "days" => "d",
            "h" | "hr" | "hrs" | "hour" | "hours" => "h",
            "min" | "mins" | "minute" | "minutes" => "m",
            "s" | "sec" | "secs" | "second" | "seconds" => "s",
            _ => unit,
        };
    }
    short
}

/// A list, or one string with commas. Each entry of `nodes` is a host list, unless it is written as
/// `{ name = "…" }`.
fn names(key: Key, value: &DeValue<'_>) -> Result<BTreeSet<String>, String> {
    let mut names = BTreeSet::new();
    let items: Vec<&DeValue<'_>> = match value.as_array() {
        Some(list) => list.iter().map(|item| item.get_ref()).collect(),
        None if value.is_table() => return Err("expected a list, such as [\"a\", \"b\"]".into()),
        None => match trimmed(value)?.as_str() {
            "" => return Err("is empty; leave it out, or write [] to match nothing".into()),
            "ALL" => return Err("instead of 'ALL', leave it out or list the names".into()),
            _ => vec![value],
        },
    };
    for item in items {
        let literal = item.as_table().filter(|it| it.len() == 1);
        if let Some(name) = literal.and_then(|it| it.get("name")) {
            names.insert(plain(name.get_ref())?);
        } else if key == Key::Nodes {
            let text = plain(item)?;
            let form = "expected names and ranges, such as \"gpu[01-16],login1\"";
            names.extend(hostlist::expand(&text).map_err(|it| format!("{it}; {form}"))?);
        } else {
            let text = plain(item)?;
            let parts = text.split(',').map(str::trim).filter(|it| !it.is_empty());
            names.extend(parts.map(str::to_owned));
        }
        if names.len() > MAX_NODES {
            return Err(format!("has more than {MAX_NODES} entries"));
        }
    }
    Ok(names)
}

/// A table, or a string such as `cpu=8,gpu=2`.
fn limits(key: Key, value: &DeValue<'_>) -> Result<Limits, String> {
    let form = "expected a table of amounts, such as { cpu = 8, mem = \"16GiB\", gpu = 2 }";
    let mut entries: Vec<(String, String)> = Vec::new();
    if let Some(table) = value.as_table() {
        for (name, amount) in table {
            entries.push((name.get_ref().to_string(), trimmed(amount.get_ref())?));
        }
    } else {
        for entry in value.as_str().ok_or(form)?.split(',') {
            let (name, amount) = entry.split_once('=').ok_or(form)?;
            entries.push((name.trim().to_owned(), amount.trim().to_owned()));
        }
    }
    let mut limits = Limits::new();
    for (name, text) in entries {
        let measure = measure(&name)?;
        let read = bounded(text).and_then(|text| {
            if key == Key::Billing {
                let form = "expected the weight of one CPU, GiB, device or licence";
                millionths(&text).ok_or(format!("{form}, such as 0.25, with at most six decimals"))
            } else {
                amount(&measure, &text)
            }
        });
        let read = read.map_err(|fault| format!("{name}: {fault}"))?;
        if limits.insert(measure, read).is_some() {
            return Err(format!("{name} is given twice, perhaps under two names"));
        }
    }
    Ok(limits)
}

/// A count, a kind of resource, or one of Slurm's names such as `gres/gpu:a100`.
pub(super) fn measure(name: &str) -> Result<Measure, String> {
    let kind = match name.to_lowercase().as_str() {
        "job" | "jobs" => return Ok(Measure::Jobs),
        "queued" => return Ok(Measure::Queued),
        "pod" | "pods" => return Ok(Measure::Pods),
        "node" | "nodes" => return Ok(Measure::Nodes),
        _ => match name.split_once('/') {
            Some(("gres", class)) => class.replace(':', "/"),
            Some(("license", licence)) => format!("count/{licence}"),
            Some(_) | None => name.to_owned(),
        },
    };
    values::quota_kind(&kind).map(Measure::Resource)
}

fn amount(measure: &Measure, text: &str) -> Result<u64, String> {
    match measure {
        Measure::Resource(Kind::Memory | Kind::Disk) => match text.parse::<f64>() {
            Ok(bare) if bare > 0.0 => Err(format!(
                "the unit is missing, such as \"{text}MiB\" or \"{text}GiB\""
            )),
            Ok(_) | Err(_) => Ok(values::bytes(text)?.0),
        },
        Measure::Resource(Kind::Cpu | Kind::Device(_)) => {
            let milli = text.parse::<mete_model::MilliCpu>().map(|it| it.0);
            milli.map_err(|_| format!("expected a number such as 8 or 0.5, not '{text}'"))
        }
        Measure::Resource(Kind::PinnedCpu | Kind::Counted(_))
        | Measure::Jobs
        | Measure::Queued
        | Measure::Pods
        | Measure::Billing
        | Measure::Nodes => number(text),
    }
}
