//! Suspends victims instead of killing them, and ends their suspensions.
//!
//! The scheduler plans as if every victim ended. The choice falls at the eviction, when it is known
//! whether the claims fit beside the victim's memory. Both directions take two steps, and the run holds
//! its whole grant until the agent confirms. An agent that cannot carry one out evicts the run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_model::quota::{Cause, Charge};
use mete_model::task::NO_GPU_SUSPENSION;
use mete_model::{Code, FrameworkId, Resources, RunId, Span, Status, TaskPhase};

use super::validate::Faults;
use super::{ApplyContext, Plan, masters, resize, runs, settle};
use crate::cow_map::CowMap;
use crate::effect::{Change, Effect, Verdict};
use crate::limits::ITEMS_OF_A_CALL;
use crate::record::{Agent, Kill, Run, RunSuspension};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::ticket::Ticket;

type RunKey<'a> = (FrameworkId, &'a RunId);

impl State {
    /// Whether preemption suspends a run, if the claimant fits beside what it keeps.
    #[must_use]
    pub fn may_suspend(&self, run: &Run) -> bool {
        let (cost, is_new) = (run.preemption_cost(), self.has_safe_sharing());
        let chosen = || self.rules_of(&run.role, &run.terms).chosen_suspension();
        cost.is_some_and(|it| it.suspendable && !it.keeps_work)
            && !settle::is_gang_member(run)
            && run.spec.containers.is_none()
            && chosen().unwrap_or(is_new)
            && (!is_new || self.can_release_devices(run))
    }

    pub(super) fn has_safe_sharing(&self) -> bool {
        self.level() >= crate::SAFE_SHARING_LEVEL
    }

    fn can_release_devices(&self, run: &Run) -> bool {
        let takes_gpus = |it: &Agent| !it.inventory.labels.contains_key(NO_GPU_SUSPENSION);
        let devices = &run.resources.devices;
        devices.is_empty()
            || devices.iter().all(|it| it.class.is_gpu())
                && self.agent(run.agent).is_some_and(takes_gpus)
    }
}

/// Whether a victim whose ticket is due is suspended.
pub(super) fn applies(state: &State, ctx: &ApplyContext, run: &Run) -> bool {
    let is_steady = run.phase == TaskPhase::Running
        && (run.suspension.as_ref()).is_none_or(|it| it.is_confirmed && !it.times.is_suspended());
    if !(is_steady && state.may_suspend(run)) {
        return false;
    }
    let mut kept = run.resources.clone();
    kept.saturating_subtract(&run.resources.processors());
    let names_run = |ticket: &&Ticket| {
        let mut live = ticket.live();
        live.any(|(_, it)| (it.framework, &it.run) == (run.framework, &run.id))
    };
    let mut tickets = state.tickets_on(run.agent).filter(names_run);
    run.run_time(ctx.at) > Span::ZERO
        && tickets.all(|it| tolerates(state, it, run, &kept))
        && slots_fit_beside(state, run, &kept)
}

/// Whether a ticket only makes room for a claim, and needs none of the quota that a victim would keep.
fn tolerates(state: &State, ticket: &Ticket, run: &Run, kept: &Resources) -> bool {
    let charge = Charge::of(kept);
    let is_bounded = |kind| {
        state
            .roles_above(&run.role)
            .any(|it| it.quota.limit.contains_key(kind))
            || state
                .roles()
                .any(|it| state.quota_of(it).reserve.contains_key(kind))
    };
    let needs_quota =
        (ticket.frees_quota.0.iter()).any(|kind| charge.get(kind) > 0 && is_bounded(kind));
    let needs_counted = (ticket.counted_need().iter()).any(|(name, _)| kept.counted.get(name) > 0);
    let makes_room =
        ticket.claimant.is_some() && !matches!(ticket.cause, Cause::Move | Cause::Limit);
    makes_room && !needs_quota && !needs_counted
}

/// Whether the slots of all tickets on a victim's agent lack no more if it keeps these resources.
fn slots_fit_beside(state: &State, run: &Run, kept: &Resources) -> bool {
    let (mut need, mut victims) = (Resources::default(), BTreeSet::new());
    for place in state
        .tickets_on(run.agent)
        .filter_map(|it| it.placement(run.agent))
    {
        need.add(&place.need());
        victims.extend(place.live().map(|it| (it.framework, &it.run)));
    }
    let mut supply = state.free(run.agent).cloned().unwrap_or_default();
    for victim in victims.into_iter().filter_map(|it| state.run(it.0, it.1)) {
        supply.add(victim.frees());
    }
    let lacking = |supply: &Resources| {
        let mut lacking = need.clone();
        lacking.saturating_subtract(supply);
        lacking.counted.clear();
        lacking.with_ports(need.ports().difference(supply.ports()))
    };
    let before = lacking(&supply);
    supply.saturating_subtract(kept);
    lacking(&supply) == before
}

fn run_mut<'a>(
    runs: &'a mut BTreeMap<FrameworkId, CowMap<RunId, Arc<Run>>>,
    (framework, id): RunKey<'_>,
) -> Option<&'a mut Run> {
    runs.get_mut(&framework)?.get_mut(id).map(Arc::make_mut)
}

/// Asks a run's agent to suspend or resume it.
fn request(ctx: &mut ApplyContext, run: &mut Run, mut suspension: RunSuspension, suspends: bool) {
    suspension.times.set(suspends, ctx.at);
    (suspension.times.number, suspension.is_confirmed) = (ctx.revision, false);
    (run.suspension, run.revision) = (Some(Box::new(suspension)), ctx.revision);
    ctx.changed(Change::Run(run.framework, run.id.clone()));
    ctx.changed(Change::Agent(run.agent));
    ctx.owe(Effect::SuspendTask {
        agent: run.agent,
        framework: run.framework,
        run: run.id.clone(),
    });
}

