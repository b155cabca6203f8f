//! Partitions, and the global settings that they inherit.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::policy::{Key, Measure, Rules, Scope, ScopeKind, Value};
use mete_model::quota::Kind;
use mete_model::{Bytes, Span};

use super::limits::{self, Bounds, tighten};
use super::nodes::Nodes;
use super::qos::{NORMAL, Qos};
use super::setting::{Record, Section, Setting};
use super::site::Site;
use super::{accounts, values};

#[derive(Debug)]
pub(super) struct Partition<'a> {
    pub(super) record: &'a Record,
    pub(super) is_default: bool,
    /// `None` for all.
    pub(super) nodes: Option<BTreeSet<String>>,
    /// Its own limits.
    pub(super) bounds: Bounds,
    /// The limits of its QOS.
    pub(super) qos_bounds: Bounds,
    rules: Rules,
}

impl Partition<'_> {
    pub(super) fn scope(&self) -> Scope {
        Scope::new(ScopeKind::Partition, self.record.name())
    }

    pub(super) fn admits(&self, qos: &str) -> bool {
        let has = |key| self.rules.names(key).map(|it| it.contains(qos));
        has(Key::AllowQos) != Some(false) && has(Key::DenyQos) != Some(true)
    }

    pub(super) fn admits_role(&self, role: &str) -> bool {
        let covers = |above: &String| format!("{role}/").starts_with(&format!("{above}/"));
        let has = |key| self.rules.names(key).map(|it| it.iter().any(covers));
        has(Key::AllowRoles) != Some(false) && has(Key::DenyRoles) != Some(true)
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        match (&self.nodes, &other.nodes) {
            (Some(a), Some(b)) => !a.is_disjoint(b),
            (Some(some), None) | (None, Some(some)) => !some.is_empty(),
            (None, None) => true,
        }
    }
}

pub(super) fn translate<'a>(
    site: &mut Site<'a>,
    nodes: &Nodes,
    qos: &[Qos<'_>],
) -> Vec<Partition<'a>> {
    let conf = site.conf;
    read_defaults(conf, site.cluster());
    let mut partitions: Vec<Partition<'a>> = Vec::new();
    for record in site.of(Section::Partition) {
        if partitions
            .iter()
            .any(|it| it.record.name() == record.name())
        {
            note_duplicate(record);
        } else {
            partitions.push(read(site, record, nodes, qos));
        }
    }
    if partitions.is_empty() {
        note_no_partition(site);
    }
    for partition in &partitions {
        site.policy
            .tables
            .insert(partition.scope(), partition.rules.clone());
    }
    if let Some(partition) = partitions.iter().rfind(|it| it.is_default) {
        let name = Value::Name(partition.record.name().to_owned());
        site.cluster().set(Key::DefaultPartition, name);
    }
    // Without a dump, nothing else says which QOS a job gets.
    if !site.has_accounts && site.policy.has(ScopeKind::Qos) {
        site.policy.table(Scope::new(ScopeKind::Qos, NORMAL));
        site.cluster()
            .set(Key::DefaultQos, Value::Name(NORMAL.to_owned()));
    }
    note_default_times(&partitions);
    read_selection(site);
    read_selection_parameters(site, &partitions);
    partitions
}

/// Slurm fixes a job's limit at submission if the first partition that it names has a default.
fn note_default_times(all: &[Partition<'_>]) {
    let default = |it: &Partition<'_>| {
        it.rules
            .time(Key::DefaultTime)
            .or(it.rules.time(Key::MaxTime))
    };
    let reason = "a job that names this partition first gets less time if it starts in";
    for first in all {
        for other in all
            .iter()
            .filter(|it| default(it).is_some() && default(it) < default(first))
        {
            if let Some(setting) = first.record.peek("DefaultTime") {
                setting.approximated_for(reason, other.record.name());
            }
        }
    }
}

fn note_duplicate(record: &Record) {
    let line = record.head.as_ref().map(|it| (&it.file, it.line));
    for setting in record.head.iter().chain(&record.settings) {
        // The settings of DEFAULT lines may serve other partitions.
        if line.is_some_and(|it| *it.0 == setting.file && it.1 <= setting.line) {
            setting.no_effect("an earlier line defines this partition");
        }
    }
}

