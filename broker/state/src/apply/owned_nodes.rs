//! Assigns nodes to the roles that own them.
//!
//! Booked and named nodes come first. A pool node stays with its owner until it leaves the pool, or
//! fails and another can replace it. Launches and ends never change an assignment.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_model::calendar::Entry;
use mete_model::constraints::{NODE, TAINT};
use mete_model::quota::Charge;
use mete_model::quota::sharing::Sharing;
use mete_model::{AgentId, RolePath};

use super::ApplyContext;
use super::validate::Faults;
use crate::command::AgentCondition;
use crate::effect::Change;
use crate::record::{Agent, NodeOwner};
use crate::rejection::Rejection;
use crate::state::State;

/// The settings of the roles that are to own nodes.
pub(super) type Requests<'a> = BTreeMap<&'a RolePath, &'a Sharing>;

type Assignment = BTreeMap<AgentId, RolePath>;

pub(super) fn requests(state: &State) -> Requests<'_> {
    let roles = state.roles().map(|role| (&role.path, &*role.quota.sharing));
    roles.filter(|(_, it)| it.wants_nodes()).collect()
}

/// Refuses conflicting requests. Returns the capacity of the nodes that would be owned.
pub(super) fn check(state: &State, requests: &Requests<'_>) -> Result<Charge, Rejection> {
    let mut faults = Faults::default();
    let assignment = assign(state, requests, &[]);
    // Whether a role would have fewer pool nodes than it asks for.
    let is_short = |role: &RolePath| {
        requests.get(role).is_some_and(|request| {
            let own = assignment.iter().filter(|(_, it)| *it == role);
            let own = own.filter_map(|(id, _)| state.agent(*id));
            own.filter(|it| !request.nodes.contains(&it.node_name))
                .count()
                < pool_size(request)
        })
    };
    let mut named: BTreeMap<&str, &RolePath> = BTreeMap::new();
    for (&role, &request) in requests {
        for name in &request.nodes {
            if let Some(other) = named.insert(name.as_str(), role) {
                let fault = format!("'{other}' also names node '{name}'; remove it from one role");
                faults.add(format!("{role}: nodes"), fault);
            } else if let Some(agent) = state.agent_of_node(name)
                && let Some(other) = state.node_owner(agent.id).filter(|it| *it != role)
                && requests.get(other).is_some_and(|it| is_in_pool(it, agent))
                && is_short(other)
            {
                let fault = format!(
                    "node '{name}' belongs to '{other}', whose pool has no replacement; lower its \
                     pool_nodes first"
                );
                faults.add(format!("{role}: nodes"), fault);
            }
        }
    }
    faults.result()?;
    let mut owned = Charge::default();
    for agent in assignment.keys().filter_map(|id| state.agent(*id)) {
        owned.add(&Charge::of(&agent.inventory.total));
    }
    Ok(owned)
}

/// Runs after every command, and updates the assignment if it changed a role or an agent's record.
pub(crate) fn refresh(state: &mut State, ctx: &mut ApplyContext) {
    if !state.has_node_requests {
        return;
    }
    let is_edited = |id: AgentId| state.agent(id).is_none_or(|it| it.revision == ctx.revision);
    let mut edited: Vec<AgentId> = Vec::new();
    for change in ctx.changes() {
        if let Change::Agent(id) = change
            && is_edited(*id)
        {
            edited.push(*id);
        }
    }
    if edited.is_empty() && state.meta.tree_changed != ctx.revision {
        return;
    }
    // A role's row counts its nodes that are out of service.
    for role in edited.into_iter().filter_map(|id| state.node_owner(id)) {
        ctx.changed(Change::Role(role.clone()));
    }
    let calendar = std::sync::Arc::clone(&state.calendar);
    let bookings = calendar.in_effect.values().map(|it| &**it);
    let bookings: Vec<&Entry> = bookings
        .filter(|it| it.is_booking() && it.has_nodes())
        .collect();
    let (assignment, has_requests) = {
        let requests = requests(state);
        (
            assign(state, &requests, &bookings),
            !requests.is_empty() || !bookings.is_empty(),
        )
    };
    state.has_node_requests = has_requests;
    let lost = state
        .owners
        .values()
        .filter(|it| assignment.get(&it.agent) != Some(&it.role));
    let lost: Vec<NodeOwner> = lost.cloned().collect();
    for owner in lost {
        state.owners.remove(&owner.agent);
        ctx.changed(Change::Agent(owner.agent));
        ctx.changed(Change::Role(owner.role));
    }
    for (agent, role) in assignment {
        if !state.owners.contains_key(&agent) {
            ctx.changed(Change::Agent(agent));
            ctx.changed(Change::Role(role.clone()));
            // A booking is due at its start, so the tasks that are already there only borrow.
            let is_booked = state
                .agent(agent)
                .is_some_and(|node| bookings.iter().any(|it| it.covers(&node.node_name)));
            let revision = if is_booked { 0 } else { ctx.revision };
            state.owners.insert(
                agent,
                NodeOwner {
                    agent,
                    role,
                    revision,
                },
            );
        }
    }
}

