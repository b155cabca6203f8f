//! Starts a master: opens the store, spawns its threads and serves the listeners.
//!
//! A dedicated thread drives the event loop on real clocks ([`spawn_thread`]). Tests run the same
//! loop as a task on tokio's paused clock (`run_loop`). Services reach the loop only through a
//! [`Handle`].

mod probe;

use std::future::Future;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};

use mete_client::peer::{Sorted, sort};
use mete_client::security::{Credentials, Guard};
use mete_client::{Dialer, Server};
use mete_model::{Code, Timestamp};
use mete_proto::gathered::Gathered;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior};
use tokio_stream::wrappers::ReceiverStream;
use tokio_stream::{Stream, StreamExt as _};
use tonic::service::Routes;
use tonic::transport::server::Connected;
use uuid::Uuid;

use crate::admin::Feed;
use crate::background::lower_priority;
use crate::config::{Config, Storage};
use crate::error::RunError;
use crate::event::{Event, LoopInput, Monotonic, PeerIdentity};
use crate::handle::{Handle, Inbox, channel, max_readers};
use crate::ids::{IdSource, RandomIds};
use crate::machine::StateMachine;
use crate::master::Master;
use crate::output::Output;
use crate::replica::Replica;
use crate::rpc;
use crate::security::host::Host;
use crate::store::{Fault, LogStore, MemoryDisk, MemoryStore, Settings, SledStore};
use crate::transport::{Links, PeerContext};
use probe::Prober;

/// Maximum events per iteration. They share one flush.
const MAX_EVENTS_PER_TURN: usize = 4_096;

/// The connect timeout between masters. It is short, so that a dead address delays nothing.
const PEER_CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// How long open calls may take to end when the process ends.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a master listens. All are bound already, so that port 0 works and tests know the port.
#[derive(Debug, Default)]
pub struct Listeners {
    /// For all gRPC: frameworks, agents, operators.
    pub grpc: Vec<TcpListener>,
}

/// The clocks of a loop.
#[derive(Clone, Copy, Debug)]
pub enum Clocks {
    /// The system clocks.
    Real,
    /// The runtime's clock, starting at this wall time, for tests on virtual time.
    Virtual(Timestamp),
}

impl Clocks {
    fn now(self, since_start: Duration) -> Timestamp {
        match self {
            Self::Real => {
                let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
                Timestamp(milliseconds(since.unwrap_or_default()))
            }
            Self::Virtual(start) => start.after(mete_model::Span(milliseconds(since_start))),
        }
    }
}

fn milliseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// A master that is open and not yet running.
#[derive(Debug)]
pub struct Opened {
    master: Master,
    inlet: Inbox,
    handle: Handle,
    feed: Arc<Feed>,
}

impl Opened {
    /// A handle to the event loop. Calls wait until the loop runs.
    #[must_use]
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// The replica, as it was opened.
    #[must_use]
    pub fn replica(&self) -> &Replica<StateMachine> {
        self.master.replica()
    }

    /// Flushes and closes a master that has not run.
    pub fn close(self) -> Result<(), Fault> {
        close(self.master)
    }

    /// Starts the peer transport. Messages use `runtime`, and snapshots the current runtime.
    ///
    /// # Panics
    /// Outside of a runtime.
    pub fn connect(&mut self, runtime: tokio::runtime::Handle, credentials: Option<Credentials>) {
        let dialer = Dialer::new(credentials).connect_timeout(PEER_CONNECT_TIMEOUT);
        let identity = self.master.replica().identity();
        let context = PeerContext {
            handle: self.handle.clone(),
            dial: dialer.clone().peer().shared(),
            bulk: dialer.shared(),
            cluster: identity.cluster,
            own: Arc::new(Mutex::new(PeerIdentity {
                node: identity.node,
                address: self.master.advertised().to_owned(),
                version: env!("CARGO_PKG_VERSION").to_owned(),
                level: self.master.level(),
                store_id: identity.store_id,
            })),
            health: Arc::default(),
        };
        let links = Links::new(context, runtime, tokio::runtime::Handle::current());
        self.master.connect(Box::new(links));
    }

    /// All services of an open master, for any number of listeners. Long reads run on `readers`.
    #[must_use]
    pub fn routes(&self, readers: tokio::runtime::Handle) -> Routes {
        rpc::routes(&self.handle, None, &self.feed, readers)
    }
}

