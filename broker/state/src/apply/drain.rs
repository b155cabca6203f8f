//! Starts and ends node drains.
//!
//! Every run on a draining node is in an open ticket, so its framework is notified and it is
//! evicted at the deadline like any other victim. [`State::left_to_drain`] exempts some pods.
//!
//! An operator's drain replaces that of a Kubernetes cordon. Neither of the two ends the other's.

use mete_model::quota::{Cause, NO_DEADLINE};
use mete_model::{AgentId, Code, FrameworkId, Resources, RunId, Span, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, agents, preview_of, roles, tickets};
use crate::command::AgentCondition;
use crate::drain::{Drain, Draining};
use crate::effect::{Change, Effect, Verdict};
use crate::limits::ITEMS_OF_A_CALL;
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::ticket::{Place, Ticket, TicketPhase};
use crate::{KUBELET_LEVEL, OPEN_DRAIN_LEVEL};

#[derive(Debug)]
pub(crate) struct DrainChange {
    agent: AgentId,
    /// `None` = nothing changes.
    transition: Option<Option<Drain>>,
}

impl DrainChange {
    pub(super) fn to(agent: AgentId, drain: Option<Drain>) -> Self {
        Self {
            agent,
            transition: Some(drain),
        }
    }
}

pub(crate) fn drain(
    state: &State,
    now: Timestamp,
    agent: AgentId,
    (within, kill_grace): (Span, Span),
    actor: &str,
) -> Result<DrainChange, Rejection> {
    let known = validate(state, agent, actor)?;
    roles::require_quota_level(state)?;
    let before = known.drain();
    if is_cordon(state, actor) && before.is_some() {
        let transition = None;
        return Ok(DrainChange { agent, transition });
    }
    let continued =
        before.filter(|before| !is_cordon(state, &before.actor) && !is_by_calendar(state, before));
    // A first deadline counts from now, since the runs have had no notice.
    let continued = continued.filter(|before| {
        before.has_deadline() || within >= NO_DEADLINE || state.level() < OPEN_DRAIN_LEVEL
    });
    let since = continued.map_or(now, |before| before.since);
    let drain = Drain {
        since,
        // Counted from the drain's start, so that repeating the call does not postpone it.
        deadline: since.after(within),
        kill_grace,
        actor: actor.to_owned(),
    };
    Ok(DrainChange {
        agent,
        transition: (before != Some(&drain)).then_some(Some(drain)),
    })
}

pub(crate) fn end_drain(
    state: &State,
    agent: AgentId,
    actor: &str,
) -> Result<DrainChange, Rejection> {
    let known = validate(state, agent, actor)?;
    if known.drain().is_some_and(|it| is_by_calendar(state, it)) && !is_cordon(state, actor) {
        let detail = format!(
            "node '{}' is in a maintenance window or a booking; end that with `mete calendar rm`",
            known.node_name
        );
        return Err(Rejection::new(Code::InUse, detail));
    }
    let by_cordon = known.drain().map(|drain| is_cordon(state, &drain.actor));
    let transition = match (by_cordon, is_cordon(state, actor)) {
        (Some(true), false) => {
            let detail = format!(
                "node '{}' is cordoned in Kubernetes; run kubectl uncordon. If the Node or the \
                 framework no longer exists, drain the node yourself and cancel that drain",
                known.node_name
            );
            return Err(Rejection::new(Code::InUse, detail));
        }
        (None, _) | (Some(false), true) => None,
        (Some(_), _) => Some(None),
    };
    Ok(DrainChange { agent, transition })
}

fn is_by_calendar(state: &State, drain: &Drain) -> bool {
    state.has_calendar() && drain.is_by_calendar()
}

fn is_cordon(state: &State, actor: &str) -> bool {
    state.level() >= KUBELET_LEVEL && actor == Drain::CORDON
}

fn validate<'a>(
    state: &'a State,
    agent: AgentId,
    actor: &str,
) -> Result<&'a crate::record::Agent, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    let known = agents::find(state, agent)?;
    if known.condition == AgentCondition::Gone {
        let detail = format!("agent '{}' was removed", known.node_name);
        return Err(Rejection::new(Code::AgentUnavailable, detail));
    }
    Ok(known)
}

impl Plan for DrainChange {
    fn preview(&self) -> Preview {
        preview_of(self.transition.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let (Some(transition), id) = (self.transition, self.agent) else {
            return Verdict::Done;
        };
        let Some(agent) = state.agents.get_mut(&id) else {
            return Verdict::Done;
        };
        let condition = agent.condition;
        agent.draining = Draining::from(transition.clone());
        agent.revision = ctx.revision;
        ctx.changed(Change::Agent(id));
        for framework in state.frameworks_on(id) {
            ctx.owe(Effect::NotifyAgent {
                framework,
                agent: id,
                condition,
            });
        }
        // Cancel the tickets of the old deadline. `cover` opens new ones if needed.
        let own = state.tickets_on(id);
        let own = own.filter(|ticket| ticket.cause == Cause::Drain);
        let own: Vec<_> = own.map(|ticket| ticket.id).collect();
        let reason = if transition.is_some() {
            "the drain has another deadline"
        } else {
            "the drain was ended"
        };
        for ticket in own {
            tickets::end(state, ctx, ticket, TicketPhase::Cancelled, reason);
        }
        Verdict::Done
    }
}

/// Opens tickets for uncovered runs on the draining agents that the command changed: all runs at
/// first, and later those that another ticket spares.
pub(crate) fn cover(state: &mut State, ctx: &mut ApplyContext) {
    let drained = ctx.changes().filter_map(|change| {
        let Change::Agent(agent) = change else {
            return None;
        };
        let drain = state.agent(*agent)?.drain()?;
        Some((*agent, drain.clone()))
    });
    let drained: Vec<(AgentId, Drain)> = drained.collect();
    for (agent, drain) in drained {
        let uncovered = state.left_to_drain(agent);
        let uncovered =
            uncovered.filter(|run| state.ticket_of_run(run.framework, &run.id).is_none());
        let uncovered: Vec<(FrameworkId, RunId)> = uncovered
            .map(|run| (run.framework, run.id.clone()))
            .collect();
        for runs in uncovered.chunks(ITEMS_OF_A_CALL) {
            let placement = Place {
                agent,
                slots: Vec::new(),
                victims: tickets::victims(runs),
                freed: Resources::default(),
            };
            let ticket = Ticket {
                id: state.next_ticket(),
                cause: Cause::Drain,
                claimant: None,
                role: None,
                places: vec![placement],
                frees_quota: crate::QuotaKinds::default(),
                phase: TicketPhase::Planned,
                opened: ctx.at,
                deadline: drain.deadline.max(ctx.at),
                kill_grace: drain.kill_grace,
                evicted: None,
                earmarked_until: None,
                ended: None,
                launched: 0,
                targets: 0,
                answers: Vec::new(),
                reason: String::new(),
                revision: ctx.revision,
            };
            tickets::begin(state, ctx, ticket);
        }
    }
}
