//! Random clusters: trees up to four levels deep, with guarantees, limits and reserves at any level
//! and work in any role.

use mete_model::Span;
use mete_model::quota::{Band, ReclaimPolicy};

use super::model::{Amounts, CPU, Event, GPU, Job, Layout, MEMORY, Node, Role, World, all_kinds};
use mete_simulator::random::Rng;

const MAX_DEPTH: usize = 4;
const MAX_ROLES: usize = 9;

pub(super) fn world(rng: &mut Rng) -> World {
    let uses = [rng.chance(500), true, rng.chance(500)];
    let is_fair = rng.chance(500);
    let nodes = (0..rng.between(1, 4)).map(|number| node(rng, uses, number > 0));
    let mut world = World {
        nodes: nodes.collect(),
        roles: Vec::new(),
        jobs: Vec::new(),
        events: Vec::new(),
        reclaim: if is_fair {
            ReclaimPolicy::Fair
        } else {
            ReclaimPolicy::Guarantee
        },
        // Fair share is planned in every fifth round.
        quiet: Span::seconds(if is_fair && rng.chance(150) { 20 } else { 4 }),
    };
    // Guarantees fit the nodes that everyone can use, until one fails.
    let open = world.nodes.iter().filter(|node| !node.tainted);
    let sum = |kind: usize| open.clone().map(|node| node.capacity[kind]).sum();
    let mut budget: Amounts = [GPU, CPU, MEMORY].map(sum);
    for kind in all_kinds() {
        budget[kind] *= u64::from(rng.chance([850, 900, 500][kind]));
    }
    add_children(&mut world, rng, None, budget);
    let mut at = Span::ZERO;
    for _ in 0..rng.between(4, 9) {
        let event = event(&mut world, rng, uses);
        world.events.push((at, event));
        at.0 += rng.pick(&[0, 500, 1_500, 3_000, 8_000, 8_000]).unwrap_or(0);
    }
    world
}

/// Cuts a node off before some event: briefly, or until the master has given up on it. It returns after a later one.
pub(super) fn fail_node(world: &mut World, rng: &mut Rng) {
    let (node, lost) = (
        rng.index(world.nodes.len()),
        1 + rng.index(world.events.len() - 1),
    );
    let returns = lost + 1 + rng.index(world.events.len() - lost);
    let silence = rng.pick(&[2_000, 70_000, 70_000]).unwrap_or(0);
    world
        .events
        .insert(lost, (world.events[lost].0, Event::Lose(node)));
    world.events[lost + 1..]
        .iter_mut()
        .for_each(|it| it.0.0 += silence);
    let at = Span(world.events[returns].0.0 + rng.pick(&[0, 20_000]).unwrap_or(0));
    world.events[returns + 1..]
        .iter_mut()
        .for_each(|it| it.0.0 += 20_000);
    world.events.insert(returns + 1, (at, Event::Return(node)));
}

fn node(rng: &mut Rng, uses: [bool; 3], may_be_tainted: bool) -> Node {
    let cpus = rng.between(2, 6);
    let gpus = if uses[GPU] && rng.chance(750) {
        rng.between(1, 3)
    } else {
        0
    };
    Node {
        capacity: [
            gpus,
            cpus,
            u64::from(uses[MEMORY]) * rng.between(cpus, 2 * cpus),
        ],
        rack: rng.index(2),
        tainted: may_be_tainted && rng.chance(150),
    }
}

