//! Looks up a task's user and groups in the system's name service (files, LDAP and so on).
//!
//! A lookup may block on the network and load shared libraries. Call it on a blocking thread of the
//! agent, never in a shim or after a fork.

use std::ffi::{CString, OsStr};
use std::os::unix::ffi::OsStrExt;

use uzers::os::unix::UserExt;

use super::TaskUser;

/// The kernel's limit on a process's supplementary groups.
const MAX_GROUPS: u16 = u16::MAX;

/// Why a user cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("this node has no user {0:?}; choose one that `getent passwd` finds, or omit the user")]
    Unknown(String),
    #[error("cannot list the groups of user {0:?}")]
    Groups(String),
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
    let found = uzers::get_user_by_name(user)
        .or_else(|| uzers::get_user_by_uid(user.parse().ok()?))
        .ok_or_else(|| UserError::Unknown(user.to_owned()))?;
    describe(&found)
}

/// As [`account`], for a uid.
pub(crate) fn by_uid(uid: u32) -> Result<(String, TaskUser), UserError> {
    describe(&uzers::get_user_by_uid(uid).ok_or_else(|| UserError::Unknown(uid.to_string()))?)
}

fn describe(found: &uzers::User) -> Result<(String, TaskUser), UserError> {
    let name = found.name().to_string_lossy().into_owned();
    let gid = found.primary_group_id();
    let mut groups = group_ids(found.name(), gid).ok_or_else(|| UserError::Groups(name.clone()))?;
    groups.retain(|group| *group != gid);
    let user = TaskUser {
        uid: found.uid(),
        gid,
        groups,
        home: found.home_dir().to_owned(),
    };
    Ok((name, user))
}

#[expect(unsafe_code, reason = "uzers drops groups that have no name")]
fn group_ids(user: &OsStr, gid: u32) -> Option<Vec<u32>> {
    let user = CString::new(user.as_bytes()).ok()?;
    let (mut groups, mut count) = (vec![0; MAX_GROUPS.into()], MAX_GROUPS.into());
    // SAFETY: `user` is a C string, and `groups` has room for `count` ids.
    let found = unsafe { libc::getgrouplist(user.as_ptr(), gid, groups.as_mut_ptr(), &mut count) };
    Some(groups.get(..usize::try_from(found).ok()?)?.to_vec())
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
