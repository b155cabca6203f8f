//! Reconciles open tickets after every command.
//!
//! It revisits each ticket whose victims, claim or agents the command changed. An ended victim may
//! free the ticket's capacity. A smaller claim or newly free capacity spares victims. The other
//! commands therefore need not know about tickets.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Cause, TicketId};
use mete_model::{AgentId, Code, Counts, FrameworkId, Resources};

use super::ApplyContext;
use super::freed_quota::FreedQuota;
use crate::effect::{Change, Effect};
use crate::limits::EARMARK;
use crate::record::Run;
use crate::state::State;
use crate::ticket::{Claimant, Place, QuotaKinds, Ticket, TicketPhase, Victim, VictimEnd};
use crate::timers::Timer;

/// Reconciles every open ticket that the command affected.
pub(crate) fn settle(state: &mut State, ctx: &mut ApplyContext) {
    super::drain::cover(state, ctx);
    if state.tickets.open.is_empty() {
        return;
    }
    let mut touched = touched(state, ctx);
    // Record ended victims first, so that no ticket treats another's freed capacity as idle.
    let mut as_before = BTreeMap::new();
    for id in &touched {
        let before = state.tickets.open.get(id).cloned();
        if let (Some(before), Some(mut ticket)) = (before, state.tickets.take(*id)) {
            note_ends(state, &mut ticket);
            state.tickets.put(ticket);
            as_before.insert(*id, before);
        }
    }
    // What one gives up another may need. Each only moves forward, so this ends.
    while let Some(id) = touched.pop_first() {
        let before = as_before.remove(&id);
        let Some(before) = before.or_else(|| state.tickets.open.get(&id).cloned()) else {
            continue;
        };
        let Some(mut ticket) = state.tickets.take(id) else {
            continue;
        };
        reconcile_ticket(state, ctx, &mut ticket);
        let changed = ticket != *before;
        if changed {
            ticket.revision = ctx.revision;
        }
        finish(state, ctx, ticket, &before);
        if changed {
            for place in &before.places {
                let others = state.tickets_on(place.agent).map(|other| other.id);
                touched.extend(others.filter(|other| *other != id));
            }
            if !before.counted_need().is_empty() {
                touched.extend(state.tickets_with_counted().filter(|other| *other != id));
            }
        }
    }
    super::drain::cover(state, ctx);
}

fn touched(state: &State, ctx: &ApplyContext) -> BTreeSet<TicketId> {
    let mut touched = BTreeSet::new();
    let index = &state.tickets.index;
    for change in ctx.changes() {
        match change {
            Change::Agent(agent) => touched.extend(index.by_agent.get(agent).into_iter().flatten()),
            Change::Run(framework, run) => {
                touched.extend(index.by_run.get(&(*framework, run.clone())));
            }
            Change::Claim(framework, claim) => {
                let tickets = index.by_claim.get(&(*framework, claim.clone()));
                touched.extend(tickets.into_iter().flatten());
            }
            Change::Framework(framework) => touched.extend(planned(state, *framework)),
            Change::Ticket(ticket) => {
                touched.insert(*ticket);
            }
            Change::Role(_) | Change::Master(_) => {}
        }
    }
    touched
}

/// Tickets not yet notified whose victims belong to this framework, if it is connected.
fn planned(state: &State, framework: FrameworkId) -> Vec<TicketId> {
    let is_there = state
        .framework(framework)
        .is_some_and(|it| it.away.is_none());
    let planned = state.open_tickets();
    let planned = planned.filter(|ticket| {
        let mut live = ticket.live();
        ticket.phase == TicketPhase::Planned
            && live.any(|(_, victim)| victim.framework == framework)
    });
    if is_there {
        planned.map(|ticket| ticket.id).collect()
    } else {
        Vec::new()
    }
}

/// Records the victims that have ended, and what they freed.
fn note_ends(state: &State, ticket: &mut Ticket) {
    let id = ticket.id;
    for place in &mut ticket.places {
        for victim in &mut place.victims {
            if victim.end == VictimEnd::Live
                && let Some((end, freed)) = end_of(state, id, victim)
            {
                victim.end = end;
                place.freed.add(&freed);
            }
        }
    }
}

