//! [`TestBroker`] runs the real master and simulated agents in the test's runtime.
//!
//! Frameworks dial the proxy at [`ADDRESS`]; the proxy and the agents dial the master. Killing the
//! master simulates a power cut: its disk survives, and a new master starts from it.

use std::collections::BTreeMap;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mete_agent::driver::AgentState;
use mete_agent::fake::FakeAgent;
use mete_broker::config::{Config, Storage};
use mete_broker::ids::SeededIds;
use mete_broker::server::{self, Clocks};
use mete_broker::store::{FaultPlan, MemoryDisk, MemoryStore};
use mete_client::Server;
use mete_model::quota::{Kind, RolePatch};
use mete_model::{NodeKey, RolePath, Span, Timestamp};
use mete_proto::admin::v1::admin_service_client::AdminServiceClient;
use mete_proto::admin::v1::{ChangeRolesRequest, RescindOffersRequest, SetRoleRequest};
use mete_proto::convert::write_role_change;
use mete_proto::dial::{Dial as _, SharedDial};
use mete_proto::framework::v1::framework_service_client::FrameworkServiceClient;
use mete_proto::framework::v1::framework_service_server::FrameworkServiceServer;
use mete_sdk::{Claim, Framework, Result, Runner, Session, TaskPool, TaskSpec, Wanted};
use tokio::net::TcpListener;
use tokio::sync::{Mutex, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint};

use crate::faults::Faults;
use crate::memory::{Connector, MemoryNet};
use crate::node::NodeBuilder;
use crate::policy_proxy::PolicyProxy;
use crate::proxy::Proxy;
use crate::tasks::Tasks;
use crate::wait;

/// The address at which frameworks reach the broker through [`TestBroker::dial`].
pub const ADDRESS: &str = "broker:7443";

/// The master's own address, behind the proxy.
const MASTER: &str = "master:7443";

/// The simulated wall clock at the start of a test: 2026-01-01.
const START: Timestamp = Timestamp(1_767_225_600_000);

/// The timeout for the cluster to become ready, in virtual time.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Configures a test broker.
#[derive(Clone, Debug)]
pub struct Builder {
    nodes: Vec<(String, NodeBuilder)>,
    roles: Vec<String>,
    seed: u64,
    advertise: String,
}

impl Builder {
    /// Adds a node.
    #[must_use]
    pub fn node(mut self, name: &str, describe: impl FnOnce(NodeBuilder) -> NodeBuilder) -> Self {
        self.nodes
            .push((name.to_owned(), describe(NodeBuilder::new())));
        self
    }

    /// Adds `count` identical nodes, named `prefix1`, `prefix2` and so on.
    #[must_use]
    pub fn nodes(
        mut self,
        prefix: &str,
        count: u32,
        describe: impl Fn(NodeBuilder) -> NodeBuilder,
    ) -> Self {
        for number in 1..=count {
            self = self.node(&format!("{prefix}{number}"), &describe);
        }
        self
    }

    /// Adds a role. The role `dev` always exists.
    #[must_use]
    pub fn role(mut self, role: &str) -> Self {
        self.roles.push(role.to_owned());
        self
    }

    /// Sets the seed for generated ids. The same seed gives the same ids.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Self {
        self.seed = seed;
        self
    }

    /// Makes the master report this address as its own; see [`TestBroker::serve_tcp`].
    pub(crate) fn advertise(mut self, address: SocketAddr) -> Self {
        self.advertise = address.to_string();
        self
    }

    /// Starts the broker and waits until every node is connected.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn start(self) -> TestBroker {
        let net = MemoryNet::new();
        let disk = MemoryDisk::new();
        let config = Config {
            advertise: self.advertise,
            ..Config::single(Storage::Memory)
        };
        let cluster = [7; 16];
        let store = MemoryStore::bootstrap(&disk, cluster, config.node).expect("an empty disk");
        let ids = SeededIds::new(self.seed);
        let opened = server::open_on(&config, Box::new(store), Box::new(ids)).expect("a good disk");
        let faults = Faults::default();
        let broker = TestBroker {
            master: Mutex::new(Some(Master::start(opened, &net))),
            nodes: Mutex::default(),
            proxy: start_proxy(&net, &faults),
            net,
            disk,
            config,
            faults,
            seed: self.seed,
            started: std::sync::atomic::AtomicU64::new(0),
        };
        for role in self.roles {
            broker.add_role(&role).await;
        }
        for (name, node) in self.nodes {
            broker.add_node(&name, node).await;
        }
        broker
    }
}

