//! Decides by brute force whether the documented quota rules entitle a waiting job to start.

use super::model::{Amounts, Job, Layout, World, all_kinds};
use super::observe::{Observation, Task, Usage};
use super::reserve::leaves_room;

/// A placement and victims with which a job could start.
#[derive(Clone, Debug)]
pub(super) struct Witness {
    pub(super) tasks: Vec<Task>,
    pub(super) victims: Vec<Task>,
    /// The job's earlier starts may be what permits these victims.
    pub(super) is_stepwise: bool,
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
    /// The usage that counts against the guarantees of victims.
    charged: Usage,
    capacity: Amounts,
    /// Only borrowed tasks may be victims.
    spares_owners: bool,
}

/// One placement with the guarantee that it invokes.
struct Contest<'a> {
    tasks: &'a [Task],
    scope: usize,
    /// The kind by which `scope` owns the tasks.
    lead: usize,
    short: [bool; 3],
    /// Within the guarantee of `scope`.
    owned: [bool; 3],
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

/// Borrowed victims that would start a job's next task in place of its tickets.
pub(super) fn borrowed_victims(
    world: &World,
    observed: &Observation,
    number: usize,
) -> Option<Vec<Task>> {
    let query = Query {
        spares_owners: true,
        ..Query::new(world, observed, number, Stage::Before)
    };
    let victims = search(&query, observed, number)?.victims;
    (!victims.is_empty()).then_some(victims)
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
        is_stepwise: victims.iter().any(|it| query.is_stepwise(it.job)),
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
        let charged = Usage::of(world, &staying);
        let leaving = others.iter().flat_map(|notice| &notice.victims);
        let leaving = leaving
            .chain(&observed.stopping)
            .filter(|_| stage != Stage::After);
        let promised = promised.filter(|_| stage != Stage::Before);
        let mut occupied = charged.with(world, promised.clone().chain(leaving.clone()), []);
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
            charged,
            capacity: observed.capacity(world),
            spares_owners: false,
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
            let owned = [0, 1, 2]
                .map(|kind: usize| job.task[kind] > 0 && !after.borrows(world, scope, kind));
            owned[lead].then_some(Contest {
                tasks,
                scope,
                lead,
                short,
                owned,
            })
        });
        contests.collect()
    }

    /// Victims that some guarantee on the job's path entitles these tasks to.
    fn victims(&self, tasks: &[Task]) -> Option<Vec<Task>> {
        self.contests(tasks)
            .iter()
            .filter(|it| it.short != [false; 3])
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
                    && (self.observed.borrowed(world, group[0], contest.scope) > 0
                        || self.is_borrowed(group[0].job)
                        || self.yields(
                            contest,
                            group[0],
                            &self.charged.with(world, [], &group[..1]),
                        ))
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

    fn is_borrowed(&self, victim: usize) -> bool {
        self.charged.is_borrowed(self.world, victim, self.job.role)
    }

    /// Whether a job may be a victim after others though not together with them. An owned task
    /// yields only as a last resort, and ending a task with another leading kind can make one owned.
    fn is_stepwise(&self, victim: usize) -> bool {
        let (world, job) = (self.world, &self.world.jobs[victim]);
        let is_mixed = |role: usize| {
            let mut jobs = world.jobs.iter().filter(|it| world.is_under(it.role, role));
            jobs.any(|it| world.lead(role, it) != world.lead(role, job))
        };
        !self.is_borrowed(victim) || world.branch(job.role, self.job.role).any(is_mixed)
    }

    /// Whether a task must yield even if it is owned. Its role borrows each short kind that it holds,
    /// and the job owns that kind or stays within the node's proportions where the task does not.
    fn yields(&self, contest: &Contest<'_>, task: Task, after: &Usage) -> bool {
        let (world, victim) = (self.world, &self.world.jobs[task.job]);
        let branch = || world.branch(victim.role, self.job.role);
        let hoards = |kind: usize| {
            let mut leads = branch().filter_map(|role| world.lead(role, victim));
            contest.tasks.iter().any(|it| it.node == task.node)
                && leads.all(|lead| world.exceeds_proportion(victim, task.node, kind, lead))
                && !world.exceeds_proportion(self.job, task.node, kind, contest.lead)
        };
        let gives = |kind: usize| {
            // In the kind by which it is owned, it goes only by a swap.
            world
                .path(victim.role)
                .all(|role| world.lead(role, victim) != Some(kind))
                && branch().all(|role| {
                    self.charged.borrows(world, role, kind)
                        && after.committed(world, Some(role), kind) >= world.guarantee(role, kind)
                })
        };
        let held = || all_kinds().filter(|kind| contest.short[*kind] && victim.task[*kind] > 0);
        !self.spares_owners
            && held().next().is_some()
            && held().all(|kind| gives(kind) && (contest.owned[kind] || hoards(kind)))
    }

    fn is_permitted(&self, contest: &Contest<'_>, victims: &[Task]) -> bool {
        let after = self.charged.with(self.world, [], victims);
        let mut groups = victims.chunk_by(|one, other| one == other);
        self.leaves_gangs_whole(victims)
            && self.leaves_swaps_whole(&after)
            && self.short(contest.tasks, victims) == [false; 3]
            && groups.all(|group| {
                group.len() <= self.borrowed(group[0], contest.scope)
                    || self.is_swap(contest, group[0], &after)
                    || self.yields(contest, group[0], &after)
            })
    }

    /// How many such tasks stay and are borrowed. The victims of other tickets may be the borrowed ones.
    fn borrowed(&self, task: Task, scope: usize) -> usize {
        let all = self.observed.marks.iter().filter(|it| it.0 == task).count();
        let leaving = all - self.staying.iter().filter(|it| **it == task).count();
        self.observed
            .borrowed(self.world, task, scope)
            .saturating_sub(leaving)
    }

    /// Whether the owner borrows nothing, and an owned victim's roles still use their whole guarantees.
    fn is_swap(&self, contest: &Contest<'_>, task: Task, after: &Usage) -> bool {
        let (world, victim) = (self.world, &self.world.jobs[task.job]);
        let is_within = |role: usize| world.is_under(role, contest.scope);
        let mut own = self
            .observed
            .marks
            .iter()
            .filter(|it| is_within(world.jobs[it.0.job].role));
        !self.spares_owners
            && own.all(|it| it.1.is_some_and(is_within))
            && world.branch(victim.role, self.job.role).all(|role| {
                world
                    .lead(role, victim)
                    .is_none_or(|kind| after.used(world, role, kind) >= world.guarantee(role, kind))
            })
    }

    /// Whether the roles whose owned tasks other tickets end keep the borrowed ones that get those marks.
    fn leaves_swaps_whole(&self, after: &Usage) -> bool {
        let (world, marks) = (self.world, &self.observed.marks);
        marks.iter().all(|(task, cover)| {
            let staying = self.staying.iter().filter(|it| *it == task).count();
            let owned = marks.iter().filter(|it| it.0 == *task && it.1.is_some());
            let is_swapped = owned.count() > staying && !self.observed.stopping.contains(task);
            let cover = cover.filter(|it| is_swapped && !world.is_under(self.job.role, *it));
            cover.is_none_or(|role| {
                world.lead(role, &world.jobs[task.job]).is_none_or(|kind| {
                    let before = self.charged.used(world, role, kind);
                    after.used(world, role, kind) >= before.min(world.guarantee(role, kind))
                })
            })
        })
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