/// Updates a ticket that has been taken out of the state.
pub(crate) fn reconcile_ticket(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
    note_ends(state, ticket);
    // Before its places are looked at: from here on it keeps what is idle there, unless a later
    // ticket was given that meanwhile.
    let all_stop = ticket.live().all(|(_, victim)| {
        let run = state.run(victim.framework, &victim.run);
        run.is_none_or(|run| run.kill.is_some())
    });
    if all_stop && ticket.phase < TicketPhase::Releasing {
        ticket.phase = TicketPhase::Releasing;
    }
    if ticket.claimant.is_some() {
        want_less(state, ticket);
        if is_without_slots(ticket, "the claim does not wait for it any more") {
            return;
        }
        drop_lost_places(state, ticket);
        if is_without_slots(ticket, "its agents cannot serve the claim any more") {
            return;
        }
        drop_lost_pieces(state, ticket);
        if is_without_slots(ticket, "there will not be enough of what no node has") {
            return;
        }
        spare(state, ticket);
    }
    move_on(state, ctx, ticket);
}

/// How a victim ended and what it freed; `None` if it is live.
fn end_of(state: &State, id: TicketId, victim: &Victim) -> Option<(VictimEnd, Resources)> {
    let live = state.run(victim.framework, &victim.run);
    let run = live.or_else(|| state.past_run(victim.framework, &victim.run));
    let Some(run) = run else {
        // It ended, and history has no room for it.
        return Some((VictimEnd::Natural, Resources::default()));
    };
    let over = run.phase.is_terminal();
    over.then(|| (how(id, run), run.resources.clone()))
}

fn how(id: TicketId, run: &Run) -> VictimEnd {
    let kill = run.kill.as_ref();
    let kill = kill.filter(|kill| kill.reclaimed.is_some_and(|of| of.ticket == id));
    match kill {
        Some(kill) if kill.by == Code::Evicted => VictimEnd::Evicted,
        Some(_) => VictimEnd::HandedBack,
        None => VictimEnd::Natural,
    }
}

/// Shrinks the ticket to the claim's remaining demand. The claim's older tickets come first.
fn want_less(state: &State, ticket: &mut Ticket) {
    let Some(Claimant { framework, claim }) = &ticket.claimant else {
        return;
    };
    let record = state.claim(*framework, claim);
    let record = record.filter(|record| Some(&record.claim.role) == ticket.role.as_ref());
    let waits = record.map_or(0, crate::record::ClaimRecord::remaining);
    let older = state.tickets_of_claim(*framework, claim);
    let older: usize = older
        .filter(|other| other.id < ticket.id)
        .map(Ticket::slots)
        .sum();
    let wanted = usize::try_from(waits).unwrap_or(usize::MAX);
    let wanted = wanted.saturating_sub(older);
    if wanted > 0 && wanted < ticket.slots() && state.starts_together(ticket) {
        // A gang's ticket stays whole: some members may be placed while the others still wait.
        return;
    }
    shrink(ticket, wanted);
}

/// Reduces a ticket to `wanted` slots.
pub(crate) fn shrink(ticket: &mut Ticket, wanted: usize) {
    while ticket.slots() > wanted {
        // First those that need a run to end.
        let wants = |place: &&mut Place| !place.slots.is_empty();
        let costly = ticket
            .places
            .iter()
            .rposition(|place| !place.slots.is_empty() && place.live().next().is_some());
        let place = match costly.and_then(|at| ticket.places.get_mut(at)) {
            Some(place) => Some(place),
            None => ticket.places.iter_mut().rev().find(wants),
        };
        let Some(place) = place else { break };
        place.slots.pop();
    }
}

/// Places on agents that cannot serve the claim any more: lost, drained, or shrunk.
fn drop_lost_places(state: &State, ticket: &mut Ticket) {
    let together = state.starts_together(ticket);
    let keeps_idle = ticket.keeps_idle();
    let mut lost = false;
    for place in &mut ticket.places {
        let serves = super::launch::unavailable(state, place.agent).is_none();
        let has_room = !keeps_idle || with_stopping(state, place).contains(&place.need());
        if !(place.slots.is_empty() || serves && has_room) {
            place.slots.clear();
            lost = true;
        }
    }
    if lost && together {
        drop_all(ticket);
    }
}

