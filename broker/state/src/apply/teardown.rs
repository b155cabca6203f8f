//! Tears down a framework: kills its runs and immediately removes its claims and store.
//!
//! The runs stay charged until their agents confirm the kills. The id is never reused, but the name
//! is available at once. Running tasks are killed in batches, which bounds a command's time and memory.

use mete_model::{Code, FrameworkId, RunId, TaskPhase, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of, runs};
use crate::command::Caller;
use crate::effect::{Change, Effect, Verdict};
use crate::limits::TEARDOWN_BATCH;
use crate::record::{Kill, Run, Tombstone};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::timers::{FAILOVER_TIMEOUT, Timer};

#[derive(Debug)]
pub(crate) struct Teardown<'a> {
    framework: FrameworkId,
    call: u64,
    actor: &'a str,
    /// The framework's enrolment ends with it.
    revokes: bool,
    /// The verdict to repeat, with the remaining runs, if it was already torn down.
    before: Option<Verdict>,
}

pub(crate) fn by_framework(state: &State, caller: &Caller) -> Result<Teardown<'static>, Rejection> {
    super::calls::find(state, caller.framework)?;
    Ok(Teardown {
        framework: caller.framework,
        call: caller.call,
        actor: "itself",
        revokes: false,
        before: None,
    })
}

pub(crate) fn by_operator<'a>(
    state: &State,
    framework: FrameworkId,
    actor: &'a str,
) -> Result<Teardown<'a>, Rejection> {
    let mut faults = Faults::default();
    faults.short_text("actor", actor);
    faults.result()?;
    let torn_down = state.tombstones.contains_key(&framework);
    if !torn_down {
        super::calls::find(state, framework)?;
    }
    Ok(Teardown {
        framework,
        call: 0,
        actor,
        revokes: true,
        before: torn_down.then(|| Verdict::TornDown(still_ending(state, framework))),
    })
}

/// Tears down a framework whose failover timeout has expired. Does nothing if it has since
/// reconnected or changed its timeout. Continues a teardown that has begun.
pub(crate) fn by_time(
    state: &State,
    at: Timestamp,
    framework: FrameworkId,
    incarnation: u64,
) -> Expiry {
    if state.tombstones.contains_key(&framework) {
        let left = state.runs_to_tear_down(framework).take(TEARDOWN_BATCH);
        return Expiry::Continue(framework, left.cloned().collect());
    }
    let current = state.frameworks.get(&framework);
    let is_same = current.is_some_and(|current| current.incarnation == incarnation);
    let has_expired = state
        .failover_deadline(framework)
        .is_some_and(|end| end <= at);
    if !(is_same && has_expired) {
        return Expiry::NotDue;
    }
    Expiry::Begin(Teardown {
        framework,
        call: 0,
        actor: FAILOVER_TIMEOUT,
        revokes: false,
        before: None,
    })
}

/// The part of a teardown that is due.
#[derive(Debug)]
pub(crate) enum Expiry {
    NotDue,
    Begin(Teardown<'static>),
    Continue(FrameworkId, Vec<RunId>),
}

impl Plan for Expiry {
    fn preview(&self) -> Preview {
        let changes = match self {
            Self::NotDue => false,
            Self::Begin(_) => true,
            Self::Continue(_, batch) => !batch.is_empty(),
        };
        preview_of(changes, &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        match self {
            Self::NotDue => {}
            Self::Begin(teardown) => return teardown.write(state, ctx),
            Self::Continue(framework, batch) => end_runs(state, ctx, framework, &batch),
        }
        Verdict::Done
    }
}

impl State {
    /// The runs of a torn-down framework that wait for a later batch.
    pub fn runs_to_tear_down(&self, framework: FrameworkId) -> impl Iterator<Item = &RunId> {
        self.runs(framework)
            .filter(|run| runs::kill_changes(run, None))
            .map(|run| &run.id)
    }
}

/// Runs of a framework that have not ended.
pub(crate) fn still_ending(state: &State, framework: FrameworkId) -> Vec<RunId> {
    state
        .runs(framework)
        .filter(|run| !run.phase.is_terminal())
        .map(|run| run.id.clone())
        .collect()
}

impl Plan for Teardown<'_> {
    fn preview(&self) -> Preview {
        match &self.before {
            Some(verdict) => preview_of(false, verdict),
            None => Preview::Change,
        }
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        if let Some(verdict) = self.before {
            return verdict;
        }
        let id = self.framework;
        let Some(framework) = state.frameworks.remove(&id) else {
            return Verdict::TornDown(Vec::new());
        };
        super::retained::keep(state, &framework);
        let key = (framework.principal.clone(), framework.name.clone());
        state.by_name.remove(&key);
        // A user's own framework has another principal and no enrolment.
        if self.revokes && framework.principal == "local" {
            state
                .access
                .remove(&crate::access::member_key("framework", &framework.name));
        }
        state.tombstones.insert(
            id,
            Tombstone {
                framework: id,
                principal: framework.principal,
                name: framework.name,
                incarnation: framework.incarnation,
                call: self.call,
                actor: self.actor.to_owned(),
                torn_down: ctx.at,
                settled: None,
                revision: ctx.revision,
            },
        );
        ctx.changed(Change::Framework(id));
        for role in framework.settings.roles {
            ctx.changed(Change::Role(role));
        }
        for (claim, _) in state.claims.remove(&id).unwrap_or_default() {
            ctx.changed(Change::Claim(id, claim));
        }
        if let Some(store) = state.stores.remove(&id) {
            state.store_bytes = state.store_bytes.saturating_sub(store.bytes);
        }
        state.calls.remove(&id);
        let batch = first_batch(state, id);
        end_runs(state, ctx, id, &batch);
        let left = still_ending(state, id);
        state.refresh_timer(Timer::Framework(id));
        state.refresh_timer(Timer::Tombstone(id));
        state.drop_surplus_tombstones(ctx);
        ctx.owe(Effect::EndStreams { framework: id });
        Verdict::TornDown(left)
    }
}

/// The runs that the teardown command itself ends. Only running tasks can wait for a later batch: others
/// could still start, and an agent releases a pod only if the kill has the teardown's reason.
fn first_batch(state: &State, framework: FrameworkId) -> Vec<RunId> {
    let can_wait = |run: &Run| {
        state.level() >= crate::TEARDOWN_LEVEL
            && run.phase == TaskPhase::Running
            && !state.is_pod(&run.spec)
    };
    let mut slots = 0..TEARDOWN_BATCH;
    state
        .runs(framework)
        .filter(|run| !can_wait(run) || slots.next().is_some())
        .map(|run| run.id.clone())
        .collect()
}

/// Kills the live ones of these runs and acknowledges their statuses.
fn end_runs(state: &mut State, ctx: &mut ApplyContext, framework: FrameworkId, batch: &[RunId]) {
    let request = Kill {
        since: ctx.at,
        grace: None,
        by: Code::KilledByTeardown,
        actor: String::new(),
        reason: "its framework was torn down".to_owned(),
        reclaimed: None,
    };
    for run in batch {
        runs::acknowledge(state, ctx, framework, run, u64::MAX);
        runs::kill(state, ctx, framework, run, &request);
    }
}
