//! Percentages in the log and in snapshots.

use mete_model::quota::Percentages;

use super::*;

fn percentages() -> Percentages {
    Percentages {
        guarantee: [(Kind::Cpu, 25_000)].into(),
        reserve: [(Kind::Cpu, 0)].into(),
        limit: [(Kind::Memory, 12_345)].into(),
    }
}

pub(super) fn command() -> Stamped {
    let path = Generator::new(3).role();
    let patch = RolePatch {
        percent: percentages(),
        ..RolePatch::default()
    };
    let change = ChangeRoles {
        roles: [(path, Some(patch))].into(),
        ..ChangeRoles::default()
    };
    Stamped {
        at: Timestamp(1),
        command: Command::ChangeRoles(change),
    }
}

pub(super) fn records() -> Vec<Part> {
    let rng = &mut Generator::new(3);
    let quota = RoleQuota {
        percent: percentages(),
        ..RoleQuota::default()
    };
    let mut parts = vec![
        Part::Meta(Meta::default()),
        Part::Role(Role {
            path: rng.role(),
            quota: quota.clone(),
            created: Timestamp(1),
            revision: 1,
        }),
    ];
    let edits = role_edits(rng).map(|mut edit| {
        if let Edited::Role {
            after: Some(after), ..
        } = &mut edit.what
        {
            after.clone_from(&quota);
        }
        Part::RoleEdit(Box::new(edit))
    });
    parts.extend(edits);
    parts
}

#[test]
fn percentages_round_trip() {
    let bytes = encode_command(&command());
    assert_eq!(decode_command(&bytes).unwrap(), command());
    assert_eq!(read(&written(&records())).unwrap(), records());
}
