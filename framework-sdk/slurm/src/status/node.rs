//! The node and partition fields of `sinfo` and `scontrol`.

pub mod json;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_common::hostlist;
use mete_model::policy::Key;
use mete_proto::admin::v1::Node;
use mete_proto::types::v1::Resources;
use mete_sdk::model::CpuSet;

use super::format::Value::{self, Missing, Ranked, Unlimited};
use super::format::{Field, Table, absent, field, number, optional, size, text};
use super::partition::Terms;
use super::placement::Devices;
use crate::time;

/// The letters of the fields that need [`Node::topology`].
pub const TOPOLOGY_FIELDS: &str = "zXYZ";

/// Valid in a filter, although no node here is ever in them.
const UNUSED_STATES: &str = "COMP COMPLETING FAIL FUTR FUTURE PLANNED CLOUD \
    PERFCTRS NPC POWER_DOWN POWERED_DOWN POWERING_DOWN POWERING_UP REBOOT REBOOT^ BLOCKED POWER_UP \
    INVAL EXTERNAL DYNAMIC_FUTURE DYNAMIC_NORM";

/// The label in which [`apply_calendar`] notes the entry that takes a node.
const RESERVATION: &str = "slurm/reservation";

/// A node state's short and long name in `sinfo`, its name in `scontrol`, and the filters that match it.
type State = (&'static str, &'static str, &'static str, &'static str);

const DOWN: State = ("down*", "down*", "DOWN+NOT_RESPONDING", "DOWN NO_RESPOND");
const UNKNOWN: State = ("unk", "unknown", "UNKNOWN", "UNK UNKNOWN");
const DRAINING: State = ("drng", "draining", "MIXED+DRAIN", "DRAIN DRNG DRAINING");
const DRAINED: State = ("drain", "drained", "IDLE+DRAIN", "DRAIN DRAINED");
const MIXED: State = ("mix", "mixed", "MIXED", "MIX MIXED ALLOC ALLOCATED");
const ALLOCATED: State = ("alloc", "allocated", "ALLOCATED", "ALLOC ALLOCATED");
const MAINTENANCE: State = ("maint", "maint", "IDLE+MAINTENANCE+RESERVED", "MAINT");
const RESERVED: State = ("resv", "reserved", "IDLE+RESERVED", "RESV RESERVED");
const IDLE: State = ("idle", "idle", "IDLE", "IDLE");

/// In the order of `sinfo`'s lines.
const STATES: [State; 9] = [
    MAINTENANCE,
    DOWN,
    UNKNOWN,
    DRAINING,
    DRAINED,
    RESERVED,
    MIXED,
    ALLOCATED,
    IDLE,
];

/// Gives an idle node the kind of the entry that takes it now as its state.
pub fn apply_calendar(node: &mut Node, calendar: &mete_client::calendar::Calendar) {
    let now = calendar.now;
    for entry in calendar
        .entries
        .iter()
        .filter(|it| it.covers(&node.name) && it.schedule.contains(now))
    {
        node.labels
            .insert(RESERVATION.to_owned(), entry.name.clone());
        node.problems
            .extend(entry.is_maintenance().then(|| entry.title()));
        if node.tasks == 0
            && node.state
                == if entry.is_booking() {
                    "ready"
                } else {
                    "drained"
                }
        {
            entry.kind().clone_into(&mut node.state);
        }
    }
}

fn is_available(node: &Node) -> bool {
    matches!(&*node.state, "ready" | "booking") && node.deactivation.is_none()
}

fn state(node: &Node) -> State {
    match (node.state.as_str(), is_available(node), node.tasks) {
        ("unreachable", ..) => DOWN,
        ("recovering", ..) => UNKNOWN,
        ("maintenance", ..) => MAINTENANCE,
        ("booking", true, _) => RESERVED,
        (_, false, 0) => DRAINED,
        (_, false, _) => DRAINING,
        (_, true, 0) => IDLE,
        _ if used_cpus(node) < cpus(node) => MIXED,
        _ => ALLOCATED,
    }
}

