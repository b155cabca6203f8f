//! The background tasks of one virtual node: watches of its agent's container states and health,
//! and its kubelet API server.

mod health;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::RunId;
use mete_sdk::error::Error;
use tokio::sync::watch;
use tokio::task::JoinSet;

pub(crate) use self::health::{Condition, Health};
use super::VirtualBackend;
use super::node_info::addresses;
use super::server::{self, Access, Pods, Rules};
use crate::endpoint::Endpoint;
use crate::pod::fields::node_of;
use crate::shared::Shared;

/// Retry interval after an agent refuses the watch.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long the first status waits for a health report.
const FIRST_REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Dropping it stops the tasks.
#[derive(Debug)]
pub(crate) struct NodeTasks {
    /// The address of the agent's node API.
    pub(crate) agent: String,
    /// The agent's IP addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// The address of the node's kubelet API.
    pub(crate) kubelet_address: Option<SocketAddr>,
    pub(crate) health: watch::Receiver<Health>,
    _tasks: JoinSet<()>,
}

impl NodeTasks {
    pub(super) async fn open(
        backend: &Arc<VirtualBackend>,
        endpoint: Option<&Endpoint>,
        (node, agent): (&str, &str),
    ) -> Self {
        let shared = &backend.shared;
        let mut tasks = JoinSet::new();
        let (reports, mut health) = watch::channel(Health::default());
        // A simulated agent has no address.
        if !agent.is_empty() {
            tasks.spawn(follow(Arc::clone(backend), agent.to_owned()));
            tasks.spawn(Health::follow(shared.session.node(agent), reports));
            let _elapsed = tokio::time::timeout(FIRST_REPORT_TIMEOUT, health.changed()).await;
        }
        let mut kubelet_address = None;
        if let Some(endpoint) = endpoint {
            match serve(shared, endpoint, (node, agent), &mut tasks).await {
                Ok(address) => kubelet_address = Some(address),
                Err(why) => tracing::warn!(node, why, "cannot serve logs and exec for a node"),
            }
        }
        Self {
            agent: agent.to_owned(),
            addresses: addresses(agent).await,
            kubelet_address,
            health,
            _tasks: tasks,
        }
    }
}

async fn serve(
    shared: &Arc<Shared>,
    endpoint: &Endpoint,
    (node, agent): (&str, &str),
    tasks: &mut JoinSet<()>,
) -> Result<SocketAddr, String> {
    let framework_id = shared.session.framework_id();
    let framework_id = framework_id.ok_or("the framework has not registered with a master yet")?;
    let rules = Rules::Cluster(shared.client.clone());
    let access = Access::new(&endpoint.certificates, rules).map_err(|error| error.to_string())?;
    let listener = endpoint.open().await.map_err(|error| error.to_string())?;
    let address = listener.local_addr().map_err(|error| error.to_string())?;
    let pods = NodePods {
        shared: Arc::clone(shared),
        node: node.to_owned(),
    };
    let node = server::Node {
        name: node.to_owned(),
        framework_id,
        agent: shared.session.node(agent),
        pods: Arc::new(pods),
    };
    tasks.spawn(async move { match server::serve(listener, node, access).await {} });
    Ok(address)
}

/// Watches an agent's container states until it is dropped.
async fn follow(backend: Arc<VirtualBackend>, agent: String) {
    let shared = &backend.shared;
    let framework = shared.session.framework_id().unwrap_or_default();
    let mut groups = shared.session.node(&agent).groups(&framework);
    loop {
        match groups.next().await {
            Ok(Some(state)) => {
                if let Some(uid) = backend.set_group(state) {
                    shared.queue.add(uid);
                }
            }
            // The stream has already backed off.
            Ok(None) | Err(Error::Unavailable(_)) => {}
            Err(error) => {
                tracing::warn!(%error, agent, "cannot watch an agent's containers; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// The pods of one node.
struct NodePods {
    shared: Arc<Shared>,
    node: String,
}

impl Pods for NodePods {
    fn pods(&self) -> Vec<Arc<Pod>> {
        let cache = self.shared.pods.lock();
        let pods = cache.pods().values();
        pods.filter(|pod| node_of(pod) == Some(&self.node))
            .cloned()
            .collect()
    }

    fn run_of(&self, uid: &str) -> Option<RunId> {
        self.shared.newest_run(uid)
    }
}
