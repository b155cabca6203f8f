//! The batch framework: jobs and arrays, on the public SDK only.
//!
//! [`queue`] is pure and holds every rule; this shell talks. Its queue lives in the broker's store
//! for frameworks, so it keeps no disk and may be killed at any moment: started again anywhere, it
//! reads the store, compares with the snapshot of its runs, and goes on. It holds no offers beyond
//! the moment it takes to fill them.

pub mod array;
pub mod dependency;
pub mod details;
pub mod element;
pub mod input;
pub mod job;
pub mod queue;
pub mod records;
pub mod retry;

mod demand;
mod executors;
mod launcher;
mod lines;
mod plan;
mod script;
mod service;
mod shell;
mod signals;
mod spec;
#[cfg(test)]
mod tests;
mod time_limit;
mod watching;

use std::future::Future;
use std::pin::Pin;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mete_proto::batch::v1::batch_service_server::BatchServiceServer;
use mete_proto::batch::v1::executor_service_server::ExecutorServiceServer;
use mete_sdk::model::Timestamp;
use mete_sdk::{Error, Session, SessionConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio_stream::Stream;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::server::Connected;

use crate::executors::Executors;
use crate::service::{Api, Shared};
use crate::shell::Shell;

/// What the framework needs to know.
#[derive(Clone, Debug)]
pub struct Config {
    /// How it presents itself; its service address is set from the listener when empty.
    pub session: SessionConfig,
    /// The clock of pauses and of what users are told.
    pub clock: fn() -> Timestamp,
    /// What happens to jobs on a node that stays unreachable.
    pub lost_nodes: queue::LostNodes,
}

impl Config {
    /// The usual settings: name `batch`, these masters and roles, the machine's clock.
    #[must_use]
    pub fn new(masters: Vec<String>, roles: Vec<String>) -> Self {
        let first = roles.first().cloned().unwrap_or_else(|| "batch".to_owned());
        let mut session = SessionConfig::new(masters, "batch", &first);
        if !roles.is_empty() {
            session.roles = roles;
        }
        Self {
            session,
            clock: wall_clock,
            lost_nodes: queue::LostNodes::default(),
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
/// Why the session is over, or why the store cannot be read.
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
    let (session, running) = open(config, TcpListenerStream::new(listener))?;
    tokio::select! {
        result = running => result,
        () = shutdown => {
            session.disconnect().await;
            Ok(())
        }
    }
}

/// The session of a framework that runs as long as the future beside it is awaited; users come from
/// `incoming`. Must be called within a tokio runtime.
///
/// # Errors
/// [`Error::Invalid`] as [`Session::open`]; the future gives why the session is over, or why the
/// store cannot be read.
pub fn open<I, C, E>(
    config: Config,
    incoming: I,
) -> Result<(Session, impl Future<Output = Result<(), Error>>), Error>
where
    I: Stream<Item = Result<C, E>>,
    C: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
    C::ConnectInfo: Clone + Send + Sync + 'static,
    E: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let roles = config.session.roles.clone();
    let (session, events) = Session::open(config.session)?;
    let (shared, commands) = Shared::new(session.clone(), roles, config.clock);
    let api = BatchServiceServer::new(Api::new(shared.clone()))
        .max_decoding_message_size(service::MOST_BYTES.saturating_add(input::MOST_BYTES))
        .max_encoding_message_size(service::MOST_BYTES);
    let mut routes = tonic::service::Routes::builder();
    let executors = ExecutorServiceServer::new(Executors::new(shared.clone()));
    routes.add_service(api).add_service(executors);
    let served = [
        "mete.batch.v1.BatchService",
        "mete.batch.v1.ExecutorService",
    ];
    if let Err(error) = mete_proto::standard::add(&mut routes, &served) {
        tracing::error!(%error, "no reflection: the descriptors cannot be read");
    }
    let serving = tonic::transport::Server::builder()
        .add_routes(routes.routes())
        .serve_with_incoming(incoming);
    let shell = Shell::new(session.clone(), shared, config.clock, config.lost_nodes);
    let opened = session.clone();
    let running = async move {
        let ended = tokio::select! {
            result = shell.run(events, commands) => result,
            result = serving => result.map_err(Error::handler),
        };
        // A framework that has ended by itself leaves no stream behind on which nobody listens.
        session.sever();
        ended
    };
    Ok((opened, running))
}
