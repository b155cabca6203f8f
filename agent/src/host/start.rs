//! Starts a Linux agent: locks the state directory, discovers the hardware, replays the checkpoint,
//! adopts runs and enters the event loop.

use std::future::Future;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use mete_client::Server;
use mete_client::security::local::Socket;
use mete_client::security::{Credentials, Guard};
use mete_model::text::BadText;
use mete_model::{Code, NodeKey};
use mete_proto::internal::v1::CheckpointRun;
use prost::Message;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use super::admission::Policy;
use super::binding::{self, Copied};
use super::collector::Collector;
use super::foreign_pages::ForeignPages;
use super::hardware::Hardware;
use super::health::Health;
use super::hooks::RunHooks;
use super::instance::{CONTAINER_RUNS, Instance};
use super::inventory::ReserveError;
use super::kubelet_node::KubeletNode;
use super::ports::Ports;
use super::run_devices::RunDevices;
use super::runtimes::Runtimes;
use super::store::{SharedStore, Store};
use super::telemetry::{Telemetry, log_leader_contact};
use super::{
    NodeHost, cgroups, container_socket, identity_socket, launch, private_state, run_devices,
    state_dir,
};
use crate::api::load::LoadMeter;
use crate::api::node_api::{NodeApi, routes};
use crate::cgroup::cache_slice::{self, Slice};
use crate::cgroup::{
    Controller, Enforcement, EnforcementLevel, Interrupts, Isolation, PartLimits, disk_enforcement,
    resctrl,
};
use crate::checkpoint::records::read_description;
use crate::config::Config;
use crate::core::{AgentCore, Found, FoundState, RecordedRun};
use crate::cri::{CriConfig, CriRuntime};
use crate::device::{self, Devices};
use crate::discover::DiscoverError;
use crate::discover::lock::LockError;
use crate::discover::part::{Part, PartError};
use crate::driver::{AgentState, Channels, Host, drive};
use crate::kubelet::{PodRuntime, Share, pairing};
use crate::link::{Identity, LinkSettings, Rejection, link};
use crate::runtime::contact::ContactFile;
use crate::runtime::process::{ProcessConfig, ProcessRuntime};
use crate::runtime::{self, Runtime, RuntimeError, view};

/// How long a stopping agent tries to notify the leader.
const GOODBYE_TIMEOUT: Duration = Duration::from_secs(2);

/// The directory of pod run records inside the run directory. No run can have this name.
const POD_RUNS: &str = ".pods";

const QUEUE: usize = 256;

