//! Judges that owners get what they own on time, and keep it.

use std::cell::OnceCell;
use std::rc::Rc;

use mete_model::quota::{Cause, Charge, ReclaimPolicy};
use mete_model::{RolePath, Span};

use super::allocation::Allocation;
use super::history::{Frame, History, Job, Task, Tasks, Ticket, Waiting, describe, total};
use super::ownership::Fractions;

pub(super) fn check(history: &History) -> Option<String> {
    let lost = history
        .new_tickets()
        .find_map(|(frame, it)| takes_owned_work(frame, &frame.own_part(it)));
    let mut owners = history.frames.last()?.site.roles.keys();
    lost.or_else(|| owners.find_map(|owner| late_return(history, owner)))
}

/// Only another owner may take work that is within a guarantee.
fn takes_owned_work(frame: &Frame, ticket: &Ticket) -> Option<String> {
    let is_by_borrower = !ticket.is_for_guarantee() && ticket.cause != Cause::Move;
    if !is_by_borrower || !frame.site.guarantees_fit(&Charge::default()) {
        return None;
    }
    let all = Allocation::of(frame);
    let mut groups = ticket.victims.iter().map(|victim| all.group(victim));
    let owned = groups.find(|group| all.is_owned(group, Some(ticket.job.role())))?;
    Some(format!(
        "at {}, {} preempts {} by rule {}, although that work is owned",
        frame.at,
        ticket.job.id(),
        describe(&frame.site, &owned),
        ticket.cause
    ))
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
                let owned = |all: &Allocation<'_>| all.owned(owner, kind, Fractions::Exact);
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
    if site.roles.get(owner)?.guarantee.is_zero() || !site.guarantees_fit(&Charge::default()) {
        return None;
    }
    let may_reclaim = |Waiting { job, .. }: &&Waiting| {
        job.role().is_within(owner)
            && job.submitted <= submitted
            && site.roles[job.role()].quota.reclaim != ReclaimPolicy::Never
            && (job.role() == owner || !job.work.claim.terms.no_reclaim)
    };
    let queue: Vec<&Waiting> = frame.waiting.iter().filter(may_reclaim).collect();
    let overtakes = |job: &Job| {
        job.submitted > submitted
            && queue.iter().all(|it| {
                it.job.role() == job.role()
                    && it.job.work.claim.terms.band < job.work.claim.terms.band
            })
    };
    let search = Search {
        all: Allocation::after(frame, |it| {
            it.is_for_guarantee() && !it.job.role().is_within(owner) || overtakes(&it.job)
        }),
        owner,
        queue,
    };
    let mut foreign = search.all.tasks.clone();
    foreign.retain(|task| search.is_foreign(task));
    if search.start(&foreign).is_empty() {
        return None;
    }
    search.with_victims(&[]).or_else(|| {
        let mut groups = foreign.iter().map(|task| search.all.group(task));
        groups.find_map(|group| search.with_partly_borrowed(&group))
    })
}

struct Search<'a> {
    all: Allocation<'a>,
    owner: &'a RolePath,
    queue: Vec<&'a Waiting>,
}

impl Search<'_> {
    fn is_foreign(&self, task: &Task) -> bool {
        task.run.is_some() && !task.job.role().is_within(self.owner)
    }

    /// The entitled tasks that start, in queue order, once these victims have ended.
    fn start(&self, victims: &[Rc<Task>]) -> Tasks {
        let mut all = self.all.without(victims);
        let started = self.queue.iter().flat_map(|waiting| {
            all.start(&waiting.job, waiting.tasks, &|all, task| {
                all.is_entitled(self.owner, task)
            })
        });
        started.collect()
    }

    /// What starts if `first` ends, and any borrowed work with it.
    fn with_victims(&self, first: &[Rc<Task>]) -> Option<Tasks> {
        let accepted = self.all.losses(first, Some(self.owner));
        let sets = self.all.victim_sets(first, |victims| {
            victims.iter().all(|task| self.is_foreign(task))
                && self.all.losses(victims, Some(self.owner)) == accepted
        });
        sets.map(|victims| self.start(&victims))
            .find(|tasks| !tasks.is_empty())
    }

    /// A task or gang that partly borrows goes if the owner gains at least what its role loses.
    fn with_partly_borrowed(&self, group: &[Rc<Task>]) -> Option<Tasks> {
        let (site, job) = (self.all.site, &group[0].job);
        let (losses, held) = (self.all.losses(group, Some(self.owner)), total(group));
        if losses.is_empty()
            || losses
                .iter()
                .any(|((_, kind), loss)| *loss >= held.get(kind))
            || job.work.claim.terms.no_reclaim
            || site
                .path(job.role())
                .any(|(_, role)| role.quota.strict_owner)
        {
            return None;
        }
        let tasks = self.with_victims(group)?;
        let insists = tasks.iter().all(|task| site.roles[task.job.role()].insists);
        let is_worth_it = losses.iter().all(|((_, kind), loss)| {
            let owned = |all: &Allocation<'_>| all.owned(self.owner, kind, Fractions::Exact);
            let gain = owned(&self.all.with(&tasks)) - owned(&self.all);
            gain >= if insists { 1 } else { *loss }
        });
        is_worth_it.then_some(tasks)
    }
}
