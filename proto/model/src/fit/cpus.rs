//! Picks a task's exclusive CPUs from the free ones in one topology domain.

use std::collections::{BTreeMap, BTreeSet};

use super::{Miss, Rules, spread};
use crate::cpu_set::CpuSet;
use crate::quantity::MilliCpu;
use crate::topology::{Core, CoreKind, Layout, Level, Topology};

/// Nested levels, widest first. A task's CPUs span as few domains of each as possible.
const COMPACT: [Level; 3] = [Level::Socket, Level::Numa, Level::Cache];

/// A physical core and its free threads.
#[derive(Clone, Debug)]
pub(super) struct FreeCore<'a> {
    pub(super) core: &'a Core,
    free: CpuSet,
    /// How many CPUs are free.
    pub(super) width: u32,
    is_whole: bool,
}

impl FreeCore<'_> {
    /// The sort key for handing out cores: isolated cores first, then performance cores before
    /// efficiency cores.
    pub(super) fn rank(&self) -> (bool, bool) {
        let is_efficient = self.core.kind == CoreKind::Efficient;
        (!self.core.isolated, is_efficient)
    }
}

/// All cores of a machine, including full ones. A CPU outside the topology is never picked.
pub(super) fn free_cores<'a>(free: &CpuSet, topology: &'a Topology) -> Vec<FreeCore<'a>> {
    let free_core = |core: &'a Core| {
        let threads = core.threads.intersection(free);
        let width = threads.len();
        FreeCore {
            core,
            width,
            is_whole: width > 0 && threads == core.threads,
            free: threads,
        }
    };
    topology.cores.iter().map(free_core).collect()
}

/// Picks `count` CPUs from these cores.
///
/// Whole cores come first, from as few sockets, NUMA nodes and caches as possible, preferring the
/// fullest domain that fits. The remainder comes from partly used cores nearby. At most
/// `max_shared` CPUs may come from the shared pool; the others must be isolated.
pub(super) fn pick(
    rules: Rules,
    count: u32,
    cores: &[&FreeCore<'_>],
    layout: Layout,
    max_shared: u32,
) -> Result<CpuSet, Miss> {
    let is_usable = |free_core: &&FreeCore<'_>| {
        free_core.width > 0 && (free_core.is_whole || !layout.whole_cores)
    };
    let cores: Vec<&FreeCore<'_>> = cores.iter().copied().filter(is_usable).collect();
    let have = free_in(&cores);
    if have < count {
        return Err(if layout.whole_cores {
            let next = None;
            let want = count;
            Miss::WholeCores { want, have, next }
        } else {
            Miss::Cores { want: count, have }
        });
    }
    if rules > Rules::Level2
        && let Some(picked) = spread::pick(count, &cores, layout, max_shared)
    {
        return Ok(picked);
    }
    let cores = in_order(cores, count, layout.spread);
    let picked = by_core(&cores, count, layout)?;
    if shared_in(&cores, &picked) <= max_shared {
        let is_compact = rules > Rules::Level2 && layout.spread.is_none();
        let closer = is_compact.then(|| closer_whole_cores(&cores, &picked));
        return Ok(closer.flatten().unwrap_or(picked));
    }
    // Preferring whole cores took too many shared CPUs. Retry with isolated threads first.
    let isolated = cores.iter().filter(|free_core| free_core.core.isolated);
    let others = cores.iter().filter(|free_core| !free_core.core.isolated);
    let threads = isolated
        .chain(others)
        .flat_map(|free_core| free_core.free.iter());
    let count_in = usize::try_from(count).unwrap_or(usize::MAX);
    let picked: CpuSet = threads.take(count_in).collect();
    let shared = shared_in(&cores, &picked);
    if shared <= max_shared && !layout.whole_cores {
        return Ok(picked);
    }
    let have = count.saturating_sub(shared).saturating_add(max_shared);
    let milli = |cpus: u32| MilliCpu(u64::from(cpus).saturating_mul(1000));
    Err(Miss::Cpu {
        want: milli(count),
        have: milli(have.min(count)),
    })
}