/// Drops slots whose counted resources were taken by others or reduced. Newer tickets yield first.
fn drop_lost_pieces(state: &State, ticket: &mut Ticket) {
    if ticket.counted_need().is_empty() || !ticket.keeps_idle() {
        return;
    }
    let pieces = state.counted_to_come(ticket);
    let mut lost = false;
    while pieces.shortage(&ticket.counted_need()).is_some() {
        let mut places = ticket.places.iter_mut().rev();
        let Some(last) = places.find(|place| !place.slots.is_empty()) else {
            return;
        };
        last.slots.pop();
        lost = true;
    }
    if lost && state.starts_together(ticket) {
        drop_all(ticket);
    }
}

fn drop_all(ticket: &mut Ticket) {
    for place in &mut ticket.places {
        place.slots.clear();
    }
}

/// What a place will have free once its victims have ended. The ticket must be taken out.
fn pool(state: &State, place: &Place) -> Resources {
    let mut pool = state.available(place.agent).unwrap_or_default();
    pool.add(&state.held_by_live(place));
    pool
}

/// Like [`pool`], plus runs that are stopping outside any ticket. These keep a place viable but
/// spare no victim, since another ticket may count on them too.
fn with_stopping(state: &State, place: &Place) -> Resources {
    let mut pool = pool(state, place);
    let is_own = |run: &&Run| {
        let mut own = place.live();
        own.any(|victim| (victim.framework, &victim.run) == (run.framework, &run.id))
    };
    let others = state.stopping_on(place.agent);
    others
        .filter(|run| !is_own(run))
        .for_each(|run| pool.add(&run.resources));
    pool
}

/// Ends a ticket that has no slots left: consumed if it launched any task, else cancelled with
/// `reason`.
fn is_without_slots(ticket: &mut Ticket, reason: &str) -> bool {
    if ticket.slots() > 0 {
        return false;
    }
    if ticket.launched > 0 {
        ticket.phase = TicketPhase::Consumed;
    } else {
        ticket.phase = TicketPhase::Cancelled;
        reason.clone_into(&mut ticket.reason);
    }
    true
}

/// Before [`QuotaKinds::LEVEL`], an R0 ticket may free quota without recording it, so it must not
/// spare victims.
fn may_spare(state: &State, ticket: &Ticket) -> bool {
    ticket.cause != Cause::R0 || state.meta.level >= QuotaKinds::LEVEL
}

/// Spares victims that the ticket does not need, starting from the end of the plan. Gang members
/// are skipped.
fn spare(state: &State, ticket: &mut Ticket) {
    if !may_spare(state, ticket) {
        return;
    }
    // Counted resources may come from any agent.
    let wanted = ticket.counted_need();
    let mut pieces = if wanted.is_empty() {
        Counts::NONE
    } else {
        state.counted_available()
    };
    pieces.add(&state.counted_of_live(ticket));
    let mut quota = FreedQuota::of(state, ticket);
    for place in &mut ticket.places {
        let (need, mut pool) = (place.need(), pool(state, place));
        for victim in place.victims.iter_mut().rev() {
            if victim.end != VictimEnd::Live {
                continue;
            }
            let Some(run) = state.run(victim.framework, &victim.run) else {
                continue;
            };
            if run.kill.is_some() || is_of_a_gang(run) {
                continue;
            }
            let mut without = pool.clone();
            without.saturating_subtract(&run.resources);
            let mut others = pieces.clone();
            others.subtract(&run.resources.counted);
            if without.contains(&need) && others.shortage(&wanted).is_none() && quota.spare(run) {
                (pool, pieces) = (without, others);
                victim.end = VictimEnd::Spared;
            }
        }
    }
}

/// Spares all victims that are not stopping yet, including whole gangs, once the claim's capacity
/// is free.
fn spare_rest(state: &State, ticket: &mut Ticket) {
    if !may_spare(state, ticket) {
        return;
    }
    let victims = ticket.places.iter_mut().flat_map(|it| &mut it.victims);
    for victim in victims.filter(|it| it.end == VictimEnd::Live) {
        let run = state.run(victim.framework, &victim.run);
        if run.is_some_and(|run| run.kill.is_none()) {
            victim.end = VictimEnd::Spared;
        }
    }
}

