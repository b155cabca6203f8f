//! Converts `insist` and percentages, which share the `RoleQuota` and `RootQuota` messages with the
//! other role settings. Unused extras add no bytes to a message, so state digests stay the same.

use std::collections::BTreeMap;

use mete_model::RolePath;
use mete_model::quota::settings::SettingsPatch;
use mete_model::quota::{
    Amounts, ExtrasChange, ExtrasPatch, Insist, Percentages, RoleExtras, RolePatch, RoleQuota,
    RootPatch, RootQuota,
};

use super::faults::{At, Faults};
use super::quota::{
    read_amounts, read_role_patch, set, write_amounts, write_role_change, write_role_quota,
    write_root_patch, write_root_quota,
};
use super::sharing::{read_sharing, read_sharing_patch, write_sharing, write_sharing_patch};
use crate::types::v1 as wire;

/// Reads the extras of a change. `read_role_change` reports invalid paths.
pub fn read_extras_change(
    roles: &[wire::RoleChange],
    root: Option<&wire::RootQuota>,
    faults: &mut Faults,
) -> Option<ExtrasChange> {
    let mut change = ExtrasChange::default();
    for (index, role) in roles.iter().enumerate().filter(|(_, role)| !role.remove) {
        let (Ok(path), Some(quota)) = (RolePath::new(&role.path), &role.quota) else {
            continue;
        };
        let patch = read_patch(quota, At::root("roles").index(index).field("quota"), faults)?;
        if patch != ExtrasPatch::default() {
            change.roles.insert(path, patch);
        }
    }
    let insist = root.map_or(0, |root| root.insist);
    change.root_insist = read_insist(insist, At::root("root"), faults)?;
    Some(change)
}

/// Writes a change of the role tree with its extras.
#[must_use]
pub fn write_tree_change(
    roles: &BTreeMap<RolePath, Option<RolePatch>>,
    root: &RootPatch,
    extras: &ExtrasChange,
) -> (Vec<wire::RoleChange>, wire::RootQuota) {
    let roles = roles.iter().map(|(path, patch)| {
        let mut change = write_role_change(path, patch.as_ref());
        if let (Some(quota), Some(extras)) = (&mut change.quota, extras.roles.get(path)) {
            write_into(quota, extras.insist, &extras.percent);
            quota.sharing = write_sharing_patch(&extras.sharing);
        }
        change
    });
    let root = wire::RootQuota {
        insist: write_insist(extras.root_insist),
        ..write_root_patch(root)
    };
    (roles.collect(), root)
}

/// Reads the extras of what [`write_role_settings`] wrote.
pub fn read_role_extras(
    quota: Option<&wire::RoleQuota>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleExtras> {
    let patch = quota.map_or(Some(ExtrasPatch::default()), |quota| {
        read_patch(quota, at, faults)
    })?;
    let mut extras = patch.applied_to(&RoleExtras::default(), &RolePatch::default());
    extras.sharing = read_sharing(quota.and_then(|it| it.sharing.as_deref()), at, faults)?.into();
    Some(extras)
}

/// Reads a role's settings other than amounts, for display. An enum value of a later release reads
/// as unset.
#[doc(hidden)]
#[must_use]
pub fn read_scalar_settings(quota: &wire::RoleQuota) -> SettingsPatch {
    let scalars = wire::RoleQuota {
        guarantee: Vec::new(),
        reserve: Vec::new(),
        limit: Vec::new(),
        guarantee_percent: Vec::new(),
        reserve_percent: Vec::new(),
        limit_percent: Vec::new(),
        reclaim: quota.reclaim().into(),
        max_band: quota.max_band().into(),
        insist: quota.insist().into(),
        sharing: None,
        ..*quota
    };
    let mut faults = Faults::default();
    let mut extras = read_patch(&scalars, At::root("quota"), &mut faults).unwrap_or_default();
    extras.insist.get_or_insert(Insist::Inherit);
    let patch = read_role_patch(scalars, At::root("quota"), &mut faults).unwrap_or_default();
    SettingsPatch { patch, extras }
}

/// Writes all settings of a role.
#[must_use]
pub fn write_role_settings(quota: &RoleQuota, extras: &RoleExtras) -> wire::RoleQuota {
    let mut written = write_role_quota(quota);
    write_into(&mut written, own_insist(extras), &extras.percent);
    written.sharing = write_sharing(&extras.sharing);
    written
}

/// Reads the extras of what [`write_root_settings`] wrote.
pub fn read_root_extras(
    root: Option<&wire::RootQuota>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleExtras> {
    let mut extras = RoleExtras::default();
    extras.insist =
        read_insist(root.map_or(0, |root| root.insist), at, faults)?.unwrap_or_default();
    extras.sharing = read_sharing(root.and_then(|it| it.sharing.as_deref()), at, faults)?.into();
    Some(extras)
}

/// Writes all settings of the root.
#[must_use]
pub fn write_root_settings(root: &RootQuota, extras: &RoleExtras) -> wire::RootQuota {
    wire::RootQuota {
        insist: write_insist(own_insist(extras)),
        sharing: write_sharing(&extras.sharing),
        ..write_root_quota(root)
    }
}

fn read_patch(quota: &wire::RoleQuota, at: At<'_>, faults: &mut Faults) -> Option<ExtrasPatch> {
    let mut read = |list: &[wire::Amount], field| -> Option<Amounts> {
        let amounts = read_amounts(list.to_vec(), at.field(field), faults)?.into_iter();
        let amounts: Option<Amounts> = amounts.map(|(kind, it)| Some((kind, it?))).collect();
        if amounts.is_none() {
            faults.add(at.field(field), "every entry must set 'amount'");
        }
        amounts
    };
    let mut patch = ExtrasPatch::default();
    patch.percent = Percentages {
        guarantee: read(&quota.guarantee_percent, "guarantee_percent")?,
        reserve: read(&quota.reserve_percent, "reserve_percent")?,
        limit: read(&quota.limit_percent, "limit_percent")?,
    };
    patch.insist = read_insist(quota.insist, at, faults)?;
    patch.sharing = read_sharing_patch(quota.sharing.as_deref(), at, faults)?;
    Some(patch)
}

fn write_into(quota: &mut wire::RoleQuota, insist: Option<Insist>, percent: &Percentages) {
    quota.insist = write_insist(insist);
    quota.guarantee_percent = write_amounts(&set(&percent.guarantee));
    quota.reserve_percent = write_amounts(&set(&percent.reserve));
    quota.limit_percent = write_amounts(&set(&percent.limit));
}

fn own_insist(extras: &RoleExtras) -> Option<Insist> {
    Some(extras.insist).filter(|insist| *insist != Insist::Inherit)
}

fn read_insist(insist: i32, at: At<'_>, faults: &mut Faults) -> Option<Option<Insist>> {
    match wire::Insist::try_from(insist) {
        Ok(wire::Insist::Unspecified) => Some(None),
        Ok(wire::Insist::Inherit) => Some(Some(Insist::Inherit)),
        Ok(wire::Insist::On) => Some(Some(Insist::On)),
        Ok(wire::Insist::Off) => Some(Some(Insist::Off)),
        Err(_) => {
            let fault = format_args!("value {insist} is not known to this release");
            faults.add(at.field("insist"), fault);
            None
        }
    }
}

fn write_insist(insist: Option<Insist>) -> i32 {
    let insist = match insist {
        None => wire::Insist::Unspecified,
        Some(Insist::Inherit) => wire::Insist::Inherit,
        Some(Insist::On) => wire::Insist::On,
        Some(Insist::Off) => wire::Insist::Off,
    };
    insist.into()
}
