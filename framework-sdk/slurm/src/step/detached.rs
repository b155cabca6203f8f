//! A helper that outlives the agent. `srun` reaches it through an exec command, the relay, which
//! starts it and copies bytes to its socket. A new relay continues where the last one stopped.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Duration;

use mete_jobs::step_helper::{self, ARGUMENT, Sender};
use mete_proto::exec::STEP_HELPER;
use tokio::io::{AsyncWriteExt, copy};
use tokio::net::{UnixListener, UnixStream};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::absence::{Absence, CHECK_INTERVAL};
use super::helper;
use super::registry::Registry;
use super::resume::Channel;
use super::streams::{reader, writer};
use super::wire::{Reply, Request};

/// The relay's modes. Each is followed by a name that is unique to `srun`.
pub const START: &str = "start";
/// Like [`START`], but for a helper that must exist.
pub const RESUME: &str = "resume";

/// The mode of the helper itself, whose stdin is its listening socket.
pub(super) const SERVE: &str = "serve";

/// How long a helper that has finished tries to tell `srun`.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

fn socket_name(name: &str) -> String {
    format!("{name}.socket")
}

/// Answers the first request, and then copies.
pub(super) async fn relay(registry: &Registry, name: &str, may_start: bool) -> io::Result<()> {
    // The tasks' output must flow while the job stops.
    helper::ignore_signals()?;
    drop(signal(SignalKind::terminate())?);
    let mut stdin = reader(io::stdin().as_fd().try_clone_to_owned()?)?;
    let mut stdout = writer(io::stdout().as_fd().try_clone_to_owned()?)?;
    step_helper::receive::<Request>(&mut stdin).await?;
    let (_directory, path) = registry.short_path(&socket_name(name))?;
    if may_start && !path.exists() {
        let listener = std::os::unix::net::UnixListener::bind(&path)?;
        // The shim adopts it when the relay exits.
        Command::new("/proc/self/exe")
            .arg0(STEP_HELPER)
            .args([ARGUMENT, SERVE, name])
            .process_group(0)
            .stdin(OwnedFd::from(listener))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(drop)?;
    }
    let Ok(mut socket) = UnixStream::connect(&path).await else {
        return stdout
            .write_all(&step_helper::frame(&Reply::Gone, &[]))
            .await;
    };
    stdout
        .write_all(&step_helper::frame(&Reply::Resumable, &[]))
        .await?;
    let (mut replies, mut requests) = socket.split();
    let forward = async {
        match copy(&mut stdin, &mut requests).await {
            Ok(_) => Ok(0),
            // The helper has exited, but its last replies are still to be copied.
            Err(_) => std::future::pending().await,
        }
    };
    tokio::select! {
        copied = copy(&mut replies, &mut stdout) => copied.map(drop),
        ended = forward => ended.map(drop),
    }
}

/// Runs the helper until `srun` closes the stream, or has been away for too long.
pub(super) async fn serve(registry: Registry, name: &str) -> io::Result<()> {
    let listener =
        std::os::unix::net::UnixListener::from(io::stdin().as_fd().try_clone_to_owned()?);
    listener.set_nonblocking(true)?;
    let (_directory, path) = registry.short_path(&socket_name(name))?;
    let (channel, replies, requests) = Channel::new();
    let (replies, is_over) = (Sender::new(replies), watch::Sender::new(false));
    let connections = accept(
        UnixListener::from_std(listener)?,
        channel,
        is_over.subscribe(),
    );
    let mut connections = mete_client::spawn(connections);
    let serving = helper::serve(registry, requests, replies.clone(), &is_over);
    // At the timeout, the end of this process makes the shim record the step as lost.
    let served = tokio::select! {
        served = serving => served,
        Ok(Err(_late)) = &mut connections => std::process::exit(1),
    };
    drop(std::fs::remove_file(path));
    replies.close();
    is_over.send_replace(true);
    if !connections.is_finished() {
        let _late = timeout(CLOSE_TIMEOUT, connections).await;
    }
    served
}

/// Serves one connection at a time. A new one replaces the last, which may only seem open.
/// `is_over` says that nothing is left to wait for.
async fn accept(
    listener: UnixListener,
    mut channel: Channel,
    mut is_over: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut next = None;
    loop {
        let mut stream = match next.take() {
            Some(stream) => stream,
            None => tokio::select! {
                accepted = listener.accept() => accepted?.0,
                () = client_timeout() => return Err(io::ErrorKind::TimedOut.into()),
                _ = is_over.wait_for(|it| *it) => return Ok(()),
            },
        };
        let (reader, writer) = stream.split();
        tokio::select! {
            outcome = channel.run(writer, reader) => if outcome.is_ok() {
                return Ok(());
            },
            accepted = listener.accept() => next = Some(accepted?.0),
        }
    }
}

async fn client_timeout() {
    let mut absence = Absence::begin();
    while !absence.is_too_long() {
        sleep(CHECK_INTERVAL).await;
    }
}
