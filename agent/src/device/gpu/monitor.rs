//! Polls the GPU drivers on a thread of its own, so that a driver that hangs blocks nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::probe::{HANG_TIMEOUT, Supervisor};
use super::{Gpu, Load, Vendor, amd};
use crate::discover::Roots;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MAX_SAMPLE_AGE: Duration = Duration::from_secs(5);
/// A scan may show a task's memory for this long after the task has ended.
const RELEASE_LAG: Duration = Duration::from_secs(15);

/// The loads by UUID, and when reading them began.
pub(super) type Sample = (Instant, BTreeMap<String, Load>);

/// The latest results of the polling thread, which ends when this is dropped.
#[derive(Debug, Default)]
pub(super) struct Monitor(Arc<Mutex<Results>>);

#[derive(Debug, Default)]
struct Results {
    gpus: Arc<Vec<Gpu>>,
    problems: Vec<String>,
    /// Dropped after the first scan.
    first_scan: Option<mpsc::SyncSender<()>>,
    last_poll: Option<Instant>,
    /// The GPUs of live runs. Sampling others would keep them from powering down.
    in_use: Vec<Gpu>,
    /// By UUID, when a run last had the GPU.
    last_use: BTreeMap<String, Instant>,
    sample: Option<Sample>,
    /// Whether [`Monitor::sample`] has yet to return `sample`.
    is_new: bool,
}

impl Monitor {
    pub(super) fn start(roots: Roots, nvidia: Supervisor) -> Self {
        let (monitor, (sender, scanned)) = (Self::default(), mpsc::sync_channel(0));
        monitor.0.lock().first_scan = Some(sender);
        let poller = Poller {
            results: Arc::downgrade(&monitor.0),
            roots,
            nvidia,
        };
        match std::thread::Builder::new()
            .name("mete-gpus".to_owned())
            .spawn(move || poller.run())
        {
            Ok(_) => _ = scanned.recv_timeout(FIRST_SCAN_TIMEOUT),
            Err(error) => tracing::error!(%error, "cannot start GPU discovery"),
        }
        monitor
    }

    pub(super) fn gpus(&self) -> Arc<Vec<Gpu>> {
        Arc::clone(&self.0.lock().gpus)
    }

    #[cfg(test)]
    pub(super) fn set_gpus(&self, gpus: Vec<Gpu>) {
        self.0.lock().gpus = Arc::new(gpus);
    }

    pub(super) fn problems(&self) -> Vec<String> {
        let hang = self.hang();
        self.0.lock().problems.iter().cloned().chain(hang).collect()
    }

    /// Describes the problem if the results are missing or stale.
    pub(super) fn hang(&self) -> Option<String> {
        let results = self.0.lock();
        let is_stale = results
            .last_poll
            .is_some_and(|at| at.elapsed() > HANG_TIMEOUT);
        (is_stale || results.first_scan.is_some())
            .then(|| "the GPU driver does not respond".to_owned())
    }

    /// Takes the newest sample, and sets the GPUs of the next ones.
    pub(super) fn sample(&self, in_use: Vec<Gpu>) -> Option<Sample> {
        let mut results = self.0.lock();
        let uses = in_use.iter().map(|it| (it.uuid.clone(), Instant::now()));
        results.last_use.extend(uses);
        results.last_use.retain(|_, at| at.elapsed() < RELEASE_LAG);
        results.in_use = in_use;
        let is_new = std::mem::take(&mut results.is_new);
        results.sample.clone().filter(|_| is_new)
    }

    /// The memory in use on a GPU that no run has had lately.
    pub(super) fn outside_bytes(&self, gpu: &Gpu) -> u64 {
        match self.0.lock().last_use.contains_key(&gpu.uuid) {
            true => 0,
            false => gpu.used_bytes,
        }
    }

