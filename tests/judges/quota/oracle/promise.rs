//! Decides by brute force whether the documented quota rules entitle a waiting job to start.

use std::collections::BTreeMap;

use super::model::{Amounts, CPU, GPU, Job, Layout, MEMORY, World, all_kinds};
use super::observe::{Observation, Task, Usage};
use super::reserve::leaves_room;

/// A placement and victims with which a job could start.
#[derive(Clone, Debug)]
pub(super) struct Witness {
    pub(super) tasks: Vec<Task>,
    pub(super) victims: Vec<Task>,
}

/// The cluster as one waiting job finds it.
struct Query<'a> {
    world: &'a World,
    observed: &'a Observation,
    job: &'a Job,
    /// The job's own tasks.
    members: Vec<Task>,
    /// The tasks that the job's own tickets free capacity for.
    slots: Vec<Task>,
    /// Possible victims, sorted.
    staying: Vec<Task>,
    /// The usage that counts against nodes, limits, reserves and the job's own guarantees.
    occupied: Usage,
    /// For each role on the job's path: the owned tasks, and those that tickets will start. What only
    /// an ancestor of that role covers is borrowed within it.
    owned: BTreeMap<usize, Usage>,
    capacity: Amounts,
}

/// One placement with the guarantee that it invokes.
struct Contest<'a> {
    tasks: &'a [Task],
    scope: usize,
    is_short: bool,
}

/// A start without victims if there is one, or else a start that the job's guarantees entitle it to.
///
/// The tickets of other jobs keep their deadlines, so the job must be owed its start at each stage
/// of those.
pub(super) fn witness(world: &World, observed: &Observation, number: usize) -> Option<Witness> {
    let search = |stage| {
        search(
            &Query::new(world, observed, number, stage),
            observed,
            number,
        )
    };
    let is_alone =
        observed.stopping.is_empty() && observed.notices.iter().all(|it| it.job == number);
    let holds = |_: &Witness| is_alone || search(Stage::Both).and(search(Stage::After)).is_some();
    search(Stage::Before).filter(holds)
}

/// Which side holds the capacity that other jobs' tickets transfer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The victims.
    Before,
    /// Both, while neither fills a reserve.
    Both,
    /// The claimants.
    After,
}

fn search(query: &Query<'_>, observed: &Observation, number: usize) -> Option<Witness> {
    let world = query.world;
    let running = u32::try_from(query.members.len()).unwrap_or(u32::MAX);
    let next = query.job.min.saturating_sub(running).max(1);
    if observed.waiting[number] < next {
        return None;
    }
    let mut placements = vec![Vec::new()];
    for _ in 0..next {
        let longer = placements.iter().flat_map(|tasks: &Vec<Task>| {
            let nodes = tasks.last().map_or(0, |last| last.node)..world.nodes.len();
            nodes.map(|node| [tasks.as_slice(), &[Task { job: number, node }]].concat())
        });
        placements = longer.filter(|tasks| query.is_allowed(tasks)).collect();
    }
    let idle = placements.iter().find(|it| query.fits_idle(it));
    let idle = idle.map(|tasks| (tasks, Vec::new()));
    // Victims would end in vain for a gang that is itself about to end.
    let is_ending =
        query.job.min > 1 && running > 0 && query.staying.iter().all(|it| it.job != number);
    let reclaimed = || {
        placements
            .iter()
            .filter(|_| !is_ending)
            .find_map(|it| Some((it, query.victims(it)?)))
    };
    let (tasks, victims) = idle.or_else(reclaimed)?;
    Some(Witness {
        tasks: tasks.clone(),
        victims,
    })
}

