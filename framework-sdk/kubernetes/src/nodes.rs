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
use crate::capacity::NodeCapacity;
use crate::endpoint::Endpoint;
use crate::facts::facts;
use crate::leases::{LAPSE_AFTER, RENEW_INTERVAL};
use crate::node_object::{AGENT, NodeDefaults, PREFIX, amounts, applied, second, status, taints};
use crate::node_tasks::{Condition, NodeTasks};
use crate::pod::fields::node_of;
use crate::shared::Shared;
use crate::util::{MANAGER, rest};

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

/// A node as it was written last.
#[derive(Debug)]
struct SyncedNode {
    uid: String,
    place: Option<NodeCapacity>,
    object: Value,
    amounts: Value,
    /// The capacity and held resources from which `object` and `amounts` were built.
    shown: Option<(NodeCapacity, Resources)>,
    /// Those of its taints that are ours.
    taints: Vec<Taint>,
    conditions: Vec<Condition>,
    /// The Node as the watch showed it last.
    observed: Option<Arc<Node>>,
    /// When its status was last written; `touched` is the last write of any part.
    written: Option<Instant>,
    touched: Option<Instant>,
    /// Since when grants have been on their way there without a break.
    unsettled: Option<Instant>,
    alive: Instant,
    front: Option<NodeTasks>,
}

/// The input for syncing one node.
struct SyncInput {
    name: String,
    place: Option<NodeCapacity>,
    held: Resources,
    is_settled: bool,
    observed: Option<Arc<Node>>,
    kept: Option<SyncedNode>,
}

/// Runs the controller.
pub(crate) async fn run(shared: &Arc<Shared>) {
    let mut kept = BTreeMap::new();
    let mut common = begin(shared, &mut kept).await;
    let serving = serving(shared).await;
    let (mut dns_due, mut skipped) = (Instant::now(), BTreeSet::new());
    loop {
        let asked = tokio::time::timeout(WRITE_INTERVAL.0, shared.nodes.changed());
        let _either_way = asked.await.is_ok();
        if !shared.capacity.is_fresh() {
            continue;
        }
        if dns_due <= Instant::now() {
            if let Some(servers) = dns(shared).await.filter(|it| *it != common.dns) {
                tracing::info!(?servers, "new pods use these DNS servers");
                common.dns = servers;
                kept.values_mut().for_each(|it| it.shown = None);
            }
            dns_due = Instant::now() + DNS_INTERVAL;
        }
        let (begun, basis) = (Instant::now(), (&common, serving.as_ref()));
        let mut looks = sync_inputs(shared, &mut kept);
        for look in looks.extract_if(.., |it| {
            it.observed.as_deref().is_some_and(|node| !is_virtual(node))
        }) {
            disown(shared, &look.name);
            if skipped.insert(look.name.clone()) {
                tracing::warn!(
                    node = look.name,
                    "the Node belongs to a kubelet, so its agent gets no pods; use --mode kubelet"
                );
            }
        }
        let took = begun.elapsed();
        let written = looks.into_iter().map(|look| sync_node(shared, basis, look));
        let written = futures_util::stream::iter(written).buffer_unordered(MAX_CONCURRENT);
        let written: Vec<_> = written.collect().await;
        kept.extend(written.into_iter().flatten());
        shared.begin();
        // Each write lets the scheduler try again: what changes together is written together.
        let for_all = PAUSE_PER_NODE.saturating_mul(u32::try_from(kept.len()).unwrap_or(u32::MAX));
        rest(took, for_all.clamp(WRITE_INTERVAL.0 / 10, WRITE_INTERVAL.0)).await;
    }
}