/// Opens the store and rebuilds the state. It blocks, so do not call it on a serving thread.
pub fn open(config: &Config, mint: Box<dyn IdSource>) -> Result<Opened, RunError> {
    config.check()?;
    let store = open_store(config)?;
    open_on(config, store, mint)
}

/// Like [`open`], on an open store, for tests and simulators that own the disk.
pub fn open_on(
    config: &Config,
    store: Box<dyn LogStore>,
    mint: Box<dyn IdSource>,
) -> Result<Opened, RunError> {
    config.check()?;
    let mut master = Master::open(config, store, mint, config.advertise.clone())?;
    let (feed, follower) = Feed::new(config.changes);
    master.follow_with_log(Box::new(follower));
    let (handle, inlet) = channel(config.queue, master.shared_state());
    Ok(Opened {
        master,
        inlet,
        handle,
        feed,
    })
}

/// Bootstraps this founder's store in the directory of `config` and returns the cluster id. All
/// founders must use the same settings and the same `cluster`.
///
/// # Errors
/// [`RunError`]: `STATE_DIRECTORY` if the directory is in use.
pub fn bootstrap(config: &Config, cluster: Option<Uuid>) -> Result<Uuid, RunError> {
    config.check()?;
    let cluster = cluster.unwrap_or_else(|| RandomIds.uuid());
    if let Storage::Directory { path, .. } = &config.storage {
        let store = SledStore::bootstrap(Settings::new(path), cluster.into_bytes(), config.node)?;
        // Opening writes the first snapshot, which records the membership.
        let opened = open_on(config, Box::new(store), Box::new(RandomIds))?;
        opened.close()?;
        drop(SledStore::open(Settings::new(path))?);
    }
    Ok(cluster)
}

/// Creates an empty store for a master that joins a running cluster as `node`. The content is
/// replicated from the leader.
///
/// # Errors
/// [`RunError`]: `STATE_DIRECTORY` if the directory is in use.
pub fn join(path: &Path, cluster: Uuid, node: u64) -> Result<(), RunError> {
    let settings = || Settings::new(path);
    drop(SledStore::bootstrap(
        settings(),
        cluster.into_bytes(),
        node,
    )?);
    drop(SledStore::open(settings())?);
    Ok(())
}

/// Whether the store is that of a single master that has never run. It blocks.
pub fn is_new(config: &Config) -> Result<bool, RunError> {
    let opened = open(config, Box::new(RandomIds))?;
    let replica = opened.replica();
    let is_new = replica.members().is_alone(replica.identity().node)
        && opened.handle.state().revision() == 0;
    opened.close()?;
    Ok(is_new)
}

fn open_store(config: &Config) -> Result<Box<dyn LogStore>, RunError> {
    let cluster = RandomIds.uuid().into_bytes();
    match &config.storage {
        Storage::Memory => {
            let disk = MemoryDisk::new();
            Ok(Box::new(MemoryStore::bootstrap(
                &disk,
                cluster,
                config.node,
            )?))
        }
        Storage::Directory { path, found } => {
            let settings = Settings::new(path);
            if *found && !SledStore::exists(path)? {
                return Ok(Box::new(SledStore::bootstrap(
                    settings,
                    cluster,
                    config.node,
                )?));
            }
            Ok(Box::new(SledStore::open(settings)?))
        }
    }
}

/// Runs a master until `shutdown` is ready: opens the store, drives the loop on a thread of its
/// own, serves every listener.
///
/// # Errors
/// [`RunError`] when it cannot start, or a listener fails. A fault of the disk while running ends
/// the process instead: memory and disk may disagree from then on.
pub async fn run(
    config: Config,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    run_boxed(config, listeners, Box::pin(shutdown)).await
}

/// Not generic, not async and not inlined, so the daemon is compiled once, in this crate, instead
/// of once for each caller in the caller's crate.
#[inline(never)]
fn run_boxed<'a>(
    config: Config,
    listeners: Listeners,
    shutdown: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
) -> Pin<Box<dyn Future<Output = Result<(), RunError>> + Send + 'a>> {
    Box::pin(run_until(config, listeners, shutdown))
}

