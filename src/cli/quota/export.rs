//! `mete quota export`: prints the role tree and the calendar as a roles file.
//!
//! Values are exact, unlike those in tables, and defaults are left out.

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::objects::root_row;
use mete_cli::output::{View, view};
use mete_client::calendar::{Calendar, Draft, KEYS, nodes_text};
use mete_model::MilliCpu;
use mete_model::calendar::{Entry, Running};
use mete_model::quota::settings::{SettingValue, optional};
use mete_model::quota::sharing::{Inheritable, Sharing};
use mete_model::quota::{Amounts, Kind, RoleQuota};
use mete_proto::convert::write_role_quota;
use mete_proto::types::v1 as types;
use serde_json::Value;

use super::change::{AmountSetting, amount_of, amounts_of};
use super::settings::{RoleQuotaView, value_json};
use super::{list_roles, sharing, warnings};
use crate::values::quota_kind;

const SIZE_UNITS: [(&str, u64); 5] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
    ("", 1),
];

const TIME_UNITS: [(&str, u64); 4] = [("h", 3_600_000), ("m", 60_000), ("s", 1000), ("ms", 1)];

view! {
    struct QuotaExportView as "QuotaExport" { name: String, toml: String }
}

/// Prints the file.
///
/// # Errors
/// A read fails.
pub(super) async fn export(client: &Client) -> Outcome {
    let (revision, text) = roles_file(client).await?;
    QuotaExportView::new("roles", &text).print(&client.style, revision, &text)
}

/// The revision and the file's text.
pub(crate) async fn roles_file(client: &Client) -> Outcome<(u64, String)> {
    let (revision, roles) = list_roles(client).await?;
    let root = root_row(client).await?;
    let known = warnings::kinds(&root);
    let mut text = root_table(&root.root.unwrap_or_default());
    let defaults = RoleQuotaView::new(&write_role_quota(&RoleQuota::default()));
    for (path, quota) in &roles {
        warnings::print(warnings::of_role(path, quota, Some(&known)));
        text += &role_table(path, quota, &defaults);
    }
    text.extend(
        Calendar::fetch(&client.cluster)
            .await?
            .entries
            .iter()
            .map(calendar_table),
    );
    Ok((revision, text))
}

/// `overcommit` is always written, so that the file of a cluster without roles is not empty.
fn root_table(root: &types::RootQuota) -> String {
    let mut text = format!(
        "[root]\ncomplete = true\novercommit = {}\n",
        root.overcommit()
    );
    text += &sharing_lines(&sharing::read(root.sharing.as_deref()));
    let counts = root.counted.iter().filter_map(|count| {
        let name = count.kind.strip_prefix("count/")?;
        Some(format!("{} = {}", key(name), count.amount?))
    });
    text + &inline_table("count", counts.collect())
}

fn role_table(path: &str, quota: &types::RoleQuota, defaults: &RoleQuotaView) -> String {
    let mut text = format!("\n[roles.{}]\n", key(path));
    for setting in AmountSetting::ALL {
        let (amounts, percent) = amounts_of(setting, quota);
        let entries = amounts.iter().filter_map(|it| {
            let kind: Kind = it.kind.parse().ok()?;
            let value = match amount_of(percent, &it.kind) {
                Some(milli) => format!("\"{}%\"", MilliCpu(milli)),
                None => amount(&kind, it.amount?),
            };
            Some(format!("{} = {value}", kind_key(&kind)))
        });
        text += &inline_table(setting.name(), entries.collect());
    }
    let sharing = sharing::read(quota.sharing.as_deref());
    for (name, value) in RoleQuotaView::new(quota).0 {
        let is_own = match Inheritable::named(name.trim_end_matches("_ms")) {
            Some(setting) if sharing.explicit.contains(&setting) => true,
            Some(setting) if sharing.inherited.contains(&setting) => false,
            Some(_) | None => defaults.0.get(&name) != Some(&value),
        };
        if value.is_object() || value.is_null() || !is_own {
            continue;
        }
        let number = value.as_u64().unwrap_or(0);
        text += &if let Some(name) = name.strip_suffix("_ms") {
            format!("{name} = {}\n", with_unit(number, &TIME_UNITS))
        } else if let Some(name) = name.strip_suffix("_milli") {
            format!("{name} = {}\n", MilliCpu(number))
        } else {
            format!("{name} = {value}\n")
        };
    }
    text + &sharing_lines(&sharing)
}

