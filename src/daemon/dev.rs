//! `mete dev`: a whole cluster in one process, with a master, real and simulated agents and the
//! batch framework.
//!
//! It needs no root and listens on loopback by default. `mete demo` and the benchmarks build on it.

mod banner;
mod resume;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use clap::ValueHint::{DirPath, FilePath};
use futures_util::FutureExt as _;
use mete_agent::cri::Socket;
use mete_agent::driver::AgentState;
use mete_agent::fake::{FakeAgent, PooledDial, simulated_node, wall_clock};
use mete_batch::queue::Limits;
use mete_batch::{Database, HookSettings};
use mete_broker::config::{Config as MasterConfig, Storage};
use mete_broker::server::Listeners;

use mete_cli::client::{Cluster, admin};
use mete_cli::error::{CliError, Outcome};
use mete_cli::output::{note, out, view};
use mete_cli::signals::stop_signal;
use mete_client::security::Credentials;
use mete_client::security::wire::{MemberKind, Profile};
use mete_model::task::FakeTask;
use mete_model::{Code, Inventory, NodeKey, Span};
use mete_proto::admin::v1::object::Object as Row;
use mete_proto::admin::v1::{Filter, GetStatusResponse, Kind, SetRoleRequest};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinSet;
use uuid::Uuid;

use self::banner::banner;
use self::resume::{Unfinished, check_absent_nodes, farewell};
use super::dev_home::{self, Home};
use super::dev_security::{self, enrol};
use super::fake_size::FakeSize;
use super::leftovers;
use super::teardown::tear_down;
use super::{bind, machine, publish};
use crate::config::agent::Agent;
use crate::config::batch::{Batch, HISTORY_FILE};
use crate::config::home;
use crate::config::master::DEFAULT_PORT;
use crate::config::sources::load_variables;
use crate::values;

/// Timeout for the cluster to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Bounds of the interval between readiness polls.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Timeout for one API call during shutdown.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

const AGENT_PORT: u16 = 7444;
const BATCH_PORT: u16 = 7445;

/// Default behaviour of a task on a simulated agent.
const DEFAULT_FAKE_TASK: FakeTask = FakeTask {
    run: Span::seconds(2),
    exit_code: 0,
};

/// Serves the web page for the master at an address, and returns a link that opens on a view.
pub type StartPage = fn(&str, &'static str) -> Outcome<String>;

/// Completes the configuration of a real agent, given its number from 1 and the number of agents.
pub type SetUpAgent = fn(&mut mete_agent::config::Config, u32, u32);

/// `dev`.
#[derive(Clone, Debug, Args)]
pub struct Dev {
    /// Number of real agents; they divide this machine among them
    #[arg(
        long,
        value_name = "N",
        default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(0..=64)
    )]
    pub nodes: u32,
    /// Number of simulated agents, which start no processes
    #[arg(
        long,
        value_name = "N",
        default_value_t = 0,
        value_parser = clap::value_parser!(u32).range(0..=100_000)
    )]
    pub fake: u32,
    /// Size of each simulated node, such as cpu=64,mem=512GiB,gpu/a100=8 [default: 16 CPUs, 64GiB,
    /// and 4 GPUs on every fourth node]
    #[arg(long, value_name = "KIND=AMOUNT,…", requires = "fake")]
    pub fake_size: Option<FakeSize>,
    /// Label of every simulated node; repeatable
    #[arg(long, value_name = "NAME=VALUE", requires = "fake", value_parser = values::key_value)]
    pub fake_label: Vec<(String, String)>,
    /// Put simulated nodes in racks of this size, with the labels rack=r1, rack=r2 and so on
    #[arg(long, value_name = "N", requires = "fake", value_parser = values::some)]
    pub fake_rack_size: Option<u32>,
    /// Keep the state in this directory [default: ~/.local/state/mete/dev-open/HOST; with --secure, as
    /// with --accept-machines]
    #[arg(long, value_name = "DIR", value_parser = values::directory, value_hint = DirPath)]
    pub state_dir: Option<PathBuf>,
    /// Start empty, and on exit kill the jobs and delete the state; the default with --fake or --headless
    #[arg(long, conflicts_with_all = ["state_dir", "accept_machines"])]
    pub temporary: bool,
    /// Let other machines join: be secure, listen on all interfaces, keep the state in
    /// ~/.local/state/mete/dev/HOST (for root, /var/lib/mete/dev), and print the line that adds a machine
    #[arg(long, conflicts_with_all = ["insecure", "headless"])]
    pub accept_machines: bool,
    /// Address that the master listens on; port 0 picks a free port
    #[arg(
        long,
        value_name = "ADDR",
        default_value = "127.0.0.1:7443",
        default_value_if("accept_machines", "true", "0.0.0.0:7443")
    )]
    pub listen: String,
    /// Allow non-loopback addresses and other users, although nothing is authenticated or encrypted
    #[arg(long)]
    pub insecure: bool,
    /// Use TLS and permissions, and run each job as its submitter
    #[arg(long, conflicts_with = "insecure")]
    pub secure: bool,
    /// Print no banner or hints, serve no web page, and do not change your contexts
    #[arg(long)]
    pub headless: bool,
    /// When the cluster is ready, print one JSON line with its masters and protocol versions
    #[arg(long)]
    pub ready_json: bool,
    /// A role to create besides `batch`, `service` and `dev`; may be repeated
    #[arg(long = "role", value_name = "NAME")]
    pub roles: Vec<String>,
    /// Program that reads each job as JSON, and may change or refuse it
    #[arg(long, value_name = "PROGRAM", value_parser = values::directory, value_hint = FilePath)]
    pub submit_hook: Option<PathBuf>,
}

