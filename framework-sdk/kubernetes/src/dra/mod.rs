//! Dynamic Resource Allocation (DRA), for the agents' own devices and those of other drivers.
//!
//! ```text
//! slices        publishes available devices as ResourceSlices and DeviceClasses
//! claims        reads a pod's ResourceClaims and the scheduler's allocation
//! gpus          counts the GPUs of other drivers
//! placeholders  hides those of them that tasks hold
//! selectors     narrows them to those that a claim can get
//! health        reports device health in the pod's status
//! ```
//!
//! A slice is only a hint: the scheduler chooses from it, and the bind commits exactly those
//! devices. If that fails, the allocation is cleared, or the scheduler would retry it forever.

mod claims;
pub(crate) mod gpus;
mod health;
mod placeholders;
mod selectors;
mod slices;

use std::time::Duration;

use k8s_openapi::api::resource::v1::{DeviceRequestAllocationResult, ResourceClaim, ResourceSlice};
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher;
use kube::{Api, Client, ResourceExt as _};
use mete_proto::kubelet::devices::DRIVER;
use serde_json::json;

pub(crate) use self::claims::{
    add_claims, bridged, chosen, claimed_devices, demand_of, for_drivers, has_claims, own_shape,
    requested_shape, sources_of,
};
pub(crate) use self::health::add_health;
use crate::reflect::follow;
use crate::shared::{DraStores, Shared};
use crate::util::ignore_stale;

/// DeviceClass annotation: the mete class that a pending request counts as.
const CLASS: &str = "mete/class";

/// Interval between two syncs.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Watches DRA objects with `client`, publishes slices and clears unused allocations.
pub(crate) async fn run(shared: &Shared, client: Client) {
    let all = watcher::Config::default;
    let (claims, claim_watch) = follow(
        &client,
        all(),
        |_| (),
        |claim| {
            requeue_users(shared, claim);
            shared.requests.notify();
        },
    );
    let (classes, class_watch) = follow(&client, all(), |_| (), |_| shared.requests.notify());
    let trim = |slice: &mut ResourceSlice| {
        slice
            .spec
            .devices
            .take_if(|_| !gpus::is_gpu_driver(&slice.spec.driver));
    };
    let (slices, slice_watch) = follow(&client, all(), trim, |_| ());
    let stores = shared.dra.get_or_init(|| DraStores {
        claims,
        classes,
        slices,
    });
    tokio::join!(
        claim_watch,
        class_watch,
        slice_watch,
        sync_loop(shared, stores)
    );
}

async fn sync_loop(shared: &Shared, stores: &DraStores) {
    shared.until_ready().await;
    // These cannot fail, because the stores' writers outlive this loop.
    let _never = tokio::join!(
        stores.claims.wait_until_ready(),
        stores.classes.wait_until_ready(),
        stores.slices.wait_until_ready(),
    );
    let mut placeholders = placeholders::Placeholders::default();
    loop {
        // Publish first, so that the scheduler reallocates from current slices.
        let published = slices::publish(shared, stores).await;
        let published = published.and(placeholders.sync(shared, stores).await);
        if let Err(error) = published.and(clear_unused_allocations(shared, stores).await) {
            tracing::warn!(%error, "cannot update ResourceSlices or ResourceClaims; retrying");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

/// Clears allocations of the ledger's devices that are reserved for no pod, as after a failed bind.
async fn clear_unused_allocations(shared: &Shared, stores: &DraStores) -> kube::Result<()> {
    let mut outcome = Ok(());
    for claim in stores.claims.state() {
        // Only a scheduler's allocations have a finalizer.
        let is_counted = |driver: &str| {
            driver == DRIVER
                || shared.config.enforces_gpus()
                    && gpus::is_gpu_driver(driver)
                    && !claim.finalizers().is_empty()
        };
        if users(&claim).next().is_some() || !results(&claim).any(|it| is_counted(&it.driver)) {
            continue;
        }
        let patch = Patch::Merge(json!({
            "metadata": { "resourceVersion": claim.resource_version() },
            "status": { "allocation": null, "devices": null },
        }));
        let (namespace, name) = (claim.namespace().unwrap_or_default(), claim.name_any());
        let claims: Api<ResourceClaim> = Api::namespaced(shared.client.clone(), &namespace);
        let written = claims
            .patch_status(&name, &PatchParams::default(), &patch)
            .await;
        outcome = outcome.and(ignore_stale(written));
    }
    outcome
}

/// The devices that the scheduler has chosen for a claim.
fn results(claim: &ResourceClaim) -> impl Iterator<Item = &DeviceRequestAllocationResult> {
    let status = claim.status.as_ref();
    let devices = status.and_then(|status| status.allocation.as_ref()?.devices.as_ref());
    devices.into_iter().flat_map(|it| &it.results).flatten()
}

/// The UIDs of the pods for which a claim is reserved.
fn users(claim: &ResourceClaim) -> impl Iterator<Item = &str> {
    let all = claim.status.iter().flat_map(|it| &it.reserved_for);
    all.flatten().map(|user| user.uid.as_str())
}

fn requeue_users(shared: &Shared, claim: &ResourceClaim) {
    for uid in users(claim).filter(|uid| shared.pods.get(uid).is_some()) {
        shared.queue.add(uid.to_owned());
    }
}
