//! Decides whether borrowed tasks certainly fit beside the idle reserves.
//!
//! The nodes of a reserve cannot be observed, so the answer holds wherever it is kept.

use super::model::{Amounts, CPU, GPU, MEMORY, World, all_kinds};
use super::observe::{Task, Usage};

/// Whether new tasks of `role` leave enough on their own nodes, or all reserves can move to one node.
pub(super) fn leaves_room(world: &World, usage: &Usage, role: usize, tasks: &[Task]) -> bool {
    let idle = |with_own: bool| {
        [GPU, CPU, MEMORY].map(|kind| {
            let roles = (0..world.roles.len()).filter(|it| with_own || !world.is_under(role, *it));
            let unused = roles.map(|it| {
                world.roles[it].reserve[kind].saturating_sub(usage.committed(world, Some(it), kind))
            });
            unused.sum::<u64>()
        })
    };
    let (all, foreign, after) = (idle(true), idle(false), usage.with(world, tasks, []));
    let holds = |node: usize, reserve: Amounts, kind: usize| {
        let capacity = world.nodes[node].capacity;
        kept(capacity, reserve, kind) <= capacity[kind].saturating_sub(after.nodes[node][kind])
    };
    let fits_beside = tasks.iter().all(|task| {
        let mut kinds = all_kinds().filter(|kind| world.jobs[task.job].task[*kind] > 0);
        world.nodes[task.node].tainted || kinds.all(|kind| holds(task.node, foreign, kind))
    });
    let mut open = (0..world.nodes.len()).filter(|node| !world.nodes[*node].tainted);
    fits_beside || open.any(|node| all_kinds().all(|kind| holds(node, all, kind)))
}

/// An upper bound on what a reserve keeps of a kind: its amount, and the shares of earlier kinds.
fn kept(capacity: Amounts, reserve: Amounts, kind: usize) -> u64 {
    let leads = (0..kind).filter(|lead| capacity[*lead] > 0);
    let shares = leads.map(|lead| (reserve[lead] * capacity[kind]).div_ceil(capacity[lead]));
    reserve[kind] + shares.sum::<u64>()
}