impl<'a> Query<'a> {
    fn new(world: &'a World, observed: &'a Observation, number: usize, stage: Stage) -> Self {
        let (own, others): (Vec<_>, Vec<_>) =
            observed.notices.iter().partition(|it| it.job == number);
        let mut staying = observed.staying.clone();
        staying.extend(own.iter().flat_map(|notice| &notice.victims));
        staying.sort_unstable();
        let promised = others.iter().flat_map(|notice| &notice.slots);
        let owned = world.path(world.jobs[number].role).map(|scope| {
            let is_owned = |mark: usize| mark == scope || !world.is_under(scope, mark);
            let marked = observed
                .marks
                .iter()
                .filter(|it| it.1.is_some_and(is_owned));
            let slots = others.iter().flat_map(|it| &it.slots);
            (scope, Usage::of(world, marked.map(|it| &it.0).chain(slots)))
        });
        let leaving = others.iter().flat_map(|notice| &notice.victims);
        let leaving = leaving
            .chain(&observed.stopping)
            .filter(|_| stage != Stage::After);
        let promised = promised.filter(|_| stage != Stage::Before);
        let mut occupied =
            Usage::of(world, &staying).with(world, promised.clone().chain(leaving.clone()), []);
        for task in promised.chain(leaving).filter(|_| stage == Stage::Both) {
            occupied.lift(world, *task, world.jobs[number].role);
        }
        let members = observed
            .running()
            .into_iter()
            .filter(|task| task.job == number);
        Self {
            world,
            observed,
            job: &world.jobs[number],
            members: members.collect(),
            slots: own.iter().flat_map(|it| it.slots.clone()).collect(),
            staying,
            occupied,
            owned: owned.collect(),
            capacity: observed.capacity(world),
        }
    }

    /// Whether the job's constraints allow these further tasks.
    fn is_allowed(&self, tasks: &[Task]) -> bool {
        let (job, nodes) = (self.job, &self.world.nodes);
        let all = || tasks.iter().chain(&self.members);
        tasks.iter().all(|task| {
            let node = &nodes[task.node];
            let on_node = all().filter(|other| other.node == task.node).count();
            let in_rack = all()
                .filter(|other| nodes[other.node].rack == node.rack)
                .count();
            let is_laid_out = match job.layout {
                Layout::Anywhere => true,
                Layout::OneRack => in_rack == all().count(),
                Layout::PerNode(max) => on_node <= max as usize,
                Layout::PerRack(max) => in_rack <= max as usize,
            };
            is_laid_out
                && job.rack.is_none_or(|it| it == node.rack)
                && (job.tolerates || !node.tainted)
        })
    }

    /// The kinds that tasks lack after some victims have ended: on a node, under a limit, or after
    /// the reserves.
    fn short(&self, tasks: &[Task], victims: &[Task]) -> [bool; 3] {
        let (world, before) = (self.world, &self.occupied);
        let after = before.with(world, tasks, victims);
        [0, 1, 2].map(|kind| {
            let exceeds = |role, bound: u64, unusable: u64| {
                after.committed(world, role, kind) + unusable
                    > bound.max(before.committed(world, role, kind))
            };
            let is_limited = |role: usize| {
                world.roles[role].limit[kind].is_some_and(|limit| exceeds(Some(role), limit, 0))
            };
            // What a victim frees on a shunned node is no capacity, so no reserve can be kept there.
            let shunned = victims
                .iter()
                .filter(|it| self.observed.is_shunned(world, it.node));
            let unusable = shunned.map(|it| world.jobs[it.job].task[kind]).sum();
            self.job.task[kind] > 0
                && (tasks
                    .iter()
                    .any(|task| after.overfills(world, task.node, kind))
                    || world.path(self.job.role).any(is_limited)
                    || exceeds(None, self.capacity[kind], unusable))
        })
    }

    /// Whether the job's own tickets, on other nodes, have used up a limit that these tasks need.
    fn is_used_up(&self, tasks: &[Task]) -> bool {
        let world = self.world;
        let is_elsewhere =
            !self.slots.is_empty() && tasks.iter().any(|it| !self.slots.contains(it));
        let after = self
            .occupied
            .with(world, self.slots.iter().chain(tasks), []);
        let exceeds = |role: usize, kind: usize| {
            let limit = world.roles[role].limit[kind].filter(|_| self.job.task[kind] > 0);
            limit.is_some_and(|limit| after.committed(world, Some(role), kind) > limit)
        };
        let mut path = world.path(self.job.role);
        is_elsewhere && path.any(|role| all_kinds().any(|kind| exceeds(role, kind)))
    }

    /// Whether tasks can start without victims. Owned ones may split a reserve.
    fn fits_idle(&self, tasks: &[Task]) -> bool {
        if self.short(tasks, &[]) != [false; 3] || self.is_used_up(tasks) {
            return false;
        }
        let usage = self.occupied.with(self.world, &self.slots, []);
        leaves_room(self.world, &usage, self.job.role, tasks) || !self.contests(tasks).is_empty()
    }

