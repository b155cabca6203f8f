//! Looks up users and groups in the system's name service, and tells a failure from a missing entry.
//!
//! A lookup may block on the network and load shared libraries, so call it on a blocking thread.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, OsStr, c_char, c_int};
use std::io;
use std::mem::MaybeUninit;
use std::os::unix::ffi::OsStrExt as _;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use uzers::User;
use uzers::os::unix::UserExt as _;

/// The kernel's limit on a process's supplementary groups.
const MAX_GROUPS: u16 = u16::MAX;
/// The largest buffer for one entry. A group's has all its members.
const MAX_ENTRY_BYTES: usize = 1 << 28;
/// A directory sends a group's members with its name, which is slow. So names are kept, and fetched
/// in parallel. Who is in a group is never kept.
const NAME_LIFETIME: Duration = Duration::from_mins(10);
const LOOKUP_THREADS: usize = 8;

static GROUP_NAMES: Mutex<BTreeMap<u32, (String, Instant)>> = Mutex::new(BTreeMap::new());

/// The name service has failed, with this `errno`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the name service failed: {}", io::Error::from_raw_os_error(*.0))]
pub struct Failure(pub i32);

/// Calls a function like getpwnam_r(3), and reads its entry while the buffer lives.
#[expect(unsafe_code, reason = "uzers reports a failure as a missing entry")]
fn lookup<E, T>(
    call: impl Fn(*mut E, *mut c_char, usize, *mut *mut E) -> c_int,
    read: impl FnOnce(&E) -> T,
) -> Result<Option<T>, Failure> {
    let mut buffer: Vec<c_char> = vec![0; 1 << 14];
    let (mut entry, mut found) = (MaybeUninit::<E>::uninit(), std::ptr::null_mut());
    loop {
        let len = buffer.len();
        match call(entry.as_mut_ptr(), buffer.as_mut_ptr(), len, &mut found) {
            // SAFETY: the call has succeeded, so `found` is null or points to the initialized entry.
            0 => return Ok(unsafe { found.as_ref() }.map(read)),
            libc::ENOENT | libc::ESRCH => return Ok(None),
            libc::ERANGE if len < MAX_ENTRY_BYTES => buffer.resize(len.saturating_mul(4), 0),
            errno => return Err(Failure(errno)),
        }
    }
}

/// Borrows a text field of an entry that [`lookup`] has found.
#[expect(unsafe_code, reason = "the fields are C strings")]
fn field(text: &*mut c_char) -> &OsStr {
    // SAFETY: a field that is set points to a C string in the buffer, which outlives the entry.
    let bytes = (!text.is_null()).then(|| unsafe { CStr::from_ptr(*text) }.to_bytes());
    OsStr::from_bytes(bytes.unwrap_or_default())
}

fn read_user(entry: &libc::passwd) -> User {
    User::new(entry.pw_uid, field(&entry.pw_name), entry.pw_gid).with_home_dir(field(&entry.pw_dir))
}

/// The user with this name, if there is one.
#[expect(unsafe_code, reason = "uzers reports a failure as a missing entry")]
pub fn user_by_name(name: &str) -> Result<Option<User>, Failure> {
    let Ok(name) = CString::new(name) else {
        return Ok(None);
    };
    // SAFETY: `name` is a C string, and `lookup` passes valid pointers with the buffer's length.
    let call =
        |to, buffer, len, found| unsafe { libc::getpwnam_r(name.as_ptr(), to, buffer, len, found) };
    lookup(call, read_user)
}

/// The user with this uid, if there is one.
#[expect(unsafe_code, reason = "uzers reports a failure as a missing entry")]
pub fn user_by_uid(uid: u32) -> Result<Option<User>, Failure> {
    // SAFETY: `lookup` passes valid pointers with the buffer's length.
    let call = |to, buffer, len, found| unsafe { libc::getpwuid_r(uid, to, buffer, len, found) };
    lookup(call, read_user)
}

/// The ids of a user's groups, with the primary one.
#[expect(unsafe_code, reason = "uzers stops at 1,024, and drops nameless ones")]
pub fn group_ids(user: &User) -> Result<Vec<u32>, Failure> {
    let name = CString::new(user.name().as_bytes()).map_err(|_| Failure(libc::EINVAL))?;
    let (mut ids, mut count) = (vec![0; MAX_GROUPS.into()], MAX_GROUPS.into());
    let primary = user.primary_group_id();
    // SAFETY: `name` is a C string, and `ids` has room for `count` ids.
    let found = unsafe { libc::getgrouplist(name.as_ptr(), primary, ids.as_mut_ptr(), &mut count) };
    let found = usize::try_from(found).map_err(|_| Failure(libc::ERANGE))?;
    Ok(ids.iter().take(found).copied().collect())
}

fn kept_name(gid: u32) -> Option<String> {
    let names = GROUP_NAMES.lock();
    let (name, since) = names.get(&gid)?;
    (since.elapsed() < NAME_LIFETIME).then(|| name.clone())
}

#[expect(unsafe_code, reason = "uzers reports a failure as a missing entry")]
fn fetch_name(gid: u32) -> Result<(), Failure> {
    // SAFETY: `lookup` passes valid pointers with the buffer's length.
    let call = |to, buffer, len, found| unsafe { libc::getgrgid_r(gid, to, buffer, len, found) };
    let read = |it: &libc::group| field(&it.gr_name).to_string_lossy().into_owned();
    let name = lookup(call, read)?;
    match name {
        Some(name) => GROUP_NAMES.lock().insert(gid, (name, Instant::now())),
        None => GROUP_NAMES.lock().remove(&gid),
    };
    Ok(())
}

/// The names of a user's groups. Only a group without a name is left out.
pub fn group_names(user: &User) -> Result<Vec<String>, Failure> {
    let ids = group_ids(user)?;
    let missing = Vec::from_iter(ids.iter().copied().filter(|it| kept_name(*it).is_none()));
    std::thread::scope(|scope| {
        let shares = missing.chunks(missing.len().div_ceil(LOOKUP_THREADS).max(1));
        let fetch = |share: &[u32]| share.iter().try_for_each(|it| fetch_name(*it));
        let threads = Vec::from_iter(shares.map(|share| scope.spawn(move || fetch(share))));
        (threads.into_iter()).try_for_each(|it| it.join().unwrap_or(Err(Failure(libc::EIO))))
    })?;
    let names = GROUP_NAMES.lock();
    let named = ids.iter().filter_map(|it| names.get(it));
    Ok(named.map(|(name, _)| name.clone()).collect())
}