/// Divides a budget among new children of a role, and theirs.
fn add_children(world: &mut World, rng: &mut Rng, parent: Option<usize>, mut budget: Amounts) {
    let depth = parent.map_or(0, |parent| world.path(parent).count()) + 1;
    for child in 0..rng.between(if parent.is_none() { 2 } else { 1 }, 3) {
        let part = budget.map(|left| match rng.below(10) {
            0..2 => 0,
            2..4 => left,
            _ => rng.between(left.min(1), left),
        });
        all_kinds().for_each(|kind| budget[kind] -= part[kind]);
        let prefix = parent.map_or(String::new(), |it| format!("{}/", world.roles[it].path));
        let role = world.roles.len();
        let is_parent = depth < MAX_DEPTH && role < MAX_ROLES && rng.chance(420);
        let is_set = !is_parent || rng.chance(700);
        world.roles.push(Role {
            path: format!("{prefix}r{child}"),
            parent,
            guarantee: part.map(|part| (is_set && part > 0).then_some(part)),
            limit: [None; 3],
            reserve: [0; 3],
            weight: rng.pick(&[1, 1, 1, 3, 0]).unwrap_or(1),
            grace: Span::seconds(rng.pick(&[5, 5, 5, 12]).unwrap_or(5)),
            strict_owner: rng.chance(80),
            max_band: Band::Production,
        });
        // The seeds of the known trees count on these draws.
        let _unused = rng.chance(150) && rng.chance(800);
        if is_parent {
            let keeps_all = is_set && rng.chance(350);
            add_children(
                world,
                rng,
                Some(role),
                if keeps_all { [0; 3] } else { part },
            );
        }
        for kind in all_kinds() {
            let guarantee = world.guarantee(role, kind);
            if rng.chance(if is_parent { 300 } else { 80 }) {
                let beyond = rng.pick(&[0, 0, 1, 3]).unwrap_or(0);
                world.roles[role].limit[kind] = Some((guarantee + beyond).max(1));
            }
            if guarantee > 0 && rng.chance(120) {
                world.roles[role].reserve[kind] = rng.between(1, guarantee.min(3));
            }
        }
    }
}

fn event(world: &mut World, rng: &mut Rng, uses: [bool; 3]) -> Event {
    let earlier = rng.index(world.jobs.len());
    match rng.below(10) {
        0 if world.jobs.len() > 1 => Event::Cancel(earlier),
        // A gang that loses a member is its framework's to repair.
        1 if world.jobs.len() > 1 && world.jobs[earlier].min == 1 => Event::FinishOne(earlier),
        _ => {
            let job = job(world, rng, uses);
            world.jobs.push(job);
            Event::Submit(world.jobs.len() - 1)
        }
    }
}

fn job(world: &World, rng: &mut Rng, uses: [bool; 3]) -> Job {
    // The first jobs fill the cluster, and are more likely to borrow than the later ones.
    let is_first = world.jobs.is_empty() || world.jobs.len() == 1 && rng.chance(600);
    let mut roles = [0; 3].map(|_| rng.index(world.roles.len()));
    let owned = |role: usize| world.guarantee(role, GPU) + world.guarantee(role, CPU);
    roles.sort_by_key(|role| world.path(*role).map(owned).max());
    let size = |rng: &mut Rng| rng.pick(&[1, 1, 1, 1, 2, 2, 3]).unwrap_or(1);
    let gpus = if uses[GPU] && rng.chance(550) {
        size(rng).min(2)
    } else {
        0
    };
    let count = if is_first {
        rng.between(4, 20)
    } else {
        rng.between(1, 6)
    };
    let min = if rng.chance(250) {
        rng.between(1, count.min(4))
    } else {
        1
    };
    let max = u32::try_from(rng.between(1, 2)).unwrap_or(1);
    let layouts = [Layout::OneRack, Layout::PerNode(max), Layout::PerRack(max)];
    let layout = rng
        .pick(&layouts)
        .filter(|_| rng.chance(if min > 1 { 400 } else { 100 }));
    Job {
        role: roles[if is_first { 0 } else { 1 + rng.index(2) }],
        task: [gpus, size(rng), u64::from(uses[MEMORY]) * size(rng)],
        count: u32::try_from(if min > 1 && rng.chance(600) {
            min
        } else {
            count
        })
        .unwrap_or(1),
        min: u32::try_from(min).unwrap_or(1),
        band: if rng.chance(120) {
            Band::Production
        } else {
            Band::Batch
        },
        rack: rng.chance(150).then(|| rng.index(2)),
        tolerates: rng.chance(200),
        layout: layout.unwrap_or(Layout::Anywhere),
        stops: Span(rng.pick(&[0, 0, 1_000]).unwrap_or(0)),
        hands_back: rng.chance(300).then(|| Span(rng.between(0, 4_000))),
    }
}
