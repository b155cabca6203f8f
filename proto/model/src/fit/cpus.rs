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
    pub(super) fn sort(&self) -> (bool, bool) {
        let is_thrifty = self.core.kind == CoreKind::Efficient;
        (!self.core.isolated, is_thrifty)
    }
}

/// All cores of a machine, including full ones. A CPU outside the topology is never picked.
pub(super) fn rooms<'a>(free: &CpuSet, topology: &'a Topology) -> Vec<FreeCore<'a>> {
    let room = |core: &'a Core| {
        let here = core.threads.intersection(free);
        let width = here.len();
        FreeCore {
            core,
            width,
            is_whole: width > 0 && here == core.threads,
            free: here,
        }
    };
    topology.cores.iter().map(room).collect()
}

/// Picks `count` CPUs from these cores.
///
/// Whole cores come first, from as few sockets, NUMA nodes and caches as possible, preferring the
/// fullest domain that fits. The remainder comes from partly used cores nearby. At most
/// `most_shared` CPUs may come from the shared pool; the others must be isolated.
pub(super) fn pick(
    rules: Rules,
    count: u32,
    rooms: &[&FreeCore<'_>],
    layout: Layout,
    most_shared: u32,
) -> Result<CpuSet, Miss> {
    let suits = |room: &&FreeCore<'_>| room.width > 0 && (room.is_whole || !layout.whole_cores);
    let rooms: Vec<&FreeCore<'_>> = rooms.iter().copied().filter(suits).collect();
    let have = free_in(&rooms);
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
        && let Some(picked) = spread::pick(count, &rooms, layout, most_shared)
    {
        return Ok(picked);
    }
    let rooms = in_order(rooms, count, layout.spread);
    let picked = by_core(&rooms, count, layout)?;
    if shared_in(&rooms, &picked) <= most_shared {
        let is_compact = rules > Rules::Level2 && layout.spread.is_none();
        let closer = is_compact.then(|| closer_whole_cores(&rooms, &picked));
        return Ok(closer.flatten().unwrap_or(picked));
    }
    // Whole cores of the rest were taken before threads that do no shared work.
    let isolated = rooms.iter().filter(|room| room.core.isolated);
    let others = rooms.iter().filter(|room| !room.core.isolated);
    let threads = isolated.chain(others).flat_map(|room| room.free.iter());
    let count_in = usize::try_from(count).unwrap_or(usize::MAX);
    let picked: CpuSet = threads.take(count_in).collect();
    let shared = shared_in(&rooms, &picked);
    if shared <= most_shared && !layout.whole_cores {
        return Ok(picked);
    }
    let have = count.saturating_sub(shared).saturating_add(most_shared);
    let milli = |cpus: u32| MilliCpu(u64::from(cpus).saturating_mul(1000));
    Err(Miss::Cpu {
        want: milli(count),
        have: milli(have.min(count)),
    })
}

/// An alternative to `picked` that spans fewer domains. The free threads of partly used cores can
/// make a domain look large enough although its whole cores are too few.
fn closer_whole_cores(rooms: &[&FreeCore<'_>], picked: &CpuSet) -> Option<CpuSet> {
    let count = picked.len();
    if count < 2 || rooms.iter().all(|room| room.is_whole) {
        return None;
    }
    let span = |cpus: &CpuSet| {
        let used = rooms
            .iter()
            .filter(|room| room.free.iter().any(|cpu| cpus.contains(cpu)));
        let used: Vec<&Core> = used.map(|room| room.core).collect();
        COMPACT
            .map(|level| BTreeSet::from_iter(used.iter().map(|core| place_of(core, level))).len())
    };
    let whole = rooms.iter().copied().filter(|room| room.is_whole).collect();
    let other = by_core(&in_order(whole, count, None), count, Layout::default()).ok()?;
    let is_closer = other.len() == count && span(&other) < span(picked);
    (is_closer && shared_in(rooms, &other) <= shared_in(rooms, picked)).then_some(other)
}

/// How many of these CPUs belong to the shared pool when they are free.
fn shared_in(rooms: &[&FreeCore<'_>], cpus: &CpuSet) -> u32 {
    let mut isolated = rooms.iter().filter(|room| room.core.isolated).peekable();
    if isolated.peek().is_none() {
        return cpus.len();
    }
    let isolated: CpuSet = isolated.flat_map(|room| room.free.iter()).collect();
    cpus.difference(&isolated).len()
}

fn by_core(rooms: &[&FreeCore<'_>], count: u32, layout: Layout) -> Result<CpuSet, Miss> {
    if layout.spread == Some(Level::Core) && !layout.whole_cores {
        return Ok(one_of_each(rooms, count));
    }
    let mut rest = count;
    let mut picked: Vec<&FreeCore<'_>> = Vec::new();
    for room in rooms.iter().filter(|room| room.is_whole) {
        if room.width <= rest {
            picked.push(room);
            rest = rest.saturating_sub(room.width);
        }
    }
    if rest > 0 && layout.whole_cores {
        picked = exactly(rooms, count)?;
        rest = 0;
    }
    let mut cpus: CpuSet = picked.iter().flat_map(|room| room.free.iter()).collect();
    singles(rooms, rest, &picked, &mut cpus);
    Ok(cpus)
}

pub(super) fn free_in(rooms: &[&FreeCore<'_>]) -> u32 {
    let widths = rooms.iter().map(|room| room.width);
    widths.fold(0, u32::saturating_add)
}

/// The cores in the order in which they are taken for so many CPUs.
fn in_order<'a>(
    rooms: Vec<&'a FreeCore<'a>>,
    count: u32,
    spread: Option<Level>,
) -> Vec<&'a FreeCore<'a>> {
    let mut sorts: BTreeMap<(bool, bool), Vec<&FreeCore<'_>>> = BTreeMap::new();
    for room in rooms {
        sorts.entry(room.sort()).or_default().push(room);
    }
    let mut rest = count;
    let mut ordered = Vec::new();
    for rooms in sorts.into_values() {
        let free = free_in(&rooms);
        match spread {
            Some(level) => ordered.extend(in_turns(rooms, level)),
            None => gather(rooms, rest, &COMPACT, &mut ordered),
        }
        rest = rest.saturating_sub(free);
    }
    ordered
}

/// Appends the cores so that the first ones with `count` free CPUs lie in as few places as can be.
fn gather<'a>(
    rooms: Vec<&'a FreeCore<'a>>,
    count: u32,
    levels: &[Level],
    ordered: &mut Vec<&'a FreeCore<'a>>,
) {
    let Some((level, deeper)) = levels.split_first() else {
        let from = ordered.len();
        ordered.extend(rooms);
        // Wide cores first, so that narrow ones are there for an odd rest; equal ones keep their
        // order.
        if let Some(last) = ordered.get_mut(from..) {
            last.sort_by_key(|room| u32::MAX.saturating_sub(room.width));
        }
        return;
    };
    let mut places: Vec<(u32, Vec<&FreeCore<'_>>)> = by_place(rooms, *level)
        .into_values()
        .map(|rooms| (free_in(&rooms), rooms))
        .collect();
    // Stable: equal ones keep the order of their numbers.
    places.sort_by_key(|(free, _)| *free);
    let mut rest = count;
    while !places.is_empty() {
        // The smallest that holds what is left, else the largest.
        let last = places.len().saturating_sub(1);
        let holds = places.iter().position(|(free, _)| *free >= rest);
        let (free, rooms) = places.remove(holds.unwrap_or(last));
        gather(rooms, rest.min(free), deeper, ordered);
        rest = rest.saturating_sub(free);
    }
}

pub(super) fn by_place<'a>(
    rooms: Vec<&'a FreeCore<'a>>,
    level: Level,
) -> BTreeMap<u32, Vec<&'a FreeCore<'a>>> {
    let mut places: BTreeMap<u32, Vec<&FreeCore<'_>>> = BTreeMap::new();
    for room in rooms {
        let place = place_of(room.core, level);
        places.entry(place).or_default().push(room);
    }
    places
}

/// Interleaves the cores round-robin over the domains of `level`.
fn in_turns<'a>(rooms: Vec<&'a FreeCore<'a>>, level: Level) -> Vec<&'a FreeCore<'a>> {
    let places = by_place(rooms, level).into_values();
    let mut turns: Vec<(usize, &FreeCore<'_>)> = places
        .flat_map(|rooms| rooms.into_iter().enumerate())
        .collect();
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, room)| room).collect()
}

/// Whole cores with exactly `count` CPUs in total (subset sum).
fn exactly<'a>(rooms: &[&'a FreeCore<'a>], count: u32) -> Result<Vec<&'a FreeCore<'a>>, Miss> {
    let widest = rooms.iter().map(|room| room.width).max().unwrap_or(0);
    // One core more than is wanted, to say what would do.
    let most = count.saturating_add(widest);
    let length = usize::try_from(most).unwrap_or(0).saturating_add(1);
    // By sum: the core that was added last to reach it.
    let mut reached: Vec<Option<usize>> = vec![None; length];
    let size = |room: &FreeCore<'_>| usize::try_from(room.width).unwrap_or(usize::MAX);
    for (index, room) in rooms.iter().enumerate() {
        // From above, so that each core is there once.
        for sum in (size(room)..length).rev() {
            let before = sum.saturating_sub(size(room));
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
    while let Some(room) = reached
        .get(sum)
        .copied()
        .flatten()
        .and_then(|at| rooms.get(at))
    {
        picked.push(*room);
        sum = sum.saturating_sub(size(room));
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
fn singles(rooms: &[&FreeCore<'_>], rest: u32, picked: &[&FreeCore<'_>], cpus: &mut CpuSet) {
    if rest == 0 {
        return;
    }
    let nodes: Vec<Option<u32>> = picked.iter().map(|room| room.core.node).collect();
    let mut left: Vec<&FreeCore<'_>> = rooms
        .iter()
        .copied()
        .filter(|room| !picked.iter().any(|taken| std::ptr::eq(*taken, *room)))
        .collect();
    // Stable: equal ones keep their order.
    left.sort_by_key(|room| {
        let is_far = !nodes.is_empty() && !nodes.contains(&room.core.node);
        (!room.core.isolated, is_far, room.width)
    });
    let singles = left.iter().flat_map(|room| room.free.iter());
    for cpu in singles.take(usize::try_from(rest).unwrap_or(usize::MAX)) {
        cpus.insert(cpu);
    }
}

/// One thread of each core, then a second one of each.
fn one_of_each(rooms: &[&FreeCore<'_>], count: u32) -> CpuSet {
    let threads = rooms.iter().flat_map(|room| room.free.iter().enumerate());
    let mut threads: Vec<(usize, u32)> = threads.collect();
    // Stable: the cores keep their order.
    threads.sort_by_key(|(turn, _)| *turn);
    let count = usize::try_from(count).unwrap_or(usize::MAX);
    threads
        .into_iter()
        .map(|(_, cpu)| cpu)
        .take(count)
        .collect()
}

/// The id of the core's domain at `level`, unique on the machine.
pub(super) fn place_of(core: &Core, level: Level) -> u32 {
    match level {
        Level::Core => core.threads.iter().next().unwrap_or(core.core),
        Level::Cache => core.cache,
        Level::Numa => core.node.unwrap_or(0),
        Level::Socket => core.socket,
    }
}
