//! Layer 2: runs a [`Framework`] by opening its session, calling its handlers and cleaning up.
//!
//! The runner exits when the framework is torn down, a newer process takes over, the cluster is
//! restored, a task name is invalid or it is asked to stop. Only teardown kills tasks. It recovers
//! from leader loss, handler errors and panics.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use crate::client::SharedDial;
use crate::config::SessionConfig;
use crate::error::{Error, Result};
use crate::framework::Framework;
use crate::session::Session;

mod handlers;
mod redelivery;

use handlers::Handlers;

const DEFAULT_MASTER: &str = "127.0.0.1:7443";

/// Builds and runs a framework.
#[derive(Clone, Debug)]
pub struct Runner {
    config: SessionConfig,
    tick: Option<Duration>,
}

impl Runner {
    /// Reads comma-separated master addresses from `METE_MASTER`. Defaults to `127.0.0.1:7443`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the variable is set and is not a list of `host:port`.
    pub fn from_env() -> Result<Self> {
        match std::env::var("METE_MASTER") {
            Ok(text) => Ok(Self::new(parse_masters(&text)?)),
            Err(std::env::VarError::NotPresent) => Ok(Self::new(vec![DEFAULT_MASTER.to_owned()])),
            Err(std::env::VarError::NotUnicode(_)) => {
                Err(Error::field("METE_MASTER", "is not valid UTF-8"))
            }
        }
    }

    /// Creates a runner for these masters (`host:port`). One is enough to discover the others.
    #[must_use]
    pub fn new(masters: Vec<String>) -> Self {
        let mut config = SessionConfig::new(masters, "", "");
        config.roles.clear();
        Self { config, tick: None }
    }

    /// Sets the framework's name. With its principal, it identifies the framework across restarts.
    #[must_use]
    pub fn name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.config.name);
        self
    }

    /// Adds a role that grants may be charged to. Call it once per role.
    #[must_use]
    pub fn role(mut self, role: &str) -> Self {
        self.config.roles.push(role.to_owned());
        self
    }

    /// Sets how long tasks keep running while the framework is disconnected. The default is 7 days.
    #[must_use]
    pub fn failover_timeout(mut self, timeout: Duration) -> Self {
        self.config.failover_timeout = Some(timeout);
        self
    }

    /// Tears the framework down, killing its tasks, when its event stream closes.
    #[must_use]
    pub fn ephemeral(mut self) -> Self {
        self.config.ephemeral = true;
        self.config.failover_timeout = None;
        self
    }

    /// Requests plain offers: whole-node offers that need no claim.
    #[must_use]
    pub fn plain_offers(mut self) -> Self {
        self.config.plain_offers = true;
        self
    }

    /// Adds a label for display. The master does not interpret it.
    #[must_use]
    pub fn label(mut self, name: &str, value: &str) -> Self {
        self.config.labels.insert(name.to_owned(), value.to_owned());
        self
    }

    /// Advertises the `host:port` of the framework's own API.
    #[must_use]
    pub fn service_address(mut self, address: &str) -> Self {
        address.clone_into(&mut self.config.service_address);
        self
    }

    /// Calls `tick` at this interval.
    #[must_use]
    pub fn tick(mut self, every: Duration) -> Self {
        self.tick = Some(every.max(Duration::from_millis(1)));
        self
    }

    /// Sets the dialer that opens connections. The default uses TCP.
    #[must_use]
    pub fn dial(mut self, dial: SharedDial) -> Self {
        self.config.dial = dial;
        self
    }

    /// Runs until the framework is torn down or superseded, or the process receives Ctrl-C or
    /// SIGTERM. On a signal it disconnects and leaves its tasks running.
    ///
    /// # Errors
    /// [`Error::Superseded`], `Error::Restored`, [`Error::TornDown`] if someone else tore it down,
    /// or [`Error::Invalid`] or [`Error::Denied`] if the master refuses the registration.
    /// [`Error::Invalid`] also if [`crate::Offers::launch`] gets an invalid task name.
    pub async fn run<F: Framework>(self, framework: F) -> Result<()> {
        self.run_until(framework, shutdown_signal()).await
    }

    /// Like [`Runner::run`], but stops when `stop` completes instead of on a signal.
    ///
    /// # Errors
    /// As [`Runner::run`].
    pub async fn run_until<F: Framework>(
        self,
        framework: F,
        stop: impl Future<Output = ()> + Send,
    ) -> Result<()> {
        let (session, events) = Session::open_with_waiting(self.config)?;
        Handlers::new(framework, session, events, self.tick)
            .run(stop)
            .await
    }

    /// Like [`Runner::run_until`], but spawns a tokio task and returns the session immediately.
    ///
    /// # Errors
    /// [`Error::Invalid`] as [`Session::open`].
    pub fn spawn<F: Framework>(
        self,
        framework: F,
        stop: impl Future<Output = ()> + Send + 'static,
    ) -> Result<(Session, tokio::task::JoinHandle<Result<()>>)> {
        let (session, events) = Session::open_with_waiting(self.config)?;
        let handlers = Handlers::new(framework, session.clone(), events, self.tick);
        Ok((session, mete_client::spawn(handlers.run(stop))))
    }

    /// Returns the dialer, to share with other clients of the same masters.
    #[must_use]
    pub fn shared_dial(&self) -> SharedDial {
        Arc::clone(&self.config.dial)
    }
}

/// Reads `host:port` addresses joined by commas.
fn parse_masters(text: &str) -> Result<Vec<String>> {
    let masters: Vec<String> = text
        .split(',')
        .map(str::trim)
        .filter(|address| !address.is_empty())
        .map(str::to_owned)
        .collect();
    let bad = masters.iter().find(|address| {
        let port = address
            .rsplit_once(':')
            .map(|(_, port)| port.parse::<u16>());
        !matches!(port, Some(Ok(_)))
    });
    if let Some(bad) = bad {
        let fault = format!("'{bad}' is not host:port");
        return Err(Error::field("METE_MASTER", fault));
    }
    if masters.is_empty() {
        return Err(Error::field("METE_MASTER", "is set but names no master"));
    }
    Ok(masters)
}

/// Completes at Ctrl-C or SIGTERM.
async fn shutdown_signal() {
    let interrupt = tokio::signal::ctrl_c();
    #[cfg(unix)]
    {
        use tokio::signal::unix::{SignalKind, signal};
        if let Ok(mut terminate) = signal(SignalKind::terminate()) {
            tokio::select! {
                _ = interrupt => {}
                _ = terminate.recv() => {}
            }
            return;
        }
    }
    if interrupt.await.is_err() {
        // Signals are unavailable, so the framework keeps running.
        std::future::pending::<()>().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn master_list_is_validated() {
        let masters = parse_masters("m1:7443, m2:7443,").expect("two");
        assert_eq!(masters, ["m1:7443", "m2:7443"]);
        for bad in ["", ",", "m1", "m1:port", "m1:99999"] {
            let error = parse_masters(bad).expect_err(bad);
            assert!(error.to_string().contains("METE_MASTER"), "{error}");
        }
    }
}
