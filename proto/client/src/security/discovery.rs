//! Finds a client's credentials without configuration.

use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use super::rights::kind_word;
use super::wire::MemberKind;
use super::{Credentials, local};

/// Names a credentials directory or a host's socket.
pub const CREDENTIALS_VARIABLE: &str = "METE_CREDENTIALS";
/// Tells the agent's socket which run asks, as `framework-id/task#attempt`.
pub const RUN_VARIABLE: &str = "METE_CREDENTIALS_RUN";

static PROCESS: OnceLock<Option<Credentials>> = OnceLock::new();

/// Where `mete join` puts a login host's, framework's or user's state by default.
#[must_use]
pub fn default_home(kind: MemberKind, name: &str) -> PathBuf {
    let variable = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let base = if kind != MemberKind::User && rustix::process::geteuid().is_root() {
        "/var/lib".into()
    } else {
        variable("XDG_STATE_HOME")
            .unwrap_or_else(|| variable("HOME").unwrap_or_default().join(".local/state"))
    };
    let home = base.join("mete").join(kind_word(kind));
    if kind == MemberKind::Framework {
        home.join(name)
    } else {
        home
    }
}

impl Credentials {
    /// Chooses the credentials of every default dialer in this process. The first choice stands.
    pub fn set_for_process(credentials: Option<Self>) {
        PROCESS.get_or_init(|| credentials);
    }

    /// That choice, or else what the environment names.
    #[must_use]
    pub fn of_process() -> Option<Self> {
        PROCESS.get().cloned().unwrap_or_else(|| {
            let path = std::env::var_os(CREDENTIALS_VARIABLE).filter(|it| !it.is_empty())?;
            let path = Path::new(&path);
            Some(
                if path.extension().is_some_and(|it| it == local::EXTENSION) {
                    Self::from_socket(path, std::env::var(RUN_VARIABLE).unwrap_or_default())
                } else {
                    Self::in_directory(path)
                },
            )
        })
    }

    /// The process's credentials, or else the first of the framework's, the user's and the host's
    /// that belongs to one of `masters` (to any, if there are none). `None` means plaintext.
    ///
    /// No answer from the network enters the choice, so nobody there can turn TLS off.
    #[must_use]
    pub fn discover(masters: &[String], framework: Option<&str>) -> Option<Self> {
        let chosen = Self::of_process();
        if chosen.is_some() || PROCESS.get().is_some() {
            return chosen.inspect(|it| it.add_masters(masters));
        }
        Self::on_host(masters, framework)
    }

    /// The same without the process's credentials.
    #[must_use]
    pub fn on_host(masters: &[String], framework: Option<&str>) -> Option<Self> {
        let homes = framework.map(|name| default_home(MemberKind::Framework, name));
        let homes = homes
            .into_iter()
            .chain([default_home(MemberKind::User, "")]);
        let sockets = local::login_sockets().map(|path| Self::from_socket(&path, String::new()));
        let mut all = homes
            .filter_map(|home| Self::of_daemon(&home))
            .chain(sockets);
        all.find(|it| masters.is_empty() || overlap(masters, &it.masters()))
    }
}

fn overlap(requested: &[String], known: &[String]) -> bool {
    let resolve = |all: &[String]| -> Vec<SocketAddr> {
        all.iter()
            .flat_map(|it| it.to_socket_addrs())
            .flatten()
            .collect()
    };
    requested.iter().any(|it| known.contains(it)) || {
        let known = resolve(known);
        resolve(requested).iter().any(|it| known.contains(it))
    }
}
