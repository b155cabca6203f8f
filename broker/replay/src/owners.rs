//! Finds the owners' jobs and the late returns, from guarantees and times alone.
//!
//! A job is an owner's if, at its submission, it fits a guarantee of its role or an ancestor
//! together with all earlier unfinished jobs there. GPUs count if it has any, and otherwise CPUs.
//! Its return is late if it has not started shortly after its role's grace period, although the
//! running jobs still leave room for it in that guarantee.

use mete_model::quota::{Charge, Kind};
use mete_model::{Code, RolePath, Span};

use crate::schedule::{End, Schedule};
use crate::trace::{Job, Size};

/// The time after the grace period for planning, and for the victims to stop.
const TOLERANCE: Span = Span::seconds(30);

/// How a job relates to the guarantees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Ownership {
    Borrower,
    Owner,
    LateOwner,
}

/// The events of one instant apply in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    Start,
    Stop,
    Leave,
    Submit,
    Overdue,
}

/// How much of a kind a job asks for.
fn amount(size: &Size, kind: &Kind) -> u64 {
    match (kind, &size.gpus) {
        (Kind::Cpu, _) => size.cpu.0,
        (Kind::Memory, _) => size.memory.0,
        (Kind::Device(class), Some((own, milli))) if own.is_within(class) => *milli,
        _ => 0,
    }
}

/// The kind by which a job is measured against a guarantee. Its GPU model matters only if the
/// guarantee names models.
fn leading_kind<'a>(size: &Size, guarantee: &'a Charge) -> Option<&'a Kind> {
    let kinds = || guarantee.iter().map(|(kind, _)| kind);
    let Some((class, _)) = &size.gpus else {
        return kinds().find(|kind| **kind == Kind::Cpu);
    };
    let has_models =
        kinds().any(|kind| matches!(kind, Kind::Device(it) if it.as_str().starts_with("gpu/")));
    let name = if has_models { class.as_str() } else { "gpu" };
    kinds().find(|kind| matches!(kind, Kind::Device(it) if it.as_str() == name))
}

/// The ownership of each job.
pub(crate) fn classify(jobs: &[Job], schedule: &Schedule) -> Vec<Ownership> {
    let mut result = vec![Ownership::Borrower; jobs.len()];
    for (role, (guarantee, _)) in schedule.roles.iter().filter(|(_, it)| !it.0.is_zero()) {
        let events = events(jobs, schedule, role);
        for (kind, max) in guarantee.iter() {
            let (mut unfinished, mut running, max) = (0, 0, i128::from(max));
            let mut is_owned = vec![false; jobs.len()];
            for &(_, event, index) in &events {
                let size = &jobs[index].size;
                let amount = i128::from(amount(size, kind));
                match event {
                    Event::Start => running += amount,
                    Event::Stop => running -= amount,
                    Event::Leave => unfinished -= amount,
                    Event::Submit => {
                        unfinished += amount;
                        if unfinished <= max && leading_kind(size, guarantee) == Some(kind) {
                            is_owned[index] = true;
                            result[index] = result[index].max(Ownership::Owner);
                        }
                    }
                    Event::Overdue if is_owned[index] && running + amount <= max => {
                        result[index] = Ownership::LateOwner
                    }
                    Event::Overdue => {}
                }
            }
        }
    }
    result
}

/// What happened to the jobs in a role's subtree, in order. Jobs that can never run are left out.
fn events(jobs: &[Job], schedule: &Schedule, role: &RolePath) -> Vec<(Span, Event, usize)> {
    let mut events = Vec::new();
    for (index, (job, history)) in jobs.iter().zip(&schedule.jobs).enumerate() {
        if !job.role.is_within(role)
            || matches!(
                history.end,
                End::Refused(_) | End::Unfinished(Code::Infeasible)
            )
        {
            continue;
        }
        events.push((job.submitted, Event::Submit, index));
        events.extend(history.ended().map(|at| (at, Event::Leave, index)));
        for attempt in &history.attempts {
            events.extend([
                (attempt.started, Event::Start, index),
                (attempt.ended, Event::Stop, index),
            ]);
        }
        let grace = schedule
            .roles
            .get(&job.role)
            .map_or(0, |(_, grace)| grace.0);
        let due = Span(job.submitted.0 + grace + TOLERANCE.0);
        if history
            .attempts
            .first()
            .is_none_or(|first| first.started > due)
        {
            events.push((due, Event::Overdue, index));
        }
    }
    events.sort_unstable();
    events
}
