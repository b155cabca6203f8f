//! The prices at which a job's attempts started, so that `sacct` shows what the masters have billed.

use mete_proto::batch::v1::{JobAllocation, JobSpec, JobState, PriceRecord};
use mete_proto::convert::{At, read_shape, whole};
use mete_proto::types::v1::PolicyLimits;
use mete_sdk::model::Timestamp;
use mete_sdk::model::policy::{BILLING_UNIT, Limits, Price};
use mete_sdk::model::quota::{Charge, Kind};

use crate::job::Job;

/// Bounds the record of a job that outlives many changes of prices.
const MAX_PRICES: usize = 64;

/// What an element holds on all its nodes, given its milli-CPU, memory and milli-GPU.
pub(crate) fn total(spec: &JobSpec, nodes: u32, [cpu, memory, gpu]: [u64; 3]) -> Charge {
    let shape = whole(|faults| read_shape(spec.shape.clone(), At::ROOT, faults));
    let first = shape.map(|it| Charge::of_shape(&it)).unwrap_or_default();
    let others = first.iter().filter_map(|(kind, amount)| {
        let amount = match kind {
            Kind::Cpu | Kind::Memory => return None,
            Kind::Device(class) if nodes > 1 && class.is_gpu() => gpu,
            // Licences belong to the first node.
            Kind::Counted(_) => amount,
            Kind::Device(_) | Kind::Disk | Kind::PinnedCpu => amount.saturating_mul(nodes.into()),
        };
        Some((kind.clone(), amount))
    });
    others
        .chain([(Kind::Cpu, cpu), (Kind::Memory, memory)])
        .collect()
}

impl Job {
    /// The policy's price in one of its partitions.
    fn price_in(&self, partition: &str, since: Timestamp) -> PriceRecord {
        let qos = if self.admitted.qos {
            &self.spec.qos
        } else {
            ""
        };
        let price = self.policy.price(partition, qos);
        let weights = price.weights.map(|all| PolicyLimits {
            amounts: all
                .iter()
                .map(|(measure, it)| (measure.to_string(), *it))
                .collect(),
        });
        PriceRecord {
            partition: partition.to_owned(),
            qos: self.spec.qos.clone(),
            since_ms: since.0,
            weights,
            is_max: price.is_max,
        }
    }

    fn recorded_price(&self, partition: &str, qos: &str, at_ms: u64) -> PriceRecord {
        let mut records = self.prices.iter();
        let found =
            records.rfind(|it| it.partition == partition && it.qos == qos && it.since_ms <= at_ms);
        found.cloned().unwrap_or_default()
    }

    /// Records the policy's prices for the attempts from `since` on. Returns whether any is new.
    pub(crate) fn record_prices(&mut self, since: Timestamp) -> bool {
        if self.policy.is_empty() && self.prices.is_empty() {
            return false;
        }
        let (components, before) = (self.components(), self.prices.len());
        let parts = components.iter().chain([&*self]);
        let prices = Vec::from_iter(
            parts.flat_map(|job| job.partitions().map(move |it| job.price_in(it, since))),
        );
        for price in prices {
            let last = self.recorded_price(&price.partition, &price.qos, u64::MAX);
            if (&last.weights, last.is_max) != (&price.weights, price.is_max)
                && self.prices.len() < MAX_PRICES
            {
                self.prices.push(price);
            }
        }
        self.prices.len() > before
    }

    /// Slurm's `billing` of an element. One that has not started has today's price.
    pub(crate) fn billing(&self, allocation: &JobAllocation) -> Option<u64> {
        let first = allocation.first.as_ref()?;
        let partition = Some(first.partition.as_str()).filter(|it| !it.is_empty());
        let partition = partition.or_else(|| self.partitions().next())?;
        let record = match first.started_ms {
            _ if first.state() == JobState::Pending || self.started.is_none() => {
                self.price_in(partition, Timestamp(0))
            }
            0 => self.recorded_price(partition, &self.spec.qos, u64::MAX),
            started => self.recorded_price(partition, &self.spec.qos, started),
        };
        let weights: Option<Limits> = record.weights.map(|all| {
            all.amounts
                .iter()
                .filter_map(|(name, it)| Some((name.parse().ok()?, *it)))
                .collect()
        });
        let price = Price {
            weights: weights.as_ref(),
            is_max: record.is_max,
            factor: BILLING_UNIT,
        };
        let (nodes, amounts) = (
            allocation.node_count,
            [
                allocation.cpu_milli,
                allocation.memory_bytes,
                allocation.gpu_milli,
            ],
        );
        Some(
            price
                .rate(&total(&self.spec, nodes, amounts), nodes.into())
                .div_ceil(BILLING_UNIT),
        )
    }
}
