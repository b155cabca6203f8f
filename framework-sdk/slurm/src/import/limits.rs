//! The limits of associations, QOS and partitions, in a form in which they can be compared.

use std::collections::BTreeMap;
use std::rc::Rc;

use mete_model::Span;
use mete_model::policy::{Key, Measure, Rules, Value};

use super::setting::{Record, Section, Setting};
use super::values;

/// A key of the policy and, unless it is `max_time`, one of its measures.
pub(super) type Rule = (Key, Option<Measure>);

pub(super) const MAX_TIME: Rule = (Key::MaxTime, None);

/// A limit's amount, and where it comes from.
#[derive(Clone, Debug)]
pub(super) struct Bound {
    pub(super) amount: u64,
    pub(super) source: Rc<Setting>,
}

pub(super) type Bounds = BTreeMap<Rule, Bound>;

/// Adds a bound, unless there is a stricter one.
pub(super) fn tighten(bounds: &mut Bounds, rule: Rule, amount: u64, source: &Rc<Setting>) {
    let known = bounds.get(&rule).map(|it| it.amount);
    if strictest(rule.0, [known, Some(amount)]) != known {
        let source = Rc::clone(source);
        bounds.insert(rule, Bound { amount, source });
    }
}

pub(super) fn strictest(key: Key, amounts: [Option<u64>; 2]) -> Option<u64> {
    let amounts = amounts.into_iter().flatten();
    if key == Key::MinJob {
        amounts.max()
    } else {
        amounts.min()
    }
}

pub(super) fn amount(bounds: &Bounds, rule: &Rule) -> Option<u64> {
    bounds.get(rule).map(|it| it.amount)
}

pub(super) fn is_cap(key: Key) -> bool {
    matches!(key, Key::Cap | Key::CapPerUser | Key::CapPerRole)
}

/// Puts a limit into a table, unless that has a stricter amount.
pub(super) fn write(rules: &mut Rules, (key, measure): &Rule, amount: u64) {
    let value = match measure {
        None => Value::Time(Span(rules.time(*key).map_or(amount, |it| it.0.min(amount)))),
        Some(measure) => {
            let mut limits = rules.limits(*key).cloned().unwrap_or_default();
            let amount = strictest(*key, [limits.get(measure).copied(), Some(amount)]);
            limits.extend(amount.map(|it| (measure.clone(), it)));
            Value::Limits(limits)
        }
    };
    rules.set(*key, value);
}

/// Reads a maximum run time.
pub(super) fn read_time(bounds: &mut Bounds, setting: &Rc<Setting>) {
    if let Some(time) = setting.parse(values::time).flatten() {
        if time == Span(0) {
            setting.approximated("the lowest max_time is 1s");
        }
        tighten(bounds, MAX_TIME, time.max(Span::seconds(1)).0, setting);
    }
}

/// Reads the limits of an association or a QOS.
pub(super) fn read(record: &Record, is_enforced: bool) -> Bounds {
    let mut bounds = Bounds::new();
    for setting in &record.settings {
        let name = short_name(&setting.key);
        let Some((key, what)) = meaning(&name, record.section == Section::Qos) else {
            continue;
        };
        if !record
            .take(&setting.key)
            .is_some_and(|it| Rc::ptr_eq(it, setting))
        {
            continue;
        }
        if !is_enforced {
            setting.no_effect("AccountingStorageEnforce lacks limits");
        } else if key == Key::MaxTime {
            read_time(&mut bounds, setting);
        } else if let Err(fault) = read_amounts(&mut bounds, key, what, setting) {
            setting.reject(fault);
        }
    }
    bounds
}

fn read_amounts(
    bounds: &mut Bounds,
    key: Key,
    what: &str,
    setting: &Rc<Setting>,
) -> Result<(), String> {
    let pairs = match what {
        "tres" => values::pairs(&setting.value)?,
        _ => vec![(what, setting.value.as_str())],
    };
    let mut unknown = Vec::new();
    for (name, text) in &pairs {
        let measure = match what {
            "jobs" => Some(Measure::Jobs),
            "submit" => Some(Measure::Queued),
            _ => values::measure(name).filter(|it| (key, it) != (Key::MaxPerNode, &Measure::Nodes)),
        };
        let Some(measure) = measure else {
            unknown.push(*name);
            continue;
        };
        if let Some(amount) = values::amount(&measure, text)? {
            tighten(bounds, (key, Some(measure)), amount, setting);
        }
    }
    let reason = format!("mete cannot limit {}", unknown.join(", "));
    match unknown.len() {
        0 => {}
        all if all == pairs.len() => setting.not_carried(reason),
        _ => setting.approximated(reason),
    }
    Ok(())
}

/// Unifies the spellings of a limit in dumps, in column headers and across Slurm's versions.
pub(super) fn short_name(key: &str) -> String {
    let spellings = [
        ("peruser", "pu"),
        ("peraccount", "pa"),
        ("peracct", "pa"),
        ("pernode", "pn"),
        ("perjob", ""),
        ("duration", ""),
        ("submitjobs", "submit"),
        ("memory", "mem"),
    ];
    let shorten = |name: String, (long, short): (&str, &str)| name.replace(long, short);
    spellings.into_iter().fold(key.to_lowercase(), shorten)
}

/// The policy's key for a limit, and what it counts.
pub(super) fn meaning(name: &str, is_qos: bool) -> Option<(Key, &'static str)> {
    let (prefix, rest) = name.split_at_checked(3)?;
    let mut counted = ["tres", "cpus", "nodes", "mem", "jobs", "submit", "wall"].into_iter();
    let (what, suffix) = counted.find_map(|it| Some((it, rest.strip_prefix(it)?)))?;
    let key = match (prefix, what, suffix) {
        ("max", "wall", "") => Key::MaxTime,
        (_, "wall", _) => return None,
        ("grp", _, "") => Key::Cap,
        ("max", "jobs" | "submit", "") => Key::CapPerUser,
        ("max", _, "pu") if is_qos => Key::CapPerUser,
        ("max", _, "pa") if is_qos => Key::CapPerRole,
        (_, "jobs" | "submit", _) => return None,
        ("max", _, "") => Key::MaxJob,
        ("max", _, "pn") => Key::MaxPerNode,
        ("min", _, "") if is_qos => Key::MinJob,
        _ => return None,
    };
    Some((key, what))
}
