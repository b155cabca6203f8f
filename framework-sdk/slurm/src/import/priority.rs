//! The order of the queue: tiers, and the factors of partitions and QOS.
//!
//! See <https://slurm.schedmd.com/priority_multifactor.html>.

use mete_model::policy::{Key, Scope, ScopeKind, Value};

use super::partitions::Partition;
use super::qos::Qos;
use super::setting::{Record, Setting};
use super::site::Site;
use super::values;

/// Where factors become priorities, the highest gets this many points.
const MAX_POINTS: f64 = 499.0;
/// Near its share, twice the usage costs a user about a quarter of the fair-share factor.
const DOUBLINGS_PER_FAIR_SHARE: f64 = 4.0;
const MAX_DOUBLINGS: f64 = 10.0;

fn number(record: &Record, key: &str) -> Option<u32> {
    let number = record.parse(key, values::count)??;
    Some(u32::try_from(number).unwrap_or(u32::MAX))
}

/// A partition's `Priority` is the old name for both its tier and its factor.
pub(super) fn tier(partition: &Record) -> u32 {
    number(partition, "Priority|PriorityTier")
        .unwrap_or(1)
        .min(u16::MAX.into())
}

/// The weight of one of Slurm's factors, which `priority/basic` ignores.
pub(super) fn factor_weight(conf: &Record, key: &str) -> u32 {
    let weight = number(conf, key).unwrap_or(0);
    match conf.take("PriorityType") {
        Some(plugin) if plugin.is("priority/basic") => {
            if let Some(setting) = conf.peek(key).filter(|_| weight > 0) {
                setting.no_effect("PriorityType is priority/basic");
            }
            0
        }
        Some(plugin) if !plugin.is("priority/multifactor") => {
            plugin.approximated("it is read as priority/multifactor");
            weight
        }
        Some(_) | None => weight,
    }
}

/// The points that a partition or QOS gives a job, beyond the lowest of its kind.
struct Factor<'a> {
    scope: Scope,
    setting: Option<&'a Setting>,
    points: f64,
}

fn factors<'a>(
    conf: &Record,
    weight_key: &str,
    (key, default): (&str, u32),
    records: Vec<(Scope, &'a Record)>,
) -> Vec<Factor<'a>> {
    let weight = f64::from(factor_weight(conf, weight_key));
    let numbers = records
        .iter()
        .map(|it| number(it.1, key).unwrap_or(default));
    let numbers: Vec<u32> = numbers.collect();
    let min = numbers.iter().copied().min().unwrap_or(0);
    let max = numbers.iter().copied().max().unwrap_or(0).max(1);
    let factors = records
        .into_iter()
        .zip(numbers)
        .map(|((scope, record), number)| {
            let setting = record.peek(key).map(|it| &**it);
            let is_tier =
                |it: &&Setting| it.has_key("Priority") && scope.kind == ScopeKind::Partition;
            if let Some(setting) =
                setting.filter(|it| weight == 0.0 && number > min && !is_tier(it))
            {
                setting.no_effect(format!("{weight_key} is 0"));
            }
            Factor {
                scope,
                setting,
                points: weight * f64::from(number - min) / f64::from(max),
            }
        });
    factors.filter(|it| it.points > 0.0).collect()
}

impl Factor<'_> {
    fn write_weight(&self, site: &mut Site<'_>, fair_share: u32) {
        let doublings = DOUBLINGS_PER_FAIR_SHARE * self.points / f64::from(fair_share);
        let weight = values::round(doublings.min(MAX_DOUBLINGS).exp2() * 1000.0);
        let weight = Value::Weight(u32::try_from(weight).unwrap_or(u32::MAX));
        site.policy
            .table(self.scope.clone())
            .set(Key::Weight, weight);
        self.note("it becomes a weight, which divides the user's usage within the role");
    }

    fn add_priority(&self, site: &mut Site<'_>, highest: f64) {
        let points = (self.points / highest * MAX_POINTS).ceil();
        let points = i32::try_from(values::round(points)).unwrap_or(0);
        let rules = site.policy.table(self.scope.clone());
        rules.set(Key::Priority, Value::Number(points));
        self.note("it becomes a priority within the role, which no waiting time outweighs");
    }

    fn note(&self, reason: &str) {
        if let Some(setting) = self.setting {
            setting.approximated(reason);
        }
    }
}

pub(super) fn translate(site: &mut Site<'_>, partitions: &[Partition<'_>], qos: &[Qos<'_>]) {
    let conf = site.conf;
    let records = partitions.iter().map(|it| (it.scope(), it.record));
    let key = ("Priority|PriorityJobFactor", 1);
    let mut all = factors(conf, "PriorityWeightPartition", key, records.collect());
    let scope = |it: &Qos<'_>| Scope::new(ScopeKind::Qos, &it.name);
    let records = qos.iter().map(|it| (scope(it), it.record)).collect();
    all.extend(factors(conf, "PriorityWeightQOS", ("Priority", 0), records));

    // Without fair share, a weight would have no effect.
    let fair_share = factor_weight(conf, "PriorityWeightFairshare");
    let has_points = fair_share == 0 && !all.is_empty();
    write_tiers(site, partitions);
    let highest = all.iter().map(|it| it.points).fold(0.0, f64::max);
    for factor in all {
        if has_points {
            factor.add_priority(site, highest);
        } else {
            factor.write_weight(site, fair_share);
        }
    }

    let in_force = |key| conf.peek(key).filter(|_| factor_weight(conf, key) > 0);
    if let Some(setting) = in_force("PriorityWeightAge").filter(|_| fair_share > 0) {
        setting.approximated("age decides only after priority and usage");
    }
    if let Some(setting) = in_force("PriorityWeightQOS").filter(|_| !site.has_qos) {
        setting.not_carried("without --qos, the QOS have no priorities");
    }
}

fn write_tiers(site: &mut Site<'_>, partitions: &[Partition<'_>]) {
    let tiers: Vec<u32> = partitions.iter().map(|it| tier(it.record)).collect();
    if tiers.iter().all(|it| *it == tiers[0]) {
        return;
    }
    for (partition, tier) in partitions.iter().zip(tiers) {
        let tier = Value::Number(i32::try_from(tier).unwrap_or(i32::MAX));
        site.policy.table(partition.scope()).set(Key::Tier, tier);
    }
}
