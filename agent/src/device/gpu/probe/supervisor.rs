//! Keeps a probe running, and turns its reports and failures into the state of the NVIDIA GPUs.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

use mete_common::Backoff;

use super::{Failure, Helper, Probe, Report, Request};
use crate::device::gpu::faults::Faults;
use crate::device::gpu::xid::Xid;
use crate::device::gpu::{Gpu, Load};

/// A probe is replaced at this age. Only a new process notices, as a new task would, that an upgrade
/// has replaced the driver's libraries.
const MAX_AGE: Duration = Duration::from_secs(20);

/// A failed initialization of NVML may run modprobe, so it is retried with a backoff.
const RETRY_INTERVAL: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(60));

pub(in crate::device::gpu) struct Supervisor {
    helper: Helper,
    probe: Option<Probe>,
    backoff: Backoff,
    retry_at: Instant,
    pub(in crate::device::gpu) faults: Faults,
    /// The GPUs that the last scan could not read.
    problems: Vec<String>,
    /// Why there is no probe.
    failure: Option<Failure>,
}

impl Supervisor {
    pub(in crate::device::gpu) fn new(helper: Helper, faults: Faults) -> Self {
        Self {
            helper,
            probe: None,
            backoff: Backoff::new(RETRY_INTERVAL.0, RETRY_INTERVAL.1),
            retry_at: Instant::now(),
            faults,
            problems: Vec::new(),
            failure: None,
        }
    }

    /// Reads events and the loads of the GPUs in `sample`. Also returns whether the GPUs' state is new.
    pub(in crate::device::gpu) fn poll(
        &mut self,
        scan: bool,
        sample: Vec<String>,
    ) -> (bool, BTreeMap<String, Load>) {
        if Instant::now() < self.retry_at {
            return (false, BTreeMap::new());
        }
        let mut xids = BTreeSet::new();
        match self.ask(Request { scan, sample }, &mut xids) {
            Ok(mut report) => {
                self.backoff.reset();
                self.failure = None;
                let is_new = report.gpus.is_some();
                if is_new {
                    self.problems = report.problems;
                    xids.append(&mut report.xids);
                    self.faults.update(report.gpus, &xids);
                }
                (is_new, report.loads)
            }
            Err(failure) => {
                self.probe = None;
                self.faults.update(None, &xids);
                self.failure = Some(failure);
                let pause = match self.outage() {
                    Some(_) => self.backoff.next_delay(),
                    None => RETRY_INTERVAL.1,
                };
                self.retry_at = Instant::now() + pause;
                (true, BTreeMap::new())
            }
        }
    }

    /// Adds to `xids` what a replaced probe had not reported yet.
    fn ask(&mut self, mut request: Request, xids: &mut BTreeSet<Xid>) -> Result<Report, Failure> {
        let old = self.probe.take_if(|it| it.started.elapsed() >= MAX_AGE);
        if let Some(probe) = &mut self.probe {
            match probe.ask(&request) {
                Err(Failure::Crashed(why)) => tracing::warn!(why, "restarting the GPU probe"),
                reply => return reply,
            }
        }
        request.scan = true;
        let reply = self.probe.insert(Probe::start(&self.helper)?).ask(&request);
        // The new probe has subscribed by now, so no event falls between the two.
        if let Some(mut old) = old.filter(|_| !matches!(reply, Err(Failure::Hung))) {
            xids.extend(old.ask(&Request::default()).unwrap_or_default().xids);
        }
        reply
    }

    pub(in crate::device::gpu) fn is_hung(&self) -> bool {
        matches!(self.failure, Some(Failure::Hung))
    }

    /// Why no NVIDIA GPU can be used. `None` also if the machine has no driver for them.
    pub(in crate::device::gpu) fn outage(&self) -> Option<String> {
        let failure = self.failure.as_ref()?;
        let is_installed = matches!(failure, Failure::Nvml(_) | Failure::Hung)
            || !self.faults.gpus().is_empty()
            || Path::new("/proc/driver/nvidia").exists();
        is_installed.then(|| failure.to_string())
    }

    /// The GPUs as last seen, and the driver's problems.
    pub(in crate::device::gpu) fn state(&self) -> (Vec<Gpu>, Vec<String>) {
        let mut gpus = self.faults.gpus().to_vec();
        let Some(outage) = self.outage() else {
            return (gpus, self.problems.clone());
        };
        for gpu in &mut gpus {
            gpu.obstacle = Some(outage.clone());
        }
        (gpus, vec![outage])
    }
}
