//! Opens, evicts, expires and cancels tickets.
//!
//! A preemption plan comes from a view that may be stale. Opening a ticket checks the plan's
//! assumptions again, and rejects it whole if one fails.

use std::collections::BTreeSet;

use mete_model::quota::{Cause, TicketId};
use mete_model::{Code, FrameworkId, Resources, RunId};

use super::gangs::stranded_members;
use super::settle::{can_notify, finish, notify, reconcile_ticket, shrink};
use super::validate::Faults;
use super::{ApplyContext, Plan, launch, masters, preview_of, roles, runs, suspend};
use crate::command::{OpenTicket, PlacePlan};
use crate::counted::counted_of;
use crate::effect::{Change, Verdict};
use crate::limits::{ITEMS_OF_A_CALL, TICKETS};
use crate::record::{Kill, Run};
use crate::rejection::Rejection;
use crate::shared_victims::Leftovers;
use crate::state::{Preview, State};
use crate::ticket::{Place, QuotaKinds, Ticket, TicketPhase, Victim, VictimEnd};
use crate::timers::Timer;

/// A validated plan.
#[derive(Debug)]
pub(crate) struct Open<'a> {
    pub(super) open: &'a OpenTicket,
}

pub(crate) fn open<'a>(state: &State, open: &'a OpenTicket) -> Result<Open<'a>, Rejection> {
    // Idle capacity is earmarked for one set while the others preempt, or for a claim that has
    // displaced a ticket.
    let may_be_idle = state.is_for_a_set(open.claimant.as_ref())
        || open.claimant.is_some() && state.level() >= crate::SHARING_LEVEL;
    let slots = check_form(&open.places, open.claimant.is_some(), may_be_idle)?;
    roles::require_quota_level(state)?;
    if !open.frees_quota.is_empty() {
        masters::require_level(state, QuotaKinds::LEVEL, "preemption under a limit")?;
    }
    if state.tickets.open.len() >= TICKETS {
        return Err(Rejection::new(
            Code::Busy,
            format!("the limit of {TICKETS} open tickets is reached"),
        ));
    }
    claimant(state, open, slots)?;
    let mut named: BTreeSet<(FrameworkId, &RunId)> = BTreeSet::new();
    for placement in &open.places {
        check_placement(state, (placement, open.deadline), &mut named)?;
    }
    check_counted(state, open)?;
    Ok(Open { open })
}

/// Checks what does not depend on the state, and returns the number of slots.
pub(super) fn check_form(
    places: &[PlacePlan],
    has_claim: bool,
    may_be_idle: bool,
) -> Result<usize, Rejection> {
    let mut faults = Faults::default();
    let slots: usize = places.iter().map(|placement| placement.slots.len()).sum();
    let victims: usize = places.iter().map(|placement| placement.victims.len()).sum();
    faults.list("slots", slots, ITEMS_OF_A_CALL);
    faults.list("victims", victims, ITEMS_OF_A_CALL);
    if victims == 0 && !may_be_idle {
        faults.add("victims", "at least one is needed");
    }
    if has_claim != (slots > 0) {
        faults.add("slots", "must be given if and only if there is a claim");
    }
    let mut agents = places.windows(2);
    if agents.any(|pair| matches!(pair, [a, b] if a.agent >= b.agent)) {
        faults.add("places", "each agent must be listed once, in order");
    }
    for (at, placement) in places.iter().enumerate() {
        for slot in &placement.slots {
            faults.grant(&format!("places[{at}].slots"), slot);
        }
    }
    faults.result().map(|()| slots)
}

pub(super) fn stale(detail: String) -> Rejection {
    Rejection::new(Ticket::REFUSED, detail)
}