/// Lists the states that a filter may name, one per line.
pub fn state_help() -> String {
    let lists = STATES.iter().map(|it| it.3).chain([UNUSED_STATES]);
    let names = BTreeSet::from_iter(lists.flat_map(|it| it.split(' ')));
    names.iter().map(|it| it.to_lowercase() + "\n").collect()
}

/// Keeps the nodes that are in one of the comma-separated states.
///
/// # Errors
/// A state is unknown.
pub fn retain_states(nodes: &mut Vec<Arc<Node>>, names: &str) -> Result<(), String> {
    let has = |list: &str, name: &str| {
        list.split(' ')
            .chain(["ALL"])
            .any(|it| it.eq_ignore_ascii_case(name))
    };
    let is_known = |name| has(UNUSED_STATES, name) || STATES.iter().any(|it| has(it.3, name));
    if let Some(name) = names.split(',').find(|name| !is_known(*name)) {
        return Err(format!("Bad state string: \"{name}\""));
    }
    nodes.retain(|node| names.split(',').any(|name| has(state(node).3, name)));
    Ok(())
}

/// The nodes on one line of output.
#[derive(Clone, Debug)]
pub struct Group {
    /// The partition's name.
    pub partition: String,
    /// Whether jobs get this partition by default.
    pub is_default: bool,
    /// The partition's rules.
    pub terms: Arc<Terms>,
    /// In the order of their names.
    pub nodes: Vec<Arc<Node>>,
}

/// Splits partitions into lines whose nodes agree in the fields that `table` shows. Sizes may
/// differ within a line unless `exact`.
pub fn lines(
    partitions: &[Group],
    table: &Table<'_, Group>,
    exact: bool,
    per_node: bool,
) -> Vec<Group> {
    let summarized = if exact { "NDCAF" } else { "NDCAFcmdzXYZeO" };
    let mut lines: Vec<Group> = Vec::new();
    let (mut positions, mut seen) = (BTreeMap::new(), BTreeSet::new());
    for partition in partitions {
        let first = lines.len();
        if partition.nodes.is_empty() && !per_node && table.shows("PR") {
            lines.push(partition.clone());
        }
        for node in &partition.nodes {
            let line = Group {
                partition: partition.partition.clone(),
                is_default: partition.is_default,
                terms: Arc::clone(&partition.terms),
                nodes: vec![Arc::clone(node)],
            };
            let at = *positions
                .entry(table.values_except(summarized, &line))
                .or_insert(lines.len());
            let is_new = seen.insert((
                &node.name,
                table.shows("PR").then_some(&partition.partition),
            ));
            match lines.get_mut(at).filter(|_| !per_node) {
                Some(earlier) => earlier.nodes.extend(is_new.then(|| Arc::clone(node))),
                None => lines.push(line),
            }
        }
        if table.shows("tT") {
            lines[first..].sort_by_key(|line| {
                STATES
                    .iter()
                    .position(|it| line.nodes.first().is_some_and(|node| state(node) == *it))
            });
        }
    }
    if per_node {
        lines.sort_by(|a, b| {
            hostlist::sort_key(&a.nodes[0].name).cmp(&hostlist::sort_key(&b.nodes[0].name))
        });
    }
    lines
}