#[derive(Debug)]
struct Master {
    handle: mete_broker::handle::Handle,
    serving: JoinHandle<()>,
    /// Dropping it ends the loop immediately, which loses whatever is not on disk.
    crash: oneshot::Sender<()>,
    ended: oneshot::Receiver<()>,
}

impl Master {
    fn start(opened: server::Opened, net: &MemoryNet) -> Self {
        let handle = opened.handle();
        let routes = opened.routes(tokio::runtime::Handle::current());
        let incoming = net.listen(MASTER);
        let serving = mete_client::spawn(async move {
            let forever = std::future::pending::<()>();
            if let Err(error) = server::serve(routes, None, incoming, forever).await {
                tracing::warn!(%error, "the test master stopped serving");
            }
        });
        let (crash, crashed) = oneshot::channel::<()>();
        let (end, ended) = oneshot::channel();
        let running = server::drive(opened, Clocks::Virtual(START));
        mete_client::spawn(async move {
            tokio::select! {
                _ = crashed => {}
                result = running => {
                    if let Err(fault) = result {
                        tracing::error!(%fault, "the test master exited with an error");
                    }
                }
            }
            // The loop is dropped: only now may another one open its disk.
            let _ = end.send(());
        });
        Self {
            handle,
            serving,
            crash,
            ended,
        }
    }
}

#[derive(Debug)]
struct Node {
    key: NodeKey,
    spec: NodeBuilder,
    running: Option<JoinHandle<()>>,
    state: watch::Receiver<AgentState>,
}

/// A master with simulated agents and a fault-injecting proxy, inside the test process.
#[derive(Debug)]
pub struct TestBroker {
    net: MemoryNet,
    disk: MemoryDisk,
    config: Config,
    seed: u64,
    master: Mutex<Option<Master>>,
    nodes: Mutex<BTreeMap<String, Node>>,
    proxy: JoinHandle<()>,
    faults: Faults,
    started: std::sync::atomic::AtomicU64,
}

impl TestBroker {
    /// Returns a builder that starts with no nodes.
    #[must_use]
    pub fn builder() -> Builder {
        Builder {
            nodes: Vec::new(),
            roles: vec!["dev".to_owned()],
            seed: 1,
            advertise: ADDRESS.to_owned(),
        }
    }

    /// Returns the dialer with which clients reach this broker at [`ADDRESS`].
    #[must_use]
    pub fn dial(&self) -> SharedDial {
        Arc::new(self.net.clone())
    }

    /// Forwards the listener's connections to the proxy.
    pub(crate) fn serve_tcp(&self, listener: TcpListener) -> impl Future<Output = ()> + use<> {
        let net = self.net.clone();
        async move {
            while let Ok((mut socket, _)) = listener.accept().await {
                let pipe = net.connect(ADDRESS);
                mete_client::spawn(async move {
                    socket.set_nodelay(true)?;
                    tokio::io::copy_bidirectional(&mut socket, &mut pipe?).await
                });
            }
        }
    }

    /// Returns a runner for a framework called `name`, in role `dev`.
    #[must_use]
    pub fn runner(&self, name: &str) -> Runner {
        Runner::new(vec![ADDRESS.to_owned()])
            .name(name)
            .role("dev")
            .tick(Duration::from_secs(1))
            .dial(self.dial())
    }

    /// Runs a framework under a generated name, in role `dev`.
    pub fn run<F: Framework>(&self, framework: F) -> Running {
        let number = self
            .started
            .fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        self.run_as(&format!("framework-{}", number + 1), framework)
    }

    /// Runs a framework under this name. A second process with the same name supersedes the first.
    ///
    /// # Panics
    /// If the name is invalid.
    pub fn run_as<F: Framework>(&self, name: &str, framework: F) -> Running {
        Running::start(self.runner(name), framework)
    }

    /// Triggers preemption: guarantees `cpus` CPUs to role `owner` and starts a framework that uses
    /// all of them until it is torn down. Borrowers get a grace period of five seconds. The
    /// framework bypasses the proxy, so [`TestBroker::tasks`] omits its tasks.
    ///
    /// # Panics
    /// If the master is stopped.
    pub async fn claim_back(&self, cpus: u32) -> Running {
        let patch = RolePatch {
            guarantee: BTreeMap::from([(Kind::Cpu, Some(u64::from(cpus) * 1_000))]),
            grace: Some(Span::seconds(5)),
            ..RolePatch::default()
        };
        self.change_role("owner", &patch).await;
        let task = TaskSpec::command("own", ["own"]).fake(Duration::from_secs(86_400), 0);
        let pool = TaskPool::new();
        let wanted = Wanted::new(cpus, Claim::cpus(1), task);
        pool.handle()
            .set("own", wanted)
            .expect("the task name is valid");
        let runner = Runner::new(vec![MASTER.to_owned()])
            .name("owner")
            .role("owner")
            .tick(Duration::from_secs(1))
            .dial(self.dial());
        Running::start(runner, pool)
    }

