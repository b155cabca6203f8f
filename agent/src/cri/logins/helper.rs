//! Gets a login from a Docker credential helper.

use std::io;
use std::process::Stdio;

use mete_common::image_name::DOCKER_HUB;
use rustix::process::{Gid, Uid};
use rustix::thread::{UnshareFlags, set_no_new_privs, unshare_unsafe};
use serde::Deserialize;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::process::{Child, Command};

use super::{TIMEOUT, auth};
use crate::cri::api::AuthConfig;
use crate::cri::confine::on_own_thread;
use crate::runtime::TaskUser;
use crate::runtime::shim::system::become_user;

const MAX_OUTPUT_BYTES: u64 = 64 << 10;
/// The name under which Docker stores a login for Docker Hub.
const DOCKER_HUB_KEY: &str = "https://index.docker.io/v1/";

#[derive(Deserialize)]
struct Reply {
    #[serde(alias = "Username")]
    username: String,
    #[serde(alias = "Secret")]
    secret: String,
}

/// Runs `program get` as `user`. The login is empty if the helper has none for `host`.
pub(super) async fn get(
    program: &str,
    host: &str,
    user: Option<&TaskUser>,
) -> Result<AuthConfig, String> {
    if program.contains('/') {
        return Err("a helper's name must not contain '/'".to_owned());
    }
    let server = if host == DOCKER_HUB {
        DOCKER_HUB_KEY
    } else {
        host
    };
    match tokio::time::timeout(TIMEOUT, run_helper(program, server, user)).await {
        Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
            Err("it is not in the agent's PATH".to_owned())
        }
        Ok(reply) => reply.map_err(|error| error.to_string()),
        Err(_) => Err("timed out".to_owned()),
    }
}

async fn run_helper(
    program: &str,
    server: &str,
    user: Option<&TaskUser>,
) -> io::Result<AuthConfig> {
    let mut command = Command::new(program);
    command
        .arg("get")
        .current_dir("/")
        .env_remove("NOTIFY_SOCKET")
        .kill_on_drop(true);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut child = match user {
        Some(user) => spawn_as(command, user)?,
        None => command.spawn()?,
    };
    let mut output = Vec::new();
    if let Some(mut stdin) = child.stdin.take() {
        let _may_not_read = stdin.write_all(server.as_bytes()).await;
    }
    if let Some(stdout) = child.stdout.take() {
        stdout
            .take(MAX_OUTPUT_BYTES)
            .read_to_end(&mut output)
            .await?;
    }
    let status = child.wait().await?;
    match serde_json::from_slice::<Reply>(&output) {
        _ if output.starts_with(b"credentials not found") => Ok(AuthConfig::default()),
        _ if !status.success() => Err(io::Error::other(format!("it failed with {status}"))),
        Ok(reply) if reply.username == "<token>" => Ok(auth("", "", &reply.secret)),
        Ok(reply) => Ok(auth(&reply.username, &reply.secret, "")),
        Err(_) => Err(io::Error::other(
            "it printed no JSON with Username and Secret",
        )),
    }
}

/// A helper may run commands from the user's own settings. It is the first process of a new PID
/// namespace, so none of them outlives it.
#[expect(
    unsafe_code,
    reason = "Command cannot set supplementary groups or namespaces"
)]
fn spawn_as(mut command: Command, user: &TaskUser) -> io::Result<Child> {
    command.env_clear().env("HOME", &user.home);
    command.env("XDG_RUNTIME_DIR", format!("/run/user/{}", user.uid));
    command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    let (uid, gid) = (Uid::from_raw(user.uid), Gid::from_raw(user.gid));
    let groups: Vec<Gid> = user.groups.iter().copied().map(Gid::from_raw).collect();
    let prepare = move || {
        rustix::process::setsid()?;
        become_user(uid, gid, &groups)?;
        Ok(set_no_new_privs(true)?)
    };
    // SAFETY: the closure only makes system calls.
    unsafe { command.pre_exec(prepare) };
    let runtime = tokio::runtime::Handle::current();
    on_own_thread(|| {
        let _inside = runtime.enter();
        // SAFETY: only unsharing the descriptor table is unsafe.
        unsafe { unshare_unsafe(UnshareFlags::NEWPID) }?;
        command.spawn()
    })
}