/// An alternative to `picked` that spans fewer domains. The free threads of partly used cores can
/// make a domain look large enough although its whole cores are too few.
fn closer_whole_cores(cores: &[&FreeCore<'_>], picked: &CpuSet) -> Option<CpuSet> {
    let count = picked.len();
    if count < 2 || cores.iter().all(|free_core| free_core.is_whole) {
        return None;
    }
    let span = |cpus: &CpuSet| {
        let used = cores
            .iter()
            .filter(|free_core| free_core.free.iter().any(|cpu| cpus.contains(cpu)));
        let used: Vec<&Core> = used.map(|free_core| free_core.core).collect();
        COMPACT
            .map(|level| BTreeSet::from_iter(used.iter().map(|core| domain_id(core, level))).len())
    };
    let whole = cores
        .iter()
        .copied()
        .filter(|free_core| free_core.is_whole)
        .collect();
    let other = by_core(&in_order(whole, count, None), count, Layout::default()).ok()?;
    let is_closer = other.len() == count && span(&other) < span(picked);
    (is_closer && shared_in(cores, &other) <= shared_in(cores, picked)).then_some(other)
}

/// How many of these CPUs belong to the shared pool when they are free.
fn shared_in(cores: &[&FreeCore<'_>], cpus: &CpuSet) -> u32 {
    let mut isolated = cores
        .iter()
        .filter(|free_core| free_core.core.isolated)
        .peekable();
    if isolated.peek().is_none() {
        return cpus.len();
    }
    let isolated: CpuSet = isolated
        .flat_map(|free_core| free_core.free.iter())
        .collect();
    cpus.difference(&isolated).len()
}

fn by_core(cores: &[&FreeCore<'_>], count: u32, layout: Layout) -> Result<CpuSet, Miss> {
    if layout.spread == Some(Level::Core) && !layout.whole_cores {
        return Ok(spread_threads(cores, count));
    }
    let mut rest = count;
    let mut picked: Vec<&FreeCore<'_>> = Vec::new();
    for free_core in cores.iter().filter(|free_core| free_core.is_whole) {
        if free_core.width <= rest {
            picked.push(free_core);
            rest = rest.saturating_sub(free_core.width);
        }
    }
    if rest > 0 && layout.whole_cores {
        picked = exact_whole_cores(cores, count)?;
        rest = 0;
    }
    let mut cpus: CpuSet = picked
        .iter()
        .flat_map(|free_core| free_core.free.iter())
        .collect();
    singles(cores, rest, &picked, &mut cpus);
    Ok(cpus)
}

pub(super) fn free_in(cores: &[&FreeCore<'_>]) -> u32 {
    let widths = cores.iter().map(|free_core| free_core.width);
    widths.fold(0, u32::saturating_add)
}

/// Orders the cores by preference for a request of `count` CPUs.
fn in_order<'a>(
    cores: Vec<&'a FreeCore<'a>>,
    count: u32,
    spread: Option<Level>,
) -> Vec<&'a FreeCore<'a>> {
    let mut by_rank: BTreeMap<(bool, bool), Vec<&FreeCore<'_>>> = BTreeMap::new();
    for free_core in cores {
        by_rank.entry(free_core.rank()).or_default().push(free_core);
    }
    let mut rest = count;
    let mut ordered = Vec::new();
    for cores in by_rank.into_values() {
        let free = free_in(&cores);
        match spread {
            Some(level) => ordered.extend(round_robin(cores, level)),
            None => append_compact(cores, rest, &COMPACT, &mut ordered),
        }
        rest = rest.saturating_sub(free);
    }
    ordered
}

/// Appends the cores so that the first `count` free CPUs span as few domains as possible.
fn append_compact<'a>(
    cores: Vec<&'a FreeCore<'a>>,
    count: u32,
    levels: &[Level],
    ordered: &mut Vec<&'a FreeCore<'a>>,
) {
    let Some((level, deeper)) = levels.split_first() else {
        let from = ordered.len();
        ordered.extend(cores);
        // Wide cores first, which leaves narrow ones for an odd remainder. Ties keep their order.
        if let Some(last) = ordered.get_mut(from..) {
            last.sort_by_key(|free_core| u32::MAX.saturating_sub(free_core.width));
        }
        return;
    };
    let mut domains: Vec<(u32, Vec<&FreeCore<'_>>)> = by_domain(cores, *level)
        .into_values()
        .map(|cores| (free_in(&cores), cores))
        .collect();
    // The sort is stable, so ties stay in id order.
    domains.sort_by_key(|(free, _)| *free);
    let mut rest = count;
    while !domains.is_empty() {
        // The smallest domain that holds the remainder, else the largest.
        let last = domains.len().saturating_sub(1);
        let holds = domains.iter().position(|(free, _)| *free >= rest);
        let (free, cores) = domains.remove(holds.unwrap_or(last));
        append_compact(cores, rest.min(free), deeper, ordered);
        rest = rest.saturating_sub(free);
    }
}

pub(super) fn by_domain<'a>(
    cores: Vec<&'a FreeCore<'a>>,
    level: Level,
) -> BTreeMap<u32, Vec<&'a FreeCore<'a>>> {
    let mut domains: BTreeMap<u32, Vec<&FreeCore<'_>>> = BTreeMap::new();
    for free_core in cores {
        let domain = domain_id(free_core.core, level);
        domains.entry(domain).or_default().push(free_core);
    }
    domains
}

/// Interleaves the cores round-robin over the domains of `level`.
fn round_robin<'a>(cores: Vec<&'a FreeCore<'a>>, level: Level) -> Vec<&'a FreeCore<'a>> {
    let domains = by_domain(cores, level).into_values();
    let mut rounds: Vec<(usize, &FreeCore<'_>)> = domains
        .flat_map(|cores| cores.into_iter().enumerate())
        .collect();
    rounds.sort_by_key(|(round, _)| *round);
    rounds.into_iter().map(|(_, free_core)| free_core).collect()
}

/// Whole cores with exactly `count` CPUs in total (subset sum).
fn exact_whole_cores<'a>(
    cores: &[&'a FreeCore<'a>],
    count: u32,
) -> Result<Vec<&'a FreeCore<'a>>, Miss> {
    let widest = cores
        .iter()
        .map(|free_core| free_core.width)
        .max()
        .unwrap_or(0);
    // Search one core beyond `count`, so that the error can name the next possible count.
    let max = count.saturating_add(widest);
    let length = usize::try_from(max).unwrap_or(0).saturating_add(1);
    // By sum: the core that was added last to reach it.
    let mut reached: Vec<Option<usize>> = vec![None; length];
    let size = |free_core: &FreeCore<'_>| usize::try_from(free_core.width).unwrap_or(usize::MAX);
    for (index, free_core) in cores.iter().enumerate() {
        // Descending, so that each core is used at most once.
        for sum in (size(free_core)..length).rev() {
            let before = sum.saturating_sub(size(free_core));
            let is_sum = before == 0 || reached.get(before).is_some_and(Option::is_some);
            if let Some(slot) = reached.get_mut(sum)
                && slot.is_none()
                && is_sum
            {
                *slot = Some(index);
            }
        }
    }
    let wanted = usize::try_from(count).unwrap_or(usize::MAX);
    let mut picked = Vec::new();
    let mut sum = wanted;
    while let Some(free_core) = reached
        .get(sum)
        .copied()
        .flatten()
        .and_then(|at| cores.get(at))
    {
        picked.push(*free_core);
        sum = sum.saturating_sub(size(free_core));
    }
    if sum == 0 {
        return Ok(picked);
    }
    let possible = |range: std::ops::Range<usize>| {
        let mut sums = range.filter(|sum| reached.get(*sum).is_some_and(Option::is_some));
        (sums.next(), sums.next_back())
    };
    let (first, last) = possible(0..wanted);
    let number = |sum: usize| u32::try_from(sum).unwrap_or(u32::MAX);
    Err(Miss::WholeCores {
        want: count,
        have: last.or(first).map_or(0, number),
        next: possible(wanted..length).0.map(number),
    })
}

/// Picks single threads from cores not yet picked: nearest to the picked cores first, then fullest
/// first.
fn singles(cores: &[&FreeCore<'_>], rest: u32, picked: &[&FreeCore<'_>], cpus: &mut CpuSet) {
    if rest == 0 {
        return;
    }
    let nodes: Vec<Option<u32>> = picked.iter().map(|free_core| free_core.core.node).collect();
    let mut left: Vec<&FreeCore<'_>> = cores
        .iter()
        .copied()
        .filter(|free_core| !picked.iter().any(|taken| std::ptr::eq(*taken, *free_core)))
        .collect();
    // The sort is stable, so ties keep their order.
    left.sort_by_key(|free_core| {
        let is_far = !nodes.is_empty() && !nodes.contains(&free_core.core.node);
        (!free_core.core.isolated, is_far, free_core.width)
    });
    let singles = left.iter().flat_map(|free_core| free_core.free.iter());
    for cpu in singles.take(usize::try_from(rest).unwrap_or(usize::MAX)) {
        cpus.insert(cpu);
    }
}

/// One thread of each core, then a second one of each.
fn spread_threads(cores: &[&FreeCore<'_>], count: u32) -> CpuSet {
    let threads = cores
        .iter()
        .flat_map(|free_core| free_core.free.iter().enumerate());
    let mut threads: Vec<(usize, u32)> = threads.collect();
    // Stable: the cores keep their order.
    threads.sort_by_key(|(round, _)| *round);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    threads
        .into_iter()
        .map(|(_, cpu)| cpu)
        .take(count)
        .collect()
}

/// The id of the core's domain at `level`, unique on the machine.
pub(super) fn domain_id(core: &Core, level: Level) -> u32 {
    match level {
        Level::Core => core.threads.iter().next().unwrap_or(core.core),
        Level::Cache => core.cache,
        Level::Numa => core.node.unwrap_or(0),
        Level::Socket => core.socket,
    }
}
