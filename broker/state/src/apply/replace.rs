//! Replaces runs whose agent stays unreachable, and resolves the duplicate if the agent returns.
//!
//! The timeout counts from the replicated time at which the agent was lost, so a failover can
//! extend it but never shorten it. Marking a run as replaceable stops nothing: if the agent returns
//! before a replacement is launched, the run continues.

use std::collections::BTreeMap;

use mete_model::{AgentId, Code, FrameworkId, Keep, RunId, Span, TaskPhase, Timestamp};

use super::{ApplyContext, Plan, preview_of, runs, unreachable};
use crate::command::{AgentCondition, HeldRun};
use crate::effect::{Change, Effect, Verdict};
use crate::record::{Kill, Places, Run};
use crate::rejection::Rejection;
use crate::state::{Preview, State};
use crate::timers::Timer;

/// The runs of one agent whose `replace_after` has passed.
#[derive(Debug)]
pub(crate) struct Mark {
    agent: AgentId,
    runs: Vec<(FrameworkId, RunId)>,
    /// Some run has passed its time limit.
    has_overdue: bool,
}

pub(crate) fn mark(state: &State, at: Timestamp, id: AgentId) -> Result<Mark, Rejection> {
    let agent = super::agents::find(state, id)?;
    let mut runs = Vec::new();
    if agent.condition == AgentCondition::Unreachable {
        let due = |run: &&Run| when(state, run, agent.since).is_some_and(|when| when <= at);
        let due = state.runs_on(id).filter(due);
        runs.extend(due.map(|run| (run.framework, run.id.clone())));
    }
    let has_overdue = !unreachable::overdue(state, id, at).is_empty();
    Ok(Mark {
        agent: id,
        runs,
        has_overdue,
    })
}

/// When a run on an agent lost at `lost` becomes replaceable; `None` = never, or already marked.
pub(crate) fn when(state: &State, run: &Run, lost: Timestamp) -> Option<Timestamp> {
    let timeout = run.spec.partition.replace_after?;
    let marked = run.replacement.places().replaceable.is_some();
    (!marked).then(|| state.timeline.after(lost, timeout))
}

impl Plan for Mark {
    fn preview(&self) -> Preview {
        preview_of(self.has_overdue || !self.runs.is_empty(), &Verdict::Done)
    }

    fn write(self, state: &mut State, ctx: &mut ApplyContext) -> Verdict {
        let at = ctx.at;
        for (framework, run) in &self.runs {
            if state.level() < crate::SILENCE_LEVEL {
                super::billing::refund_job(state, ctx, *framework, run);
            }
            put(state, ctx, *framework, run, |links| {
                links.replaceable = Some(at);
            });
            notify(state, ctx, *framework, run);
        }
        unreachable::end_overdue(state, ctx, self.agent);
        state.refresh_timer(Timer::Runs(self.agent));
        Verdict::Done
    }
}

/// Refunds the job of a replaceable run that is about to be killed. Until then the job may go on.
pub(super) fn refund_given_up(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    id: &RunId,
) {
    let is_given_up = |run: &Run| run.replacement.places().replaceable.is_some();
    if state.level() >= crate::SILENCE_LEVEL && state.run(framework, id).is_some_and(is_given_up) {
        super::billing::refund_job(state, ctx, framework, id);
    }
}

/// Changes a run's replacement record.
fn put(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    id: &RunId,
    change: impl FnOnce(&mut Places),
) {
    let runs = state.runs.get_mut(&framework);
    if let Some(run) = runs.and_then(|runs| runs.get_mut(id)) {
        let run = std::sync::Arc::make_mut(run);
        run.replacement.change(change);
        run.revision = ctx.revision;
        ctx.changed(Change::Run(framework, id.clone()));
    }
}

/// Notifies the framework if the run is replaceable.
pub(crate) fn notify(state: &State, ctx: &mut ApplyContext, framework: FrameworkId, id: &RunId) {
    let Some(run) = state.run(framework, id) else {
        return;
    };
    if state.frameworks.contains_key(&framework) && state.is_replaceable(run) {
        ctx.owe(Effect::NotifyReplaceable {
            framework,
            agent: run.agent,
            run: id.clone(),
        });
    }
}

/// Links a run to its replacement.
pub(crate) fn replaced(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    old: &RunId,
    new: &RunId,
) {
    put(state, ctx, framework, old, |links| {
        links.replaced_by = Some(new.clone());
    });
}

/// Applies the `keep` policy to the replaced runs of a returning agent, and unmarks the others.
/// `held` lists the agent's runs, if known. A run that has ended there needs no decision, and one
/// that never started is not kept.
pub(crate) fn settle(
    state: &mut State,
    ctx: &mut ApplyContext,
    agent: AgentId,
    held: Option<&[HeldRun]>,
) {
    let touched = state.runs_on(agent).filter(|run| {
        let links = run.replacement.places();
        links.replaceable.is_some() || links.replaced_by.is_some()
    });
    let mut touched = touched.peekable();
    if touched.peek().is_none() {
        return;
    }
    let held: Option<Held<'_>> = held.map(|held| {
        let held = held.iter();
        held.map(|held| ((held.framework, &held.run), held.phase))
            .collect()
    });
    let touched: Vec<(FrameworkId, RunId, Option<RunId>, Survivor)> = touched
        .map(|run| {
            let by = run.replacement.places().replaced_by.clone();
            let survivor = survivor(state, run, held.as_ref());
            (run.framework, run.id.clone(), by, survivor)
        })
        .collect();
    for (framework, old, new, survivor) in touched {
        put(state, ctx, framework, &old, |links| {
            links.replaceable = None;
            if survivor != Survivor::Newest {
                links.replaced_by = None;
            }
        });
        match (new, survivor) {
            (None, _) | (_, Survivor::Remaining) => {}
            (Some(new), Survivor::Newest) => {
                end(state, ctx, framework, &old, &new, "took its place")
            }
            (Some(new), Survivor::Oldest) => {
                for new in chain(state, framework, new) {
                    end(state, ctx, framework, &new, &old, "is back");
                }
            }
        }
    }
}