async fn run_until(
    mut config: Config,
    listeners: Listeners,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), RunError> {
    let security = config.security.clone();
    let addresses = check_listeners(&listeners, config.insecure || security.is_some())?;
    let port = mete_client::address::wildcard_port(&config.advertise);
    if (config.advertise.is_empty() || port.is_some())
        && let Some(mut first) = addresses.first().copied()
    {
        first.set_port(port.unwrap_or(first.port()));
        if first.ip().is_unspecified() {
            config.advertise.clear();
            config.interfaces = mete_client::address::interfaces(first);
        } else {
            config.advertise = first.to_string();
        }
    }
    let opening = tokio::task::spawn_blocking(move || open(&config, Box::new(RandomIds)));
    let mut opened = opening.await.map_err(|error| {
        RunError::new(
            Code::Internal,
            format!("cannot open the store: {error}"),
            "please report this",
        )
    })??;
    let urgent = Threads::for_peers()?;
    let readers = Threads::for_readers()?;
    let handle = opened.handle();
    let host = Host::start(security.as_deref(), handle.clone(), &addresses).await?;
    let (guard, registry) = host
        .as_ref()
        .map(|it| (it.guard.clone(), Arc::clone(&it.registry)))
        .unzip();
    opened.connect(
        urgent.handle(),
        registry.as_ref().map(|it| it.credentials.clone()),
    );
    let routes = rpc::routes(&handle, registry, &opened.feed, readers.handle());
    let _metrics = crate::metrics::register(&handle, Arc::clone(&opened.feed));
    let sampling = opened.feed.utilization.clone().record(handle.clone());
    readers.handle().spawn(sampling);
    let (thread, loop_ended) = spawn_thread(opened)?;
    let (end, ended) = watch::channel(false);
    let mut servers = tokio::task::JoinSet::new();
    for listener in listeners.grpc {
        let Sorted {
            peers,
            others,
            accepting,
        } = urgent.sort(listener)?;
        servers.spawn(async {
            let _ = accepting.await;
            Ok(())
        });
        let peers = ReceiverStream::new(peers);
        let peers = serve(
            routes.clone(),
            guard.clone().map(Guard::masters_only),
            peers,
            wait_for(ended.clone()),
        );
        servers.spawn_on(peers, &urgent.handle());
        // Connections are registered with this runtime as they arrive.
        let others = ReceiverStream::new(others).map(TcpStream::from_std);
        servers.spawn(serve(
            routes.clone(),
            guard.clone(),
            others,
            wait_for(ended.clone()),
        ));
    }
    tracing::info!(?addresses, "master ready");
    let maintenance = async {
        match &host {
            Some(host) => host.run().await,
            None => std::future::pending().await,
        }
    };
    let failed = tokio::select! {
        () = shutdown => None,
        never = maintenance => never,
        // It ends by itself only when this master was removed.
        _ = loop_ended => None,
        Some(served) = servers.join_next() => Some(served),
    };
    handle.stop().await;
    // The loop ends every stream; then the servers have nothing to wait for.
    let joined = tokio::task::spawn_blocking(move || thread.join()).await;
    end.send_replace(true);
    let drained = async { while servers.join_next().await.is_some() {} };
    if tokio::time::timeout(SHUTDOWN_TIMEOUT, drained)
        .await
        .is_err()
    {
        tracing::warn!("aborted the calls that were still open at shutdown");
    }
    combine_results(joined.ok().and_then(Result::ok), failed)
}

/// The result of serving a listener.
type Served = Result<Result<(), tonic::transport::Error>, tokio::task::JoinError>;

/// Combines the results of the event loop (`None` if its thread failed) and of a listener.
fn combine_results(ended: Option<Ended>, failed: Option<Served>) -> Result<(), RunError> {
    let internal = |detail: String| {
        let advice = "see the master's log";
        Err(RunError::new(Code::Internal, detail, advice))
    };
    match ended {
        Some(Ended::Stopped) => {}
        Some(Ended::Removed { by }) => {
            let source = by.map_or_else(String::new, |by| format!(", according to master {by}"));
            return Err(RunError::new(
                Code::MasterRemoved,
                format!("this master is not a member of its cluster any more{source}"),
                "see the master's log for the reason, and mete help MASTER_REMOVED",
            ));
        }
        None => return internal("the event loop thread failed".to_owned()),
    }
    match failed {
        Some(Ok(Err(error))) => internal(format!("a listener failed: {error}")),
        Some(Ok(Ok(())) | Err(_)) => internal("a listener stopped unexpectedly".to_owned()),
        None => Ok(()),
    }
}