/// Checks that the claim exists and waits for enough tasks.
fn claimant(state: &State, open: &OpenTicket, slots: usize) -> Result<(), Rejection> {
    let Some(claimant) = &open.claimant else {
        return Ok(());
    };
    let (framework, id) = (claimant.framework, &claimant.claim);
    let record = state.claim(framework, id);
    let record = record.filter(|record| Some(&record.claim.role) == open.role.as_ref());
    let remaining = record.map_or(0, crate::record::ClaimRecord::remaining);
    let others = state.tickets_of_claim(framework, id).map(Ticket::slots);
    let wanted = others.fold(slots, usize::saturating_add);
    if wanted > usize::try_from(remaining).unwrap_or(usize::MAX) {
        return Err(stale(format!(
            "claim '{id}' waits for {remaining} tasks, but its tickets would make room for {wanted}"
        )));
    }
    Ok(())
}

/// Checks that the victims run on the agent, and free enough beyond what other tickets take.
fn check_placement<'a>(
    state: &State,
    (placement, deadline): (&'a PlacePlan, mete_model::Timestamp),
    named: &mut BTreeSet<(FrameworkId, &'a RunId)>,
) -> Result<(), Rejection> {
    if !placement.slots.is_empty()
        && let Some((_, why)) = launch::closed_to_all(state, placement.agent)
    {
        return Err(stale(why));
    }
    let mut pool = state.available(placement.agent).unwrap_or_default();
    for (framework, id) in &placement.victims {
        let run = state.run(*framework, id);
        let run = run.filter(|run| run.agent == placement.agent && !run.phase.is_terminal());
        if run.is_none() {
            return Err(stale(format!("{id} no longer runs on that agent")));
        }
        if let Some(other) = state.ticket_of_run(*framework, id)
            && state.level() < crate::SHARING_LEVEL
        {
            return Err(stale(format!("{id} is already a victim of {}", other.id)));
        }
        if !named.insert((*framework, id)) {
            return Err(stale(format!("{id} is named twice")));
        }
    }
    let (own, mut leftovers) = (victims(&placement.victims), Leftovers::default());
    for other in state
        .tickets_on(placement.agent)
        .filter_map(|it| it.placement(placement.agent))
    {
        leftovers.uncovered(state, other);
    }
    pool.add(&leftovers.draw(state, own.iter(), Resources::default()));
    // Runs that are already stopping outside any ticket free their resources too.
    let stopping = state.stopping_on(placement.agent, deadline);
    for run in stopping.filter(|run| !named.contains(&(run.framework, &run.id))) {
        pool.add(&run.resources);
    }
    let mut need = Resources::default();
    for slot in &placement.slots {
        need.add(slot);
    }
    match pool.shortage(&need) {
        None => Ok(()),
        Some(shortage) => Err(stale(format!("agent {}: {shortage}", placement.agent))),
    }
}

/// Checks that the victims free enough counted resources.
fn check_counted(state: &State, open: &OpenTicket) -> Result<(), Rejection> {
    let need = counted_of(open.places.iter().flat_map(|placement| &placement.slots));
    if need.is_empty() {
        return Ok(());
    }
    let mut counted = state.counted_available();
    for (framework, id) in open.places.iter().flat_map(|placement| &placement.victims) {
        if let Some(run) = state.run(*framework, id) {
            counted.add(&run.resources.counted);
        }
    }
    match counted.shortage(&need) {
        None => Ok(()),
        Some((name, want, have)) => Err(stale(format!(
            "the ticket needs {} '{}', but only {have} would be free",
            want,
            name.as_str()
        ))),
    }
}

impl Plan for Open<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let open = self.open;
        let id = state.next_ticket();
        let ticket = Ticket {
            id,
            cause: open.cause,
            claimant: open.claimant.clone(),
            role: open.role.clone(),
            places: open.places.iter().map(new_placement).collect(),
            frees_quota: open.frees_quota.clone(),
            phase: TicketPhase::Planned,
            opened: ctx.at,
            deadline: open.deadline.max(ctx.at),
            kill_grace: open.kill_grace,
            evicted: None,
            earmarked_until: None,
            ended: None,
            launched: 0,
            targets: open.targets,
            answers: Vec::new(),
            reason: String::new(),
            revision: ctx.revision,
        };
        begin(state, ctx, ticket);
        Verdict::TicketOpened(id)
    }
}