    /// Returns the fault rules of the proxy between frameworks and the master.
    #[must_use]
    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// Returns the task states that were reported to frameworks.
    #[must_use]
    pub fn tasks(&self) -> Tasks {
        self.faults.tasks()
    }

    /// Lets `time` pass. On a paused clock, everything due in that period runs in order.
    pub async fn advance(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    /// Waits until `condition` holds, for at most a minute on the broker's clock.
    ///
    /// # Panics
    /// On timeout.
    pub async fn until(&self, what: &str, condition: impl FnMut() -> bool) {
        wait::until(what, READY_TIMEOUT, condition).await;
    }

    /// Simulates a power cut and restarts the master from the same disk. Unflushed writes are lost
    /// and every connection breaks.
    pub async fn kill_leader(&self) {
        self.stop_leader().await;
        self.start_leader().await;
    }

    /// Simulates a power cut and leaves the master stopped.
    pub async fn stop_leader(&self) {
        let Some(master) = self.master.lock().await.take() else {
            return;
        };
        self.net.close(MASTER);
        master.serving.abort();
        drop(master.crash);
        // The loop ends at its next await. A dropped sender also means that it has ended.
        let _ = master.ended.await;
        self.disk.crash(0);
    }

    /// Restarts the master after a power cut.
    ///
    /// # Panics
    /// If the master cannot recover from its disk.
    pub async fn start_leader(&self) {
        let store = MemoryStore::open(&self.disk).expect("the disk opens after a power cut");
        let ids = SeededIds::new(self.seed.wrapping_add(self.disk.operations().0));
        let opened = server::open_on(&self.config, Box::new(store), Box::new(ids))
            .expect("the state is rebuilt after a power cut");
        *self.master.lock().await = Some(Master::start(opened, &self.net));
    }

    /// Makes the master's disk report low space, so that nothing new is logged.
    pub fn fill_disk(&self) {
        self.disk.set_faults(FaultPlan {
            space_low: true,
            ..FaultPlan::default()
        });
    }

    /// Clears the low-space condition of the master's disk.
    pub fn empty_disk(&self) {
        self.disk.set_faults(FaultPlan::default());
    }

    /// Clears the proxy and disk faults. Lost messages stay lost.
    pub fn heal(&self) {
        self.faults.heal();
        self.empty_disk();
    }

    /// Listens at `host:port` in this broker's network, replacing any previous listener.
    pub fn listen(
        &self,
        address: &str,
    ) -> impl tokio_stream::Stream<Item = std::io::Result<tokio::io::DuplexStream>> + Send + use<>
    {
        self.net.listen(address)
    }

    /// Adds a role.
    ///
    /// # Panics
    /// If the role path is invalid.
    pub async fn add_role(&self, role: &str) {
        let channel = self.channel().await.expect("the master listens");
        let request = SetRoleRequest {
            path: role.to_owned(),
            ..SetRoleRequest::default()
        };
        let result = AdminServiceClient::new(channel).set_role(request).await;
        result.expect("the role path must be valid");
    }

    /// Creates a role, or changes the fields set in `patch`, such as its guarantee, limit or grace.
    ///
    /// # Panics
    /// When the change is refused.
    pub async fn change_role(&self, role: &str, patch: &RolePatch) {
        let role = RolePath::new(role).expect("the role path must be valid");
        let request = ChangeRolesRequest {
            roles: vec![write_role_change(&role, Some(patch))],
            ..ChangeRolesRequest::default()
        };
        let channel = self.channel().await.expect("the master listens");
        let changed = AdminServiceClient::new(channel).change_roles(request).await;
        changed.expect("the master must accept the role change");
    }

    /// Adds a node and waits until it is connected.
    ///
    /// # Panics
    /// If it does not connect in time.
    pub async fn add_node(&self, name: &str, spec: NodeBuilder) {
        let key = NodeKey(uuid::Uuid::from_u128(
            u128::from(self.seed) << 64 | u128::from(hash(name)),
        ));
        self.start_node(name, key, spec).await;
    }

    async fn start_node(&self, name: &str, key: NodeKey, spec: NodeBuilder) {
        let agent = FakeAgent {
            node_key: key,
            node_name: name.to_owned(),
            inventory: spec.inventory(),
            masters: vec![MASTER.to_owned()],
            dial: self.dial(),
            start_delay: spec.start_delay,
            beacon: Duration::from_secs(3),
            clock: virtual_clock,
        };
        let (state, observed) = watch::channel(AgentState::default());
        let default_task = spec.default_task;
        let running = mete_client::spawn(async move {
            let forever = std::future::pending::<()>();
            agent.run_playing(default_task, state, forever).await;
        });
        let linked = observed.clone();
        wait::until(&format!("node {name} to connect"), READY_TIMEOUT, || {
            linked.borrow().linked
        })
        .await;
        let node = Node {
            key,
            spec,
            running: Some(running),
            state: observed,
        };
        self.nodes.lock().await.insert(name.to_owned(), node);
    }

    /// Powers a node off, which loses its tasks. Returns `false` if no such node is running.
    pub async fn lose_node(&self, name: &str) -> bool {
        let mut nodes = self.nodes.lock().await;
        let running = nodes.get_mut(name).and_then(|node| node.running.take());
        match running {
            Some(running) => {
                running.abort();
                true
            }
            None => false,
        }
    }

    /// Restarts a lost node with the same identity and no tasks. Returns `false` if it is not lost.
    pub async fn return_node(&self, name: &str) -> bool {
        let lost = {
            let mut nodes = self.nodes.lock().await;
            match nodes.get(name) {
                Some(node) if node.running.is_none() => nodes.remove(name),
                Some(_) | None => None,
            }
        };
        match lost {
            Some(node) => {
                self.start_node(name, node.key, node.spec).await;
                true
            }
            None => false,
        }
    }

    /// Waits until every running node is connected to the master.
    pub(crate) async fn until_nodes_connect(
        &self,
        timeout: Duration,
    ) -> std::result::Result<(), String> {
        let nodes = self.nodes.lock().await;
        let is_settled = |node: &Node| node.running.is_none() || node.state.borrow().linked;
        wait::try_until("the nodes to connect", timeout, || {
            nodes.values().all(is_settled)
        })
        .await
    }

    /// The number of tasks currently on the simulated agents.
    pub async fn running_on_nodes(&self) -> usize {
        let nodes = self.nodes.lock().await;
        let running = nodes.values().filter(|node| node.running.is_some());
        running.map(|node| node.state.borrow().live_runs).sum()
    }

    /// Rescinds every outstanding offer.
    pub async fn rescind_all(&self) {
        let offers: Vec<String> = self
            .faults
            .offers_seen()
            .iter()
            .map(ToString::to_string)
            .collect();
        if offers.is_empty() {
            return;
        }
        let Ok(channel) = self.net.dial(MASTER).await else {
            return;
        };
        let request = RescindOffersRequest {
            offers,
            dry_run: false,
        };
        // Expired offers get individual verdicts and do not fail the call.
        if let Err(error) = AdminServiceClient::new(channel)
            .rescind_offers(request)
            .await
        {
            tracing::debug!(%error, "could not rescind offers");
        }
    }

    /// Drops every open event stream once.
    pub fn drop_stream(&self) {
        self.faults.drop_streams();
    }

    /// Delays all later acknowledgements by `delay`.
    pub fn delay_acks(&self, delay: Duration) {
        self.faults.delay(crate::faults::Method::Acknowledge, delay);
    }

    /// Delivers every later status update twice.
    pub fn duplicate_updates(&self) {
        self.faults.duplicate_updates();
    }

    /// Returns a handle for inspecting the master's state, or `None` while it is stopped.
    pub async fn master(&self) -> Option<mete_broker::handle::Handle> {
        let master = self.master.lock().await;
        master.as_ref().map(|master| master.handle.clone())
    }

    /// The preemption cost that the master has for a run of any framework; `None` if it has none, or
    /// if no master is up.
    pub async fn preemption_cost(
        &self,
        run: &mete_model::RunId,
    ) -> Option<mete_model::PreemptionCost> {
        let master = self.master().await?;
        let state = master.state();
        let found = state.all_runs().find(|it| it.id == *run)?;
        found.preemption_cost().cloned()
    }

    /// Opens a channel to the master that bypasses the proxy, for the admin API.
    ///
    /// # Errors
    /// A transport error while the master is stopped.
    pub async fn channel(&self) -> Result<Channel, tonic::transport::Error> {
        self.net.dial(MASTER).await
    }
}

impl Drop for TestBroker {
    fn drop(&mut self) {
        self.proxy.abort();
        if let Some(master) = self.master.get_mut().take() {
            master.serving.abort();
        }
        for node in self.nodes.get_mut().values_mut() {
            if let Some(running) = node.running.take() {
                running.abort();
            }
        }
    }
}

/// A framework process running in a test.
#[derive(Debug)]
pub struct Running {
    /// Its session.
    pub session: Session,
    end: JoinHandle<Result<()>>,
    stop: oneshot::Sender<()>,
}

impl Running {
    /// # Panics
    /// If the framework's name is invalid.
    fn start<F: Framework>(runner: Runner, framework: F) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let stopping = async move {
            // Only an explicit request stops it. Dropping the sender does not.
            if stopped.await.is_err() {
                std::future::pending::<()>().await;
            }
        };
        let (session, end) = runner
            .spawn(framework, stopping)
            .expect("the framework name must be valid");
        Self { session, end, stop }
    }

