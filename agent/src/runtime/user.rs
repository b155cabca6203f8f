//! Looks up a task's user and groups in the system's name service (files, LDAP and so on).
//!
//! A lookup may block on the network and load shared libraries. Call it on a blocking thread of the
//! agent, never in a shim or after a fork.

use mete_client::security::name_service::{self, Failure};
use uzers::os::unix::UserExt;

use super::TaskUser;

/// Why a user cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("this node has no user {0:?}; choose one that `getent passwd` finds, or omit the user")]
    Unknown(String),
    #[error(transparent)]
    NameService(#[from] Failure),
    #[error("{0}")]
    Forbidden(String),
    #[error("the agent runs as user {own} and cannot start a task as {user:?}; run it as root")]
    NotRoot { user: String, own: u32 },
}

/// Finds a user by name or number. Returns `None` for the agent's own user or an empty name.
pub(crate) fn lookup(user: &str) -> Result<Option<TaskUser>, UserError> {
    if user.is_empty() {
        return Ok(None);
    }
    let found = find(user)?;
    match rustix::process::geteuid().as_raw() {
        own if own == found.uid => Ok(None),
        0 => Ok(Some(found)),
        own => Err(UserError::NotRoot {
            user: user.to_owned(),
            own,
        }),
    }
}

fn find(user: &str) -> Result<TaskUser, UserError> {
    Ok(account(user)?.1)
}

/// The login name and ids of a user, given by name or number.
pub(crate) fn account(user: &str) -> Result<(String, TaskUser), UserError> {
    let unknown = || UserError::Unknown(user.to_owned());
    match (name_service::user_by_name(user), user.parse()) {
        (Ok(None) | Err(_), Ok(uid)) => by_uid(uid),
        (found, _) => describe(&found?.ok_or_else(unknown)?),
    }
}

/// As [`account`], for a uid.
pub(crate) fn by_uid(uid: u32) -> Result<(String, TaskUser), UserError> {
    describe(&name_service::user_by_uid(uid)?.ok_or_else(|| UserError::Unknown(uid.to_string()))?)
}

fn describe(found: &uzers::User) -> Result<(String, TaskUser), UserError> {
    let name = found.name().to_string_lossy().into_owned();
    let gid = found.primary_group_id();
    let mut groups = name_service::group_ids(found)?;
    groups.retain(|group| *group != gid);
    let user = TaskUser {
        uid: found.uid(),
        gid,
        groups,
        home: found.home_dir().to_owned(),
    };
    Ok((name, user))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn finds_user_by_name_and_id() {
        let run = |program: &str, arguments: &[&str]| {
            let output = std::process::Command::new(program).args(arguments).output();
            String::from_utf8(output.expect("it runs").stdout).expect("text")
        };
        let accounts = run("getent", &["passwd"]);
        assert!(accounts.contains("root:"), "{accounts}");
        for account in accounts.lines() {
            let fields: Vec<&str> = account.split(':').collect();
            let found = find(fields[0]).expect("it exists");
            assert_eq!(
                format!("{}:{}", found.uid, found.gid),
                fields[2..4].join(":")
            );
            assert_eq!(find(fields[2]).expect("it exists").uid, found.uid);
            let id = run("id", &["-G", fields[0]]);
            let expected: BTreeSet<u32> = id.split_whitespace().flat_map(str::parse).collect();
            let groups: BTreeSet<u32> = found.groups.into_iter().chain([found.gid]).collect();
            assert_eq!(groups, expected, "{account}");
        }
    }

    #[test]
    fn unknown_user_is_refused() {
        let error = lookup("mete-no-such-user").expect_err("there is none");

        assert!(
            error.to_string().contains("\"mete-no-such-user\""),
            "{error}"
        );
        assert_eq!(lookup(""), Ok(None), "no name is the agent's own user");
    }
}