/// It runs with others of its claim or not at all.
fn is_of_a_gang(run: &Run) -> bool {
    run.terms.min > 1
}

/// Moves the phase as far as the facts allow.
fn move_on(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
    let none_left = ticket.live().next().is_none();
    if ticket.claimant.is_none() {
        if none_left {
            ticket.phase = TicketPhase::Consumed;
            return;
        }
    } else if !ticket.awaits_quota() && is_free(state, ticket) {
        if ticket.phase < TicketPhase::Earmarked {
            spare_rest(state, ticket);
            ticket.phase = TicketPhase::Earmarked;
            let mut from = ctx.at;
            if state.is_for_a_set(ticket.claimant.as_ref()) {
                // Room for the other sets may come at the last moment.
                from = from.max(ticket.deadline.after(ticket.kill_grace));
            }
            ticket.kept_until = Some(from.after(EARMARK));
        }
        return;
    }
    if ticket.phase == TicketPhase::Planned && is_told(state, ticket) {
        ticket.phase = TicketPhase::Notified;
    }
}

/// All that the claim needs is free for it.
fn is_free(state: &State, ticket: &Ticket) -> bool {
    let mut wanted = ticket.places.iter().filter(|it| !it.slots.is_empty());
    let has_room = wanted.all(|place| {
        let free = state.available(place.agent).unwrap_or_default();
        free.contains(&place.need())
    });
    let pieces = ticket.counted_need();
    has_room && (pieces.is_empty() || state.counted_available().shortage(&pieces).is_none())
}

/// At least one of the frameworks has a stream.
pub(crate) fn is_told(state: &State, ticket: &Ticket) -> bool {
    let mut live = ticket.live();
    live.any(|(_, victim)| {
        let framework = state.framework(victim.framework);
        framework.is_some_and(|framework| framework.away.is_none())
    })
}

/// Puts a ticket back into the state and notifies the affected frameworks.
pub(crate) fn finish(
    state: &mut State,
    ctx: &mut ApplyContext,
    mut ticket: Ticket,
    before: &Ticket,
) {
    if ticket.phase.is_over() && !before.phase.is_over() {
        close(state, ctx, &mut ticket);
    }
    if ticket == *before {
        state.tickets.put(ticket);
        return;
    }
    let id = ticket.id;
    let was = asked(before);
    let is = asked(&ticket);
    // Runs that have ended are no news; runs that are spared or newly asked are.
    let spared = ticket.victims().filter(|(_, victim)| {
        victim.end == VictimEnd::Spared && was.contains(&(victim.framework, victim.run.clone()))
    });
    let spared = spared.map(|(_, victim)| victim.framework);
    let asked = is.difference(&was).map(|(framework, _)| *framework);
    let concerned: BTreeSet<FrameworkId> = spared.chain(asked).collect();
    for framework in concerned {
        ctx.owe(Effect::TellTicket {
            framework,
            ticket: id,
        });
    }
    ctx.ticket_changed(&ticket);
    // What it keeps is not free for others, and may have changed.
    let agents: BTreeSet<AgentId> = ticket.places.iter().map(|place| place.agent).collect();
    state.tickets.put(ticket);
    for agent in agents {
        ctx.changed(Change::Agent(agent));
    }
    state.refresh_timer(Timer::Ticket(id));
}

type Asked = (FrameworkId, mete_model::RunId);

fn asked(ticket: &Ticket) -> BTreeSet<Asked> {
    let live = ticket.live();
    live.map(|(_, victim)| (victim.framework, victim.run.clone()))
        .collect()
}

/// Closes a ticket. Victims that are not stopping are spared.
fn close(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
    let id = ticket.id;
    ticket.ended = Some(ctx.at);
    for place in &mut ticket.places {
        for victim in &mut place.victims {
            if victim.end == VictimEnd::Live {
                let run = state.run(victim.framework, &victim.run);
                let stopping = run.filter(|run| run.kill.is_some());
                victim.end = stopping.map_or(VictimEnd::Spared, |run| how(id, run));
            }
        }
    }
}
