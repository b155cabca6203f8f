//! The node API's calls for container groups: `Supply`, tunnels to the runtime's streaming server,
//! and resource usage.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_model::Code;
use mete_model::container::Source;
use mete_proto::convert::{At, Faults, read_group};
use mete_proto::internal::v1::CheckpointRun;
use mete_proto::internal::v1::ContainerRun;
use mete_proto::node::v1::tunnel_begin::To;
use mete_proto::node::v1::{NodeHealth, ResourceUse, SupplyRequest};
use prost::Message as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

use super::api::{AttachRequest, ContainerState, ExecRequest, PodSandboxState, PortForwardRequest};
use super::confine::needs_privilege;
use super::ephemeral::changed;
use super::plan::{RUN, labels_of_agent, labels_of_run};
use super::runtime::{CriRuntime, Shared};
use super::sessions::{broken, find, refused};
use super::status_cache::StatusCache;
use super::supplies;
use crate::runtime::RunName;
use crate::runtime::session::{Pipe, SessionError};

/// How long `supply` waits for the run's launch to arrive.
const LAUNCH_WAIT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long the client of an exec tunnel gets to start its command.
const EXEC_START_TIMEOUT: Duration = Duration::from_secs(2);

/// Resource usage by run and container name.
pub type Uses = BTreeMap<RunName, BTreeMap<String, ResourceUse>>;

fn none(run: &RunName) -> SessionError {
    let detail = format!("run {run} has no containers on this node");
    SessionError::new(Code::NotFound, detail)
}

/// Checks that the run declares each sent volume as supplied.
fn check_volumes(spec: &ContainerRun, supplies: &SupplyRequest) -> Result<(), SessionError> {
    let group = spec.group.clone().unwrap_or_default();
    let group = read_group(group, At::root("group"), &mut Faults::new()).unwrap_or_default();
    let is_supplied = |name: &str| {
        let volume = group.volume(name);
        volume.is_some_and(|volume| volume.source == Source::Supplied)
    };
    let mut sent = supplies.volumes.iter().map(|volume| &volume.volume);
    match sent.find(|name| !is_supplied(name)) {
        Some(name) => {
            let detail = format!("volumes: the group has no supplied volume {name:?}");
            Err(SessionError::new(Code::Invalid, detail))
        }
        None => Ok(()),
    }
}

impl CriRuntime {
    /// The container states of all runs.
    #[must_use]
    pub fn status_cache(&self) -> Arc<StatusCache> {
        Arc::clone(&self.shared().status_cache)
    }

    /// Stores a run's projected files, variables and registry logins, which lets it start. The call
    /// may arrive some seconds before the launch.
    ///
    /// # Errors
    /// `INVALID` names the field; `NOT_FOUND` means that there is no such run.
    pub async fn supply(&self, run: &RunName, supplies: SupplyRequest) -> Result<(), SessionError> {
        supplies::check(&supplies)
            .map_err(|(field, rule)| SessionError::new(Code::Invalid, format!("{field} {rule}")))?;
        let shared = self.shared();
        let until = Instant::now() + LAUNCH_WAIT;
        let (mailbox, spec) = loop {
            let record = shared.record(run);
            let spec = shared.blocking(move || record.spec()).await;
            if let (Some(mailbox), Some(Ok(spec))) = (shared.mailboxes.get(run), spec) {
                break (mailbox, spec);
            }
            if Instant::now() > until {
                return Err(none(run));
            }
            sleep(POLL_INTERVAL).await;
        };
        // Run names are not collision-resistant, and this run may be newer than the caller's check.
        let launched = CheckpointRun::decode(&*spec.reference)
            .ok()
            .and_then(|it| it.run);
        if launched
            .zip(supplies.run.as_ref())
            .is_some_and(|(own, named)| own != *named)
        {
            return Err(none(run));
        }
        check_volumes(&spec, &supplies)?;
        if spec.confinement.is_some() && !(supplies.guests.is_empty() && supplies.claims.is_empty())
        {
            let detail = needs_privilege("ephemeral containers or ResourceClaims");
            return Err(SessionError::new(Code::Denied, detail));
        }
        let record = shared.record(run);
        let _guard = shared.spec_locks.take(run.as_str()).await;
        let (agent, name) = (shared.agent.clone(), run.clone());
        let stored = shared.blocking(move || {
            // Another call may have changed it meanwhile.
            let spec = record.spec().unwrap_or(spec);
            let changed = changed(&agent, &name, &spec, &supplies);
            let stored = supplies::keep(&record, &record.files(&spec), supplies);
            let written = match &changed {
                Ok(Some(spec)) => stored.and_then(|()| record.write_spec(spec)),
                Ok(None) | Err(_) => stored,
            };
            written.map_err(|error| {
                let detail =
                    format!("cannot store the secrets and projected files of run {name}: {error}");
                SessionError::new(Code::PrepareFailed, detail)
            })?;
            // An invalid ephemeral container must not block new tokens and files.
            let refused = |why| SessionError::new(Code::Invalid, why);
            changed.map(drop).map_err(refused)
        });
        let stopping = || SessionError::new(Code::Busy, "the agent is stopping; try again later");
        stored.await.ok_or_else(stopping)??;
        mailbox.supply();
        Ok(())
    }

