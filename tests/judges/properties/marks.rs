//! Judges the marks that say which tasks are owned: they fit the guarantees, leave none of them
//! unused, and stay where they are.

use std::rc::Rc;

use mete_model::RolePath;

use super::allocation::Allocation;
use super::history::{Frame, History, SLACK, Task, Tasks, describe, total};

pub(super) fn check(history: &History) -> Option<String> {
    history.changes().find_map(|(frame, next)| {
        let is_settled = next.at.0 - frame.at.0 > SLACK.0;
        let fault = is_settled
            .then(|| excess(frame).or_else(|| unused(frame)))
            .flatten();
        let fault = fault
            .or_else(|| lost(frame, next))
            .or_else(|| in_the_way(frame, next))
            .or_else(|| passed_over(frame, next))?;
        Some(format!("at {}, {fault}", frame.at))
    })
}

fn is_noticed(frame: &Frame, task: &Rc<Task>) -> bool {
    frame.tickets.iter().any(|it| it.victims.contains(task))
}

/// A role that covers more than its guarantee, in every kind by which it could own a task.
fn excess(frame: &Frame) -> Option<String> {
    let (all, site) = (Allocation::of(frame), &frame.site);
    frame.running.iter().find_map(|task| {
        let owner = all
            .mark(task)
            .filter(|it| site.nodes[&task.node].owner.as_ref() != Some(it))?;
        let (leads, guarantee) = (all.leading_kinds(task), &site.roles[owner].guarantee);
        // Tasks that are owned by other kinds may have started later.
        let peers = frame.running.iter().filter(|it| {
            all.mark(it).is_some_and(|mark| mark.is_within(owner))
                && all.leading_kinds(it) == leads
                && site.nodes[&it.node].owner.is_none()
        });
        let peers: Tasks = peers.cloned().collect();
        let may_exceed = peers.iter().any(|it| {
            it.job.work.claim.terms.no_reclaim
                || site
                    .path(it.job.role())
                    .any(|(_, role)| role.quota.strict_owner)
        });
        let fits = leads
            .iter()
            .any(|kind| total(&peers).get(kind) <= guarantee.get(kind));
        (!fits && !may_exceed).then(|| {
            format!(
                "{owner} covers {}, beyond its guarantee",
                describe(site, &peers)
            )
        })
    })
}

/// A borrowed task that fits what is left of a guarantee. A ticket that has begun to end its victims
/// ends the others too, so a mark would only promise them a safety that they do not have.
fn unused(frame: &Frame) -> Option<String> {
    let (all, site) = (Allocation::of(frame), &frame.site);
    frame
        .running
        .iter()
        .filter(|it| all.mark(it).is_none())
        .find_map(|task| {
            // The minimum of a gang has one mark.
            let members: Tasks = all.members(&task.job).cloned().collect();
            let min = task.job.work.claim.terms.min as usize;
            let is_single =
                min <= 1 || members.iter().filter(|it| all.mark(it).is_some()).count() >= min;
            let unit = if is_single {
                vec![Rc::clone(task)]
            } else {
                members
            };
            let mut begun = frame.tickets.iter().filter(|it| it.has_begun);
            if begun.any(|ticket| unit.iter().any(|it| ticket.victims.contains(it)))
                || unit.iter().any(|it| site.nodes[&it.node].owner.is_some())
            {
                return None;
            }
            let fits = |owner: &&RolePath| {
                let mut left = all.without(&unit);
                unit.iter().all(|task| {
                    let is_entitled = left.is_entitled(owner, task);
                    left.tasks.push(Rc::new(Task::new(
                        &task.job,
                        task.node,
                        task.resources.clone(),
                    )));
                    is_entitled
                })
            };
            let owner = site.path(task.job.role()).map(|it| it.0).find(fits)?;
            Some(format!(
                "{} is borrowed, but fits the guarantee of {owner}",
                describe(site, &unit)
            ))
        })
}

/// A task that loses the mark of its own role, although no higher band has taken it. Nodes may fail meanwhile.
fn lost(frame: &Frame, next: &Frame) -> Option<String> {
    let (before, after) = (Allocation::of(frame), Allocation::of(next));
    let owners =
        |it: &Frame| Vec::from_iter(it.site.nodes.values().map(|it| it.owner.clone())).into_iter();
    let staying = frame.running.iter().filter(|it| next.running.contains(it));
    staying
        .filter(|_| frame.site.roles == next.site.roles && owners(frame).eq(owners(next)))
        .find_map(|task| {
            let (role, terms) = (task.job.role(), &task.job.work.claim.terms);
            // A child's guarantee goes before its parent's own work, and a fraction counts as more when
            // its neighbours leave.
            let takes_mark = |it: &Rc<Task>| {
                after.mark(it).is_some_and(|it| it.is_within(role))
                    && (it.job.work.claim.terms.band > terms.band
                        || it.job.work.claim.terms.no_reclaim
                        || it.job.role() != role
                        || it.has_fraction())
            };
            let is_lost = before.mark(task) == Some(role)
                && after.mark(task) != Some(role)
                && !task.has_fraction()
                && before.members(&task.job).count() == after.members(&task.job).count()
                && !next.running.iter().any(takes_mark);
            is_lost.then(|| {
                format!(
                    "{} loses its mark",
                    describe(&frame.site, std::slice::from_ref(task))
                )
            })
        })
}

/// A task that becomes owned where it keeps other roles from their GPUs.
fn in_the_way(frame: &Frame, next: &Frame) -> Option<String> {
    let (before, mut after) = (Allocation::of(frame), Allocation::of(next));
    // A task that only an ancestor covers gives way to that ancestor's other children.
    after
        .tasks
        .retain(|it| next.marks.get(&it.run.as_ref().expect("a run").0) == Some(it.job.role()));
    let is_alone = frame.running.iter().all(|it| next.running.contains(it));
    let task = after.tasks.iter().filter(|_| is_alone).find(|task| {
        before.mark(task).is_none()
            && !task.job.work.claim.terms.no_reclaim
            // It shares the mark of its role's other fractions on that device.
            && !task.has_fraction()
            && next.site.nodes[&task.node].owner.is_none()
            && next.site.nodes.values().all(|it| it.is_schedulable)
            && !(after.without(std::slice::from_ref(task)))
                .leaves_gpus_usable(task.job.role(), task)
    })?;
    let task = describe(&next.site, std::slice::from_ref(task));
    Some(format!(
        "{task} becomes owned in the way of other roles' GPUs"
    ))
}

/// A guarantee that passes to a borrowed task, although an equal one has done more work.
fn passed_over(frame: &Frame, next: &Frame) -> Option<String> {
    let (before, after) = (Allocation::of(frame), Allocation::of(next));
    let borrowed = frame.running.iter().filter(|it| {
        before.mark(it).is_none()
            && next.running.contains(it)
            && it.job.work.claim.terms.min <= 1
            && !it.has_fraction()
            && next.site.nodes[&it.node].owner.is_none()
    });
    let (owned, others): (Vec<_>, Vec<_>) = borrowed.partition(|it| after.mark(it).is_some());
    let started = |task: &Task| task.run.as_ref().map(|it| it.1);
    owned.iter().find_map(|task| {
        let older = others.iter().find(|it| {
            (it.job.role(), it.job.work.claim.terms.band, &it.charge)
                == (
                    task.job.role(),
                    task.job.work.claim.terms.band,
                    &task.charge,
                )
                && started(it) < started(task)
                && !is_noticed(frame, it)
        })?;
        Some(format!(
            "{} becomes owned before the older {}",
            task.job.id(),
            older.job.id()
        ))
    })
}
