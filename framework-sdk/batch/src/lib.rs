//! The batch framework's server: a Slurm-like scheduler for jobs, arrays, gangs and sessions, built
//! on the public SDK. What its clients need is in `mete-jobs`.
//!
//! [`queue`] is a pure state machine that holds all the rules, and an event loop does its I/O. The
//! queue is persisted in the broker's framework store, so the process may be killed at any moment.
//! On restart it reads the store and reconciles it with the broker's snapshot of its runs. It
//! answers offers immediately and never holds them. Ended jobs move on to a [`Database`].

mod admission;
mod allocation;
mod event_loop;
mod history;
mod job;
mod launch;
pub mod queue;
mod records;
mod refused;
mod service;
pub mod sessions;
mod shared;
mod site;
pub mod standby;
#[cfg(test)]
mod tests;

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mete_client::security::{Credentials, Guard};
use mete_proto::batch::v1::batch_service_server::BatchServiceServer;
use mete_proto::batch::v1::executor_service_server::ExecutorServiceServer;
use mete_sdk::model::Timestamp;
use mete_sdk::{Error, Session, SessionConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tonic::transport::server::Connected;

use crate::event_loop::EventLoop;
pub use crate::history::{Database, Error as HistoryError};
pub use crate::queue::mail::message::is_address;
use crate::service::Api;
use crate::service::executor_service::Executors;
use crate::shared::{Settings, Shared};
pub use crate::site::hook::HookSettings;
pub use crate::site::mail::MailSettings;
pub use crate::site::roles::RoleSettings;
pub use crate::site::slurm::SlurmSettings;

/// How often the certificate and the masters' addresses are checked.
const MAINTAIN_INTERVAL: Duration = Duration::from_secs(5);

/// The masters treat a failover timeout above ten years as none.
const NEVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The framework's settings.
#[derive(Clone, Debug)]
pub struct Config {
    /// The SDK session's settings. An empty service address is filled in from the listener.
    pub session: SessionConfig,
    /// This host's clock. The cluster's time overrides it, if the masters send one.
    pub clock: fn() -> Timestamp,
    /// What happens to jobs on a node that stays unreachable.
    pub lost_nodes: queue::LostNodes,
    /// The framework's credentials in a secure cluster. They replace the session's dialer.
    pub credentials: Option<Credentials>,
    /// Whether to end with [`Error::Closed`] when this process cannot do its work, so that a
    /// [`standby`] takes over.
    pub steps_down: bool,
    /// Further roles that jobs may use, and the Slurm names of roles.
    pub roles: RoleSettings,
    /// The site's program that reviews each job.
    pub hook: HookSettings,
    /// The site's program that sends mail about jobs.
    pub mail: MailSettings,
    /// How Slurm's commands and their jobs behave.
    pub slurm: SlurmSettings,
    /// The size of the queue.
    pub limits: queue::Limits,
    /// Where ended jobs are kept for good. Without one, they are gone once they leave the queue.
    pub history: Option<Database>,
    /// The roles that the previous process was subscribed to.
    previous_roles: Vec<String>,
}

impl Config {
    /// The defaults: the name `batch` and the system clock.
    #[must_use]
    pub fn new(masters: Vec<String>, roles: Vec<String>) -> Self {
        let first = roles.first().cloned().unwrap_or_else(|| "batch".to_owned());
        let mut session = SessionConfig::new(masters, "batch", &first);
        session.failover_timeout = Some(NEVER);
        if !roles.is_empty() {
            session.roles = roles;
        }
        Self {
            session,
            clock: wall_clock,
            lost_nodes: queue::LostNodes::default(),
            credentials: None,
            steps_down: false,
            roles: RoleSettings::default(),
            hook: HookSettings::default(),
            mail: MailSettings::default(),
            slurm: SlurmSettings::default(),
            limits: queue::Limits::default(),
            history: None,
            previous_roles: Vec::new(),
        }
    }
}

fn wall_clock() -> Timestamp {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or(Duration::ZERO);
    Timestamp(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Runs the framework until `shutdown`; its tasks are left alone.
///
/// # Errors
/// The session ended, or the store cannot be read.
pub async fn run(
    config: Config,
    listener: TcpListener,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), Error> {
    run_boxed(config, listener, Box::pin(shutdown)).await
}

/// Not generic, not async and not inlined, so the daemon is compiled once, in this crate, instead
/// of once for each caller in the caller's crate.
#[inline(never)]
fn run_boxed<'a>(
    config: Config,
    listener: TcpListener,
    shutdown: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
) -> Pin<Box<dyn Future<Output = Result<(), Error>> + Send + 'a>> {
    Box::pin(run_until(config, listener, shutdown))
}

async fn run_until(
    mut config: Config,
    listener: TcpListener,
    shutdown: impl Future<Output = ()>,
) -> Result<(), Error> {
    if config.session.service_address.is_empty() {
        let address = listener.local_addr().map_err(Error::handler)?;
        config.session.service_address = address.to_string();
    }
    let mut shutdown = std::pin::pin!(shutdown);
    if config.roles.all {
        tokio::select! {
            () = Box::pin(site::roles::recall(&mut config)) => {}
            () = &mut shutdown => return Ok(()),
        }
    }
    let (session, running) = open(config, mete_client::incoming(listener))?;
    tokio::select! {
        result = running => result,
        () = shutdown => {
            session.disconnect().await;
            Ok(())
        }
    }
}

/// Opens the session and returns it with the future that runs the framework, serving the
/// connections from `incoming`. Must be called within a tokio runtime.
///
/// # Errors
/// [`Error::Invalid`], as for [`Session::open`]. The future fails when the session ends or the
/// store cannot be read.
pub fn open<I, C, E>(
    mut config: Config,
    incoming: I,
) -> Result<(Session, impl Future<Output = Result<(), Error>>), Error>
where
    I: Stream<Item = Result<C, E>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let roles = site::roles::Roles::new(&mut config);
    let credentials = config.credentials.take();
    if let Some(credentials) = &credentials {
        config.session.dial = credentials.dialer();
        if credentials.masters().is_empty() {
            credentials.learn_masters(&config.session.masters);
        }
    }
    let site = site::SiteCache::new(config.session.dial.clone());
    let hook = site::hook::Hook::new(config.hook);
    let name = config.session.name.clone();
    let history = config.history.map(|it| history::History::new(it, name));
    let (session, events) = Session::open_with_waiting(config.session)?;
    let (shared, commands) = Shared::new(
        session.clone(),
        roles,
        site,
        hook,
        history,
        Settings {
            clock: config.clock,
            mail: config.mail,
            slurm: config.slurm,
        },
        credentials.clone(),
    );
    let api = BatchServiceServer::new(Api::new(shared.clone()))
        .max_decoding_message_size(service::MAX_BYTES.saturating_add(job::input::MAX_BYTES))
        .max_encoding_message_size(service::MAX_BYTES);
    let mut routes = tonic::service::Routes::builder();
    let executors = ExecutorServiceServer::new(Executors::new(shared.clone()));
    routes.add_service(api).add_service(executors);
    let served = [
        "mete.batch.v1.BatchService",
        "mete.batch.v1.ExecutorService",
    ];
    if let Err(error) = mete_proto::standard::add(&mut routes, &served) {
        tracing::error!(%error, "gRPC reflection is disabled: cannot read the descriptors");
    }
    let serving = mete_client::Server::new(routes.routes())
        .guarded(credentials.clone().map(Guard::new))
        .serve(incoming);
    let maintaining = Box::pin(async move {
        match credentials {
            Some(credentials) => credentials.maintain(MAINTAIN_INTERVAL).await,
            None => std::future::pending().await,
        }
    });
    let registrations = shared::metrics::register(&shared);
    // The watchdog has its own task, so that a blocked event loop does not block it.
    let mut watchdog = tokio::task::JoinSet::new();
    if config.steps_down {
        watchdog.spawn(standby::watchdog(shared.clone()));
    }
    let event_loop = EventLoop::new(
        session.clone(),
        shared.clone(),
        config.lost_nodes,
        config.limits,
    );
    let opened = session.clone();
    let running = async move {
        let _registrations = registrations;
        let ended = tokio::select! {
            Some(_) = watchdog.join_next() => Err(Error::Closed),
            result = event_loop.run(events, commands) => result,
            result = serving => result.map_err(Error::handler),
            never = Box::pin(shared.maintain_roles()) => never,
            never = maintaining => never,
        };
        // Close the stream to the master, because nothing reads it any more.
        session.sever();
        ended
    };
    Ok((opened, running))
}
