//! Checks that a new preemption ticket respects the guarantees of its victims' roles.
//!
//! The state in which the leader planned cannot be observed, so every doubt favours the ticket.

use mete_model::quota::Cause;

use super::model::{Job, World, all_kinds};
use super::observe::{Notice, Observation, Task, Usage};
use super::promise::borrowed_victims;

/// A ticket and the cluster around its opening.
struct Opening<'a> {
    world: &'a World,
    notice: &'a Notice,
    job: &'a Job,
    earlier: &'a Observation,
    observed: &'a Observation,
    victims: Vec<Task>,
    /// The usage with the victims.
    before: Usage,
    /// The usage without the victims.
    after: Usage,
}

/// A ticket's violation, if any, given the cluster just before and after it opened. Each victim must
/// be justified by the ticket or by one of its `peers`, with which it shares or may have swapped victims.
pub(super) fn fault(
    world: &World,
    notice: &Notice,
    peers: &[Notice],
    states: [&Observation; 2],
) -> Option<String> {
    // A task under notice keeps its deadline when it passes to another ticket, and its gang ends with it.
    let ends = |ticket: &Notice, task: &Task| {
        let mut victims = ticket.victims.iter();
        victims.any(|it| it == task || it.job == task.job && world.jobs[it.job].min > 1)
    };
    let victims = || notice.victims.iter().chain(&notice.preempted);
    let inherits = victims().all(|task| states[0].notices.iter().any(|it| ends(it, task)));
    // The notice may also be that of a ticket which has opened since the last observation.
    let is_new =
        |it: &&Notice| it.id != notice.id && states[0].notices.iter().all(|old| old.id != it.id);
    // It has passed the victim on, so it is now seen with no victim, with others of that job, or as sparing it.
    let is_source = |it: &&Notice| {
        let has_job = |task: &Task| it.victims.iter().any(|it| it.job == task.job);
        it.victims.is_empty() || victims().any(|task| has_job(task) || it.spared.contains(task))
    };
    let graces = (peers.iter().filter(is_new).filter(is_source)).map(|it| it.grace);
    let shortest = graces.fold(world.roles[world.jobs[notice.job].role].grace, Ord::min);
    if !inherits && notice.grace < shortest {
        return Some("the ticket's grace period is shorter than the role's".to_owned());
    }
    let opening = Opening::new(world, notice, states);
    let justifies = |peer: &Notice, task: Task| {
        let peer = Notice {
            victims: notice.victims.clone(),
            preempted: notice.preempted.clone(),
            ..peer.clone()
        };
        Opening::new(world, &peer, states).fault(task).is_none()
    };
    opening
        .victims
        .iter()
        .filter(|it| !opening.is_taken_over(**it))
        .find_map(|task| {
            opening
                .fault(*task)
                .filter(|_| !peers.iter().any(|it| justifies(it, *task)))
        })
}