fn check_listeners(
    listeners: &Listeners,
    insecure: bool,
) -> Result<Vec<std::net::SocketAddr>, RunError> {
    let mut addresses = Vec::new();
    for listener in &listeners.grpc {
        let address = listener.local_addr().map_err(|error| RunError {
            code: Code::File,
            detail: "cannot read the address of a listener".to_owned(),
            next: "bind it again".to_owned(),
            source: Some(Box::new(error)),
        })?;
        if !insecure && !address.ip().is_loopback() {
            return Err(RunError::new(
                Code::NotLoopback,
                format!(
                    "cannot listen on {address}: it is not loopback, and connections are not \
                     encrypted"
                ),
                "listen on 127.0.0.1 or ::1, or pass --insecure",
            ));
        }
        addresses.push(address);
    }
    Ok(addresses)
}

/// The error for a thread or descriptor that the system refused.
fn exhausted(code: Code, detail: &str, error: std::io::Error) -> RunError {
    let next = "check the resource limits of this user and machine";
    RunError {
        source: Some(Box::new(error)),
        ..RunError::new(code, detail, next)
    }
}

/// A dedicated tokio runtime.
struct Threads(Option<Runtime>);

impl Threads {
    /// One thread reserved for peer traffic.
    fn for_peers() -> Result<Self, RunError> {
        Self::start("mete-peers", 1, || {})
    }

    /// Low-priority threads for long reads.
    fn for_readers() -> Result<Self, RunError> {
        Self::start("mete-readers", max_readers(), lower_priority)
    }

    fn start(name: &str, count: usize, on_start: fn()) -> Result<Self, RunError> {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(count)
            .thread_name(name)
            .on_thread_start(on_start)
            .enable_all()
            .build();
        let detail = format!("cannot start the {name} threads");
        let runtime = runtime.map_err(|error| exhausted(Code::Internal, &detail, error))?;
        Ok(Self(Some(runtime)))
    }

    fn handle(&self) -> tokio::runtime::Handle {
        let runtime = self.0.as_ref();
        runtime.map_or_else(tokio::runtime::Handle::current, |it| it.handle().clone())
    }

    /// Accepts connections on this runtime and separates peers from clients.
    fn sort(&self, listener: TcpListener) -> Result<Sorted, RunError> {
        let handle = self.handle();
        let _context = handle.enter();
        let listener = listener.into_std().and_then(TcpListener::from_std);
        let detail = "cannot move a listener to the peer thread";
        let listener = listener.map_err(|error| exhausted(Code::File, detail, error))?;
        Ok(sort(listener))
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // A blocking shutdown would panic in an async context.
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

async fn wait_for(mut ended: watch::Receiver<bool>) {
    // A dropped sender counts as the signal.
    let _ = ended.wait_for(|ended| *ended).await;
}

/// Serves one source of connections until `shutdown`: TCP, or memory in tests.
pub async fn serve<I, IO>(
    routes: Routes,
    guard: Option<Guard>,
    incoming: I,
    shutdown: impl Future<Output = ()>,
) -> Result<(), tonic::transport::Error>
where
    I: Stream<Item = std::io::Result<IO>>,
    IO: AsyncRead + AsyncWrite + Connected + Unpin + Send + 'static,
{
    let server = Server::for_master(routes);
    if guard.is_some() {
        return server.guarded(guard).serve_until(incoming, shutdown).await;
    }
    // The loop answers many calls at once, so coalesce the writes. A guard does that above TLS.
    let incoming = incoming.map(|accepted| accepted.map(Gathered::new));
    server.serve_until(incoming, shutdown).await
}

/// Drives the loop on a thread of its own with real clocks, until [`Handle::stop`].
///
/// A [`Fault`], or a panic, ends the process with the reason written first.
///
/// # Errors
/// [`RunError`] when no thread can be started.
pub fn spawn_thread(
    opened: Opened,
) -> Result<(JoinHandle<Ended>, oneshot::Receiver<()>), RunError> {
    let failed = |error| exhausted(Code::Internal, "cannot start the event loop thread", error);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .map_err(failed)?;
    let (end_sender, ended) = oneshot::channel();
    let network = tokio::runtime::Handle::try_current().ok();
    let body = move || {
        let _end_with_a_panic = AbortOnPanic;
        // Dropping the sender signals that the loop has ended.
        let _end_sender: oneshot::Sender<()> = end_sender;
        let Opened { master, inlet, .. } = opened;
        let prober = network.map(|it| Prober::new(&master, inlet.handle().clone(), it));
        match runtime.block_on(run_loop(master, inlet, Clocks::Real, prober)) {
            Ok(ended) => ended,
            Err(fault) => end_process(&fault),
        }
    };
    let thread = std::thread::Builder::new()
        .name("mete-loop".to_owned())
        .spawn(body)
        .map_err(failed)?;
    Ok((thread, ended))
}

/// Starts the loop as a task of the current runtime: for tests on virtual time.
///
/// The receiver gets the loop's result.
#[must_use]
pub fn spawn_task(opened: Opened, clocks: Clocks) -> oneshot::Receiver<Result<Ended, Fault>> {
    let (sender, ended) = oneshot::channel();
    let Opened { master, inlet, .. } = opened;
    mete_client::spawn(async move {
        let result = Box::pin(run_loop(master, inlet, clocks, None)).await;
        // The caller may have dropped the receiver.
        drop(sender.send(result));
    });
    ended
}

/// Runs the event loop. Dropping the future flushes nothing, like a power cut.
///
/// # Errors
/// [`Fault`] when the disk fails. Final.
pub async fn drive(opened: Opened, clocks: Clocks) -> Result<Ended, Fault> {
    Box::pin(run_loop(opened.master, opened.inlet, clocks, None)).await
}

/// Aborts the process if the loop panics, because memory may then disagree with the disk.
struct AbortOnPanic;

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(fatal = true, "the event loop panicked; aborting");
            std::process::abort();
        }
    }
}

