//! Shrinks tickets that would give a role too much: more than it or any of its ancestors owns,
//! because it has found resources elsewhere, or more than a limit allows.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_model::quota::{Cause, Charge};
use mete_model::{RolePath, Timestamp};
use mete_state::{Command, Run, State, Ticket, TicketPhase};

use crate::leader::offers::balance::Balance;

/// The reason recorded in the ticket.
const SERVED: &str = "its role obtained the resources elsewhere";

const NO_QUOTA: &str = "its tasks would now exceed a role's limit";

/// The commands that shrink such tickets.
pub(crate) fn excess(state: &State, targets: &Targets) -> Vec<Command> {
    let commands = beyond_guarantees(state, targets);
    if commands.is_empty() {
        beyond_limits(state)
    } else {
        commands
    }
}

fn shrink(ticket: &Ticket, keep: usize, reason: &str) -> Command {
    Command::CancelTicket {
        ticket: ticket.id,
        keep: u32::try_from(keep).unwrap_or(u32::MAX),
        reason: reason.to_owned(),
        actor: String::new(),
    }
}

/// Shrinks one ticket under each limit that cannot hold all tickets: the newest that needs more
/// there than its victims free. It counted on quota that is gone, for example because an earlier
/// ticket spared a victim, so it would preempt in vain.
fn beyond_limits(state: &State) -> Vec<Command> {
    let mut by_limit: BTreeMap<&RolePath, Vec<&Ticket>> = BTreeMap::new();
    for ticket in state.open_tickets() {
        for role in ticket.role.iter().flat_map(|it| state.limited_roles(it)) {
            by_limit.entry(role).or_default().push(ticket);
        }
    }
    let leaving = OnceCell::new();
    let shrunk = by_limit.into_iter().filter_map(|(role, tickets)| {
        let limit = &state.role(role)?.quota.limit;
        let above = |held: &Charge| -> Charge {
            let kinds = limit.iter();
            let above = kinds.map(|(kind, it)| (kind.clone(), held.get(kind).saturating_sub(*it)));
            above.collect()
        };
        let mut held = state.used_by_role(role);
        let mut grows = Vec::new();
        for ticket in tickets {
            let (mut need, freed) = Balance::of(ticket, state).under(Some(role));
            held.add(&need);
            need.subtract(&freed);
            grows.push((ticket, need));
        }
        if above(&held).is_zero() {
            return None;
        }
        let last = || state.open_tickets().map(|it| it.deadline).max();
        if let Some(less) = leaving
            .get_or_init(|| all_that_leaves(state, last()))
            .get(role)
        {
            held.subtract(less);
        }
        let mut over = above(&held);
        let (ticket, _) = grows.into_iter().rev().find(|(_, more)| {
            let mut kinds = more.iter();
            kinds.any(|(kind, more)| more > 0 && over.get(kind) > 0)
        })?;
        let mut keep = ticket.slots();
        for slot in ticket.places.iter().flat_map(|place| &place.slots) {
            let slot = Charge::of(slot);
            if slot.iter().all(|(kind, _)| over.get(kind) == 0) {
                break;
            }
            over.subtract(&slot);
            keep = keep.saturating_sub(1);
        }
        let keep = if keep < state.min_slots(ticket) {
            0
        } else {
            keep
        };
        Some(shrink(ticket, keep, NO_QUOTA))
    });
    shrunk.collect()
}