impl Dev {
    /// Where the state is kept; `None` for a temporary cluster.
    fn state_directory(&self) -> Option<PathBuf> {
        // Simulated nodes would complete the jobs that wait for real ones. Programs start headless
        // clusters, often several at once, and expect each to be empty.
        let is_temporary = self.temporary || self.fake > 0 || self.headless;
        if self.state_dir.is_some() || is_temporary && !self.accept_machines {
            self.state_dir.clone()
        } else if self.secure || self.accept_machines {
            Some(home::of("dev"))
        } else {
            // A cluster that is secure stays so, which is why an open one has its own directory.
            dev_home::if_usable(home::of_user("dev-open"))
        }
    }
}

/// What the cluster is made of.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Real agents that divide this machine.
    pub nodes: u32,
    /// Sets each of them up; `None` = as the `METE_TASKS__` variables say.
    pub set_up_agent: Option<SetUpAgent>,
    /// Simulated agents.
    pub fake: u32,
    /// The size of each; `None` = as `fake_node` says.
    pub fake_size: Option<FakeSize>,
    /// Describes a simulated node by its number.
    pub fake_node: fn(u32) -> Inventory,
    /// Further labels of simulated nodes.
    pub fake_labels: machine::FakeLabels,
    /// Where to keep the state; `None` discards it at shutdown.
    pub state_directory: Option<PathBuf>,
    /// Whether the cluster is the demo's, which must not open a user's state directory.
    pub is_demo: bool,
    /// Where the master listens.
    pub listen: String,
    /// Permits an address that is not loopback.
    pub insecure: bool,
    /// Makes the cluster secure. One that is, stays so.
    pub secure: bool,
    /// Roles to create in addition to `batch`, `service` and `dev`.
    pub roles: Vec<String>,
    /// Whether to run the batch framework.
    pub batch: bool,
    /// Its submit hook.
    pub hook: HookSettings,
    /// The size of its queue.
    pub limits: Limits,
    /// Its history database, unless that is the file in the state directory.
    pub history: Option<Database>,
    /// The container runtime's socket.
    pub containers: Socket,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            nodes: 1,
            set_up_agent: None,
            fake: 0,
            fake_size: None,
            fake_node: simulated_node,
            fake_labels: machine::FakeLabels::default(),
            state_directory: None,
            is_demo: false,
            listen: "127.0.0.1:0".to_owned(),
            insecure: false,
            secure: false,
            roles: Vec::new(),
            batch: true,
            hook: HookSettings::default(),
            limits: Limits::default(),
            history: None,
            containers: Socket::Usual,
        }
    }
}

