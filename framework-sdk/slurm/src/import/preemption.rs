//! Preemption by partition or QOS. Slurm says who preempts whom, and mete orders jobs in bands.

use std::collections::BTreeSet;

use mete_model::Span;
use mete_model::policy::{Key, Scope, ScopeKind, Value};
use mete_model::quota::Band;

use super::partitions::Partition;
use super::qos::Qos;
use super::quota::MAX_SPAN;
use super::setting::{Record, Setting};
use super::site::Site;
use super::{priority, values};

/// A partition or a QOS.
struct Class<'a> {
    scope: Scope,
    record: &'a Record,
    /// The indices of the classes that it shares nodes with.
    neighbours: Vec<usize>,
    /// Those of them that it preempts.
    victims: Vec<usize>,
    /// The words of the mode that applies to its jobs as victims.
    mode: BTreeSet<String>,
}

pub(super) fn translate(site: &mut Site<'_>, partitions: &[Partition<'_>], qos: &[Qos<'_>]) {
    let conf = site.conf;
    site.cluster().set(Key::Preemptible, Value::Flag(false));
    let classes = match conf.take("PreemptType") {
        Some(it) if it.is("preempt/partition_prio") => by_partition(conf, partitions),
        Some(it) if it.is("preempt/qos") && site.has_qos => by_qos(conf, qos),
        Some(it) if !it.is("preempt/none") => {
            let reason = if it.is("preempt/qos") {
                "without --qos, nothing is preempted"
            } else {
                "nothing is preempted; give partitions or QOS a band"
            };
            let settings = [Some(it), conf.take("PreemptMode")].into_iter().flatten();
            settings.for_each(|it| it.not_carried(reason));
            Vec::new()
        }
        Some(_) | None => Vec::new(),
    };
    write_bands(site, &classes);
    write_grace(site, &classes);
    let records = partitions.iter().map(|it| it.record);
    for record in records.chain(qos.iter().map(|it| it.record)).chain([conf]) {
        note_unused(record);
    }
}

/// What `by_partition` and `by_qos` have not taken belongs to another `PreemptType`.
fn note_unused(record: &Record) {
    let mode = record.peek("PreemptMode");
    for (word, reason) in [
        ("gang", "mete does not time-slice jobs"),
        ("within", "jobs of one QOS do not preempt each other"),
    ] {
        if let Some(mode) = mode.filter(|it| it.words().contains(word)) {
            mode.approximated(reason);
        }
    }
    let off = ["", "off", "cluster", "0", "00:00:00"];
    for key in ["PreemptMode", "Preempt", "GraceTime"] {
        let is_used = record.peek(key).is_some_and(|it| it.is_used.get());
        if let Some(setting) = record.take(key)
            && !is_used
            && !off.iter().any(|it| setting.is(it))
        {
            setting.no_effect("it causes no preemption under this PreemptType");
        }
    }
}

/// The mode that applies to the jobs of a class, unless they cannot be preempted.
fn mode<'a>(conf: &'a Record, record: &'a Record, inherits: &[&str]) -> Option<&'a Setting> {
    let own = record
        .take("PreemptMode")
        .filter(|it| !inherits.iter().any(|word| it.is(word)));
    let mode = own.or(conf.take("PreemptMode"))?;
    let words = mode.words();
    let known = ["off", "cluster", "gang", "within", "priority"];
    let acting = ["requeue", "cancel", "suspend", "on", "checkpoint"];
    if words
        .iter()
        .any(|it| !known.contains(&it.as_str()) && !acting.contains(&it.as_str()))
    {
        mode.reject("expected OFF, REQUEUE, CANCEL, SUSPEND or GANG");
    }

    acting.iter().any(|it| words.contains(*it)).then_some(mode)
}

fn note_mode(mode: &Setting) {
    if mode.words().contains("suspend") {
        mode.approximated("a job is requeued if it has several nodes, if its memory is needed, or if it has GPUs and the site no programs that release them");
    } else if mode.words().contains("cancel") {
        mode.approximated("it becomes requeue = false, so a job with --requeue runs again, and others also end when their node fails");
    } else if !mode.words().contains("requeue") {
        mode.approximated("preempted jobs are requeued, unless they have --no-requeue");
    }
}