fn record_of(run: &Run, lent: Resources, eviction: Kill) -> RunSuspension {
    RunSuspension {
        times: run.suspensions().copied().unwrap_or_default(),
        is_confirmed: false,
        lent,
        eviction,
    }
}

/// Begins to suspend a victim, in place of this eviction.
pub(super) fn begin(state: &mut State, ctx: &mut ApplyContext, key: RunKey<'_>, eviction: Kill) {
    if let Some(run) = run_mut(&mut state.runs, key) {
        let suspension = record_of(run, run.resources.processors(), eviction);
        request(ctx, run, suspension, true);
        let agent = run.agent;
        state.refresh_agent(agent);
    }
}

/// Follows what a new status says of a run's suspension.
pub(super) fn follow(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    status: &Status,
) -> Option<()> {
    let key = (framework, &status.run);
    let run = state
        .run(framework, &status.run)
        .filter(|it| it.kill.is_none())?;
    let pending = run.suspension.as_deref().filter(|it| !it.is_confirmed);
    let is_evicted = matches!(status.phase, TaskPhase::Finishing | TaskPhase::Killed)
        && status.reason.is_none_or(|it| it == Code::Evicted);
    if is_evicted {
        let eviction = pending?.eviction.clone();
        runs::kill(state, ctx, framework, &status.run, &eviction);
        return Some(());
    }
    let reported = status.details.suspension.as_deref();
    let reported = reported.filter(|_| status.phase == TaskPhase::Running)?;
    match pending {
        Some(it) if it.times.number == reported.number => {
            confirm(state, ctx, key, reported.earlier)
        }
        // The backup from which the cluster was restored is older than the suspension.
        None if reported.is_suspended()
            && run.lent().is_none()
            && state.level() >= crate::SUSPENSION_LEVEL =>
        {
            let eviction = Kill {
                since: ctx.at,
                grace: None,
                by: Code::Evicted,
                actor: String::new(),
                reason: "it could not be resumed after a restore".to_owned(),
                reclaimed: None,
            };
            let suspension = record_of(run, Resources::default(), eviction);
            request(ctx, run_mut(&mut state.runs, key)?, suspension, false);
            Some(())
        }
        Some(_) | None => None,
    }
}

/// Completes the latest request. `earlier` is the length of past suspensions by the agent's clock.
fn confirm(
    state: &mut State,
    ctx: &mut ApplyContext,
    key: RunKey<'_>,
    earlier: Span,
) -> Option<()> {
    let run = run_mut(&mut state.runs, key)?;
    let (mut suspension, mut kept) = (run.suspension.clone()?, run.resources.clone());
    suspension.is_confirmed = true;
    // A slow restore of its GPUs does not count against its time limit either.
    suspension.times.earlier = suspension.times.earlier.max(earlier);
    let Some(since) = suspension.times.since else {
        run.suspension = Some(suspension);
        return Some(());
    };
    let (agent, lent) = (run.agent, suspension.lent.clone());
    kept.saturating_subtract(&lent);
    resize::regrant(
        &mut state.ledger,
        &mut state.accounting,
        ctx,
        run,
        None,
        |run| {
            (run.resources, run.suspension) = (kept, Some(suspension));
        },
    );
    settle::record_suspension(state, ctx, (agent, key), &lent, since);
    Some(())
}

#[derive(Debug)]
pub(crate) struct EndSuspensions<'a> {
    runs: &'a [(FrameworkId, RunId)],
    evicts: bool,
}

pub(crate) fn end<'a>(
    state: &State,
    runs: &'a [(FrameworkId, RunId)],
    evicts: bool,
) -> Result<EndSuspensions<'a>, Rejection> {
    masters::require_level(state, crate::SUSPENSION_LEVEL, "suspension")?;
    let mut faults = Faults::default();
    faults.list("runs", runs.len(), ITEMS_OF_A_CALL);
    faults.result()?;
    Ok(EndSuspensions { runs, evicts })
}

impl Plan for EndSuspensions<'_> {
    fn preview(&self) -> Preview {
        Preview::Change
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        // The leader's view may be stale, so a run that no longer qualifies is skipped.
        for (framework, id) in self.runs {
            let step = if self.evicts { evict } else { resume };
            step(state, ctx, (*framework, id));
        }
        Verdict::Done
    }
}

fn evict(state: &mut State, ctx: &mut ApplyContext, (framework, id): RunKey<'_>) -> Option<()> {
    let run = state.run(framework, id).filter(|it| it.kill.is_none())?;
    let eviction = Kill {
        since: ctx.at,
        ..run.suspended(true)?.eviction.clone()
    };
    runs::kill(state, ctx, framework, id, &eviction);
    Some(())
}

fn resume(state: &mut State, ctx: &mut ApplyContext, key: RunKey<'_>) -> Option<()> {
    state.run(key.0, key.1).filter(|it| state.may_resume(it))?;
    let run = run_mut(&mut state.runs, key)?;
    let (suspension, agent) = (*run.suspension.clone()?, run.agent);
    resize::regrant(
        &mut state.ledger,
        &mut state.accounting,
        ctx,
        run,
        None,
        |run| {
            run.resources.add(&suspension.lent);
            run.suspension = None;
        },
    );
    request(ctx, run, suspension, false);
    state.refresh_agent(agent);
    Some(())
}
