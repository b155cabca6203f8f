//! The default state directory of a daemon that belongs to one machine.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use mete_client::security::default_home;
use mete_client::security::wire::MemberKind;
use rustix::fs::{Access, access};

const SYSTEM: &str = "/var/lib/mete";

/// This machine's host name.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

/// The system's directory if this user may write there, as root and the package's accounts do.
/// Otherwise it is the user's.
#[must_use]
pub fn of(daemon: &str) -> PathBuf {
    let system = Path::new(SYSTEM).join(daemon);
    let user = rustix::process::geteuid();
    let owns_parent = Path::new(SYSTEM)
        .metadata()
        .is_ok_and(|it| it.uid() == user.as_raw());
    if user.is_root() || owns_parent || access(&system, Access::WRITE_OK).is_ok() {
        return system;
    }
    of_user(daemon)
}

/// The user's directory, which is named after the host because machines often share a home.
#[must_use]
pub fn of_user(daemon: &str) -> PathBuf {
    default_home(MemberKind::User, "")
        .with_file_name(daemon)
        .join(host_name())
}
