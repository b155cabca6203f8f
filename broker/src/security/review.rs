//! Derives a client's rights from its certificate's subject and the replicated state.

use mete_client::Caller;
use mete_client::security::rights::{is_within, kind_word};
use mete_client::security::wire::{
    Grant, ListBlockedResponse, Member, MemberKind, Profile, Rank, Rights, Subject,
};
use mete_client::security::{Denial, Reviewer, local};
use mete_model::Code;
use mete_model::cause::ErrorCause;
use mete_model::policy::{Key, ScopeKind};
use mete_state::State;
use tonic::Status;

use super::records::{self, EVERYONE};
use crate::handle::Handle;

/// The subject's rights, or why it has none.
pub(crate) fn rights(state: &State, subject: &Subject) -> Result<Rights, Denial> {
    let (kind, name) = (subject.kind(), &subject.name);
    if kind == MemberKind::Master {
        return of_master(subject).map_or_else(|| person(state, subject, Rank::Admin), Ok);
    }
    let identity = format!("{}:{name}", kind_word(kind));
    let member = records::get::<Member>(state, &records::member_key(kind, name));
    let profile = member
        .filter(|it| it.key == subject.key)
        .and_then(|it| it.profile);
    let profile = profile.ok_or_else(|| not_enrolled(state, subject, &identity))?;
    let node = if kind == MemberKind::Agent {
        name.clone()
    } else {
        String::new()
    };
    if subject.user.is_empty() {
        if kind != MemberKind::User {
            return Ok(Rights {
                identity,
                daemon: Some(profile),
                node,
                ..Rights::default()
            });
        }
        let user = Subject {
            user: profile.name,
            groups: profile.groups,
            ..Subject::default()
        };
        return person(state, &user, Rank::Admin);
    }
    let is_host = matches!(kind, MemberKind::Agent | MemberKind::Login);
    if is_root(&subject.user) && is_host && subject.run.is_empty() {
        // It gets no user, since root's tasks on other machines are not its own.
        let viewer = Grant {
            rank: Rank::Viewer.into(),
            ..Grant::default()
        };
        Ok(Rights {
            identity,
            grants: vec![viewer],
            node,
            ..Rights::default()
        })
    } else if is_root(&subject.user) {
        Err(format!("{identity} cannot vouch for root").into())
    } else if !subject.run.is_empty() {
        if kind != MemberKind::Agent || is_running(state, subject) != Some(true) {
            return Err(format!("its task {} is not running on {name}", subject.run).into());
        }
        person(state, subject, Rank::User)
    } else if kind == MemberKind::Login || profile.login {
        person(state, subject, Rank::Operator)
    } else {
        Err(format!("{identity} is not enrolled as a login host").into())
    }
}

fn not_enrolled(state: &State, subject: &Subject, identity: &str) -> Denial {
    let (name, problem) = (&subject.name, format!("{identity} is no longer enrolled"));
    if subject.kind() == MemberKind::Agent
        && state.agent_of_node(name).is_none()
        && state.agents().any(|it| it.node_name == *name)
    {
        // The agent kills its tasks, which their frameworks have replaced.
        return Denial {
            cause: ErrorCause::NodeRemoved,
            message: format!("{problem} ({})", Code::GoneByOperator),
        };
    }
    format!("{problem}; an admin can issue a new token with: mete token create").into()
}

/// Agents refuse root's other names.
pub(super) fn is_root(user: &str) -> bool {
    user == "root" || user.parse() == Ok(0_u32)
}

/// A master and its account can read the CA's key, so the state cannot limit them. That is also the
/// way back in, and lets a master with an empty log accept its leader.
fn of_master(subject: &Subject) -> Option<Rights> {
    let is_daemon = subject.user.is_empty();
    (subject.kind() == MemberKind::Master && (is_daemon || subject.owns_master)).then(|| Rights {
        identity: if is_daemon {
            "master".to_owned()
        } else {
            format!("user:{}", subject.user)
        },
        user: subject.user.clone(),
        groups: subject.groups.clone(),
        grants: vec![Grant {
            rank: Rank::Admin.into(),
            ..Grant::default()
        }],
        daemon: is_daemon.then(|| Profile {
            kind: subject.kind,
            privileged: true,
            ..Profile::default()
        }),
        ..Rights::default()
    })
}

fn is_running(state: &State, subject: &Subject) -> Option<bool> {
    let (framework, id) = subject.run.split_once('/')?;
    let run = state.run(framework.parse().ok()?, &id.parse().ok()?)?;
    let node = state.agent_of_node(&subject.name)?;
    Some(!run.phase.is_terminal() && run.agent == node.id && run.spec.user == subject.user)
}

