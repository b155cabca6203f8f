//! The import's readers for `sacctmgr` and `scontrol update`, which take one setting at a time and
//! refuse what they cannot store.

use std::path::Path;

use mete_model::Span;
use mete_model::policy::{Action, Key, Measure, Value};

use super::setting::Ledger;
use super::{Error, dump, limits, values};

/// Keys with their values. `QOS+=a,b` is `QOS=+a,+b`.
pub(crate) type Settings = Vec<(String, String)>;

/// The title, name and settings of each line of a dump.
pub(crate) fn dump_lines(path: &Path) -> Result<Vec<(String, String, Settings)>, Error> {
    let mut ledger = Ledger::new(path);
    let records = dump::read(path, &mut ledger)?;
    ledger.check()?;
    let lines = records.iter().filter_map(|record| {
        let settings = record
            .settings
            .iter()
            .map(|it| (it.key.clone(), it.value.clone()));
        Some((
            record.head.as_ref()?.key.to_lowercase(),
            record.name().to_owned(),
            settings.collect(),
        ))
    });
    Ok(lines.collect())
}

/// Sets a key, or without a value unsets it.
pub(crate) fn assign(key: Key, value: Option<Value>) -> Action {
    value.map_or(Action::Unset(key), |it| Action::Set(key, it))
}

pub(crate) fn time(key: Key, text: &str) -> Result<Action, String> {
    Ok(assign(key, values::time(text)?.map(Value::Time)))
}

pub(crate) fn memory(key: Key, text: &str) -> Result<Action, String> {
    Ok(assign(
        key,
        values::conf_memory(text)?.map(|it| Value::Bytes(mete_model::Bytes(it))),
    ))
}

pub(crate) fn number(key: Key, text: &str) -> Result<Action, String> {
    let number = values::count(text)?.map(i32::try_from).transpose();
    Ok(assign(
        key,
        number.map_err(|_| "is too large")?.map(Value::Number),
    ))
}

pub(crate) fn amount(key: Key, measure: Measure, text: &str) -> Result<Action, String> {
    Ok(match values::amount(&measure, text)? {
        Some(amount) => Action::Add(key, Value::Limits([(measure, amount)].into())),
        None => Action::Remove(key, Value::Limits([(measure, 0)].into())),
    })
}

fn pairs(text: &str) -> Result<Vec<(&str, &str)>, String> {
    let pairs = Some(values::pairs(text)?).filter(|it| !it.is_empty());
    pairs.ok_or_else(|| "expected NAME=AMOUNT; NAME=-1 removes a limit".to_owned())
}

/// `GrpTRESMins`. CPU minutes are billed minutes where nothing has a price.
pub(crate) fn budget(text: &str, has_prices: bool) -> Result<Action, String> {
    match pairs(&text.to_lowercase())?[..] {
        [(name, minutes)] if name == "billing" || (name == "cpu" && !has_prices) => {
            let time = values::count(minutes)?.map(|it| Span(it.saturating_mul(60_000)));
            Ok(assign(Key::Budget, time.map(Value::Time)))
        }
        _ => Err("a budget counts only billing=MINUTES".to_owned()),
    }
}

/// Any other limit of an association or a QOS.
pub(crate) fn limit(name: &str, text: &str, is_qos: bool) -> Result<Vec<Action>, String> {
    let (key, what) =
        limits::meaning(&limits::short_name(name), is_qos).ok_or("mete has no such setting")?;
    let resource = |(name, text): (&str, &str)| {
        amount(
            key,
            values::measure(name).ok_or_else(|| format!("mete cannot limit {name}"))?,
            text,
        )
    };
    Ok(vec![match what {
        "tres" => return pairs(text)?.into_iter().map(resource).collect(),
        "wall" => time(key, text)?,
        "jobs" => amount(key, Measure::Jobs, text)?,
        "submit" => amount(key, Measure::Queued, text)?,
        _ => resource((what, text))?,
    }])
}
