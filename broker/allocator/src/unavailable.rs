//! Distinguishes claims that can never run from claims whose nodes or devices take no tasks at present.
//!
//! A round searches only schedulable agents, so it calls both `INFEASIBLE`. An agent that is only
//! disconnected still counts as capacity, and looks full.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_model::calendar::read_label;
use mete_model::constraints::Test;
use mete_model::fit::carve_on;
use mete_model::{AgentId, ClaimTerms, Code, DeviceShare, Shape};

use crate::round::{Short, Waiting};
use crate::view::View;

/// Agents examined in one pass over the claims. An undecided claim is not called infeasible.
const MAX_EXAMINED: usize = 50_000;

/// Gives their own reasons to claims that the calendar holds back, and `NO_AGENTS` to those that need
/// an agent which is not schedulable.
pub fn refine(view: &View, waiting: &mut [Waiting]) {
    refine_infeasible(view, waiting);
    refine_disconnected(view, waiting);
    for entry in waiting
        .iter_mut()
        .filter(|it| matches!(it.reason, Code::Infeasible | Code::NoAgents))
    {
        refine_calendar(view, entry);
    }
}

/// Names the calendar entry without which the claim could run. The shortage has the entry's label,
/// and wants one of it if the claim waits for its own booking.
fn refine_calendar(view: &View, entry: &mut Waiting) -> Option<()> {
    let claim = view.claim(entry.framework, &entry.claim)?;
    let tests = || {
        claim
            .terms
            .constraints
            .nodes
            .iter()
            .filter(|it| it.test != Test::Exists && read_label(&it.label).is_some())
    };
    tests().next()?;
    if entry
        .short
        .as_ref()
        .is_some_and(|it| it.kind.starts_with("count/"))
    {
        return None;
    }
    let mut terms = ClaimTerms::clone(&claim.terms);
    terms
        .constraints
        .nodes
        .retain(|it| !tests().any(|test| test == it));
    let (mut tasks, mut failed) = (0_u32, None);
    for (id, _) in view.agents() {
        let fitting = tasks_when_empty(view, &claim.shape, &terms, id);
        tasks = tasks.saturating_add(fitting);
        failed = failed.or_else(|| {
            tests().find(|it| fitting > 0 && !it.test.holds(view.label(id, &it.label)))
        });
        if let Some(test) = failed.filter(|_| tasks >= terms.min) {
            entry.reason = read_label(&test.label)?.0;
            let want = u64::from(test.test == Test::AtLeast(1));
            entry.short = Some(Short {
                kind: test.label.clone(),
                want,
                have: 0,
            });
            break;
        }
    }
    Some(())
}

/// Replaces a capacity reason with `NO_AGENTS` if the claim fits no schedulable agent even when
/// that is empty.
fn refine_disconnected(view: &View, waiting: &mut [Waiting]) {
    if view.agents.len() == view.schedulable {
        return;
    }
    let lacks_capacity = |it: &&mut Waiting| matches!(it.reason, Code::NoShape | Code::NoCapacity);
    let mut short = waiting.iter_mut().filter(lacks_capacity).peekable();
    if short.peek().is_none() || !view.agents().any(|(_, it)| it.active && !it.schedulable) {
        return;
    }
    let mut cache = BTreeMap::new();
    let mut budget = MAX_EXAMINED;
    for entry in short {
        let Some(claim) = view.claim(entry.framework, &entry.claim) else {
            continue;
        };
        let (shape, terms) = (&claim.shape, &claim.terms);
        let has_node = cache.entry((shape, terms)).or_insert_with(|| {
            view.agents().any(|(id, agent)| {
                budget = budget.saturating_sub(1);
                budget == 0 || agent.schedulable && tasks_when_empty(view, shape, terms, id) > 0
            })
        });
        if !*has_node {
            (entry.reason, entry.short) = (Code::NoAgents, None);
        }
    }
}

