//! Parses roles files in TOML, as `mete quota export` writes them. Scenario files have the same
//! tables. Values use the command line's syntax.

use std::collections::BTreeMap;

use mete_common::text_file::{DeTable, Mistakes, Parser, Value, boolean, in_order, named, plain};
use mete_common::values::{self, QuotaValue};
use mete_model::quota::{AmountsPatch, Kind};
use mete_model::{RolePath, Span};

use super::{Change, RoleChange, Setting};

const ROLE: [&str; 16] = [
    "guarantee",
    "reserve",
    "limit",
    "weight",
    "tier",
    "grace",
    "min_runtime",
    "reclaim",
    "max_band",
    "strict_owner",
    "insist",
    "movable",
    "limit_delay",
    "starve_after",
    "reserve_depth",
    "remove",
];

/// Reads a file that has roles and nothing else.
///
/// # Errors
/// All errors, each with its line and column.
pub fn read(text: &str) -> Result<Change, Vec<String>> {
    let mut mistakes = Mistakes::new(text);
    let document = mistakes.document();
    let mut change = Change::default();
    mistakes.keys(
        &document,
        &["about", "roles", "root"],
        |mistakes, key, value| {
            match key {
                "about" => drop(plain(value.get_ref())?),
                "roles" => roles(mistakes, value, &mut change)?,
                "root" => root(value, &mut change)?,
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
            (Err(bad), _) => mistakes.reject(value, bad),
            (_, None) => mistakes.reject(value, format!("a role must be a table: [roles.{name}]")),
            (Ok(path), Some(table)) => drop(change.roles.insert(path, role(mistakes, table))),
        }
    }
    Ok(())
}

/// Returns `None` if the role is removed.
fn role(mistakes: &mut Mistakes<'_>, table: &DeTable<'_>) -> Option<RoleChange> {
    let mut role = RoleChange::default();
    let mut removed = false;
    mistakes.keys(table, &ROLE, |_, key, value| {
        let text = || plain(value.get_ref());
        // The master bounds these times, not the length of a scenario.
        let time = || text()?.parse::<Span>().map_err(|bad| bad.to_string());
        let patch = &mut role.patch;
        let number = || {
            text()?
                .parse()
                .map_err(|_| "expected a whole number".to_owned())
        };
        match key {
            "guarantee" => entries(value, Setting::Guarantee, &mut role)?,
            "reserve" => entries(value, Setting::Reserve, &mut role)?,
            "limit" => entries(value, Setting::Limit, &mut role)?,
            "weight" => patch.weight_milli = Some(values::weight(&text()?)?),
            "tier" => {
                let tier = text()?.parse();
                patch.tier = Some(tier.map_err(|_| "expected a whole number")?);
            }
            "grace" => patch.grace = Some(time()?),
            "min_runtime" => patch.min_runtime = Some(time()?),
            "reclaim" => patch.reclaim = Some(values::reclaim_policy(&text()?)?),
            "max_band" => patch.max_band = Some(values::band(&text()?)?),
            "strict_owner" => patch.strict_owner = Some(boolean(value)?),
            "insist" => role.extras.insist = Some(values::insist(&text()?)?),
            "movable" => patch.movable = Some(boolean(value)?),
            "limit_delay" => patch.limit_delay = Some(time()?),
            "starve_after" => patch.starve_after = Some(time()?),
            "reserve_depth" => patch.reserve_depth = Some(number()?),
            "remove" => removed = boolean(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    });
    (!removed).then_some(role)
}

/// Reads the `[root]` table into `change`.
///
/// # Errors
/// The first error in the table.
pub fn root(value: &Value<'_>, change: &mut Change) -> Result<(), String> {
    let form = "expected keys such as overcommit = true, insist = true or count = { licence = 10 }";
    let root = &mut change.root;
    for (key, value) in value.get_ref().as_table().ok_or(form)? {
        match key.get_ref().as_ref() {
            "overcommit" => root.overcommit = Some(boolean(value)?),
            "insist" => change.root_insist = Some(values::insist(&plain(value.get_ref())?)?),
            "count" => {
                let counts = value.get_ref().as_table().ok_or(form)?;
                for (name, value) in counts {
                    let text = format!("{}={}", name.get_ref(), plain(value.get_ref())?);
                    let (kind, amount) = values::counted(&text)?;
                    root.counted.insert(kind, amount);
                }
            }
            _ => return Err(form.to_owned()),
        }
    }
    Ok(())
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
        read(&text).map_err(|fault| format!("{text} is not a valid amount: {fault}"))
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
fn entries(value: &Value<'_>, setting: Setting, role: &mut RoleChange) -> Result<(), String> {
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
