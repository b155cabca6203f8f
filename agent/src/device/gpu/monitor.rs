//! Polls the GPU drivers on a thread of its own, so that a driver that hangs blocks nothing else.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak, mpsc};
use std::time::{Duration, Instant};

use mete_common::Backoff;
use nvml_wrapper::Nvml;
use nvml_wrapper::error::NvmlError;
use parking_lot::Mutex;

use super::nvidia::Session;
use super::{Gpu, Load, Vendor, amd};
use crate::discover::Roots;

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
const FIRST_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_SAMPLE_AGE: Duration = Duration::from_secs(5);
const HANG_TIMEOUT: Duration = Duration::from_secs(30);
/// A failed initialization of NVML may run modprobe, so it is retried with a backoff.
const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(60);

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
    sample: Option<Sample>,
    /// Whether [`Monitor::sample`] has yet to return `sample`.
    is_new: bool,
}

impl Monitor {
    pub(super) fn start(roots: Roots) -> Self {
        let (monitor, (sender, scanned)) = (Self::default(), mpsc::sync_channel(0));
        monitor.0.lock().first_scan = Some(sender);
        let poller = Poller {
            results: Arc::downgrade(&monitor.0),
            roots,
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
        results.in_use = in_use;
        let is_new = std::mem::take(&mut results.is_new);
        results.sample.clone().filter(|_| is_new)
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
}

impl Poller {
    fn run(&self) -> Option<()> {
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_RETRY_INTERVAL);
        loop {
            let error = match Nvml::init() {
                Ok(nvml) => self.follow(Session::new(&nvml, &self.roots))?,
                Err(error) => error,
            };
            let is_installed = !matches!(error, NvmlError::LibloadingError(_))
                || self.roots.procfs.join("driver/nvidia").exists();
            let problem = is_installed.then(|| format!("cannot use NVML: {error}"));
            let retry = Instant::now() + backoff.next_delay();
            loop {
                self.publish(Vec::new(), problem.iter().cloned().collect())?;
                self.poll(None)?;
                if Instant::now() >= retry {
                    break;
                }
            }
        }
    }

    /// Scans and polls until NVML fails.
    fn follow(&self, mut session: Session<'_>) -> Option<NvmlError> {
        loop {
            let mut problems = Vec::new();
            match session.scan(&mut problems) {
                Ok(gpus) => self.publish(gpus, problems)?,
                Err(error) => return Some(error),
            }
            self.poll(Some(&mut session))?;
        }
    }

    /// Adds the AMD GPUs, and keeps GPUs that have disappeared as unhealthy.
    fn publish(&self, mut gpus: Vec<Gpu>, problems: Vec<String>) -> Option<()> {
        gpus.extend(amd::scan(&self.roots.sysfs));
        let results = self.results.upgrade()?;
        let mut results = results.lock();
        let is_lost = |old: &&Gpu| {
            let is_in = |all: &[Gpu]| all.iter().any(|it| it.uuid == old.uuid);
            let is_repartitioned = gpus.iter().any(|it| it.pci == old.pci);
            !is_in(&gpus) && (!is_repartitioned || is_in(&results.in_use))
        };
        let lost: Vec<Gpu> = results.gpus.iter().filter(is_lost).cloned().collect();
        for mut gpu in lost {
            gpu.fault
                .get_or_insert_with(|| "the driver has lost it".to_owned());
            gpu.links.clear();
            gpus.push(gpu);
        }
        results.gpus = Arc::new(gpus);
        results.problems = problems;
        results.last_poll = Some(Instant::now());
        results.first_scan = None;
        Some(())
    }

    /// Samples loads until the next scan is due or a GPU fails.
    fn poll(&self, mut session: Option<&mut Session<'_>>) -> Option<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < SCAN_INTERVAL
            && !session.as_mut().is_some_and(|it| it.read_events())
        {
            std::thread::sleep(POLL_INTERVAL);
            let (results, at) = (self.results.upgrade()?, Instant::now());
            let in_use = results.lock().in_use.clone();
            let loads = in_use.into_iter().filter_map(|gpu| {
                let load = match gpu.vendor {
                    Vendor::Nvidia => session.as_ref()?.load(&gpu),
                    Vendor::Amd => amd::load(&self.roots.sysfs, &gpu),
                };
                Some((gpu.uuid, load?))
            });
            let sample = (at, loads.collect());
            let mut results = results.lock();
            results.sample = Some(sample);
            results.is_new = true;
        }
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