    /// Connects to the runtime's streaming server, and returns the single-use URL to request there.
    ///
    /// # Errors
    /// The container does not exist or has ended, or the runtime is unavailable.
    pub async fn tunnel(
        &self,
        run: &RunName,
        to: To,
    ) -> Result<(String, Box<dyn Pipe>), SessionError> {
        let shared = self.shared();
        let url = match to {
            To::Exec(exec) => {
                let (client, target) = find(shared, run, &exec.container).await?;
                let request = ExecRequest {
                    container_id: target.id.clone(),
                    cmd: exec.command,
                    tty: exec.terminal,
                    stdin: exec.stdin,
                    stdout: exec.stdout,
                    stderr: exec.stderr,
                };
                let url = client.exec(request).await.map_err(refused)?;
                // Other sessions find their process by comparing lists, so hold them off.
                let guard = shared.exec_locks.take(&target.id).await;
                let before = target.processes.commands();
                mete_client::spawn(async move {
                    let _guard = guard;
                    let started = async {
                        while target
                            .processes
                            .commands()
                            .iter()
                            .all(|it| before.contains(it))
                        {
                            sleep(POLL_INTERVAL).await;
                        }
                    };
                    let _never = timeout(EXEC_START_TIMEOUT, started).await;
                });
                url
            }
            To::Attach(attach) => {
                let (client, target) = find(shared, run, &attach.container).await?;
                let request = AttachRequest {
                    container_id: target.id,
                    stdin: attach.stdin,
                    tty: attach.terminal,
                    stdout: attach.stdout,
                    stderr: attach.stderr,
                };
                client.attach(request).await.map_err(refused)?
            }
            To::Ports(ports) => forward(shared, run, &ports.ports).await?,
        };
        let host = url
            .strip_prefix("http://")
            .and_then(|rest| rest.split('/').next());
        let host = host.unwrap_or_default();
        let stream = TcpStream::connect(host).await.map_err(broken)?;
        stream.set_nodelay(true).map_err(broken)?;
        Ok((url, Box::new(stream)))
    }

    /// The problems of the container runtime and of its network.
    pub(crate) async fn health(&self) -> NodeHealth {
        let mut health = NodeHealth::default();
        let Some(client) = &self.shared().client else {
            return health;
        };
        match client.not_ready().await {
            Ok(all) => {
                let problem =
                    |kind: &str| all.get(kind).map(|why| format!("{kind} is false: {why}"));
                health.runtime_problem = problem("RuntimeReady").unwrap_or_default();
                health.network_problem = problem("NetworkReady").unwrap_or_default();
            }
            Err(error) => health.runtime_problem = error.to_string(),
        }
        health
    }

    /// The current resource usage of all running containers.
    ///
    /// # Errors
    /// The call to the runtime failed.
    pub async fn uses(&self) -> Result<Uses, SessionError> {
        let shared = self.shared();
        let Some(client) = &shared.client else {
            return Ok(Uses::new());
        };
        let stats = client.stats(labels_of_agent(&shared.agent)).await;
        let mut uses = Uses::new();
        for stats in stats.map_err(refused)? {
            let about = stats.attributes.unwrap_or_default();
            let run = about.labels.get(RUN).and_then(|run| RunName::parse(run));
            let (Some(run), Some(of)) = (run, about.metadata) else {
                continue;
            };
            // The runtime also lists finished containers, including earlier attempts of this one.
            let has_exited =
                shared.listings.borrow().get(&about.id) == Some(&ContainerState::ContainerExited);
            let Some(cpu) = stats.cpu.filter(|_| !has_exited) else {
                continue;
            };
            let memory = stats.memory.unwrap_or_default();
            let value = |value: Option<super::api::UInt64Value>| value.unwrap_or_default().value;
            let one = ResourceUse {
                cpu_ns: value(cpu.usage_core_nano_seconds),
                working_set_bytes: value(memory.working_set_bytes),
                memory_bytes: value(memory.usage_bytes),
            };
            uses.entry(run).or_default().insert(of.name, one);
        }
        Ok(uses)
    }
}

/// The streaming URL for a run's ports.
async fn forward(shared: &Shared, run: &RunName, ports: &[u32]) -> Result<String, SessionError> {
    let client = shared.client.clone().ok_or_else(|| none(run))?;
    let labels = labels_of_run(&shared.agent, run.as_str());
    let sandboxes = client.sandboxes(labels).await.map_err(refused)?;
    let ready = sandboxes
        .into_iter()
        .find(|sandbox| sandbox.state() == PodSandboxState::SandboxReady);
    let ports: Result<Vec<i32>, _> = ports.iter().map(|port| i32::try_from(*port)).collect();
    let request = PortForwardRequest {
        pod_sandbox_id: ready.ok_or_else(|| none(run))?.id,
        port: ports
            .map_err(|_| SessionError::new(Code::Invalid, "ports must be from 1 to 65535"))?,
    };
    client.forward(request).await.map_err(refused)
}
