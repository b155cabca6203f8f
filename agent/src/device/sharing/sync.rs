//! Keeps the records in step with the kubelet, and on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mete_common::fs;
use mete_model::DeviceShare;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::drivers::is_from;
use super::endpoints::Endpoints;
use super::records::{Phase, Record, Records, Via};
use super::source::{Checkpoint, read_json};
use super::view::{is_listed, kubelet_id, resources_of, whole};
use super::{SYNC_INTERVAL, Sharing, retry};
use crate::device::gpu::{Hold, Vendor, vendor_of};
use crate::device::{Listed, NotReady};

/// An allocation that is not in the kubelet's checkpoint after this time was abandoned.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the end of a pod's run waits for the kubelet to release its devices.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

impl Sharing {
    /// Updates the records, the kubelet's device lists and the inventory. Never returns.
    pub(super) async fn keep_in_sync(&self) {
        let (mut endpoints, mut changes) = (Endpoints::default(), self.devices.changes());
        let (mut problem, mut ungranted) = (None, BTreeMap::new());
        // The previous agent may have been in the middle of an allocation.
        self.allocating_for(Duration::ZERO);
        loop {
            let error = self.sync().await.err();
            if let Some(error) = error.as_ref().filter(|it| Some(*it) != problem.as_ref()) {
                tracing::warn!(error, "no task or pod can start with a device");
            }
            problem = error;
            endpoints.update(self);
            let now = self.devices.held_without_grant();
            if now != ungranted {
                ungranted = now;
                self.devices.0.changes.send_modify(|count| *count += 1);
            }
            self.prompt_release().await;
            tokio::select! {
                () = tokio::time::sleep(SYNC_INTERVAL) => {}
                () = self.state().wake.notified() => {}
                Ok(()) = changes.changed() => {}
            }
        }
    }

    /// Applies the kubelet's checkpoint to the records, and saves them if they have changed.
    pub(super) async fn sync(&self) -> Result<(), String> {
        let this = self.clone();
        let synced = spawn_blocking(move || this.sync_blocking()).await;
        synced.map_err(|error| error.to_string())?
    }

    /// As [`Self::sync`], on this thread.
    pub(crate) fn sync_blocking(&self) -> Result<(), String> {
        let (state, path) = (self.state(), self.own_directory().join("devices.json"));
        let mut saved = state.saved.lock();
        if saved.is_none() {
            let mut records: Records = read_json(&path)?;
            *saved = Some(records.clone());
            records.release(|it| it.phase == Phase::Cleaning);
            *state.records.lock() = records;
        }
        let (checkpoint, known) = (self.checkpoint()?, self.devices.unmerged());
        let (mut direct, mut from_drivers) =
            (self.direct_vendors(&checkpoint, &known)?, Vec::new());
        let mut shared = self.shared_vendors(&checkpoint);
        for gpu in self.prepared()? {
            match gpu.record(&known) {
                Some(record) => from_drivers.push(record),
                // The pod could have any of them.
                None => drop(shared.remove(&gpu.vendor)),
            }
        }
        direct.retain(|it| !shared.contains(it));
        *state.direct.lock() = direct;
        self.devices.set_kubelet_ids(checkpoint.healthy());
        let monitors = self.devices.admin_claims();
        let mut records = state.records.lock();
        // The description names such a claim only after it was prepared.
        records
            .0
            .retain(|it| it.driver_claim().is_none_or(|uid| !monitors.contains(uid)));
        let assigned = [assignments(&checkpoint, &known, &records), from_drivers].concat();
        records.apply(&assigned);
        let dirty = records.collect(
            |uid| !self.kubelet.has_pod_cgroup(uid),
            |device| self.devices.cleans_up(std::slice::from_ref(device)),
        );
        let current = records.clone();
        drop(records);
        if !dirty.is_empty() {
            mete_client::spawn(self.clone().clean_up(dirty));
        }
        self.note_admissions(&current);
        if saved.as_ref() != Some(&current) {
            std::fs::create_dir_all(self.own_directory())
                .and_then(|()| Ok(serde_json::to_vec(&current)?))
                .and_then(|bytes| fs::replace(&path, &bytes, 0o600, fs::Sync::FileAndDirectory))
                .map_err(|error| format!("cannot write {}: {error}", path.display()))?;
            *saved = Some(current);
            state.wake.notify_one();
        }
        Ok(())
    }

    async fn clean_up(self, dirty: Vec<DeviceShare>) {
        self.devices.released(&dirty).await;
        let mut records = self.state().records.lock();
        records
            .0
            .retain(|it| it.phase != Phase::Cleaning || !dirty.contains(&it.device));
    }

