//! A job's default CPUs and memory, and the CPUs that its memory costs.

use mete_jobs::amounts;
use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::types::v1::Shape;
use mete_sdk::model::Bytes;
use mete_sdk::model::policy::{DefaultMemory, JobRules, Key, Rules, Scope, ScopeKind};

use super::{Draft, takes_whole_nodes, whole_nodes};
use crate::allocation::gpu_types::has_gpus;
use crate::allocation::inventory::Node;
use crate::allocation::request::Request;
use crate::allocation::totals_of;
use crate::refused::Refused;

/// Adapts the job's resources to a partition. Only the first one supplies defaults.
pub(super) fn adapt(
    draft: &mut Draft,
    rules: &JobRules<'_>,
    nodes: &[Node],
    is_first: bool,
) -> Result<(), Refused> {
    let max = rules.lowest(Rules::bytes, Key::MaxMemoryPerCpu);
    let max_bytes = max.map(|it| it.0);
    // Without a default, the job's memory would have no limit at all.
    let memory = |has_gpus| {
        let default = rules.default_memory(has_gpus).filter(|_| is_first);
        default.or(max_bytes.map(DefaultMemory::PerCpu))
    };
    let spec = &mut draft.spec;
    let mut raised = None;
    if let Some(given) = &mut spec.slurm {
        let has_gpus = has_gpus(given);
        if is_first {
            default_slurm_cpus(given, rules, has_gpus);
        }
        if !default_slurm_memory(given, memory(has_gpus)) {
            rules.check_unlimited_memory()?;
        }
        if let Some(Bytes(max)) = max_bytes {
            let before = Request::of(spec)?.map(|it| it.min_size().total);
            raised = spec.slurm.as_mut().and_then(|it| raise_slurm_cpus(it, max));
            let after = Request::of(spec)?.map(|it| it.min_size().total);
            raised = raised.filter(|_| before != after);
        }
    } else if let Some(shape) = &mut spec.shape {
        let gpus = totals_of(shape).gpu_milli.div_ceil(1000);
        if is_first && spec.default_cpus {
            default_cpus(shape, rules, gpus);
        }
        let default = memory(gpus > 0).filter(|_| shape.memory_bytes == 0);
        shape.memory_bytes = default.map_or(shape.memory_bytes, |it| amount(it, shape));
        if shape.memory_bytes == 0 {
            rules.check_unlimited_memory()?;
        }
        raised = max_bytes.and_then(|it| raise_cpus(shape, it.0));
        let mut widened = None;
        if takes_whole_nodes(rules) {
            widened = whole_nodes::widen(spec, rules, nodes, default.filter(|_| is_first))?;
        }
        if !is_first {
            check_same_size(draft, rules, raised.is_some(), widened.is_some())?;
        }
        draft.is_raised |= raised.is_some();
        draft.is_widened |= widened.is_some();
        draft.notes.extend(widened);
    }
    if let Some((raised, (max, scope))) = raised.zip(max) {
        let table = scope.describe();
        let note = format!(
            "the job gets {raised}, because {table} allows at most {max} of memory per CPU"
        );
        draft.notes.push(note);
    }
    Ok(())
}

/// Gives a Slurm job the amounts that it would have if this were its only partition. The earlier
/// partitions keep theirs.
pub(super) fn adapt_separately(
    draft: &mut Draft,
    stated: &SlurmRequest,
    rules: &JobRules<'_>,
    nodes: &[Node],
) -> Result<(), Refused> {
    let first = draft.spec.slurm.replace(stated.clone()).unwrap_or_default();
    let known = draft.notes.len();
    adapt(draft, rules, nodes, true)?;
    for note in draft.notes.iter_mut().skip(known) {
        *note = format!("in partition '{}', {note}", rules.partition);
    }
    let all = &mut draft.spec.partition_amounts;
    all.insert(amounts::STATED.to_owned(), amounts::of(stated));
    for name in &draft.partitions {
        all.entry(name.clone()).or_insert(amounts::of(&first));
    }
    let own = draft.spec.slurm.replace(first).unwrap_or_default();
    all.insert(rules.partition.to_owned(), amounts::of(&own));
    Ok(())
}