/// The fields of a group of nodes. `N/A` is Slurm's word for a figure that is not measured.
#[rustfmt::skip]
pub const NODE: &[Field<Group>] = &[
    field("%i Reservation", "RESERVATION", "", |it| first(it, reservation)),
    field("%P Partition", "PARTITION", "", |it| text(it.partition.clone() + if it.is_default { "*" } else { "" })),
    field("%R PartitionName", "PARTITION", "", |it| text(&it.partition)),
    field("%a Available", "AVAIL", "", |it| it.terms.availability()),
    field("%l Time", "TIMELIMIT", "", |it| it.terms.time(Key::MaxTime, "infinite")),
    field("%L DefaultTime", "DEFAULTTIME", "", |it| it.terms.time(Key::DefaultTime, "n/a")),
    field("%s Size", "JOB_SIZE", "", |it| it.terms.job_size()),
    field("%r Root", "ROOT", "", |_| text("no")),
    field("%h OverSubscribe", "OVERSUBSCRIBE", "", |it| it.terms.oversubscribe()),
    field("%g Groups", "GROUPS", "", |it| it.terms.names(Key::AllowGroups).unwrap_or(text("all"))),
    field("%B MaxCPUsPerNode", "MAX_CPUS_PER_NODE", "", |it| it.terms.max_cpus_per_node()),
    field("%p PriorityTier Priority", "PRIO_TIER", "", |it| number(it.terms.priority_tier())),
    field("%M PreemptMode", "PREEMPT_MODE", "", |it| it.terms.preempt_mode()),

    field("%N NodeList", "NODELIST", "", names),
    field("%n NodeHost", "HOSTNAMES", "", names),
    field("%o NodeAddr", "NODE_ADDR", "", |it| first(it, address)),
    field("Port", "PORT", "", |it| first(it, |node| number(port(node)))),
    field("%v Version", "VERSION", "", |it| first(it, |node| text(&node.version))),
    field("%D Nodes", "NODES", "", |it| sums(it, &[|_| 1])),
    field("%A NodeAI", "NODES(A/I)", "", |it| sums(it, &[busy, idle])),
    field("%F NodeAIOT", "NODES(A/I/O/T)", "", |it| sums(it, &[busy, idle, |node| 1 - busy(node) - idle(node), |_| 1])),
    field("%t StateCompact", "STATE", "", |it| first(it, |node| text(state(node).0))),
    field("%T StateLong", "STATE", "", |it| first(it, |node| text(state(node).1))),
    field("StateComplete", "STATECOMPLETE", "", |it| first(it, |node| text(state(node).2.to_lowercase()))),
    field("%E Reason", "REASON", "", |it| first(it, |node| text(reason(node).as_deref().unwrap_or("none")))),
    field("%u %U User UserLong", "USER", "", |it| first(it, actor)),
    field("%H TimeStamp", "TIMESTAMP", "", |it| first(it, unavailable_since)),

    field("%c CPUs", "CPUS", "", |it| minimum(it, cpus)),
    field("%C CPUsState", "CPUS(A/I/O/T)", "", |it| sums(it, &[used_cpus, idle_cpus, other_cpus, cpus])),
    field("%m Memory", "MEMORY", "", |it| minimum(it, |node| amount(&node.total, |it| it.memory_bytes >> 20))),
    field("AllocMem", "ALLOCMEM", "", |it| minimum(it, |node| amount(&node.granted, |it| it.memory_bytes >> 20))),
    field("%d Disk", "TMP_DISK", "", |it| minimum(it, |node| amount(&node.total, |it| it.disk_bytes >> 20))),
    field("%X Sockets", "SOCKETS", "", |it| topology(it, &[0])),
    field("%Y Cores", "CORES", "", |it| topology(it, &[1])),
    field("%Z Threads", "THREADS", "", |it| topology(it, &[2])),
    field("%z SocketCoreThread", "S:C:T", "", |it| topology(it, &[0, 1, 2])),
    field("%G Gres", "GRES", "", |it| first(it, gres)),
    field("GresUsed", "GRES_USED", "", |it| first(it, gres_used)),
    field("%f Features", "AVAIL_FEATURES", "", |it| first(it, features)),
    field("%b features_act", "ACTIVE_FEATURES", "", |it| first(it, features)),
    field("%e FreeMem", "FREE_MEM", "", |it| measured(it, free_memory, |it| it.to_string())),
    field("%O CPUsLoad", "CPU_LOAD", "", |it| measured(it, load, |it| format!("{}.{:02}", it / 100, it % 100))),

    absent("%w Weight", "WEIGHT", "", "N/A"),
    absent("%S AllocNodes", "ALLOCNODES", "", "all"),
    absent("%V Cluster", "CLUSTER", "", "N/A"),
    absent("%I PriorityJobFactor", "PRIO_JOB_FACTOR", "", "1"),
    absent("Comment", "COMMENT", "", "(null)"),
    absent("Extra", "EXTRA", "", "(null)"),

    // Only for the records.
    field("Arch", "", "", |it| first(it, architecture)),
    field("Default", "", "", |it| text(if it.is_default { "YES" } else { "NO" })),
    field("Flags", "", "", |it| first(it, |node| text(state(node).2))),
    field("Why", "", "", |it| first(it, |node| reason(node).map_or(Missing, text))),
    field("UsedCPUs", "", "", |it| sums(it, &[used_cpus])),
    field("AllCPUs", "", "", |it| sums(it, &[cpus])),
    field("Total", "", "", |it| tres(it, |node| &node.total, 0)),
    field("Granted", "", "", |it| tres(it, |node| &node.granted, 0)),
    field("TotalWithNodes", "", "", |it| tres(it, |node| &node.total, it.nodes.len())),
    field("AllowGroups", "", "", |it| it.terms.allowed(Key::AllowGroups, Key::AllowUsers)),
    field("AllowUsers", "", "", |it| it.terms.names(Key::AllowUsers).unwrap_or(Missing)),
    field("AllowAccounts", "", "", |it| it.terms.allowed(Key::AllowRoles, Key::DenyRoles)),
    field("DenyAccounts", "", "", |it| it.terms.names(Key::DenyRoles).unwrap_or(Missing)),
    field("AllowQos", "", "", |it| it.terms.allowed(Key::AllowQos, Key::DenyQos)),
    field("DenyQos", "", "", |it| it.terms.names(Key::DenyQos).unwrap_or(Missing)),
    field("UsualTime", "", "", |it| it.terms.time(Key::DefaultTime, "NONE")),
    field("MaxTime", "", "", |it| it.terms.time(Key::MaxTime, "UNLIMITED")),
    field("MinNodes", "", "", |it| number(it.terms.nodes(Key::MinJob).unwrap_or(0))),
    field("MaxNodes", "", "", |it| it.terms.nodes(Key::MaxJob).map_or(Unlimited, number)),
    field("PartitionState", "", "", |it| text(it.terms.state())),
    field("ReqResv", "", "", |it| it.terms.needs_booking()),
    field("JobDefaults", "", "", |it| it.terms.job_defaults()),
    field("DefMemPerCPU", "", "", |it| it.terms.mebibytes(Key::DefaultMemoryPerCpu).unwrap_or(Missing)),
    field("DefMemPerNode", "", "", |it| it.terms.default_memory()),
    field("MaxMemPerCPU", "", "", |it| it.terms.mebibytes(Key::MaxMemoryPerCpu).unwrap_or(Missing)),
    field("MaxMemPerNode", "", "", |it| it.terms.max_memory()),
];

