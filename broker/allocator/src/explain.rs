//! Explains why a claim waits by checking it against every agent, for `mete why`.

use std::borrow::Cow;
use std::collections::BTreeMap;

use mete_model::{AgentId, ClaimId, Code, FrameworkId, Miss, fit_on};

use crate::place::{min_tasks, starts_when_empty};
use crate::reasons::{infeasible, kept_for_gpus, short, short_of};
use crate::round::Short;
use crate::scratch::Scratch;
use crate::unavailable::tasks_when_empty;
use crate::view::{AgentView, ClaimView, QueueKey, View};

/// Agents named for each group.
const SAMPLES: usize = 5;

/// Claims that [`ahead`] compares on every agent.
const MAX_COMPARED: usize = 8;

/// Why a claim waits, and what each agent lacks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// A waiting reason. `NOT_DECIDED` means that an agent fits: then the last round's reason
    /// applies (`ORDER`, `OFFERED`), or the next round is pending.
    pub reason: Code,
    /// The arithmetic behind the reason, where there is one.
    pub short: Option<Short>,
    /// Every agent is counted in exactly one of them. Those that fit come first, then the most
    /// frequent; groups without agents are left out.
    pub groups: Vec<NodeGroup>,
    /// The number of agents whose free GPUs would serve a task, if they had the CPU and memory.
    pub stranded: usize,
}

/// Agents with the same verdict.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeGroup {
    /// A node reason code; `None` for agents that fit.
    pub code: Option<Code>,
    /// The constraint or taint that rules them out, as it is written.
    pub because: Option<String>,
    /// The number of agents.
    pub count: usize,
    /// The first few by id.
    pub samples: Vec<AgentId>,
    /// The agent of the group that comes closest to one task, and what it lacks.
    pub nearest: Option<(AgentId, Short)>,
}

/// Explains one claim. Returns `None` for an unknown claim, and `NOTHING_WAITS` without groups if
/// no task remains. It scans every agent, so rounds do not use it.
#[must_use]
pub fn explain(view: &View, framework: FrameworkId, claim: &ClaimId) -> Option<Explanation> {
    let members = view.members(framework, claim);
    let claim = view.claim(framework, claim)?;
    if claim.remaining == 0 {
        return Some(Explanation {
            reason: Code::NothingWaits,
            short: None,
            groups: Vec::new(),
            stranded: 0,
        });
    }
    let mut groups: BTreeMap<(Option<Code>, Option<String>), NodeGroup> = BTreeMap::new();
    let mut stranded: usize = 0;
    for (id, agent) in view.agents() {
        let (code, short, constraint) = match ruled_out(view, claim, (id, agent)) {
            Some((code, constraint)) => (Some(code), None, Some(constraint)),
            None => {
                let (code, short) = classify(view, framework, claim, (id, agent));
                if matches!(code, Some(Code::CpuShort | Code::MemoryShort))
                    && has_gpus_for(view, claim, (id, agent))
                {
                    stranded = stranded.saturating_add(1);
                }
                (code, short, None)
            }
        };
        let key = (code, constraint.clone());
        let group = groups.entry(key).or_insert_with(|| NodeGroup {
            code,
            because: constraint,
            count: 0,
            samples: Vec::new(),
            nearest: None,
        });
        group.count = group.count.saturating_add(1);
        if group.samples.len() < SAMPLES {
            group.samples.push(id);
        }
        if let Some(short) = short
            && group
                .nearest
                .as_ref()
                .is_none_or(|(_, best)| is_nearer(&short, best))
        {
            group.nearest = Some((id, short));
        }
    }
    let mut groups: Vec<NodeGroup> = groups.into_values().collect();
    groups.sort_by_key(|group| (group.code.is_some(), std::cmp::Reverse(group.count)));
    let (reason, short) = reason(view, (framework, claim), members, &groups);
    Some(Explanation {
        reason,
        short,
        groups,
        stranded,
    })
}

/// The first claim before this one in its framework's queue that could use one of its agents, among
/// those that `competes` selects. It scans every agent, so rounds do not use it.
#[must_use]
pub fn ahead(
    view: &View,
    framework: FrameworkId,
    id: &ClaimId,
    competes: impl Fn(&ClaimId) -> bool,
) -> Option<ClaimId> {
    let claim = view.claim(framework, id)?;
    let own = QueueKey::of(id, claim);
    let sources = view.queue_of(framework, &claim.role)?.sources.iter();
    let firsts = sources.filter_map(|source| source.keys.first());
    let mut earlier: Vec<&QueueKey> = firsts
        .filter(|key| **key < own && competes(&key.claim))
        .collect();
    earlier.sort_unstable();
    let fits = |claim: &ClaimView, agent: AgentId| {
        tasks_when_empty(view, &claim.shape, &claim.terms, agent) > 0
    };
    earlier.into_iter().take(MAX_COMPARED).find_map(|key| {
        let other = view.claim(framework, &key.claim)?;
        let mut ready = view.agents().filter(|(_, agent)| agent.schedulable);
        ready
            .any(|(agent, _)| fits(claim, agent) && fits(other, agent))
            .then(|| key.claim.clone())
    })
}

