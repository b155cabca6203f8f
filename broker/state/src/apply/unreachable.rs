//! Rules for runs on an unreachable agent. They are charged as if they ran, and get back what turns
//! out to be too much: the time since the last contact if they died with their node, and otherwise
//! the time beyond their limit.

use std::collections::BTreeSet;

use mete_model::task::KILL_GRACE;
use mete_model::{AgentId, Code, FrameworkId, RunId, Span, Timestamp};

use super::{ApplyContext, Plan, masters, runs};
use crate::command::AgentCondition;
use crate::effect::Verdict;
use crate::record::{Agent, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::{RECOVERY_LEVEL, SILENCE_LEVEL};

/// No time limit counts as passed before an agent has been unreachable for this long.
const MIN_WAIT: Span = Span::minutes(5);

#[derive(Debug)]
pub(crate) struct SetTimeout(Span);

pub(crate) fn set_timeout(state: &State, timeout: Span) -> Result<SetTimeout, Rejection> {
    masters::require_level(state, RECOVERY_LEVEL, "recording the agent timeout")?;
    Ok(SetTimeout(timeout))
}

impl Plan for SetTimeout {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, _: &mut ApplyContext) -> Verdict {
        state.timeline.agent_timeout = self.0;
        Verdict::Done
    }
}

fn find(state: &State, id: AgentId) -> Option<&Agent> {
    let agent = state.agents.get(&id)?;
    (state.level() >= RECOVERY_LEVEL && agent.condition == AgentCondition::Unreachable)
        .then_some(agent)
}

impl State {
    /// The agent's last contact, if it is unreachable.
    #[must_use]
    pub fn last_contact(&self, id: AgentId) -> Option<Timestamp> {
        let since = find(self, id)?.since;
        Some(Timestamp(
            since.0.saturating_sub(self.timeline.agent_timeout.0),
        ))
    }
}

/// When the runs ended that turn out, at `now`, to be lost with this agent.
pub(super) fn lost_at(state: &State, id: AgentId, now: Timestamp) -> Timestamp {
    let contact = state.last_contact(id);
    contact
        .filter(|_| state.level() >= SILENCE_LEVEL)
        .unwrap_or(now)
}

/// When each run of an unreachable agent has been stopped for its time limit at the latest.
fn deadlines(state: &State, id: AgentId) -> impl Iterator<Item = (&Run, Timestamp)> {
    find(state, id).into_iter().flat_map(move |agent| {
        let earliest = state.timeline.after(agent.since, MIN_WAIT);
        // No shim enforces the limit of a kubelet's pod.
        let supervised = state.runs_on(id).filter(|run| !state.is_pod(&run.spec));
        supervised.filter_map(move |run| {
            let grace = run.spec.kill_grace.unwrap_or(KILL_GRACE);
            let limit = Span(run.spec.time_limit?.0.saturating_add(grace.0));
            // The limit of a run that may be frozen does not pass.
            let is_running = (run.suspension.as_ref()).is_none_or(|it| it.is_confirmed);
            let since = run.running_since().filter(|_| is_running)?;
            let end = state
                .timeline
                .after(run.started.map_or(agent.since, |_| since), limit);
            Some((run, end.max(earliest)))
        })
    })
}

/// Takes back what the runs of a returning agent were charged beyond their [`deadlines`].
pub(super) fn refund_overdue(state: &mut State, id: AgentId, now: Timestamp) {
    let overdue =
        deadlines(state, id).filter(|(_, end)| *end < now && state.level() >= SILENCE_LEVEL);
    for (run, end) in Vec::from_iter(overdue.map(|(run, end)| (run.clone(), end))) {
        state.accounting.refund(&run, end..now, &state.timeline);
    }
}

/// The runs that a `MarkReplaceable` below [`SILENCE_LEVEL`] ends, because their [`deadlines`] have passed.
pub(super) fn overdue(
    state: &State,
    id: AgentId,
    now: Timestamp,
) -> BTreeSet<(FrameworkId, RunId)> {
    deadlines(state, id)
        .filter(|(_, end)| *end <= now && state.level() < SILENCE_LEVEL)
        .map(|(run, _)| (run.framework, run.id.clone()))
        .collect()
}

/// Ends the runs that are [`overdue`].
pub(super) fn end_overdue(state: &mut State, ctx: &mut ApplyContext, id: AgentId) {
    let (overdue, now) = (overdue(state, id, ctx.at), ctx.at);
    refund(state, ctx, id, |run| {
        overdue.contains(&(run.framework, run.id.clone()))
    });
    for (framework, run) in overdue {
        let message =
            "its time limit passed while its node was unreachable; the outcome is unknown";
        runs::lose(state, ctx, framework, &run, (Code::TimeLimit, message), now);
    }
}

/// Takes back what the selected runs were charged since their agent's last contact.
pub(super) fn refund(
    state: &mut State,
    ctx: &mut ApplyContext,
    id: AgentId,
    select: impl Fn(&Run) -> bool,
) {
    let Some(contact) = state.last_contact(id) else {
        return;
    };
    let now = ctx.at;
    let runs: Vec<Run> = state
        .runs_on(id)
        .filter(|run| select(run))
        .cloned()
        .collect();
    for mut run in runs {
        // A job's whole bill is refunded here, and must not be a second time below.
        if run.terms.job().is_some() {
            super::billing::refund_job(state, ctx, run.framework, &run.id);
            (run.bill.rate, run.bill.budget_rate) = (0, 0);
        }
        // A run that is lost soon after a restore is charged only until the backup anyway.
        if !crate::accounting::may_end_at_backup(&run, state.meta.restored, now) {
            state.accounting.refund(&run, contact..now, &state.timeline);
        }
    }
}
