//! The node controller: maintains one Node object per agent, and reports live agents for Lease
//! renewal.
//!
//! A Node is written when it changes, and every four minutes otherwise. Writes are at least a
//! second apart, because each makes the scheduler retry unschedulable pods. An absent agent's Lease
//! expires, and Kubernetes decides what follows. Its Node is deleted after ten minutes, once it has
//! no pods.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Service, Taint};
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client};
use mete_sdk::model::AgentId;
use mete_sdk::model::constraints::TAINT;
use mete_sdk::{AgentCondition, Resources};
use serde_json::{Value, json};

use crate::capacity::NodeCapacity;
use crate::endpoint::Endpoint;
use crate::facts::facts;
use crate::leases::{LAPSE_AFTER, RENEW_INTERVAL};
use crate::node_object::{
    AGENT, NodeDefaults, PREFIX, amounts, applied, created, second, status, taints,
};
use crate::node_tasks::NodeTasks;
use crate::pod::fields::node_of;
use crate::shared::Shared;
use crate::util::{MANAGER, delete_params, rest};

/// The Service of the cluster's DNS, by convention.
const DNS: (&str, &str) = ("kube-system", "kube-dns");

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
    /// Since when it has been ready without a break.
    since: String,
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
    kept: Option<SyncedNode>,
}

