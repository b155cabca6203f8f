//! Moves a run at an operator's request: evicts it, if it could restart on the agent that was named.

use mete_model::quota::Cause;
use mete_model::{AgentId, Code, FrameworkId, RunId, Span, TaskPhase};

use super::tickets::Open;
use super::validate::Faults;
use super::{ApplyContext, Plan, answer, launch, masters, settle};
use crate::command::{OpenTicket, PlacePlan};
use crate::effect::Verdict;
use crate::limits::{EVICTION_GRACE, TICKETS};
use crate::record::Run;
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::ticket::QuotaKinds;

#[derive(Debug)]
pub(crate) struct Move(PlacePlan, Span);

pub(crate) fn plan(
    state: &State,
    key @ (framework, id): &(FrameworkId, RunId),
    (to, within): (AgentId, Span),
    actor: &str,
) -> Result<Move, Rejection> {
    masters::require_level(state, crate::SUSPENSION_LEVEL, "moving tasks")?;
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    let run = state.run(*framework, id);
    let run = run.ok_or_else(|| Rejection::new(Code::NotFound, format!("no run {id} is live")))?;
    if let Some(why) = obstacle(state, run, to) {
        return Err(Rejection::new(
            Code::Conflict,
            format!("{id} cannot be moved: {why}"),
        ));
    }
    let place = PlacePlan {
        agent: run.agent,
        slots: Vec::new(),
        victims: vec![key.clone()],
    };
    Ok(Move(place, within))
}

/// Why a run may not be evicted, or could not restart on an agent.
fn obstacle(state: &State, run: &Run, to: AgentId) -> Option<String> {
    let is_movable = state.role(&run.role).is_some_and(|it| it.quota.movable);
    let is_free = run.phase == TaskPhase::Running
        && run.lent().is_none()
        && state.ticket_of_run(run.framework, &run.id).is_none();
    let Some(record) = run
        .claim
        .as_ref()
        .and_then(|it| state.claim(run.framework, it))
    else {
        return Some("it has no claim that would restart it".to_owned());
    };
    let why = if !is_movable {
        "its role is not movable"
    } else if state
        .framework(run.framework)
        .is_none_or(|it| it.away.is_some() || it.is_suppressed(&run.role))
    {
        "its framework is disconnected or suppressed, and would not restart it"
    } else if !is_free {
        "it is not running, or is being preempted"
    } else if state.is_pinned(&run.role, &run.terms)
        || run.preemption_cost().is_some_and(|it| it.protected)
    {
        "it must not be preempted"
    } else if settle::is_gang_member(run) || run.is_overhead() || state.is_pod(&run.spec) {
        "it is a member of a gang, a pod or node overhead"
    } else if state.tickets.open.len() >= TICKETS {
        "too many tickets are open"
    } else if to == run.agent || !answer::admits(state, &run.terms.constraints, to) {
        "it runs on that node already, or its constraints exclude it"
    } else if let Some((_, why)) = launch::unavailable(state, to) {
        return Some(why);
    } else {
        let (room, topology) = (
            state.available(to).unwrap_or_default(),
            answer::topology(state, to),
        );
        let fit = answer::rules(state).fit_on(&record.claim.shape, &room, topology.as_deref());
        return fit
            .err()
            .map(|miss| format!("it does not fit on that node: {miss}"));
    };
    Some(why.to_owned())
}

impl Plan for Move {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let open = OpenTicket {
            cause: Cause::Move,
            claimant: None,
            role: None,
            places: vec![self.0],
            frees_quota: QuotaKinds::default(),
            deadline: ctx.at.after(self.1),
            kill_grace: EVICTION_GRACE,
            targets: 0,
        };
        Open { open: &open }.write(state, ctx)
    }
}
