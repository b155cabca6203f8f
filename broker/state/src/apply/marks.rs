//! Stores the scheduler's marks, so that they survive a failover. No other command depends on them.

use std::sync::Arc;

use super::validate::Faults;
use super::{ApplyContext, Plan, masters};
use crate::command::Mark;
use crate::effect::{Change, Verdict};
use crate::limits::ITEMS_OF_A_CALL;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct MarkRuns<'a>(&'a [Mark]);

pub(crate) fn mark<'a>(state: &State, marks: &'a [Mark]) -> Result<MarkRuns<'a>, Rejection> {
    masters::require_level(state, crate::SCHEDULER_LEVEL, "the ownership of tasks")?;
    let mut faults = Faults::default();
    faults.list("marks", marks.len(), ITEMS_OF_A_CALL);
    faults.result()?;
    Ok(MarkRuns(marks))
}

impl Plan for MarkRuns<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        for ((framework, id), ownership) in self.0 {
            let runs = state.runs.get_mut(framework);
            let run = runs.and_then(|runs| runs.get_mut(id));
            if let Some(run) = run.filter(|it| !it.phase.is_terminal()) {
                let run = Arc::make_mut(run);
                (run.ownership, run.revision) = (ownership.clone(), ctx.revision);
                ctx.changed(Change::Run(*framework, id.clone()));
            }
        }
        Verdict::Done
    }
}
