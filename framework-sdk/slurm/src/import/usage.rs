//! How past usage is measured and forgotten. Slurm has weights per partition, and mete one set.

use std::collections::BTreeMap;

use mete_client::policy::measure_name;
use mete_model::policy::Measure;
use mete_model::quota::Kind;
use mete_model::{MilliCpu, Span};

use super::billing::WEIGHTS;
use super::nodes::Nodes;
use super::partitions::Partition;
use super::quota::{MAX_SPAN, MAX_WEIGHT};
use super::site::Site;
use super::{billing, priority, values};

/// In thousandths, per CPU, GiB, device or licence.
type Weights = BTreeMap<Measure, u64>;

pub(super) fn translate(site: &mut Site<'_>, partitions: &[Partition<'_>], nodes: &Nodes) {
    let half_life = site.conf.take("PriorityDecayHalfLife");
    if priority::factor_weight(site.conf, "PriorityWeightFairshare") == 0 {
        site.quota.half_life = Some(Span(0));
        if let Some(setting) = half_life {
            setting.no_effect("without PriorityWeightFairshare, usage does not order jobs");
        }
        return;
    }
    site.quota.half_life = Some(half_life.map_or(Span::days(7), |setting| {
        let time = setting.parse(values::time).flatten();
        time.filter(|it| (Span(1)..=MAX_SPAN).contains(it))
            .unwrap_or_else(|| {
                setting.approximated(format!("the longest half-life is {MAX_SPAN}"));
                MAX_SPAN
            })
    }));
    site.quota.usage_weights = merge(partitions, nodes);
}

/// Takes each weight from the default partition, or else the highest.
fn merge(partitions: &[Partition<'_>], nodes: &Nodes) -> Weights {
    let only_cpus = Weights::from([(Measure::Resource(Kind::Cpu), 1000)]);
    let all = partitions.iter().map(read);
    let all: Vec<Weights> = all.map(|it| it.unwrap_or(only_cpus.clone())).collect();
    let mut merged = Weights::new();
    for (measure, weight) in all.iter().flatten() {
        let known = merged.entry(measure.clone()).or_default();
        *known = (*known).max(*weight);
    }
    if let Some(default) = partitions.iter().rposition(|it| it.is_default) {
        merged.extend(all[default].clone());
    }
    if merged.is_empty() {
        merged = only_cpus;
    }
    for (partition, own) in partitions.iter().zip(&all) {
        let differs = |(measure, weight): &(&Measure, &u64)| match (own.get(measure), measure) {
            (Some(own), _) => own != *weight,
            (None, Measure::Resource(Kind::Device(class))) => {
                nodes.have_device(partition.nodes.as_ref(), class.as_str())
            }
            (None, _) => true,
        };
        let differing = merged.iter().filter(differs);
        let differing = differing.map(|it| format!("{}={}", measure_name(it.0), MilliCpu(*it.1)));
        let differing = differing.collect::<Vec<_>>().join(",");
        let setting = partition
            .record
            .peek(WEIGHTS)
            .or(partition.record.head.as_ref());
        if let Some(setting) = setting.filter(|_| !differing.is_empty()) {
            setting.approximated(format!(
                "fair share, unlike billing, has one set of weights, with {differing}"
            ));
        }
    }
    merged
}

/// A partition's weights above 0, if it has any of its own.
fn read(partition: &Partition<'_>) -> Option<Weights> {
    let setting = partition.record.peek(WEIGHTS)?;
    let mut weights = Weights::new();
    for (measure, exact) in billing::weights(setting)? {
        let weight = if measure == Measure::Nodes {
            0
        } else {
            (exact.saturating_add(500) / 1000).min(MAX_WEIGHT)
        };
        if (weight * 1000).abs_diff(exact) > exact / 100 {
            let (name, weight) = (measure_name(&measure), MilliCpu(weight));
            setting.approximated(format!(
                "for fair share, the weight of {name} becomes {weight}"
            ));
        }
        weights.extend((weight > 0).then_some((measure, weight)));
    }
    Some(weights)
}