/// Shrinks guarantee tickets, newest first. Those whose victims are already stopping stay as they
/// are.
fn beyond_guarantees(state: &State, targets: &Targets) -> Vec<Command> {
    let by_right = |ticket: &&Ticket| {
        let is_waiting = ticket.phase < TicketPhase::Releasing;
        is_waiting && matches!(ticket.cause, Cause::R1 | Cause::R1L)
    };
    let mut tickets: Vec<&Ticket> = state.open_tickets().filter(by_right).collect();
    tickets.reverse();
    let mut commands = Vec::new();
    let mut held: BTreeMap<RolePath, Charge> = BTreeMap::new();
    let leaving = OnceCell::new();
    for ticket in tickets {
        let path = ticket.role.iter().flat_map(RolePath::with_ancestors);
        let path: Vec<RolePath> = path.filter_map(|path| RolePath::new(path).ok()).collect();
        for role in &path {
            let known = held.entry(role.clone());
            known.or_insert_with(|| will_hold(state, (targets, &leaving), role));
        }
        let mut keep = ticket.slots();
        let slots = ticket.places.iter().flat_map(|place| &place.slots);
        for slot in slots.map(Charge::of) {
            let is_beyond = |role| {
                held.get(role)
                    .is_some_and(|it| is_beyond(targets, role, it, &slot))
            };
            if !path.iter().all(is_beyond) {
                break;
            }
            for role in &path {
                held.entry(role.clone()).or_default().subtract(&slot);
            }
            keep = keep.saturating_sub(1);
        }
        if keep < ticket.slots() {
            commands.push(shrink(ticket, keep, SERVED));
        }
    }
    commands
}

/// The resources of stopping and preempted runs by role, descendants included. Computed lazily.
type Leaving = OnceCell<BTreeMap<RolePath, Charge>>;

/// What a role will hold: its remaining usage plus its open guarantee tickets. Band and fair-share
/// tickets are not counted.
fn will_hold(state: &State, (targets, leaving): (&Targets, &Leaving), role: &RolePath) -> Charge {
    let mut held = state.used_by_role(role);
    let own = state.open_tickets();
    let own = own.filter(|it| {
        it.claimant.is_some()
            && !(it.cause.is_fair() || it.cause == Cause::R0)
            && it.role.as_ref().is_some_and(|it| it.is_within(role))
    });
    for place in own.flat_map(|ticket| &ticket.places) {
        held.add(&Charge::of(&place.need()));
    }
    let owned = targets.roles.get(role).map(|numbers| &numbers.owned);
    let is_more = |(kind, held)| owned.is_some_and(|owned| held > owned.get(kind));
    // This scans all runs, and rarely matters.
    if held.iter().any(is_more)
        && let Some(less) = leaving
            .get_or_init(|| all_that_leaves(state, None))
            .get(role)
    {
        held.subtract(less);
    }
    held
}

/// Sums the runs that are being killed, are victims of an open ticket, or reach their time limit
/// by `until`.
fn all_that_leaves(state: &State, until: Option<Timestamp>) -> BTreeMap<RolePath, Charge> {
    let ends = |run: &&Run| {
        let end = run.started.zip(run.spec.time_limit);
        run.kill.is_some() || end.is_some_and(|(at, limit)| Some(at.after(limit)) <= until)
    };
    let killed = state.all_runs().filter(ends);
    let asked = state.open_tickets().flat_map(Ticket::live);
    let asked = asked.filter_map(|(_, victim)| state.run(victim.framework, &victim.run));
    let asked = asked.filter(|run| !ends(run));
    let mut leaving: BTreeMap<RolePath, Charge> = BTreeMap::new();
    for run in killed.chain(asked).filter(|run| !run.phase.is_terminal()) {
        let charge = Charge::of(&run.resources);
        let above = run.role.with_ancestors();
        for path in above.filter_map(|path| RolePath::new(path).ok()) {
            leaving.entry(path).or_default().add(&charge);
        }
    }
    leaving
}

/// Whether the role holds more than it owns of every guaranteed kind in the slot.
fn is_beyond(targets: &Targets, role: &RolePath, held: &Charge, slot: &Charge) -> bool {
    let Some(numbers) = targets.roles.get(role) else {
        return false;
    };
    let counted = slot.iter().map(|(kind, _)| kind);
    let mut counted = counted
        .filter(|kind| targets.guaranteed.contains(kind))
        .peekable();
    counted.peek().is_some() && counted.all(|kind| held.get(kind) > numbers.owned.get(kind))
}
