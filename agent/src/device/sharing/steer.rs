//! Makes the kubelet choose the devices that a pod was granted.
//!
//! `GetPreferredAllocation` does not name the pod. But the kubelet admits one pod at a time and
//! lists it as active beforehand, so it is the only active pod whose devices are not yet assigned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mete_model::task::ClaimedDevice;
use mete_model::{ClassPath, DeviceId};
use mete_proto::kubelet::devices::resource_of;
use mete_proto::kubelet::is_pod;
use tokio::time::Instant;

use super::records::{Record, Records};
use super::view::{is_listed, kubelet_id};
use super::{Sharing, retry};
use crate::core::StartTask;
use crate::device::gpu::Hold;
use crate::device::of_plugin;
use crate::kubelet::deviceplugin::ContainerPreferredAllocationRequest;

/// How long the admission of a pod that another scheduler placed waits for the pod's run.
const GRANT_TIMEOUT: Duration = Duration::from_secs(5);
/// That wait blocks the kubelet, so after a timeout no pod waits for this long.
const GRANT_BACKOFF: Duration = Duration::from_secs(15);

/// The pod behind a run that holds devices.
#[derive(Debug)]
pub(crate) struct PodRun {
    pub(crate) uid: String,
    namespace: String,
    name: String,
    /// The classes that its containers request as extended resources.
    classes: BTreeSet<ClassPath>,
    pub(super) claimed: BTreeMap<DeviceId, ClaimedDevice>,
    /// The kubelet has assigned all its extended resources.
    admitted: AtomicBool,
}

impl PodRun {
    /// `None` unless the run stands for a pod of the kubelet.
    pub(crate) fn of(start: &StartTask) -> Option<Self> {
        let group = start
            .spec
            .containers
            .as_ref()
            .filter(|_| is_pod(&start.spec))?;
        let pod = start.spec.pod.clone();
        Some(Self {
            uid: pod.uid.unwrap_or_else(|| start.key.run.task.to_string()),
            namespace: pod.namespace.unwrap_or_default(),
            name: pod.name.unwrap_or_default(),
            classes: group
                .all()
                .flat_map(|it| &it.devices)
                .map(|it| it.class.clone())
                .collect(),
            claimed: pod.devices,
            admitted: AtomicBool::new(false),
        })
    }

    pub(super) fn claims(&self, id: &DeviceId) -> bool {
        self.claimed.contains_key(id)
    }

    pub(super) fn has_claim(&self, uid: &str) -> bool {
        self.claimed.values().any(|it| it.claim == uid)
    }

    /// Whether a record is this pod's, or that of another pod with the same ResourceClaim.
    pub(super) fn owns(&self, record: &Record) -> bool {
        record.is_of(&self.uid) || record.driver_claim().is_some_and(|it| self.has_claim(it))
    }
}

fn unadmitted(hold: &Hold) -> Option<&PodRun> {
    hold.pod
        .get()
        .filter(|it| !it.admitted.load(Ordering::Relaxed))
}

/// The order in which devices are given to a container.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Required,
    /// Granted to the pod, and within this many of the classes that it requests.
    Granted(usize),
    Free,
    /// An ended pod is still releasing it.
    Releasing,
}

impl Sharing {
    pub(super) fn note_admissions(&self, records: &Records) {
        for hold in self.devices.live_holds() {
            let Some(pod) = unadmitted(&hold) else {
                continue;
            };
            let own = records
                .0
                .iter()
                .filter(|it| it.is_of(&pod.uid) && it.resource().is_some());
            if own.count() + pod.claimed.len() >= hold.shares.len() {
                pod.admitted.store(true, Ordering::Relaxed);
            }
        }
    }