pub(super) fn new_placement(plan: &PlacePlan) -> Place {
    Place {
        agent: plan.agent,
        slots: plan.slots.clone(),
        victims: victims(&plan.victims),
        freed: Resources::default(),
    }
}

pub(crate) fn victims(runs: &[(FrameworkId, RunId)]) -> Vec<Victim> {
    let live = |(framework, run): &(FrameworkId, RunId)| Victim {
        framework: *framework,
        run: run.clone(),
        end: VictimEnd::Live,
    };
    runs.iter().map(live).collect()
}

/// Stores a new ticket and notifies the victims' frameworks.
pub(crate) fn begin(state: &mut State, ctx: &mut ApplyContext, mut ticket: Ticket) {
    if can_notify(state, &ticket) {
        ticket.phase = TicketPhase::Notified;
    }
    let id = ticket.id;
    // Victims that are already being killed need no notice.
    let is_running = |framework: FrameworkId, run: &RunId| {
        let run = state.run(framework, run);
        run.is_some_and(|run| !run.is_leaving())
    };
    let notified = ticket.live().map(|(_, victim)| victim);
    let notified = notified.filter(|victim| is_running(victim.framework, &victim.run));
    notify(
        state,
        ctx,
        &ticket,
        notified.map(|it| (it.framework, &it.run, true)),
    );
    ctx.ticket_changed(&ticket);
    for placement in &ticket.places {
        ctx.changed(Change::Agent(placement.agent));
    }
    state.tickets.put(ticket);
    state.refresh_timer(Timer::Ticket(id));
}

/// Consumes a slot of the claim's ticket on the agent where a task was launched.
pub(crate) fn launched(state: &mut State, ctx: &mut ApplyContext, run: &Run) {
    let Some(claim) = &run.claim else { return };
    let is_on_agent = |ticket: &&Ticket| {
        let mut placements = ticket.places.iter();
        placements.any(|placement| placement.agent == run.agent && !placement.slots.is_empty())
    };
    // Prefer a placement without live victims, since that is the one that was offered.
    let is_ready = |ticket: &&Ticket| {
        let mut placements = ticket.places.iter().filter(|it| it.agent == run.agent);
        placements.any(|placement| placement.live().next().is_none())
    };
    // An owner's task that replaces one of its own brings it nothing, so it must not use up a slot:
    // short tasks would never get their guarantee back. The leader shrinks such a ticket instead.
    let may_use = |ticket: &&Ticket| {
        let is_owed = matches!(ticket.cause, Cause::R1 | Cause::R1L);
        !is_owed
            || state.meta.level < QuotaKinds::LEVEL
            || is_ready(ticket) && !ticket.awaits_quota()
    };
    let own = || {
        state
            .tickets_of_claim(run.framework, claim)
            .filter(is_on_agent)
            .filter(may_use)
    };
    let found = own().find(is_ready).or_else(|| own().next());
    let Some(id) = found.map(|ticket| ticket.id) else {
        return;
    };
    let Some(mut ticket) = state.tickets.take(id) else {
        return;
    };
    if let Some(placement) = ticket.places.iter_mut().find(|it| it.agent == run.agent) {
        let taken = placement
            .slots
            .iter()
            .position(|slot| *slot == run.resources);
        // The leader may have offered a slot with other ports.
        let ports = run.resources.ports();
        let taken =
            if taken.is_none() && !ports.is_empty() && state.level() >= crate::RECOVERY_LEVEL {
                let mut slots = placement.slots.iter();
                slots.position(|slot| slot.clone().with_ports(ports.clone()) == run.resources)
            } else {
                taken
            };
        let last = placement.slots.len().saturating_sub(1);
        placement.slots.remove(taken.unwrap_or(last));
        ticket.launched = ticket.launched.saturating_add(1);
        ticket.revision = ctx.revision;
    }
    ctx.ticket_changed(&ticket);
    state.tickets.put(ticket);
}

impl State {
    pub(crate) fn next_ticket(&mut self) -> TicketId {
        let id = TicketId(self.meta.last_ticket.0.saturating_add(1));
        self.meta.last_ticket = id;
        id
    }
}