/// A class such as `cpus` keeps its prefix, or it would be read as another kind.
fn kind_key(kind: &Kind) -> String {
    let name = kind.to_string();
    let short = name.strip_prefix("dev/");
    key(short
        .filter(|short| quota_kind(short).is_ok_and(|read| read == *kind))
        .unwrap_or(&name))
}

fn calendar_table(entry: &Entry) -> String {
    let (draft, mut text) = (
        Draft::from(entry.clone()),
        format!("\n[calendar.{}]\n", key(&entry.name)),
    );
    for name in KEYS {
        let value: Value = match name {
            "role" => entry.role.as_ref().map(ToString::to_string).into(),
            "from" => entry.from.as_ref().map(ToString::to_string).into(),
            "maintenance" => entry.is_maintenance().into(),
            "nodes" if entry.nodes.is_empty() => entry.has_nodes().then_some("all").into(),
            "nodes" => nodes_text(entry).into(),
            "exclusive" => entry.exclusive.into(),
            "by_name" => entry.by_name.into(),
            "users" if !entry.users.is_empty() => entry.users.iter().cloned().collect(),
            "groups" if !entry.groups.is_empty() => entry.groups.iter().cloned().collect(),
            "roles" if !entry.roles.is_empty() => {
                entry.roles.iter().map(ToString::to_string).collect()
            }
            "running" if entry.running != Running::default() => entry.running.as_str().into(),
            "comment" => entry.comment.clone().into(),
            _ => draft.time(name).into(),
        };
        if !value.is_null() && value != false && value != "" {
            text += &format!("{name} = {value}\n");
        }
    }
    let amounts = entry
        .guarantee
        .iter()
        .map(|(kind, it)| format!("{} = {}", kind_key(kind), amount(kind, *it)));
    text + &inline_table("guarantee", amounts.collect())
}

fn sharing_lines(settings: &Sharing) -> String {
    let lines = optional().filter_map(|setting| {
        let table = |entries: &Amounts, write: fn(&Kind, u64) -> String| {
            let entries = entries
                .iter()
                .map(|(kind, it)| (kind.to_string(), write(kind, *it)));
            let entries = entries.map(|(kind, it)| format!("{} = {it}", key(&kind)));
            inline_table(setting.key, entries.collect())
        };
        let value = setting.value_in(settings)?;
        Some(
            if let SettingValue::Time(span) | SettingValue::Delay(span) = value {
                format!("{} = {}\n", setting.key, with_unit(span.0, &TIME_UNITS))
            } else if let SettingValue::PerGpu(kept) = &value {
                table(kept, amount)
            } else if let SettingValue::Weights(weights) = &value {
                table(weights, |_, it| MilliCpu(it).to_string())
            } else {
                format!("{} = {}\n", setting.key, value_json(value))
            },
        )
    });
    lines.collect()
}

pub(super) fn amount(kind: &Kind, amount: u64) -> String {
    match kind {
        Kind::Cpu | Kind::Device(_) => MilliCpu(amount).to_string(),
        Kind::Memory | Kind::Disk => with_unit(amount, &SIZE_UNITS),
        Kind::PinnedCpu | Kind::Counted(_) => amount.to_string(),
    }
}

/// A quoted number in the largest unit that divides it.
fn with_unit(number: u64, units: &[(&str, u64)]) -> String {
    let mut units = units.iter();
    match units.find(|(_, size)| number > 0 && number.is_multiple_of(*size)) {
        Some((unit, size)) => format!("\"{}{unit}\"", number / size),
        None => format!("\"{number}\""),
    }
}

fn inline_table(name: &str, entries: Vec<String>) -> String {
    if entries.is_empty() {
        return String::new();
    }
    format!("{name} = {{ {} }}\n", entries.join(", "))
}

fn key(name: &str) -> String {
    let is_bare = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    if name.chars().all(is_bare) {
        name.to_owned()
    } else {
        Value::from(name).to_string()
    }
}