/// Replaces `INFEASIBLE` with `NO_AGENTS` if unschedulable agents or unhealthy devices have the missing
/// capacity. It ignores a gang's topology constraints on those agents, and so errs towards `NO_AGENTS`.
fn refine_infeasible(view: &View, waiting: &mut [Waiting]) {
    let mut infeasible = waiting
        .iter_mut()
        .filter(|it| it.reason == Code::Infeasible)
        .peekable();
    if infeasible.peek().is_none() {
        return;
    }
    let has_unhealthy = |id| view.site(id).is_some_and(|it| !it.unhealthy.is_empty());
    let agents = view
        .agents()
        .filter(|(id, it)| !it.schedulable || has_unhealthy(*id));
    let agents: Vec<_> = agents.collect();
    let max_cpu = agents.iter().map(|(_, it)| it.total.cpu).max();
    let max_memory = agents.iter().map(|(_, it)| it.total.memory).max();
    let mut cache = BTreeMap::new();
    let mut budget = MAX_EXAMINED;
    for entry in infeasible {
        let Some(claim) = view.claim(entry.framework, &entry.claim) else {
            continue;
        };
        let (shape, terms) = (&claim.shape, &claim.terms);
        if Some(shape.cpu_in_all()) > max_cpu || Some(shape.memory) > max_memory {
            continue;
        }
        let mut tasks = match &entry.short {
            Some(short) if short.kind.starts_with("count/") => continue,
            Some(short) if short.kind == "tasks" => short.have,
            Some(_) | None => 0,
        };
        let would_start = cache.entry((shape, terms)).or_insert_with(|| {
            agents.iter().any(|(id, agent)| {
                let mut more = tasks_when_repaired(view, shape, terms, *id);
                if agent.schedulable {
                    more = more.saturating_sub(tasks_when_empty(view, shape, terms, *id));
                }
                tasks = tasks.saturating_add(more.into());
                budget = budget.saturating_sub(1);
                budget == 0 || tasks >= u64::from(terms.min.max(1))
            })
        });
        if *would_start {
            entry.reason = Code::NoAgents;
            // Keep the part of a gang that fits on the ready agents.
            entry.short = entry
                .short
                .take()
                .filter(|it| it.kind == "tasks" && it.have > 0);
        }
    }
}

/// How many tasks an agent could run if it were empty and ready, up to the gang's minimum.
#[must_use]
pub fn tasks_when_empty(view: &View, shape: &Shape, terms: &ClaimTerms, id: AgentId) -> u32 {
    tasks_with(view, shape, terms, id, Vec::new())
}

/// The same if its unhealthy devices worked too.
#[must_use]
pub fn tasks_when_repaired(view: &View, shape: &Shape, terms: &ClaimTerms, id: AgentId) -> u32 {
    tasks_with(view, shape, terms, id, recoverable(view, shape, terms, id))
}

/// An agent's unhealthy devices that a claim could use.
#[must_use]
pub fn recoverable(
    view: &View,
    shape: &Shape,
    terms: &ClaimTerms,
    id: AgentId,
) -> Vec<DeviceShare> {
    let unhealthy = view.site(id).map_or(&[][..], |it| &it.unhealthy);
    terms.constraints.recoverable(shape, unhealthy)
}

fn tasks_with(
    view: &View,
    shape: &Shape,
    terms: &ClaimTerms,
    id: AgentId,
    more: Vec<DeviceShare>,
) -> u32 {
    let Some(agent) = view.agent(id).filter(|_| view.admits(terms, id)) else {
        return 0;
    };
    let yields = crate::gpu_room::yields(terms);
    let total = view.unkept((shape, yields), id, Cow::Borrowed(&agent.total));
    let mut total = view.suitable((shape, terms), id, total);
    if !more.is_empty() {
        total.to_mut().devices.extend(more);
        total.to_mut().devices.sort();
    }
    carve_on(
        shape,
        &total,
        view.topology_to_count(shape, id),
        terms.min.max(1),
    )
    .1
}