/// The template of `scontrol show node`.
pub const NODE_RECORD: &str = "
    NodeName=$NodeList Arch=$Arch CoresPerSocket=$Cores
    CPUAlloc=$UsedCPUs CPUEfctv=$CPUs CPUTot=$CPUs CPULoad=$CPUsLoad
    AvailableFeatures=$Features
    ActiveFeatures=$Features
    Gres=$Gres
    *GresDrain=N/A
    *GresUsed=$GresUsed
    NodeAddr=$NodeAddr NodeHostName=$NodeHost Port=$Port Version=$Version
    OS=Linux
    RealMemory=$Memory AllocMem=$AllocMem FreeMem=$FreeMem Sockets=$Sockets Boards=1
    State=$Flags ThreadsPerCore=$Threads TmpDisk=$Disk Weight=1 Owner=N/A MCS_label=N/A
    Partitions=$PartitionName
    BootTime=None SlurmdStartTime=None
    LastBusyTime=Unknown ResumeAfterTime=None
    CfgTRES=$Total
    AllocTRES=$Granted
    CurrentWatts=0 AveWatts=0
    Reason=?Why";

/// The template of `scontrol show partition`.
pub const PARTITION_RECORD: &str = "
    PartitionName=$PartitionName
    AllowGroups=?AllowGroups AllowUsers=?AllowUsers AllowAccounts=?AllowAccounts \
        DenyAccounts=?DenyAccounts AllowQos=?AllowQos DenyQos=?DenyQos
    AllocNodes=ALL Default=$Default QoS=N/A
    DefaultTime=$UsualTime DisableRootJobs=NO ExclusiveUser=NO ExclusiveTopo=NO \
        GraceTime=0 Hidden=NO
    MaxNodes=$MaxNodes MaxTime=$MaxTime MinNodes=$MinNodes LLN=NO MaxCPUsPerNode=$MaxCPUsPerNode \
        MaxCPUsPerSocket=UNLIMITED
    Nodes=$NodeList
    PriorityJobFactor=1 PriorityTier=$PriorityTier RootOnly=NO ReqResv=$ReqResv \
        OverSubscribe=$OverSubscribe
    OverTimeLimit=NONE PreemptMode=$PreemptMode
    State=$PartitionState TotalCPUs=$AllCPUs TotalNodes=$Nodes SelectTypeParameters=NONE
    JobDefaults=$JobDefaults
    DefMemPerCPU=?DefMemPerCPU DefMemPerNode=?DefMemPerNode \
        MaxMemPerCPU=?MaxMemPerCPU MaxMemPerNode=?MaxMemPerNode
    TRES=$TotalWithNodes";