/// Roles that every dev cluster has.
const ROLES: [&str; 3] = ["batch", "service", "dev"];

/// The components that must stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stop {
    None,
    Frameworks,
    All,
}

/// A running dev cluster.
#[derive(Debug)]
pub struct DevCluster {
    /// The master's `host:port`.
    pub address: String,
    /// Time from start until the cluster was ready.
    pub ready_in: Duration,
    /// The master's status at that moment.
    pub status: GetStatusResponse,
    listening: SocketAddr,
    /// Whether other machines can connect.
    is_exposed: bool,
    /// The name of the first real agent's node.
    first_node: String,
    parts: JoinSet<Outcome>,
    stop: watch::Sender<Stop>,
    home: Home,
}

impl DevCluster {
    /// Starts all components and waits until they are ready.
    ///
    /// # Errors
    /// A component could not start, or `TIMED_OUT`.
    pub async fn start(settings: &Settings) -> Outcome<Self> {
        let started = Instant::now();
        let agent = Box::new(match settings.set_up_agent {
            Some(_) => Agent::default().agent,
            None => load_variables::<Agent>("METE_TASKS__")?.agent,
        });
        let master_directory = settings
            .state_directory
            .as_ref()
            .map(|it| it.join("master"));
        let is_secure = settings.secure
            || master_directory.is_some_and(|it| Credentials::of_daemon(&it).is_some());
        if !is_secure {
            Credentials::set_for_process(None);
        }
        let listener = bind(&settings.listen, settings.insecure || is_secure).await?;
        let listening = listener
            .local_addr()
            .map_err(|error| CliError::io("cannot listen", &error))?;
        let is_exposed = !listening.ip().is_loopback();
        let address = publish(&listener, None, &[]).await;
        let opened = dev_home::open(settings.state_directory.as_deref(), settings.is_demo)?;
        let home = opened.path().to_owned();
        if is_secure {
            dev_security::prepare(&home, settings.state_directory.is_none())?;
        }
        let stop = watch::Sender::new(Stop::None);
        let mut cluster = Self {
            address: address.clone(),
            ready_in: Duration::ZERO,
            status: GetStatusResponse::default(),
            listening,
            is_exposed,
            first_node: String::new(),
            parts: JoinSet::new(),
            stop,
            home: opened,
        };
        cluster.spawn_master(settings, &home, listener);
        let client = Cluster::new(vec![address], READY_TIMEOUT);
        cluster
            .wait_for("the master to become leader", &client, |status| {
                status.term > 0
            })
            .await?;
        make_roles(&client, &settings.roles).await?;
        check_absent_nodes(&client, &home, settings.nodes).await?;
        cluster.spawn_agents(settings, &home, &agent).await?;
        cluster.spawn_fakes(settings);
        if settings.batch {
            cluster.spawn_batch(settings, &home).await?;
        }
        let nodes = settings.nodes.saturating_add(settings.fake);
        let frameworks = u32::from(settings.batch);
        let is_ready = |status: &GetStatusResponse| {
            let joined = ["ready", "draining", "drained", "deactivated"]
                .iter()
                .filter_map(|it| status.nodes.get(*it));
            joined.sum::<u32>() >= nodes && status.frameworks_connected >= frameworks
        };
        cluster.status = cluster
            .wait_for("agents and frameworks", &client, is_ready)
            .await?;
        cluster.ready_in = started.elapsed();
        Ok(cluster)
    }

    /// An admin client for this cluster.
    #[must_use]
    pub fn client(&self, timeout: Duration) -> Cluster {
        Cluster::new(vec![self.address.clone()], timeout)
    }

