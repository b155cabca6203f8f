//! Parses roles files in TOML, as `mete quota export` writes them. Scenario files have the same
//! tables. Values use the command line's syntax.

use std::collections::BTreeMap;

use mete_common::text_file::{DeTable, Mistakes, Parser, Value, boolean, in_order, named, plain};
use mete_common::values::{self, QuotaValue};
use mete_model::RolePath;
use mete_model::quota::settings::{
    AmountSetting, RoleSetting, Scope, SettingValue, ValueType, required,
};
use mete_model::quota::{AmountsPatch, Kind};

use super::{Change, RoleChange, sharing};
use crate::calendar::{self, Draft};

/// Reads a file that has roles, calendar entries and nothing else.
///
/// # Errors
/// All errors, each with its line and column.
pub fn read(text: &str) -> Result<Change, Vec<String>> {
    let mut mistakes = Mistakes::new(text);
    let document = mistakes.document();
    let mut change = Change::default();
    mistakes.keys(
        &document,
        &["about", "roles", "root", "calendar"],
        |mistakes, key, value| {
            match key {
                "about" => drop(plain(value.get_ref())?),
                "roles" => roles(mistakes, value, &mut change)?,
                "root" => root(value, &mut change)?,
                "calendar" => calendar(mistakes, value, &mut change)?,
                _ => return Ok(false),
            }
            Ok(true)
        },
    );
    mistakes.into_result(change)
}

/// Reads `[roles.NAME]` tables into `change`, and records the errors in them.
///
/// # Errors
/// The value is not a table.
pub fn roles(
    mistakes: &mut Mistakes<'_>,
    value: &Value<'_>,
    change: &mut Change,
) -> Result<(), String> {
    for (name, value) in in_order(named(value, "roles")?) {
        match (RolePath::new(name), value.get_ref().as_table()) {
            (Err(error), _) => mistakes.reject(value, error),
            (_, None) => mistakes.reject(value, format!("a role must be a table: [roles.{name}]")),
            (Ok(path), Some(table)) => drop(change.roles.insert(path, role(mistakes, table))),
        }
    }
    Ok(())
}

/// Reads `[calendar.NAME]` tables into `change`, and records the errors in them.
///
/// # Errors
/// The value is not a table of tables.
pub fn calendar(
    mistakes: &mut Mistakes<'_>,
    value: &Value<'_>,
    change: &mut Change,
) -> Result<(), String> {
    let keys = [&calendar::KEYS[..], &["remove"]].concat();
    for (name, value) in in_order(named(value, "calendar")?) {
        let table = named(value, "calendar")?;
        let (mut draft, mut removed, mut valid_keys) = (Draft::default(), false, 0);
        mistakes.keys(table, &keys, |_, key, value| {
            match (key, value.get_ref().as_datetime()) {
                _ if !keys.contains(&key) => return Ok(false),
                ("remove", _) => removed = boolean(value)?,
                ("duration", _) if table.contains_key("end") => {
                    return Err("give an end or a duration, not both".into());
                }
                (_, Some(time)) => draft.set(key, &time.to_string())?,
                (_, None) => draft.set(key, &flag_text(value)?)?,
            }
            valid_keys += 1;
            Ok(true)
        });
        match draft.check(name) {
            _ if removed => drop(change.calendar.insert(name.to_owned(), None)),
            Ok(()) => drop(change.calendar.insert(name.to_owned(), Some(draft))),
            Err(_) if valid_keys < table.len() => {}
            Err(fault) => mistakes.reject(value, format!("calendar.{name:.80}: {fault}")),
        }
    }
    Ok(())
}

/// Returns `None` if the role is removed.
fn role(mistakes: &mut Mistakes<'_>, table: &DeTable<'_>) -> Option<RoleChange> {
    let mut role = RoleChange::default();
    let mut removed = false;
    let keys: Vec<&str> = required()
        .map(|it| it.key)
        .chain(sharing::keys(Scope::Role))
        .chain(["remove"])
        .collect();
    mistakes.keys(table, &keys, |_, key, value| {
        match required().find(|it| it.key == key) {
            Some(setting) => read_setting(value, setting, &mut role)?,
            None if sharing::keys(Scope::Role).contains(&key) => {
                sharing::set(&mut role.settings.sharing, key, &flag_text(value)?)?;
            }
            None if key == "remove" => removed = boolean(value)?,
            None => return Ok(false),
        }
        Ok(true)
    });
    (!removed).then_some(role)
}

