//! Shrinks tickets that would give a role too much: more than it or any of its ancestors owns,
//! because it has found resources elsewhere, or more than a limit or the reserves of others allow.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use mete_allocator::Targets;
use mete_model::quota::{Cause, Charge};
use mete_model::{RolePath, Timestamp};
use mete_state::command::TicketRevision;
use mete_state::{Claimant, Command, PlacePlan, Run, SHARING_LEVEL, State, Ticket, TicketPhase};

use super::planning::is_for_guarantee;
use crate::leader::guarantees::Guarantees;
use crate::leader::offers::Offers;
use crate::leader::offers::balance::net_needs;
use crate::leader::offers::reserves::Reserves;

/// The reason recorded in the ticket.
const SERVED: &str = "its role obtained the resources elsewhere";

const NO_QUOTA: &str = "its tasks would now exceed a role's limit";

const RESERVED: &str = "its tasks would now use another role's reserve";

const CAPPED: &str = "its tasks would now exceed a cap of the site policy";

/// The commands that shrink such tickets.
pub(crate) fn excess(state: &State, offers: &Offers) -> Vec<Command> {
    let mut commands = beyond_guarantees(state, &offers.published().targets);
    if commands.is_empty() {
        commands = beyond_limits(state);
    }
    if commands.is_empty() {
        commands.extend(beyond_reserves(state, offers).or_else(|| beyond_caps(state, offers)));
    }
    commands
}

/// Shrinks the newest ticket of a claim that has more slots in tickets than its caps allow.
fn beyond_caps(state: &State, offers: &Offers) -> Option<Command> {
    let shrunk = state.open_tickets().filter_map(|ticket| {
        let Claimant {
            framework, claim, ..
        } = ticket.claimant.as_ref()?;
        let allowance = offers
            .jobs()
            .caps
            .allowance(*framework, claim)
            .filter(|it| it.excess.is_some())?;
        let promised: usize = state
            .tickets_of_claim(*framework, claim)
            .map(Ticket::slots)
            .sum();
        let surplus = promised
            .checked_sub(allowance.tasks as usize)
            .filter(|it| *it > 0)?;
        Some(shrink(
            ticket,
            ticket.slots().saturating_sub(surplus),
            CAPPED,
        ))
    });
    shrunk.last()
}

