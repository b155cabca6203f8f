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
    let mut originals = BTreeMap::new();
    for id in &touched {
        let before = state.tickets.open.get(id).cloned();
        if let (Some(before), Some(mut ticket)) = (before, state.tickets.take(*id)) {
            record_ends(state, &mut ticket);
            state.tickets.put(ticket);
            originals.insert(*id, before);
        }
    }
    // One ticket may need what another releases. Tickets only advance, so this terminates.
    while let Some(id) = touched.pop_first() {
        let before = originals.remove(&id);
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
            for placement in &before.places {
                let others = state.tickets_on(placement.agent).map(|other| other.id);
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
                let tickets = index.by_run.get(&(*framework, run.clone()));
                touched.extend(tickets.into_iter().flatten().map(|(_, id)| *id));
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
    let is_connected = state
        .framework(framework)
        .is_some_and(|it| it.away.is_none());
    let planned = state.open_tickets();
    let planned = planned.filter(|ticket| {
        let mut live = ticket.live();
        ticket.phase == TicketPhase::Planned
            && live.any(|(_, victim)| victim.framework == framework)
    });
    if is_connected {
        planned.map(|ticket| ticket.id).collect()
    } else {
        Vec::new()
    }
}

/// Records the victims that have ended, and what they freed.
fn record_ends(state: &State, ticket: &mut Ticket) {
    let id = ticket.id;
    for placement in &mut ticket.places {
        for victim in &mut placement.victims {
            if victim.end == VictimEnd::Live
                && let Some((end, freed)) = end_of(state, id, victim)
            {
                victim.end = end;
                placement.freed.add(&freed);
            }
        }
    }
}

/// Records that a victim has lent these resources, in the tickets that were open when that was decided.
/// A later ticket may need its memory, and spares it otherwise.
pub(super) fn record_suspension(
    state: &mut State,
    ctx: &mut ApplyContext,
    (agent, key): (AgentId, (FrameworkId, &mete_model::RunId)),
    lent: &Resources,
    decided: mete_model::Timestamp,
) {
    let tickets = state.tickets_on(agent).filter(|it| it.opened <= decided);
    for before in tickets.cloned().collect::<Vec<_>>() {
        let Some(mut ticket) = state.tickets.take(before.id) else {
            continue;
        };
        for placement in &mut ticket.places {
            let mut live = placement
                .victims
                .iter_mut()
                .filter(|it| it.end == VictimEnd::Live);
            if let Some(victim) = live.find(|it| (it.framework, &it.run) == key) {
                victim.end = VictimEnd::Suspended;
                placement.freed.add(lent);
                ticket.revision = ctx.revision;
            }
        }
        finish(state, ctx, ticket, &before);
    }
}

/// Updates a ticket that has been taken out of the state.
pub(crate) fn reconcile_ticket(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
    record_ends(state, ticket);
    // Do this before checking its agents: from this phase on it earmarks their idle capacity,
    // unless a later ticket got that meanwhile.
    let all_stop = ticket.live().all(|(_, victim)| {
        let run = state.run(victim.framework, &victim.run);
        run.is_none_or(|run| run.kill.is_some())
    });
    if all_stop && ticket.phase < TicketPhase::Releasing {
        ticket.phase = TicketPhase::Releasing;
    }
    if ticket.claimant.is_some() {
        super::successor::pass_on(state, ticket);
        shrink_to_demand(state, ticket);
        if close_if_empty(ticket, "the claim does not wait for it any more") {
            return;
        }
        drop_lost_agents(state, ticket);
        if close_if_empty(ticket, "its agents cannot serve the claim any more") {
            return;
        }
        drop_lost_counted(state, ticket);
        if close_if_empty(ticket, "there will not be enough of what no node has") {
            return;
        }
        spare(state, ticket);
    }
    advance_phase(state, ctx, ticket);
}

/// How a victim ended and what it freed; `None` if it is live.
fn end_of(state: &State, id: TicketId, victim: &Victim) -> Option<(VictimEnd, Resources)> {
    let live = state.run(victim.framework, &victim.run);
    let run = live.or_else(|| state.past_run(victim.framework, &victim.run));
    let Some(run) = run else {
        // It has ended, and history has already dropped it.
        return Some((VictimEnd::Natural, Resources::default()));
    };
    let has_ended = run.phase.is_terminal();
    has_ended.then(|| (end_kind(id, run), run.resources.clone()))
}

fn end_kind(id: TicketId, run: &Run) -> VictimEnd {
    let kill = run.kill.as_ref();
    let kill = kill.filter(|kill| kill.reclaimed.is_some_and(|of| of.ticket == id));
    match kill {
        Some(kill) if kill.by == Code::Evicted => VictimEnd::Evicted,
        Some(_) => VictimEnd::HandedBack,
        None if run.suspending().is_some() => VictimEnd::Suspended,
        None => VictimEnd::Natural,
    }
}

/// Shrinks the ticket to the claim's remaining demand. The claim's older tickets come first.
fn shrink_to_demand(state: &State, ticket: &mut Ticket) {
    let Some(Claimant { framework, claim }) = &ticket.claimant else {
        return;
    };
    let record = state.claim(*framework, claim);
    let record = record.filter(|record| Some(&record.claim.role) == ticket.role.as_ref());
    let remaining = record.map_or(0, crate::record::ClaimRecord::remaining);
    let older = state.tickets_of_claim(*framework, claim);
    let older: usize = older
        .filter(|other| other.id < ticket.id)
        .map(Ticket::slots)
        .sum();
    let wanted = usize::try_from(remaining).unwrap_or(usize::MAX);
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
        // Drop the slots that need a victim first.
        let wants = |placement: &&mut Place| !placement.slots.is_empty();
        let costly = ticket.places.iter().rposition(|placement| {
            !placement.slots.is_empty() && placement.live().next().is_some()
        });
        let placement = match costly.and_then(|at| ticket.places.get_mut(at)) {
            Some(placement) => Some(placement),
            None => ticket.places.iter_mut().rev().find(wants),
        };
        let Some(placement) = placement else { break };
        placement.slots.pop();
    }
}

