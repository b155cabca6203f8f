//! Puts the calendar into effect as time passes: changes quotas, and drains the nodes of entries
//! without a holder.

use std::collections::BTreeSet;
use std::sync::Arc;

use mete_model::calendar::{Entry, MAINTENANCE_NOTICE, Running, Work};
use mete_model::quota::NO_DEADLINE;
use mete_model::task::KILL_GRACE;
use mete_model::{AgentId, Code, Span, Terms};

use super::launch::refused;
use super::{ApplyContext, Plan as _, drain};
use crate::calendar::Entries;
use crate::command::{AgentCondition, Launch, LaunchTask};
use crate::drain::Drain;
use crate::effect::{Change, LaunchVerdict};
use crate::state::State;

/// Runs after every command.
pub(crate) fn refresh(state: &mut State, ctx: &mut ApplyContext) {
    if state.calendar.entries.is_empty() {
        return;
    }
    let is_edit = |change: &Change| {
        matches!(change, Change::Agent(id) if state.agent(*id).is_none_or(|it| it.revision == ctx.revision))
            || matches!(change, Change::Role(path) if state.role(path).is_none_or(|it| it.revision == ctx.revision))
    };
    if state.next_calendar_change().is_some_and(|it| it <= ctx.at) || ctx.changes().any(is_edit) {
        set_entries(state, ctx, state.calendar.entries.clone());
    }
}

/// The entries that are not the same in both.
fn difference<'a>(one: &'a Entries, other: &'a Entries) -> impl Iterator<Item = &'a Entry> {
    let all = one.iter().chain(other);
    all.filter(|(name, _)| one.get(*name) != other.get(*name))
        .map(|it| &**it.1)
}

/// Replaces the entries, and updates all that depends on them and on the time.
pub(crate) fn set_entries(state: &mut State, ctx: &mut ApplyContext, entries: Entries) {
    let after = Arc::new(state.derived_calendar(entries));
    let before = std::mem::replace(&mut state.calendar, Arc::clone(&after));
    for path in before.quotas.keys().chain(after.quotas.keys()) {
        if before.quotas.get(path) != after.quotas.get(path) {
            ctx.changed(Change::Role(path.clone()));
        }
    }
    for entry in difference(&before.entries, &after.entries)
        .chain(difference(&before.in_effect, &after.in_effect))
    {
        entry
            .role
            .iter()
            .for_each(|it| ctx.changed(Change::Role(it.clone())));
        state.has_node_requests |= entry.is_booking() && entry.has_nodes();
        for agent in state
            .agents
            .values_mut()
            .filter(|it| entry.covers(&it.node_name))
        {
            agent.revision = ctx.revision;
            ctx.changed(Change::Agent(agent.id));
        }
    }
    let mut agents = BTreeSet::new();
    for change in ctx.changes() {
        if let Change::Agent(id) = change {
            agents.insert(*id);
        }
    }
    let with_new_guests: Vec<&Entry> = difference(&before.in_effect, &after.in_effect)
        .filter(|it| it.has_guests())
        .collect();
    for agent in agents {
        update_drain(state, ctx, agent, &with_new_guests);
    }
}

/// Starts or ends a node's drain by the calendar. Any other drain takes precedence.
fn update_drain(
    state: &mut State,
    ctx: &mut ApplyContext,
    id: AgentId,
    with_new_guests: &[&Entry],
) {
    let agent = state
        .agent(id)
        .filter(|it| it.condition != AgentCondition::Gone);
    let Some(agent) = agent.filter(|it| it.drain().is_none_or(Drain::is_by_calendar)) else {
        return;
    };
    let wanted = state
        .closures(agent)
        .min_by_key(|it| it.running == Running::Keep)
        .map(|entry| Drain {
            since: ctx.at,
            deadline: ctx.at.after(if entry.running == Running::Keep {
                NO_DEADLINE
            } else {
                MAINTENANCE_NOTICE
            }),
            kill_grace: KILL_GRACE,
            actor: if state.closures(agent).all(|it| it.is_shared) {
                Drain::BOOKING
            } else {
                Drain::MAINTENANCE
            }
            .to_owned(),
        });
    let kind = |drain: &Drain| (drain.has_deadline(), drain.is_booking());
    // A new drain withdraws the notices of new guests, and gives former ones their full notice.
    let restarts = wanted.is_some() && with_new_guests.iter().any(|it| it.covers(&agent.node_name));
    if restarts || wanted.as_ref().map(kind) != agent.drain().map(kind) {
        drain::DrainChange::to(id, wanted).write(state, ctx);
    }
}

/// Refuses a task before its booking, or on a node that a booking keeps from it now. Offers for claims
/// avoid both, but plain offers and direct grants do not.
pub(super) fn admit(
    state: &State,
    (launch, task): (&Launch, &LaunchTask),
    terms: impl Fn() -> Terms,
) -> Result<(), LaunchVerdict> {
    if state.has_calendar()
        && state.level() >= crate::SCHEDULER_LEVEL
        && !task.spec.adopted
        && state
            .booked_start(&launch.role, &terms(), state.clock())
            .is_some()
    {
        return Err(refused(
            Code::AgentUnavailable,
            "the job's booking has not begun".to_owned(),
        ));
    }
    for entry in state.calendar.in_effect.values() {
        let Some(agent) = state
            .agent(launch.agent)
            .filter(|it| entry.covers(&it.node_name))
        else {
            continue;
        };
        let terms = terms();
        let work = Work {
            role: &launch.role,
            job: terms.job(),
            length: Some(Span::ZERO),
            is_preemptible: !state.is_pinned(&launch.role, &terms),
            is_owned: false,
        };
        if entry.excludes(&work, state.clock()).is_some() && !task.spec.adopted {
            return Err(refused(
                Code::AgentUnavailable,
                format!("node '{}' is kept for {}", agent.node_name, entry.title()),
            ));
        }
    }
    Ok(())
}