    /// Stops all components, frameworks first so that they launch nothing more. A cluster with a
    /// state directory leaves its tasks running. One without kills them, since no later cluster
    /// could find them.
    pub async fn stop(mut self) -> Outcome {
        self.stop.send_replace(Stop::Frameworks);
        if let Home::Temporary(_) = self.home {
            tear_down(&self.client(CALL_TIMEOUT)).await;
        }
        self.stop.send_replace(Stop::All);
        let ending = async {
            let mut first = Ok(());
            while let Some(ended) = self.parts.join_next().await {
                if let (Ok(Err(error)), true) = (ended, first.is_ok()) {
                    first = Err(error);
                }
            }
            first
        };
        let ended = tokio::time::timeout(Duration::from_secs(10), ending).await;
        if let Home::Temporary(home) = &self.home {
            // Anything left behind is in temporary directories.
            let _ = home.remove();
        }
        ended.unwrap_or(Ok(()))
    }

    /// Waits until a component exits, and returns that as an error.
    pub async fn failed(&mut self) -> CliError {
        match self.parts.join_next().await {
            Some(Ok(Err(error))) => error,
            Some(Ok(Ok(())) | Err(_)) => CliError::new(
                Code::Internal,
                "a component of the cluster exited unexpectedly",
            ),
            None => std::future::pending().await,
        }
    }

    /// Resolves when shutdown reaches the stage `at`.
    fn stopped(&self, at: Stop) -> impl Future<Output = ()> + Send + use<> {
        let mut stop = self.stop.subscribe();
        async move {
            // A sender that is gone means the same.
            let _ = stop.wait_for(|stop| *stop >= at).await;
        }
    }

    fn spawn_master(&mut self, settings: &Settings, home: &Path, listener: TcpListener) {
        let storage = match &settings.state_directory {
            Some(_) => Storage::Directory {
                path: home.join("master"),
                found: true,
            },
            None => Storage::Memory,
        };
        let mut config = MasterConfig::single(storage);
        config.insecure = settings.insecure;
        config.security = Credentials::of_process().map(|_| home.join("master"));
        let listeners = Listeners {
            grpc: vec![listener],
        };
        let stopped = self.stopped(Stop::All);
        self.parts.spawn(async move {
            mete_broker::server::run(config, listeners, stopped)
                .await
                .map_err(|error| super::master::from_run(&error))
        });
    }

    /// Binds a port on the master's interface, so that the master's clients can reach the other
    /// components too. Returns the listener and the address to publish.
    async fn bind_component(&self, usual_port: u16) -> Outcome<(TcpListener, String)> {
        let at = |port| SocketAddr::new(self.listening.ip(), port).to_string();
        // A firewall can be opened only for known ports.
        let is_usual = self.is_exposed && self.listening.port() == DEFAULT_PORT;
        let listener = match bind(&at(if is_usual { usual_port } else { 0 }), true).await {
            Err(error) if error.is(Code::AddressInUse) => bind(&at(0), true).await?,
            bound => bound?,
        };
        let published = publish(&listener, None, &[]).await;
        Ok((listener, published))
    }

    async fn spawn_agents(
        &mut self,
        settings: &Settings,
        home: &Path,
        base: &mete_agent::config::Config,
    ) -> Outcome {
        let parts = machine::divide(home, settings.nodes)?;
        // A separate directory, so that dev clusters on one machine do not count each other's runs.
        let run_directory = dev_home::run_directory(home)?;
        for (number, part) in (1_u32..).zip(parts) {
            let own = home.join(format!("n{number}"));
            let name = dev_security::node_name(&own, self.is_exposed && settings.nodes == 1);
            if number == 1 {
                self.first_node.clone_from(&name);
            }
            let (listener, published) = self.bind_component(AGENT_PORT).await?;
            let mut config = base.clone();
            config.masters = vec![self.address.clone()];

            let profile = Profile {
                kind: MemberKind::Agent.into(),
                name: name.clone(),
                ..Profile::default()
            };
            config.credentials = enrol(&self.client(READY_TIMEOUT), profile, &own).await?;
            config.state_directory = own;
            config.dial = mete_client::Dialer::new(config.credentials.clone()).shared();
            config.node_name = Some(name);
            if number == 1 && settings.nodes > 1 {
                config.device_settings.gpus.offer = mete_agent::device::gpu::Selector::All;
            }
            config.part = part;
            config.node_address = published;
            if !matches!(settings.containers, Socket::Usual) {
                config.containers.clone_from(&settings.containers);
            }
            config.variables = super::agent::variables(&config.masters);
            config.run_directory = Some(run_directory.clone());
            if let Some(set_up) = settings.set_up_agent {
                set_up(&mut config, number, settings.nodes);
            }
            let stopped = self.stopped(Stop::All);
            let mut running = Box::pin(async move {
                let changes = watch::Sender::new(AgentState::default());
                let running = mete_agent::host::run(config, Some(listener), changes, stopped);
                let ended = Box::pin(running).await;
                ended.map_err(|error| super::agent::from_start(&error))
            });
            // The first poll claims the agent's share. The next agent may need what this one had
            // in the last run, with fewer nodes.
            match running.as_mut().now_or_never() {
                Some(ended) => ended?,
                None => drop(self.parts.spawn(running)),
            }
        }
        Ok(())
    }

