//! Shrinks guarantee tickets whose role has found resources elsewhere, and would otherwise end up
//! with more than it or any of its ancestors owns.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_model::RolePath;
use mete_model::quota::{Cause, Charge};
use mete_state::{Command, Run, State, Ticket, TicketPhase};

/// The reason recorded in the ticket.
const SERVED: &str = "its role has found elsewhere what it owns";

/// The commands that shrink such tickets, newest first. Tickets whose victims are already stopping
/// stay as they are.
pub(crate) fn excess(state: &State, targets: &Targets) -> Vec<Command> {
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
            commands.push(Command::CancelTicket {
                ticket: ticket.id,
                keep: u32::try_from(keep).unwrap_or(u32::MAX),
                reason: SERVED.to_owned(),
                actor: String::new(),
            });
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
        && let Some(less) = leaving.get_or_init(|| all_that_leaves(state)).get(role)
    {
        held.subtract(less);
    }
    held
}

/// Sums the runs that are being killed or are victims of an open ticket.
fn all_that_leaves(state: &State) -> BTreeMap<RolePath, Charge> {
    let killed = state.all_runs().filter(|run| run.kill.is_some());
    let asked = state.open_tickets().flat_map(Ticket::live);
    let asked = asked.filter_map(|(_, victim)| state.run(victim.framework, &victim.run));
    let asked = asked.filter(|run: &&Run| run.kill.is_none());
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
