//! The stored form of the roles' holdbacks.

use std::collections::BTreeMap;

use mete_model::Span;
use mete_model::quota::{Amounts, Holdback};
use mete_proto::convert::{At, Faults, read_claim_id, read_role};
use mete_proto::internal::v1::{StoredHoldback, StoredHoldbacks};

use super::read::{each, framework, put_uuid};

pub(super) fn put(all: &[Holdback]) -> StoredHoldbacks {
    let amounts = |it: &Amounts| it.iter().map(|it| (it.0.to_string(), *it.1)).collect();
    let roles = all.iter().map(|it| {
        let claim = it.claim.as_ref();
        StoredHoldback {
            role: it.role.to_string(),
            cooldown_ms: it.cooldown.0,
            width: amounts(&it.width),
            framework: claim.map(|it| put_uuid(it.0.0)).unwrap_or_default(),
            claim: claim.map(|it| it.1.to_string()).unwrap_or_default(),
            need: amounts(&it.need),
            room: amounts(&it.room),
        }
    });
    StoredHoldbacks {
        roles: roles.collect(),
    }
}

pub(super) fn read(all: StoredHoldbacks, faults: &mut Faults) -> Option<Vec<Holdback>> {
    each(
        all.roles,
        At::root("holdbacks"),
        faults,
        |it, at, faults| {
            let claim = match it.claim.as_str() {
                "" => None,
                claim => Some((
                    framework(&it.framework, at.field("framework"), faults)?,
                    read_claim_id(claim, at.field("claim"), faults)?,
                )),
            };
            Some(Holdback {
                role: read_role(&it.role, at.field("role"), faults)?,
                cooldown: Span(it.cooldown_ms),
                width: read_amounts(&it.width, at.field("width"), faults)?,
                claim,
                need: read_amounts(&it.need, at.field("need"), faults)?,
                room: read_amounts(&it.room, at.field("room"), faults)?,
            })
        },
    )
}

fn read_amounts(all: &BTreeMap<String, u64>, at: At<'_>, faults: &mut Faults) -> Option<Amounts> {
    let read = all.iter().map(|(kind, amount)| {
        let kind = kind.parse().map_err(|fault| faults.add(at, fault)).ok()?;
        Some((kind, *amount))
    });
    read.collect()
}