    fn spawn_fakes(&mut self, settings: &Settings) {
        let (count, size) = (settings.fake, settings.fake_size.as_ref());
        let dial = Arc::new(PooledDial::for_agents(mete_client::dialer(), count));
        for number in 1..=count {
            let node = size.map_or_else(|| (settings.fake_node)(number), machine::sized);
            let agent = FakeAgent {
                node_key: NodeKey(Uuid::new_v4()),
                node_name: format!("f{number:05}"),
                inventory: settings.fake_labels.add_to(node, number),
                masters: vec![self.address.clone()],
                dial: dial.clone(),
                start_delay: Duration::from_millis(5),
                beacon: Duration::from_secs(3),
                clock: wall_clock,
            };
            let stopped = self.stopped(Stop::All);
            self.parts.spawn(async move {
                let changes = watch::Sender::new(AgentState::default());
                agent.run_playing(DEFAULT_FAKE_TASK, changes, stopped).await;
                Ok(())
            });
        }
    }

    async fn spawn_batch(&mut self, settings: &Settings, home: &Path) -> Outcome {
        let (listener, published) = self.bind_component(BATCH_PORT).await?;
        let mut roles = vec!["batch".to_owned()];
        for role in &settings.roles {
            if !roles.contains(role) {
                roles.push(role.clone());
            }
        }
        let mut config = mete_batch::Config::new(vec![self.address.clone()], roles);
        config.roles.all = true;
        config.hook = settings.hook.clone();
        config.limits = settings.limits;
        let file = Database::Sqlite(home.join(HISTORY_FILE));
        config.history = settings.history.clone().or(Some(file));
        config.session.service_address = published;
        let profile = Profile {
            kind: MemberKind::Framework.into(),
            name: "batch".to_owned(),
            run_as: vec!["*".to_owned()],
            ..Profile::default()
        };
        config.credentials =
            enrol(&self.client(READY_TIMEOUT), profile, &home.join("batch")).await?;
        let stopped = self.stopped(Stop::Frameworks);
        let leaving = self.stopped(Stop::Frameworks);
        self.parts.spawn(async move {
            let Err(error) = mete_batch::run(config, listener, stopped).await else {
                return Ok(());
            };
            if error.code() == Some(Code::StaleIncarnation) {
                // Another batch framework has taken over; the cluster keeps running.
                note("another batch framework has taken over from the dev cluster's built-in one");
                leaving.await;
                return Ok(());
            }
            Err(super::batch::from_sdk(&error))
        });
        Ok(())
    }