fn read_setting(
    value: &Value<'_>,
    setting: &RoleSetting,
    role: &mut RoleChange,
) -> Result<(), String> {
    if let ValueType::Amounts(amounts) = setting.value_type {
        return entries(value, amounts, role);
    }
    let parsed = if setting.value_type == ValueType::Switch {
        SettingValue::Switch(boolean(value)?)
    } else {
        sharing::parse(setting.value_type, &plain(value.get_ref())?)?
    };
    role.settings.set(setting, parsed);
    Ok(())
}

/// Reads the `[root]` table into `change`.
///
/// # Errors
/// The first error in the table.
pub fn root(value: &Value<'_>, change: &mut Change) -> Result<(), String> {
    let form = &format!(
        "expected keys such as overcommit = true, count = {{ licence = 10 }}, {}",
        sharing::keys(Scope::Root).join(", ")
    );
    let root = &mut change.root;
    for (key, value) in value.get_ref().as_table().ok_or(form)? {
        let key: &str = key.get_ref().as_ref();
        match key {
            "complete" => change.is_complete = boolean(value)?,
            "overcommit" => root.overcommit = Some(boolean(value)?),
            "count" => {
                let counts = value.get_ref().as_table().ok_or(form)?;
                for (name, value) in counts {
                    let text = format!("{}={}", name.get_ref(), plain(value.get_ref())?);
                    let (kind, amount) = values::counted(&text)?;
                    root.counted.insert(kind, amount);
                }
            }
            _ if sharing::keys(Scope::Root).contains(&key) => {
                sharing::set(&mut root.sharing, key, &flag_text(value)?)
                    .map_err(|error| format!("{key}: {error}"))?;
            }
            _ => return Err(format!("unknown key '{key:.80}'; {form}")),
        }
    }
    Ok(())
}

/// A value, list or table as a flag would take it. An empty one is `none`.
fn flag_text(value: &Value<'_>) -> Result<String, String> {
    let mut items: Vec<String> = Vec::new();
    if let Some(table) = value.get_ref().as_table() {
        for (key, value) in table {
            items.push(format!("{}={}", key.get_ref(), plain(value.get_ref())?));
        }
    } else if let Some(list) = value.get_ref().as_array() {
        for item in list {
            items.push(plain(item.get_ref())?);
        }
    } else {
        return plain(value.get_ref());
    }
    Ok(if items.is_empty() {
        "none".to_owned()
    } else {
        items.join(",")
    })
}

/// Reads each `KIND = AMOUNT` of a table such as `{ cpu = 8, mem = "16GiB" }`.
fn each_amount<T>(
    value: &Value<'_>,
    read: fn(&str) -> Result<T, String>,
) -> Result<Vec<T>, String> {
    let form = "expected a table of amounts, such as { cpu = 8, mem = \"16GiB\", gpu = 2 }";
    let table = value.get_ref().as_table().ok_or(form)?;
    let amounts = table.iter().map(|(kind, value)| {
        let text = format!("{}={}", kind.get_ref(), plain(value.get_ref())?);
        read(&text).map_err(|error| format!("{text} is not a valid amount: {error}"))
    });
    amounts.collect()
}

/// A table of amounts without percentages.
///
/// # Errors
/// The first invalid amount.
pub fn amounts(value: &Value<'_>) -> Result<AmountsPatch, String> {
    let amounts = each_amount(value, values::quota_amount)?;
    Ok(amounts.into_iter().collect())
}

/// A guarantee, reserve or limit.
fn entries(value: &Value<'_>, setting: AmountSetting, role: &mut RoleChange) -> Result<(), String> {
    let mut seen: BTreeMap<Kind, QuotaValue> = BTreeMap::new();
    for entry in each_amount(value, values::quota_entry)? {
        if entry.value != QuotaValue::Unset
            && *seen.entry(entry.kind.clone()).or_insert(entry.value) != entry.value
        {
            return Err(format!(
                "{} is given under two names with different amounts",
                entry.kind
            ));
        }
        role.set(setting, entry);
    }
    Ok(())
}
