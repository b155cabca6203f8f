//! The state transitions of a run: recording a status, acknowledging it and requesting a kill.
//!
//! Every command that changes a run uses these functions, so resources are released in one place,
//! whether the status comes from an agent, the master or an operator.

use std::collections::btree_map::Entry;
use std::sync::Arc;

use mete_model::{Code, FrameworkId, RunId, Status, StatusSource, TaskPhase, Timestamp};

use super::{ApplyContext, billing, gates, replace, resize, suspend};
use crate::effect::{Change, Effect};
use crate::ledger::Stage;
use crate::limits::STATUSES_OF_A_RUN;
use crate::record::{Kill, Run};
use crate::state::State;
use crate::ticket::Ticket;
use crate::timers::Timer;

/// Records a status that is newer than all others of a live run.
pub(crate) fn record(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    status: Status,
) {
    suspend::follow(state, ctx, framework, &status);
    if billing::is_node_fault(&status) {
        billing::refund_job(state, ctx, framework, &status.run);
    }
    let prices = state.prices();
    let has_recovery_rules = state.level() >= crate::RECOVERY_LEVEL;
    let ended_framework = state.tombstones.contains_key(&framework);
    let runs = state.runs.get_mut(&framework);
    let Some(run) = runs.and_then(|runs| runs.get_mut(&status.run)) else {
        return;
    };
    let (id, sequence) = (run.id.clone(), status.sequence);
    let run = Arc::make_mut(run);
    let until = state
        .accounting
        .charged_until(run, &status, state.meta.restored, ctx.at);
    let recalled = state
        .accounting
        .recalled_end(run, &status, state.meta.restored);
    let until = recalled.filter(|_| has_recovery_rules).unwrap_or(until);
    resize::confirm(
        &mut state.ledger,
        &mut state.accounting,
        ctx,
        run,
        status.resized,
        prices.as_deref(),
    );
    let before = Stage::of(run);
    if has_recovery_rules && status.phase == TaskPhase::Running && run.started.is_none() {
        run.reported_start = Some(status.at);
    }
    let has_ended = apply_status(run, ctx, status);
    state.ledger.pass_gate(run, before, Stage::of(run));
    if has_ended {
        state.ledger.release(run);
        state.accounting.end(run, until..ctx.at, &state.timeline);
        ctx.holdings_changed(run);
    }
    let is_ready = before != Stage::of(run) && Stage::of(run) == Some(Stage::Ready);
    ctx.changed(Change::Run(framework, id.clone()));
    let agent = run.agent;
    let ready = id.clone();
    let replaces = run.replacement.places().replaces.clone();
    if ended_framework {
        // The framework is torn down and cannot acknowledge.
        acknowledge(state, ctx, framework, &id, sequence);
        state.refresh_timer(Timer::Tombstone(framework));
    } else {
        ctx.owe(Effect::NotifyStatus {
            framework,
            run: id,
            sequence,
        });
    }
    if is_ready {
        gates::ready(state, ctx, framework, &ready);
    }
    if has_ended {
        state.refresh_agent(agent);
        // The run that it replaced becomes replaceable again, if still unreachable.
        if let Some(old) = replaces {
            replace::notify(state, ctx, framework, &old);
        }
    } else {
        state.refresh_timer(Timer::Runs(agent));
    }
}

/// Applies a status to the run. Returns whether it is terminal.
fn apply_status(run: &mut Run, ctx: &ApplyContext, mut status: Status) -> bool {
    // Phases only advance, even for a status that was in flight when a kill advanced the run.
    if !status.phase.is_terminal() {
        status.phase = status.phase.max(run.phase);
    }
    if status.phase == TaskPhase::Killed && status.reason.is_none() {
        status.reason = run.kill.as_ref().map(|kill| kill.by);
    }
    if status.phase.is_terminal()
        && status.message.is_empty()
        && let Some(kill) = run.kill.as_ref().filter(|kill| kill.by == Code::Evicted)
    {
        status.message.clone_from(&kill.reason);
    }
    // A gap means that statuses were coalesced in transit.
    status.coalesced |= status.sequence > run.sequence.saturating_add(1);
    status.run = run.id.clone();
    if status.phase >= TaskPhase::Running && run.started.is_none() && was_started(&status) {
        run.started = Some(ctx.at);
    }
    run.phase = status.phase;
    run.sequence = status.sequence;
    run.revision = ctx.revision;
    let has_ended = status.phase.is_terminal();
    if has_ended {
        run.ended = Some(ctx.at);
        run.replacement.change(|links| links.replaceable = None);
    }
    run.statuses.push(status);
    if run.statuses.len() > STATUSES_OF_A_RUN {
        let merged = run.statuses.remove(0);
        if let Some(next) = run.statuses.first_mut() {
            next.coalesced |= merged.sequence > run.acknowledged;
        }
    }
    has_ended
}

