//! Changes of the role tree as users write them: their model, the roles [`file`](mod@file) and
//! [`warnings`] about likely mistakes.

pub mod file;
pub mod sharing;
pub mod warnings;

use std::collections::BTreeMap;

use mete_common::values::{QuotaEntry, QuotaValue};
use mete_model::RolePath;
use mete_model::quota::settings::AmountSetting;
use mete_model::quota::{RolePatch, RootPatch};
use mete_proto::types::v1 as types;

/// A setting's amounts and percentages in a message.
#[must_use]
pub fn amounts_of(
    setting: AmountSetting,
    quota: &types::RoleQuota,
) -> (&[types::Amount], &[types::Amount]) {
    match setting {
        AmountSetting::Guarantee => (&quota.guarantee, &quota.guarantee_percent),
        AmountSetting::Reserve => (&quota.reserve, &quota.reserve_percent),
        AmountSetting::Limit => (&quota.limit, &quota.limit_percent),
    }
}

/// The amount of a kind in a list.
#[must_use]
pub fn amount_of(amounts: &[types::Amount], kind: &str) -> Option<u64> {
    amounts.iter().find(|it| it.kind == kind)?.amount
}

/// A change to one role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleChange {
    /// The new values.
    pub settings: RolePatch,
    /// Entries such as `cpus=none`, whose meaning depends on what the role has stored.
    aliased_unsets: Vec<(AmountSetting, QuotaEntry)>,
}

impl RoleChange {
    /// Sets or unsets one kind, replacing an earlier entry for it.
    pub fn set(&mut self, setting: AmountSetting, entry: QuotaEntry) {
        if entry.value == QuotaValue::Unset && entry.kind != entry.literal {
            self.aliased_unsets.push((setting, entry));
            return;
        }
        let (amounts, percent) = self.settings.amounts_mut(setting);
        amounts.remove(&entry.kind);
        percent.remove(&entry.kind);
        match entry.value {
            QuotaValue::Unset => drop(amounts.insert(entry.kind, None)),
            QuotaValue::Amount(amount) => drop(amounts.insert(entry.kind, Some(amount))),
            QuotaValue::Percent(milli) => drop(percent.insert(entry.kind, milli)),
        }
    }

    /// `cpus=none` unsets the device class `cpus` if the role has stored one, and `cpu` otherwise.
    /// It never overrides another entry.
    fn resolve_unsets(&mut self, stored: Option<&types::RoleQuota>) {
        for (setting, entry) in std::mem::take(&mut self.aliased_unsets) {
            let literal = entry.literal.to_string();
            let stored = stored.and_then(|quota| amount_of(amounts_of(setting, quota).0, &literal));
            let kind = stored.map_or(entry.kind, |_| entry.literal);
            self.settings
                .amounts_mut(setting)
                .0
                .entry(kind)
                .or_insert(None);
        }
    }
}

/// A change to several roles and the root.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// By role; `None` removes the role.
    pub roles: BTreeMap<RolePath, Option<RoleChange>>,
    /// What changes at the root.
    pub root: RootPatch,
    /// Bookings and maintenance windows, which [`Change::into_parts`] leaves out.
    pub calendar: crate::calendar::Drafts,
    /// The file claims to list everything, as an export does.
    pub is_complete: bool,
}

/// A change in the form that the master takes.
pub type Parts = (BTreeMap<RolePath, Option<RolePatch>>, RootPatch);

impl Change {
    /// Returns whether the result of [`Change::into_parts`] depends on the stored roles.
    #[must_use]
    pub fn needs_stored_roles(&self) -> bool {
        let mut roles = self.roles.values().flatten();
        roles.any(|role| !role.aliased_unsets.is_empty())
    }

    /// The change as it applies to these stored roles.
    #[must_use]
    pub fn into_parts(self, stored: &BTreeMap<String, types::RoleQuota>) -> Parts {
        let roles = self.roles.into_iter().map(|(path, role)| {
            let patch = role.map(|mut role| {
                role.resolve_unsets(stored.get(path.as_str()));
                role.settings
            });
            (path, patch)
        });
        (roles.collect(), self.root)
    }
}

#[cfg(test)]
mod tests {
    use mete_common::values::quota_entry;

    use super::*;

    /// The limit patch that `entries` give for a role with a limit on the kind `stored`.
    fn limits(entries: &str, stored: &str) -> Vec<(String, Option<u64>)> {
        let mut role = RoleChange::default();
        for entry in entries.split(',') {
            role.set(AmountSetting::Limit, quota_entry(entry).expect(entry));
        }
        role.resolve_unsets(Some(&types::RoleQuota {
            limit: vec![types::Amount {
                kind: stored.to_owned(),
                amount: Some(1),
            }],
            ..types::RoleQuota::default()
        }));
        let limits = role.settings.limit.into_iter();
        limits.map(|(kind, it)| (kind.to_string(), it)).collect()
    }

    #[test]
    fn alias_unset_prefers_stored_class() {
        let unset = |kind: &str| (kind.to_owned(), None);
        let four = ("cpu".to_owned(), Some(4000));
        assert_eq!(limits("cpus=none", "dev/cpus"), [unset("dev/cpus")]);
        assert_eq!(limits("cpus=none", "cpu"), [unset("cpu")]);
        assert_eq!(limits("dev/cpus=none", "cpu"), [unset("dev/cpus")]);
        assert_eq!(
            limits("cpu=4,cpus=none", "dev/cpus"),
            [four.clone(), unset("dev/cpus")]
        );
        assert_eq!(limits("cpu=4,cpus=none", "cpu"), [four]);
    }
}
