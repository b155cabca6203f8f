//! Later role settings in the log and in snapshots.

use mete_model::quota::{ExtrasChange, ExtrasPatch, Insist, Percentages, RoleExtras};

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
    let mut patch = ExtrasPatch::default();
    (patch.insist, patch.percent) = (Some(Insist::Inherit), percentages());
    let change = ChangeRoles {
        roles: [(path.clone(), Some(RolePatch::default()))].into(),
        extras: ExtrasChange {
            roles: [(path, patch)].into(),
            root_insist: Some(Insist::On),
        },
        ..ChangeRoles::default()
    };
    Stamped {
        at: Timestamp(1),
        command: Command::ChangeRoles(change),
    }
}

pub(super) fn records() -> Vec<Part> {
    let rng = &mut Generator::new(3);
    let (mut of_root, mut of_role) = (RoleExtras::default(), RoleExtras::default());
    of_root.insist = Insist::On;
    (of_role.insist, of_role.percent) = (Insist::Off, percentages());
    let mut parts = vec![
        Part::Meta(Meta {
            root_extras: of_root.clone(),
            ..Meta::default()
        }),
        Part::Role(Role {
            path: rng.role(),
            quota: RoleQuota::default(),
            extras: of_role.clone(),
            created: Timestamp(1),
            revision: 1,
        }),
    ];
    let edits = role_edits(rng).map(|mut edit| {
        match &edit.what {
            Edited::Root { .. } => edit.extras.1 = of_root.clone(),
            Edited::Role { after: None, .. } => edit.extras.0 = of_role.clone(),
            Edited::Role { .. } => edit.extras.1 = of_role.clone(),
        }
        Part::RoleEdit(Box::new(edit))
    });
    parts.extend(edits);
    parts
}

#[test]
fn extras_round_trip() {
    let bytes = encode_command(&command());
    assert_eq!(decode_command(&bytes).unwrap(), command());
    assert_eq!(read(&written(&records())).unwrap(), records());
}
