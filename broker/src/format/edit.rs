//! The stored form of role history entries.

use mete_model::Timestamp;
use mete_model::quota::{RoleQuota, RootQuota};
use mete_proto::convert::{
    At, Faults, read_role, read_role_extras, read_role_patch, read_root_extras, read_root_patch,
    write_role_settings, write_root_settings,
};
use mete_proto::internal::v1 as stored;
use mete_proto::types::v1 as wire;
use mete_state::{Edited, RoleEdit};

pub(super) fn put_edit(edit: &RoleEdit) -> stored::SnapshotRoleEdit {
    let (revision, at_ms, actor) = (edit.revision, edit.at.0, edit.actor.clone());
    let (old, new) = &edit.extras;
    match &edit.what {
        Edited::Role {
            path,
            before,
            after,
        } => stored::SnapshotRoleEdit {
            revision,
            at_ms,
            actor,
            path: path.as_str().to_owned(),
            before: before.as_ref().map(|it| write_role_settings(it, old)),
            after: after.as_ref().map(|it| write_role_settings(it, new)),
            ..stored::SnapshotRoleEdit::default()
        },
        Edited::Root { before, after } => stored::SnapshotRoleEdit {
            revision,
            at_ms,
            actor,
            root_before: Some(write_root_settings(before, old)),
            root_after: Some(write_root_settings(after, new)),
            ..stored::SnapshotRoleEdit::default()
        },
    }
}

pub(super) fn read_edit(
    edit: stored::SnapshotRoleEdit,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleEdit> {
    let mut extras = |role: &Option<wire::RoleQuota>, root: &Option<wire::RootQuota>| {
        if edit.path.is_empty() {
            read_root_extras(root.as_ref(), at.field("root"), faults)
        } else {
            read_role_extras(role.as_ref(), at.field("quota"), faults)
        }
    };
    let extras = (
        extras(&edit.before, &edit.root_before)?,
        extras(&edit.after, &edit.root_after)?,
    );
    let edited = if edit.path.is_empty() {
        let root = |root: Option<wire::RootQuota>, faults: &mut Faults| {
            let root = root.unwrap_or_default();
            let patch = read_root_patch(root, at.field("root"), faults)?;
            Some(patch.applied_to(&RootQuota::default()))
        };
        Edited::Root {
            before: root(edit.root_before, faults)?,
            after: root(edit.root_after, faults)?,
        }
    } else {
        let role = |quota: Option<wire::RoleQuota>, faults: &mut Faults| match quota {
            Some(quota) => {
                let patch = read_role_patch(quota, at.field("quota"), faults)?;
                Some(Some(patch.applied_to(&RoleQuota::default())))
            }
            None => Some(None),
        };
        Edited::Role {
            path: read_role(&edit.path, at.field("path"), faults)?,
            before: role(edit.before, faults)?,
            after: role(edit.after, faults)?,
        }
    };
    Some(RoleEdit {
        revision: edit.revision,
        at: Timestamp(edit.at_ms),
        actor: edit.actor,
        what: edited,
        extras,
    })
}
