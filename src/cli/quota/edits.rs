//! Describes the difference between a role's old and new settings.

use std::collections::BTreeSet;

use mete_cli::output::display;
use mete_model::MilliCpu;
use mete_model::quota::Kind as Counted;
use mete_proto::admin::v1::RoleEdit;
use mete_proto::types::v1 as types;
use serde_json::Value;

use super::change::{Setting, amount_of};
use super::views::settings;
use super::{insist_of, with_percent};

/// One entry per changed setting: `guarantee 16 gpu -> 24 gpu`.
#[must_use]
pub(super) fn changes(edit: &RoleEdit) -> Vec<String> {
    if edit.root_after.is_some() {
        return of_root(edit);
    }
    let usual = types::RoleQuota {
        weight_milli: Some(1_000),
        ..types::RoleQuota::default()
    };
    let Some(after) = &edit.after else {
        return vec!["removed".to_owned()];
    };
    let mut changes = Vec::new();
    let before = edit.before.as_ref().unwrap_or_else(|| {
        changes.push("made".to_owned());
        &usual
    });
    for setting in Setting::ALL {
        let (before, after) = (setting.of(before), setting.of(after));
        changes.extend(amounts(setting.name(), before, after));
    }
    let weight = |quota: &types::RoleQuota| {
        let weight = quota.weight_milli.map(u64::from);
        weight.map_or_else(String::new, |weight| MilliCpu(weight).to_string())
    };
    changes.extend(arrow("weight", weight(before), weight(after)));
    changes.extend(insist(before.insist(), after.insist()));
    if edit.before.is_some() {
        changes.extend(others(before, after));
    }
    changes
}

/// Changes of the scalar settings. The caller omits them for a new role.
fn others(before: &types::RoleQuota, after: &types::RoleQuota) -> Vec<String> {
    let (before, after) = (settings(before), settings(after));
    let shown = |name: &str, value: &Value| {
        if let Some(ms) = value.as_u64().filter(|_| name.ends_with("_ms")) {
            display::span(ms)
        } else if let Some(text) = value.as_str() {
            text.to_owned()
        } else if value.is_null() {
            String::new()
        } else {
            value.to_string()
        }
    };
    let names = [
        "tier",
        "grace_ms",
        "min_runtime_ms",
        "reclaim",
        "max_band",
        "strict_owner",
        "movable",
        "limit_delay_ms",
        "starve_after_ms",
        "reserve_depth",
    ];
    let changes = names.into_iter().filter_map(|name| {
        let word = name.trim_end_matches("_ms").replace('_', " ");
        arrow(&word, shown(name, &before[name]), shown(name, &after[name]))
    });
    changes.collect()
}

fn of_root(edit: &RoleEdit) -> Vec<String> {
    let root = |root: &Option<types::RootQuota>| root.clone().unwrap_or_default();
    let (before, after) = (root(&edit.root_before), root(&edit.root_after));
    let may = |root: &types::RootQuota| {
        let may = root.overcommit.unwrap_or(false);
        if may { "yes" } else { "no" }.to_owned()
    };
    let mut changes: Vec<String> = Vec::new();
    changes.extend(arrow("overcommit", may(&before), may(&after)));
    changes.extend(amounts(
        "count",
        (&before.counted, &[]),
        (&after.counted, &[]),
    ));
    changes.extend(insist(before.insist(), after.insist()));
    changes
}

fn insist(before: types::Insist, after: types::Insist) -> Option<String> {
    let shown = |it| insist_of(it).map_or_else(|| "inherit".to_owned(), |it| it.to_string());
    arrow("insist", shown(before), shown(after))
}

fn arrow(what: &str, before: String, after: String) -> Option<String> {
    (before != after).then(|| format!("{what} {before} -> {after}"))
}

/// The amounts and the percentages of one setting.
type Amounts<'a> = (&'a [types::Amount], &'a [types::Amount]);

/// One entry for each kind whose amount changed.
fn amounts(what: &str, before: Amounts<'_>, after: Amounts<'_>) -> Vec<String> {
    let all = before.0.iter().chain(after.0);
    let kinds: BTreeSet<&str> = all.map(|amount| amount.kind.as_str()).collect();
    let changes = kinds.into_iter().filter_map(|kind| {
        let shown = |(amounts, percent): Amounts<'_>| {
            let amount = match (amount_of(amounts, kind), kind.parse::<Counted>()) {
                (Some(amount), Ok(counted)) => counted.amount(amount),
                (Some(amount), Err(_)) => format!("{amount} {kind}"),
                (None, _) => "unset".to_owned(),
            };
            with_percent(amount, amount_of(percent, kind))
        };
        arrow(what, shown(before), shown(after))
    });
    changes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::quota::views::RoleEditView;

    fn quota(kind: &str, amount: u64, weight: u32) -> types::RoleQuota {
        types::RoleQuota {
            guarantee: vec![types::Amount {
                kind: kind.to_owned(),
                amount: Some(amount),
            }],
            weight_milli: Some(weight),
            ..types::RoleQuota::default()
        }
    }

    fn edit(before: Option<types::RoleQuota>, after: Option<types::RoleQuota>) -> RoleEdit {
        RoleEdit {
            path: "ml".to_owned(),
            before,
            after,
            ..RoleEdit::default()
        }
    }

    #[test]
    fn only_what_changes_is_told_with_both_values() {
        let slow = types::RoleQuota {
            grace_ms: Some(60_000),
            ..quota("cpu", 8000, 1000)
        };
        let known = edit(Some(quota("cpu", 4000, 1000)), Some(slow));
        assert_eq!(
            changes(&known),
            ["guarantee 4 cpu -> 8 cpu", "grace  -> 1m"]
        );
        let made = edit(None, Some(quota("dev/gpu", 2000, 2000)));
        assert_eq!(
            changes(&made),
            ["made", "guarantee unset -> 2 gpu", "weight 1 -> 2"]
        );
        let gone = edit(Some(quota("cpu", 1, 1)), None);
        assert_eq!(changes(&gone), ["removed"]);
        assert!(RoleEditView::new(&gone).removed);
    }
}
