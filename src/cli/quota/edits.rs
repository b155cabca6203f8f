//! Describes the difference between a role's old and new settings.

use std::collections::BTreeSet;

use mete_model::quota::settings::{ValueType, optional, required};
use mete_model::quota::sharing::{Inheritable, Sharing};
use mete_model::quota::{Kind as Counted, RoleQuota};
use mete_proto::admin::v1::RoleEdit;
use mete_proto::convert::{read_scalar_settings, write_role_quota};
use mete_proto::types::v1 as types;

use super::change::{amount_of, amounts_of};
use super::settings::value_text;
use super::{sharing, with_percent};

/// One entry per changed setting: `guarantee 16 gpu -> 24 gpu`.
#[must_use]
pub(super) fn changes(edit: &RoleEdit) -> Vec<String> {
    if edit.root_after.is_some() {
        return root_changes(edit);
    }
    let defaults = write_role_quota(&RoleQuota::default());
    let Some(after) = &edit.after else {
        return vec!["removed".to_owned()];
    };
    let mut changes = Vec::new();
    let before = edit.before.as_ref().unwrap_or_else(|| {
        changes.push("made".to_owned());
        &defaults
    });
    let scalars = [before, after].map(read_scalar_settings);
    let sharing = [before, after].map(|it| sharing::read(it.sharing.as_deref()));
    let mut settings = Vec::from_iter(required().copied());

    settings.sort_by_key(|it| !it.is_listed_on_creation);
    for setting in &settings {
        let name = setting.key.replace('_', " ");
        if let ValueType::Amounts(setting) = setting.value_type {
            let (old, new) = (amounts_of(setting, before), amounts_of(setting, after));
            changes.extend(amounts(&name, old, new));
        } else {
            let [old, new] = scalars.each_ref().map(|it| value_text(it, setting));
            if let Some(setting) = Inheritable::named(setting.key).filter(|_| old == new) {
                let quota = scalars[0].applied_to(&RoleQuota::default());
                let [old, new] = sharing.each_ref().map(|it| {
                    let is_own = it.is_own(setting, &quota, &RoleQuota::default());
                    String::from(if is_own { "own" } else { "inherited" })
                });
                changes.extend(transition(&name, old, new));
            }
            changes.extend(transition(&name, old, new));
        }
    }
    changes.extend(sharing_changes(&sharing));
    changes
}

fn sharing_changes(versions: &[Sharing; 2]) -> Vec<String> {
    let changes = optional().filter_map(|setting| {
        let text = |it: &Sharing| sharing::text(it, setting).unwrap_or_else(|| "unset".to_owned());
        transition(setting.key, text(&versions[0]), text(&versions[1]))
    });
    changes.collect()
}

fn root_changes(edit: &RoleEdit) -> Vec<String> {
    let root = |root: &Option<types::RootQuota>| root.clone().unwrap_or_default();
    let (before, after) = (root(&edit.root_before), root(&edit.root_after));
    let overcommit_text = |root: &types::RootQuota| {
        let is_on = root.overcommit.unwrap_or(false);
        if is_on { "yes" } else { "no" }.to_owned()
    };
    let mut changes: Vec<String> = Vec::new();
    changes.extend(transition(
        "overcommit",
        overcommit_text(&before),
        overcommit_text(&after),
    ));
    changes.extend(amounts(
        "count",
        (&before.counted, &[]),
        (&after.counted, &[]),
    ));
    let sharing = [&before, &after].map(|it| sharing::read(it.sharing.as_deref()));
    changes.extend(sharing_changes(&sharing));
    changes
}

fn transition(label: &str, before: String, after: String) -> Option<String> {
    (before != after).then(|| format!("{label} {before} -> {after}"))
}

/// The amounts and the percentages of one setting.
type Amounts<'a> = (&'a [types::Amount], &'a [types::Amount]);

/// One entry for each kind whose amount changed.
fn amounts(label: &str, before: Amounts<'_>, after: Amounts<'_>) -> Vec<String> {
    let all = before.0.iter().chain(after.0);
    let kinds: BTreeSet<&str> = all.map(|amount| amount.kind.as_str()).collect();
    let changes = kinds.into_iter().filter_map(|kind| {
        let describe = |(amounts, percent): Amounts<'_>| {
            let amount = match (amount_of(amounts, kind), kind.parse::<Counted>()) {
                (Some(amount), Ok(counted)) => counted.amount(amount),
                (Some(amount), Err(_)) => format!("{amount} {kind}"),
                (None, _) => "unset".to_owned(),
            };
            with_percent(amount, amount_of(percent, kind))
        };
        transition(label, describe(before), describe(after))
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
            ..write_role_quota(&RoleQuota::default())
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
    fn lists_only_changed_settings() {
        let slow = types::RoleQuota {
            grace_ms: Some(60_000),
            ..quota("cpu", 8000, 1000)
        };
        let updated = edit(Some(quota("cpu", 4000, 1000)), Some(slow));
        assert_eq!(
            changes(&updated),
            ["guarantee 4 cpu -> 8 cpu", "grace 30s -> 1m"]
        );
        let created = edit(None, Some(quota("dev/gpu", 2000, 2000)));
        assert_eq!(
            changes(&created),
            ["made", "guarantee unset -> 2 gpu", "weight 1 -> 2"]
        );
        let removal = edit(Some(quota("cpu", 1, 1)), None);
        assert_eq!(changes(&removal), ["removed"]);
        assert!(RoleEditView::new(&removal).removed);
    }
}
