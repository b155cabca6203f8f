//! What runs beside every daemon: the monitoring endpoints, systemd's notifications and the SIGHUP
//! handler.

use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::{Duration, Instant};

use mete_cli::error::Outcome;
use mete_common::metrics;
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::JoinSet;

use super::{address_of, bind_flag, endpoints, raise_file_limit};

/// A daemon that waits for another counts as started after this time, or `systemctl start` of the
/// first of three masters would fail.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);
const STATUS_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a daemon, with the monitoring endpoints on `address` if that is set.
///
/// # Errors
/// The address cannot be bound, or the daemon fails.
pub async fn supervised(
    daemon: &'static str,
    address: Option<&str>,
    running: impl Future<Output = Outcome>,
) -> Outcome {
    let _tasks = start(daemon, address).await?;
    running.await
}

async fn start(daemon: &'static str, address: Option<&str>) -> Outcome<JoinSet<!>> {
    raise_file_limit();
    let mut tasks = JoinSet::new();
    if let Ok(mut hangups) = signal(SignalKind::hangup()) {
        tasks.spawn(async move {
            while hangups.recv().await.is_some() {
                tracing::warn!("ignored SIGHUP; restart the daemon to apply new settings");
            }
            std::future::pending().await
        });
    }
    if let Some(address) = address {
        let listener = bind_flag("metrics", address, true).await?;
        tracing::info!(target: "mete::event", address = address_of(&listener), "serving metrics");
        metrics::enable();
        tasks.spawn(endpoints::serve(daemon, listener));
    }
    if let Ok(socket) = std::env::var("NOTIFY_SOCKET") {
        tasks.spawn(notify_systemd(socket));
    }
    Ok(tasks)
}

/// Reports the start, and keeps the unit's status line equal to `/readyz`.
async fn notify_systemd(socket: String) -> ! {
    let (start, mut reported) = (Instant::now(), None);
    loop {
        if let Ok(ready) = tokio::task::spawn_blocking(metrics::check_ready).await
            && (ready.is_ok() || start.elapsed() >= START_TIMEOUT)
            && reported.as_ref() != Some(&ready)
        {
            let status = match &ready {
                Ok(()) => "ready".to_owned(),
                Err(why) => format!("not ready: {}", why.replace(char::is_control, " ")),
            };
            if let Err(error) = send(&socket, &format!("READY=1\nSTATUS={status}")) {
                tracing::warn!(%error, socket, "cannot notify systemd");
            }
            reported = Some(ready);
        }
        tokio::time::sleep(
            reported
                .as_ref()
                .map_or(START_POLL_INTERVAL, |_| STATUS_INTERVAL),
        )
        .await;
    }
}

fn send(socket: &str, message: &str) -> std::io::Result<usize> {
    let address = match socket.strip_prefix('@') {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(socket),
    };
    let sender = UnixDatagram::unbound()?;
    sender.set_write_timeout(Some(STATUS_INTERVAL))?;
    sender.send_to_addr(message.as_bytes(), &address?)
}
