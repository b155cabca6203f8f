//! Active/standby failover. The active process's stream to the leader serves as its lease: a
//! standby takes over when the masters record the framework as disconnected.
//!
//! That only sets the timing. Subscribing fences the older incarnation, so if two standbys take
//! over at once, the earlier one is superseded and stands by again.

use std::sync::Arc;
use std::time::Duration;

use mete_common::metrics;
use mete_sdk::{Code, Error, Reason};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::shared::recovery::Phase;
use crate::shared::{Command, Shared};
use crate::site::registration::{client, find};
use crate::{Config, MAINTAIN_INTERVAL};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the active process has to reopen a broken stream.
const TAKEOVER_DELAY: Duration = Duration::from_secs(1);

/// A process without a master releases its executors after this time. It outlasts an election, and
/// ends well before a successor gives those executors up.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the event loop may take to respond.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until no process of this framework is active. Adds the masters that it learns of to
/// `config`.
///
/// # Errors
/// [`Error::TornDown`] if the framework is removed meanwhile, or [`Error::Denied`].
pub async fn stand_by(config: &mut Config) -> Result<(), Error> {
    let Some(credentials) = config.credentials.clone() else {
        return until_vacant(config).await;
    };
    tokio::select! {
        vacant = Box::pin(until_vacant(config)) => vacant,
        never = Box::pin(credentials.maintain(MAINTAIN_INTERVAL)) => never,
    }
}

async fn until_vacant(config: &mut Config) -> Result<(), Error> {
    let (readiness, current) = watch::channel(Err("not connected to a master".to_owned()));
    let _readiness = metrics::readiness(move || current.borrow().clone());
    let _metrics = metrics::source(|samples| crate::shared::metrics::report_active(samples, false));
    let mut cluster = client(config);
    let (mut is_known, mut vacant_since) = (false, None);
    loop {
        let found = find(&mut cluster, config).await;
        let state = found
            .as_ref()
            .map(drop)
            .map_err(|error| format!("not connected to a master: {}", error.with_causes()));
        if readiness.send_replace(state.clone()) != state
            && let Err(why) = state
        {
            tracing::warn!(why, "the standby cannot watch the active process");
        }
        match found {
            Ok(None) if is_known => return Err(Error::TornDown),
            Ok(None) => return Ok(()),
            Ok(Some(row)) => {
                let roles = &config.session.roles;
                if !is_known
                    && !config.roles.all
                    && let Some(role) = row.roles.iter().find(|it| !roles.contains(it))
                {
                    tracing::warn!(
                        role,
                        "the framework has a role that this standby would not serve"
                    );
                }
                is_known = true;
                if row.state == "connected" {
                    vacant_since = None;
                } else if vacant_since.get_or_insert_with(Instant::now).elapsed() >= TAKEOVER_DELAY
                {
                    return Ok(());
                }
            }
            Err(error) if error.code() == Code::Denied => {
                return Err(Error::Denied(Reason::new(Code::Denied, error.to_string())));
            }
            Err(_) => vacant_since = None,
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Closes the session when the process has lost the masters or its event loop is stuck. It still
/// answers keepalives then, so its clients would not look for a successor.
pub(crate) async fn watchdog(shared: Arc<Shared>) {
    let isolated = async {
        let mut connected_at = Instant::now();
        while connected_at.elapsed() < ISOLATION_TIMEOUT {
            sleep(POLL_INTERVAL).await;
            if shared.is_connected() {
                connected_at = Instant::now();
            }
        }
    };
    let stalled = async {
        shared.until(Phase::is_loaded).await;
        while timeout(STALL_TIMEOUT, ping(&shared)).await.is_ok() {
            sleep(MAINTAIN_INTERVAL).await;
        }
    };
    let why = tokio::select! {
        () = isolated => "no master answers",
        () = stalled => "the event loop does not respond",
    };
    tracing::warn!(why, "stepping down");
    shared.session.sever();
}

async fn ping(shared: &Shared) {
    let (reply, handled) = oneshot::channel();
    if shared.commands().send(Command::Ping(reply)).await.is_ok() {
        let _dropped = handled.await;
    }
}