fn person(state: &State, subject: &Subject, max: Rank) -> Result<Rights, Denial> {
    let identity = format!("user:{}", subject.user);
    let max = if subject.in_task { Rank::User } else { max };
    let is_in = |group: &str| subject.groups.iter().any(|it| it == group);
    let mut grants = records::grants(state);
    grants.retain(|it| {
        it.to == EVERYONE || it.to == identity || it.to.strip_prefix("group:").is_some_and(is_in)
    });
    for grant in &mut grants {
        if grant.rank() == Rank::Blocked {
            return Err(format!("an admin has blocked {}", grant.to).into());
        }
        grant.set_rank(grant.rank().min(max));
    }
    for (scope, rules) in state.policy().of_kind(ScopeKind::Role) {
        if rules
            .names(Key::Members)
            .is_some_and(|it| it.contains(&subject.user))
        {
            grants.push(Grant {
                to: identity.clone(),
                rank: Rank::User.into(),
                role: scope.name.clone(),
            });
        }
    }
    Ok(Rights {
        identity,
        user: subject.user.clone(),
        grants,
        run: subject.run.clone(),
        in_task: subject.in_task,
        groups: subject.groups.clone(),
        fixed_time_limits: state
            .policy()
            .tables
            .values()
            .any(|it| it.has(Key::MaxTime) || it.has(Key::UsersExtendTime) || it.has(Key::Budget)),
        ..Rights::default()
    })
}

/// Whether the user may be able to submit to one of the `roles`. The masters do not know a user's
/// groups, so whatever is open to a group counts.
pub(crate) fn may_submit(state: &State, user: &str, roles: &[&str]) -> bool {
    let (policy, identity) = (state.policy(), format!("user:{user}"));
    let mut grants = records::grants(state);
    grants
        .retain(|it| it.rank() >= Rank::User && (it.to == identity || !it.to.starts_with("user:")));
    let mut subtrees: Vec<&str> = grants.iter().map(|it| it.role.as_str()).collect();
    subtrees.extend(policy.roles_of(user));
    let owner = local::account(rustix::process::geteuid().as_raw());
    if is_root(user) || owner.is_ok_and(|it| it.user == user) {
        subtrees.push("");
    }
    roles.iter().any(|role| {
        subtrees.iter().any(|it| is_within(role, it))
            && policy
                .obstacle(user, role)
                .is_none_or(|it| it.key == Key::AllowGroups)
    })
}

pub(crate) fn blocked(state: &State) -> ListBlockedResponse {
    let mut blocked = ListBlockedResponse::default();
    let grants = records::grants(state);
    for grant in grants.iter().filter(|it| it.rank() == Rank::Blocked) {
        match grant.to.split_once(':') {
            Some(("user", name)) => blocked.users.push(name.to_owned()),
            Some((_, name)) => blocked.groups.push(name.to_owned()),
            None => blocked.everyone = true,
        }
    }
    if !blocked.groups.is_empty() {
        let prefix = records::member_key(MemberKind::User, "");
        for user in records::list::<Member>(state, &prefix, "").filter_map(|it| it.profile) {
            if user.groups.iter().any(|it| blocked.groups.contains(it)) {
                blocked.users.push(user.name);
            }
        }
    }
    blocked
}

/// Sends an admin whose rank can be revoked to the leader, since a follower may not know of that.
pub(crate) async fn confirm_admin(handle: &Handle, caller: &Caller) -> Result<(), Status> {
    if caller.subject().is_some_and(|it| of_master(it).is_none()) {
        handle.wait_to_lead().await?;
    }
    Ok(())
}

/// Reviews a master's own clients.
#[derive(Debug)]
pub(crate) struct FromState(pub(crate) Handle);

#[tonic::async_trait]
impl Reviewer for FromState {
    async fn review(
        &self,
        subject: &Subject,
        had_rights: bool,
    ) -> Result<Result<Rights, Denial>, Status> {
        // The thread that serves Raft must not wait for the state's lock.
        let found = of_master(subject).map_or_else(|| rights(&self.0.state(), subject), Ok);
        if found.is_ok() || had_rights {
            return Ok(found);
        }
        // A follower may not have applied the enrolment or the launch yet.
        self.0.wait_to_lead().await?;
        Ok(rights(&self.0.state(), subject))
    }

    fn is_local(&self) -> bool {
        true
    }
}