    /// Checks that the kubelet has received a pod's devices as healthy. It fails a pod that is bound
    /// earlier.
    pub(super) async fn check_allocatable(&self, hold: &Hold) -> Result<(), String> {
        let Some(pod) = unadmitted(hold) else {
            return Ok(());
        };
        let healthy = self
            .allocatable()
            .await
            .ok_or("the kubelet does not answer")?;
        for share in hold.shares.iter().filter(|it| !pod.claims(&it.id)) {
            let plugin = of_plugin(&share.id).map(|(resource, _)| resource);
            for class in &pod.classes {
                let resource = resource_of(class);
                if !share.class.is_within(class) && plugin != Some(&resource) {
                    continue;
                }
                if !is_listed(&healthy, &resource, &share.id) {
                    return Err(format!(
                        "the kubelet does not list {} as {resource}",
                        share.id
                    ));
                }
            }
        }
        Ok(())
    }

    /// The run of the pod that the kubelet is admitting, if it holds one of these devices.
    async fn admitting(&self, available: &[DeviceId]) -> Option<Arc<Hold>> {
        // Without the list, the oldest waiting run is the best guess.
        let active = self.active_pods().await;
        let is_active = |pod: &PodRun| {
            active.as_ref().is_none_or(|all| {
                all.iter()
                    .any(|it| it.namespace == pod.namespace && it.name == pod.name)
            })
        };
        let matches = |hold: &&Arc<Hold>| {
            unadmitted(hold).is_some_and(is_active) && available.iter().any(|id| hold.has(id))
        };
        let find = || {
            self.devices
                .with_holds(|all| all.iter().find(matches).cloned())
        };
        let missed = &self.state().missed_grant;
        if missed.lock().is_some_and(|it| it.elapsed() < GRANT_BACKOFF) {
            return find();
        }
        let found = retry(Instant::now() + GRANT_TIMEOUT, || async {
            find().ok_or(())
        })
        .await;
        found
            .inspect_err(|()| *missed.lock() = Some(Instant::now()))
            .ok()
    }

    /// Chooses a container's devices. A pod without a grant never gets those of a pod that is about
    /// to be admitted.
    pub(super) async fn choose(
        &self,
        resource: &str,
        request: &ContainerPreferredAllocationRequest,
    ) -> Result<Vec<String>, String> {
        self.sync().await?;
        let is_in =
            |ids: &[String], id: &DeviceId| ids.iter().any(|it| it == kubelet_id(resource, id));
        let mut devices = self.resources().remove(resource).unwrap_or_default();
        devices.retain(|it| is_in(&request.available_device_i_ds, &it.device.id));
        let ids: Vec<_> = devices.iter().map(|it| it.device.id.clone()).collect();
        let own = self.admitting(&ids).await;
        let mut ranked: Vec<_> = self.with_usage(|usage| {
            let rank = |id: &DeviceId, class: &ClassPath| {
                let is_reserved = usage
                    .holds
                    .iter()
                    .any(|it| it.has(id) && unadmitted(it).is_some());
                if is_in(&request.must_include_device_i_ds, id) {
                    Some(Rank::Required)
                } else if usage.conflict(resource, id).is_some() {
                    None
                } else if let Some(own) = own.as_ref().filter(|it| it.has(id)) {
                    let classes = own.pod.get()?.classes.iter();
                    Some(Rank::Granted(
                        classes.filter(|it| class.is_within(it)).count(),
                    ))
                } else if usage.is_used(id) {
                    (!is_reserved).then_some(Rank::Releasing)
                } else {
                    Some(Rank::Free)
                }
            };
            let devices = devices.iter().map(|it| &it.device);
            devices
                .filter_map(|it| Some((rank(&it.id, &it.class)?, &it.id)))
                .collect()
        });
        ranked.sort();
        let size = usize::try_from(request.allocation_size).unwrap_or_default();
        let chosen = ranked.get(..size).ok_or_else(|| {
            format!(
                "{size} {resource} requested, but mete has granted all except {}",
                ranked.len()
            )
        })?;
        Ok(chosen
            .iter()
            .map(|(_, id)| kubelet_id(resource, id).to_owned())
            .collect())
    }
}