/// The phases of an agent's runs.
type Held<'a> = BTreeMap<(FrameworkId, &'a RunId), TaskPhase>;

/// Which of a run and its replacement survives.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Survivor {
    Newest,
    Oldest,
    /// One of them has already ended.
    Remaining,
}

fn survivor(state: &State, run: &Run, held: Option<&Held<'_>>) -> Survivor {
    let reported = held.map(|held| held.get(&(run.framework, &run.id)));
    // A failed replacement must not end a live original.
    let has_failed = || {
        let successor = run.replacement.places().replaced_by.as_ref();
        successor.is_some_and(|new| {
            let new = state.any_run(run.framework, new);
            new.is_none_or(|new| new.phase.is_terminal() && new.phase != TaskPhase::Finished)
        })
    };
    match (reported, run.spec.partition.keep) {
        (Some(Some(phase)), _) if phase.is_terminal() => Survivor::Remaining,
        (Some(None), _) => Survivor::Newest,
        (_, Keep::Newest) if has_failed() => Survivor::Remaining,
        (_, Keep::Newest) => Survivor::Newest,
        (Some(Some(_)) | None, Keep::Oldest) => Survivor::Oldest,
    }
}

/// A run and its successive replacements.
fn chain(state: &State, framework: FrameworkId, first: RunId) -> Vec<RunId> {
    let mut chain = vec![first];
    while let Some(next) = chain
        .last()
        .and_then(|last| state.any_run(framework, last))
        .and_then(|run| run.replacement.places().replaced_by.clone())
        // A defensive check: each run is newer than the one it replaces, so there is no cycle.
        .filter(|next| !chain.contains(next))
    {
        chain.push(next);
    }
    chain
}

fn end(
    state: &mut State,
    ctx: &mut ApplyContext,
    framework: FrameworkId,
    run: &RunId,
    other: &RunId,
    why: &str,
) {
    let request = Kill {
        since: ctx.at,
        grace: None,
        by: Code::Replaced,
        actor: String::new(),
        reason: format!("{other} {why}"),
        reclaimed: None,
    };
    runs::kill(state, ctx, framework, run, &request);
}

impl State {
    /// Whether a launch may replace this run: it is marked and has no live replacement.
    #[must_use]
    pub fn is_replaceable(&self, run: &Run) -> bool {
        let links = run.replacement.places();
        let successor = links.replaced_by.as_ref();
        let taken = successor
            .and_then(|new| self.run(run.framework, new))
            .is_some_and(|new| !new.phase.is_terminal());
        links.replaceable.is_some() && !run.phase.is_terminal() && !taken
    }

    /// Why this run may not be replaced; `None` if it may.
    pub(crate) fn not_replaceable(&self, framework: FrameworkId, id: &RunId) -> Option<String> {
        let Some(run) = self.run(framework, id) else {
            return Some(match self.any_run(framework, id) {
                Some(past) => format!("{id} is {}; launch without replacing it", past.phase),
                None => format!("no run {id} is known; launch without replacing it"),
            });
        };
        if self.is_replaceable(run) {
            return None;
        }
        let node = self.agents.get(&run.agent);
        let links = run.replacement.places();
        Some(match (&links.replaced_by, links.replaceable) {
            _ if run.phase.is_terminal() => {
                format!("{id} is {}; launch without replacing it", run.phase)
            }
            (Some(by), Some(_)) => format!("{by} has taken the place of {id} already"),
            (_, None) | (None, Some(_)) => {
                let agent = node.map_or("", |agent| agent.node_name.as_str());
                match run.spec.partition.replace_after {
                    Some(after) => format!(
                        "{id} lives on agent '{agent}' and becomes replaceable when that has been \
                         unreachable for {after}"
                    ),
                    None => {
                        format!("{id} lives on agent '{agent}' and its spec has no replace_after")
                    }
                }
            }
        })
    }

    /// A run's full record, live or in history.
    fn any_run(&self, framework: FrameworkId, id: &RunId) -> Option<&Run> {
        let live = self.run(framework, id);
        live.or_else(|| self.past_run(framework, id))
    }

    /// Agents with runs that have waited past the time at which they may be replaced; the longest
    /// wait first.
    pub fn replaceable_agents(&self, now: Timestamp) -> impl Iterator<Item = AgentId> {
        self.timers.replaceable(now)
    }

    /// The longest `stop_if_silent` among the agent's runs that are due for replacement at `now`.
    /// They may keep running that long without contact.
    #[must_use]
    pub fn longest_silence(&self, agent: AgentId, now: Timestamp) -> Option<Span> {
        let lost = self.agents.get(&agent)?.since;
        let due = |run: &&Run| when(self, run, lost).is_some_and(|when| when <= now);
        let due = self.runs_on(agent).filter(due);
        due.filter_map(|run| run.spec.partition.stop_if_silent)
            .max()
    }

    /// The number of unreachable agents, and of all agents that are not gone.
    #[must_use]
    pub fn unreachable_agents(&self) -> (usize, usize) {
        let known = self.agents.values();
        let add = |count: usize| count.saturating_add(1);
        known.fold((0, 0), |(lost, all), agent| match agent.condition {
            AgentCondition::Ready => (lost, add(all)),
            AgentCondition::Unreachable => (add(lost), add(all)),
            AgentCondition::Gone => (lost, all),
        })
    }
}
