//! Judges that waiting reasons and quota plans agree with what happens.

use std::collections::BTreeSet;
use std::rc::Rc;

use mete_model::quota::Charge;
use mete_model::{Code, RunId};

use super::allocation::Allocation;
use super::history::{Frame, History, SLACK, Task, Waiting};

pub(super) fn check(history: &History) -> Option<String> {
    let mut settled = history
        .changes()
        .filter(|(it, next)| next.at.0 - it.at.0 > SLACK.0);
    let wrong = settled.find_map(|(frame, _)| {
        frame.waiting.iter().find_map(|it| {
            let fact = contradiction(frame, it)?;
            Some(format!(
                "at {}, {} waits with {}, but {fact}",
                frame.at,
                it.job.id(),
                it.reason
            ))
        })
    });
    let mut plans = history.plans.iter();
    wrong.or_else(|| plans.find_map(|(index, victims)| wrong_plan(history, *index, victims)))
}

/// A fact that rules out a job's waiting reason.
fn contradiction(frame: &Frame, Waiting { job, reason, .. }: &Waiting) -> Option<&'static str> {
    let site = &frame.site;
    let mut all = Allocation::of(frame)
        .with(&frame.stopping)
        .with(&frame.lent);
    all.tasks
        .extend(frame.tickets.iter().flat_map(|it| it.slots.clone()));
    let has_ticket = || frame.tickets.iter().any(|it| it.job.role() == job.role());
    let has_rival = || {
        let jobs = all.tasks.iter().map(|it| &it.job);
        let mut jobs = jobs.chain(frame.waiting.iter().map(|it| &it.job));
        jobs.any(|other| other.role() != job.role())
            || job.work.claim.terms.no_reclaim
            || site
                .roles
                .values()
                .any(|role| !role.quota.reserve.is_empty())
    };
    let has_strict_owner = || {
        let paths = all.tasks.iter().flat_map(|task| site.path(task.job.role()));
        { paths }.any(|(_, role)| role.quota.strict_owner)
    };
    let reaches_limit = || {
        let task = Charge::of_shape(&job.work.claim.shape);
        let tasks = Allocation::of(frame).next_size(job) as u64;
        site.path(job.role()).any(|(path, role)| {
            role.quota.limit.iter().any(|(kind, limit)| {
                let want = task.get(&super::site::class_of(kind).unwrap_or_else(|| kind.clone()));
                all.used(Some(path), kind) + all.reserved(Some(path), kind) + want * tasks > *limit
            })
        })
    };
    let unless = |codes: &[Code], holds: &dyn Fn() -> bool, fact| {
        (codes.contains(reason) && !holds()).then_some(fact)
    };
    let is_full = || {
        let tasks = Allocation::of(frame).next_size(job);
        all.clone().start(job, tasks, &|_, _| true).len() < tasks
    };
    let never_fits = || !Allocation::empty(site).has_room_for(job);
    [
        unless(&[Code::NoCapacity, Code::NoShape], &is_full, "it fits now"),
        unless(
            &[Code::Infeasible, Code::NoAgents],
            &never_fits,
            "it fits the cluster",
        ),
        unless(&[Code::QuotaLimit], &reaches_limit, "no limit is reached"),
        unless(
            &[Code::FairWait, Code::QuotaBorrowExhausted],
            &has_rival,
            "its role has no rival",
        ),
        unless(
            &[Code::LumpBlocked],
            &has_strict_owner,
            "no possible victim is a strict owner",
        ),
        unless(
            &[Code::Reclaiming, Code::Earmarked],
            &has_ticket,
            "its role has no ticket",
        ),
        unless(
            &[Code::NotDecided, Code::Offered, Code::NothingWaits],
            &|| false,
            "the cluster has settled",
        ),
    ]
    .into_iter()
    .find_map(|fact| fact)
}

/// Compares a plan with the real victims, if the change alone has run its course. A plan does not
/// name the victims of fair share.
fn wrong_plan(history: &History, index: usize, planned: &BTreeSet<RunId>) -> Option<String> {
    let (before, later) = (&history.frames[index - 1], &history.frames[index..]);
    let frames = later
        .chunk_by(|one, other| one.epoch == other.epoch)
        .next()?;
    let (first, last) = (frames.first()?, frames.last()?);
    let quiet = later.get(frames.len()).unwrap_or(last).at.0 - first.at.0;
    let delays = first.site.roles.values().map(|role| {
        let is_limited = !role.quota.limit.is_empty();
        role.quota.grace.0
            + if is_limited {
                role.quota.limit_delay.0
            } else {
                0
            }
    });
    let mut tickets = frames.iter().flat_map(|frame| &frame.tickets);
    if quiet < delays.max()? + SLACK.0
        || first.at.0 - before.at.0 <= SLACK.0
        || [before, last]
            .iter()
            .any(|it| it.is_preempting || !it.stopping.is_empty())
        || tickets.any(|ticket| ticket.cause.is_fair())
    {
        return None;
    }
    before.running.iter().find_map(|task| {
        let (run, _) = task.run.as_ref()?;
        let is_of_task = |it: &Rc<Task>| Rc::ptr_eq(&it.job, &task.job) && it.node == task.node;
        let fault = match (planned.contains(run), last.running.contains(task)) {
            (true, true) => "names a task that survives",
            // A suspended task resumes or restarts by its own rule, whatever the quota does.
            (false, false) if before.lent.iter().any(is_of_task) => return None,
            (false, false) => "omits a victim",
            (true, false) | (false, true) => return None,
        };
        Some(format!(
            "the plan of the quota change at {} {fault}: {run}",
            first.at
        ))
    })
}