    /// The vendors whose GPUs only pods may use. A plugin or driver that restarts knows nothing of the
    /// tasks that started meanwhile, however long that took. So a file marks its vendor until the
    /// plugin registers with the agent instead.
    fn direct_vendors(
        &self,
        checkpoint: &Checkpoint,
        known: &[Listed],
    ) -> Result<BTreeSet<Vendor>, String> {
        let own: BTreeSet<_> = known
            .iter()
            .flat_map(|it| resources_of(&it.device))
            .collect();
        let sockets = std::fs::read_dir(self.registry_directory())
            .into_iter()
            .flatten()
            .flatten();
        let sockets = Vec::from_iter(sockets.filter_map(|it| it.file_name().into_string().ok()));
        let claims = std::fs::read_to_string(self.kubelet.root_dir.join("dra_manager_state"));
        let (claims, directory) = (
            claims.unwrap_or_default(),
            self.own_directory().join("pod-only"),
        );
        let mut direct = BTreeSet::new();
        for vendor in [Vendor::Nvidia, Vendor::Amd] {
            let (driver, mark) = (vendor.dra_driver(), directory.join(vendor.name()));
            let is_vendors = |resource: &str| vendor_of(resource) == Some(vendor);
            let is_present = checkpoint
                .resources()
                .any(|it| is_vendors(it) && !own.contains(it))
                || sockets.iter().any(|it| it.starts_with(driver))
                || claims.contains(driver);
            let written = match (is_present, mark.exists()) {
                (true, false) => {
                    std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(&mark, ""))
                }
                (false, true) if own.iter().any(|it| is_vendors(it)) => std::fs::remove_file(&mark),
                _ => Ok(()),
            };
            written.map_err(|error| format!("cannot write {}: {error}", mark.display()))?;
            direct.extend(mark.exists().then_some(vendor));
        }
        Ok(direct)
    }

    /// The vendors whose DRA driver is shared with tasks, and that have no device plugin as well.
    fn shared_vendors(&self, checkpoint: &Checkpoint) -> BTreeSet<Vendor> {
        let described = self.devices.kubelet_gpus();
        let is_shared = |vendor: &Vendor| {
            described
                .iter()
                .any(|it| is_from(&it.resource, *vendor) && !it.shared.is_empty())
                && checkpoint
                    .resources()
                    .all(|it| vendor_of(it) != Some(*vendor))
        };
        [Vendor::Nvidia, Vendor::Amd]
            .into_iter()
            .filter(is_shared)
            .collect()
    }

    /// Suspends [`Self::prompt_release`]. A kubelet that releases devices in the middle of an
    /// allocation forgets that the devices it has just chosen are in use.
    pub(super) fn allocating_for(&self, time: Duration) {
        *self.state().allocating_until.lock() = Some(Instant::now() + time);
    }

    fn is_idle_for(&self, time: Duration) -> bool {
        self.state()
            .allocating_until
            .lock()
            .is_none_or(|it| it + time < Instant::now())
    }

    /// The kubelet releases devices only when asked about them, so this asks if a pod may be over.
    async fn prompt_release(&self) {
        let mut suspects = self.state().records.lock().0.clone();
        suspects.retain(|it| {
            let has_cgroup = || {
                it.pod
                    .as_ref()
                    .is_some_and(|uid| self.kubelet.has_pod_cgroup(uid))
            };
            it.is_assigned() && it.resource().is_some() && !has_cgroup()
        });
        if suspects.is_empty() || !self.is_idle_for(Duration::ZERO) {
            return;
        }
        let Some(pods) = self.active_pods().await else {
            return;
        };
        let containers = pods.into_iter().flat_map(|it| it.containers);
        let used: Vec<_> = containers.flat_map(|it| it.devices).collect();
        let is_used = |it: &Record| {
            it.resource()
                .is_some_and(|name| is_listed(&used, name, &it.device.id))
        };
        if !suspects.iter().all(is_used) {
            self.refresh_checkpoint().await;
        }
        if self.sync().await.is_ok() {
            self.state().records.lock().release(|it| {
                it.pod.is_none() && it.is_assigned() && self.is_idle_for(CONFIRM_TIMEOUT)
            });
        }
    }

    /// Acquires a run's devices. For a pod, also waits until the kubelet can allocate them.
    pub(crate) async fn acquire(&self, hold: &Arc<Hold>, until: Instant) -> Result<(), NotReady> {
        self.sync().await.map_err(NotReady::Refused)?;
        self.devices.acquire(hold, until).await?;
        self.state().wake.notify_one();
        retry(until, || self.check_allocatable(hold))
            .await
            .map_err(NotReady::Late)
    }

    /// Waits until an ended pod's devices are free. If that takes too long, they are withdrawn from
    /// the inventory once the run's hold is dropped.
    pub(crate) async fn released(&self, uid: &str) {
        self.state().wake.notify_one();
        let is_free = || async {
            let records = self.state().records.lock();
            records
                .0
                .iter()
                .find(|it| it.is_of(uid))
                .map_or(Ok(()), |it| Err(it.describe()))
        };
        if let Err(reason) = retry(Instant::now() + RELEASE_TIMEOUT, is_free).await {
            tracing::info!(
                reason,
                "the kubelet has not released the devices of an ended pod"
            );
        }
    }
}

/// The checkpoint's assignments of devices that the agent knows or has a record of.
fn assignments(checkpoint: &Checkpoint, known: &[Listed], records: &Records) -> Vec<Record> {
    let find = |(pod, resource, id): (&str, &str, &str)| {
        let recorded = records.0.iter().find(|it| {
            it.resource() == Some(resource) && kubelet_id(resource, &it.device.id) == id
        });
        let device = recorded.map(|it| it.device.clone()).or_else(|| {
            let mut devices = known.iter().map(|it| &it.device);
            devices
                .find(|it| {
                    kubelet_id(resource, &it.id) == id && resources_of(it).contains(resource)
                })
                .map(whole)
        })?;
        Some(Record::new(
            device,
            Some(pod.to_owned()),
            Via::Resource(resource.to_owned()),
        ))
    };
    checkpoint.assignments().filter_map(find).collect()
}
