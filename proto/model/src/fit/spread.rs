//! Spreads a task's exclusive CPUs over the domains of a level by water-filling.
//!
//! The next thread, or whole core, goes to the domain that has the fewest CPUs so far. No choice is
//! more even, unless whole cores are required and differ in width.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Rules;
use super::cpus::{self, FreeCore, by_domain, free_in};
use crate::cpu_set::CpuSet;
use crate::topology::Layout;

/// A thread or a whole core. The fields are in the order of preference.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Unit {
    /// The CPUs of its domain that are taken before it.
    depth: u32,
    rank: (bool, bool),
    /// Emptier domains come first, so that the next task can spread too.
    free: Reverse<u32>,
    domain: u32,
    width: u32,
    is_isolated: bool,
}

/// Picks `count` CPUs, at most `max_shared` of them from the shared pool. Returns `None` if the
/// layout does not spread, or the units do not add up to `count`.
pub(super) fn pick(
    count: u32,
    cores: &[&FreeCore<'_>],
    mut layout: Layout,
    max_shared: u32,
) -> Option<CpuSet> {
    let level = layout.spread.take()?;
    let mut cores = cores.to_vec();
    cores.sort_by_key(|core| (core.rank(), Reverse(core.width)));
    let domains = by_domain(cores, level);
    let (mut left, mut shared_left) = (count, max_shared);
    // By domain: its CPUs, and how many of those come from the shared pool.
    let mut shares: BTreeMap<u32, (u32, u32)> = BTreeMap::new();
    for unit in units(&domains, layout.whole_cores) {
        let shared = if unit.is_isolated { 0 } else { unit.width };
        let after = left
            .checked_sub(unit.width)
            .zip(shared_left.checked_sub(shared));
        if let Some(after) = after {
            (left, shared_left) = after;
            let share = shares.entry(unit.domain).or_default();
            *share = (
                share.0.saturating_add(unit.width),
                share.1.saturating_add(shared),
            );
        }
    }
    if left > 0 {
        return None;
    }
    let mut picked = CpuSet::new();
    for (domain, (count, shared)) in shares {
        let here = cpus::pick(Rules::Current, count, domains.get(&domain)?, layout, shared);
        picked = picked.union(&here.ok()?);
    }
    Some(picked)
}

fn units(domains: &BTreeMap<u32, Vec<&FreeCore<'_>>>, whole_cores: bool) -> Vec<Unit> {
    let mut units = Vec::new();
    for (domain, cores) in domains {
        let (mut depth, free) = (0_u32, Reverse(free_in(cores)));
        for core in cores {
            let (count, width) = if whole_cores {
                (1, core.width)
            } else {
                (core.width, 1)
            };
            for _ in 0..count {
                units.push(Unit {
                    depth,
                    rank: core.rank(),
                    free,
                    domain: *domain,
                    width,
                    is_isolated: core.core.isolated,
                });
                depth = depth.saturating_add(width);
            }
        }
    }
    units.sort_unstable();
    units
}
