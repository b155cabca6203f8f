//! The stored form of the recent usage of roles and users.

use std::collections::BTreeMap;

use mete_model::Timestamp;
use mete_model::quota::Kind;
use mete_proto::convert::{At, Faults, read_role};
use mete_proto::internal::v1 as stored;
use mete_state::Part;
use mete_state::accounting::Account;
use mete_state::recent_usage::{MeanUsage, Meter, RoleUsage};
use prost::bytes::Bytes;

pub(super) fn put_role_usage(usage: &RoleUsage) -> stored::SnapshotRoleUsage {
    stored::SnapshotRoleUsage {
        path: usage.path.clone(),
        own: Some(put_meter(&usage.own)),
        below: Some(put_meter(&usage.below)),
    }
}

pub(super) fn put_user_usage(account: &Account, meter: &Meter) -> stored::SnapshotUserUsage {
    stored::SnapshotUserUsage {
        user: account.user.to_string(),
        role: account.role.to_string(),
        meter: Some(put_meter(meter)),
    }
}

pub(super) fn read_user_usage(
    usage: stored::SnapshotUserUsage,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<Part> {
    let account = Account::new(
        usage.user.into(),
        read_role(&usage.role, at.field("role"), faults)?,
    );
    let Some(meter) = usage.meter.and_then(read_meter) else {
        faults.add(at, "needs a meter with valid kinds and 16-byte means");
        return None;
    };
    Some(Part::UserUsage(account, meter.into()))
}

fn put_meter(meter: &Meter) -> stored::SnapshotMeter {
    let bytes = |mean: &u128| Bytes::copy_from_slice(&mean.to_le_bytes());
    stored::SnapshotMeter {
        at_ms: meter.at.0,
        held: meter
            .held
            .iter()
            .map(|(kind, it)| (kind.to_string(), *it))
            .collect(),
        mean: meter
            .mean
            .0
            .iter()
            .map(|(kind, it)| (kind.to_string(), bytes(it)))
            .collect(),
    }
}

pub(super) fn read_role_usage(
    usage: stored::SnapshotRoleUsage,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleUsage> {
    let (Some(own), Some(below)) = (
        usage.own.and_then(read_meter),
        usage.below.and_then(read_meter),
    ) else {
        faults.add(at, "needs two meters with valid kinds and 16-byte means");
        return None;
    };
    Some(RoleUsage {
        path: usage.path,
        own,
        below,
    })
}

fn read_meter(meter: stored::SnapshotMeter) -> Option<Meter> {
    let (mut held, mut mean) = (BTreeMap::new(), BTreeMap::new());
    for (kind, amount) in meter.held {
        held.insert(kind.parse::<Kind>().ok()?, amount);
    }
    for (kind, bytes) in meter.mean {
        let bytes = <[u8; 16]>::try_from(&bytes[..]).ok()?;
        mean.insert(kind.parse::<Kind>().ok()?, u128::from_le_bytes(bytes));
    }
    Some(Meter {
        at: Timestamp(meter.at_ms),
        held,
        mean: MeanUsage(mean),
    })
}
