//! The Unix socket on which a host issues certificates to its users and tasks.
//!
//! The kernel names the client (`SO_PEERCRED`). The client sends its run, or nothing, and closes its
//! side; the host answers with one `LocalAnswer`. No master takes part.

use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use super::limits::{Class, Limits};
use super::wire::{Bundle, LocalAnswer, Subject};
use super::{Credentials, files, name_service, pki, task_process};

pub(super) const EXTENSION: &str = "sock";
const SHARED_DIRECTORY: &str = "/run/mete-sockets";
const MAX_REQUEST_BYTES: u64 = 1024;
const TIMEOUT: Duration = Duration::from_secs(10);
/// Leaves time to tell the client that the name service is slow.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(8);
/// The name of the login daemon's socket. Its listing outlives it, so that clients wait for a restart.
pub const LOGIN: &str = "login";
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(50);
const PUBLISH_INTERVAL: Duration = Duration::from_millis(250);
/// The uid of `nobody`, and of everyone whom a user namespace or NFS cannot map.
const OVERFLOW_UID: u32 = 65_534;

/// Decides whom to vouch for, from the client's uid and the run that it names. It may block.
pub type Vouch = Arc<dyn Fn(u32, &str) -> Result<Subject, String> + Send + Sync>;

/// Whether the uid is `nobody` or below `UID_MIN` in `/etc/login.defs` (by default 1000).
#[must_use]
pub fn is_system_user(uid: u32) -> bool {
    let text = fs::read_to_string("/etc/login.defs").unwrap_or_default();
    let value = |line: &str| {
        line.trim()
            .strip_prefix("UID_MIN")?
            .trim()
            .parse::<u32>()
            .ok()
    };
    uid == OVERFLOW_UID || uid < text.lines().find_map(value).unwrap_or(1000).max(1)
}

/// A user's name and groups from the system's name service. It may block.
pub fn account(uid: u32) -> Result<Subject, String> {
    let failed = |failure| format!("cannot look up uid {uid} and its groups: {failure}");
    let unknown = || format!("this host's name service does not know uid {uid}");
    let user = name_service::user_by_uid(uid).map_err(failed)?;
    let user = user.ok_or_else(unknown)?;
    Ok(Subject {
        user: user.name().to_str().ok_or_else(unknown)?.to_owned(),
        groups: name_service::group_names(&user).map_err(failed)?,
        ..Subject::default()
    })
}

/// The groups of the user with this name; none if this host does not know the user. It may block.
pub fn groups_of(user: &str) -> Result<Vec<String>, String> {
    let groups = name_service::user_by_name(user)
        .and_then(|it| it.as_ref().map(name_service::group_names).transpose());
    let failed = |failure| format!("cannot look up the groups of {user}: {failure}");
    Ok(groups.map_err(failed)?.unwrap_or_default())
}

/// Whether this host has a user of exactly this name. It may block.
#[must_use]
pub fn has_user(name: &str) -> bool {
    uzers::get_user_by_name(name).is_some_and(|it| it.name() == name)
}

/// As [`has_user`], for a group.
#[must_use]
pub fn has_group(name: &str) -> bool {
    uzers::get_group_by_name(name).is_some_and(|it| it.name() == name)
}

/// As [`account`], for the users whom a login host vouches for.
pub fn person(uid: u32) -> Result<Subject, String> {
    if uid == 0 {
        // Root must be able to report that the name service is down.
        return Ok(Subject {
            user: "root".to_owned(),
            ..Subject::default()
        });
    }
    if is_system_user(uid) {
        return Err(format!(
            "uid {uid} is a system account, which this host does not vouch for; use your \
             own account, or run admin commands on a master's machine"
        ));
    }
    account(uid)
}

/// The directories with sockets, the machine's before this user's.
fn directories() -> Vec<PathBuf> {
    if let Some(directory) = std::env::var_os("METE_SOCKET_DIR") {
        return vec![directory.into()];
    }
    let own = format!("/tmp/mete-sockets-{}", rustix::process::geteuid().as_raw());
    vec![SHARED_DIRECTORY.into(), own.into()]
}

/// A socket's owner chooses the cluster, so a directory that any user could have created must
/// belong to this user or root.
fn is_trusted(directory: &Path) -> bool {
    let parent = directory.parent().and_then(|it| fs::metadata(it).ok());
    let is_contested = parent.is_none_or(|it| it.mode() & 0o002 != 0);
    let owners = [0, rustix::process::geteuid().as_raw()];
    fs::symlink_metadata(directory).is_ok_and(|it| !is_contested || owners.contains(&it.uid()))
}

