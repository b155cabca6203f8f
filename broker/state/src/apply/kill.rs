//! Applies kill requests. A request is stored until the run ends, and each named run gets a
//! verdict.

use mete_model::{Code, FrameworkId, RunId, Span};

use super::gangs::stranded_victims;
use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of, replace, runs, tickets};
use crate::command::AgentCondition;
use crate::effect::{ItemVerdict, Verdict};
use crate::limits::ITEMS_OF_A_CALL;
use crate::record::{Kill, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct Killing<'a> {
    runs: Vec<(FrameworkId, &'a RunId)>,
    verdicts: Vec<ItemVerdict>,
    request: Kill,
    changes: bool,
}

pub(crate) fn by_framework<'a>(
    state: &State,
    framework: FrameworkId,
    runs: &'a [RunId],
    grace: Option<Span>,
    reason: &str,
) -> Result<Killing<'a>, Rejection> {
    let runs = runs.iter().map(|run| (framework, run)).collect();
    plan(
        state,
        runs,
        request(grace, reason, Code::KilledByFramework, ""),
    )
}

pub(crate) fn by_operator<'a>(
    state: &State,
    runs: &'a [(FrameworkId, RunId)],
    grace: Option<Span>,
    reason: &str,
    actor: &str,
) -> Result<Killing<'a>, Rejection> {
    let runs = runs
        .iter()
        .map(|(framework, run)| (*framework, run))
        .collect();
    plan(
        state,
        runs,
        request(grace, reason, Code::KilledByOperator, actor),
    )
}

fn request(grace: Option<Span>, reason: &str, by: Code, actor: &str) -> Kill {
    Kill {
        // Set when it is written.
        since: mete_model::Timestamp::default(),
        grace,
        by,
        actor: actor.to_owned(),
        reason: reason.to_owned(),
        reclaimed: None,
    }
}

fn plan<'a>(
    state: &State,
    runs: Vec<(FrameworkId, &'a RunId)>,
    request: Kill,
) -> Result<Killing<'a>, Rejection> {
    let mut faults = Faults::default();
    faults.list("runs", runs.len(), ITEMS_OF_A_CALL);
    faults.short_text("reason", &request.reason);
    faults.short_text("actor", &request.actor);
    faults.result()?;
    let verdicts = runs
        .iter()
        .map(|(framework, run)| verdict_of(state, *framework, run))
        .collect();
    let changes = runs.iter().any(|(framework, run)| {
        let live = state.run(*framework, run);
        live.is_some_and(|live| runs::kill_changes(live, request.grace))
    });
    Ok(Killing {
        runs,
        verdicts,
        request,
        changes,
    })
}

impl State {
    /// The verdict that a kill of this run would get.
    #[must_use]
    pub fn kill_verdict(&self, framework: FrameworkId, run: &RunId) -> ItemVerdict {
        verdict_of(self, framework, run)
    }
}

fn verdict_of(state: &State, framework: FrameworkId, id: &RunId) -> ItemVerdict {
    let already_ended = |phase| ItemVerdict {
        code: Code::AlreadyTerminal,
        detail: format!("{id} is {phase}"),
    };
    if let Some(run) = state.run(framework, id) {
        if run.phase.is_terminal() {
            return already_ended(run.phase);
        }
        return ItemVerdict {
            code: Code::Ok,
            detail: owed_detail(state, run),
        };
    }
    if let Some(past) = state.past_run(framework, id) {
        return already_ended(past.phase);
    }
    if let Some(ended) = state.ended_run(framework, id) {
        return already_ended(ended.phase);
    }
    ItemVerdict {
        code: Code::NotFound,
        detail: format!("no run {id} is known"),
    }
}

/// A note for the verdict if the run's agent is unreachable.
fn owed_detail(state: &State, run: &Run) -> String {
    match state.agents.get(&run.agent) {
        Some(agent) if agent.condition == AgentCondition::Unreachable => format!(
            "agent '{}' is unreachable; the kill is owed until it is back or gone",
            agent.node_name
        ),
        Some(_) | None => String::new(),
    }
}

impl Plan for Killing<'_> {
    fn preview(&self) -> Preview {
        preview_of(self.changes, &Verdict::Killed(self.verdicts.clone()))
    }

    fn write(mut self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        self.request.since = ctx.at;
        let useless = if self.request.by == Code::KilledByFramework {
            stranded_victims(state, &self.runs)
        } else {
            Vec::new()
        };
        for (framework, run) in &self.runs {
            replace::refund_given_up(state, ctx, *framework, run);
        }
        for (framework, run) in &self.runs {
            runs::kill(state, ctx, *framework, run, &self.request);
        }
        tickets::evict_early(state, ctx, &useless, &self.runs);
        Verdict::Killed(self.verdicts)
    }
}
