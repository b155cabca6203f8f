//! Judges that each victim is needed, and that no better victims would do.

use std::rc::Rc;

use super::allocation::Allocation;
use super::history::{Frame, History, Task, Tasks, Ticket, describe, total};

/// Starts a ticket's tasks anywhere; `None` unless all fit. An owner's tasks must stay owned.
pub(super) fn serve(all: &mut Allocation<'_>, ticket: &Ticket) -> Option<Tasks> {
    let tasks = all.start(&ticket.job, ticket.slots.len(), &|all, task| {
        let mut owners = all.site.path(task.job.role());
        !ticket.is_for_guarantee() || owners.any(|(owner, _)| all.is_entitled(owner, task))
    });
    (tasks.len() == ticket.slots.len()).then_some(tasks)
}

/// No victim is signalled without which all open tickets could be served by their deadlines.
pub(super) fn check_necessity(history: &History) -> Option<String> {
    history.changes().find_map(|(before, frame)| {
        let mut tickets: Vec<&Ticket> = before.tickets.iter().collect();
        tickets.sort_by_key(|ticket| ticket.deadline);
        frame.preempted.iter().find_map(|(victim, reclaimed)| {
            // The rest of a gang ends with its victims, also on a node that no ticket can wait for.
            before
                .ticket(reclaimed.ticket)
                .filter(|it| it.victims.contains(victim))?;
            let spared = survivors(before, victim);
            // A killed task keeps its quota and licences while its node is unreachable.
            let mut stuck = before.stopping.clone();
            stuck.retain(|it| {
                before
                    .site
                    .nodes
                    .get(&it.node)
                    .is_none_or(|it| !it.is_reachable)
            });
            let (mut all, mut started) = (Allocation::of(before).with(&stuck), Vec::new());
            for due in tickets.chunk_by(|one, other| one.deadline == other.deadline) {
                let ends = |task| due.iter().any(|it| it.victims.contains(task));
                let ended = before
                    .running
                    .iter()
                    .filter(|it| ends(*it) && !spared.contains(it));
                all = all.without(&ended.cloned().collect::<Tasks>());
                for ticket in due {
                    started.extend(serve(&mut all, ticket)?);
                }
            }
            Some(format!(
                "at {}, {} is signalled, although all tickets could be served without that: {}",
                frame.at,
                describe(&before.site, &spared),
                describe(&before.site, &started)
            ))
        })
    })
}

/// The fewest victims that must be spared for one to survive: a gang needs its minimum.
fn survivors(frame: &Frame, victim: &Rc<Task>) -> Tasks {
    let all = Allocation::of(frame);
    let is_victim = |task: &&Rc<Task>| frame.tickets.iter().any(|it| it.victims.contains(task));
    let others: Tasks = all
        .members(&victim.job)
        .filter(is_victim)
        .cloned()
        .collect();
    let needed = all.without(&others).next_size(&victim.job);
    let others = others.iter().filter(|task| *task != victim);
    [victim]
        .into_iter()
        .chain(others)
        .take(needed)
        .cloned()
        .collect()
}

/// An owner's ticket takes tasks that nobody covers first, then lower bands, then the least work.
pub(super) fn check_order(history: &History) -> Option<String> {
    history.new_tickets().find_map(|(frame, ticket)| {
        if !ticket.is_for_guarantee() {
            return None;
        }
        let ticket = &frame.own_part(ticket);
        // Tickets that share its victims could not be carried out without it.
        let shares = |other: &Ticket| other.victims.iter().any(|it| ticket.victims.contains(it));
        let all = Allocation::after(frame, |other| other.id != ticket.id && !shares(other));
        // Its victims are then needed only together with those tickets, which Necessity judges.
        if serve(&mut all.clone(), ticket).is_some() {
            return None;
        }
        // A role's jobs are planned together, so other victims must do for all that share these.
        let would_do = |victims: &[Rc<Task>]| {
            let mut peers = frame.tickets.iter().filter(|it| {
                it.is_for_guarantee() && it.job.role() == ticket.job.role() && shares(it)
            });
            let named = peers.clone().flat_map(|it| &it.victims);
            let others = named.filter(|it| !ticket.victims.contains(it));
            let mut left = all.without(&others.chain(victims).cloned().collect::<Tasks>());
            serve(&mut all.without(victims), ticket).is_some()
                && peers.all(|it| serve(&mut left, it).is_some())
        };
        let (why, better) = better_victims(&all, ticket, would_do)
            .or_else(|| cheaper_victims(&all, ticket, would_do))?;
        Some(format!(
            "at {}, {} preempts {}, although {why} would do, out of {}",
            frame.at,
            ticket.job.id(),
            describe(&frame.site, &ticket.victims),
            describe(&frame.site, &better)
        ))
    })
}

/// Victims that come before the ticket's dearest one: by their marks or bands.
fn better_victims(
    all: &Allocation<'_>,
    ticket: &Ticket,
    would_do: impl Fn(&[Rc<Task>]) -> bool,
) -> Option<(&'static str, Tasks)> {
    let rank = |task: &Rc<Task>| {
        let band = task.job.work.claim.terms.band;
        (all.mark(task).is_some(), band)
    };
    let dearest = ticket.victims.iter().map(rank).max()?;
    let mut better = all.borrowed_for(&ticket.job, ticket.slots.len());
    better.retain(|it| all.members(&it.job).all(|it| rank(it) < dearest));
    (!better.is_empty() && would_do(&better)).then_some(("uncovered work or a lower band", better))
}

/// The ticket's victims, with one replaced by younger work of its role that is no larger.
fn cheaper_victims(
    all: &Allocation<'_>,
    ticket: &Ticket,
    would_do: impl Fn(&[Rc<Task>]) -> bool,
) -> Option<(&'static str, Tasks)> {
    let started = |task: &Rc<Task>| task.run.as_ref().map(|(_, started)| *started);
    let left = all.without(&ticket.victims);
    let cheaper = ticket.victims.iter().find_map(|victim| {
        let old = all.group(victim);
        if left.next_size(&victim.job) > old.len() {
            return None;
        }
        let is_cheaper = |task: &Rc<Task>| {
            let (terms, own) = (&task.job.work.claim.terms, &victim.job.work.claim.terms);
            task.job.role() == victim.job.role()
                && all.mark(task) == all.mark(victim)
                && terms.band <= own.band
                && !terms.no_reclaim
                && task.job.work.cost == victim.job.work.cost
                && !task.job.cost().keeps_work
                && old.iter().all(|it| started(task) > started(it))
        };
        left.tasks
            .iter()
            .filter(|it| is_cheaper(it))
            .find_map(|task| {
                let mut victims = left.group(task);
                let mut more = total(&victims);
                more.subtract(&total(&old));
                if !more.is_zero() || !victims.iter().all(is_cheaper) {
                    return None;
                }
                victims.extend(
                    ticket
                        .victims
                        .iter()
                        .filter(|it| !old.contains(it))
                        .cloned(),
                );
                let is_borrowed = |it: &Rc<Task>| all.is_borrowed(it, ticket.job.role());
                (victims.iter().all(is_borrowed) && would_do(&victims)).then_some(victims)
            })
    });
    Some(("younger work", cheaper?))
}
