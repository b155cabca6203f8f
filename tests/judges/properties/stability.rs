//! Judges that a cluster settles while its demand, nodes and roles stay the same.

use std::collections::BTreeMap;

use mete_model::Span;

use super::history::{Frame, History, SLACK, Ticket};

/// A task may restart beside further borrowers, and meet each waiting owner in turn.
const MAX_PREEMPTIONS: usize = 4;

/// A notice this soon after a task's start counts as immediate.
const AT_ONCE: Span = Span::minutes(1);

pub(super) fn check(history: &History) -> Option<String> {
    let mut epochs = history
        .frames
        .chunk_by(|one, other| one.epoch == other.epoch);
    epochs.find_map(endless_preemption).or_else(|| {
        history.new_tickets().find_map(|(frame, ticket)| {
            futile_start(history, frame, ticket).or_else(|| futile_ticket(history, frame, ticket))
        })
    })
}

fn endless_preemption(frames: &[Frame]) -> Option<String> {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    let preempted = frames.iter().flat_map(|frame| &frame.preempted);
    for (run, _) in preempted.filter_map(|(task, _)| task.run.as_ref()) {
        *counts.entry(&run.task).or_default() += 1;
    }
    let (task, count) = counts
        .into_iter()
        .find(|(_, count)| *count > MAX_PREEMPTIONS)?;
    Some(format!(
        "{task} is preempted {count} times after {}, with constant demand",
        frames[0].at
    ))
}

/// A victim that started while the claimant was waiting already.
fn futile_start(history: &History, frame: &Frame, ticket: &Ticket) -> Option<String> {
    ticket.victims.iter().find_map(|victim| {
        let (run, started) = victim.run.as_ref()?;
        let first = history
            .frames
            .iter()
            .position(|it| it.running.contains(victim))?;
        let mut since = history.frames[first..]
            .iter()
            .take_while(|it| it.ticket(ticket.id).is_none());
        let mut preempted = history.frames.iter().flat_map(|it| &it.preempted);
        let is_futile = history.frames[first].epoch == frame.epoch
            && frame.at.0 - started.0 <= AT_ONCE.0
            && history.frames[first.checked_sub(1)?].waits(&ticket.job)
            && since.all(|it| it.waits(&ticket.job))
            && preempted.any(|(task, by)| task == victim && by.ticket == ticket.id);
        let job = ticket.job.id();
        is_futile.then(|| {
            format!("at {started}, {run} starts while {job} waits, and is preempted for it")
        })
    })
}

/// A ticket that closes without a start, and is followed at once by another for the same job.
fn futile_ticket(history: &History, frame: &Frame, ticket: &Ticket) -> Option<String> {
    let frames = history
        .frames
        .iter()
        .skip_while(|it| it.ticket(ticket.id).is_none());
    let mut frames = frames.take_while(|it| it.epoch == frame.epoch);
    let closed = frames.clone().find(|it| it.ticket(ticket.id).is_none())?;
    let mut own = closed
        .running
        .iter()
        .filter(|task| task.job.role() == ticket.job.role());
    if own.any(|task| !frame.running.contains(task)) {
        return None;
    }
    let repeats = |it: &Ticket| it.job.id() == ticket.job.id() && frame.ticket(it.id).is_none();
    let soon = closed.at..=Span(closed.at.0 + SLACK.0);
    let next = frames.find(|it| soon.contains(&it.at) && it.tickets.iter().any(repeats))?;
    Some(format!(
        "{} starts nothing for {}, and is repeated at {}",
        ticket.id,
        ticket.job.id(),
        next.at
    ))
}