    /// Runs a framework that has its own event loop. The loop must end when the session closes. A
    /// request to stop disconnects the session.
    pub fn of(
        session: Session,
        running: impl Future<Output = Result<()>> + Send + 'static,
    ) -> Self {
        let (stop, stopped) = oneshot::channel::<()>();
        let to_disconnect = session.clone();
        let end = mete_client::spawn(async move {
            let stopping = async move {
                // Only an explicit request stops it. Dropping the sender does not.
                if stopped.await.is_err() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                end = running => end,
                () = stopping => {
                    to_disconnect.disconnect().await;
                    Ok(())
                }
            }
        });
        Self { session, end, stop }
    }

    /// Simulates a crash of the process. Nothing more is sent.
    pub fn crash(self) {
        self.end.abort();
        self.session.sever();
    }

    /// Stops the framework gracefully and waits for it to exit.
    ///
    /// # Errors
    /// As [`Runner::run`].
    ///
    /// # Panics
    /// When the runner itself panicked.
    pub async fn stop(self) -> Result<()> {
        // It may have ended meanwhile.
        let _ = self.stop.send(());
        self.end.await.expect("the runner does not panic")
    }

    /// Waits for the framework to exit.
    ///
    /// # Errors
    /// As [`Runner::run`].
    ///
    /// # Panics
    /// If it has not ended within `timeout`, or the runner itself panicked.
    pub async fn ended(&mut self, timeout: Duration) -> Result<()> {
        match tokio::time::timeout(timeout, &mut self.end).await {
            Ok(end) => end.expect("the runner does not panic"),
            Err(_) => panic!("the framework has not ended after {timeout:?}"),
        }
    }