fn by_partition<'a>(conf: &Record, all: &[Partition<'a>]) -> Vec<Class<'a>> {
    let classes = all.iter().map(|partition| {
        let neighbours: Vec<usize> = (0..all.len())
            .filter(|it| partition.overlaps(&all[*it]))
            .collect();
        let preempts = |other: &usize| {
            let other = all[*other].record;
            let is_lower = priority::tier(other) < priority::tier(partition.record);
            mode(conf, other, &[])
                .filter(|_| is_lower)
                .map(note_mode)
                .is_some()
        };
        Class {
            scope: partition.scope(),
            record: partition.record,
            mode: mode(conf, partition.record, &[])
                .map(Setting::words)
                .unwrap_or_default(),
            victims: neighbours.iter().copied().filter(preempts).collect(),
            neighbours,
        }
    });
    classes.collect()
}

fn by_qos<'a>(conf: &Record, all: &[Qos<'a>]) -> Vec<Class<'a>> {
    let inherits = ["cluster", "off", "within"];
    let modes: Vec<_> = all
        .iter()
        .map(|it| mode(conf, it.record, &inherits))
        .collect();
    let classes = all.iter().zip(&modes).map(|(qos, mode)| {
        let mut victims = Vec::new();
        if let Some(setting) = qos.record.take("Preempt") {
            for name in setting.words() {
                match all.iter().position(|it| it.name == name) {
                    Some(index) => victims.extend(modes[index].map(note_mode).map(|()| index)),
                    None => setting.approximated_for("the QOS list lacks", &name),
                }
            }
        }
        Class {
            scope: Scope::new(ScopeKind::Qos, &qos.name),
            record: qos.record,
            mode: mode.map(Setting::words).unwrap_or_default(),
            neighbours: (0..all.len()).collect(),
            victims,
        }
    });
    classes.collect()
}

fn is_victim(classes: &[Class<'_>], index: usize) -> bool {
    classes.iter().any(|it| it.victims.contains(&index))
}

/// Puts each class above its victims, as far as three bands allow, and notes what then differs.
fn write_bands(site: &mut Site<'_>, classes: &[Class<'_>]) {
    let band = |index: usize| {
        let victims = &classes[index].victims;
        if victims.iter().any(|it| !classes[*it].victims.is_empty()) {
            Band::Production
        } else if victims.is_empty() && is_victim(classes, index) {
            Band::Spill
        } else {
            Band::Batch
        }
    };
    let bands: Vec<Band> = (0..classes.len()).map(band).collect();
    let preemptible: Vec<bool> = (0..classes.len())
        .map(|it| is_victim(classes, it))
        .collect();
    site.quota.allows_production = bands.contains(&Band::Production);
    if site.quota.allows_production {
        // All roles may now use it, so a job whose tables have no band could ask for it.
        site.cluster().set(Key::Band, Value::Band(Band::Batch));
    }
    for (index, class) in classes.iter().enumerate() {
        let rules = site.policy.table(class.scope.clone());
        if bands[index] != Band::Batch {
            rules.set(Key::Band, Value::Band(bands[index]));
        }
        if preemptible[index] {
            rules.set(Key::Preemptible, Value::Flag(true));
            let suspends = class.mode.contains("suspend");
            rules.set(Key::Suspend, Value::Flag(suspends));
            if !suspends && class.mode.contains("cancel") {
                rules.set(Key::Requeue, Value::Flag(false));
            }
        }
        for other in class.neighbours.iter().copied() {
            let preempts = preemptible[other] && bands[other] < bands[index];
            if preempts != class.victims.contains(&other) {
                let verb = if preempts { "also" } else { "do not" };
                let other = classes[other].scope.describe();
                let reason = format!("its jobs {verb} preempt those of");
                class
                    .record
                    .on_head(|it| it.approximated_for(&reason, &other));
            }
        }
    }
}

/// Slurm's grace belongs to the victim and mete's to the role that asks, so all get the longest.
fn write_grace(site: &mut Site<'_>, classes: &[Class<'_>]) {
    let mut victims = Vec::new();
    for (index, class) in classes.iter().enumerate() {
        let grace = class.record.parse("GraceTime", values::grace);
        if is_victim(classes, index) {
            victims.push((class.record, grace.unwrap_or(Span(0))));
        }
    }
    site.quota.grace = victims.iter().map(|it| it.1.min(MAX_SPAN)).max();
    for (record, grace) in victims {
        if let Some(common) = site.quota.grace.filter(|it| *it != grace)
            && let Some(setting) = record.peek("GraceTime").or(record.head.as_ref())
        {
            setting.approximated(format!("all preempted jobs get the same grace, {common}"));
        }
    }
}
