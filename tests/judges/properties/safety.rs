//! Judges that a ticket ends only what its rule allows.

use std::rc::Rc;

use mete_model::Span;
use mete_model::quota::Cause;

use super::allocation::Allocation;
use super::history::{Frame, History, Task, Ticket, describe, total};

const OWNED: &str = "that work is owned";

pub(super) fn check(history: &History) -> Option<String> {
    at_notice(history).or_else(|| at_signal(history))
}

/// A victim can get its mark after the notice.
fn at_signal(history: &History) -> Option<String> {
    history.changes().find_map(|(before, frame)| {
        let (victim, _) = frame.preempted.iter().find(|(victim, _)| {
            let naming = before
                .tickets
                .iter()
                .filter(|it| it.victims.contains(victim));
            let faults = Vec::from_iter(naming.map(|it| fault(before, it, victim)));
            !before.evicted.contains(victim)
                && !faults.is_empty()
                && faults.iter().all(|it| *it == Some(OWNED))
        })?;
        let victim = describe(&before.site, std::slice::from_ref(victim));
        Some(format!(
            "at {}, {victim} is signalled, although {OWNED}",
            frame.at
        ))
    })
}

fn at_notice(history: &History) -> Option<String> {
    history.new_tickets().find_map(|(frame, ticket)| {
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
    if !all.is_borrowed(victim, role) {
        return Some(OWNED);
    }
    if !ticket.cause.is_fair() {
        return None;
    }
    let (cost, started) = (victim.job.cost(), victim.run.as_ref()?.1);
    if cost.protected || frame.at.0 - started.0 >= Span::minutes(60).0 && cost == Default::default()
    {
        return Some("that work is protected, or loses an hour");
    }
    ends_up_poorer(frame, ticket, victim).then_some("that takes a role below its target")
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
