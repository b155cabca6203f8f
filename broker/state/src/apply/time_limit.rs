//! Records a changed time limit of running tasks, so that backfill and preemption expect the right
//! end. The framework informs the agents itself.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{Code, FrameworkId, RunId, Span, TaskPhase, TaskSpec};

use super::{ApplyContext, Plan, masters};
use crate::command::Caller;
use crate::effect::{Change, Verdict};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::timers::Timer;

/// The feature level that changed time limits need.
const LEVEL: u32 = 2;

#[derive(Debug)]
pub(crate) struct RecordTimeLimit<'a> {
    framework: FrameworkId,
    runs: &'a [RunId],
    limit: Option<Span>,
    labels: &'a BTreeMap<String, String>,
}

pub(crate) fn record<'a>(
    state: &State,
    caller: Caller,
    runs: &'a [RunId],
    limit: Option<Span>,
    labels: &'a BTreeMap<String, String>,
) -> Result<RecordTimeLimit<'a>, Rejection> {
    masters::require_level(state, LEVEL, "changed time limits")?;
    // Its agents would keep the old limit, while the budget followed the new one.
    if state.has_budgets() && state.person_of(caller.framework).is_some() {
        let mut runs = runs.iter().filter_map(|it| state.run(caller.framework, it));
        if runs.any(|it| {
            state
                .rules_of(&it.role, &it.terms)
                .budgets()
                .next()
                .is_some()
        }) {
            let detail =
                "a person's framework cannot change the time limit of a task under a budget";
            return Err(Rejection::new(Code::Policy, detail));
        }
    }
    Ok(RecordTimeLimit {
        framework: caller.framework,
        runs,
        limit,
        labels,
    })
}

impl Plan for RecordTimeLimit<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        // The elements of an array share one spec, and go on sharing one.
        let mut previous: Option<(Arc<TaskSpec>, Arc<TaskSpec>)> = None;
        let times = super::billing::times_with_limit(state, self.framework, self.runs, self.limit);
        for (id, time) in self.runs.iter().zip(times) {
            let runs = state.runs.get_mut(&self.framework);
            let run = runs.and_then(|runs| runs.get_mut(id));
            // The spec of a run that has not started may still be sent to its agent.
            let Some(run) = run.filter(|run| run.phase == TaskPhase::Running) else {
                continue;
            };
            let run = Arc::make_mut(run);
            let spec = match previous.take() {
                Some((old, new)) if old == run.spec => new,
                Some(_) | None => {
                    let mut spec = TaskSpec::clone(&run.spec);
                    spec.time_limit = self.limit;
                    Arc::new(spec)
                }
            };
            previous = Some((std::mem::replace(&mut run.spec, Arc::clone(&spec)), spec));
            super::billing::follow_limit(&mut state.ledger.caps, run, time, ctx.at);
            let mut labels = run.labels.to_map();
            for (name, value) in &mut labels {
                if let Some(new) = self.labels.get(name) {
                    value.clone_from(new);
                }
            }
            run.labels = (&labels).into();
            run.revision = ctx.revision;
            ctx.changed(Change::Run(self.framework, run.id.clone()));
            ctx.holdings_changed(run);
            let agent = run.agent;
            state.refresh_timer(Timer::Runs(agent));
        }
        Verdict::Done
    }
}
