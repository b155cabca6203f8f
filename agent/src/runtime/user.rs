//! Looks up a task's user and groups in the system's name service (files, LDAP and so on).
//!
//! A lookup may block on the network and load shared libraries. Call it on a blocking thread of the
//! agent, never in a shim or after a fork.

use uzers::os::unix::UserExt;

use super::TaskUser;

/// Why a user cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("this node has no user {0:?}; choose one that `getent passwd` finds, or omit the user")]
    Unknown(String),
    #[error("cannot list the groups of user {0:?}; it may be in more than 1024")]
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
    let found = uzers::get_user_by_name(user)
        .or_else(|| uzers::get_user_by_uid(user.parse().ok()?))
        .ok_or_else(|| UserError::Unknown(user.to_owned()))?;
    let gid = found.primary_group_id();
    let groups = found
        .groups()
        .ok_or_else(|| UserError::Groups(user.to_owned()))?;
    let groups = groups.iter().map(uzers::Group::gid);
    Ok(TaskUser {
        uid: found.uid(),
        gid,
        groups: groups.filter(|group| *group != gid).collect(),
        home: found.home_dir().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_user_is_found_by_name_and_by_number_with_all_its_groups() {
        let id = std::process::Command::new("id")
            .args(["-G", "root"])
            .output();
        let id = String::from_utf8(id.expect("id runs").stdout).expect("text");
        let expected: BTreeSet<u32> = id.split_whitespace().flat_map(str::parse).collect();
        for user in ["root", "0"] {
            let found = find(user).expect("root exists");
            assert_eq!((found.uid, found.gid), (0, 0));
            let groups: BTreeSet<u32> = found.groups.into_iter().chain([found.gid]).collect();
            assert_eq!(groups, expected);
        }
    }

    #[test]
    fn an_unknown_user_is_refused_by_name() {
        let error = lookup("mete-no-such-user").expect_err("there is none");

        assert!(
            error.to_string().contains("\"mete-no-such-user\""),
            "{error}"
        );
        assert_eq!(lookup(""), Ok(None), "no name is the agent's own user");
    }
}
