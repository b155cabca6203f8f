//! The order of the queue: tiers, and the factors of partitions and QOS.
//!
//! Slurm adds up weighted factors, and mete compares tiers and then usage. So a lead that fair share
//! would hardly make up for becomes a tier, and a smaller one a weight on usage.
//! See <https://slurm.schedmd.com/priority_multifactor.html>.

use std::collections::BTreeSet;

use mete_model::policy::{Key, Scope, ScopeKind, Value};

use super::partitions::Partition;
use super::qos::Qos;
use super::setting::{Record, Setting};
use super::site::Site;
use super::values;

/// The lead that begins a tier, as a part of `PriorityWeightFairshare`. In most pairs of users, the
/// fair-share factors differ by less.
const DECISIVE_LEAD: f64 = 0.5;
/// Near its share, twice the usage costs a user about a quarter of the fair-share factor.
const DOUBLINGS_PER_FAIR_SHARE: f64 = 4.0;
/// The `PriorityFlags` that the policy reflects.
const FLAGS: &str = "max_tres max_tres_gres no_normal_all no_normal_part no_normal_qos";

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

/// The factor of a partition or QOS.
struct Factor<'a> {
    scope: Scope,
    record: &'a Record,
    setting: Option<&'a Setting>,
    /// As the site has written it.
    number: u32,
    /// The lowest number over which it has no decisive lead.
    level: u32,
}

impl Factor<'_> {
    fn note(&self, reason: impl Into<String>) {
        if let Some(setting) = self.setting.or(self.record.head.as_deref()) {
            setting.approximated(reason);
        }
    }

    fn set(&self, site: &mut Site<'_>, key: Key, number: u32) {
        let number = i32::try_from(number).unwrap_or_else(|_| {
            self.note(format!("all values from {} up become equal", i32::MAX));
            i32::MAX
        });
        site.policy
            .table(self.scope.clone())
            .set(key, Value::Number(number));
    }
}

/// The factors of all partitions or of all QOS, lowest first.
struct Factors<'a> {
    all: Vec<Factor<'a>>,
    /// What 1 in their numbers adds to a job's priority.
    unit: f64,
}

impl<'a> Factors<'a> {
    fn read(site: &Site<'_>, kind: ScopeKind, records: Vec<(&str, &'a Record)>) -> Self {
        let (weight_key, key, default, flag) = if kind == ScopeKind::Qos {
            ("PriorityWeightQOS", "Priority", 0, "no_normal_qos")
        } else {
            (
                "PriorityWeightPartition",
                "Priority|PriorityJobFactor",
                1,
                "no_normal_part",
            )
        };
        let all = records.into_iter().map(|(name, record)| Factor {
            scope: Scope::new(kind, name),
            record,
            setting: record.peek(key).map(|it| &**it),
            number: number(record, key).unwrap_or(default),
            level: 0,
        });
        let mut all = Vec::from_iter(all);
        all.sort_by_key(|it| it.number);
        let is_raw = site.has_priority_flag(flag) || site.has_priority_flag("no_normal_all");
        let highest = all
            .last()
            .filter(|_| !is_raw)
            .map_or(1, |it| it.number.max(1));
        let weight = factor_weight(site.conf, weight_key);
        let unit = f64::from(weight) / f64::from(highest);
        let mut level = all.first().map_or(0, |it| it.number);
        for factor in &mut all {
            if unit * f64::from(factor.number - level) > DECISIVE_LEAD * fair_share(site) {
                level = factor.number;
            }
            factor.level = level;
            if let Some(setting) = factor
                .setting
                .filter(|_| weight == 0 && factor.number > level)
                && (kind == ScopeKind::Qos || !setting.has_key("Priority"))
            {
                setting.no_effect(format!("{weight_key} is 0"));
            }
        }
        Self { all, unit }
    }

    fn has_levels(&self) -> bool {
        self.all.iter().any(|it| it.level != self.all[0].level)
    }

    /// The points by which a factor leads the next lower level, if there is one.
    fn lead(&self, factor: &Factor<'_>) -> Option<f64> {
        let below = self.all.iter().rfind(|it| it.level < factor.level)?;
        Some(self.unit * f64::from(factor.number - below.number))
    }

    /// The points between the lowest and the highest.
    fn range(&self) -> f64 {
        let ends = self.all.first().zip(self.all.last());
        ends.map_or(0.0, |(low, high)| {
            self.unit * f64::from(high.number - low.number)
        })
    }

    /// Turns the leads within a level into weights.
    fn write_weights(&self, site: &mut Site<'_>) {
        for factor in self
            .all
            .iter()
            .filter(|it| self.unit > 0.0 && it.number > it.level)
        {
            let lead = self.unit * f64::from(factor.number - factor.level) / fair_share(site);
            let weight = values::round((DOUBLINGS_PER_FAIR_SHARE * lead).exp2() * 1000.0);
            let rule = Value::Weight(u32::try_from(weight).unwrap_or(u32::MAX));
            site.policy
                .table(factor.scope.clone())
                .set(Key::Weight, rule);
            factor.note(format!(
                "fair share outweighs its lead over {}, so the two are equal between accounts; \
                 within one, it divides the user's usage by {}",
                factor.level,
                crate::status::rules::thousandths(weight)
            ));
        }
    }

    /// Notes the tiers whose lead Slurm's other factors, with so many points, can make up for.
    fn note_narrow_leads(&self, others: f64) {
        for factor in &self.all {
            if self.lead(factor).is_some_and(|it| it <= others) {
                factor.note(
                    "its jobs always precede those with the next lower value, which in Slurm can \
                     pass them through other factors, such as fair share or age",
                );
            }
        }
    }
}