/// Why an agent could not start, or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// No node can have this name.
    #[error("{0}; give this node a name with --name")]
    Name(#[from] BadText),
    /// Another agent uses the state directory.
    #[error(transparent)]
    Locked(#[from] LockError),
    /// The state directory is a copy.
    #[error(transparent)]
    Copied(#[from] Copied),
    /// The machine's other agents have what this one was given.
    #[error(transparent)]
    Part(#[from] PartError),
    /// Nothing would be left to offer, or what is reserved is missing.
    #[error(transparent)]
    Reserved(#[from] ReserveError),
    /// The machine cannot be described.
    #[error(transparent)]
    Discover(#[from] DiscoverError),
    /// The runtime cannot work.
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    /// A file or directory of the agent's own state.
    #[error("cannot {what} {path}: {source}; check that the directory exists and is writable")]
    State {
        /// The operation that failed.
        what: &'static str,
        /// The path.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: std::io::Error,
    },
    /// A master rejected the registration.
    #[error(transparent)]
    Rejection(#[from] Rejection),
    /// The node API.
    #[error("cannot serve the node API: {0}")]
    Serve(#[from] tonic::transport::Error),
}

impl StartError {
    /// The stable code.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Name(_) | Self::Reserved(_) => Code::Usage,
            Self::Rejection(refused) => refused.code,
            Self::Copied(_) => Code::DuplicateAgent,
            Self::Locked(LockError::Held { .. }) => Code::StateLocked,
            Self::Locked(LockError::Io { .. }) | Self::State { .. } => Code::StateDirectory,
            Self::Discover(_) | Self::Runtime(_) | Self::Part(PartError::Io { .. }) => Code::File,
            Self::Part(_) => Code::PartTaken,
            Self::Serve(_) => Code::AddressInUse,
        }
    }
}

pub(super) fn state(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> StartError {
    let path = path.to_owned();
    move |source| StartError::State { what, path, source }
}

/// How long to wait for the records of runs that never started to be removed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Lists the runs that the runtime finds on this machine.
///
/// Runs that were prepared but never started are removed first, so that preparing one again does
/// not collide with its old directory.
async fn find_runs(
    runtime: Arc<dyn Runtime>,
    isolation: &Isolation,
    home: &Path,
) -> Result<Vec<Found>, StartError> {
    let mut found = list(&runtime, home).await?;
    // All their resources are registered now.
    isolation.apply_shared_cpus();
    for run in found.iter().filter(|run| never_started(run)) {
        runtime.forget(&run.run);
    }
    let deadline = tokio::time::Instant::now() + CLEANUP_TIMEOUT;
    while found.iter().any(never_started) && tokio::time::Instant::now() < deadline {
        tokio::time::sleep(Duration::from_millis(5)).await;
        found = list(&runtime, home).await?;
    }
    Ok(found.into_iter().filter_map(read_found).collect())
}

fn never_started(run: &runtime::FoundRun) -> bool {
    matches!(run.state, runtime::FoundState::NeverStarted)
}

async fn list(
    runtime: &Arc<dyn Runtime>,
    home: &Path,
) -> Result<Vec<runtime::FoundRun>, StartError> {
    let runtime = Arc::clone(runtime);
    let listed = tokio::task::spawn_blocking(move || runtime.list()).await;
    Ok(listed.map_err(|error| state("list runs in", home)(std::io::Error::other(error)))??)
}

/// Raises the soft limit on open files, because each session needs several. Tasks get their own
/// limits.
fn allow_descriptors() {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!(%error, "cannot raise the limit on open files");
    }
}

async fn serve(
    listener: Option<TcpListener>,
    api: NodeApi,
    containers: CriRuntime,
    credentials: Option<Credentials>,
) -> Result<(), tonic::transport::Error> {
    match listener {
        Some(listener) => {
            // TCP keepalives detect a vanished machine without dropping a suspended client.
            let incoming = mete_client::incoming(listener)
                .with_keepalive(Some(Duration::from_secs(60)))
                .with_keepalive_interval(Some(Duration::from_secs(20)));
            let server = Server::new(routes(api, containers)).guarded(credentials.map(Guard::new));
            server.serve(incoming).await
        }
        None => {
            // Keeps the loop's query channel open.
            let _api = api;
            std::future::pending().await
        }
    }
}

/// Runs a Linux agent until `shutdown`. Tasks keep running afterwards.
///
/// The node API is served on `listener`, and `changes` receives every change of state.
///
/// # Errors
/// Startup failed, a checkpoint write failed, or a master rejected the agent.
pub async fn run(
    config: Config,
    listener: Option<TcpListener>,
    changes: watch::Sender<AgentState>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), StartError> {
    run_boxed(config, listener, changes, Box::pin(shutdown)).await
}

/// Not generic, not async and not inlined, so the daemon is compiled once, in this crate, instead
/// of once for each caller in the caller's crate.
#[inline(never)]
fn run_boxed<'a>(
    config: Config,
    listener: Option<TcpListener>,
    changes: watch::Sender<AgentState>,
    shutdown: Pin<Box<dyn Future<Output = ()> + Send + 'a>>,
) -> Pin<Box<dyn Future<Output = Result<(), StartError>> + Send + 'a>> {
    Box::pin(run_until(config, listener, changes, shutdown))
}

async fn run_until(
    config: Config,
    listener: Option<TcpListener>,
    changes: watch::Sender<AgentState>,
    shutdown: impl Future<Output = ()> + Send,
) -> Result<(), StartError> {
    allow_descriptors();
    let instance = Instance::take(&config)?;
    let (checkpoint, recovered, folded) = instance.remembered()?;
    let isolation = Arc::new(isolation(&config, &instance, recovered.agent_id));
    let pairing = pairing::start(
        &config.kubelet,
        &config.state_directory,
        config.pairs_with_kubelet(),
    );
    let devices = run_devices::devices(&config, &folded, pairing.clone());
    let seen = view::enforcement(config.view);
    let own_view = seen.level == EnforcementLevel::Enforced;
    let (held, defaults) = held(&config, &isolation, &instance.home, seen);
    let pages = (&folded.pages(), foreign_pages(&instance));
    let (listed, epoch) = (devices.list(), recovered.topology_epoch);
    let mut hardware = Hardware::new(&config, &instance.machine, held, pages, listed, epoch);
    hardware.configure(&isolation);
    let agent_and_view = (recovered.agent_id, own_view);
    let (runtimes, events) = runtimes(&config, &instance, &isolation, &devices, agent_and_view)?;
    let found = find_runs(Arc::new(runtimes.clone()), &isolation, &instance.home).await?;
    let (nri, sender) = (
        config.kubelet.nri_socket.clone(),
        runtimes.processes.sender(),
    );
    let _serving_pods = (runtimes.pods)
        .serve(
            pairing.clone(),
            nri,
            sender,
            crate::cri::kubelet_pod::pod_exit,
        )
        .await;
    let kubelet = KubeletNode {
        sharing: runtimes.pods.sharing(),
        runtime_socket: config.containers.find(),
    };
    // Registering without the labels would look like the end of the pairing.
    kubelet.label(&mut hardware);
    hardware.report_labels();
    hardware.report_ports(Ports::new(&config, recovered.agent_id, &folded.runs()));

    let mut core = AgentCore::new(hardware.reported().clone());
    let (recorded, rebooted) = (folded.runs(), recovered.rebooted);
    let link_identity = identity(recovered.agent_id, &instance, !recorded.is_empty());
    let (node, runs, found_runs) = (&instance.name, recorded.len(), found.len());
    tracing::info!(%node, recorded_runs = runs, found_runs, rebooted, "agent starting");
    let home = instance.home.clone();
    let (policy, socket) = secure(&config, &home, &recorded)?.unzip();
    let socket_path = policy.as_ref().map(|it| it.socket.clone());
    let socket = socket.zip(config.credentials.clone());
    let identity_server = Box::pin(identity_socket::serve(
        socket,
        &home,
        &instance.runs,
        changes.subscribe(),
    ));
    let store = SharedStore::new(Store::new(checkpoint, folded));
    let load = LoadMeter::new(
        &config.roots.procfs,
        Arc::clone(&isolation),
        devices.clone(),
    );
    let run_devices = RunDevices::new(devices, store, (&home, &found), policy);
    let (query_sender, queries) = mpsc::channel(QUEUE);
    let (plugins, containers) = (run_devices::directory(&config), runtimes.containers.clone());
    let devices = run_devices.serve(plugins, &home, query_sender.clone(), containers.clone());
    let health = Arc::new(Health::new(
        &instance.name,
        &home,
        config.disk,
        &config.health_check,
        isolation.shims(),
    ));
    let hooks = RunHooks::recover(&config, &instance, Arc::clone(&health), &found);
    let host = NodeHost::new(
        (run_devices, hooks),
        (runtimes.clone(), events),
        (hardware, Arc::clone(&isolation)),
        (home.clone(), defaults),
        ContactFile::below(&instance.runs, instance.machine.boot_id.clone()),
        Arc::clone(&health),
        kubelet,
    );
    let maintenance = Box::pin(maintenance(
        &config,
        &instance.name,
        &host,
        query_sender.clone(),
        changes.subscribe(),
    ));
    let first = core.restore_with(
        recorded,
        found,
        rebooted,
        |key| host.saved_end(key),
        host.now(),
    );
    let (registered, name) = (changes.subscribe(), instance.name.clone());
    let (to_link, from_driver) = mpsc::channel(QUEUE);
    let (to_driver, from_link) = mpsc::channel(QUEUE);
    let channels = Channels {
        from_link,
        to_link,
        state: changes,
        queries,
    };
    let masters = LinkSettings::new(config.masters.clone(), Arc::clone(&config.dial))
        .with_credentials(config.credentials.clone())
        .with_deactivation(host.hooks.failure())
        .with_gpus(host.run_devices.gpu_channel.clone())
        .with_images(runtimes.containers.image_names())
        .with_problems(health.subscribe());
    let mut linking = Box::pin(async {
        health.first_result().await;
        link(link_identity, masters, to_driver, from_driver).await
    });
    let api = NodeApi::new(
        home.clone(),
        name,
        query_sender,
        Arc::new(runtimes.clone()),
        load,
    );
    let api = api.with_disk_problem(health.disk_problem());
    let serving = serve(listener, api, containers, config.credentials.clone());
    let result = tokio::select! {
        result = drive(core, host, first, channels, config.beacon, shutdown) => {
            if result.is_ok() {
                let _late = tokio::time::timeout(GOODBYE_TIMEOUT, &mut linking).await;
            }
            result.map_err(state("write the checkpoint in", &home))
        }
        never = identity_server => never,
        result = serving => result.map_err(StartError::from),
        linked = &mut linking => linked.map_err(StartError::from),
        () = devices => Ok(()),
        () = state_dir::note_registered(home.clone(), registered) => Ok(()),
        () = maintenance => Ok(()),
    };
    drop(linking);
    if result
        .as_ref()
        .is_err_and(|error| error.code() == Code::DuplicateAgent)
        && let Err(error) = binding::mark_duplicate(&home)
    {
        tracing::warn!(%error, "cannot mark the state directory as a copy");
    }
    // Running tasks and their cgroups stay.
    if runtimes.shut_down() {
        if let Some(socket) = &socket_path {
            container_socket::remove(socket);
        }
        cgroups::remove_if_empty(&isolation).await;
    }
    result
}

/// In a secure cluster, makes the state private and binds the credentials socket.
fn secure(
    config: &Config,
    home: &Path,
    recorded: &[RecordedRun],
) -> Result<Option<(Policy, Socket)>, StartError> {
    let Some(credentials) = &config.credentials else {
        return Ok(None);
    };
    if credentials.masters().is_empty() {
        credentials.learn_masters(&config.masters);
    }
    private_state::protect(home, recorded.iter().map(|run| &run.start))
        .map_err(state("restrict access to", home))?;
    let socket =
        identity_socket::bind(home).map_err(state("bind the credentials socket of", home))?;
    container_socket::link(socket.path()).map_err(state("link", socket.path()))?;
    let policy = Policy {
        agent_uid: rustix::process::geteuid().as_raw(),
        shared: config.shared,
        allow_privileged: config.allow_privileged,
        container_mounts: config.container_mounts.clone(),
        socket: std::path::absolute(socket.path()).map_err(state("resolve", socket.path()))?,
    };
    Ok(Some((policy, socket)))
}

/// The host's enforcement levels, and the launch defaults that follow from them.
fn held(
    config: &Config,
    isolation: &Isolation,
    home: &Path,
    view: Enforcement,
) -> (Vec<Enforcement>, launch::LaunchDefaults) {
    for row in super::check::unmet(config) {
        tracing::warn!("{}: {}", row.fact, row.fix);
    }
    let disk = disk_enforcement(home);
    let defaults = launch::LaunchDefaults {
        disk_limits: disk.level == EnforcementLevel::Enforced,
        cpusets: isolation.serves(Controller::Cpuset).is_some(),
        log_file_bytes: config.log_file_bytes,
        log_files: config.log_files,
        pids_limit: launch::pids_limit(config.pids_limit),
        rest_grace: config.rest_grace,
        agent_user: runtime::user::by_uid(rustix::process::geteuid().as_raw())
            .ok()
            .map(|it| it.0),
        ulimits: config.ulimits.clone(),
        variables: config.variables.clone(),
    };
    let groups = isolation.enforcement().into_iter();
    let groups = groups.chain(isolation.io_enforcement(false));
    (groups.chain([disk, view]).collect(), defaults)
}

/// The agent's identity. An agent with runs counts as registered.
fn identity(agent: Uuid, instance: &Instance, has_runs: bool) -> Identity {
    Identity {
        node_key: NodeKey(agent),
        node_name: instance.name.clone(),
        registered: has_runs || state_dir::was_registered(&instance.home),
    }
}

fn isolation(config: &Config, instance: &Instance, agent: Uuid) -> Isolation {
    let chosen = config.cgroup_root.as_deref();
    let (procfs, name) = (&config.roots.procfs, cgroups::name(&instance.name, agent));
    let mut isolation = Isolation::probe(procfs, chosen, &name, limits(&config.part));
    isolation.find_disks_in(&config.roots.sysfs);
    isolation.set_fair_io(
        config.manages_disks(),
        &instance.runs,
        &instance.machine.boot_id,
    );
    isolation.manage_interrupts(interrupts(config, instance));
    isolation.manage_own_threads();
    reserve_caches(config);
    isolation
}

/// Removes the configured cache slices from the default resctrl group.
fn reserve_caches(config: &Config) {
    let parts = config.device_settings.parts.values().flatten();
    let slices: Vec<Slice> = parts.filter_map(device::Part::slice).cloned().collect();
    let root = cache_slice::root(&config.roots.sysfs);
    if slices.is_empty() || !cache_slice::can_divide(&root) {
        return;
    }
    if let Err(error) = resctrl::reserve(&root, &slices) {
        tracing::warn!(
            %error,
            "cannot reserve the configured cache slices; all processes can still use them"
        );
    }
}

fn foreign_pages(instance: &Instance) -> ForeignPages {
    ForeignPages::remembered(&instance.runs, &instance.machine.boot_id)
}

fn interrupts(config: &Config, instance: &Instance) -> Interrupts {
    let (procfs, boot) = (&config.roots.procfs, &instance.machine.boot_id);
    Interrupts::of(procfs, &instance.runs, boot, config.quiet_cores)
}

/// A part of the machine as limits of the agent's own cgroup.
fn limits(part: &Part) -> PartLimits {
    match part {
        Part::Whole => PartLimits::default(),
        Part::Share {
            cpu_milli,
            memory_bytes,
        } => PartLimits {
            cpu_milli: Some(*cpu_milli),
            cores: Vec::new(),
            memory_bytes: Some(*memory_bytes),
        },
        Part::Set { cpus, memory_bytes } => PartLimits {
            cpu_milli: None,
            cores: cpus.iter().copied().collect(),
            memory_bytes: Some(*memory_bytes),
        },
    }
}

fn runtimes(
    config: &Config,
    instance: &Instance,
    isolation: &Arc<Isolation>,
    devices: &Devices,
    (agent, own_view): (Uuid, bool),
) -> Result<(Runtimes, runtime::Events), RuntimeError> {
    let mut settings = ProcessConfig::new(instance.runs.clone(), instance.machine.boot_id.clone());
    settings.procfs.clone_from(&config.roots.procfs);
    settings.own_view = own_view;
    settings.view = config.view_settings;
    if let Some((program, arguments)) = &config.shim {
        settings.shim_program.clone_from(program);
        settings.shim_arguments.clone_from(arguments);
    }
    let shim = (
        settings.shim_program.clone(),
        settings.shim_arguments.clone(),
    );
    let handle = Handle::current();
    let (processes, events) = ProcessRuntime::new(settings, Arc::clone(isolation), handle.clone())?;
    let socket = config.containers.find();
    if let (Some(socket), Err(why)) = (&socket, isolation.supports_pods())
        && !config.containers.is_unused()
    {
        tracing::warn!(socket = %socket.display(), %why, "this node cannot run containers");
    }
    let boot_id = instance.machine.boot_id.clone();
    let drivers = devices.drivers();
    drivers.remember(&instance.home);
    let settings = CriConfig {
        files: crate::cri::NodeFiles {
            registry_auth: Some(config.registry_auth.clone()),
            allow_credential_helpers: config.allow_credential_helpers,
            resolv_conf: config.resolv_conf.clone(),
            image_access: Some(instance.home.join(state_dir::IMAGE_ACCESS)),
        },
        drivers: drivers.clone(),
        run_directory: instance.runs.join(CONTAINER_RUNS),
        contact: ContactFile::below(&instance.runs, boot_id.clone()),
        boot_id,
        agent: cgroups::name(&instance.name, agent),
        socket: socket.filter(|_| isolation.supports_pods().is_ok()),
        shim,
    };
    let containers = CriRuntime::new(settings, Arc::clone(isolation), processes.sender(), handle)?;
    containers.load_pulled_images(instance.home.join(state_dir::IMAGES));
    isolation.mark_restricted_pods_in(instance.home.join(state_dir::PODS_RESTRICTED));
    if config.kubelet.share == Share::Auto {
        isolation.spare_unaccounted_pods();
    }
    let runtimes = Runtimes {
        processes,
        containers,
        pods: PodRuntime::new(
            instance.runs.join(POD_RUNS),
            instance.machine.boot_id.clone(),
            Arc::clone(isolation),
            Arc::new(devices.clone()),
        ),
    };
    Ok((runtimes, events))
}

/// Converts a found run for the core. A run without a readable description is left alone.
fn read_found(found: runtime::FoundRun) -> Option<Found> {
    let described = CheckpointRun::decode(found.reference.as_slice())
        .map_err(|error| error.to_string())
        .and_then(|run| read_description(run).map_err(|faults| faults.to_string()));
    let start = match described {
        Ok(start) => start,
        Err(why) => {
            tracing::warn!(
                run = found.run.as_str(),
                why,
                "ignoring a run whose description is unreadable"
            );
            return None;
        }
    };
    let state = match found.state {
        runtime::FoundState::NeverStarted => FoundState::NeverStarted,
        runtime::FoundState::Alive
        | runtime::FoundState::Ended(_)
        | runtime::FoundState::Lost(_) => FoundState::Adoptable,
    };
    Some(Found {
        key: start.key.clone(),
        start: Some(start),
        state,
    })
}

/// Runs health checks and garbage collection, and provides the metrics. Never completes.
fn maintenance<'a>(
    config: &'a Config,
    node: &'a str,
    host: &NodeHost,
    queries: mpsc::Sender<crate::driver::Query>,
    state: watch::Receiver<AgentState>,
) -> impl Future<Output = ()> + use<'a> {
    let (health, home, thresholds) = (
        Arc::clone(&host.health),
        host.state_directory.clone(),
        config.disk,
    );
    let telemetry = Telemetry {
        state: state.clone(),
        problems: health.subscribe(),
        devices: host.run_devices.gpu_channel.report.subscribe(),
        queries: queries.clone(),
        home: home.clone(),
        thresholds,
    };
    let collector = Collector {
        home,
        keep: config.keep_tasks,
        thresholds,
        queries,
        containers: host.runtime.containers.clone(),
    };
    async move {
        let _registered = telemetry.register();
        tokio::join!(
            health.watch_disk(&collector.home, thresholds, &collector.queries),
            health.watch_spawn(),
            health.watch_clock(config.credentials.as_ref()),
            health.watch_program(&config.health_check),
            log_leader_contact(node, state),
            collector.run(&health),
        );
    }
}
