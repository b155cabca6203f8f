//! Tracks the GPUs of live runs, and accumulates their usage.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use mete_model::device::WHOLE;
use mete_model::task::GpuUsage;
use mete_model::{DeviceId, DeviceShare, Span};
use mete_proto::node::v1::DeviceLoad;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Gpu;
use super::claim::Source;
use super::idle::IdleTimes;
use super::monitor::{POLL_INTERVAL, Sample};
use crate::core::RunKey;
use crate::device::names::overlap;
use crate::device::sharing::PodRun;
use crate::device::{Devices, NotReady};
use crate::task_dir::{run_name, task_directory};

/// How long a launch waits for a GPU that is no longer offered. By then the masters have the new
/// list, so the next attempt gets another GPU.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(15);
/// The totals are saved for the next agent once in this many samples.
const SAVE_EVERY: u64 = 10;

/// The devices of one run. Dropping it releases them.
#[derive(Debug)]
pub(crate) struct Hold {
    pub(super) run: RunKey,
    pub(crate) shares: Vec<DeviceShare>,
    /// Set if the run stands for a kubelet's pod.
    pub(crate) pod: OnceLock<PodRun>,
    file: PathBuf,
    started: OnceLock<Instant>,
    totals: Mutex<Totals>,
}

/// Sums and maxima over samples. Utilization is the mean of the run's GPUs, and memory is that of
/// the fullest one.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Totals {
    percent: Series,
    memory_mib: Series,
    capacity_mib: u64,
    #[serde(default)]
    idle: IdleTimes,
    /// The warning has changed, so the next sample saves them.
    #[serde(skip)]
    is_unsaved: bool,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct Series {
    count: u64,
    sum: u64,
    peak: u64,
}

impl Series {
    fn add(&mut self, value: u64) {
        self.count = self.count.saturating_add(1);
        self.sum = self.sum.saturating_add(value);
        self.peak = self.peak.max(value);
    }

    fn peak_and_mean(self) -> Option<(u64, u64)> {
        Some((self.peak, self.sum.checked_div(self.count)?))
    }
}

impl Hold {
    pub(crate) fn has(&self, id: &DeviceId) -> bool {
        self.shares.iter().any(|it| overlap(&it.id, id))
    }

    /// Like [`Self::has`], but a fraction of a GPU leaves its time slices to others.
    pub(crate) fn excludes(&self, id: &DeviceId) -> bool {
        let excludes = |it: &DeviceShare| it.id == *id || it.milli == WHOLE && overlap(&it.id, id);
        self.shares.iter().any(excludes)
    }

    /// Starts measuring.
    pub(crate) fn start(&self) {
        self.started.get_or_init(Instant::now);
    }

    /// `None` if there was no sample.
    pub(crate) fn usage(&self) -> Option<GpuUsage> {
        let totals = self.totals.lock();
        Some(GpuUsage::new(
            totals.percent.peak_and_mean(),
            totals.memory_mib.peak_and_mean()?,
            totals.capacity_mib,
        ))
    }

    /// See [`IdleTimes::update_warning`].
    pub(super) fn update_warning(&self, limit: Span) -> Option<bool> {
        let mut totals = self.totals.lock();
        let is_warned = totals.idle.update_warning(limit)?;
        totals.is_unsaved = true;
        Some(is_warned)
    }

    fn record(&self, gpus: &[Gpu], sample @ (at, loads): &Sample) {
        let loads = gpus
            .iter()
            .filter_map(|gpu| Some((gpu, loads.get(&gpu.uuid)?)));
        let fullest = loads.clone().max_by_key(|(_, load)| load.memory_bytes);
        let Some((gpu, load)) = fullest.filter(|_| self.started.get().is_some_and(|it| it < at))
        else {
            return;
        };
        let mut percent = Series::default();
        loads
            .filter_map(|(_, load)| load.percent)
            .for_each(|it| percent.add(it));
        let mut totals = self.totals.lock();
        totals.idle.record(gpus, sample);
        if let Some((_, mean)) = percent.peak_and_mean() {
            totals.percent.add(mean);
        }
        totals.memory_mib.add(load.memory_bytes >> 20);
        totals.capacity_mib = totals.capacity_mib.max(gpu.memory_bytes >> 20);
        let is_due =
            std::mem::take(&mut totals.is_unsaved) || totals.memory_mib.count % SAVE_EVERY == 1;
        let bytes = is_due.then(|| serde_json::to_vec(&*totals));
        drop(totals);
        if let Some(Ok(bytes)) = bytes
            && let Err(error) = crate::private_dir::write(&self.file, &bytes)
        {
            tracing::debug!(%error, "cannot save a task's GPU usage");
        }
    }
}

