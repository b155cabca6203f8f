//! Measures how long the GPUs of a run have been idle, and decides when its holder is warned.
//!
//! A GPU is idle while its utilization is 0, which means that no kernel ran during the driver's
//! [sample period](https://docs.nvidia.com/deploy/nvml-api/structnvmlUtilization__t.html).

use std::collections::BTreeMap;
use std::time::Instant;

use mete_model::Span;
use serde::{Deserialize, Serialize};

use super::Gpu;
use super::monitor::{MAX_SAMPLE_AGE, POLL_INTERVAL, Sample};
use crate::core::Event;
use crate::device::Devices;
use crate::link::GpuChannel;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct IdleTimes {
    /// In ms, by UUID. Time without samples does not count.
    by_gpu: BTreeMap<String, u64>,
    is_warned: bool,
    #[serde(skip)]
    sampled: Option<Instant>,
}

impl IdleTimes {
    pub(super) fn record(&mut self, gpus: &[Gpu], (at, loads): &Sample) {
        let elapsed = self.sampled.replace(*at).map(|before| *at - before);
        let elapsed = elapsed
            .filter(|it| *it < MAX_SAMPLE_AGE)
            .unwrap_or_default();
        for gpu in gpus {
            let idle_ms = self.by_gpu.entry(gpu.uuid.clone()).or_default();
            *idle_ms = match loads.get(&gpu.uuid).and_then(|it| it.percent) {
                Some(0) => idle_ms.saturating_add(elapsed.as_millis().try_into().unwrap_or(0)),
                _ => 0,
            };
        }
    }

    pub(super) fn of(&self, gpu: &Gpu) -> Option<u64> {
        self.by_gpu.get(&gpu.uuid).copied()
    }

    /// Whether the holder is warned, if that changes. A limit of zero warns of nothing.
    pub(super) fn update_warning(&mut self, limit: Span) -> Option<bool> {
        let is_due = limit > Span::ZERO && self.by_gpu.values().min() >= Some(&limit.0);
        (std::mem::replace(&mut self.is_warned, is_due) != is_due).then_some(is_due)
    }
}

impl Devices {
    /// Waits for the next sample and publishes the loads. Returns the warnings that begin or end.
    pub(crate) async fn next_idle_warnings(&self, channel: &GpuChannel) -> Vec<Event> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let holds = self.live_holds();
        let shares = holds.iter().flat_map(|it| &it.shares);
        let ids: std::collections::BTreeSet<_> = shares.map(|it| &it.id).collect();
        channel
            .loads
            .send_replace(ids.into_iter().filter_map(|it| self.gpu_load(it)).collect());
        let limit = *channel.warn_after.borrow();
        let changes = holds.iter().filter_map(|hold| {
            let is_warned = hold.update_warning(limit?)?;
            Some(Event::GpusIdle {
                key: hold.run.clone(),
                time: limit.filter(|_| is_warned),
            })
        });
        changes.collect()
    }
}