    /// Returns whether the framework has exited.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.end.is_finished()
    }
}

fn start_proxy(net: &MemoryNet, faults: &Faults) -> JoinHandle<()> {
    let connector = Connector {
        net: net.clone(),
        address: MASTER.to_owned(),
    };
    let channel =
        Endpoint::from_static("http://master:7443").connect_with_connector_lazy(connector);
    let policy = PolicyProxy(channel.clone());
    let proxy = Proxy {
        broker: FrameworkServiceClient::new(channel)
            .max_decoding_message_size(8 << 20)
            .max_encoding_message_size(8 << 20),
        faults: faults.clone(),
    };
    let service = FrameworkServiceServer::new(proxy)
        .max_decoding_message_size(8 << 20)
        .max_encoding_message_size(8 << 20);
    let incoming = net.listen(ADDRESS);
    mete_client::spawn(async move {
        let served = Server::new(Routes::new(service).add_service(policy))
            .serve(incoming)
            .await;
        if let Err(error) = served {
            tracing::warn!(%error, "the test proxy stopped serving");
        }
    })
}

/// A wall clock that follows the runtime's clock, which a test may pause. Simulated agents use it.
#[must_use]
pub fn virtual_clock() -> Timestamp {
    static BASE: OnceLock<Instant> = OnceLock::new();
    let passed = BASE.get_or_init(Instant::now).elapsed();
    START.after(Span(u64::try_from(passed.as_millis()).unwrap_or(u64::MAX)))
}

/// FNV-1a: node keys must be the same in every run of a test.
fn hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}