    /// Polls the status until `wanted` accepts it. Fails if a component exits meanwhile.
    async fn wait_for(
        &mut self,
        what: &str,
        client: &Cluster,
        wanted: impl Fn(&GetStatusResponse) -> bool,
    ) -> Outcome<GetStatusResponse> {
        let deadline = tokio::time::Instant::now() + READY_TIMEOUT;
        loop {
            let started = Instant::now();
            tokio::select! {
                error = self.failed() => return Err(error),
                answer = client.status() => {
                    if let Ok(status) = answer
                        && wanted(&status)
                    {
                        return Ok(status);
                    }
                }
            }
            if tokio::time::Instant::now() >= deadline {
                let message = format!(
                    "timed out after {}s waiting for {what}",
                    READY_TIMEOUT.as_secs()
                );
                return Err(CliError::new(Code::TimedOut, message)
                    .next("mete dev -v", "show the components' logs"));
            }
            // A status call scans all nodes, so leave most of the master's time for registering
            // them.
            let pause = started.elapsed().saturating_mul(4).min(MAX_POLL_INTERVAL);
            tokio::time::sleep(pause.max(MIN_POLL_INTERVAL)).await;
        }
    }
}

async fn make_roles(cluster: &Cluster, more: &[String]) -> Outcome {
    let roles = ROLES.map(str::to_owned).into_iter().chain(more.to_vec());
    let (_, known) = cluster.list(Kind::Role, Filter::default()).await?;
    for path in roles {
        let exists = known
            .iter()
            .any(|object| matches!(&object.object, Some(Row::Role(role)) if role.path == path));
        if exists {
            continue;
        }
        let request = SetRoleRequest {
            path,
            weight_milli: None,
            dry_run: false,
        };
        let call = |channel| async { admin(channel).set_role(request.clone()).await };
        cluster.call(call).await?;
    }
    Ok(())
}

view! {
    /// The line of `--ready-json`.
    struct DevReady(cluster: &DevCluster) {
        schema: &'static str = view::SCHEMA,
        kind: &'static str = "DevReady",
        version: &'static str = env!("CARGO_PKG_VERSION"),
        protocols: Vec<&'static str> = mete_proto::PROTOCOLS.to_vec(),
        masters: Vec<String> = vec![cluster.address.clone()],
        ready_ms: u64 = u64::try_from(cluster.ready_in.as_millis()).unwrap_or(u64::MAX),
        pid: u32 = std::process::id(),
    }
}

/// `mete dev`: runs a cluster until Ctrl-C.
///
/// # Errors
/// A component could not start.
pub async fn run(flags: Dev, start_page: StartPage) -> Outcome {
    if let Some(size) = &flags.fake_size {
        machine::check_gpus("--fake-size", size, flags.fake)?;
    }
    let state_directory = flags.state_directory();
    let mut hook = load_variables::<Batch>("METE_SUBMIT_HOOK__")?.hook;
    hook.program = flags.submit_hook.or(hook.program);
    if let Some(fault) = hook.fault() {
        return Err(CliError::new(Code::Usage, fault));
    }
    let history = load_variables::<Batch>("METE_HISTORY__")?;
    let mut limits = load_variables::<Batch>("METE_QUEUE__")?.limits;
    limits.recent_jobs = history.limits.recent_jobs;
    let settings = Settings {
        hook,
        limits,
        history: history.history,
        nodes: flags.nodes,
        fake: flags.fake,
        fake_size: flags.fake_size,
        fake_labels: machine::FakeLabels::new(flags.fake_label, flags.fake_rack_size)?,
        state_directory,
        listen: flags.listen,
        insecure: flags.insecure,
        secure: flags.secure || flags.accept_machines,
        roles: flags.roles,
        ..Settings::default()
    };
    let headless = flags.headless;
    if let Some(cleared) = leftovers::clear().await
        && !headless
    {
        note(&cleared);
    }
    let mut cluster = DevCluster::start(&settings).await?;
    if flags.ready_json {
        out(&format!("{}\n", view::to_json(&DevReady::new(&cluster))))?;
    }
    if !headless {
        banner(&settings, &cluster, &start_page(&cluster.address, "mine")?).await?;
    }
    tokio::select! {
        error = cluster.failed() => return Err(error),
        () = stop_signal() => {}
    }
    if !headless {
        let client = cluster.client(CALL_TIMEOUT);
        let jobs = tokio::time::timeout(CALL_TIMEOUT, Unfinished::count(&client)).await;
        let jobs = jobs.ok().and_then(Result::ok);
        note(&farewell(jobs, settings.state_directory.as_deref()));
    }
    cluster.stop().await
}