fn note_no_partition(site: &mut Site<'_>) {
    let keys = ["MaxMemPerCPU", "MaxMemPerNode", "DisableRootJobs"];
    for setting in keys.iter().filter_map(|it| site.conf.take(it)) {
        setting.not_carried("there is no partition that would inherit it");
    }
    site.remarks
        .push("The files define no partition.".to_owned());
}

fn read<'a>(
    site: &mut Site<'a>,
    record: &'a Record,
    nodes: &Nodes,
    qos: &[Qos<'_>],
) -> Partition<'a> {
    let names = record.take("Nodes").map(|it| nodes.resolve(it));
    let names = names.unwrap_or(Some(BTreeSet::new()));
    let mut rules = Rules::default();
    if let Some(names) = &names {
        rules.set(Key::Nodes, Value::Names(names.clone()));
    }
    read_defaults(record, &mut rules);
    read_users(site.conf, record, &mut rules);
    read_accounts_and_qos(site, record, &mut rules);
    read_sharing(record, &mut rules);
    read_state(record, &mut rules);
    let mut bounds = read_bounds(record);
    read_max_memory(site.conf, record, &mut rules, &mut bounds);
    let qos_bounds = attached_bounds(site, record, qos);
    let mut merged = bounds.clone();
    for (rule, it) in &qos_bounds {
        tighten(&mut merged, rule.clone(), it.amount, &it.source);
    }
    for (rule, bound) in &merged {
        limits::write(&mut rules, rule, bound.amount);
    }
    // Without a default, or with one above the maximum, jobs get the maximum.
    let (time, max) = (
        record.parse("DefaultTime", values::time),
        rules.time(Key::MaxTime),
    );
    if let Some(time) = time
        .flatten()
        .filter(|it| *it > Span(0) && max.is_none_or(|max| *it <= max))
    {
        rules.set(Key::DefaultTime, Value::Time(time));
    }
    Partition {
        record,
        is_default: record.parse("Default", values::flag) == Some(true),
        nodes: names,
        bounds,
        qos_bounds,
        rules,
    }
}

/// Takes the setting per node, which has precedence, or else the one per CPU.
fn read_memory(record: &Record, prefix: &str) -> Option<(bool, u64, Rc<Setting>)> {
    let [per_node, per_cpu] = ["Node", "CPU"].map(|it| record.take(&format!("{prefix}MemPer{it}")));
    if let (Some(winner), Some(loser)) = (per_node, per_cpu) {
        loser.no_effect(format!("{} has precedence", winner.key));
    }
    let setting = per_node.or(per_cpu)?;
    let bytes = setting.parse(values::conf_memory)??;
    Some((per_node.is_some(), bytes, Rc::clone(setting)))
}

/// The defaults for memory and CPUs, of a partition or the cluster.
fn read_defaults(record: &Record, rules: &mut Rules) {
    if let Some((is_per_node, bytes, _)) = read_memory(record, "Def") {
        let key = if is_per_node {
            Key::DefaultMemory
        } else {
            Key::DefaultMemoryPerCpu
        };
        rules.set(key, Value::Bytes(Bytes(bytes)));
    }
    let mut set = |name: &str, text: &str| {
        if name.eq_ignore_ascii_case("DefMemPerGPU") {
            let bytes = values::conf_memory(text)?.map(|it| Value::Bytes(Bytes(it)));
            rules
                .0
                .extend(bytes.map(|it| (Key::DefaultMemoryPerGpu, it)));
        } else if !name.eq_ignore_ascii_case("DefCpuPerGPU") {
            return Err("expected DefCpuPerGPU or DefMemPerGPU".to_owned());
        } else if let Some(cpus) = values::count(text)?.filter(|it| *it > 0) {
            let cpus = i32::try_from(cpus).map_err(|_| "the number is too large")?;
            rules.set(Key::DefaultCpusPerGpu, Value::Number(cpus));
        }
        Ok(())
    };
    if let Some(setting) = record.take("JobDefaults").filter(|it| !it.is("(null)")) {
        setting.parse(|text| {
            values::pairs(text)?
                .iter()
                .try_for_each(|it| set(it.0, it.1))
        });
    }
    for setting in ["DefCpuPerGPU", "DefMemPerGPU"]
        .iter()
        .filter_map(|it| record.take(it))
    {
        setting.parse(|text| set(&setting.key, text));
    }
}

