//! The stored form of a change of the site policy, which the API shares.

use mete_model::Timestamp;
use mete_proto::convert::policy::{read_change, write_change};
use mete_proto::convert::{At, Faults};
use mete_proto::types::v1 as wire;
use mete_state::policy::PolicyEdit;

pub(crate) fn put_policy_edit(edit: &PolicyEdit) -> wire::PolicyEdit {
    wire::PolicyEdit {
        revision: edit.revision,
        at_ms: edit.at.0,
        actor: edit.actor.clone(),
        changes: edit.changes.iter().map(write_change).collect(),
        omitted: edit.omitted,
        is_whole: edit.is_whole,
    }
}

pub(super) fn read_policy_edit(
    edit: wire::PolicyEdit,
    at: At<'_>,
    faults: &mut Faults,
) -> Option<PolicyEdit> {
    let changes = edit.changes.into_iter();
    Some(PolicyEdit {
        revision: edit.revision,
        at: Timestamp(edit.at_ms),
        actor: edit.actor,
        changes: changes
            .map(|it| read_change(it, at, faults))
            .collect::<Option<_>>()?,
        omitted: edit.omitted,
        is_whole: edit.is_whole,
    })
}