fn first(group: &Group, value: fn(&Node) -> Value) -> Value {
    group
        .nodes
        .first()
        .map_or_else(|| text("n/a"), |node| value(node))
}

fn names(group: &Group) -> Value {
    let names: Vec<&String> = group.nodes.iter().map(|it| &it.name).collect();
    text(hostlist::compress(&names))
}

/// Totals over the nodes, separated by slashes.
fn sums(group: &Group, counts: &[fn(&Node) -> u64]) -> Value {
    let sum = |count: &fn(&Node) -> u64| group.nodes.iter().map(|it| count(it)).sum::<u64>();
    let all: Vec<String> = counts.iter().map(|it| sum(it).to_string()).collect();
    Ranked(counts.first().map_or(0, sum).into(), 0, all.join("/"))
}

/// The smallest value, and its text, which ends in `+` if there are larger ones.
fn at_least(values: impl Iterator<Item = u64>) -> (u64, String) {
    let values: BTreeSet<u64> = values.collect();
    let min = values.first().copied().unwrap_or(0);
    (
        min,
        format!("{min}{}", if values.len() > 1 { "+" } else { "" }),
    )
}

fn minimum(group: &Group, value: fn(&Node) -> u64) -> Value {
    let (min, text) = at_least(group.nodes.iter().map(|it| value(it)));
    Ranked(min.into(), 0, text)
}

/// The range of a figure that not all agents report.
fn measured(group: &Group, value: fn(&Node) -> Option<u64>, spell: fn(u64) -> String) -> Value {
    let values = || group.nodes.iter().filter_map(|it| value(it));
    match values().min().zip(values().max()) {
        None => text("N/A"),
        Some((min, max)) if min == max => Ranked(min.into(), 0, spell(min)),
        Some((min, max)) => Ranked(min.into(), 0, format!("{}-{}", spell(min), spell(max))),
    }
}

/// In hundredths.
fn load(node: &Node) -> Option<u64> {
    node.load.map(|it| u64::from(it.load_milli / 10))
}

/// In mebibytes.
fn free_memory(node: &Node) -> Option<u64> {
    node.load.map(|it| it.free_memory_bytes >> 20)
}

/// The sockets, cores per socket and threads per core. Tools divide by them, so on a node that
/// reports no topology, each CPU counts as a core of one socket.
fn shape(node: &Node) -> [u64; 3] {
    let cores = node.topology.as_ref().map_or(&[][..], |it| &it.cores);
    let Some(threads) = cores
        .first()
        .and_then(|it| it.threads.parse::<CpuSet>().ok())
    else {
        return [1, cpus(node).max(1), 1];
    };
    let sockets = BTreeSet::from_iter(cores.iter().map(|it| it.socket)).len();
    [sockets, cores.len() / sockets, threads.iter().count()].map(|it| it as u64)
}