/// A partition's maximum replaces the cluster's, even if it is higher, so each gets its own.
fn read_max_memory(conf: &Record, record: &Record, rules: &mut Rules, bounds: &mut Bounds) {
    match read_memory(record, "Max").or(read_memory(conf, "Max")) {
        Some((true, bytes, source)) => {
            let rule = (Key::MaxPerNode, Some(Measure::Resource(Kind::Memory)));
            tighten(bounds, rule, bytes, &source);
        }
        Some((false, bytes, _)) => {
            rules.set(Key::MaxMemoryPerCpu, Value::Bytes(Bytes(bytes)));
        }
        None => {}
    }
}

fn read_bounds(record: &Record) -> Bounds {
    let mut bounds = Bounds::new();
    if let Some(setting) = record.take("MaxTime") {
        limits::read_time(&mut bounds, setting);
    }
    for (name, key, measure) in [
        ("MaxNodes", Key::MaxJob, Measure::Nodes),
        ("MinNodes", Key::MinJob, Measure::Nodes),
        (
            "MaxCPUsPerNode",
            Key::MaxPerNode,
            Measure::Resource(Kind::Cpu),
        ),
    ] {
        if let Some(setting) = record.take(name)
            && let Some(Some(amount)) = setting.parse(|it| values::amount(&measure, it))
            && (key != Key::MinJob || amount > 1)
        {
            if key == Key::MaxPerNode {
                setting.approximated("it limits each job, not all the partition's jobs on a node");
            }
            tighten(&mut bounds, (key, Some(measure)), amount, setting);
        }
    }
    bounds
}

fn read_state(record: &Record, rules: &mut Rules) {
    if let Some(setting) = record.take("State").filter(|it| !it.is("up")) {
        if !["down", "drain", "inactive"]
            .iter()
            .any(|it| setting.is(it))
        {
            setting.reject("expected UP, DOWN, DRAIN or INACTIVE");
        }
        rules.set(Key::State, Value::Name(setting.value.to_lowercase()));
    }
    if record.parse("ReqResv", values::flag) == Some(true) {
        rules.set(Key::NeedsBooking, Value::Flag(true));
    }
}

/// The limits of the partition's QOS.
fn attached_bounds(site: &Site<'_>, record: &Record, all: &[Qos<'_>]) -> Bounds {
    let setting = record.take("QOS");
    let Some(setting) = setting.filter(|it| !it.is("") && !it.is("N/A")) else {
        return Bounds::new();
    };
    let Some(qos) = all.iter().find(|it| setting.is(&it.name)) else {
        setting.not_carried("its limits are unknown; give a QOS list that has it with --qos");
        return Bounds::new();
    };
    let partitions = site.of(Section::Partition);
    let sharing = partitions.filter(|it| it.peek("QOS").is_some_and(|it| it.is(&qos.name)));
    if sharing.count() > 1 && qos.bounds.keys().any(|it| limits::is_cap(it.0)) {
        setting.approximated("each partition with this QOS counts its caps separately");
    }
    qos.bounds.clone()
}

/// A list that restricts anything.
fn restriction<'a>(record: &'a Record, key: &str) -> Option<&'a Rc<Setting>> {
    record.take(key).filter(|it| !it.is("ALL") && !it.is(""))
}