impl Devices {
    /// A hold that takes effect with [`Self::acquire`] or [`Self::adopt`].
    pub(crate) fn new_hold(&self, run: &RunKey, shares: Vec<DeviceShare>) -> Arc<Hold> {
        Arc::new(Hold {
            run: run.clone(),
            shares,
            pod: OnceLock::new(),
            file: task_directory(&self.0.discovery.state_directory, &run_name(run))
                .join("gpu-usage"),
            started: OnceLock::new(),
            totals: Mutex::default(),
        })
    }

    /// Registers a run that an earlier agent started.
    pub(crate) fn adopt(&self, hold: &Arc<Hold>) {
        let saved = std::fs::read(&hold.file).unwrap_or_default();
        *hold.totals.lock() = serde_json::from_slice(&saved).unwrap_or_default();
        hold.start();
        self.0.discovery.holds.lock().push(Arc::downgrade(hold));
    }

    /// Registers a new run, unless its grant comes from an outdated device list.
    pub(crate) async fn acquire(
        &self,
        hold: &Arc<Hold>,
        until: tokio::time::Instant,
    ) -> Result<(), NotReady> {
        let until = until.min(tokio::time::Instant::now() + CONFLICT_TIMEOUT);
        while let Err(reason) = self.try_acquire(hold) {
            if tokio::time::Instant::now() >= until {
                return Err(NotReady::Refused(reason));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn try_acquire(&self, hold: &Arc<Hold>) -> Result<(), String> {
        let (hang, all) = (self.0.discovery.monitor.hang(), self.gpus());
        let mut holds = self.0.discovery.holds.lock();
        let live: Vec<_> = holds.iter().filter_map(Weak::upgrade).collect();
        if let Some(reason) = self.pod_conflict(hold, &live) {
            return Err(reason);
        }
        let of_pods = self.pod_shares();
        for claim in hold
            .shares
            .iter()
            .filter_map(|it| self.claim(&it.id, &it.class, &all))
        {
            let shares = live.iter().flat_map(|it| &it.shares).chain(&of_pods);
            let conflicting = shares
                .filter_map(|it| self.claim(&it.id, &it.class, &all))
                .find(|it| it.conflicts_with(&claim));
            let fault = match (claim.source, claim.gpus.first()) {
                _ if self.is_unreported(&claim) => Some("the driver does not report it".to_owned()),
                (Source::Discovered, Some(gpu)) => gpu.problem(),
                _ => None,
            };
            let conflicting = conflicting.map(|it| format!("another task holds it as {}", it.id));
            if let Some(reason) = hang
                .clone()
                .or(conflicting)
                .or(fault)
                .or_else(|| Some(self.withheld(&claim, &all)?.reason))
            {
                return Err(format!("cannot use {}: {reason}", claim.id));
            }
        }
        holds.push(Arc::downgrade(hold));
        Ok(())
    }

    pub(crate) fn is_acquired(&self, hold: &Arc<Hold>) -> bool {
        self.live_holds().iter().any(|it| Arc::ptr_eq(it, hold))
    }

    /// Unregisters a suspended run. Its GPUs are not idle while others have them.
    pub(crate) fn give_up(&self, hold: &Arc<Hold>) {
        hold.totals.lock().idle = IdleTimes::default();
        self.0
            .discovery
            .holds
            .lock()
            .retain(|it| !std::ptr::eq(it.as_ptr(), Arc::as_ptr(hold)));
    }

    /// The holds of live runs, oldest first.
    pub(in crate::device) fn live_holds(&self) -> Vec<Arc<Hold>> {
        self.with_holds(<[_]>::to_vec)
    }

    /// No run acquires a device while `action` runs.
    pub(in crate::device) fn with_holds<T>(&self, action: impl FnOnce(&[Arc<Hold>]) -> T) -> T {
        let mut holds = self.0.discovery.holds.lock();
        holds.retain(|it| it.strong_count() > 0);
        action(&holds.iter().filter_map(Weak::upgrade).collect::<Vec<_>>())
    }

    pub(in crate::device) fn gpus_in(&self, hold: &Hold) -> Vec<Gpu> {
        hold.shares
            .iter()
            .flat_map(|it| self.gpus_of(&it.id))
            .collect()
    }

    /// Whether a run holds a GPU that this DRA driver could also assign.
    pub(in crate::device) fn blocks_driver(&self, driver: &str) -> bool {
        let holds = self.live_holds();
        holds
            .iter()
            .flat_map(|it| self.gpus_in(it))
            .any(|gpu| gpu.vendor.dra_driver() == driver)
    }

    /// The current load of the GPUs behind a device, if they are being sampled.
    pub(crate) fn gpu_load(&self, id: &DeviceId) -> Option<DeviceLoad> {
        let gpus = self.gpus_of(id);
        let (mut percent, mut memory) = (Series::default(), Series::default());
        for gpu in &gpus {
            let load = self.0.discovery.monitor.load(&gpu.uuid)?;
            memory.add(load.memory_bytes);
            if let Some(busy) = load.percent {
                percent.add(busy);
            }
        }
        let holds = self.live_holds();
        let idle_ms = |gpu| {
            holds
                .iter()
                .filter_map(|it| it.totals.lock().idle.of(gpu))
                .max()
        };
        (!gpus.is_empty()).then(|| DeviceLoad {
            idle_ms: gpus.iter().map(idle_ms).min().flatten().unwrap_or(0),
            id: id.to_string(),
            busy_percent: percent
                .peak_and_mean()
                .and_then(|(_, mean)| mean.try_into().ok()),
            memory_bytes: memory.sum,
            capacity_bytes: gpus.iter().map(|it| it.memory_bytes).sum(),
        })
    }

    /// Adds the newest sample to each run. It writes files.
    pub(super) fn measure(&self) {
        let holds = self.live_holds();
        let gpus: Vec<Vec<Gpu>> = holds.iter().map(|it| self.gpus_in(it)).collect();
        if let Some(sample) = self.0.discovery.monitor.sample(gpus.concat()) {
            for (hold, gpus) in holds.iter().zip(&gpus) {
                hold.record(gpus, &sample);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::Settings;

    #[tokio::test(start_paused = true)]
    async fn gpu_held_under_alias_is_refused() {
        let uuid = "GPU-003a5c1e-9b2d-4f60-8a17-c4e0d2b6f839";
        let mut settings = Settings::default();
        settings.gpus.offer = crate::device::gpu::Selector::All;
        let devices = Devices::new(settings, Vec::new(), &[]);
        devices.0.discovery.monitor.set_gpus(vec![Gpu {
            uuid: uuid.to_owned(),
            ..Gpu::default()
        }]);
        let [first, second] = [uuid, "nvidia.com/gpu/0"].map(|id| {
            let share = DeviceShare {
                id: id.parse().expect("an id"),
                class: "gpu".parse().expect("a class"),
                milli: 1000,
            };
            devices.new_hold(&crate::task_dir::test_key(), vec![share])
        });
        let until = tokio::time::Instant::now() + Duration::from_secs(60);
        assert!(!devices.blocks_driver("gpu.nvidia.com"));
        devices.acquire(&first, until).await.expect("it is free");
        assert!(devices.blocks_driver("gpu.nvidia.com") && !devices.blocks_driver("gpu.amd.com"));
        let error = devices
            .acquire(&second, until)
            .await
            .expect_err("it is held");
        assert!(
            error.to_string().contains(uuid) && !devices.is_acquired(&second),
            "{error}"
        );
        drop(first);
        devices
            .acquire(&second, until)
            .await
            .expect("it is free again");
    }
}
