//! Looks up a task's user and groups in the system's name service (files, LDAP and so on).
//!
//! A lookup may block on the network and load shared libraries. Call it on a blocking thread of the
//! agent, never in a shim or after a fork.

use std::ffi::{CStr, CString, OsStr, c_char};
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt;

use uzers::os::unix::UserExt;

use super::TaskUser;

/// The kernel's limit on a process's supplementary groups.
const MAX_GROUPS: u16 = u16::MAX;

/// The largest buffer for the strings of one account.
const MAX_ENTRY_BYTES: usize = 1 << 20;

/// Why a user cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum UserError {
    #[error("this node has no user {0:?}; choose one that `getent passwd` finds, or omit the user")]
    Unknown(String),
    #[error("the name service failed: {}", io::Error::from_raw_os_error(*.0))]
    NameService(i32),
    #[error("{0}")]
    Forbidden(String),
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
    let unknown = || UserError::Unknown(user.to_owned());
    let name = CString::new(user).map_err(|_| unknown())?;
    match (passwd(Key::Name(&name)), user.parse()) {
        (Ok(None) | Err(_), Ok(uid)) => by_uid(uid),
        (found, _) => describe(&found?.ok_or_else(unknown)?),
    }
}

/// As [`account`], for a uid.
pub(crate) fn by_uid(uid: u32) -> Result<(String, TaskUser), UserError> {
    describe(&passwd(Key::Uid(uid))?.ok_or_else(|| UserError::Unknown(uid.to_string()))?)
}

#[derive(Clone, Copy)]
enum Key<'a> {
    Name(&'a CStr),
    Uid(u32),
}

/// Reads an account, as described in getpwnam(3).
#[expect(unsafe_code, reason = "uzers reports an error as a missing user")]
fn passwd(key: Key<'_>) -> Result<Option<uzers::User>, UserError> {
    let mut buffer: Vec<c_char> = vec![0; 4096];
    let mut entry = MaybeUninit::<libc::passwd>::uninit();
    let mut found = std::ptr::null_mut();
    loop {
        let (entry, strings, len) = (entry.as_mut_ptr(), buffer.as_mut_ptr(), buffer.len());
        // SAFETY: all pointers are valid, and `strings` has room for `len` bytes.
        let errno = unsafe {
            match key {
                Key::Name(name) => libc::getpwnam_r(name.as_ptr(), entry, strings, len, &mut found),
                Key::Uid(uid) => libc::getpwuid_r(uid, entry, strings, len, &mut found),
            }
        };
        match errno {
            0 if !found.is_null() => break,
            0 | libc::ENOENT | libc::ESRCH => return Ok(None),
            libc::ERANGE if len < MAX_ENTRY_BYTES => buffer.resize(len.saturating_mul(2), 0),
            _ => return Err(UserError::NameService(errno)),
        }
    }
    // SAFETY: the call succeeded, so `found` points to the initialized entry.
    let found = unsafe { &*found };
    let [name, home] = [found.pw_name, found.pw_dir].map(|text| {
        // SAFETY: a field that is set points to a C string in `buffer`.
        let bytes = (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_bytes());
        OsStr::from_bytes(bytes.unwrap_or_default())
    });
    Ok(Some(
        uzers::User::new(found.pw_uid, name, found.pw_gid).with_home_dir(home),
    ))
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