pub(super) fn shrink(ticket: &Ticket, keep: usize, reason: &str) -> Command {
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
        for placement in tickets.iter().flat_map(|ticket| &ticket.places) {
            held.add(&Charge::of(&placement.need()));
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
        let (ticket, _) = net_needs(state, role).into_iter().rev().find(|(_, more)| {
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

/// Shrinks the first ticket that would use a reserve even once all victims have ended. Owners keep
/// their slots before others do.
fn beyond_reserves(state: &State, offers: &Offers) -> Option<Command> {
    let mut tickets: Vec<&Ticket> = state.open_tickets().collect();
    tickets.sort_by_key(|it| !is_for_guarantee(it.cause));
    let last = tickets.iter().map(|it| it.deadline).max()?;
    let without = |leaving: &mut dyn Iterator<Item = &Run>| {
        let mut reserves = Reserves::of(state, offers)?;
        for run in leaving {
            reserves.change(&run.role, &Charge::of(&run.resources), Charge::subtract);
        }
        tickets.iter().find_map(|ticket| {
            let places = ticket.places.iter();
            let mut slots = places.flat_map(|it| it.slots.iter().map(|slot| (it.agent, slot)));
            let keep = slots.position(|(agent, slot)| !reserves.take(ticket, agent, slot))?;
            let is_useful = keep >= state.min_slots(ticket);
            Some(shrink(ticket, if is_useful { keep } else { 0 }, RESERVED))
        })
    };
    // Scanning all runs rarely matters.
    without(&mut victims(state))?;
    without(&mut leaving_runs(state, Some(last)))
}

/// Shrinks guarantee tickets, the newest of the lowest band first. Those whose victims are already
/// stopping stay as they are.
fn beyond_guarantees(state: &State, targets: &Targets) -> Vec<Command> {
    let mut tickets: Vec<&Ticket> = state
        .open_tickets()
        .filter(|it| matches!(it.cause, Cause::R1 | Cause::R1L))
        .collect();
    let band = |ticket: &Ticket| {
        let record = ticket
            .claimant
            .as_ref()
            .and_then(|it| state.claim(it.framework, &it.claim));
        record.map(|it| it.claim.terms.band)
    };
    tickets.sort_by_cached_key(|it| std::cmp::Reverse(band(it)));
    let shrunk = |scans_runs| {
        let mut guarantees = Guarantees::of(state, targets, scans_runs);
        for (role, slot) in tickets.iter().flat_map(|it| counted_slots(state, it)) {
            guarantees.change(role, &slot, Charge::add);
        }
        let waiting = tickets
            .iter()
            .rev()
            .filter(|it| it.phase < TicketPhase::Releasing);
        let mut kept = BTreeMap::<_, Charge>::new();
        let commands = waiting.filter_map(|ticket| {
            let (mut keep, band) = (ticket.slots(), band(ticket));
            for (role, slot) in counted_slots(state, ticket) {
                // The role's lower bands do not count. The claim would displace them and get its ticket back.
                let mut lower = Charge::default();
                kept.range((role, None)..(role, band))
                    .for_each(|(_, it)| lower.add(it));
                guarantees.change(role, &lower, Charge::subtract);
                let is_covered = guarantees.covers(role, &slot);
                guarantees.change(role, &lower, Charge::add);
                if is_covered {
                    kept.entry((role, band)).or_default().add(&slot);
                } else {
                    guarantees.change(role, &slot, Charge::subtract);
                    keep -= 1;
                }
            }
            if keep == 0 && outranks_victims(state, ticket, &mut guarantees) {
                return Some(continue_by_band(ticket));
            }
            (keep < ticket.slots()).then(|| shrink(ticket, keep, SERVED))
        });
        commands.collect::<Vec<_>>()
    };
    // Scanning all runs rarely matters.
    if tickets.is_empty() || shrunk(false).is_empty() {
        return Vec::new();
    }
    shrunk(true)
}

/// Whether the band of a ticket's claim would take the same victims, after another grace.
fn outranks_victims(state: &State, ticket: &Ticket, guarantees: &mut Guarantees<'_>) -> bool {
    let claimant = ticket
        .claimant
        .as_ref()
        .filter(|_| ticket.cause == Cause::R1 && state.level() >= SHARING_LEVEL);
    let Some(record) = claimant.and_then(|it| state.claim(it.framework, &it.claim)) else {
        return false;
    };
    let terms = state.terms_of(record.framework, &record.claim);
    let mut victims = ticket
        .live()
        .filter_map(|(_, it)| state.run(it.framework, &it.run));
    !terms.no_reclaim
        && (!record.claim.terms.is_gang() || ticket.slots() <= state.min_slots(ticket))
        && victims.all(|run| {
            // The smallest part of the victim tells whether a guarantee covers any of it.
            let part = Charge::of(&run.resources)
                .iter()
                .map(|(kind, _)| (kind.clone(), 1))
                .collect();
            run.terms.band < terms.band && !guarantees.has_room(&run.role, &part)
        })
}

fn continue_by_band(ticket: &Ticket) -> Command {
    let places = ticket.places.iter().map(|place| PlacePlan {
        agent: place.agent,
        slots: place.slots.clone(),
        victims: ticket
            .live()
            .filter(|(agent, _)| *agent == place.agent)
            .map(|(_, it)| (it.framework, it.run.clone()))
            .collect(),
    });
    Command::ReviseTickets(vec![TicketRevision {
        ticket: ticket.id,
        basis: ticket.revision,
        places: places.collect(),
        frees_quota: ticket.frees_quota.clone(),
        by_band: true,
    }])
}

/// A ticket's slots outside the nodes that its role owns.
fn counted_slots<'a>(state: &State, ticket: &'a Ticket) -> Vec<(&'a RolePath, Charge)> {
    let slots = ticket.role.iter().flat_map(|role| {
        let counted = ticket.places.iter().filter(move |it| {
            !state
                .node_owner(it.agent)
                .is_some_and(|owner| role.is_within(owner))
        });
        counted
            .flat_map(|it| &it.slots)
            .map(move |slot| (role, Charge::of(slot)))
    });
    slots.collect()
}

fn victims(state: &State) -> impl Iterator<Item = &Run> {
    let notified = state.open_tickets().flat_map(|it| state.notified_by(it));
    notified.filter_map(|victim| state.run(victim.framework, &victim.run))
}

/// The runs that are being killed, are victims of an open ticket, or reach their time limit by `until`.
fn leaving_runs(state: &State, until: Option<Timestamp>) -> impl Iterator<Item = &Run> {
    let ends = move |run: &&Run| {
        let end = run.started.zip(run.spec.time_limit);
        run.kill.is_some() || end.is_some_and(|(at, limit)| Some(at.after(limit)) <= until)
    };
    let ending = state.all_runs().filter(ends);
    ending
        .chain(victims(state).filter(move |run| !ends(run)))
        .filter(|run| !run.phase.is_terminal())
}

/// Sums those runs by role.
fn all_that_leaves(state: &State, until: Option<Timestamp>) -> BTreeMap<RolePath, Charge> {
    let mut leaving: BTreeMap<RolePath, Charge> = BTreeMap::new();
    for run in leaving_runs(state, until) {
        let charge = Charge::of(&run.resources);
        let above = run.role.with_ancestors();
        for path in above.filter_map(|path| RolePath::new(path).ok()) {
            leaving.entry(path).or_default().add(&charge);
        }
    }
    leaving
}
