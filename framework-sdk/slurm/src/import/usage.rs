//! How past usage is measured and forgotten. Slurm has weights per partition, and mete one set.

use std::collections::BTreeMap;

use mete_client::policy::measure_name;
use mete_model::policy::Measure;
use mete_model::quota::Kind;
use mete_model::{MilliCpu, Span};

use super::nodes::Nodes;
use super::partitions::Partition;
use super::quota::{MAX_SPAN, MAX_WEIGHT};
use super::setting::Setting;
use super::site::Site;
use super::{priority, values};

const KEY: &str = "TRESBillingWeights";

/// In thousandths, per CPU, GiB, device or licence.
type Weights = BTreeMap<Measure, u64>;

pub(super) fn translate(site: &mut Site<'_>, partitions: &[Partition<'_>], nodes: &Nodes) {
    let half_life = site.conf.take("PriorityDecayHalfLife");
    if priority::factor_weight(site.conf, "PriorityWeightFairshare") == 0 {
        site.quota.half_life = Some(Span(0));
        let weights = partitions.iter().filter_map(|it| it.record.take(KEY));
        for setting in weights.chain(half_life) {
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
    let all = partitions
        .iter()
        .map(|it| it.record.take(KEY).and_then(|it| read(it)));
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
            .peek(KEY)
            .or(partition.record.head.as_ref());
        if let Some(setting) = setting.filter(|_| !differing.is_empty()) {
            setting.approximated(format!(
                "all partitions share one set of usage weights, with {differing}"
            ));
        }
    }
    merged
}

/// The weights above 0; `None` if the setting is empty or invalid.
fn read(setting: &Setting) -> Option<Weights> {
    let pairs = values::pairs(&setting.value).map_err(|it| setting.reject(it));
    let mut weights = Weights::new();
    for (name, text) in pairs.ok().filter(|it| !it.is_empty())? {
        let Some((number, unit)) = values::with_unit(text) else {
            setting.reject(format!(
                "expected a weight such as 2 or 0.25G, not '{text}'"
            ));
            continue;
        };
        let Some(measure) = values::measure(name).filter(|it| *it != Measure::Nodes) else {
            setting.approximated(format!("usage has no weight for {name}"));
            continue;
        };
        // A unit is the amount that has this weight. Memory is counted in MiB without one.
        let is_memory = measure == Measure::Resource(Kind::Memory);
        let exponent = if is_memory {
            3 - unit.unwrap_or(2)
        } else {
            -unit.unwrap_or(0)
        };
        let exact = number * 1024_f64.powi(exponent) * 1000.0;
        let weight = values::round(exact).min(MAX_WEIGHT);
        if (weight as f64 - exact).abs() > exact.abs() / 100.0 {
            setting.approximated(format!("the weight of {name} becomes {}", MilliCpu(weight)));
        }
        weights.extend((weight > 0).then_some((measure, weight)));
    }
    Some(weights)
}