/// Drops the slots on agents that were lost, drained or shrunk.
fn drop_lost_agents(state: &State, ticket: &mut Ticket) {
    let together = state.starts_together(ticket);
    let earmarks_idle = ticket.earmarks_idle();
    let is_owner =
        matches!(ticket.cause, Cause::R1 | Cause::R1L) && state.level() >= crate::SHARING_LEVEL;
    let mut lost = false;
    for placement in &mut ticket.places {
        let serves = super::launch::closed_to_all(state, placement.agent).is_none();
        let has_capacity = !earmarks_idle || {
            let (need, mut pool) = (
                placement.need(),
                with_stopping(state, placement, ticket.deadline),
            );
            // Newer tickets earmark an owner's room only because its ticket is taken out.
            if is_owner && !pool.contains(&need) {
                let earmarks = state.earmarked_on(placement.agent);
                let newer = earmarks.iter().filter(|it| it.0.id > ticket.id);
                newer.for_each(|it| pool.add(&it.1));
            }
            pool.contains(&need)
        };
        if !(placement.slots.is_empty() || serves && has_capacity) {
            placement.slots.clear();
            lost = true;
        }
    }
    if lost && together {
        drop_all(ticket);
    }
}

/// Drops slots whose counted resources were taken by others or reduced. Newer tickets yield first.
fn drop_lost_counted(state: &State, ticket: &mut Ticket) {
    if ticket.counted_need().is_empty() || !ticket.earmarks_idle() {
        return;
    }
    let counted = state.counted_after_victims(ticket);
    let mut lost = false;
    while counted.shortage(&ticket.counted_need()).is_some() {
        let mut placements = ticket.places.iter_mut().rev();
        let Some(last) = placements.find(|placement| !placement.slots.is_empty()) else {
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
    for placement in &mut ticket.places {
        placement.slots.clear();
    }
}

/// An agent's free resources once the victims have ended. The ticket must be taken out.
fn pool(state: &State, placement: &Place) -> Resources {
    let mut pool = state.available(placement.agent).unwrap_or_default();
    pool.add(&state.held_by_live(placement));
    pool
}

/// Like [`pool`], plus runs that are stopping outside any ticket. These keep a placement viable but
/// spare no victim, since another ticket may count on them too.
fn with_stopping(state: &State, placement: &Place, deadline: mete_model::Timestamp) -> Resources {
    let mut pool = pool(state, placement);
    let is_own = |run: &&Run| {
        let mut own = placement.live();
        own.any(|victim| (victim.framework, &victim.run) == (run.framework, &run.id))
    };
    let others = state.stopping_on(placement.agent, deadline);
    others
        .filter(|run| !is_own(run))
        .for_each(|run| pool.add(&run.resources));
    pool
}

/// Ends a ticket that has no slots left: consumed if it launched any task, else cancelled with
/// `reason`.
fn close_if_empty(ticket: &mut Ticket, reason: &str) -> bool {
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
    let mut counted = if wanted.is_empty() {
        Counts::NONE
    } else {
        state.counted_available()
    };
    counted.add(&state.counted_of_live(ticket));
    let mut quota = FreedQuota::of(state, ticket);
    // Only a part of a shared victim is this ticket's. The leader's review handles those.
    let id = ticket.id;
    let shares = |placement: &Place| placement.live().any(|it| state.is_shared(id, it));
    if !(wanted.is_empty() && ticket.frees_quota.is_empty()) && ticket.places.iter().any(shares) {
        return;
    }
    for placement in ticket
        .places
        .iter_mut()
        .filter(|it| it.slots.is_empty() || !shares(it))
    {
        let (need, mut pool) = (placement.need(), pool(state, placement));
        for victim in placement.victims.iter_mut().rev() {
            if victim.end != VictimEnd::Live {
                continue;
            }
            let Some(run) = state.run(victim.framework, &victim.run) else {
                continue;
            };
            if run.is_leaving() || is_gang_member(run) {
                continue;
            }
            let mut without = pool.clone();
            without.saturating_subtract(&run.resources);
            let mut others = counted.clone();
            others.subtract(&run.resources.counted);
            if without.contains(&need) && others.shortage(&wanted).is_none() && quota.spare(run) {
                (pool, counted) = (without, others);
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
        if run.is_some_and(|run| !run.is_leaving()) {
            victim.end = VictimEnd::Spared;
        }
    }
}

pub(super) fn is_gang_member(run: &Run) -> bool {
    run.terms.min > 1 || run.preemption_cost().is_some_and(|it| it.group.is_some())
}

/// Advances the phase as far as possible.
fn advance_phase(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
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
                // Capacity for the other sets may become free only at the deadline.
                from = from.max(ticket.deadline.after(ticket.kill_grace));
            }
            let claimant = ticket
                .claimant
                .as_ref()
                .filter(|_| state.level() >= crate::SCHEDULER_LEVEL);
            let record = claimant.and_then(|it| state.claim(it.framework, &it.claim));
            let booked =
                record.and_then(|it| state.booked_start(&it.claim.role, &it.claim.terms, from));
            ticket.earmarked_until = Some(booked.unwrap_or(from).after(EARMARK));
        }
        return;
    }
    if ticket.phase == TicketPhase::Planned && can_notify(state, ticket) {
        ticket.phase = TicketPhase::Notified;
    }
}

/// Whether all resources that the claim needs are free.
fn is_free(state: &State, ticket: &Ticket) -> bool {
    let mut wanted = ticket.places.iter().filter(|it| !it.slots.is_empty());
    let has_capacity = wanted.all(|placement| {
        let free = state.available(placement.agent).unwrap_or_default();
        free.contains(&placement.need())
    });
    let counted = ticket.counted_need();
    has_capacity && (counted.is_empty() || state.counted_available().shortage(&counted).is_none())
}

/// Whether the framework of any live victim is connected.
pub(crate) fn can_notify(state: &State, ticket: &Ticket) -> bool {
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
    let old = live_victims(before);
    let new = live_victims(&ticket);
    // Notify about spared, suspended and new victims, but not ended ones.
    let spared = ticket.victims().filter(|(_, victim)| {
        victim.end.goes_on() && old.contains(&(victim.framework, victim.run.clone()))
    });
    let spared = spared.map(|(_, it)| (it.framework, &it.run, false));
    let added = new
        .difference(&old)
        .map(|(framework, run)| (*framework, run, true));
    notify(state, ctx, &ticket, spared.chain(added));
    ctx.ticket_changed(&ticket);
    // Its earmarks may have changed, and with them the agents' available resources.
    let agents: BTreeSet<AgentId> = ticket
        .places
        .iter()
        .chain(&before.places)
        .map(|placement| placement.agent)
        .collect();
    state.tickets.put(ticket);
    for agent in agents {
        ctx.changed(Change::Agent(agent));
    }
    state.refresh_timer(Timer::Ticket(id));
}

/// Notifies the frameworks of runs that a taken-out ticket has added (true) or spared. A run that passes
/// to another ticket gets its new notice before the old one is withdrawn.
pub(crate) fn notify<'a>(
    state: &State,
    ctx: &mut ApplyContext,
    ticket: &Ticket,
    runs: impl Iterator<Item = (FrameworkId, &'a mete_model::RunId, bool)>,
) {
    let [mut first, mut own, mut last] = [(); 3].map(|()| BTreeSet::new());
    for (framework, run, is_added) in runs {
        let other = state.ticket_of_run(framework, run);
        if other.is_none_or(|it| (ticket.deadline, ticket.id) < (it.deadline, it.id)) {
            own.insert((framework, ticket.id));
            let others = if is_added { &mut last } else { &mut first };
            others.extend(other.map(|it| (framework, it.id)));
        }
    }
    for (framework, ticket) in [first, own, last].into_iter().flatten() {
        ctx.owe(Effect::NotifyTicket { framework, ticket });
    }
}

type RunKey = (FrameworkId, mete_model::RunId);

fn live_victims(ticket: &Ticket) -> BTreeSet<RunKey> {
    let live = ticket.live();
    live.map(|(_, victim)| (victim.framework, victim.run.clone()))
        .collect()
}

/// Closes a ticket. Victims that are not stopping are spared.
fn close(state: &State, ctx: &ApplyContext, ticket: &mut Ticket) {
    let id = ticket.id;
    ticket.ended = Some(ctx.at);
    for placement in &mut ticket.places {
        for victim in &mut placement.victims {
            if victim.end == VictimEnd::Live {
                let run = state.run(victim.framework, &victim.run);
                let stopping = run.filter(|run| run.is_leaving());
                victim.end = stopping.map_or(VictimEnd::Spared, |run| end_kind(id, run));
            }
        }
    }
}
