//! The node controller: maintains one Node object per agent, and reports live agents for Lease
//! renewal.
//!
//! A Node is written when it changes, and every four minutes otherwise. Writes are at least a
//! second apart, because each makes the scheduler retry unschedulable pods. An absent agent's Lease
//! expires, and Kubernetes decides what follows. Its Node is deleted after ten minutes, once it has
//! no pods.

mod ownership;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Service, Taint};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Client};
use mete_sdk::model::AgentId;
use mete_sdk::model::constraints::TAINT;
use mete_sdk::{AgentCondition, Resources};
use serde_json::{Value, json};

use self::ownership::{VERSION_MARK, create, delete, disown, is_virtual};
use super::VirtualBackend;
use super::leases::{EXPIRE_AFTER, RENEW_INTERVAL};
use super::node_info::node_info;
use super::node_object::{NodeDefaults, amounts, metadata_patch, status, taints};
use super::node_tasks::{Condition, NodeTasks};
use crate::capacity::NodeCapacity;
use crate::endpoint::Endpoint;
use crate::pod::fields::node_of;
use crate::shared::Shared;
use crate::util::{AGENT, MANAGER, PREFIX, format_time, throttle};

/// The Service of the cluster's DNS, by convention.
const DNS: (&str, &str) = ("kube-system", "kube-dns");

/// The Service is polled, because older manifests do not allow watching it.
const DNS_INTERVAL: Duration = Duration::from_secs(2);

const MAX_CONCURRENT: usize = 32;

/// Minimum and maximum interval between writes of a node.
const WRITE_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(240));

/// The pause between two passes grows by this much per node.
const PAUSE_PER_NODE: Duration = Duration::from_millis(1);

/// Free and held resources do not add up while a grant is in flight. A write waits this long for
/// them to settle.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long an agent may be absent before its Node is deleted.
const DELETE_AFTER: Duration = Duration::from_secs(600);

/// The last written state of a node.
#[derive(Debug)]
struct SyncedNode {
    uid: String,
    capacity: Option<NodeCapacity>,
    object: Value,
    amounts: Value,
    /// The capacity and held resources from which `object` and `amounts` were built.
    built_from: Option<(NodeCapacity, Resources)>,
    /// The taints that the framework manages.
    taints: Vec<Taint>,
    conditions: Vec<Condition>,
    /// The Node's latest version from the watch.
    observed: Option<Arc<Node>>,
    /// When its status was last written; `last_write` covers any part.
    written: Option<Instant>,
    last_write: Option<Instant>,
    /// Since when it has continuously had grants in flight.
    unsettled: Option<Instant>,
    last_seen: Instant,
    tasks: Option<NodeTasks>,
}

/// The input for syncing one node.
struct SyncInput {
    name: String,
    capacity: Option<NodeCapacity>,
    held: Resources,
    is_settled: bool,
    observed: Option<Arc<Node>>,
    synced: Option<SyncedNode>,
}

/// Runs the controller.
pub(super) async fn run(backend: &Arc<VirtualBackend>) {
    let shared = &backend.shared;
    let mut synced = BTreeMap::new();
    let mut defaults = adopt_nodes(shared, &mut synced).await;
    let endpoint = endpoint(backend).await;
    let (mut dns_due, mut skipped) = (Instant::now(), BTreeSet::new());
    loop {
        let changed = tokio::time::timeout(WRITE_INTERVAL.0, shared.nodes.changed());
        let _elapsed = changed.await.is_ok();
        if !shared.capacity.is_fresh() {
            continue;
        }
        if dns_due <= Instant::now() {
            if let Some(servers) = dns(shared).await.filter(|it| *it != defaults.dns) {
                tracing::info!(?servers, "new pods use these DNS servers");
                defaults.dns = servers;
                synced.values_mut().for_each(|it| it.built_from = None);
            }
            dns_due = Instant::now() + DNS_INTERVAL;
        }
        let (started_at, basis) = (Instant::now(), (&defaults, endpoint.as_ref()));
        let mut inputs = sync_inputs(shared, &mut synced);
        for input in inputs.extract_if(.., |it| {
            it.observed.as_deref().is_some_and(|node| !is_virtual(node))
        }) {
            disown(backend, &input.name);
            if skipped.insert(input.name.clone()) {
                tracing::warn!(
                    node = input.name,
                    "the Node belongs to a kubelet, so its agent gets no pods; use --mode kubelet"
                );
            }
        }
        let elapsed = started_at.elapsed();
        let written = inputs
            .into_iter()
            .map(|input| sync_node(backend, basis, input));
        let written = futures_util::stream::iter(written).buffer_unordered(MAX_CONCURRENT);
        let written: Vec<_> = written.collect().await;
        synced.extend(written.into_iter().flatten());
        shared.mark_ready();
        // Each write makes the scheduler retry pods, so batch changes.
        let pause = PAUSE_PER_NODE.saturating_mul(u32::try_from(synced.len()).unwrap_or(u32::MAX));
        throttle(
            elapsed,
            pause.clamp(WRITE_INTERVAL.0 / 10, WRITE_INTERVAL.0),
        )
        .await;
    }
}