fn read_users(conf: &Record, record: &Record, rules: &mut Rules) {
    let root = || Value::Names(BTreeSet::from(["root".to_owned()]));
    let groups = restriction(record, "AllowGroups");
    if record.parse("RootOnly", values::flag) == Some(true) {
        rules.set(Key::AllowUsers, root());
    } else if let Some(groups) = groups {
        let groups = groups.items().map(str::to_owned);
        rules.set(Key::AllowGroups, Value::Names(groups.collect()));
    }
    let [own, global] = [record, conf].map(|it| it.parse("DisableRootJobs", values::flag));
    if own.or(global) == Some(true) {
        rules.set(Key::DenyUsers, root());
    }
}

fn read_accounts_and_qos(site: &mut Site<'_>, record: &Record, rules: &mut Rules) {
    for (what, allow, deny) in [
        ("Accounts", Key::AllowRoles, Key::DenyRoles),
        ("Qos", Key::AllowQos, Key::DenyQos),
    ] {
        let allowed = restriction(record, &format!("Allow{what}"));
        let denied = record.take(&format!("Deny{what}")).filter(|it| !it.is(""));
        if let (Some(allowed), Some(denied)) = (allowed, denied) {
            denied.no_effect(format!("{} has precedence", allowed.key));
        }
        let Some((key, setting)) = allowed
            .map(|it| (allow, it))
            .or(denied.map(|it| (deny, it)))
        else {
            continue;
        };
        let names = if allow == Key::AllowRoles {
            accounts::roles_named(site, setting)
        } else {
            setting
                .words()
                .iter()
                .for_each(|it| site.require_qos(it, setting));
            setting.words()
        };
        rules.set(key, Value::Names(names));
    }
}

fn read_sharing(record: &Record, rules: &mut Rules) {
    let Some(setting) = record.take("OverSubscribe|Shared") else {
        return;
    };
    let value = setting.value.to_uppercase();
    match value.split_once(':').unwrap_or((&value, "")) {
        ("EXCLUSIVE", _) => {
            rules.set(Key::WholeNodes, Value::Flag(true));
        }
        ("NO", _) | ("YES" | "FORCE", "1") => {}
        ("YES" | "FORCE", _) => setting.not_carried("mete gives a CPU to one job at a time"),
        _ => setting.reject("expected NO, EXCLUSIVE, YES or FORCE"),
    }
}

/// What Slurm allocates: whole nodes, or CPUs and memory.
fn read_selection(site: &mut Site<'_>) {
    match site.conf.take("SelectType") {
        Some(it) if it.is("select/linear") => {
            site.cluster().set(Key::WholeNodes, Value::Flag(true));
        }
        Some(it) if it.is("select/cons_tres") || it.is("select/cons_res") => {}
        Some(it) => it.approximated("jobs share nodes, as with select/cons_tres"),
        None => site.remarks.push(
            "SelectType is not set, so jobs share nodes. If your Slurm defaults to select/linear, \
             add whole_nodes = true to [cluster]."
                .to_owned(),
        ),
    }
}

fn read_selection_parameters(site: &mut Site<'_>, partitions: &[Partition<'_>]) {
    let Some(setting) = site.conf.take("SelectTypeParameters") else {
        return;
    };
    let has_default = |it: &Rules| it.has(Key::DefaultMemory) || it.has(Key::DefaultMemoryPerCpu);
    let has_defaults =
        has_default(site.cluster()) || partitions.iter().all(|it| has_default(&it.rules));
    let mut threads = site
        .of(Section::Node)
        .filter_map(|it| it.peek("ThreadsPerCore"));
    let has_threads = threads.any(|it| !it.is("1"));
    for word in setting.items() {
        let lower = word.to_lowercase();
        let unit = lower.strip_suffix("_memory");
        match unit.unwrap_or(&lower) {
            "cr_core" if has_threads => {
                setting.approximated("mete counts threads, not whole cores")
            }
            "cr" | "cr_cpu" | "cr_core" => {}
            "cr_socket" => setting.approximated("mete allocates CPUs, not whole sockets"),
            _ => {
                setting.approximated_for("mete has nothing like", word);
                continue;
            }
        }
        if unit.is_none() {
            setting.approximated("mete also reserves the memory that a job asks for");
        } else if !has_defaults {
            setting.approximated("without a default, a job reserves no memory instead of all");
        }
    }
}