fn fair_share(site: &Site<'_>) -> f64 {
    factor_weight(site.conf, "PriorityWeightFairshare").into()
}

pub(super) fn translate(site: &mut Site<'_>, partitions: &[Partition<'_>], qos: &[Qos<'_>]) {
    let records = partitions.iter().map(|it| (it.record.name(), it.record));
    let partitions = Factors::read(site, ScopeKind::Partition, records.collect());
    let records = qos.iter().map(|it| (it.name.as_str(), it.record));
    let qos = Factors::read(site, ScopeKind::Qos, records.collect());
    let others = fair_share(site) + f64::from(factor_weight(site.conf, "PriorityWeightAge"));

    for factor in qos.all.iter().filter(|it| it.level > 0 && qos.has_levels()) {
        factor.set(site, Key::Tier, factor.level);
    }
    qos.note_narrow_leads(others + partitions.range());
    // A partition's tier precedes every QOS, so a factor that weighs less cannot become one.
    let outweighs_qos = partitions.range() >= qos.range();
    write_partition_tiers(site, &partitions, outweighs_qos);
    if outweighs_qos {
        partitions.note_narrow_leads(others + qos.range());
    } else {
        for factor in partitions
            .all
            .iter()
            .filter(|it| partitions.lead(it).is_some())
        {
            factor.set(site, Key::Priority, factor.level);
            factor.note("the QOS weigh more, so it orders only jobs of one account and QOS tier; between accounts, the partitions are equal");
        }
    }
    partitions.write_weights(site);
    qos.write_weights(site);
    note_other_factors(site);
}

/// Keeps the site's numbers, unless factors split one of its tiers.
fn write_partition_tiers(site: &mut Site<'_>, partitions: &Factors<'_>, with_levels: bool) {
    let place = |it: &Factor<'_>| (tier(it.record), if with_levels { it.level } else { 0 });
    let places: BTreeSet<_> = partitions.all.iter().map(place).collect();
    let tiers: BTreeSet<_> = places.iter().map(|it| it.0).collect();
    for factor in partitions.all.iter().filter(|_| places.len() > 1) {
        let mut tier = tier(factor.record);
        if places.len() > tiers.len() {
            tier = u32::try_from(places.range(..=place(factor)).count()).unwrap_or(u32::MAX);
            factor.note("PriorityTier and PriorityJobFactor become one tier, numbered from 1");
        }
        factor.set(site, Key::Tier, tier);
    }
}

fn note_other_factors(site: &mut Site<'_>) {
    let (conf, has_fair_share) = (site.conf, fair_share(site) > 0.0);
    let in_force = |key| conf.peek(key).filter(|_| factor_weight(conf, key) > 0);
    if let Some(setting) = in_force("PriorityWeightAge").filter(|_| has_fair_share) {
        setting.approximated("age decides only after priority and usage");
    }
    if let Some(setting) = in_force("PriorityWeightQOS").filter(|_| !site.has_qos) {
        setting.not_carried("without --qos, the QOS have no priorities");
    }
    if let Some(setting) = conf.take("PriorityFlags") {
        for flag in setting.items() {
            if !FLAGS.split(' ').any(|it| it.eq_ignore_ascii_case(flag)) {
                setting.approximated_for("usage is measured and jobs are ordered as without", flag);
            }
        }
    }
    if !has_fair_share && site.roles.len() > 1 {
        let remark = "Without PriorityWeightFairshare, Slurm starts the oldest job of a tier. mete \
                      first serves the account that holds the least for its weight.";
        site.remarks.push(remark.to_owned());
    }
}
