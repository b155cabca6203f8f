//! The stored form of role history entries.

use mete_model::Timestamp;
use mete_proto::convert::{
    At, Faults, read_role, read_role_quota, read_root_quota, write_role_quota, write_root_quota,
};
use mete_proto::internal::v1 as stored;
use mete_proto::types::v1 as wire;
use mete_state::{Edited, RoleEdit};

pub(super) fn put_edit(edit: &RoleEdit) -> stored::SnapshotRoleEdit {
    let (revision, at_ms, actor) = (edit.revision, edit.at.0, edit.actor.clone());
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
            before: before.as_ref().map(write_role_quota),
            after: after.as_ref().map(write_role_quota),
            ..stored::SnapshotRoleEdit::default()
        },
        Edited::Root { before, after } => stored::SnapshotRoleEdit {
            revision,
            at_ms,
            actor,
            root_before: Some(write_root_quota(before)),
            root_after: Some(write_root_quota(after)),
            ..stored::SnapshotRoleEdit::default()
        },
    }
}

pub(super) fn read_edit(
    edit: stored::SnapshotRoleEdit,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<RoleEdit> {
    let edited = if edit.path.is_empty() {
        Edited::Root {
            before: read_root_quota(edit.root_before, at.field("root"), faults)?,
            after: read_root_quota(edit.root_after, at.field("root"), faults)?,
        }
    } else {
        let role = |quota: Option<wire::RoleQuota>, faults: &mut Faults| match quota {
            Some(quota) => read_role_quota(quota, at.field("quota"), faults).map(Some),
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
    })
}
