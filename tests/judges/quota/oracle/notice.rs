//! Checks that a new preemption ticket respects the guarantees of its victims' roles.
//!
//! The state in which the leader planned cannot be observed, so every doubt favours the ticket.

use mete_model::quota::Cause;

use super::model::{Job, World};
use super::observe::{Notice, Observation, Task, Usage};

/// A ticket and the cluster around its opening.
struct Opening<'a> {
    world: &'a World,
    notice: &'a Notice,
    job: &'a Job,
    earlier: &'a Observation,
    observed: &'a Observation,
    victims: Vec<Task>,
    /// The usage without the victims.
    after: Usage,
}

/// The check that a ticket violates and how, if any, given the cluster just before and after it opened. Each victim must
/// be justified by the ticket or by one of its `peers`, with which it shares or may have exchanged victims.
pub(super) fn fault(
    world: &World,
    notice: &Notice,
    peers: &[Notice],
    states: [&Observation; 2],
) -> Option<(&'static str, String)> {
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
        return Some((
            "grace",
            "the ticket's grace period is shorter than the role's".to_owned(),
        ));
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
        .map(|fault| ("owned", fault))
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
        let after = Usage::of(world, observed.staying.iter().chain(newer));
        Self {
            world,
            notice,
            job,
            earlier,
            observed,
            victims,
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
        let may_go =
            is_borrowed(self.earlier) || is_borrowed(self.observed) || is_own_band || is_unseen;
        (!may_go).then(|| format!("{victim:?} is owned"))
    }

    fn is_by_guarantee(&self) -> bool {
        matches!(self.notice.cause, Cause::R1 | Cause::R1L)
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
}
