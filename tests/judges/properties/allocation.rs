//! A hypothetical allocation, in which tasks are ended and placed by first fit.

use std::rc::Rc;

use mete_model::quota::Kind;
use mete_model::{AgentId, RolePath, fit};

use super::history::{Frame, Job, Marks, Task, Tasks, Ticket};
use super::site::Site;

#[derive(Clone, Debug)]
pub(super) struct Allocation<'a> {
    pub(super) site: &'a Site,
    pub(super) tasks: Tasks,
    pub(super) marks: &'a Marks,
}

/// Whether a further task may join an allocation.
pub(super) type Filter<'a> = &'a dyn Fn(&Allocation<'_>, &Rc<Task>) -> bool;

impl<'a> Allocation<'a> {
    pub(super) fn empty(site: &'a Site) -> Self {
        static NONE: Marks = Marks::new();
        Self {
            site,
            tasks: Vec::new(),
            marks: &NONE,
        }
    }

    /// The tasks of a frame that are not stopping.
    pub(super) fn of(frame: &'a Frame) -> Self {
        Self {
            site: &frame.site,
            tasks: frame.running.clone(),
            marks: &frame.marks,
        }
    }

    /// A frame once the selected tickets have been carried out.
    pub(super) fn after(frame: &'a Frame, is_selected: impl Fn(&Ticket) -> bool) -> Self {
        let tickets = frame.tickets.iter().filter(|ticket| is_selected(ticket));
        tickets.fold(Self::of(frame), |all, it| {
            all.without(&it.victims).with(&it.slots)
        })
    }

    pub(super) fn with(&self, more: &[Rc<Task>]) -> Self {
        Self {
            tasks: [&self.tasks, more].concat(),
            ..*self
        }
    }

    pub(super) fn without(&self, ended: &[Rc<Task>]) -> Self {
        let tasks = self.tasks.iter().filter(|task| !ended.contains(task));
        Self {
            tasks: tasks.cloned().collect(),
            ..*self
        }
    }

    pub(super) fn members(&self, job: &Job) -> impl Iterator<Item = &Rc<Task>> {
        self.tasks
            .iter()
            .filter(move |task| task.job.id() == job.id())
    }

    /// How many tasks of a job must start together next.
    pub(super) fn next_size(&self, job: &Job) -> usize {
        let min = job.work.claim.terms.min as usize;
        min.saturating_sub(self.members(job).count()).max(1)
    }

    /// What ends with a task: itself, or its whole gang if that is at its minimum.
    pub(super) fn group(&self, task: &Rc<Task>) -> Tasks {
        let members: Tasks = self.members(&task.job).cloned().collect();
        if members.len() > task.job.work.claim.terms.min as usize {
            return vec![Rc::clone(task)];
        }
        members
    }

    /// What a role and its descendants hold; `None` is the cluster.
    pub(super) fn used(&self, role: Option<&RolePath>, kind: &Kind) -> u64 {
        let own = self
            .tasks
            .iter()
            .filter(|it| role.is_none_or(|role| it.job.role().is_within(role)));
        own.map(|task| task.charge.get(kind)).sum()
    }

    /// The idle reserves of a role's descendants. Nested ones count twice, which only makes the
    /// judges more lenient.
    pub(super) fn reserved(&self, top: Option<&RolePath>, kind: &Kind) -> u64 {
        let idle = self.site.roles.iter().filter_map(|(path, role)| {
            let reserve = role.quota.reserve.get(kind)?;
            let is_below = top.is_none_or(|top| path != top && path.is_within(top));
            is_below.then(|| reserve.saturating_sub(self.used(Some(path), kind)))
        });
        idle.sum()
    }

    /// Whether the limits, reserves and licences that concern one of its tasks hold.
    pub(super) fn is_within_bounds(&self, task: &Task) -> bool {
        task.charge.iter().all(|(kind, _)| {
            let fits = |role, max: u64| self.used(role, kind) + self.reserved(role, kind) <= max;
            let is_pooled = matches!(kind, Kind::Counted(_)) || self.reserved(None, kind) > 0;
            (!is_pooled || fits(None, self.site.capacity.get(kind)))
                && self.site.path(task.job.role()).all(|(path, role)| {
                    let limit = role.quota.limit.get(kind);
                    limit.is_none_or(|limit| fits(Some(path), *limit))
                })
        })
    }

    /// One more task of a job on a node, if it fits there and its constraints allow it.
    fn fit_task(&self, job: &Rc<Job>, id: AgentId) -> Option<Rc<Task>> {
        let (node, claim) = (&self.site.nodes[&id], &job.work.claim);
        let constraints = &claim.terms.constraints;
        let neighbours = |label: &str| {
            let value = |id| self.site.nodes.get(id)?.inventory.labels.get(label);
            let own = value(&id)?;
            Some(
                self.members(job)
                    .filter(|it| value(&it.node) == Some(own))
                    .count(),
            )
        };
        let mut together = constraints.together.iter().filter(|level| level.required);
        let mut spread = constraints.spread.iter().filter(|spread| spread.most > 0);
        let is_allowed = node.is_schedulable
            && constraints.admit(&node.inventory.labels)
            && together.all(|it| neighbours(&it.label) == Some(self.members(job).count()))
            && spread.all(|it| neighbours(&it.label).is_some_and(|count| count < it.most as usize));
        let mut free = is_allowed.then(|| node.inventory.total.clone())?;
        for task in self.tasks.iter().filter(|task| task.node == id) {
            free.saturating_subtract(&task.resources);
        }
        let free = constraints.suitable(&claim.shape, &free, &node.inventory.devices);
        Some(Rc::new(Task::new(job, id, fit(&claim.shape, &free).ok()?)))
    }

    /// Starts up to `max` tasks of a job and returns them. A gang gets its minimum or nothing.
    pub(super) fn start(&mut self, job: &Rc<Job>, max: usize, may_join: Filter<'_>) -> Tasks {
        let (before, min) = (self.tasks.len(), self.next_size(job));
        let nodes = self.site.nodes.keys();
        // The first task of a gang may choose a rack in which the others do not fit.
        let is_tied = !job.work.claim.terms.constraints.together.is_empty();
        for first in 0..if is_tied { nodes.len() } else { 1 } {
            for node in nodes.clone().skip(first) {
                while self.tasks.len() - before < max
                    && let Some(task) = self.fit_task(job, *node).filter(|it| may_join(self, it))
                {
                    self.tasks.push(Rc::clone(&task));
                    if !self.is_within_bounds(&task) {
                        self.tasks.pop();
                        break;
                    }
                }
            }
            if self.tasks.len() - before >= min {
                break;
            }
            self.tasks.truncate(before);
        }
        self.tasks[before..].to_vec()
    }

    /// Whether a job's next task, or its gang, could start without a victim.
    pub(super) fn has_room_for(mut self, job: &Rc<Job>) -> bool {
        !self
            .start(job, self.next_size(job), &|_, _| true)
            .is_empty()
    }
}
