//! Converts role quota. The same message serves as a patch, with most fields unset, and as a full
//! description.

use mete_model::quota::sharing::SharingPatch;
use mete_model::quota::{
    Amounts, AmountsPatch, Band, CountedName, Kind, Percentages, ReclaimPolicy, RolePatch,
    RoleQuota, RootPatch, RootQuota,
};
use mete_model::{Counts, RolePath, Span};

use super::faults::{At, Faults};
use super::ids::read_role;
use super::quantity::read_amount;
use super::sharing::{read_sharing, read_sharing_patch, write_sharing_patch};
use crate::types::v1 as wire;

/// Maximum kinds in one list of amounts.
const MAX_KINDS: usize = 256;

/// One role of a change, as it was read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RoleChange {
    /// The role.
    pub path: RolePath,
    /// The update; `None` removes the role.
    pub patch: Option<RolePatch>,
}

/// Reads one role of a change.
pub fn read_role_change(
    change: wire::RoleChange,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleChange> {
    let path = read_role(&change.path, at.field("path"), faults);
    let patch = if change.remove {
        None
    } else {
        let quota = change.quota.unwrap_or_default();
        Some(read_role_patch(quota, at.field("quota"), faults)?)
    };
    Some(RoleChange { path: path?, patch })
}

/// Writes one role of a change.
#[must_use]
pub fn write_role_change(path: &RolePath, patch: Option<&RolePatch>) -> wire::RoleChange {
    wire::RoleChange {
        path: path.as_str().to_owned(),
        quota: patch.map(write_role_patch),
        remove: patch.is_none(),
    }
}

/// Reads a role patch.
pub fn read_role_patch(
    quota: wire::RoleQuota,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RolePatch> {
    let guarantee = read_amounts(quota.guarantee, at.field("guarantee"), faults);
    let reserve = read_amounts(quota.reserve, at.field("reserve"), faults);
    let limit = read_amounts(quota.limit, at.field("limit"), faults);
    let grace = read_time(quota.grace_ms, at.field("grace_ms"), faults);
    let min_runtime = read_time(quota.min_runtime_ms, at.field("min_runtime_ms"), faults);
    let limit_delay = read_time(quota.limit_delay_ms, at.field("limit_delay_ms"), faults);
    let starve_after = read_time(quota.starve_after_ms, at.field("starve_after_ms"), faults);
    let reclaim = read_reclaim(quota.reclaim, at.field("reclaim"), faults);
    let max_band = read_band(quota.max_band, at.field("max_band"), faults);
    let mut percentages = |list, field| {
        let amounts = read_amounts(list, at.field(field), faults)?.into_iter();
        let amounts: Option<Amounts> = amounts.map(|(kind, it)| Some((kind, it?))).collect();
        if amounts.is_none() {
            faults.add(at.field(field), "every entry must set 'amount'");
        }
        amounts
    };
    Some(RolePatch {
        percent: Percentages {
            guarantee: percentages(quota.guarantee_percent, "guarantee_percent")?,
            reserve: percentages(quota.reserve_percent, "reserve_percent")?,
            limit: percentages(quota.limit_percent, "limit_percent")?,
        },
        sharing: read_sharing_patch(quota.sharing.as_deref(), at, faults)?,
        guarantee: guarantee?,
        reserve: reserve?,
        limit: limit?,
        weight_milli: quota.weight_milli,
        tier: quota.tier,
        grace: grace?,
        min_runtime: min_runtime?,
        reclaim: reclaim?,
        max_band: max_band?,
        strict_owner: quota.strict_owner,
        movable: quota.movable,
        limit_delay: limit_delay?,
        starve_after: starve_after?,
        reserve_depth: quota.reserve_depth,
    })
}

/// Writes a role patch.
#[must_use]
pub fn write_role_patch(patch: &RolePatch) -> wire::RoleQuota {
    let span = |span: Option<Span>| span.map(|span| span.0);
    wire::RoleQuota {
        guarantee: write_amounts(&patch.guarantee),
        reserve: write_amounts(&patch.reserve),
        limit: write_amounts(&patch.limit),
        weight_milli: patch.weight_milli,
        tier: patch.tier,
        grace_ms: span(patch.grace),
        min_runtime_ms: span(patch.min_runtime),
        reclaim: patch
            .reclaim
            .map_or(0, |policy| write_reclaim(policy).into()),
        max_band: patch.max_band.map_or(0, |band| write_band(band).into()),
        strict_owner: patch.strict_owner,
        movable: patch.movable,
        limit_delay_ms: span(patch.limit_delay),
        starve_after_ms: span(patch.starve_after),
        reserve_depth: patch.reserve_depth,
        guarantee_percent: write_amounts(&set(&patch.percent.guarantee)),
        reserve_percent: write_amounts(&set(&patch.percent.reserve)),
        limit_percent: write_amounts(&set(&patch.percent.limit)),
        sharing: write_sharing_patch(&patch.sharing),
        ..wire::RoleQuota::default()
    }
}

/// Reads a role's full quota.
pub fn read_role_quota(
    quota: wire::RoleQuota,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleQuota> {
    // A patch cannot carry the marks of inherited settings.
    let sharing = read_sharing(quota.sharing.as_deref(), at, faults)?.into();
    let read = read_role_patch(quota, at, faults)?.applied_to(&RoleQuota::default());
    Some(RoleQuota { sharing, ..read })
}

/// Reads a role's single values, for display. An enum value of a later release reads as unset.
#[doc(hidden)]
#[must_use]
pub fn read_scalar_settings(quota: &wire::RoleQuota) -> RolePatch {
    let scalars = wire::RoleQuota {
        guarantee: Vec::new(),
        reserve: Vec::new(),
        limit: Vec::new(),
        guarantee_percent: Vec::new(),
        reserve_percent: Vec::new(),
        limit_percent: Vec::new(),
        reclaim: quota.reclaim().into(),
        max_band: quota.max_band().into(),
        sharing: None,
        ..*quota
    };
    read_role_patch(scalars, At::root("quota"), &mut Faults::default()).unwrap_or_default()
}

/// Writes a role's full quota.
#[must_use]
pub fn write_role_quota(quota: &RoleQuota) -> wire::RoleQuota {
    write_role_patch(&RolePatch::to(quota))
}

/// Reads a patch of the root.
pub fn read_root_patch(
    root: wire::RootQuota,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RootPatch> {
    Some(RootPatch {
        overcommit: root.overcommit,
        counted: read_amounts(root.counted, at.field("counted"), faults)?,
        sharing: read_sharing_patch(root.sharing.as_deref(), at, faults)?,
    })
}

/// Writes a patch of the root.
#[must_use]
pub fn write_root_patch(patch: &RootPatch) -> wire::RootQuota {
    wire::RootQuota {
        overcommit: patch.overcommit,
        counted: write_amounts(&patch.counted),
        sharing: write_sharing_patch(&patch.sharing),
        ..wire::RootQuota::default()
    }
}

/// Reads the root's full quota.
pub fn read_root_quota(
    root: Option<wire::RootQuota>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RootQuota> {
    let root = root.unwrap_or_default();
    let sharing = read_sharing(root.sharing.as_deref(), at, faults)?.into();
    let read = read_root_patch(root, at, faults)?.applied_to(&RootQuota::default());
    Some(RootQuota { sharing, ..read })
}

/// Writes the root's full quota.
#[must_use]
pub fn write_root_quota(root: &RootQuota) -> wire::RootQuota {
    write_root_patch(&RootPatch {
        overcommit: Some(root.overcommit),
        counted: set(&root.counted),
        sharing: SharingPatch::to(&root.sharing),
    })
}

pub(super) fn set(amounts: &Amounts) -> AmountsPatch {
    let kinds = amounts.iter();
    kinds
        .map(|(kind, amount)| (kind.clone(), Some(*amount)))
        .collect()
}

pub(super) fn read_amounts(
    amounts: Vec<wire::Amount>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<AmountsPatch> {
    if amounts.len() > MAX_KINDS {
        let count = amounts.len();
        faults.add(
            at,
            format_args!("has {count} kinds; the maximum is {MAX_KINDS}"),
        );
        return None;
    }
    let count = amounts.len();
    let mut read = AmountsPatch::new();
    for (index, amount) in amounts.into_iter().enumerate() {
        let item_at = at.index(index);
        let kind = match amount.kind.parse::<Kind>() {
            Ok(kind) => kind,
            Err(bad) => {
                faults.add(item_at.field("kind"), bad);
                continue;
            }
        };
        let number = match amount.amount {
            Some(number) => read_amount(number, item_at.field("amount"), faults).map(Some),
            None => Some(None),
        };
        let Some(number) = number else { continue };
        if read.contains_key(&kind) {
            faults.add(
                item_at.field("kind"),
                format_args!("{kind} is listed twice"),
            );
        }
        read.insert(kind, number);
    }
    (read.len() == count).then_some(read)
}

pub(super) fn write_amounts(amounts: &AmountsPatch) -> Vec<wire::Amount> {
    let write = |(kind, amount): (&Kind, &Option<u64>)| wire::Amount {
        kind: kind.to_string(),
        amount: *amount,
    };
    amounts.iter().map(write).collect()
}

/// Reads cluster-wide counted resources. Each name appears once, with a positive amount.
pub(super) fn read_counts(
    amounts: Vec<wire::Amount>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Counts> {
    if amounts.is_empty() {
        return Some(Counts::NONE);
    }
    let amounts = read_amounts(amounts, at, faults)?;
    let mut counts: Vec<(CountedName, u64)> = Vec::with_capacity(amounts.len());
    for (kind, amount) in amounts {
        match (kind, amount.filter(|amount| *amount > 0)) {
            (Kind::Counted(name), Some(amount)) => counts.push((name, amount)),
            (Kind::Counted(name), None) => {
                let name = name.as_str();
                faults.add(
                    at,
                    format_args!("the amount of '{name}' must be at least 1"),
                );
                return None;
            }
            (kind, _) => {
                faults.add(
                    at,
                    format_args!("{kind} has its own field; only count/NAME is allowed here"),
                );
                return None;
            }
        }
    }
    Some(counts.into_iter().collect())
}

pub(super) fn write_counts(counts: &Counts) -> Vec<wire::Amount> {
    let write = |(name, amount): (&CountedName, u64)| wire::Amount {
        kind: Kind::Counted(name.clone()).to_string(),
        amount: Some(amount),
    };
    counts.iter().map(write).collect()
}

pub(super) fn read_time(
    milliseconds: Option<u64>,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<Span>> {
    match milliseconds {
        None => Some(None),
        Some(time) => Some(Some(Span(read_amount(time, at, faults)?))),
    }
}

/// Reads an optional band.
pub fn read_band(band: i32, at: At<'_>, faults: &mut Faults) -> Option<Option<Band>> {
    match wire::Band::try_from(band) {
        Ok(wire::Band::Unspecified) => Some(None),
        Ok(wire::Band::Spill) => Some(Some(Band::Spill)),
        Ok(wire::Band::Batch) => Some(Some(Band::Batch)),
        Ok(wire::Band::Production) => Some(Some(Band::Production)),
        Ok(wire::Band::System) => Some(Some(Band::System)),
        Err(_) => {
            faults.add(at, format_args!("band {band} is not known to this release"));
            None
        }
    }
}

/// Writes a band.
#[must_use]
pub fn write_band(band: Band) -> wire::Band {
    match band {
        Band::Spill => wire::Band::Spill,
        Band::Batch => wire::Band::Batch,
        Band::Production => wire::Band::Production,
        Band::System => wire::Band::System,
    }
}

pub(super) fn read_reclaim(
    policy: i32,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Option<ReclaimPolicy>> {
    match wire::ReclaimPolicy::try_from(policy) {
        Ok(wire::ReclaimPolicy::Unspecified) => Some(None),
        Ok(wire::ReclaimPolicy::Never) => Some(Some(ReclaimPolicy::Never)),
        Ok(wire::ReclaimPolicy::Guarantee) => Some(Some(ReclaimPolicy::Guarantee)),
        Ok(wire::ReclaimPolicy::Fair) => Some(Some(ReclaimPolicy::Fair)),
        Err(_) => {
            faults.add(
                at,
                format_args!("policy {policy} is not known to this release"),
            );
            None
        }
    }
}

pub(super) fn write_reclaim(policy: ReclaimPolicy) -> wire::ReclaimPolicy {
    match policy {
        ReclaimPolicy::Never => wire::ReclaimPolicy::Never,
        ReclaimPolicy::Guarantee => wire::ReclaimPolicy::Guarantee,
        ReclaimPolicy::Fair => wire::ReclaimPolicy::Fair,
    }
}
