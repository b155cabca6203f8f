//! Renders changes of the role tree, both past (the role history) and planned.

use mete_model::RolePath;
use mete_model::quota::{RoleQuota, RootQuota};
use mete_proto::admin::v1 as wire;
use mete_proto::convert::{write_role_quota, write_root_quota};
use mete_state::{Edited, RoleEdit, State};

use super::{ReadError, list};
use crate::handle::Handle;

/// Default and maximum number of changes in one response.
const DEFAULT_CHANGES: usize = 100;
const MAX_CHANGES: usize = 1_000;

/// Amounts named in one answer, so that it fits into a message.
const MAX_AMOUNTS: usize = 20_000;

/// The path of the root role.
pub(super) const ROOT: &str = "/";

/// A role before and after.
pub(super) fn of_role(
    path: &RolePath,
    before: Option<&RoleQuota>,
    after: Option<&RoleQuota>,
) -> wire::RoleEdit {
    wire::RoleEdit {
        path: path.as_str().to_owned(),
        before: before.map(write_role_quota),
        after: after.map(write_role_quota),
        ..wire::RoleEdit::default()
    }
}

/// The root before and after.
pub(super) fn of_root(before: &RootQuota, after: &RootQuota) -> wire::RoleEdit {
    wire::RoleEdit {
        path: ROOT.to_owned(),
        root_before: Some(write_root_quota(before)),
        root_after: Some(write_root_quota(after)),
        ..wire::RoleEdit::default()
    }
}

fn row(edit: &RoleEdit) -> wire::RoleChanged {
    let changed = match &edit.what {
        Edited::Role {
            path,
            before,
            after,
        } => of_role(path, before.as_ref(), after.as_ref()),
        Edited::Root { before, after } => of_root(before, after),
    };
    wire::RoleChanged {
        revision: edit.revision,
        at_ms: edit.at.0,
        actor: edit.actor.clone(),
        edit: Some(changed),
    }
}

/// Whether `path` is `top` or a descendant of it. An empty `top` matches every path.
pub(super) fn is_at_or_below(path: &str, top: &str) -> bool {
    let rest = path.strip_prefix(top);
    top.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// The last changes, the newest first.
///
/// # Errors
/// `INVALID`; `NOT_LEADER` with a redirect.
pub async fn history(
    handle: &Handle,
    request: wire::GetRoleHistoryRequest,
) -> Result<wire::GetRoleHistoryResponse, ReadError> {
    let requested = usize::try_from(request.limit).unwrap_or(usize::MAX);
    if requested > MAX_CHANGES {
        let fault = format!("{requested} is not within 0 to {MAX_CHANGES}");
        return Err(ReadError::field("limit", fault));
    }
    list::read_barrier(handle).await?;
    let max = if requested == 0 {
        DEFAULT_CHANGES
    } else {
        requested
    };
    Ok(matching_edits(&handle.state(), &request.role, max))
}

fn matching_edits(state: &State, role: &str, max: usize) -> wire::GetRoleHistoryResponse {
    let is_wanted = |edit: &&RoleEdit| match &edit.what {
        Edited::Role { path, .. } => is_at_or_below(path.as_str(), role),
        Edited::Root { .. } => role.is_empty() || role == ROOT,
    };
    let mut edits = state.role_edits().rev().filter(is_wanted).peekable();
    let mut answer = wire::GetRoleHistoryResponse {
        revision: state.revision(),
        ..wire::GetRoleHistoryResponse::default()
    };
    let mut kinds: usize = 0;
    while answer.changes.len() < max
        && kinds < MAX_AMOUNTS
        && let Some(edit) = edits.next()
    {
        kinds = kinds.saturating_add(edit.kinds());
        answer.changes.push(row(edit));
    }
    answer.more = edits.peek().is_some();
    answer
}