    /// The load of a GPU in the newest sample, unless that is stale.
    pub(super) fn load(&self, uuid: &str) -> Option<Load> {
        let results = self.0.lock();
        let (at, loads) = results.sample.as_ref()?;
        loads
            .get(uuid)
            .copied()
            .filter(|_| at.elapsed() < MAX_SAMPLE_AGE)
    }
}

/// The polling thread. Its methods return `None` once the [`Monitor`] is gone.
struct Poller {
    results: Weak<Mutex<Results>>,
    roots: Roots,
    nvidia: Supervisor,
}

impl Poller {
    fn run(mut self) -> Option<()> {
        let mut next_scan = Instant::now();
        loop {
            let in_use = self.results.upgrade()?.lock().in_use.clone();
            let (amd, nvidia): (Vec<_>, Vec<_>) =
                in_use.into_iter().partition(|it| it.vendor == Vendor::Amd);
            let at = Instant::now();
            let sample = nvidia.into_iter().map(|it| it.uuid).collect();
            let (is_new, mut loads) = self.nvidia.poll(at >= next_scan, sample);
            // Stale results are what shows a hang.
            if (is_new || at >= next_scan) && !self.nvidia.is_hung() {
                self.publish()?;
                next_scan = at + SCAN_INTERVAL;
            }
            for gpu in amd {
                loads.extend(amd::load(&self.roots.sysfs, &gpu).map(|it| (gpu.uuid, it)));
            }
            {
                let results = self.results.upgrade()?;
                let mut results = results.lock();
                results.sample = Some((at, loads));
                results.is_new = true;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Adds the AMD GPUs, and keeps GPUs that have disappeared as unhealthy.
    fn publish(&self) -> Option<()> {
        let (mut gpus, mut problems) = self.nvidia.state();
        gpus.extend(amd::scan(&self.roots.sysfs));
        let mut seen = BTreeSet::new();
        for Gpu { uuid, index, .. } in gpus.extract_if(.., |it| !seen.insert(it.uuid.clone())) {
            problems.push(format!(
                "GPU {index} is left out: another one has its id {uuid}"
            ));
        }
        let results = self.results.upgrade()?;
        let mut results = results.lock();
        let is_lost = |old: &&Gpu| {
            let is_in = |all: &[Gpu]| all.iter().any(|it| it.uuid == old.uuid);
            let is_repartitioned = gpus.iter().any(|it| it.pci == old.pci);
            !is_in(&gpus) && (!is_repartitioned || is_in(&results.in_use))
        };
        let lost: Vec<Gpu> = results.gpus.iter().filter(is_lost).cloned().collect();
        gpus.extend(lost.into_iter().map(Gpu::into_lost));
        results.gpus = Arc::new(gpus);
        results.problems = problems;
        results.last_poll = Some(Instant::now());
        results.first_scan = None;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::{Devices, Settings};

    #[tokio::test]
    async fn sample_counts_once_and_expires() {
        let uuid = "GPU-003a5c1e-9b2d-4f60-8a17-c4e0d2b6f839";
        let id = uuid.parse().expect("an id");
        let devices = Devices::new(Settings::default(), Vec::new(), &[]);
        let monitor = &devices.0.discovery.monitor;
        monitor.set_gpus(vec![Gpu {
            uuid: uuid.to_owned(),
            memory_bytes: 80,
            ..Gpu::default()
        }]);
        let publish = |at: Instant| {
            let load = Load {
                percent: Some(60),
                memory_bytes: 20,
            };
            let mut results = monitor.0.lock();
            results.sample = Some((at, [(uuid.to_owned(), load)].into()));
            results.is_new = true;
        };
        publish(Instant::now());
        assert!(monitor.sample(Vec::new()).is_some());
        assert!(monitor.sample(Vec::new()).is_none());
        let load = devices.gpu_load(&id).expect("it is fresh");
        assert_eq!(
            (load.busy_percent, load.memory_bytes, load.capacity_bytes),
            (Some(60), 20, 80)
        );
        publish(Instant::now() - MAX_SAMPLE_AGE);
        assert_eq!(devices.gpu_load(&id), None);
    }
}