/// Whether a shared booking takes the node, so that no role owns it.
pub(super) fn is_shared(bookings: &[&Entry], agent: &Agent) -> bool {
    bookings
        .iter()
        .any(|it| it.is_shared && it.covers(&agent.node_name))
}

pub(super) fn assign(state: &State, requests: &Requests<'_>, bookings: &[&Entry]) -> Assignment {
    let mut assignment = Assignment::new();
    for (&role, &request) in requests {
        let named = request
            .nodes
            .iter()
            .filter_map(|name| state.agent_of_node(name));
        let named = named.filter(|it| !is_shared(bookings, it));
        assignment.extend(named.map(|agent| (agent.id, role.clone())));
    }
    for booking in bookings {
        let nodes = booking
            .nodes
            .iter()
            .filter_map(|name| state.agent_of_node(name));
        assignment.extend(nodes.filter_map(|agent| Some((agent.id, booking.role.clone()?))));
    }
    let mut held: BTreeMap<&RolePath, Vec<&Agent>> = BTreeMap::new();
    for owner in state.owners.values() {
        held.entry(&owner.role)
            .or_default()
            .extend(state.agent(owner.agent));
    }
    let mut short = Vec::new();
    for (&role, &request) in requests {
        let own = held.remove(role).unwrap_or_default().into_iter();
        let is_eligible = |it: &&Agent| is_in_pool(request, it) && !is_shared(bookings, it);
        let own = own.filter(is_eligible);
        let (working, failed): (Vec<&Agent>, Vec<&Agent>) = own.partition(|it| it.is_in_service());
        let missing = take(state, &mut assignment, role, working, pool_size(request));
        if missing > 0 {
            let usable = state
                .agents()
                .filter(|it| it.is_in_service() && it.takes_new_work());
            let pool: Vec<&Agent> = usable.filter(is_eligible).collect();
            short.push((role, missing, pool, failed));
        }
    }
    // Small pools choose first, since a larger one may contain them.
    short.sort_by_key(|(_, _, pool, _)| pool.len());
    for (role, missing, pool, failed) in short {
        let missing = take(state, &mut assignment, role, pool, missing);
        take(state, &mut assignment, role, failed, missing);
    }
    assignment
}

/// Gives the role the best `count` unassigned candidates. Returns how many it still lacks.
fn take(
    state: &State,
    assignment: &mut Assignment,
    role: &RolePath,
    mut candidates: Vec<&Agent>,
    count: usize,
) -> usize {
    candidates.retain(|it| !assignment.contains_key(&it.id));
    if candidates.len() > count {
        candidates.sort_by_cached_key(|agent| {
            let (mut own, mut others) = (Charge::default(), Charge::default());
            for run in state.runs_on(agent.id).filter(|run| !run.is_overhead()) {
                let sum = if run.role.is_within(role) {
                    &mut own
                } else {
                    &mut others
                };
                sum.add(&Charge::of(&run.resources));
            }
            let total = Charge::of(&agent.inventory.total);
            (
                agent
                    .inventory
                    .labels
                    .keys()
                    .any(|it| it.starts_with(TAINT)),
                others.dominant_share(&total),
                Reverse(own.dominant_share(&total)),
                agent.node_name.clone(),
            )
        });
    }
    assignment.extend(
        candidates
            .iter()
            .take(count)
            .map(|it| (it.id, role.clone())),
    );
    count.saturating_sub(candidates.len())
}

fn pool_size(request: &Sharing) -> usize {
    usize::try_from(request.pool_nodes).unwrap_or(usize::MAX)
}

fn is_in_pool(request: &Sharing, agent: &Agent) -> bool {
    agent.condition != AgentCondition::Gone
        && request.pool.iter().all(|condition| {
            if condition.label == NODE {
                condition.test.holds(Some(agent.node_name.as_str()))
            } else {
                condition.holds(&agent.inventory.labels)
            }
        })
}