/// Adopts the Nodes of previous processes, and reads the cluster's version.
async fn begin(shared: &Shared, kept: &mut BTreeMap<String, SyncedNode>) -> NodeDefaults {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    loop {
        let version = shared.client.apiserver_version().await;
        let ours = nodes.list(&ListParams::default().labels(AGENT)).await;
        match version.and_then(|version| Ok((version, ours?))) {
            Ok((version, ours)) => {
                for node in ours.into_iter().filter(is_virtual) {
                    let name = node.metadata.name.clone().unwrap_or_default();
                    shared.nodes.insert(&name);
                    kept.insert(name, SyncedNode::found(node));
                }
                let plain = version.git_version.split(['+', '-']).next();
                let release = env!("CARGO_PKG_VERSION");
                return NodeDefaults {
                    dns: Vec::new(),
                    most_pods: shared.config.most_pods,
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
async fn serving(shared: &Shared) -> Option<Endpoint> {
    let interface = shared.config.interface.as_ref()?;
    loop {
        match interface.find(&shared.client, &shared.api_server).await {
            Ok(serving) => return Some(serving),
            Err(error) => tracing::warn!(%error, "cannot set up the kubelet API; retrying"),
        }
        tokio::time::sleep(RENEW_INTERVAL).await;
    }
}

impl SyncedNode {
    /// Records that the agent is alive.
    fn mark_alive(&mut self, shared: &Shared, name: &str) {
        let was_away = self.alive.elapsed() > LAPSE_AFTER;
        self.alive = Instant::now();
        let has_lapsed = shared.leases.mark_alive(name, &self.uid);
        if was_away || has_lapsed {
            // Others may have said meanwhile that it is not ready, or have deleted it.
            self.written = None;
        }
    }

    /// The conditions that hold now.
    fn conditions(&self) -> Vec<Condition> {
        self.front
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
    fn shows(&self, place: &NodeCapacity, held: &Resources) -> bool {
        let is_recent = self
            .written
            .is_some_and(|at| at.elapsed() < WRITE_INTERVAL.1);
        is_recent
            && self.conditions == self.conditions()
            && self
                .shown
                .as_ref()
                .is_some_and(|it| it.0 == *place && it.1 == *held)
    }

    /// Whether the write should wait for grants in flight.
    fn settles(&mut self, is_settled: bool) -> bool {
        self.unsettled = (!is_settled).then(|| self.unsettled.unwrap_or_else(Instant::now));
        self.written.is_some()
            && self
                .unsettled
                .is_some_and(|at| at.elapsed() < SETTLE_TIMEOUT)
    }

    fn found(node: Node) -> Self {
        Self {
            taints: taints_of(&node).0,
            uid: node.metadata.uid.unwrap_or_default(),
            place: None,
            object: Value::Null,
            amounts: Value::Null,
            shown: None,
            conditions: Vec::new(),
            observed: None,
            written: None,
            touched: None,
            unsettled: None,
            alive: Instant::now(),
            front: None,
        }
    }
}

/// Collects the input for every current or former node.
fn sync_inputs(shared: &Shared, kept: &mut BTreeMap<String, SyncedNode>) -> Vec<SyncInput> {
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
    let places = shared.capacity.lock();
    let names = places.nodes().keys().chain(kept.keys()).cloned();
    let names: BTreeSet<String> = names.collect();
    let unsettled = places.unsettled();
    let looks = names.into_iter().map(|name| {
        let kept = kept.remove(&name);
        // An agent that takes no new tasks is missing from the view, but its runs or its health
        // reports show it alive.
        let last = || {
            let kept = kept.as_ref()?;
            let is_full = kept.front.as_ref()?.health.borrow().reports_disk_pressure();
            let mut place = kept
                .place
                .clone()
                .filter(|it| is_full || alive.contains(&it.agent.agent))?;
            place.room = Resources::default();
            let labels = &mut Arc::make_mut(&mut place.agent).labels;
            labels.insert(format!("{TAINT}unavailable"), String::new());
            Some(place)
        };
        let place = places.nodes().get(&name).cloned().or_else(last);
        SyncInput {
            held: place
                .as_ref()
                .and_then(|it| held.remove(&it.agent.agent))
                .unwrap_or_default(),
            is_settled: place.iter().all(|it| !unsettled.contains(&it.agent.agent)),
            observed: shared.watched.get().and_then(|it| it.node(&name)),
            place,
            name,
            kept,
        }
    });
    looks.collect()
}

/// Syncs one node. Returns `None` if it does not exist afterwards.
async fn sync_node(
    shared: &Arc<Shared>,
    (common, serving): (&NodeDefaults, Option<&Endpoint>),
    look: SyncInput,
) -> Option<(String, SyncedNode)> {
    let SyncInput {
        name,
        place,
        held,
        is_settled,
        observed,
        kept,
    } = look;
    let Some(place) = place else {
        shared.leases.remove(&name);
        let kept = kept?;
        if kept.alive.elapsed() > DELETE_AFTER && !has_pods(shared, &name) {
            return match delete(shared, &name).await {
                Ok(()) => None,
                Err(_) => Some((name, kept)),
            };
        }
        return Some((name, kept));
    };
    let mut kept = match kept {
        Some(kept) => kept,
        None => match create(shared, &name, &place).await {
            Ok(node) => SyncedNode::found(node),
            Err(why) => {
                tracing::warn!(node = name, why, "cannot create the Node for an agent");
                return None;
            }
        },
    };
    kept.mark_alive(shared, &name);
    kept.observe(observed);
    if kept.settles(is_settled) || kept.shows(&place, &held) {
        return Some((name, kept));
    }
    let agent = &place.agent.node_address;
    let front = match kept.front.take().filter(|front| front.agent == *agent) {
        Some(front) => front,
        None => {
            // The kubelet API gets a new port.
            kept.written = None;
            NodeTasks::open(shared, serving, (&name, agent)).await
        }
    };
    let known = facts((&name, &place), &front.addresses, common, &shared.config);
    shared.nodes.set_facts(known);
    kept.front = Some(front);
    let written = write(&shared.client, common, (&name, &place, &held), &mut kept).await;
    if let Err(error) = written {
        let nodes: Api<Node> = Api::all(shared.client.clone());
        let is_gone = |found: Option<Node>| {
            found.is_none_or(|it| it.metadata.uid.as_ref() != Some(&kept.uid))
        };
        if matches!(error, kube::Error::Api(_)) && nodes.get_opt(&name).await.is_ok_and(is_gone) {
            // The next pass creates it again, unless a kubelet has done so.
            disown(shared, &name);
            return None;
        }
        tracing::warn!(%error, node = name, "cannot update a Node");
    }
    kept.place = Some(place);
    Some((name, kept))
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
    common: &NodeDefaults,
    (name, place, held): (&str, &NodeCapacity, &Resources),
    kept: &mut SyncedNode,
) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(client.clone());
    let params = PatchParams::apply(MANAGER).force();

    kept.shown = None;
    let last = kept.written.map(|at| at.elapsed());
    if last.is_some()
        && kept
            .touched
            .is_some_and(|at| at.elapsed() < WRITE_INTERVAL.0)
    {
        return Ok(());
    }
    let taints = taints(place);
    if taints != kept.taints {
        write_taints(&nodes, name, &taints).await?;
        kept.taints = taints;
    }
    let (mut object, amounts) = (applied(name, place), amounts(place, held, common));
    // With the UID, a write fails if the Node was deleted or replaced.
    object["metadata"]["uid"] = kept.uid.clone().into();
    if object != kept.object {
        nodes.patch(name, &params, &Patch::Apply(&object)).await?;
        kept.object = object;
        kept.touched = Some(Instant::now());
    }
    let conditions = kept.conditions();
    if amounts == kept.amounts
        && conditions == kept.conditions
        && last.is_some_and(|last| last < WRITE_INTERVAL.1)
    {
        kept.shown = Some((place.clone(), held.clone()));
        return Ok(());
    }
    let kubelet_address = kept.front.as_ref().and_then(|front| front.kubelet_address);
    let now = second(Timestamp::now());
    let mut status = status((name, place), kubelet_address, common);
    status["conditions"] = conditions
        .iter()
        .map(|it| it.to_json(kept.observed.as_deref(), &now))
        .collect();
    for list in ["capacity", "allocatable"] {
        status[list] = amounts[list].clone();
    }
    let patch = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": name, "uid": kept.uid },
        "status": status,
    });
    nodes
        .patch_status(name, &params, &Patch::Apply(&patch))
        .await?;
    (kept.amounts, kept.conditions) = (amounts, conditions);
    kept.written = Some(Instant::now());
    kept.touched = kept.written;
    Ok(())
}

fn has_pods(shared: &Shared, node: &str) -> bool {
    let book = shared.pods.lock();
    !book.is_complete() || book.pods().values().any(|pod| node_of(pod) == Some(node))
}

/// Deletes all our Nodes after a teardown. Kubernetes then removes their Leases and pods.
pub(crate) async fn remove_all(shared: &Shared) {
    let remove = |node: String| async move {
        if let Err(error) = delete(shared, &node).await {
            tracing::warn!(%error, node, "cannot delete a Node; use `kubectl delete node`");
        }
    };
    futures_util::stream::iter(shared.nodes.names())
        .for_each_concurrent(MAX_CONCURRENT, remove)
        .await;
}