/// Runs the controller.
pub(crate) async fn run(shared: &Arc<Shared>) {
    let mut kept = BTreeMap::new();
    let common = begin(shared, &mut kept).await;
    let serving = serving(shared).await;
    let basis = (&common, serving.as_ref());
    loop {
        let asked = tokio::time::timeout(WRITE_INTERVAL.0, shared.nodes.changed());
        let _either_way = asked.await.is_ok();
        if !shared.capacity.is_fresh() {
            continue;
        }
        let begun = Instant::now();
        let looks = sync_inputs(shared, &mut kept);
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

/// Adopts the Nodes of previous processes, and reads the cluster's version and DNS address.
async fn begin(shared: &Shared, kept: &mut BTreeMap<String, SyncedNode>) -> NodeDefaults {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    loop {
        let version = shared.client.apiserver_version().await;
        let ours = nodes.list(&ListParams::default().labels(AGENT)).await;
        match version.and_then(|version| Ok((version, ours?))) {
            Ok((version, ours)) => {
                for node in ours {
                    let name = node.metadata.name.clone().unwrap_or_default();
                    shared.nodes.insert(&name);
                    kept.insert(name, SyncedNode::found(node));
                }
                let plain = version.git_version.split(['+', '-']).next();
                let release = env!("CARGO_PKG_VERSION");
                return NodeDefaults {
                    dns: dns(shared).await,
                    most_pods: shared.config.most_pods,
                    version: format!("{}+mete.{release}", plain.unwrap_or("v0.0.0")),
                };
            }
            Err(error) => tracing::warn!(%error, "the API server does not answer; retrying"),
        }
        tokio::time::sleep(WRITE_INTERVAL.0).await;
    }
}

/// The configured DNS servers, or else the address of the `kube-dns` Service.
async fn dns(shared: &Shared) -> Vec<String> {
    if !shared.config.cluster_dns.is_empty() {
        return shared.config.cluster_dns.clone();
    }
    let (namespace, name) = DNS;
    let services: Api<Service> = Api::namespaced(shared.client.clone(), namespace);
    match services.get_opt(name).await {
        Ok(service) => {
            let spec = service.and_then(|service| service.spec);
            let address = spec.and_then(|spec| spec.cluster_ip);
            address.filter(|it| it != "None").into_iter().collect()
        }
        Err(error) => {
            tracing::warn!(%error, "cannot read the kube-dns Service; pods use their node's DNS");
            Vec::new()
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
            self.since = second(Timestamp::now());
            self.written = None;
        }
    }

    /// Whether the Node is up to date.
    fn shows(&self, place: &NodeCapacity, held: &Resources) -> bool {
        let is_recent = self
            .written
            .is_some_and(|at| at.elapsed() < WRITE_INTERVAL.1);
        is_recent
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
            since: second(Timestamp::now()),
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
        // An agent that takes no new tasks is missing from the view, but its runs show it alive.
        let last = || {
            let mut place = kept
                .as_ref()?
                .place
                .clone()
                .filter(|it| alive.contains(&it.agent.agent))?;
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
        kept,
    } = look;
    let Some(place) = place else {
        shared.leases.remove(&name);
        let kept = kept?;
        if kept.alive.elapsed() > DELETE_AFTER && !has_pods(shared, &name) {
            return match forget(shared, &name, &kept.uid).await {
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
        if matches!(&error, kube::Error::Api(answer) if answer.code == 404) {
            // Somebody has deleted it: as long as the agent is there, so is its node.
            shared.leases.remove(&name);
            shared.nodes.remove(&name);
            return None;
        }
        tracing::warn!(%error, node = name, "cannot update a Node");
    }
    kept.place = Some(place);
    Some((name, kept))
}

async fn create(shared: &Shared, name: &str, place: &NodeCapacity) -> Result<Node, String> {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    let node = serde_json::from_value(created(name, place)).map_err(|error| error.to_string())?;
    let params = PostParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PostParams::default()
    };
    // The scheduler may ask for it before we hear that it is there.
    shared.nodes.insert(name);
    let made = match nodes.create(&params, &node).await {
        Err(kube::Error::Api(answer)) if answer.code == 409 => nodes.get(name).await,
        made => made,
    };
    let made = made.map_err(|error| error.to_string())?;
    if made
        .metadata
        .labels
        .iter()
        .flatten()
        .all(|(label, _)| label != AGENT)
    {
        shared.nodes.remove(name);
        return Err("a Node with this name exists and does not belong to mete".to_owned());
    }
    Ok(made)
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
    let (object, amounts) = (applied(name, place), amounts(place, held, common));
    if object != kept.object {
        let node = nodes.patch(name, &params, &Patch::Apply(&object)).await?;
        if node.metadata.uid.as_ref() != Some(&kept.uid) {
            // It had been deleted, and this has made it anew: all else of it is written next time.
            *kept = SyncedNode::found(node);
            return Ok(());
        }
        kept.object = object;
        kept.touched = Some(Instant::now());
    }
    if amounts == kept.amounts && last.is_some_and(|last| last < WRITE_INTERVAL.1) {
        kept.shown = Some((place.clone(), held.clone()));
        return Ok(());
    }
    let kubelet_address = kept.front.as_ref().and_then(|front| front.kubelet_address);
    let now = second(Timestamp::now());
    let mut status = status((name, place), (&kept.since, &now), kubelet_address, common);
    for list in ["capacity", "allocatable"] {
        status[list] = amounts[list].clone();
    }
    let patch = json!({
        "apiVersion": "v1", "kind": "Node", "metadata": { "name": name }, "status": status,
    });
    nodes
        .patch_status(name, &params, &Patch::Apply(&patch))
        .await?;
    kept.amounts = amounts;
    kept.written = Some(Instant::now());
    kept.touched = kept.written;
    Ok(())
}

fn has_pods(shared: &Shared, node: &str) -> bool {
    let book = shared.pods.lock();
    !book.is_complete() || book.pods().values().any(|pod| node_of(pod) == Some(node))
}

async fn forget(shared: &Shared, name: &str, uid: &str) -> kube::Result<()> {
    let nodes: Api<Node> = Api::all(shared.client.clone());
    match nodes
        .delete(name, &delete_params(Some(uid.to_owned())))
        .await
    {
        Err(kube::Error::Api(answer)) if answer.code == 404 => {}
        deleted => drop(deleted?),
    }
    shared.nodes.remove(name);
    Ok(())
}

/// Deletes all our Nodes after a teardown. Kubernetes then removes their Leases and pods.
pub(crate) async fn remove_all(shared: &Shared) {
    let nodes: &Api<Node> = &Api::all(shared.client.clone());
    let remove = |node: String| async move {
        if let Err(error) = nodes.delete(&node, &delete_params(None)).await {
            tracing::warn!(%error, node, "cannot delete a Node; use `kubectl delete node`");
        }
    };
    futures_util::stream::iter(shared.nodes.names())
        .for_each_concurrent(MAX_CONCURRENT, remove)
        .await;
}
