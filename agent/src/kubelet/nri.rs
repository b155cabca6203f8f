//! The NRI plugin, through which the kubelet's container runtime announces containers.
//!
//! `StartContainer` arrives when a container's cgroup exists and its command has not run yet. The
//! agent writes the cpusets then, and leaves the container's spec alone: a cpuset in the spec would
//! go stale while the agent is down, and cost a runtime call per container at each change.
//!
//! Promises: only a container of a pinned pod, or the sandbox of a pod with a DRA driver's GPU, is ever
//! refused. The runtime carries on without the plugin when the agent is down.

mod ttrpc;

use std::io;
use std::path::Path;
use std::time::Duration;

use prost::Message as _;
use tokio::net::UnixStream;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout, timeout_at};

use self::ttrpc::Connection;
use super::generated::nri::v1::{
    ConfigureResponse, EventRequest, RegisterPluginRequest, Request, StateChangeEvent,
    SynchronizeRequest, SynchronizeResponse,
};
use super::{Kubelet, PodRuntime, detect};

/// Below the runtime's default of two seconds, after which it drops the plugin.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1700);
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);

const RUN_POD: i32 = 1;
const STOP_POD: i32 = 2;
const START_CONTAINER: i32 = 6;
/// The events that the plugin subscribes to, by method. systemd may reset a cpuset in an update.
const EVENTS: [(&str, i32); 4] = [
    ("RunPodSandbox", RUN_POD),
    ("StopPodSandbox", STOP_POD),
    ("StartContainer", START_CONTAINER),
    ("PostUpdateContainer", 9),
];

/// Decides whether a pod, given by its UID, may start with the devices that others have prepared for it.
pub(crate) trait SandboxGate: std::fmt::Debug + Send + Sync {
    /// Takes no lock that is held during I/O.
    fn applies_to(&self, pod: &str) -> bool;

    /// Says why the pod must wait. Blocks.
    fn admit(&self, pod: &str) -> Result<(), String>;
}

/// Connects to the NRI socket, which must belong to the kubelet's runtime.
pub(crate) async fn connect(socket: &Path, kubelet: &Kubelet) -> io::Result<UnixStream> {
    let stream = UnixStream::connect(socket).await?;
    // With socket activation, systemd is the listener.
    let runtime = detect::server_pid(&kubelet.runtime_socket).filter(|pid| *pid != 1);
    if runtime.is_some() && runtime != stream.peer_cred()?.pid() {
        return Err(io::Error::other("another container runtime serves it"));
    }
    Ok(stream)
}

/// Describes a failed connection as "problem; remedy".
pub(crate) fn problem(socket: &Path, error: &io::Error) -> String {
    format!(
        "NRI is unavailable at {}: {error}; enable NRI in the kubelet's container runtime",
        socket.display()
    )
}

/// Serves the runtime until the connection fails. Calls `ready` once it is synchronized.
pub(super) async fn serve(
    stream: UnixStream,
    pods: &PodRuntime,
    ready: impl FnOnce(),
) -> io::Result<!> {
    let mut connection = Connection::new(stream);
    let existing = timeout(HANDSHAKE_TIMEOUT, handshake(&mut connection)).await??;
    let isolation = pods.isolation();
    spawn_blocking(move || {
        for container in &existing.containers {
            if let Some(pod) = existing
                .pods
                .iter()
                .find(|it| it.id == container.pod_sandbox_id)
            {
                isolation.name_kubelet_container(&pod.uid, &container.id, &container.name);
            }
        }
        // It logs and retries failures at its next regular pass.
        isolation.reconcile();
    });
    ready();
    loop {
        let (stream, call) = connection.next().await?;
        let event = match EVENTS.iter().find(|(method, _)| *method == call.method) {
            Some(&(_, event)) => {
                let EventRequest { pod, container } = EventRequest::decode(&*call.payload)?;
                StateChangeEvent {
                    event,
                    pod,
                    container,
                }
            }
            None if call.method == "StateChange" => StateChangeEvent::decode(&*call.payload)?,
            None => StateChangeEvent::default(),
        };
        let result = handle(pods, event).await;
        connection
            .reply(stream, result.map(|()| Vec::new()))
            .await?;
    }
}

/// Registers the plugin, and returns the pods and containers that exist.
async fn handshake(connection: &mut Connection) -> io::Result<SynchronizeRequest> {
    let plugin = RegisterPluginRequest {
        plugin_name: "mete".to_owned(),
        plugin_idx: "90".to_owned(),
    };
    let request = Request {
        service: "nri.pkg.api.v1alpha1.Runtime".to_owned(),
        method: "RegisterPlugin".to_owned(),
        payload: plugin.encode_to_vec(),
    };
    connection.register(&request).await?;
    let mut existing = SynchronizeRequest {
        more: true,
        ..SynchronizeRequest::default()
    };
    while existing.more {
        let (stream, call) = connection.next().await?;
        let reply = match call.method.as_str() {
            "Configure" => {
                let events = EVENTS.iter().map(|(_, event)| 1 << (event - 1)).sum();
                ConfigureResponse { events }.encode_to_vec()
            }
            "Synchronize" => {
                existing.more = false;
                existing.merge(&*call.payload)?;
                SynchronizeResponse {
                    more: existing.more,
                }
                .encode_to_vec()
            }
            _ => Vec::new(),
        };
        connection.reply(stream, Ok(reply)).await?;
    }
    Ok(existing)
}

async fn handle(pods: &PodRuntime, event: StateChangeEvent) -> Result<(), String> {
    let StateChangeEvent {
        event,
        pod: Some(pod),
        container,
    } = event
    else {
        return Ok(());
    };
    let until = Instant::now() + REPLY_TIMEOUT;
    let (gate, uid) = (pods.gate(), pod.uid.clone());
    if event == RUN_POD && gate.applies_to(&uid) {
        let admitted = timeout_at(until, spawn_blocking(move || gate.admit(&uid))).await;
        let late = || Err("the agent has not checked them in time".to_owned());
        let admitted = admitted.ok().and_then(Result::ok).unwrap_or_else(late);
        admitted.map_err(|why| format!("the pod waits for its GPUs: {why}"))?;
    }
    let must_succeed = event == START_CONTAINER && pods.is_pinned(&pod.uid);
    let pods = pods.clone();
    let work = spawn_blocking(move || {
        if event == STOP_POD {
            pods.sample(&pod.uid);
            return Ok(());
        }
        let isolation = pods.isolation();
        if let Some(container) = container {
            isolation.name_kubelet_container(&pod.uid, &container.id, &container.name);
        }
        isolation.confine_kubelet_pod(&pod.uid)
    });
    let error = match timeout_at(until, work).await {
        Ok(Ok(Ok(()))) => return Ok(()),
        Ok(Ok(Err(error))) => error.to_string(),
        Ok(Err(error)) => error.to_string(),
        Err(error) => error.to_string(),
    };
    tracing::warn!(error, "cannot set the cpuset of a pod");
    if must_succeed {
        return Err(format!(
            "mete cannot give the container its exclusive cores: {error}"
        ));
    }
    Ok(())
}