fn end_process(fault: &Fault) -> ! {
    let mut text = fault.to_string();
    let mut cause = std::error::Error::source(fault);
    while let Some(below) = cause {
        text.push_str(": ");
        text.push_str(&below.to_string());
        cause = below.source();
    }
    tracing::error!(fatal = true, fault = %text, "unrecoverable error; aborting");
    std::process::abort();
}

/// Runs until [`Handle::stop`]: collects events, steps the master and handles its outputs.
///
/// # Errors
/// [`Fault`] when the disk fails. Final.
async fn run_loop(
    mut master: Master,
    mut inlet: Inbox,
    clocks: Clocks,
    mut prober: Option<Prober>,
) -> Result<Ended, Fault> {
    let start = Instant::now();
    let mut ticks = tokio::time::interval(Duration::from(master.timing().tick));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut published = None;
    loop {
        let leader_and_term = master.leader_and_term();
        if leader_and_term != published {
            inlet.handle().publish_leader(master.known_leader());
            published = leader_and_term;
        }
        master.read_state(|state| inlet.handle().publish_departed(state));
        let mut events: Vec<Event> = Vec::new();
        let tick = tokio::select! {
            biased;
            _ = ticks.tick() => {
                inlet.take(&mut events, MAX_EVENTS_PER_TURN);
                true
            }
            _ = inlet.receive(&mut events, MAX_EVENTS_PER_TURN) => false,
        };
        inlet.take_notices(&mut events);
        let since_start = start.elapsed();
        let turn = LoopInput {
            now: clocks.now(since_start),
            monotonic: Monotonic(milliseconds(since_start)),
            tick,
            events,
        };
        if let Some(prober) = &mut prober {
            prober.update(&mut master, turn.monotonic);
        }
        let mut ended = None;
        master.step_into(turn, &mut |output| ended = handle_output(output).max(ended))?;
        if let Some(ended) = ended {
            close(master)?;
            return Ok(ended);
        }
        // Let other tasks run on a single-threaded runtime.
        tokio::task::yield_now().await;
    }
}

/// Flushes the log and answers all waiting callers.
fn close(master: Master) -> Result<(), Fault> {
    for output in master.close()? {
        handle_output(output);
    }
    Ok(())
}

/// How the event loop ended. If both apply, the greater value wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ended {
    /// It was asked to stop.
    Stopped,
    /// This master was removed from its cluster.
    Removed {
        /// The peer that reported it; `None` if its own log did.
        by: Option<u64>,
    },
}

/// Handles one output, and reports whether the loop must end.
fn handle_output(output: Output) -> Option<Ended> {
    // Ignore send errors: the caller may have gone.
    match output {
        Output::Reply { to, answer } => drop(to.send(answer)),
        Output::Subscribed { to, answer } => drop(to.send(answer)),
        Output::SnapshotTaken { to } => drop(to.send(())),
        Output::Removed { by } => return Some(Ended::Removed { by }),
        Output::Stopped => return Some(Ended::Stopped),
    }
    None
}
