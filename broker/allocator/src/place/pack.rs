//! Distributes tasks over the agents of one domain, either packed onto few agents or spread.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::AgentId;
use mete_model::constraints::Spread;

use super::{Candidate, PlacementRequest};
use crate::caps::NodeCap;
use crate::scratch::Found;
use crate::view::View;

/// Distributes the requested tasks over the agents. The error is the number that fit, if it is
/// below the minimum.
pub(super) fn pack(
    view: &View,
    request: &PlacementRequest<'_>,
    domain: &[&Candidate],
) -> Result<Vec<(Found, u32)>, u32> {
    let distribute = |domain: &[&Candidate]| {
        let domain = &super::compact::compact(view, request, domain);
        match &request.shape.want.terms.constraints.spread {
            Some(spread) => spread_out(view, request, domain, spread),
            None => onto_few(request.max_tasks, domain),
        }
    };
    // Caps narrow the choice only if they must, since that ignores the topology.
    let (caps, mut chosen) = (request.exclusions.node_caps, distribute(domain));
    if !caps
        .iter()
        .all(|cap| cap.allows(chosen.iter().map(|it| it.0.entry.agent)))
    {
        chosen = distribute(&within_caps(caps, domain));
    }
    let tasks = chosen.iter().map(|(_, tasks)| *tasks);
    let tasks = tasks.fold(0, u32::saturating_add);
    if tasks < request.min_tasks {
        Err(tasks)
    } else {
        Ok(chosen)
    }
}

/// The agents that the caps count already, and as many of the largest others as they allow.
fn within_caps<'a>(caps: &[NodeCap], domain: &[&'a Candidate]) -> Vec<&'a Candidate> {
    let is_new = |cap: &NodeCap, it: &Candidate| !cap.counted.contains(&it.found.entry.agent);
    let (mut caps, mut domain) = (caps.to_vec(), domain.to_vec());
    domain.sort_by_cached_key(|it| {
        (
            caps.iter().filter(|cap| is_new(cap, it)).count(),
            Reverse(it.tasks),
        )
    });
    domain.retain(|it| {
        let is_allowed = caps.iter().all(|cap| cap.allows([it.found.entry.agent]));
        for cap in caps.iter_mut().filter(|cap| is_allowed && is_new(cap, it)) {
            cap.spare = cap.spare.saturating_sub(1);
        }
        is_allowed
    });
    domain
}

/// Fills the largest agents first, and ends with the smallest that holds the remainder.
fn onto_few(max_tasks: u32, domain: &[&Candidate]) -> Vec<(Found, u32)> {
    let sizes = domain.iter().enumerate();
    let mut sizes: BTreeSet<(u32, usize)> =
        sizes.map(|(at, candidate)| (candidate.tasks, at)).collect();
    let mut chosen = Vec::new();
    let mut left = max_tasks;
    while left > 0 {
        let holds_all = sizes.range((left, 0)..).next();
        let Some(next) = holds_all.or_else(|| sizes.last()).copied() else {
            break;
        };
        sizes.remove(&next);
        let tasks = next.0.min(left);
        left = left.saturating_sub(tasks);
        chosen.extend(domain.get(next.1).map(|candidate| (candidate.found, tasks)));
    }
    chosen
}

/// The agents that share one value of the label.
#[derive(Default)]
struct Part {
    /// The claim's tasks on them.
    tasks: u32,
    /// Sorted by size, ascending.
    candidates: Vec<Candidate>,
}

/// Puts each task in the part with the fewest, up to the maximum per part.
fn spread_out(
    view: &View,
    request: &PlacementRequest<'_>,
    domain: &[&Candidate],
    spread: &Spread,
) -> Vec<(Found, u32)> {
    let mut parts: BTreeMap<&str, Part> = BTreeMap::new();
    for candidate in domain {
        if let Some(value) = view.label(candidate.found.entry.agent, &spread.label) {
            parts.entry(value).or_default().candidates.push(**candidate);
        }
    }
    for (agent, tasks) in request.members.into_iter().flatten() {
        let value = view.label(*agent, &spread.label);
        if let Some(part) = value.and_then(|value| parts.get_mut(value)) {
            part.tasks = part.tasks.saturating_add(*tasks);
        }
    }
    for part in parts.values_mut() {
        part.candidates.sort_by_key(|candidate| candidate.tasks);
    }
    let order = parts.iter().map(|(value, part)| (part.tasks, *value));
    let mut order: BTreeSet<(u32, &str)> = order.collect();
    let mut chosen: BTreeMap<AgentId, (Found, u32)> = BTreeMap::new();
    let mut left = request.max_tasks;
    while left > 0 {
        let Some((tasks, value)) = order.pop_first() else {
            break;
        };
        if spread.most > 0 && tasks >= spread.most {
            break;
        }
        let Some(part) = parts.get_mut(value) else {
            continue;
        };
        let Some(candidate) = part.candidates.last_mut() else {
            continue;
        };
        let entry = chosen.entry(candidate.found.entry.agent);
        let (_, on_agent) = entry.or_insert((candidate.found, 0));
        *on_agent = on_agent.saturating_add(1);
        candidate.tasks = candidate.tasks.saturating_sub(1);
        if candidate.tasks == 0 {
            part.candidates.pop();
        }
        left = left.saturating_sub(1);
        order.insert((tasks.saturating_add(1), value));
    }
    chosen.into_values().collect()
}