/// Whether the status proves that the run started.
fn was_started(status: &Status) -> bool {
    status.phase == TaskPhase::Running || status.exit.is_some()
}

/// Ends a live run as `Lost` on behalf of the master or an operator.
pub(crate) fn lose(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    run: &RunId,
    (reason, message): (Code, &str),
    at: Timestamp,
) {
    let Some(sequence) = state.run(framework, run).map(|run| run.sequence) else {
        return;
    };
    let source = if reason == Code::GoneByOperator {
        StatusSource::Operator
    } else {
        StatusSource::Master
    };
    let status = Status {
        run: run.clone(),
        sequence: sequence.saturating_add(1),
        phase: TaskPhase::Lost,
        reason: Some(reason),
        message: message.to_owned(),
        source,
        at,
        exit: None,
        usage: None,
        coalesced: false,
        resized: 0,
        details: Default::default(),
    };
    record(state, ctx, framework, status);
}

/// Acknowledges statuses up to `sequence`. An ended run moves to history with its last one.
pub(crate) fn acknowledge(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    id: &RunId,
    sequence: u64,
) {
    let Entry::Occupied(mut runs) = state.runs.entry(framework) else {
        return;
    };
    let Some(run) = runs.get_mut().get_mut(id) else {
        return;
    };
    if sequence > run.acknowledged {
        let run = Arc::make_mut(run);
        run.acknowledged = sequence.min(run.sequence);
        run.revision = ctx.revision;
        let (acknowledged, last) = (run.acknowledged, run.sequence);
        run.statuses.retain(|status| {
            let is_acknowledged = status.sequence <= acknowledged;
            // A live run's problem stays visible until its next status.
            let is_current = status.reason.is_some() && status.sequence == last;
            !is_acknowledged || is_current || status.phase.is_terminal()
        });
        run.statuses.shrink_to_fit();
        // They are large, and the framework has them now.
        for status in run
            .statuses
            .iter_mut()
            .filter(|it| it.sequence <= acknowledged)
        {
            status.details.steps = None;
        }
        ctx.changed(Change::Run(framework, id.clone()));
    }
    if run.phase.is_terminal() && run.acknowledged >= run.sequence {
        if let Some(run) = runs.get_mut().remove(id) {
            // A framework's row counts its live and unacknowledged runs.
            ctx.changed(Change::Framework(framework));
            for (framework, run) in state.history.put(run) {
                ctx.changed(Change::Run(framework, run));
            }
        }
        if runs.get().is_empty() {
            runs.remove();
        }
    }
}

/// Whether this kill would change the run: the first does, a later one if its grace is less.
pub(crate) fn kill_changes(run: &Run, grace: Option<mete_model::Span>) -> bool {
    if run.phase.is_terminal() {
        return false;
    }
    run.kill.is_none() || grace.is_some_and(|grace| grace < run.kill_grace())
}

/// Stores a kill request on a live run and notifies its agent.
pub(crate) fn kill(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    id: &RunId,
    request: &Kill,
) {
    // A framework that kills a victim hands it back.
    let reclaimed = (request.by == Code::KilledByFramework)
        .then(|| state.ticket_of_run(framework, id))
        .flatten()
        .map(Ticket::reclaim);
    // After an earlier kill, the agent waits for the framework to delete the pod. Only the
    // teardown's reason ends that wait.
    let is_live_pod = |run: &Run| !run.phase.is_terminal() && state.is_pod(&run.spec);
    let abandons_pod =
        request.by == Code::KilledByTeardown && state.run(framework, id).is_some_and(is_live_pod);
    let runs = state.runs.get_mut(&framework);
    let Some(run) = runs.and_then(|runs| runs.get_mut(id)) else {
        return;
    };
    if !abandons_pod && !kill_changes(run, request.grace) {
        return;
    }
    let run = Arc::make_mut(run);
    let before = Stage::of(run);
    match &mut run.kill {
        Some(kill) if abandons_pod => kill.by = request.by,
        Some(kill) => kill.grace = request.grace,
        None => {
            state.ledger.leave(run);
            let reclaimed = request.reclaimed.or(reclaimed);
            let request = request.clone();
            run.kill = Some(Box::new(Kill {
                reclaimed,
                ..request
            }));
        }
    }
    run.phase = run.phase.max(TaskPhase::Finishing);
    state.ledger.pass_gate(run, before, Stage::of(run));
    run.revision = ctx.revision;
    ctx.changed(Change::Run(framework, id.clone()));
    if let Some(claim) = run.claim.clone().filter(|_| run.terms.is_gang()) {
        // The number of tasks that must start together has changed.
        ctx.changed(Change::Claim(framework, claim));
    }
    ctx.owe(Effect::KillTask {
        agent: run.agent,
        framework,
        run: run.id.clone(),
    });
}