/// A validated transition of an open ticket.
#[derive(Debug)]
pub(crate) struct TicketChange<'a> {
    ticket: TicketId,
    transition: Option<Transition<'a>>,
}

#[derive(Debug)]
enum Transition<'a> {
    Evicted,
    Expired,
    /// Shrinks to this number of tasks.
    Smaller(usize),
    Cancelled(&'a str),
}

/// Evicts the remaining victims. Does nothing before the deadline, or a second time.
pub(crate) fn evict(
    state: &State,
    now: mete_model::Timestamp,
    id: TicketId,
) -> TicketChange<'static> {
    let ticket = state.tickets.open.get(&id);
    let due = ticket.is_some_and(|ticket| awaits_eviction(ticket) && ticket.deadline <= now);
    TicketChange {
        ticket: id,
        transition: due.then_some(Transition::Evicted),
    }
}

pub(crate) fn awaits_eviction(ticket: &Ticket) -> bool {
    ticket.evicted.is_none() && ticket.phase < TicketPhase::Earmarked
}

/// Expires a ticket whose claim did not use the freed capacity in time.
pub(crate) fn expire(
    state: &State,
    now: mete_model::Timestamp,
    id: TicketId,
) -> TicketChange<'static> {
    let ticket = state.tickets.open.get(&id);
    let until = ticket.and_then(|ticket| ticket.earmarked_until);
    TicketChange {
        ticket: id,
        transition: until
            .is_some_and(|until| until <= now)
            .then_some(Transition::Expired),
    }
}

/// Cancels a ticket, or shrinks it to `keep` tasks if that is above 0.
pub(crate) fn cancel<'a>(
    state: &State,
    (id, keep): (TicketId, u32),
    reason: &'a str,
    actor: &str,
) -> Result<TicketChange<'a>, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("reason", reason);
    faults.short_text("actor", actor);
    faults.result()?;
    let ticket = state
        .ticket(id)
        .ok_or_else(|| Rejection::new(Code::NotFound, format!("ticket {id} not found")))?;
    if ticket.cause == Cause::Drain && !ticket.phase.is_over() {
        let detail = format!("{id} belongs to a drain; end the drain to cancel it");
        return Err(Rejection::new(Code::InUse, detail));
    }
    let keep = usize::try_from(keep).unwrap_or(usize::MAX);
    let transition = match keep {
        _ if ticket.phase.is_over() => None,
        0 => Some(Transition::Cancelled(reason)),
        // A gang's ticket cannot shrink below its minimum.
        _ => (keep < ticket.slots() && keep >= state.min_slots(ticket))
            .then_some(Transition::Smaller(keep)),
    };
    Ok(TicketChange {
        ticket: id,
        transition,
    })
}

impl Plan for TicketChange<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.transition.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let Some(transition) = self.transition else {
            return Verdict::Done;
        };
        match transition {
            Transition::Evicted => evict_rest(state, ctx, self.ticket),
            Transition::Smaller(keep) => shrink_to(state, ctx, self.ticket, keep),
            Transition::Expired => {
                let reason = "the claim did not take it in time";
                end(state, ctx, self.ticket, TicketPhase::Expired, reason);
            }
            Transition::Cancelled(reason) => {
                end(state, ctx, self.ticket, TicketPhase::Cancelled, reason);
            }
        }
        Verdict::Done
    }
}

/// Ends an open ticket, and spares the victims that are not stopping yet.
pub(crate) fn end(
    state: &mut State,
    ctx: &mut ApplyContext,
    id: TicketId,
    phase: TicketPhase,
    reason: &str,
) {
    let Some(before) = state.tickets.open.get(&id).cloned() else {
        return;
    };
    let Some(mut ticket) = state.tickets.take(id) else {
        return;
    };
    ticket.phase = phase;
    reason.clone_into(&mut ticket.reason);
    ticket.revision = ctx.revision;
    finish(state, ctx, ticket, &before);
}

