//! Replaces the preemption cost of live runs. The cost is part of the spec, so that runs share it.

use std::collections::BTreeMap;
use std::sync::Arc;

use mete_model::{FrameworkId, PreemptionCost, RunId, TaskSpec};

use super::validate::Faults;
use super::{ApplyContext, Plan, masters};
use crate::effect::{Change, Verdict};
use crate::limits::ITEMS_OF_A_CALL;
use crate::rejection::Rejection;
use crate::state::{Preview, State};

#[derive(Debug)]
pub(crate) struct SetCost<'a> {
    framework: FrameworkId,
    runs: &'a [RunId],
    cost: Option<PreemptionCost>,
}

/// The part of a cost that all masters can read.
pub(super) fn readable(state: &State, mut cost: PreemptionCost) -> PreemptionCost {
    if state.level() < crate::CHECKPOINT_LEVEL {
        (cost.checkpoint_interval, cost.saved_at) = (None, None);
    }
    cost.suspendable &= state.level() >= crate::SUSPENSION_LEVEL;
    cost
}

pub(crate) fn set<'a>(
    state: &State,
    framework: FrameworkId,
    runs: &'a [RunId],
    cost: Option<&'a PreemptionCost>,
) -> Result<SetCost<'a>, Rejection> {
    masters::require_level(state, crate::SHARING_LEVEL, "preemption costs")?;
    let mut faults = Faults::default();
    faults.list("runs", runs.len(), ITEMS_OF_A_CALL);
    faults.result()?;
    Ok(SetCost {
        framework,
        runs,
        cost: cost.map(|it| readable(state, it.clone())),
    })
}

impl Plan for SetCost<'_> {
    fn preview(&self) -> Preview {
        // A run's launch may be in the log and not applied yet.
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        // The old and new spec, by the old one's address. Holding the old one keeps that unique.
        let mut specs: BTreeMap<usize, [Arc<TaskSpec>; 2]> = BTreeMap::new();
        for id in self.runs {
            let runs = state.runs.get_mut(&self.framework);
            let Some(run) = runs.and_then(|runs| runs.get_mut(id)) else {
                continue;
            };
            if run.phase.is_terminal() || run.preemption_cost() == self.cost.as_ref() {
                continue;
            }
            let run = Arc::make_mut(run);
            let address = Arc::as_ptr(&run.spec).addr();
            let [_, new] = specs.entry(address).or_insert_with(|| {
                let mut spec = TaskSpec::clone(&run.spec);
                spec.preemption_cost.clone_from(&self.cost);
                [Arc::clone(&run.spec), state.specs.share(&Arc::new(spec))]
            });
            run.spec = Arc::clone(new);
            run.revision = ctx.revision;
            ctx.changed(Change::Run(self.framework, run.id.clone()));
            ctx.holdings_changed(run);
        }
        Verdict::Done
    }
}
