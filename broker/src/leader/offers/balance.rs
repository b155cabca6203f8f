//! Accounts for open tickets against limits and reserves while their victims still run.
//!
//! Under a limit, a ticket that needs more than its victims hold counts on the remaining quota, so
//! no other claim may use that.

use std::collections::BTreeMap;

use mete_allocator::Promised;
use mete_model::RolePath;
use mete_model::quota::Charge;
use mete_state::{Role, State, Ticket};

use super::view::ViewSources;

fn need_of(ticket: &Ticket) -> Charge {
    let mut need = Charge::default();
    ticket
        .places
        .iter()
        .for_each(|it| need.add(&Charge::of(&it.need())));
    need
}

/// What each ticket at or below a role needs beyond what its victims there hold. Older tickets draw on
/// a shared victim first.
fn net_needs<'a>(state: &'a State, top: &RolePath) -> Vec<(&'a Ticket, Charge)> {
    let mut leftovers = BTreeMap::new();
    let tickets = state
        .open_tickets()
        .filter(|it| it.role.as_ref().is_some_and(|role| role.is_within(top)));
    let needs = tickets.map(|ticket| {
        let mut need = need_of(ticket);
        let runs = ticket
            .live()
            .filter_map(|(_, it)| state.run(it.framework, &it.run));
        for run in runs.filter(|run| run.role.is_within(top)) {
            let left = leftovers
                .entry((run.framework, &run.id))
                .or_insert_with(|| Charge::of(&run.resources));
            let wanted = need.clone();
            need.subtract(left);
            left.subtract(&wanted);
        }
        (ticket, need)
    });
    needs.collect()
}

/// What open tickets count on under limits, and which reserves they will leave idle or use.
pub(super) fn promised(sources: ViewSources<'_>) -> Promised {
    let (state, mut promised) = (sources.state, Promised::default());
    for ticket in state.open_tickets() {
        for top in ticket
            .role
            .iter()
            .flat_map(|role| state.limited_roles(role))
        {
            promised.under_limits.entry(top.clone()).or_insert_with(|| {
                let mut sum = Charge::default();
                net_needs(state, top)
                    .iter()
                    .for_each(|(_, need)| sum.add(need));
                sum
            });
        }
        for run in state
            .notified_by(ticket)
            .filter_map(|it| state.run(it.framework, &it.run))
            .filter(|it| is_reserving(state, &it.role))
        {
            add_along_path(
                &mut promised.leaving,
                &run.role,
                &Charge::of(&run.resources),
            );
        }
        let role = ticket.role.as_ref().filter(|it| is_reserving(state, it));
        if let Some(role) = role.filter(|_| ticket.slots() > 0) {
            let (mut need, earmarked) = (need_of(ticket), unoffered_earmarks(sources, ticket));
            need.subtract(&earmarked);
            add_along_path(&mut promised.earmarked, role, &earmarked);
            add_along_path(&mut promised.arriving, role, &need);
        }
    }
    promised
}

/// The idle room that a ticket holds. What is offered of that counts as held already.
fn unoffered_earmarks(sources: ViewSources<'_>, ticket: &Ticket) -> Charge {
    let mut sum = Charge::default();
    for agent in ticket.places.iter().map(|it| it.agent) {
        let mut earmarks = sources.state.earmarked_on(agent).into_iter();
        if let Some((_, mut room)) = earmarks.find(|it| it.0.id == ticket.id) {
            let offered = (sources.offered_of_ticket)(ticket.id, agent);
            offered
                .into_iter()
                .for_each(|it| room.saturating_subtract(it));
            sum.add(&Charge::of(&room));
        }
    }
    sum
}

fn is_reserving(state: &State, role: &RolePath) -> bool {
    (state.roles_above(role)).any(|it| !state.quota_of(it).reserve.is_empty())
}

/// Adds an amount for a role and its ancestors, since a parent reserves at least what its children do.
fn add_along_path(sums: &mut BTreeMap<RolePath, Charge>, role: &RolePath, amount: &Charge) {
    let path = role
        .with_ancestors()
        .filter_map(|it| RolePath::new(it).ok());
    path.for_each(|it| sums.entry(it).or_default().add(amount));
}

/// Roles that hold more than their limit.
pub(crate) fn above_limit(state: &State) -> impl Iterator<Item = &Role> {
    state.roles().filter(|role| {
        let mut limits = role.quota.limit.iter().peekable();
        limits.peek().is_some() && {
            let used = state.used_by_role(&role.path);
            limits.any(|(kind, limit)| used.get(kind) > *limit)
        }
    })
}
