//! Long-running commands. Each passes its settings to a library's `run`, handles signals and
//! reports readiness; scheduling logic stays in the libraries.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

pub use lifecycle::supervised;
pub use logging::start_log;
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::note;
use mete_client::security::Credentials;
use mete_client::security::rights::kind_word;
use mete_client::security::wire::MemberKind;
use mete_model::Code;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::net::{TcpListener, TcpSocket};

use crate::config::listener_at;

pub mod agent;
pub mod backup;
pub mod batch;
pub mod check;
pub mod demo;
pub mod dev;
mod dev_home;
mod dev_security;
mod endpoints;
pub mod fake_size;
pub mod join;
#[cfg(feature = "full")]
pub mod kube;
pub mod leftovers;
mod lifecycle;
mod logging;
pub mod login;
pub mod machine;
pub mod master;
mod pam_order;
pub mod secure;
pub mod service;
pub mod teardown;

/// Connections that wait to be accepted, as when all agents reconnect.
const BACKLOG: u32 = 4096;

/// Binds a listener. Unless `insecure` is set or the daemon is secure, it must be on loopback, and the
/// process's servers admit only their owner.
///
/// # Errors
/// `USAGE`, `NOT_LOOPBACK`, or `ADDRESS_IN_USE` with what to do.
pub async fn bind(listen: &str, insecure: bool) -> Outcome<TcpListener> {
    let listener = bind_flag("listen", listen, insecure).await?;
    if !insecure && Credentials::of_process().is_none() {
        mete_client::owner::restrict_servers().map_err(|error| {
            let text = format!("the kernel does not identify local callers: {error}");
            CliError::new(Code::Unsupported, text)
                .detail(
                    "a secure cluster does not need that: see --secure of `master init` and `dev`",
                )
                .next("--insecure", "let every local user run commands as you")
        })?;
    }
    Ok(listener)
}

/// `[::]` serves IPv4 too, whatever the system's default.
fn listen_at(address: SocketAddr) -> std::io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if address.is_ipv6() {
        rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
    }
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn bind_flag(flag: &str, listen: &str, insecure: bool) -> Outcome<TcpListener> {
    let address = listener_at(listen, insecure || Credentials::of_process().is_some())?;
    listen_at(address).map_err(|error| {
        if error.kind() == std::io::ErrorKind::AddrInUse {
            let message = format!("{address} is in use by another process");
            return CliError::new(Code::AddressInUse, message)
                .next(format!("--{flag} {}:0", address.ip()), "pick a free port")
                .next(
                    format!("ss -ltnp 'sport = :{}'", address.port()),
                    "show which process uses it",
                );
        }
        let why = if error.kind() == std::io::ErrorKind::AddrNotAvailable {
            format!("{} is not an address of this machine", address.ip())
        } else {
            error.to_string()
        };
        CliError::new(Code::File, format!("cannot listen on {address}: {why}"))
    })
}

/// Refuses credentials that are not those of a member of this kind.
fn check_enrolled(credentials: &Credentials, kind: MemberKind) -> Outcome {
    let subject = credentials.subject();
    if subject
        .as_ref()
        .is_ok_and(|it| it.kind() == kind && it.user.is_empty())
    {
        return Ok(());
    }
    let (word, path) = (
        kind_word(kind),
        credentials.path().unwrap_or(Path::new("")).display(),
    );
    let mut error = CliError::new(Code::Denied, format!("{path} holds no {word} credentials"));
    error.trace = subject
        .err()
        .map(|it| it.to_string().into())
        .unwrap_or_default();
    Err(error
        .next(
            format!("mete token create {word}"),
            "get a token, as an admin",
        )
        .next("mete join TOKEN", "enrol this daemon"))
}

/// The usual soft limit of 1,024 open files is less than one client's share of connections.
fn raise_file_limit() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit of open files");
    }
}

/// The listener's `host:port`; empty if it cannot be read.
fn address_of(listener: &TcpListener) -> String {
    let address = listener.local_addr();
    address.map(|it| it.to_string()).unwrap_or_default()
}

/// The address to register with the masters. Warns if other machines cannot reach it.
async fn publish(listener: &TcpListener, advertise: Option<&str>, masters: &[String]) -> String {
    let Ok(bound) = listener.local_addr() else {
        return String::new();
    };
    let published = mete_client::address::publish(bound, advertise, masters).await;
    if let Some(master) = &published.remote_master {
        let (problem, fix) = only_local(bound, master);
        note(&format!("warning: {problem}; {fix}"));
    }
    published.address
}

/// What is wrong with a loopback address in a cluster of several machines, and the remedy.
fn only_local(bound: SocketAddr, master: &str) -> (String, String) {
    let problem = format!(
        "only this machine can connect to {bound}, but the master {master} is on another one"
    );
    let port = bound.port();
    let flag = Credentials::of_process().map_or(" --insecure", |_| "");
    (problem, format!("pass --listen 0.0.0.0:{port}{flag}"))
}

/// `text`, with the published address if that is not the listener's.
fn with_published(text: String, listening: &str, published: &str) -> String {
    if listening == published {
        text
    } else {
        format!("{text} and advertises {published}")
    }
}

/// Runs a daemon and prints `text` once the gRPC health service at `address` reports it as serving.
///
/// # Errors
/// Those of the daemon.
pub async fn announced(
    address: &str,
    text: String,
    running: impl Future<Output = Outcome>,
) -> Outcome {
    let announcing = async {
        serves(address).await;
        note(&text);
        std::future::pending::<Outcome>().await
    };
    tokio::select! {
        ended = running => ended,
        never = announcing => never,
    }
}

/// Waits until the health service at `address` reports `SERVING`.
async fn serves(address: &str) {
    use tonic_health::pb::health_check_response::ServingStatus;
    use tonic_health::pb::health_client::HealthClient;
    // A machine that listens on `[::]` may have no IPv6 address.
    let local = mete_client::address::wildcard_port(address).map(|it| format!("127.0.0.1:{it}"));
    let address = local.as_deref().unwrap_or(address);
    loop {
        // A secure daemon answers health checks without TLS too.
        if let Ok(channel) = mete_client::Dialer::new(None).shared().dial(address).await {
            let request = tonic_health::pb::HealthCheckRequest::default();
            // No timeout: a delayed answer arrives once the daemon is ready.
            let answer = HealthClient::new(channel).check(request).await;
            let serving = |status: i32| status == i32::from(ServingStatus::Serving);
            if answer.is_ok_and(|answer| serving(answer.into_inner().status)) {
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Whether this thread's panics are caught and turned into errors, as when sled opens a damaged
/// store. The panic hook must not report those as bugs.
#[must_use]
pub fn answers_panics() -> bool {
    mete_broker::guard::thread_is_guarded()
}

/// Creates a state directory and its parents.
///
/// # Errors
/// `STATE_DIRECTORY`.
pub fn make_directory(path: &Path) -> Outcome {
    std::fs::create_dir_all(path).map_err(|error| {
        let message = format!("cannot create the directory {}: {error}", path.display());
        CliError::new(Code::StateDirectory, message).next(
            "--state-dir DIR",
            "choose a directory that this user can write to",
        )
    })
}