/// Shrinks a ticket to `keep` tasks, and spares the victims that it no longer needs.
fn shrink_to(state: &mut State, ctx: &mut ApplyContext, id: TicketId, keep: usize) {
    let Some(before) = state.tickets.open.get(&id).cloned() else {
        return;
    };
    let Some(mut ticket) = state.tickets.take(id) else {
        return;
    };
    shrink(&mut ticket, keep);
    ticket.revision = ctx.revision;
    reconcile_ticket(state, ctx, &mut ticket);
    finish(state, ctx, ticket, &before);
}

/// Evicts the live victims. Placements that have become unusable are dropped first, so that their
/// victims are not evicted in vain.
fn evict_rest(state: &mut State, ctx: &mut ApplyContext, id: TicketId) {
    let Some(before) = state.tickets.open.get(&id).cloned() else {
        return;
    };
    let Some(mut ticket) = state.tickets.take(id) else {
        return;
    };
    ticket.evicted = Some(ctx.at);
    ticket.phase = ticket.phase.max(TicketPhase::Releasing);
    ticket.revision = ctx.revision;
    reconcile_ticket(state, ctx, &mut ticket);
    let request = eviction(&ticket, ctx);
    let mut victims: Vec<(FrameworkId, RunId)> = if ticket.phase.is_over() {
        Vec::new()
    } else {
        let live = ticket.live();
        live.map(|(_, victim)| (victim.framework, victim.run.clone()))
            .collect()
    };
    // If the claim needs the memory of some victims, those with the most work to lose keep theirs.
    if state.level() >= crate::SUSPENSION_LEVEL {
        victims.sort_by_cached_key(|(framework, id)| {
            let run = state.run(*framework, id).filter(|it| {
                let chosen = state.rules_of(&it.role, &it.terms).chosen_suspension();
                chosen.unwrap_or(state.has_safe_sharing())
            });
            std::cmp::Reverse(run.map(|it| it.unsaved(ctx.at)))
        });
    }
    victims.extend(stranded_members(state, &victims).into_iter().flatten());
    finish(state, ctx, ticket, &before);
    for (framework, run) in victims {
        evict_run(state, ctx, (framework, &run), request.clone());
    }
}

/// The kill request for a ticket's evictions.
fn eviction(ticket: &Ticket, ctx: &ApplyContext) -> Kill {
    Kill {
        since: ctx.at,
        grace: Some(ticket.kill_grace),
        by: Code::Evicted,
        actor: String::new(),
        reason: ticket.because(),
        reclaimed: Some(ticket.reclaim()),
    }
}

fn evict_run(
    state: &mut State,
    ctx: &mut ApplyContext,
    (framework, id): (FrameworkId, &RunId),
    mut request: Kill,
) {
    let Some(run) = state.run(framework, id) else {
        return;
    };
    request.grace = request.grace.map(|longest| run.kill_grace().min(longest));
    // A ticket that is older than a pending suspension was taken into account by it.
    let opened = request
        .reclaimed
        .and_then(|it| state.ticket(it.ticket))
        .map(|it| it.opened);
    if run.suspending().is_some_and(|it| opened <= it.times.since) {
        return;
    }
    if suspend::applies(state, ctx, run) {
        suspend::begin(state, ctx, (framework, id), request);
    } else {
        runs::kill(state, ctx, framework, id, &request);
    }
}

/// Evicts victims before their tickets' deadlines. A run that no ticket names goes for one of `beside`.
pub(crate) fn evict_early(
    state: &mut State,
    ctx: &mut ApplyContext,
    runs: &[(FrameworkId, RunId)],
    beside: &[(FrameworkId, &RunId)],
) {
    for (framework, run) in runs {
        let mut others = beside
            .iter()
            .filter_map(|(of, it)| state.ticket_of_run(*of, it));
        if let Some(ticket) = state
            .ticket_of_run(*framework, run)
            .or_else(|| others.next())
        {
            let request = eviction(ticket, ctx);
            evict_run(state, ctx, (*framework, run), request);
        }
    }
}
