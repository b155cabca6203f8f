//! Judges that a ticket ends only what its rule allows.

use std::rc::Rc;

use mete_model::quota::{Cause, Charge};

use super::allocation::Allocation;
use super::history::{Frame, History, Task, Ticket, describe, total};
use super::victims::serve;

pub(super) fn check(history: &History) -> Option<String> {
    history.new_tickets().find_map(|(frame, ticket)| {
        if !frame.site.guarantees_fit(&Charge::default()) {
            return None;
        }
        let own = frame.own_part(ticket);
        // A victim that several tickets share needs only one of them to justify it.
        let faults = own.victims.iter().filter_map(|victim| {
            let sharers = frame
                .tickets
                .iter()
                .filter(|it| it.victims.contains(victim));
            let faults: Option<Vec<_>> = sharers.map(|it| fault(frame, it, victim)).collect();
            Some((victim, *faults?.first()?))
        });
        let (victim, fault) = { faults }.next()?;
        Some(format!(
            "at {}, {} preempts {} by rule {}, although {fault}",
            frame.at,
            ticket.job.id(),
            describe(&frame.site, std::slice::from_ref(victim)),
            ticket.cause
        ))
    })
}

fn fault(frame: &Frame, ticket: &Ticket, victim: &Rc<Task>) -> Option<&'static str> {
    let (all, role) = (Allocation::of(frame), ticket.job.role());
    let band = |job: &super::history::Job| job.work.claim.terms.band;
    if victim.job.work.claim.terms.no_reclaim && all.mark(victim).is_some() {
        return Some("that work is never preempted");
    }
    if ticket.cause == Cause::R0 && band(&victim.job) >= band(&ticket.job) {
        return Some("that work is in no lower band");
    }
    if matches!(ticket.cause, Cause::Move | Cause::Limit) {
        return None;
    }
    if victim.job.role() == role {
        return (ticket.cause != Cause::R0).then_some("that work is its role's own");
    }
    if all.is_borrowed(victim, role) {
        return (ticket.cause.is_fair() && ends_up_poorer(frame, ticket, victim))
            .then_some("that takes a role below its target");
    }
    if !ticket.is_for_guarantee() {
        return Some("that work is owned");
    }
    // It was judged when its role still had the victims of the later tickets.
    let earlier = Allocation::after(frame, |it| {
        it.id < ticket.id && !it.victims.contains(victim)
    });
    if !earlier
        .losses(&earlier.group(victim), Some(role))
        .is_empty()
        && !may_yield(&all, ticket, victim)
    {
        return Some("that work is owned, and its role borrows too little");
    }
    let others = Allocation::after(frame, |it| !it.victims.contains(victim));
    let mut borrowed = others.borrowed_for(&ticket.job, ticket.slots.len());
    borrowed.retain(|it| !others.group(it).contains(victim));
    let mut left = others.without(&borrowed);
    let mut sharers = frame
        .tickets
        .iter()
        .filter(|it| it.victims.contains(victim));
    sharers
        .all(|it| serve(&mut left, it).is_some())
        .then_some("borrowed work would do")
}

/// Whether an owned task may hold a kind that the claimant needs, beyond what its role owns of it.
fn may_yield(all: &Allocation<'_>, ticket: &Ticket, victim: &Rc<Task>) -> bool {
    let (role, leads) = (victim.job.role(), all.leading_kinds(victim));
    let need = total(&ticket.slots);
    let contested = victim
        .charge
        .iter()
        .map(|it| it.0)
        .filter(|kind| need.get(kind) > 0);
    { contested }.any(|kind| {
        let is_only_lead = leads
            .iter()
            .all(|lead| **lead == super::site::class_of(kind).unwrap_or(kind.clone()));
        let branch = all
            .site
            .path(role)
            .filter(|it| !ticket.job.role().is_within(it.0));
        !is_only_lead && { branch }
            .all(|(path, it)| all.used(Some(path), kind) > it.guarantee.get(kind))
    })
}

/// Whether fair share leaves a victim's role with less than the claimant's, where both have equal
/// settings and so the same target.
fn ends_up_poorer(frame: &Frame, ticket: &Ticket, victim: &Task) -> bool {
    let (site, roles) = (&frame.site, [ticket.job.role(), victim.job.role()]);
    let is_plain = |path: &&mete_model::RolePath| {
        let role = &site.roles[*path];
        !path.as_str().contains('/')
            && role.guarantee.is_zero()
            && role.quota.limit.is_empty()
            && (role.quota.weight_milli, role.quota.tier) == (1000, 0)
    };
    let after = Allocation::after(frame, |it| it.id <= ticket.id);
    roles.iter().all(is_plain)
        && total(&ticket.slots).iter().all(|(kind, _)| {
            // Targets are rounded.
            let [gains, loses] = roles.map(|it| after.used(Some(it), kind));
            loses + 1 < gains || victim.charge.get(kind) == 0
        })
}
