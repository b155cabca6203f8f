//! Hides from all schedulers the GPUs of a shared driver that pods cannot have now, mostly because
//! tasks hold them. Each gets a ResourceClaim, which the framework allocates by itself.
//!
//! A scheduler may allocate the same GPU at the same moment. The bind or the agent then stops the pod.
//! But a scheduler keeps a set of allocated devices, and takes a GPU out of it when *either* claim
//! ends. So a placeholder stays while another claim has its GPU, and a GPU that such a claim has left
//! gets a new one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::resource::v1::ResourceClaim;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt as _};

use mete_sdk::Offer;
use mete_sdk::model::device::WHOLE;
use serde_json::{Value, json};

use super::gpus::{is_gpu_driver, shared_by, shared_device, turn};
use super::results;
use crate::manifests::SYSTEM_NAMESPACE;
use crate::shared::{DraStores, Shared};
use crate::util::ignore_stale;

/// A placeholder's annotation, with the name of its Node.
const NODE: &str = "mete/placeholder-for";

/// A device's driver, pool and name.
type Gpu = (String, String, String);

#[derive(Debug, Default)]
pub(super) struct Placeholders {
    /// The UIDs of the other claims that had each GPU in the last pass.
    before: BTreeMap<Gpu, BTreeSet<String>>,
}

fn gpus_of(claim: &ResourceClaim) -> impl Iterator<Item = Gpu> {
    let exclusive = results(claim).filter(|it| it.admin_access != Some(true));
    exclusive.map(|it| (it.driver.clone(), it.pool.clone(), it.device.clone()))
}

fn node_of(claim: &ResourceClaim) -> Option<&String> {
    let is_own = claim.metadata.namespace.as_deref() == Some(SYSTEM_NAMESPACE);
    claim.annotations().get(NODE).filter(|_| is_own)
}

/// By Node, the GPUs that are not free for pods. It has only the Nodes whose agents share a driver now.
fn unavailable(shared: &Shared, stores: &DraStores) -> BTreeMap<String, BTreeSet<Gpu>> {
    let (slices, capacity) = (stores.slices.state(), shared.capacity.lock());
    let mut nodes = BTreeMap::<_, BTreeSet<_>>::new();
    for spec in slices
        .iter()
        .map(|it| &it.spec)
        .filter(|it| is_gpu_driver(&it.driver))
    {
        for device in spec.devices.iter().flatten() {
            let name = spec.node_name.as_ref().or(device.node_name.as_ref());
            let Some((name, node)) = name.and_then(|it| capacity.nodes().get_key_value(it)) else {
                continue;
            };
            let devices = &node.agent.devices;
            if !devices.iter().any(|it| shared_by(it) == Some(&spec.driver)) {
                continue;
            }
            let is_free = shared_device(devices, &spec.driver, &device.name).is_some_and(|own| {
                let mut free = node.available.devices.iter();
                let is_own = |it: &&Offer| {
                    it.agent == node.agent.agent
                        && it.resources.devices.iter().any(|it| it.id == own.id)
                };
                let claim = capacity
                    .offers()
                    .find(is_own)
                    .and_then(|it| it.claim.as_ref());
                own.healthy
                    && free.any(|it| it.id == own.id && it.milli >= WHOLE)
                    && claim.is_none_or(|it| Some(it.as_str()) == turn(&capacity, &node.agent))
            });
            let gpu = (
                spec.driver.clone(),
                spec.pool.name.clone(),
                device.name.clone(),
            );
            nodes
                .entry(name.clone())
                .or_default()
                .extend((!is_free).then_some(gpu));
        }
    }
    nodes
}

impl Placeholders {
    /// One failed write does not stop the others.
    pub(super) async fn sync(&mut self, shared: &Shared, stores: &DraStores) -> kube::Result<()> {
        if !shared.capacity.is_fresh() {
            return Ok(());
        }
        let (own, others): (Vec<Arc<ResourceClaim>>, Vec<_>) = stores
            .claims
            .state()
            .into_iter()
            .partition(|it| node_of(it).is_some());
        let hidden = BTreeSet::from_iter(own.iter().flat_map(|it| gpus_of(it)));
        let mut of_pods = BTreeMap::<_, BTreeSet<_>>::new();
        for claim in others {
            for gpu in gpus_of(&claim).filter(|it| is_gpu_driver(&it.0)) {
                of_pods.entry(gpu).or_default().extend(claim.uid());
            }
        }

        let api = Api::namespaced(shared.client.clone(), SYSTEM_NAMESPACE);
        let (wanted, mut outcome) = (unavailable(shared, stores), Ok(()));
        for (node, gpus) in &wanted {
            for gpu in gpus {
                let (now, before) = (of_pods.get(gpu), self.before.get(gpu));
                let is_forgotten = now != before
                    && now.is_none_or(|now| before.is_some_and(|it| now.is_subset(it)));
                if is_forgotten || now.is_none() && !hidden.contains(gpu) {
                    outcome = outcome.and(create(&api, node, gpu).await);
                }
            }
        }
        for (claim, node) in own.iter().filter_map(|it| Some((it, node_of(it)?))) {
            // Tasks keep their GPUs while an agent or a driver is away.
            let is_away = || {
                shared.config.shares_gpus_of(node)
                    && shared
                        .watched
                        .get()
                        .is_none_or(|it| it.node(node).is_some())
            };
            let stays = |gpu| {
                of_pods.contains_key(&gpu)
                    || wanted
                        .get(node)
                        .map_or_else(is_away, |it| it.contains(&gpu))
            };
            if !gpus_of(claim).any(stays) {
                outcome = outcome.and(ignore_stale(remove(&api, claim).await));
            }
        }
        self.before = of_pods;
        outcome
    }
}

async fn allocate(
    api: &Api<ResourceClaim>,
    claim: &ResourceClaim,
    allocation: Value,
) -> kube::Result<ResourceClaim> {
    let patch = Patch::Merge(json!({
        "metadata": { "resourceVersion": claim.resource_version() },
        "status": { "allocation": allocation },
    }));
    api.patch_status(&claim.name_any(), &PatchParams::default(), &patch)
        .await
}

/// Without a scheduler's finalizer, Kubernetes leaves the allocation alone although no pod uses it.
async fn create(
    api: &Api<ResourceClaim>,
    node: &str,
    (driver, pool, device): &Gpu,
) -> kube::Result<()> {
    let claim = serde_json::from_value(json!({
        "metadata": { "generateName": "tasks-gpu-", "annotations": { NODE: node } },
        "spec": { "devices": { "requests": [{ "name": "gpu", "exactly": { "deviceClassName": driver } }] } },
    }));
    let claim = api
        .create(
            &PostParams::default(),
            &claim.map_err(kube::Error::SerdeError)?,
        )
        .await?;
    let result = json!({ "request": "gpu", "driver": driver, "pool": pool, "device": device });
    ignore_stale(allocate(api, &claim, json!({ "devices": { "results": [result] } })).await)
}

/// A scheduler retries its pods when an allocation is cleared, but not in every version when a claim is deleted.
async fn remove(api: &Api<ResourceClaim>, claim: &ResourceClaim) -> kube::Result<()> {
    allocate(api, claim, Value::Null).await?;
    api.delete(&claim.name_any(), &DeleteParams::default())
        .await
        .map(drop)
}
