//! What a client of the framework API may do: its name, its roles and its tasks' users.

use std::sync::Arc;

use mete_client::Caller;
use mete_client::security::CLUSTER_PRINCIPAL;
use mete_client::security::rights::{RightsExt as _, is_within};
use mete_client::security::wire::{MemberKind, Profile, Rank, Rights};
use mete_model::task::{NODE_OVERHEAD, Trust};
use mete_model::{FrameworkId, RolePath, TaskSpec};
use mete_state::State;
use tonic::Status;

use super::records::member_key;
use super::review::is_root;
use crate::event::SubscribeRequest;
use crate::request::{Accept, AcceptLaunch, FrameworkAction, Grant};

const MAX_FRAMEWORKS_PER_USER: usize = 16;
pub(super) const NEEDS_PRIVILEGE: &str =
    "that needs a framework that an admin has enrolled with --privileged";

pub(crate) fn principal(rights: Option<&Rights>) -> &str {
    let person = rights.filter(|it| it.daemon.is_none());
    person.map_or(CLUSTER_PRINCIPAL, |it| &it.identity)
}

/// Whether the framework with this principal and name is the client's.
pub(crate) fn is_own(rights: &Rights, owner: &str, name: &str) -> bool {
    let is_named = |it: &Profile| {
        it.kind() == MemberKind::Master || (it.kind() == MemberKind::Framework && it.name == name)
    };
    owner == principal(Some(rights)) && rights.daemon.as_ref().is_none_or(is_named)
}

/// The same by id; `None` if the state does not know the id.
pub(crate) fn owns(state: &State, rights: &Rights, id: FrameworkId) -> Option<bool> {
    let live = state
        .framework(id)
        .map(|it| is_own(rights, &it.principal, &it.name));
    live.or_else(|| {
        state
            .tombstone(id)
            .map(|it| is_own(rights, &it.principal, &it.name))
    })
}

pub(crate) fn check_roles(caller: &Caller, roles: &[RolePath]) -> Result<(), Status> {
    let Some(rights) = caller.rights() else {
        return Ok(());
    };
    for role in roles.iter().map(RolePath::as_str) {
        let why = match rights.daemon.as_ref().map(|it| &it.roles) {
            None if rights.holds(Rank::User, role) => continue,
            None => rights.lacks(Rank::User, role),
            Some(own) if own.is_empty() || own.iter().any(|it| is_within(role, it)) => continue,
            Some(own) => format!(
                "it is enrolled for {}; an admin can enrol it again with --role",
                own.join(", ")
            ),
        };
        return Err(caller.deny(&format!("use role '{role}'"), &why));
    }
    Ok(())
}

pub(crate) fn check_subscription(
    state: &State,
    caller: &Caller,
    request: &SubscribeRequest,
) -> Result<(), Status> {
    let Some(rights) = caller.rights() else {
        return Ok(());
    };
    let SubscribeRequest {
        principal, name, ..
    } = request;
    let is_new = rights.daemon.is_none() && state.framework_of_name(principal, name).is_none();
    let is_taken = || {
        !state
            .access(&member_key(MemberKind::Framework, name))
            .is_empty()
            || state.frameworks().any(|it| it.name == *name)
    };
    let count = || {
        state
            .frameworks()
            .filter(|it| it.principal == *principal)
            .count()
    };
    let why = if !is_own(&rights, principal, name) {
        "a framework subscribes under the name in its token"
    } else if is_root(&rights.user) {
        "its tasks would run as root; enrol it with mete token create framework and mete join"
    } else if is_new && is_taken() {
        "the name is taken; choose another, or set METE_CREDENTIALS to that framework's directory"
    } else if is_new && count() >= MAX_FRAMEWORKS_PER_USER {
        "a user has at most 16 frameworks; remove one with mete framework rm"
    } else {
        return check_roles(caller, &request.settings.roles);
    };
    Err(caller.deny(&format!("subscribe as '{name}'"), why))
}

/// Checks a call, and completes its launches with their user and their trust.
pub(crate) fn check_action(
    caller: &Caller,
    rights: &Rights,
    action: &mut FrameworkAction,
) -> Result<(), Status> {
    if let FrameworkAction::Accept(Accept { launches, .. })
    | FrameworkAction::Grant(Grant { launches, .. }) = action
    {
        let mut last = None;
        for launch in launches {
            let checked = check_launch(rights, launch, &mut last);
            checked.map_err(|why| caller.deny(&format!("launch {}", launch.run), &why))?;
        }
    } else if let FrameworkAction::UpdateFramework { settings } = action {
        check_roles(caller, &settings.roles)?;
    } else if let FrameworkAction::UpdateDemand { upsert, .. } = action
        && rights.daemon.is_none()
    {
        for claim in upsert.iter().filter(|it| it.priority > 0) {
            caller.require(
                Rank::Operator,
                claim.role.as_str(),
                "use a priority above 0",
            )?;
        }
    }
    Ok(())
}

/// Sets the launch's user and trust. `last` holds the previous spec and its checked copy, so that
/// launches still share one.
fn check_launch(
    rights: &Rights,
    launch: &mut AcceptLaunch,
    last: &mut Option<[Arc<TaskSpec>; 2]>,
) -> Result<(), String> {
    let (user, trust) = user_and_trust(rights, launch)?;
    if user != launch.spec.user || trust != launch.spec.trust {
        last.take_if(|[old, _]| !Arc::ptr_eq(old, &launch.spec));
        let [_, checked] = last.get_or_insert_with(|| {
            let mut spec = (*launch.spec).clone();
            (spec.user, spec.trust) = (user.to_owned(), trust);
            [Arc::clone(&launch.spec), Arc::new(spec)]
        });
        launch.spec = Arc::clone(checked);
    }
    Ok(())
}

fn user_and_trust<'a>(
    rights: &'a Rights,
    launch: &'a AcceptLaunch,
) -> Result<(&'a str, Option<Trust>), String> {
    let daemon = rights.daemon.as_ref();
    if daemon.is_some_and(|it| it.privileged) {
        return Ok((&launch.spec.user, Some(Trust::Privileged)));
    }
    if launch.labels.contains_key(NODE_OVERHEAD) {
        return Err(format!(
            "it is labelled as node overhead; {NEEDS_PRIVILEGE}"
        ));
    }
    if launch.spec.adopted || mete_proto::kubelet::is_pod(&launch.spec) {
        return Err(format!("it stands for a kubelet's pod; {NEEDS_PRIVILEGE}"));
    }
    let users = daemon.map_or(std::slice::from_ref(&rights.user), |it| &it.run_as);
    let is_any = daemon.is_some() && users.iter().any(|it| it == "*");
    let user = match users {
        _ if !launch.spec.user.is_empty() => &launch.spec.user,
        [user] if !is_any => user,
        _ => {
            return Err(format!(
                "it names no user; {NEEDS_PRIVILEGE} or one --run-as user"
            ));
        }
    };
    if is_root(user) {
        return Err(format!("it would run as root; {NEEDS_PRIVILEGE}"));
    }
    if !is_any && !users.contains(user) {
        return Err(format!(
            "its user is '{user}', not {}; an admin can enrol a framework with --run-as",
            users.join(" or ")
        ));
    }
    let is_named = daemon.is_some() && users.contains(user);
    Ok((user, is_named.then_some(Trust::NamedUser)))
}