/// Adopts the Nodes of previous processes, and reads the cluster's version.
async fn adopt_nodes(shared: &Shared, synced: &mut BTreeMap<String, SyncedNode>) -> NodeDefaults {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    loop {
        let version = shared.client.apiserver_version().await;
        let ours = nodes.list(&ListParams::default().labels(AGENT)).await;
        match version.and_then(|version| Ok((version, ours?))) {
            Ok((version, ours)) => {
                for node in ours.into_iter().filter(is_virtual) {
                    let name = node.metadata.name.clone().unwrap_or_default();
                    shared.nodes.insert(&name);
                    synced.insert(name, SyncedNode::new(node));
                }
                let plain = version.git_version.split(['+', '-']).next();
                let release = env!("CARGO_PKG_VERSION");
                return NodeDefaults {
                    dns: Vec::new(),
                    max_pods: shared.config.max_pods,
                    version: format!("{}{VERSION_MARK}{release}", plain.unwrap_or("v0.0.0")),
                };
            }
            Err(error) => tracing::warn!(%error, "the API server does not answer; retrying"),
        }
        tokio::time::sleep(WRITE_INTERVAL.0).await;
    }
}

/// The configured DNS servers, or else the address of the `kube-dns` Service; `None` if unknown.
async fn dns(shared: &Shared) -> Option<Vec<String>> {
    if !shared.config.cluster_dns.is_empty() {
        return Some(shared.config.cluster_dns.clone());
    }
    let (namespace, name) = DNS;
    let services: Api<Service> = Api::namespaced(shared.client.clone(), namespace);
    match services.get_opt(name).await {
        Ok(service) => {
            let spec = service.and_then(|service| service.spec);
            let address = spec.and_then(|spec| spec.cluster_ip);
            Some(
                address
                    .filter(|it| !["", "None"].contains(&it.as_str()))
                    .into_iter()
                    .collect(),
            )
        }
        Err(error) => {
            tracing::warn!(%error, "cannot read the kube-dns Service; retrying");
            None
        }
    }
}