/// Some levels of the nodes' [`shape`].
fn topology(group: &Group, levels: &[usize]) -> Value {
    let levels = levels
        .iter()
        .map(|level| at_least(group.nodes.iter().map(|it| shape(it)[*level])).1);
    text(levels.collect::<Vec<_>>().join(":"))
}

fn amount(resources: &Option<Resources>, get: fn(&Resources) -> u64) -> u64 {
    resources.as_ref().map_or(0, get)
}

fn busy(node: &Node) -> u64 {
    matches!(state(node), MIXED | ALLOCATED | DRAINING).into()
}

fn idle(node: &Node) -> u64 {
    (state(node) == IDLE).into()
}

fn cpus(node: &Node) -> u64 {
    amount(&node.total, |it| it.cpu_milli / 1_000)
}

fn used_cpus(node: &Node) -> u64 {
    amount(&node.granted, |it| it.cpu_milli.div_ceil(1_000)).min(cpus(node))
}

fn idle_cpus(node: &Node) -> u64 {
    if is_available(node) {
        cpus(node) - used_cpus(node)
    } else {
        0
    }
}

fn other_cpus(node: &Node) -> u64 {
    cpus(node) - used_cpus(node) - idle_cpus(node)
}

fn address(node: &Node) -> Value {
    optional(
        node.node_address
            .rsplit_once(':')
            .map_or("", |it| it.0.trim_matches(['[', ']'])),
    )
}

fn port(node: &Node) -> u16 {
    let port = node.node_address.rsplit_once(':');
    port.and_then(|it| it.1.parse().ok()).unwrap_or(0)
}

fn architecture(node: &Node) -> Value {
    node.labels.get("arch").map_or(Missing, text)
}

fn reason(node: &Node) -> Option<String> {
    if is_available(node) {
        return mete_cli::nodes::device_faults(node);
    }
    Some(match &node.deactivation {
        Some(it) if !it.reason.is_empty() => it.reason.clone(),
        _ if state(node) == DOWN => "Not responding".to_owned(),
        _ => node.problems.first().unwrap_or(&node.state).clone(),
    })
}

fn actor(node: &Node) -> Value {
    text(node.deactivation.as_ref().map_or("Unknown", |it| &it.actor))
}

fn unavailable_since(node: &Node) -> Value {
    let ms = node
        .deactivation
        .as_ref()
        .map_or(node.state_since_ms, |it| it.since_ms);
    if is_available(node) {
        text("Unknown")
    } else {
        text(time::timestamp(ms))
    }
}

/// A feature is the name of a label.
fn features(node: &Node) -> Value {
    let names = node
        .labels
        .keys()
        .map(String::as_str)
        .filter(|it| !it.contains('/') && *it != mete_proto::exec::LABEL);
    optional(names.collect::<Vec<_>>().join(","))
}

fn reservation(node: &Node) -> Value {
    text(node.labels.get(RESERVATION).map_or("", String::as_str))
}

fn gres(node: &Node) -> Value {
    optional(Devices::of(node, node.total.as_ref()).counts())
}

fn gres_used(node: &Node) -> Value {
    optional(Devices::of(node, node.granted.as_ref()).with_indices())
}

fn tres(group: &Group, of: fn(&Node) -> &Option<Resources>, nodes: usize) -> Value {
    let all = || group.nodes.iter().flat_map(|it| of(it));
    let gpus = all()
        .flat_map(|it| &it.devices)
        .filter(|it| it.class.split('/').next() == Some("gpu"));
    let mut parts = vec![
        format!(
            "cpu={}",
            all().map(|it| it.cpu_milli.div_ceil(1_000)).sum::<u64>()
        ),
        format!(
            "mem={}",
            size(all().map(|it| (it.memory_bytes >> 20) << 20).sum(), None)
        ),
        format!("node={nodes}"),
        format!("gres/gpu={}", gpus.count()),
    ];
    parts.retain(|it| !it.ends_with("=0"));
    text(parts.join(","))
}
