//! Resizes a run in two steps. The commit grants any growth, so the run holds both sizes. What it
//! gives up is freed when the agent confirms the resize.

use std::sync::Arc;

use mete_model::policy::Policy;
use mete_model::{Code, FrameworkId, GroupSize, RunId, Size, TaskPhase};

use super::validate::Faults;
use super::{ApplyContext, Plan, launch, masters};
use crate::accounting::Accounting;
use crate::command::Caller;
use crate::effect::{Change, Effect, Verdict};
use crate::ledger::{Ledger, Stage};
use crate::record::{Resizing, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};

/// The feature level that resizing needs.
const LEVEL: u32 = 1;

#[derive(Debug)]
pub(crate) struct Resize<'a> {
    framework: FrameworkId,
    run: &'a RunId,
    size: &'a Size,
}

pub(crate) fn resize<'a>(
    state: &State,
    caller: Caller,
    id: &'a RunId,
    size: &'a Size,
) -> Result<Resize<'a>, Rejection> {
    masters::require_level(state, LEVEL, "resizing")?;
    let mut faults = Faults::default();
    faults.grant("size.resources", &size.resources);
    faults.result()?;
    let framework = caller.framework;
    let reject = |code, why: &str| Err(Rejection::new(code, format!("resize {id}: {why}")));
    let Some(run) = state.run(framework, id) else {
        return reject(Code::NotFound, "the framework has no such run");
    };
    let Some(group) = &run.spec.containers else {
        return reject(
            Code::Unsupported,
            "only containers can be resized; relaunch this task with the new size",
        );
    };
    if let Some((field, rule)) = size.fault(&run.resources, &GroupSize::of(group)) {
        return Err(Rejection::field(format!("size.{field}"), rule));
    }
    if size.resources.devices != run.resources.devices {
        masters::require_level(state, crate::KUBELET_GPUS_LEVEL, "changing a pod's GPUs")?;
        if !state.is_pod(&run.spec) {
            return reject(Code::Invalid, "only a kubelet's pod can change its devices");
        }
    }
    if run.phase != TaskPhase::Running {
        return reject(
            Code::NotReady,
            &format!("it is {}, but must be running", run.phase),
        );
    }
    let growth = size.growth(&run.resources);
    if !growth.is_zero() {
        if let Some(ticket) = state.ticket_of_run(framework, id) {
            return reject(
                Code::Reclaiming,
                &format!("it is being preempted by {}", ticket.id),
            );
        }
        if let Err(verdict) = launch::check_growth(state, caller, run, &growth) {
            // Drop the advice after the semicolon, which is meant for launches.
            let cause = verdict.detail.split(';').next().unwrap_or_default();
            return reject(verdict.code, &format!("{cause}; it keeps its size"));
        }
    }
    Ok(Resize {
        framework,
        run: id,
        size,
    })
}

impl Plan for Resize<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let prices = state.prices();
        let runs = state.runs.get_mut(&self.framework);
        let Some(run) = runs.and_then(|runs| runs.get_mut(self.run)) else {
            return Verdict::Done;
        };
        let run = Arc::make_mut(run);
        let mut both = run.resources.clone();
        both.add(&self.size.growth(&run.resources));
        regrant(
            &mut state.ledger,
            &mut state.accounting,
            ctx,
            run,
            prices.as_deref(),
            |run| {
                run.resources = both;
            },
        );
        if let Some(group) = &mut Arc::make_mut(&mut run.spec).containers {
            self.size.group.apply(group);
        }
        run.resizing = Resizing::to(ctx.revision, self.size.clone());
        run.revision = ctx.revision;
        ctx.changed(Change::Run(self.framework, run.id.clone()));
        ctx.owe(Effect::ResizeTask {
            agent: run.agent,
            framework: self.framework,
            run: run.id.clone(),
        });
        Verdict::Done
    }
}

/// Handles the agent's confirmation of resize `number`. Only the latest resize frees resources,
/// because the agent may still apply any that came after an earlier one.
pub(super) fn confirm(
    ledger: &mut Ledger,
    accounting: &mut Accounting,
    ctx: &mut ApplyContext,
    run: &mut Run,
    number: u64,
    prices: Option<&Policy>,
) {
    if let Some((_, size)) = run.resizing.get().filter(|(last, _)| *last == number) {
        let grant = size.grant(&run.resources);
        regrant(ledger, accounting, ctx, run, prices, |run| {
            run.resources = grant
        });
        run.resizing = Resizing::default();
    }
}

/// Changes what a live run holds. With `prices`, it gets a new bill.
pub(super) fn regrant(
    ledger: &mut Ledger,
    accounting: &mut Accounting,
    ctx: &mut ApplyContext,
    run: &mut Run,
    prices: Option<&Policy>,
    change: impl FnOnce(&mut Run),
) {
    ledger.pass_gate(run, Stage::of(run), None);
    ledger.release(run);
    accounting.stop(run, ctx.at);
    change(run);
    super::billing::follow_grant(prices, run, ctx.at);
    accounting.start(run, ctx.at);
    ledger.book(run);
    ctx.holdings_changed(run);
}
