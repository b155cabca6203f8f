//! QOS, and how their limits combine with those of partitions.
//!
//! In Slurm, a partition's QOS replaces the same limit of a job's QOS, or the reverse with
//! `OverPartQOS`. The partition's own limits apply besides, unless a flag of the QOS lifts them.
//! See <https://slurm.schedmd.com/resource_limits.html>.

use std::collections::BTreeSet;

use mete_model::policy::{Key, Measure, Scope, ScopeKind, Value};

use super::limits::{self, Bounds, MAX_TIME, Rule, amount, strictest};
use super::partitions::Partition;
use super::setting::{Record, Section};
use super::site::Site;

/// The QOS of jobs for which nothing names another.
pub(super) const NORMAL: &str = "normal";

const OVER_PARTITION_QOS: &str = "overpartqos";

/// The flags that lift one of a partition's own limits.
const LIFTING_FLAGS: [(&str, Rule); 3] = [
    ("partitiontimelimit", MAX_TIME),
    ("partitionmaxnodes", (Key::MaxJob, Some(Measure::Nodes))),
    ("partitionminnodes", (Key::MinJob, Some(Measure::Nodes))),
];

#[derive(Debug)]
pub(super) struct Qos<'a> {
    pub(super) name: String,
    pub(super) record: &'a Record,
    pub(super) bounds: Bounds,
    pub(super) flags: BTreeSet<String>,
}

pub(super) fn translate<'a>(site: &mut Site<'a>) -> Vec<Qos<'a>> {
    let mut all: Vec<Qos<'a>> = Vec::new();
    for record in site.of(Section::Qos) {
        let name = record.name().to_lowercase();
        if all.iter().any(|it| it.name == name) {
            record.on_head(|it| it.reject("a line above defines this QOS"));
            continue;
        }
        let (mut bounds, flags) = (
            limits::read(record, site.enforce.limits),
            read_flags(record),
        );
        if flags.contains("relative") {
            bounds.retain(|rule, bound| {
                let is_absolute = matches!(rule.1, None | Some(Measure::Jobs | Measure::Queued));
                if !is_absolute {
                    bound
                        .source
                        .not_carried("these are percentages; write them as amounts");
                }
                is_absolute
            });
        }
        let rules = site.policy.table(Scope::new(ScopeKind::Qos, &name));
        for (rule, bound) in &bounds {
            limits::write(rules, rule, bound.amount);
        }
        all.push(Qos {
            name,
            record,
            bounds,
            flags,
        });
    }
    all
}

fn read_flags(record: &Record) -> BTreeSet<String> {
    let Some(setting) = record.take("Flags") else {
        return BTreeSet::new();
    };
    let known = LIFTING_FLAGS.map(|it| it.0);
    let known = [
        &known[..],
        &[
            OVER_PARTITION_QOS,
            "denyonlimit",
            "nodecay",
            "usagefactorsafe",
        ],
    ]
    .concat();
    for flag in setting.items() {
        if flag.eq_ignore_ascii_case("NoReserve") {
            setting.approximated("despite NoReserve, nodes may be kept free for its waiting jobs");
        } else if !known.contains(&flag.to_lowercase().as_str()) {
            setting.approximated_for("mete has nothing like", flag);
        }
    }
    setting.words()
}

/// Sets `overrides_partition` where that comes closer to Slurm, and notes what still differs.
pub(super) fn reconcile(site: &mut Site<'_>, all: &[Qos<'_>], partitions: &[Partition<'_>]) {
    for qos in all {
        let [plain, overriding] = [false, true].map(|it| differences(qos, partitions, it));
        let has_flag = qos.flags.contains(OVER_PARTITION_QOS)
            || LIFTING_FLAGS.iter().any(|it| qos.flags.contains(it.0));
        let overrides = has_flag && (overriding.is_empty() || overriding.len() < plain.len());
        if overrides {
            let rules = site.policy.table(Scope::new(ScopeKind::Qos, &qos.name));
            rules.set(Key::OverridesPartition, Value::Flag(true));
        }
        for (rule, partition, is_stricter) in if overrides { overriding } else { plain } {
            let source = qos.bounds.get(rule).map(|it| &it.source);
            let effect = if is_stricter { "stricter" } else { "looser" };
            let key = rule.0.name();
            let reason = format!("{key} is {effect} than in Slurm in partition");
            if let Some(source) = source.or_else(|| qos.record.take("Flags")) {
                source.approximated_for(&reason, partition);
            }
        }
    }
}

/// The limits of the QOS's jobs that would differ from Slurm's: the rule, the partition, and
/// whether mete's is stricter.
fn differences<'a>(
    qos: &Qos<'_>,
    partitions: &'a [Partition<'_>],
    overrides: bool,
) -> Vec<(&'a Rule, &'a str, bool)> {
    let mut differences = Vec::new();
    for partition in partitions.iter().filter(|it| it.admits(&qos.name)) {
        let rules = partition.bounds.keys().chain(partition.qos_bounds.keys());
        for rule in rules.collect::<BTreeSet<_>>() {
            let [job, own, attached] =
                [&qos.bounds, &partition.bounds, &partition.qos_bounds].map(|it| amount(it, rule));
            let mut flags = LIFTING_FLAGS.iter();
            let is_lifted = flags.any(|it| it.1 == *rule && qos.flags.contains(it.0));
            let first = if qos.flags.contains(OVER_PARTITION_QOS) {
                job.or(attached)
            } else {
                attached.or(job)
            };
            let slurm = strictest(rule.0, [first, own.filter(|_| !is_lifted)]);
            let merged = strictest(rule.0, [own, attached]);
            let merged = merged.filter(|_| !overrides || job.is_none());
            let mete = strictest(rule.0, [job, merged]);
            if mete != slurm {
                let is_stricter = strictest(rule.0, [mete, slurm]) == mete;
                differences.push((rule, partition.record.name(), is_stricter));
            }
        }
    }
    differences
}
