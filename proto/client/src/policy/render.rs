//! Writes a policy as a file that [`parse`](super::parse()) reads back exactly.

use std::collections::BTreeSet;

use mete_common::hostlist;
use mete_model::policy::{BILLING_UNIT, Key, Limits, Measure, Policy, ScopeKind, Value};
use mete_model::quota::Kind;
use mete_model::{MilliCpu, Span};

use super::values;

/// Longer lists are wrapped.
const MAX_LINE: usize = 100;

const SIZE_UNITS: [(&str, u32); 4] = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];

const TIME_UNITS: [(&str, u64); 5] = [
    ("d", 86_400_000),
    ("h", 3_600_000),
    ("m", 60_000),
    ("s", 1000),
    ("ms", 1),
];

/// The policy as a file. The users of a role follow its table.
#[must_use]
pub fn render(policy: &Policy) -> String {
    let mut tables: Vec<_> = policy.tables.iter().collect();
    tables.sort_by_key(|(scope, _)| {
        let is_member = scope.kind == ScopeKind::RoleUser;
        let kind = if is_member {
            ScopeKind::Role
        } else {
            scope.kind
        };
        (kind, &scope.name, &scope.user)
    });
    let tables = tables.iter().map(|(scope, rules)| {
        let lines = rules.0.iter().map(|(key, value)| line(*key, value));
        format!("[{scope}]\n{}", lines.collect::<String>())
    });
    tables.collect::<Vec<_>>().join("\n")
}

/// A rule's value in TOML, on one line.
#[must_use]
pub fn render_value(key: Key, value: &Value) -> String {
    match value {
        Value::Flag(it) => it.to_string(),
        Value::Number(it) => it.to_string(),
        Value::Weight(it) => MilliCpu(u64::from(*it)).to_string(),
        Value::Time(it) if key == Key::Budget => time(*it, &TIME_UNITS[1..]),
        Value::Time(it) => time(*it, &TIME_UNITS),
        Value::Bytes(it) => size(it.0),
        Value::Band(it) => quoted(it.as_str()),
        Value::Name(it) => quoted(it),
        Value::Names(names) => match host_list(key, names) {
            Some(list) => quoted(&list),
            None => format!("[{}]", items(key, names).join(", ")),
        },
        Value::Limits(it) => limits(key, it),
    }
}

/// A measure as a file names it: `gpu` rather than `dev/gpu`, unless that would mean another.
#[must_use]
pub fn measure_name(measure: &Measure) -> String {
    let name = measure.to_string();
    match name.strip_prefix("dev/") {
        Some(short) if values::measure(short).as_ref() == Ok(measure) => short.to_owned(),
        Some(_) | None => name,
    }
}

fn line(key: Key, value: &Value) -> String {
    let line = format!("{} = {}\n", key.name(), render_value(key, value));
    let (Value::Names(names), true) = (value, line.len() > MAX_LINE) else {
        return line;
    };
    let mut rows: Vec<String> = Vec::new();
    for item in items(key, names) {
        match rows.last_mut() {
            Some(row) if row.len() + item.len() + 2 <= MAX_LINE => *row += &format!(" {item},"),
            Some(_) | None => rows.push(format!("    {item},")),
        }
    }
    format!("{} = [\n{}\n]\n", key.name(), rows.join("\n"))
}

/// The nodes as one host list, if that notation can express their names.
fn host_list(key: Key, names: &BTreeSet<String>) -> Option<String> {
    if key != Key::Nodes {
        return None;
    }
    let mut names: Vec<String> = names.iter().cloned().collect();
    names.sort_by(|a, b| hostlist::sort_key(a).cmp(&hostlist::sort_key(b)));
    let list = hostlist::compress(&names);
    (!matches!(list.as_str(), "" | "ALL") && hostlist::expand(&list) == Ok(names)).then_some(list)
}

fn items(key: Key, names: &BTreeSet<String>) -> Vec<String> {
    if let Some(list) = host_list(key, names) {
        return hostlist::split_list(&list).map(quoted).collect();
    }
    let item = |name: &String| {
        if (key == Key::Nodes && name.contains([',', '[', ']'])) || name.trim() != name {
            format!("{{ name = {} }}", quoted(name))
        } else {
            quoted(name)
        }
    };
    names.iter().map(item).collect()
}

/// Resources come before counts.
fn limits(key: Key, limits: &Limits) -> String {
    let mut entries: Vec<_> = limits.iter().collect();
    entries.sort_by_key(|(it, _)| !matches!(it, Measure::Resource(_) | Measure::Nodes));
    let entries = entries.into_iter().map(|(measure, amount)| {
        let amount = match measure {
            _ if key == Key::Billing => render_weight(*amount),
            Measure::Resource(Kind::Memory | Kind::Disk) => size(*amount),
            Measure::Resource(Kind::Cpu | Kind::Device(_)) => MilliCpu(*amount).to_string(),
            Measure::Resource(Kind::PinnedCpu | Kind::Counted(_))
            | Measure::Jobs
            | Measure::Queued
            | Measure::Pods
            | Measure::Billing
            | Measure::Nodes => amount.to_string(),
        };
        let name = measure_name(measure);
        if name.chars().all(|c| c.is_ascii_alphanumeric()) {
            format!("{name} = {amount}")
        } else {
            format!("{} = {amount}", quoted(&name))
        }
    });
    match entries.collect::<Vec<_>>().join(", ").as_str() {
        "" => "{}".to_owned(),
        entries => format!("{{ {entries} }}"),
    }
}

/// A billing weight, given in millionths.
#[must_use]
pub fn render_weight(weight: u64) -> String {
    let text = format!("{}.{:06}", weight / BILLING_UNIT, weight % BILLING_UNIT);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn time(Span(mut rest): Span, units: &[(&str, u64)]) -> String {
    let mut text = String::new();
    for &(unit, ms) in units {
        if rest >= ms {
            text += &format!("{}{unit}", rest / ms);
            rest %= ms;
        }
    }
    quoted(if text.is_empty() { "0h" } else { &text })
}

/// In the largest unit that divides it.
fn size(bytes: u64) -> String {
    let mut units = SIZE_UNITS.into_iter();
    let unit = units.find(|(_, shift)| bytes > 0 && bytes.trailing_zeros() >= *shift);
    match unit {
        Some((unit, shift)) => format!("\"{}{unit}\"", bytes >> shift),
        None if bytes > 0 && bytes.is_multiple_of(1_000_000) => {
            format!("\"{}MB\"", bytes / 1_000_000)
        }
        None => format!("\"{bytes}B\""),
    }
}

/// A JSON string without control characters is also one in TOML.
fn quoted(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}