impl<'a> Opening<'a> {
    fn new(
        world: &'a World,
        notice: &'a Notice,
        [earlier, observed]: [&'a Observation; 2],
    ) -> Self {
        let job = &world.jobs[notice.job];
        let victims: Vec<Task> = [notice.victims.as_slice(), &notice.preempted].concat();
        let newer = observed.notices.iter().filter(|it| it.id > notice.id);
        let newer = newer.flat_map(|it| &it.victims);
        // The plan may have displaced a waiting task of a role, whose other slots then count. Stability
        // comes before safety: that task would have started, allowed the swap, and been preempted at once.
        let slots = || observed.notices.iter().flat_map(|it| &it.slots);
        let has_waiting = |role: usize| {
            let mut jobs = (0..world.jobs.len()).filter(|it| world.jobs[*it].role == role);
            jobs.any(|job| {
                observed.waiting[job] as usize > slots().filter(|it| it.job == job).count()
            })
        };
        let arriving = slots().filter(|slot| {
            let role = world.jobs[slot.job].role;
            role != job.role && has_waiting(role)
        });
        let after = Usage::of(world, observed.staying.iter().chain(newer).chain(arriving));
        // A role that replaces its own tasks gives nothing up.
        let older = observed.notices.iter().filter(|it| it.id < notice.id);
        let replaced = older.flat_map(|other| {
            other.victims.iter().filter(|task| {
                world
                    .branch(world.jobs[task.job].role, job.role)
                    .any(|role| world.is_under(world.jobs[other.job].role, role))
            })
        });
        let before = after.with(world, victims.iter().chain(replaced), []);
        Self {
            world,
            notice,
            job,
            earlier,
            observed,
            victims,
            before,
            after,
        }
    }

    /// Whether a victim was judged with an earlier ticket. That one still stands, or else it has given
    /// way to an owned job of the victim's role, which would have preempted its task at once.
    fn is_taken_over(&self, task: Task) -> bool {
        let (world, role) = (self.world, self.job.role);
        let count = |tasks: &[Task]| tasks.iter().filter(|it| **it == task).count();
        let is_own = self.is_by_guarantee()
            && task.job != self.notice.job
            && world.jobs[task.job].role == role;
        let passed = self.earlier.notices.iter().map(|old| {
            match self.observed.notices.iter().find(|it| it.id == old.id) {
                Some(new) => (count(&old.victims) + count(&old.preempted))
                    .saturating_sub(count(&new.victims) + count(&new.preempted)),
                None if is_own && !self.leads(&world.jobs[old.job]).is_empty() => {
                    count(&old.victims)
                }
                None => 0,
            }
        });
        passed.sum::<usize>() >= count(&self.victims)
    }

    fn fault(&self, task: Task) -> Option<String> {
        let (world, victim) = (self.world, &self.world.jobs[task.job]);
        if self.is_by_guarantee() && self.leads(victim).is_empty() {
            return Some(format!("no guarantee justifies preempting {victim:?}"));
        }
        if self.notice.cause == Cause::R0 && victim.band >= self.job.band {
            return Some(format!("{victim:?} is not in a lower band"));
        }
        let may_lose = |kind: usize| {
            world
                .branch(victim.role, self.job.role)
                .filter(|role| world.lead(*role, victim) == Some(kind))
                .all(|role| self.loss(role, kind) == 0)
        };
        let is_borrowed = |observed: &Observation| {
            let is_shared =
                |cover| victim.role != self.job.role && world.is_under(self.job.role, cover);
            let mut marks = observed.marks.iter();
            marks.any(|it| it.0 == task && it.1.is_none_or(is_shared))
        };
        let is_own_band = self.notice.cause == Cause::R0 && victim.role == self.job.role;
        // A task that came and went between two observations has no mark.
        let is_unseen = self.earlier.marks.iter().all(|it| it.0 != task)
            && self.notice.preempted.contains(&task);
        if is_borrowed(self.earlier) || is_borrowed(self.observed) || is_own_band || is_unseen {
            return None;
        }
        let is_swap = self.is_by_guarantee()
            && self.before.is_borrowed(world, task.job, self.job.role)
            && all_kinds().all(may_lose);
        if !is_swap && !all_kinds().any(|kind| self.may_yield(task, kind) && may_lose(kind)) {
            return Some(format!(
                "preempting {victim:?} violates its role's guarantee"
            ));
        }
        if !self.is_isolated() {
            return None;
        }
        let others = borrowed_victims(world, self.observed, self.notice.job)?;
        Some(format!(
            "{victim:?} is owned, and the borrowed {others:?} would do"
        ))
    }

    fn is_by_guarantee(&self) -> bool {
        matches!(self.notice.cause, Cause::R1 | Cause::R1L)
    }

    /// Whether the ticket is for one task, and nothing else is changing.
    fn is_isolated(&self) -> bool {
        let mut running = self.observed.running();
        running.sort_unstable();
        self.notice.slots.len() == 1
            && self.observed.notices.len() == 1
            && self.observed.stopping.is_empty()
            && self.earlier.notices.is_empty()
            && self.earlier.stopping.is_empty()
            && self.earlier.staying == running
    }

    /// Whether a role's guarantee of a kind covers so many of the ticket's tasks.
    fn covers(&self, role: usize, kind: usize, tasks: usize) -> bool {
        let (world, earlier) = (self.world, self.earlier.staying.iter());
        // Its borrowed tasks use none of it, and neither do the victims of any ticket.
        let owned = |observed: &Observation| {
            let mut staying = observed.staying.clone();
            let owned = observed.marks.iter().filter(|(task, owner)| {
                let at = staying.iter().position(|it| it == task);
                owner.is_some_and(|it| world.is_under(it, role))
                    && at.map(|it| staying.remove(it)).is_some()
            });
            Usage::of(world, owned.map(|it| &it.0))
        };
        let stable = Usage::of(
            world,
            earlier.filter(|it| self.observed.staying.contains(it)),
        );
        // A task that has just started may have taken the place of an equal one that ended.
        let jobs = self
            .observed
            .staying
            .chunk_by(|one, other| one.job == other.job);
        let started = jobs.flat_map(|tasks| {
            let waiting = |it: &Observation| it.waiting.get(tasks[0].job).copied().unwrap_or(0);
            tasks
                .iter()
                .take(waiting(self.earlier).saturating_sub(waiting(self.observed)) as usize)
        });
        [
            stable,
            self.after.with(world, [], started),
            owned(self.earlier),
            owned(self.observed),
        ]
        .into_iter()
        .any(|usage| {
            let slots = self.notice.slots.iter().take(tasks);
            !usage.with(world, slots, []).borrows(world, role, kind)
        })
    }

    /// The kinds by which the ticket's tasks are owned against a victim.
    fn leads(&self, victim: &Job) -> Vec<usize> {
        let roles = self.world.branch(self.job.role, victim.role);
        let leads = roles.filter_map(|role| {
            let lead = self.world.lead(role, self.job)?;
            self.covers(role, lead, self.notice.slots.len())
                .then_some(lead)
        });
        leads.collect()
    }

    /// Whether the claimant owns a kind against a victim, for one task at least.
    fn owns(&self, victim: &Job, kind: usize) -> bool {
        let mut roles = self.world.branch(self.job.role, victim.role);
        self.job.task[kind] > 0 && roles.any(|role| self.covers(role, kind, 1))
    }

    /// Whether the ticket may lack a kind: on a node, under a limit or beside a reserve.
    fn may_lack(&self, kind: usize) -> bool {
        let (world, notice) = (self.world, self.notice);
        let overfills = |observed: &Observation| {
            let others = observed.notices.iter().filter(|it| it.id != notice.id);
            let slots = others.flat_map(|it| &it.slots).chain(&notice.slots);
            let usage = Usage::of(world, &observed.running()).with(world, slots, []);
            (0..world.nodes.len()).any(|node| usage.overfills(world, node, kind))
        };
        // A ticket that is partly served no longer shows what it lacked.
        !notice.preempted.is_empty()
            || overfills(self.earlier)
            || overfills(self.observed)
            || world
                .path(self.job.role)
                .any(|it| world.roles[it].limit[kind].is_some())
            || world.roles.iter().any(|it| it.reserve[kind] > 0)
    }

    /// Whether a task may be taken for a kind even if it is owned.
    fn may_yield(&self, task: Task, kind: usize) -> bool {
        let (world, victim) = (self.world, &self.world.jobs[task.job]);
        let branch = || world.branch(victim.role, self.job.role);
        // A gang ends whole for one of its members.
        let hoards = self
            .victims
            .iter()
            .filter(|it| it.job == task.job)
            .any(|it| {
                let exceeds =
                    |job: &Job, lead: usize| world.exceeds_proportion(job, it.node, kind, lead);
                let mut leads = branch().filter_map(|role| world.lead(role, victim));
                leads.any(|lead| exceeds(victim, lead))
                    && self
                        .leads(victim)
                        .into_iter()
                        .any(|lead| !exceeds(self.job, lead))
            });
        self.is_by_guarantee()
            && victim.task[kind].min(self.job.task[kind]) > 0
            && branch().all(|role| self.before.borrows(world, role, kind))
            && (hoards || self.owns(victim, kind))
            && self.may_lack(kind)
    }

    /// What a role loses of its guarantee through victims that a kind leads, and that yield for no other.
    fn loss(&self, role: usize, kind: usize) -> u64 {
        let world = self.world;
        let led = self.victims.iter().filter(|task| {
            world.lead(role, &world.jobs[task.job]) == Some(kind)
                && !all_kinds().any(|other| other != kind && self.may_yield(**task, other))
        });
        let left = self
            .before
            .with(world, [], led)
            .committed(world, Some(role), kind);
        world.guarantee(role, kind).saturating_sub(left)
    }
}