fn is_served(socket: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

fn is_login(socket: &Path) -> bool {
    socket.file_stem().is_some_and(|it| it == LOGIN)
}

/// The sockets that serve people. A master's sorts before a login host's and an agent's.
pub(super) fn login_sockets() -> impl Iterator<Item = PathBuf> {
    let trusted = directories().into_iter().filter(|it| is_trusted(it));
    let entries = trusted.flat_map(fs::read_dir).flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.retain(|path| path.extension().is_some_and(|it| it == files::MASTERS));
    paths.retain(|path| fs::File::open(path).is_ok());
    paths.sort_by(|a, b| b.file_name().cmp(&a.file_name()));
    let sockets = paths.into_iter().map(|it| it.with_extension(EXTENSION));
    sockets.filter(|it| is_login(it) || is_served(it))
}

async fn connect(socket: &Path) -> io::Result<UnixStream> {
    let start = Instant::now();
    loop {
        match UnixStream::connect(socket).await {
            Err(_) if is_login(socket) && start.elapsed() < TIMEOUT => {
                tokio::time::sleep(RESTART_POLL_INTERVAL).await;
            }
            Err(_) if is_login(socket) => {
                let text = "this host's login daemon is not running; an administrator can start it \
                            with: systemctl start mete-login";
                return Err(io::Error::new(io::ErrorKind::NotConnected, text));
            }
            result => return result,
        }
    }
}

pub(super) async fn request(socket: &Path, run: &str) -> io::Result<Bundle> {
    let mut stream = connect(socket).await?;
    stream.write_all(run.as_bytes()).await?;
    stream.shutdown().await?;
    let mut bytes = Vec::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await??;
    let answer = LocalAnswer::decode(bytes.as_slice())?;
    answer
        .bundle
        .ok_or_else(|| io::Error::new(io::ErrorKind::PermissionDenied, answer.refusal))
}

/// A bound socket that every local user may connect to. It is removed when dropped.
#[derive(Debug)]
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Binds `NAME.sock` in the first socket directory that this user can write to.
    pub fn bind(name: &str) -> io::Result<Self> {
        let mut bound = Err(io::ErrorKind::NotFound.into());
        for directory in directories() {
            let path = directory.join(format!("{name}.{EXTENSION}"));
            bound = Self::bind_at(&directory, &path).map_err(files::failed("listen on", &path));
            if bound.is_ok() || is_served(&path) {
                break;
            }
        }
        bound
    }

    fn bind_at(directory: &Path, path: &Path) -> io::Result<Self> {
        fs::create_dir_all(directory)?;
        if !is_trusted(directory) {
            return Err(io::Error::other(
                "its directory belongs to another user; set METE_SOCKET_DIR",
            ));
        }
        let mode = fs::metadata(directory)?.mode();
        if mode & 0o055 != 0o055 {
            fs::set_permissions(directory, Permissions::from_mode(mode | 0o055))?;
        }
        if path.exists() && !is_served(path) {
            fs::remove_file(path)?;
        }
        let listener = UnixListener::bind(path)?;
        fs::set_permissions(path, Permissions::from_mode(0o666))?;
        let path = path.to_owned();
        Ok(Self { listener, path })
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Lists the masters beside the socket, by which clients find it.
    pub fn publish(&self, masters: &[String]) -> io::Result<()> {
        self.write_listing(masters, 0o644)
    }

    fn write_listing(&self, masters: &[String], mode: u32) -> io::Result<()> {
        files::write_masters(&self.path.with_extension(files::MASTERS), masters, mode)
    }

    /// Publishes the masters whenever `host` learns others.
    pub async fn keep_published(&self, host: &Credentials) -> ! {
        self.keep_listing(host, 0o644).await
    }

    /// The same for root only. Other users do not find the socket.
    pub async fn keep_published_for_root(&self, host: &Credentials) -> ! {
        self.keep_listing(host, 0o200).await
    }

    async fn keep_listing(&self, host: &Credentials, mode: u32) -> ! {
        let mut published = Vec::new();
        loop {
            if published != host.masters() {
                published = host.masters();
                if let Err(error) = self.write_listing(&published, mode) {
                    tracing::warn!(%error, "local users may not find the masters");
                }
            }
            tokio::time::sleep(PUBLISH_INTERVAL).await;
        }
    }

    /// Issues certificates that `host` signs.
    pub async fn serve(&self, host: &Credentials, vouch: Vouch) -> ! {
        let limits = Arc::new(Limits::default());
        loop {
            match self.listener.accept().await {
                Ok((stream, _)) => {
                    let answering = answer(
                        stream,
                        host.clone(),
                        Arc::clone(&vouch),
                        Arc::clone(&limits),
                    );
                    crate::spawn(tokio::time::timeout(TIMEOUT, answering));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a local connection");
                    tokio::time::sleep(PUBLISH_INTERVAL).await;
                }
            }
        }
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        if !is_login(&self.path) {
            let _ = fs::remove_file(self.path.with_extension(files::MASTERS));
        }
        let _ = fs::remove_file(&self.path);
    }
}

/// Keeps a task from acting as its owner in person. Root can read the host's key in any case.
fn mark_task(mut local: Subject, uid: u32, pid: u32) -> Subject {
    if uid != 0 && local.run.is_empty() && task_process::is_in_task(pid) {
        (local.in_task, local.owns_master) = (true, false);
    }
    local
}

async fn answer(
    mut stream: UnixStream,
    host: Credentials,
    vouch: Vouch,
    limits: Arc<Limits>,
) -> io::Result<()> {
    let peer = stream.peer_cred()?;
    let (uid, pid) = (peer.uid(), peer.pid().unwrap_or(0).unsigned_abs());
    let slot = limits.connect(format!("uid {uid}"), Class::Person);
    let issuing = async {
        slot.admit().map_err(io::Error::other)?;
        let mut run = String::new();
        (&mut stream)
            .take(MAX_REQUEST_BYTES)
            .read_to_string(&mut run)
            .await?;
        let identify = move || vouch(uid, &run).map(|it| mark_task(it, uid, pid));
        let local = tokio::time::timeout(LOOKUP_TIMEOUT, tokio::task::spawn_blocking(identify));
        let slow = |_| io::Error::other("this host's name service is slow to answer; try again");
        let local = local.await.map_err(slow)??;
        pki::vouch(&host.bundle().await?, &local.map_err(io::Error::other)?)
    };
    let (bundle, refusal) = match issuing.await {
        Ok(bundle) => (Some(bundle), String::new()),
        Err(error) => (None, error.to_string()),
    };
    stream
        .write_all(&LocalAnswer { bundle, refusal }.encode_to_vec())
        .await
}
