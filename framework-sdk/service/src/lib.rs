//! The service framework: keeps N long-running tasks of each kind alive.
//!
//! It is a thin configuration layer over [`mete_sdk::TaskPool`] and uses only the public SDK. It
//! stores nothing: after a restart with the same configuration it adopts its tasks by their labels
//! and starts none twice.

use std::future::Future;
use std::time::Duration;

use mete_sdk::model::Span;
use mete_sdk::{Claim, PoolHandle, Result, Runner, SessionConfig, TaskPool, TaskSpec, Wanted};

/// How often the pool checks for expired restart backoffs.
const TICK: Duration = Duration::from_millis(500);

/// One kind of long-running task.
#[derive(Clone, Debug)]
pub struct Service {
    /// The kind's name; its tasks are named after it.
    pub name: String,
    /// How many run at the same time.
    pub count: u32,
    /// The resources of each task.
    pub claim: Claim,
    /// The spec of each task.
    pub task: TaskSpec,
}

/// The framework's configuration.
#[derive(Clone, Debug)]
pub struct Config {
    /// The masters' addresses, as `host:port`.
    pub masters: Vec<String>,
    /// The framework's name.
    pub name: String,
    /// The role that is charged.
    pub role: String,
    /// How long its tasks keep running while it is disconnected.
    pub failover_timeout: Span,
    /// See [`TaskPool::start_first`].
    pub start_first: bool,
    /// What to keep running.
    pub services: Vec<Service>,
}

impl Config {
    /// Validates everything except the master addresses. [`run`] does this too.
    ///
    /// # Errors
    /// [`mete_sdk::Error::Invalid`] with the invalid fields.
    pub fn check(&self) -> Result<()> {
        SessionConfig::new(Vec::new(), &self.name, &self.role).check()?;
        pool(self.services.clone()).map(drop)
    }
}

/// Creates a pool for these services, and a handle to change it. The pool is a
/// [`mete_sdk::Framework`]: pass it to a [`Runner`].
///
/// # Errors
/// A service has an invalid name, claim or spec.
pub fn pool(services: impl IntoIterator<Item = Service>) -> Result<(PoolHandle, TaskPool)> {
    let pool = TaskPool::new();
    let handle = pool.handle();
    for service in services {
        let wanted = Wanted::new(service.count, service.claim, service.task);
        handle.set(&service.name, wanted)?;
    }
    Ok((handle, pool))
}

fn runner(config: &Config) -> Runner {
    Runner::new(config.masters.clone())
        .name(&config.name)
        .role(&config.role)
        .failover_timeout(config.failover_timeout.into())
        .tick(TICK)
}

/// Returns a handle to the pool and a future that runs the framework.
///
/// # Errors
/// A service has an invalid name, claim or spec.
pub fn prepare(config: Config) -> Result<(PoolHandle, impl Future<Output = Result<()>>)> {
    let runner = runner(&config);
    let (handle, pool) = pool(config.services)?;
    Ok((handle, runner.run(pool.start_first(config.start_first))))
}

/// Runs the framework until `shutdown`, then flushes its acknowledgements and leaves its tasks
/// running.
///
/// # Errors
/// As [`prepare`], or the error that ended the session.
pub async fn run(config: Config, shutdown: impl Future<Output = ()> + Send) -> Result<()> {
    let runner = runner(&config);
    let (handle, pool) = pool(config.services)?;
    let _readiness = mete_common::metrics::readiness(move || {
        let is_ready = handle.is_connected().then_some(());
        is_ready.ok_or_else(|| "not connected to a master".to_owned())
    });
    runner
        .run_until(pool.start_first(config.start_first), shutdown)
        .await
}