/// Whether `left` has a larger fraction of its need than `right`.
fn is_nearer(left: &Short, right: &Short) -> bool {
    let product = |a: u64, b: u64| u128::from(a).saturating_mul(u128::from(b));
    product(left.have, right.want) > product(right.have, left.want)
}

/// The claim's constraint that excludes a ready agent.
fn ruled_out(
    view: &View,
    claim: &ClaimView,
    (id, agent): (AgentId, &AgentView),
) -> Option<(Code, String)> {
    if !agent.schedulable {
        return None;
    }
    if let Some((constraint, is_taint)) = view.ruled_out_by(&claim.terms, id) {
        let code = if is_taint {
            Code::Tainted
        } else {
            Code::Constrained
        };
        return Some((code, constraint));
    }
    // The agent has the devices, but they lack the required attributes.
    let total = Cow::Borrowed(&agent.total);
    let suitable = view.suitable((&claim.shape, &claim.terms), id, total);
    let topology = view.topology(id);
    let has = fit_on(&claim.shape, &agent.total, topology).is_ok();
    if has && fit_on(&claim.shape, &suitable, topology).is_err() {
        let devices = claim.terms.constraints.devices.iter();
        let mut constraint: Vec<String> = devices.map(ToString::to_string).collect();
        let mut devices = agent.total.devices.iter();
        let closed = devices.find(|it| !claim.terms.constraints.is_open_to(&claim.shape, it));
        constraint.extend(closed.map(|it| match it.id.is_pod_only() {
            true => "GPUs that are not only for pods".to_owned(),
            false => format!(
                "whole GPUs (a job must name {} to get an instance)",
                it.class
            ),
        }));
        return Some((Code::Constrained, constraint.join(",")));
    }
    None
}

fn has_gpus_for(view: &View, claim: &ClaimView, (id, agent): (AgentId, &AgentView)) -> bool {
    let devices = mete_model::Shape {
        devices: claim.shape.devices.clone(),
        ..Default::default()
    };
    let free = view.suitable((&claim.shape, &claim.terms), id, Cow::Borrowed(&agent.free));
    crate::gpu_room::wanted_gpus(&devices) > 0 && fit_on(&devices, &free, None).is_ok()
}

/// The group of one agent, and what it lacks.
fn classify(
    view: &View,
    framework: FrameworkId,
    claim: &ClaimView,
    (id, agent): (AgentId, &AgentView),
) -> (Option<Code>, Option<Short>) {
    if !agent.schedulable {
        return (Some(Code::NotReady), None);
    }
    let topology = view.topology(id);
    if let Err(miss) = fit_on(&claim.shape, &agent.total, topology) {
        let none = matches!(&miss, Miss::Devices { class, milli: 1.., .. }
            if !agent.total.devices.iter().any(|device| device.class.is_within(class)));
        let code = if none { Code::NoDevice } else { Code::TooSmall };
        return (Some(code), Some(short_of(&miss)));
    }
    let free = view.suitable((&claim.shape, &claim.terms), id, Cow::Borrowed(&agent.free));
    match fit_on(&claim.shape, &free, topology) {
        Err(miss) => (Some(miss.code()), Some(short_of(&miss))),
        Ok(_)
            if view.is_refused(
                (framework, &claim.role),
                id,
                Some(&claim.shape),
                &agent.free,
            ) =>
        {
            (Some(Code::NodeDeclined), None)
        }
        Ok(_) => {
            let kept = view
                .want(claim)
                .and_then(|(want, _)| kept_for_gpus(view, want, id, &agent.free));
            (kept.as_ref().map(|_| Code::KeptForGpus), kept)
        }
    }
}

fn reason(
    view: &View,
    (framework, claim): (FrameworkId, &ClaimView),
    members: Option<&BTreeMap<AgentId, u32>>,
    groups: &[NodeGroup],
) -> (Code, Option<Short>) {
    let has = |code: Option<Code>| groups.iter().any(|group| group.code == code);
    if !view.is_served(framework, &claim.role) {
        return (Code::FrameworkAway, None);
    }
    if view.schedulable == 0 {
        return (Code::NoAgents, None);
    }
    let Some((want, entry)) = view.want(claim) else {
        return (Code::NotDecided, None);
    };
    let min_tasks = min_tasks(claim, members);
    let counted = view.counted_shortage(entry, min_tasks, |kind| view.free.get(kind));
    if has(None) && counted.is_none() {
        return (Code::NotDecided, None);
    }
    if has(Some(Code::NodeDeclined)) && counted.is_none() {
        return (Code::Declined, None);
    }
    let scratch = Scratch::new(view);
    let shape = scratch.shape(want, entry);
    if let Some(short) = infeasible(view, &shape) {
        return (Code::Infeasible, Some(short));
    }
    if let Err(shortfall) = starts_when_empty(view, &shape) {
        return (Code::Infeasible, Some(shortfall.short()));
    }
    if let Some((kind, want, have)) = counted {
        return (Code::NoCapacity, Some(Short { kind, want, have }));
    }
    match short(view, &scratch, &shape) {
        Some((code, short)) => (code, Some(short)),
        None => (Code::NotDecided, None),
    }
}