/// Sets up the kubelet API's address and certificates; `None` if it is disabled.
async fn endpoint(backend: &VirtualBackend) -> Option<Endpoint> {
    let shared = &backend.shared;
    let interface = shared.config.interface.as_ref()?;
    loop {
        match interface.resolve(&shared.client, &backend.api_server).await {
            Ok(endpoint) => return Some(endpoint),
            Err(error) => tracing::warn!(%error, "cannot set up the kubelet API; retrying"),
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
    }
}

impl SyncedNode {
    /// Records that the agent is alive.
    fn mark_alive(&mut self, backend: &VirtualBackend, name: &str) {
        let was_absent = self.last_seen.elapsed() > EXPIRE_AFTER;
        self.last_seen = Instant::now();
        let has_expired = backend.leases.mark_alive(name, &self.uid);
        if was_absent || has_expired {
            // The Node may have been marked not ready or deleted meanwhile.
            self.written = None;
        }
    }

    /// The conditions that hold now.
    fn conditions(&self) -> Vec<Condition> {
        self.tasks
            .iter()
            .flat_map(|it| it.health.borrow().conditions())
            .collect()
    }

    /// Notices conditions that others have overwritten, as the node lifecycle controller does.
    fn observe(&mut self, node: Option<Arc<Node>>) {
        let is_new = |node: &&Arc<Node>| {
            self.observed
                .as_ref()
                .is_none_or(|it| !Arc::ptr_eq(it, node))
        };
        if let Some(node) = node.as_ref().filter(is_new) {
            self.conditions.retain(|it| it.in_node(node).is_some());
        }
        self.observed = node;
    }

    /// Whether the Node is up to date.
    fn is_current(&self, capacity: &NodeCapacity, held: &Resources) -> bool {
        let is_recent = self
            .written
            .is_some_and(|at| at.elapsed() < WRITE_INTERVAL.1);
        is_recent
            && self.conditions == self.conditions()
            && self
                .built_from
                .as_ref()
                .is_some_and(|it| it.0 == *capacity && it.1 == *held)
    }

    /// Whether the write should wait for grants in flight.
    fn should_wait(&mut self, is_settled: bool) -> bool {
        self.unsettled = (!is_settled).then(|| self.unsettled.unwrap_or_else(Instant::now));
        self.written.is_some()
            && self
                .unsettled
                .is_some_and(|at| at.elapsed() < SETTLE_TIMEOUT)
    }

    fn new(node: Node) -> Self {
        Self {
            taints: taints_of(&node).0,
            uid: node.metadata.uid.unwrap_or_default(),
            capacity: None,
            object: Value::Null,
            amounts: Value::Null,
            built_from: None,
            conditions: Vec::new(),
            observed: None,
            written: None,
            last_write: None,
            unsettled: None,
            last_seen: Instant::now(),
            tasks: None,
        }
    }
}

/// Collects the input for every current or former node.
fn sync_inputs(shared: &Shared, synced: &mut BTreeMap<String, SyncedNode>) -> Vec<SyncInput> {
    let mut held: BTreeMap<AgentId, Resources> = BTreeMap::new();
    let mut alive = BTreeSet::new();
    shared.session.for_each_run(|info| {
        if let Some(agent) = info.agent {
            held.entry(agent).or_default().add(&info.resources);
            if info.agent_condition == AgentCondition::Ready {
                alive.insert(agent);
            }
        }
    });
    let view = shared.capacity.lock();
    let names = view.nodes().keys().chain(synced.keys()).cloned();
    let names: BTreeSet<String> = names.collect();
    let unsettled = view.unsettled();
    let inputs = names.into_iter().map(|name| {
        let synced = synced.remove(&name);
        // An agent that takes no new tasks is missing from the view, but its runs or its health
        // reports show it alive.
        let last = || {
            let synced = synced.as_ref()?;
            let is_full = synced
                .tasks
                .as_ref()?
                .health
                .borrow()
                .reports_disk_pressure();
            let mut capacity = synced
                .capacity
                .clone()
                .filter(|it| is_full || alive.contains(&it.agent.agent))?;
            capacity.available = Resources::default();
            let labels = &mut Arc::make_mut(&mut capacity.agent).labels;
            labels.insert(format!("{TAINT}unavailable"), String::new());
            Some(capacity)
        };
        let capacity = view.nodes().get(&name).cloned().or_else(last);
        SyncInput {
            held: capacity
                .as_ref()
                .and_then(|it| held.remove(&it.agent.agent))
                .unwrap_or_default(),
            is_settled: capacity
                .iter()
                .all(|it| !unsettled.contains(&it.agent.agent)),
            observed: shared.watched.get().and_then(|it| it.node(&name)),
            capacity,
            name,
            synced,
        }
    });
    inputs.collect()
}

/// Syncs one node. Returns `None` if it does not exist afterwards.
async fn sync_node(
    backend: &Arc<VirtualBackend>,
    (defaults, endpoint): (&NodeDefaults, Option<&Endpoint>),
    input: SyncInput,
) -> Option<(String, SyncedNode)> {
    let shared = &backend.shared;
    let SyncInput {
        name,
        capacity,
        held,
        is_settled,
        observed,
        synced,
    } = input;
    let Some(capacity) = capacity else {
        backend.leases.remove(&name);
        let synced = synced?;
        if synced.last_seen.elapsed() > DELETE_AFTER && !has_pods(shared, &name) {
            return match delete(backend, &name).await {
                Ok(()) => None,
                Err(_) => Some((name, synced)),
            };
        }
        return Some((name, synced));
    };
    let mut synced = match synced {
        Some(synced) => synced,
        None => match create(shared, &name, &capacity).await {
            Ok(node) => SyncedNode::new(node),
            Err(why) => {
                tracing::warn!(node = name, why, "cannot create the Node for an agent");
                return None;
            }
        },
    };
    synced.mark_alive(backend, &name);
    synced.observe(observed);
    if synced.should_wait(is_settled) || synced.is_current(&capacity, &held) {
        return Some((name, synced));
    }
    let agent = &capacity.agent.node_address;
    let tasks = match synced.tasks.take().filter(|tasks| tasks.agent == *agent) {
        Some(tasks) => tasks,
        None => {
            // The kubelet API gets a new port.
            synced.written = None;
            NodeTasks::open(backend, endpoint, (&name, agent)).await
        }
    };
    let info = node_info(
        (&name, &capacity),
        &tasks.addresses,
        defaults,
        &shared.config,
    );
    backend.set_node_info(info);
    synced.tasks = Some(tasks);
    let written = write(
        &shared.client,
        defaults,
        (&name, &capacity, &held),
        &mut synced,
    )
    .await;
    if let Err(error) = written {
        let nodes: Api<Node> = Api::all(shared.client.clone());
        let is_gone = |found: Option<Node>| {
            found.is_none_or(|it| it.metadata.uid.as_ref() != Some(&synced.uid))
        };
        if matches!(error, kube::Error::Api(_)) && nodes.get_opt(&name).await.is_ok_and(is_gone) {
            // The next pass creates it again, unless a kubelet has done so.
            disown(backend, &name);
            return None;
        }
        tracing::warn!(%error, node = name, "cannot update a Node");
    }
    synced.capacity = Some(capacity);
    Some((name, synced))
}

/// Splits a node's taints into ours and others'.
fn taints_of(node: &Node) -> (Vec<Taint>, Vec<Taint>) {
    let all = node.spec.iter().flat_map(|spec| &spec.taints).flatten();
    all.cloned()
        .partition(|taint| taint.key.starts_with(PREFIX))
}

/// Taints are one atomic list, so this is a read-modify-write with a version check.
async fn write_taints(nodes: &Api<Node>, name: &str, ours: &[Taint]) -> kube::Result<()> {
    let node = nodes.get(name).await?;
    if !is_virtual(&node) {
        return Ok(());
    }
    let (version, all) = (
        &node.metadata.resource_version,
        [ours, &taints_of(&node).1].concat(),
    );
    let patch = json!({ "metadata": { "resourceVersion": version }, "spec": { "taints": all } });
    nodes
        .patch(name, &PatchParams::default(), &Patch::Merge(patch))
        .await
        .map(drop)
}

async fn write(
    client: &Client,
    defaults: &NodeDefaults,
    (name, capacity, held): (&str, &NodeCapacity, &Resources),
    synced: &mut SyncedNode,
) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let params = PatchParams::apply(MANAGER).force();

    synced.built_from = None;
    let last = synced.written.map(|at| at.elapsed());
    if last.is_some()
        && synced
            .last_write
            .is_some_and(|at| at.elapsed() < WRITE_INTERVAL.0)
    {
        return Ok(());
    }
    let taints = taints(capacity);
    if taints != synced.taints {
        write_taints(&nodes, name, &taints).await?;
        synced.taints = taints;
    }
    let (mut object, amounts) = (
        metadata_patch(name, capacity),
        amounts(capacity, held, defaults),
    );
    // With the UID, a write fails if the Node was deleted or replaced.
    object["metadata"]["uid"] = synced.uid.clone().into();
    if object != synced.object {
        nodes.patch(name, &params, &Patch::Apply(&object)).await?;
        synced.object = object;
        synced.last_write = Some(Instant::now());
    }
    let conditions = synced.conditions();
    if amounts == synced.amounts
        && conditions == synced.conditions
        && last.is_some_and(|last| last < WRITE_INTERVAL.1)
    {
        synced.built_from = Some((capacity.clone(), held.clone()));
        return Ok(());
    }
    let kubelet_address = synced
        .tasks
        .as_ref()
        .and_then(|tasks| tasks.kubelet_address);
    let now = format_time(Timestamp::now());
    let mut status = status((name, capacity), kubelet_address, defaults);
    status["conditions"] = conditions
        .iter()
        .map(|it| it.to_json(synced.observed.as_deref(), &now))
        .collect();
    for list in ["capacity", "allocatable"] {
        status[list] = amounts[list].clone();
    }
    let patch = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "uid": synced.uid },
        "status": status,
    });
    nodes
        .patch_status(name, &params, &Patch::Apply(&patch))
        .await?;
    (synced.amounts, synced.conditions) = (amounts, conditions);
    synced.written = Some(Instant::now());
    synced.last_write = synced.written;
    Ok(())
}

fn has_pods(shared: &Shared, node: &str) -> bool {
    let cache = shared.pods.lock();
    !cache.is_complete() || cache.pods().values().any(|pod| node_of(pod) == Some(node))
}

/// Deletes all our Nodes after a teardown. Kubernetes then removes their Leases and pods.
pub(super) async fn remove_all(backend: &VirtualBackend) {
    let remove = |node: String| async move {
        if let Err(error) = delete(backend, &node).await {
            tracing::warn!(%error, node, "cannot delete a Node; use `kubectl delete node`");
        }
    };
    futures_util::stream::iter(backend.shared.nodes.names())
        .for_each_concurrent(MAX_CONCURRENT, remove)
        .await;
}
