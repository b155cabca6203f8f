//! Judges that owners get what they own on time.

use std::cell::OnceCell;
use std::rc::Rc;

use mete_model::quota::ReclaimPolicy;
use mete_model::{RolePath, Span};

use super::allocation::Allocation;
use super::history::{Frame, History, Job, Task, Tasks, Waiting, describe};
use super::ownership::Fractions;

pub(super) fn check(history: &History) -> Option<String> {
    let mut owners = history.frames.last()?.site.roles.keys();
    owners.find_map(|owner| late_return(history, owner))
}

/// A return is late if a role could have had more at some time, does not reach that amount within
/// its grace, and the same jobs could start all along.
fn late_return(history: &History, owner: &RolePath) -> Option<String> {
    let cache = vec![OnceCell::new(); history.frames.len()];
    let due = |index: usize| {
        let frame = &history.frames[index];
        cache[index]
            .get_or_init(|| due_tasks(frame, owner, frame.at))
            .as_ref()
    };
    history.frames.iter().enumerate().find_map(|(index, first)| {
        let allowed = history.return_time(&first.site, owner);
        let window = history.window(index, allowed)?;
        let mut indexes = (index..index + window.len()).rev();
        if !Rc::ptr_eq(&first.site, &window.last()?.site) || indexes.any(|it| due(it).is_none()) {
            return None;
        }
        let tasks = due(index)?;
        let full = Allocation::of(first).with(tasks);
        let is_short = |frame: &Frame| {
            full.leading_kinds(&tasks[0]).into_iter().all(|kind| {
                let owned = |all: &Allocation<'_>| all.covered(owner).owned(owner, kind, Fractions::Exact);
                owned(&Allocation::of(frame)) < owned(&full)
            })
        };
        let is_late = window.iter().all(is_short)
            && window.iter().rev().all(|it| due_tasks(it, owner, first.at).is_some());
        is_late.then(|| {
            format!(
                "at {}, ending borrowed work would have let {owner} start {}; it still waits {allowed} later",
                first.at,
                describe(&first.site, tasks)
            )
        })
    })
}

/// Tasks within a role's guarantee, of jobs submitted by some time, that could start if borrowed
/// work ended. The tickets of other owners go first, and so do those of later jobs that would preempt
/// these tasks by band.
fn due_tasks(frame: &Frame, owner: &RolePath, submitted: Span) -> Option<Tasks> {
    let site = &frame.site;
    if site.roles.get(owner)?.guarantee.is_zero() {
        return None;
    }
    // A ticket whose node fails starts over.
    if site.nodes.values().any(|it| it.is_silent) {
        return None;
    }
    let may_reclaim = |Waiting { job, .. }: &&Waiting| {
        job.role().is_within(owner)
            && job.submitted <= submitted
            && site.roles[job.role()].quota.reclaim != ReclaimPolicy::Never
            && (job.role() == owner || !job.work.claim.terms.no_reclaim)
            && !is_borrowed_gang(frame, job, owner)
    };
    let queue: Vec<&Waiting> = frame.waiting.iter().filter(may_reclaim).collect();
    let overtakes = |job: &Job| {
        job.submitted > submitted
            && queue.iter().all(|it| {
                it.job.role() == job.role()
                    && it.job.work.claim.terms.band < job.work.claim.terms.band
            })
    };
    let all = Allocation::after(frame, |it| {
        it.is_for_guarantee() && !it.job.role().is_within(owner) || overtakes(&it.job)
    });
    let mut leaving = frame.running.clone();
    leaving.retain(|it| it.job.role().is_within(owner) && !all.tasks.contains(it));
    let search = Search {
        all,
        leaving,
        owner,
        queue,
    };
    Some(search.start(&search.all.borrowed_from(owner))).filter(|it| !it.is_empty())
}

/// Whether a job is a running gang whose minimum `owner` does not cover. Stability goes before its
/// growth: a higher band would end a borrowed member, and the gang would take that room back.
fn is_borrowed_gang(frame: &Frame, job: &Job, owner: &RolePath) -> bool {
    let (all, min) = (Allocation::of(frame), job.work.claim.terms.min as usize);
    min > 1 && all.members(job).count() >= min && all.covered(owner).members(job).count() < min
}

struct Search<'a> {
    all: Allocation<'a>,
    /// The owner's tasks that those tickets end. It may not end them sooner, so they still use its limits.
    leaving: Tasks,
    owner: &'a RolePath,
    queue: Vec<&'a Waiting>,
}

impl Search<'_> {
    /// The entitled tasks that start, in queue order, once these victims have ended.
    fn start(&self, victims: &[Rc<Task>]) -> Tasks {
        let mut all = self.all.without(victims);
        let started = self.queue.iter().flat_map(|waiting| {
            all.start(&waiting.job, waiting.tasks, &|all, task| {
                let with_all = || all.with(&self.leaving).with(std::slice::from_ref(task));
                all.is_entitled(self.owner, task)
                    && (self.leaving.is_empty() || with_all().is_within_bounds(task))
            })
        });
        started.collect()
    }
}
