//! Keeps an hour of samples of granted and total resources in memory. Every master samples its own
//! applied state, so the history survives a failover.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use mete_model::FrameworkId;
use mete_model::quota::Charge;
use mete_proto::admin::v1::{KindUtilization, UtilizationSample};
use mete_state::AgentCondition;
use parking_lot::Mutex;

use super::rows::{add_amounts, amounts};
use crate::background::YieldPoints;
use crate::handle::Handle;
use crate::request::Refusal;

const INTERVAL: Duration = Duration::from_secs(15);

/// An hour, including both ends.
const MAX_SAMPLES: usize = 241;

/// Agents summed between two yields.
const SCAN_BATCH: usize = 500;

/// The samples, shared by all clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct Utilization(Arc<Mutex<VecDeque<UtilizationSample>>>);

impl Utilization {
    /// Oldest first.
    pub(crate) fn samples(&self) -> Vec<UtilizationSample> {
        self.0.lock().iter().cloned().collect()
    }

    /// Samples until it is dropped. An overloaded event loop leaves a gap.
    pub(crate) async fn record(self, handle: Handle) {
        loop {
            if let Ok(sample) = sample(&handle).await {
                self.push(sample);
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    fn push(&self, sample: UtilizationSample) {
        let mut samples = self.0.lock();
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }
}

async fn sample(handle: &Handle) -> Result<UtilizationSample, Refusal> {
    // Copy only the agents: while a full copy lives, each launch duplicates what it changes.
    let no_framework = FrameworkId(uuid::Uuid::nil());
    let read = handle.read(move |master| {
        let at_ms = master.now().at.0;
        master.read_state(|state| {
            (
                at_ms,
                state.used_in_all().clone(),
                state.part_of(no_framework),
            )
        })
    });
    let (at_ms, granted, state) = read.await?;
    let (mut total, mut pauses) = (Charge::default(), YieldPoints::default());
    for (number, agent) in state.agents().enumerate() {
        if agent.condition == AgentCondition::Ready {
            add_amounts(&mut total, &agent.inventory.total);
        }
        if number % SCAN_BATCH == SCAN_BATCH - 1 {
            pauses.yield_now().await;
        }
    }
    let kinds = kinds(&granted, &total);
    Ok(UtilizationSample { at_ms, kinds })
}

fn kinds(granted: &Charge, total: &Charge) -> Vec<KindUtilization> {
    let (granted, total) = (amounts(granted), amounts(total));
    let mut classes = BTreeMap::<String, (u64, u64)>::new();
    for share in granted.devices {
        classes.entry(share.class).or_default().0 = share.milli.into();
    }
    for share in total.devices {
        classes.entry(share.class).or_default().1 = share.milli.into();
    }
    let base = [
        ("cpu".to_owned(), (granted.cpu_milli, total.cpu_milli)),
        ("mem".to_owned(), (granted.memory_bytes, total.memory_bytes)),
    ];
    let devices = classes
        .into_iter()
        .map(|(class, pair)| (format!("dev/{class}"), pair));
    base.into_iter()
        .chain(devices)
        .map(|(kind, (granted, total))| KindUtilization {
            kind,
            granted,
            total,
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use mete_model::{DeviceShare, MilliCpu, Resources};

    use super::*;

    #[test]
    fn device_counts_in_full_class_only() {
        let charge = |cpu, milli| {
            let share = DeviceShare {
                id: "g0".parse().expect("an id"),
                class: "gpu/a100".parse().expect("a class"),
                milli,
            };
            Charge::of(&Resources {
                cpu: MilliCpu(cpu),
                devices: [share].into_iter().collect(),
                ..Resources::default()
            })
        };
        let kinds = kinds(&charge(500, 250), &charge(4000, 1000));
        let rows: Vec<_> = kinds
            .iter()
            .map(|it| (it.kind.as_str(), it.granted, it.total))
            .collect();
        assert_eq!(
            rows,
            [
                ("cpu", 500, 4000),
                ("mem", 0, 0),
                ("dev/gpu/a100", 250, 1000)
            ]
        );
    }

    #[test]
    fn keeps_last_hour_in_order() {
        let utilization = Utilization::default();
        for number in 0..=480 {
            let at_ms = number * INTERVAL.as_secs() * 1000;
            utilization.push(UtilizationSample {
                at_ms,
                kinds: Vec::new(),
            });
        }
        let times = utilization.samples().into_iter().map(|it| it.at_ms);
        assert!(times.eq((3_600_000..=7_200_000_u64).step_by(15_000)));
    }
}