    /// One contest for each guarantee on the job's path that covers these tasks.
    fn contests<'t>(&self, tasks: &'t [Task]) -> Vec<Contest<'t>> {
        let (world, job) = (self.world, self.job);
        let (short, after) = (self.short(tasks, &[]), self.occupied.with(world, tasks, []));
        let contests = world.path(job.role).filter_map(|scope| {
            let lead = world.lead(scope, job)?;
            let is_owned =
                !after.borrows(world, scope, lead) && self.leaves_gpus_usable(scope, tasks);
            is_owned.then_some(Contest {
                tasks,
                scope,
                is_short: short != [false; 3],
            })
        });
        contests.collect()
    }

    /// Where other roles own GPUs, owned tasks leave half of a GPU's part of the node for each other GPU.
    /// A further member ends with its gang's minimum, so it is owned only where that could be too.
    fn leaves_gpus_usable(&self, scope: usize, tasks: &[Task]) -> bool {
        let world = self.world;
        let marks = self.observed.marks.iter();
        let borrowed = marks.filter(|it| it.1.is_none() && self.members.contains(&it.0));
        let borrowed = borrowed.filter(|_| self.job.min > 1).map(|it| it.0);
        let tasks = &Vec::from_iter(tasks.iter().copied().chain(borrowed));
        let guaranteed: u64 = world
            .children(None)
            .map(|it| world.guarantee(it, GPU))
            .sum();
        let after = self.owned[&scope].with(world, tasks, []);
        guaranteed <= world.guarantee(scope, GPU)
            || tasks.iter().all(|task| {
                let (all, held) = (world.nodes[task.node].capacity, after.nodes[task.node]);
                let free = all[GPU].saturating_sub(held[GPU]);
                [CPU, MEMORY].into_iter().all(|kind| {
                    2 * all[GPU] * held[kind] + all[kind] * free <= 2 * all[GPU] * all[kind]
                })
            })
    }

    /// Victims that some guarantee on the job's path entitles these tasks to.
    fn victims(&self, tasks: &[Task]) -> Option<Vec<Task>> {
        self.contests(tasks)
            .iter()
            .filter(|it| it.is_short)
            .find_map(|it| self.try_all(it))
    }

    /// Tries every number of victims of each job on each node.
    fn try_all(&self, contest: &Contest<'_>) -> Option<Vec<Task>> {
        let world = self.world;
        let groups = self.staying.chunk_by(|one, other| one == other);
        let groups: Vec<&[Task]> = groups
            .filter(|group| {
                let role = world.jobs[group[0].job].role;
                !world.is_under(role, contest.scope)
                    && self.observed.borrowed(world, group[0], contest.scope) > 0
            })
            .collect();
        if self.short(contest.tasks, &groups.concat()) != [false; 3] {
            return None;
        }
        let mut counts = vec![0; groups.len()];
        loop {
            let next = (0..groups.len()).find(|at| counts[*at] < groups[*at].len())?;
            counts[..next].fill(0);
            counts[next] += 1;
            let victims = groups
                .iter()
                .zip(&counts)
                .flat_map(|(group, count)| &group[..*count]);
            let victims: Vec<Task> = victims.copied().collect();
            if self.is_permitted(contest, &victims) {
                return Some(victims);
            }
        }
    }

    fn is_permitted(&self, contest: &Contest<'_>, victims: &[Task]) -> bool {
        let mut groups = victims.chunk_by(|one, other| one == other);
        self.leaves_gangs_whole(victims)
            && self.short(contest.tasks, victims) == [false; 3]
            && groups.all(|group| group.len() <= self.borrowed(group[0], contest.scope))
    }

    /// How many such tasks stay and are borrowed. The victims of other tickets may be the borrowed ones.
    fn borrowed(&self, task: Task, scope: usize) -> usize {
        let all = self.observed.marks.iter().filter(|it| it.0 == task).count();
        let leaving = all - self.staying.iter().filter(|it| **it == task).count();
        self.observed
            .borrowed(self.world, task, scope)
            .saturating_sub(leaving)
    }

    /// Whether each job keeps its minimum, or no task.
    fn leaves_gangs_whole(&self, victims: &[Task]) -> bool {
        victims
            .chunk_by(|one, other| one.job == other.job)
            .all(|own| {
                let all = self.staying.iter().filter(|it| it.job == own[0].job);
                let left = all.count() - own.len();
                left == 0 || left >= self.world.jobs[own[0].job].min as usize
            })
    }
}
