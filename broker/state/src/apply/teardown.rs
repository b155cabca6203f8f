//! Tears down a framework: kills its runs and immediately removes its claims and store.
//!
//! The runs stay charged until their agents confirm the kills. The id is never reused, but the name
//! is available at once.

use mete_model::{Code, FrameworkId, RunId, Timestamp};

use super::validate::Faults;
use super::{ApplyContext, Plan, preview_of, runs};
use crate::command::Caller;
use crate::effect::{Change, Effect, Verdict};
use crate::record::{Kill, Tombstone};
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
/// reconnected, changed its timeout or been removed.
pub(crate) fn by_time(
    state: &State,
    at: Timestamp,
    framework: FrameworkId,
    incarnation: u64,
) -> Expiry {
    let current = state.frameworks.get(&framework);
    let is_same = current.is_some_and(|current| current.incarnation == incarnation);
    let has_expired = state
        .failover_deadline(framework)
        .is_some_and(|end| end <= at);
    Expiry {
        teardown: (is_same && has_expired).then_some(Teardown {
            framework,
            call: 0,
            actor: FAILOVER_TIMEOUT,
            revokes: false,
            before: None,
        }),
    }
}

/// A teardown that applies only if the failover timeout has expired.
#[derive(Debug)]
pub(crate) struct Expiry {
    teardown: Option<Teardown<'static>>,
}

impl Plan for Expiry {
    fn preview(&self) -> Preview {
        preview_of(self.teardown.is_some(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let teardown = self.teardown;
        teardown.map_or(Verdict::Done, |teardown| teardown.write(state, ctx))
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
        let left = end_runs(state, ctx, id);
        state.refresh_timer(Timer::Framework(id));
        state.refresh_timer(Timer::Tombstone(id));
        state.drop_surplus_tombstones(ctx);
        ctx.owe(Effect::EndStreams { framework: id });
        Verdict::TornDown(left)
    }
}

/// Kills the live runs and acknowledges all statuses.
fn end_runs(state: &mut State, ctx: &mut ApplyContext, framework: FrameworkId) -> Vec<RunId> {
    let request = Kill {
        since: ctx.at,
        grace: None,
        by: Code::KilledByTeardown,
        actor: String::new(),
        reason: "its framework was torn down".to_owned(),
        reclaimed: None,
    };
    let all: Vec<RunId> = state.runs(framework).map(|run| run.id.clone()).collect();
    for run in &all {
        runs::acknowledge(state, ctx, framework, run, u64::MAX);
        runs::kill(state, ctx, framework, run, &request);
    }
    still_ending(state, framework)
}