/// The resources that the job leaves open and for which two partitions have different defaults.
pub(super) fn differing_defaults(spec: &JobSpec, both: [&JobRules<'_>; 2]) -> Vec<&'static str> {
    let (has_gpus, lacks_cpus, lacks_memory) = match (&spec.slurm, &spec.shape) {
        (Some(it), _) => (
            has_gpus(it),
            (it.cpus_per_task | it.cpus_per_gpu) == 0,
            !states_memory(it),
        ),
        (None, Some(it)) => (
            totals_of(it).gpu_milli > 0,
            spec.default_cpus,
            it.memory_bytes == 0,
        ),
        (None, None) => return Vec::new(),
    };
    let cpus = both.map(|rules| {
        let per_gpu = number(rules, Key::DefaultCpusPerGpu).filter(|_| has_gpus);
        (per_gpu, per_gpu.or(number(rules, Key::DefaultCpus)))
    });
    let memory = both.map(|rules| {
        let max = rules.lowest(Rules::bytes, Key::MaxMemoryPerCpu);
        let max = max.filter(|_| spec.slurm.is_some());
        let max = max.map(|it| DefaultMemory::PerCpu(it.0));
        rules.default_memory(has_gpus).or(max)
    });
    let cpus = (lacks_cpus && cpus[0] != cpus[1]).then_some("CPUs");
    let memory = (lacks_memory && memory[0] != memory[1]).then_some("memory");
    cpus.into_iter().chain(memory).collect()
}

fn states_memory(given: &SlurmRequest) -> bool {
    given.memory_per_node_bytes.is_some()
        || (given.memory_per_cpu_bytes | given.memory_per_gpu_bytes) > 0
}

/// A job without a Slurm request has one shape, so no partition may enlarge it for another.
fn check_same_size(
    draft: &Draft,
    rules: &JobRules<'_>,
    is_raised: bool,
    is_widened: bool,
) -> Result<(), Refused> {
    let (key, fault) = if is_widened {
        (Key::WholeNodes, "gives whole nodes")
    } else if is_raised {
        (Key::MaxMemoryPerCpu, "needs more CPUs for the job's memory")
    } else if draft.is_widened && !takes_whole_nodes(rules) {
        (Key::WholeNodes, "does not give whole nodes")
    } else {
        return Ok(());
    };
    let scope = Scope::new(ScopeKind::Partition, rules.partition);
    let detail = format!(
        "{} {fault}, but the job must have the same size there as in '{}'",
        scope.describe(),
        draft.partitions.join(",")
    );
    Err(Refused::policy(&scope, key.name(), detail))
}

fn number(rules: &JobRules<'_>, key: Key) -> Option<u32> {
    u32::try_from(rules.first(Rules::number, key)?).ok()
}

fn default_slurm_cpus(given: &mut SlurmRequest, rules: &JobRules<'_>, has_gpus: bool) {
    if given.cpus_per_task > 0 || given.cpus_per_gpu > 0 {
        return;
    }
    match number(rules, Key::DefaultCpusPerGpu).filter(|_| has_gpus) {
        Some(cpus) => given.cpus_per_gpu = cpus,
        None => given.cpus_per_task = number(rules, Key::DefaultCpus).unwrap_or(0),
    }
}

/// Returns whether the job has a memory limit now.
fn default_slurm_memory(given: &mut SlurmRequest, default: Option<DefaultMemory>) -> bool {
    let is_stated = states_memory(given);
    match default.filter(|_| !is_stated) {
        Some(DefaultMemory::PerNode(Bytes(it))) => given.memory_per_node_bytes = Some(it),
        Some(DefaultMemory::PerCpu(Bytes(it))) => given.memory_per_cpu_bytes = it,
        Some(DefaultMemory::PerGpu(Bytes(it))) => given.memory_per_gpu_bytes = it,
        None => return is_stated,
    }
    true
}

/// Adds CPUs until none has more than `max` bytes, as Slurm does. Returns the new count in words.
/// All memory of a node is left to the layout.
fn raise_slurm_cpus(given: &mut SlurmRequest, max: u64) -> Option<String> {
    const MIB: u64 = 1 << 20;
    let cpus_for = |bytes: u64| u32::try_from(bytes.div_ceil(max.max(1))).unwrap_or(u32::MAX);
    let raise = |count: &mut u32, bytes, each: &str| {
        let cpus = cpus_for(bytes);
        (cpus > (*count).max(1)).then(|| {
            *count = cpus;
            format!("{cpus} CPUs per {each}")
        })
    };
    if let Some(bytes) = given.memory_per_node_bytes {
        return raise(&mut given.min_cpus_per_node, bytes, "node");
    }
    let per_gpu = raise(&mut given.cpus_per_gpu, given.memory_per_gpu_bytes, "GPU");
    let ratio = cpus_for(given.memory_per_cpu_bytes);
    if ratio < 2 {
        return per_gpu;
    }
    let each = given.memory_per_cpu_bytes.div_ceil(ratio.into());
    given.memory_per_cpu_bytes = each.checked_next_multiple_of(MIB).unwrap_or(each).min(max);
    given.min_cpus_per_node = given.min_cpus_per_node.saturating_mul(ratio);
    if given.cpus_per_gpu > 0 && given.cpus_per_task == 0 {
        given.cpus_per_gpu = given.cpus_per_gpu.saturating_mul(ratio);
        return Some(format!("{} CPUs per GPU", given.cpus_per_gpu));
    }
    given.cpus_per_task = given.cpus_per_task.max(1).saturating_mul(ratio);
    Some(format!("{} CPUs per task", given.cpus_per_task))
}

fn cpu_milli(shape: &Shape) -> u64 {
    shape
        .cpu_milli
        .saturating_add(u64::from(shape.cores) * 1000)
}

/// Sets a shape's CPUs in total. Exclusive cores stay exclusive.
fn set_cpus(shape: &mut Shape, milli: u64) {
    if shape.cores > 0 && shape.cpu_milli == 0 {
        shape.cores = u32::try_from(milli.div_ceil(1000)).unwrap_or(u32::MAX);
    } else {
        shape.cpu_milli = milli.saturating_sub(u64::from(shape.cores) * 1000);
    }
}

fn default_cpus(shape: &mut Shape, rules: &JobRules<'_>, gpus: u64) {
    let for_gpus = number(rules, Key::DefaultCpusPerGpu).filter(|_| gpus > 0);
    let for_gpus = for_gpus.map(|it| u64::from(it).saturating_mul(gpus));
    if let Some(cpus) = for_gpus.or(number(rules, Key::DefaultCpus).map(u64::from)) {
        set_cpus(shape, cpus.saturating_mul(1000));
    }
}

/// The default memory of a shape. A fraction of a CPU or GPU gets that fraction of the default.
pub(super) fn amount(default: DefaultMemory, shape: &Shape) -> u64 {
    let (Bytes(each), milli) = match default {
        DefaultMemory::PerNode(each) => (each, 1000),
        DefaultMemory::PerCpu(each) => (each, cpu_milli(shape)),
        DefaultMemory::PerGpu(each) => (each, totals_of(shape).gpu_milli),
    };
    each.saturating_mul(milli) / 1000
}

fn raise_cpus(shape: &mut Shape, max: u64) -> Option<String> {
    let is_over = shape.memory_bytes > amount(DefaultMemory::PerCpu(Bytes(max)), shape);
    let cpus = is_over.then(|| shape.memory_bytes.div_ceil(max.max(1)))?;
    set_cpus(shape, cpus.saturating_mul(1000));
    Some(format!("{cpus} CPU{}", if cpus == 1 { "" } else { "s" }))
}
