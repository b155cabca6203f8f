//! Topology-aware placement for gangs and claims with affinity or spread constraints.
//!
//! A domain is the set of agents that share a label's value. A claim's own affinity levels are tried
//! from narrowest to widest, and within a level the tightest domain that fits wins, which preserves the
//! largest free one. [`compact`] then applies the cluster's levels. The chosen agents are sorted by
//! location, so consecutive ranks are neighbours.

mod budgeted;
mod compact;
mod pack;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::LazyLock;

use mete_model::constraints::{NODE, Together};
use mete_model::{AgentId, fit};

use crate::round::Short;
use crate::scratch::{Exclusions, Found, Scratch, ShapeState};
use crate::view::agent_tree::{Entry, Tree};
use crate::view::free::Free;
use crate::view::scarcity::ALL_MODELS;
use crate::view::{ClaimView, View};

/// The default affinity of a gang: one node, if it fits.
static ONE_NODE: LazyLock<Together> = LazyLock::new(|| Together {
    label: NODE.to_owned(),
    required: false,
});

pub(crate) struct PlacementRequest<'a> {
    pub(crate) shape: &'a ShapeState<'a>,
    pub(crate) exclusions: Exclusions<'a>,
    /// The claim's existing tasks by agent.
    pub(crate) members: Option<&'a BTreeMap<AgentId, u32>>,
    /// Nothing is placed unless this many tasks fit.
    pub(crate) min_tasks: u32,
    pub(crate) max_tasks: u32,
    /// For an elastic gang: the size that it may grow to in this round. More tasks then count for
    /// more than a preferred affinity.
    pub(crate) goal: Option<u32>,
    /// The agents of the other sets of its super-gang.
    pub(crate) near: &'a [AgentId],
    /// The most domains of the narrowest level that it may span.
    pub(crate) max_switches: Option<usize>,
}

impl PlacementRequest<'_> {
    /// The tasks that the chosen domain should have room for.
    fn wanted(&self) -> u32 {
        self.goal.unwrap_or(self.max_tasks)
    }
}

/// How many tasks or sets must start together, and how many fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GangShortfall {
    /// The unit: "tasks", "sets" or "switches".
    unit: &'static str,
    want: u32,
    have: u32,
}

impl GangShortfall {
    /// One more task does not fit.
    pub(crate) const ONE: Self = Self::tasks(1, 0);

    const fn tasks(want: u32, have: u32) -> Self {
        Self {
            unit: "tasks",
            want,
            have,
        }
    }

    pub(crate) fn sets(want: usize, have: usize) -> Self {
        let [want, have] = [want, have].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        Self {
            unit: "sets",
            want,
            have,
        }
    }

    /// The gang accepts `want` switches, and would need `have`.
    pub(crate) fn switches(want: usize, have: usize) -> Self {
        Self {
            unit: "switches",
            ..Self::sets(want, have)
        }
    }

    pub(crate) fn short(self) -> Short {
        Short {
            kind: self.unit.to_owned(),
            want: u64::from(self.want),
            have: u64::from(self.have),
        }
    }
}

/// An agent and the number of tasks that fit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Candidate {
    pub(crate) found: Found,
    pub(crate) tasks: u32,
}

/// How many tasks of a claim must start together, given its existing members.
pub(crate) fn min_tasks(claim: &ClaimView, members: Option<&BTreeMap<AgentId, u32>>) -> u32 {
    let existing = members.into_iter().flatten();
    let existing = existing.fold(0_u32, |sum, (_, tasks)| sum.saturating_add(*tasks));
    claim.terms.min.saturating_sub(existing).max(1)
}

/// Chooses agents, and how many tasks go to each. Nothing is booked.
pub(crate) fn choose(
    scratch: &mut Scratch<'_>,
    request: &PlacementRequest<'_>,
) -> Result<Vec<(Found, u32)>, GangShortfall> {
    // A scarcer GPU model is worth more tasks or fewer domains.
    let (view, steps) = (scratch.view, request.shape.steps.iter());
    let choices = steps.filter_map(|step| choose_up_to(scratch, request, *step).ok());
    let best = choices.min_by_key(|chosen| {
        let agents = chosen
            .iter()
            .map(|it| it.0.entry.agent)
            .chain(request.near.iter().copied());
        let tasks: u32 = chosen.iter().map(|it| it.1).sum();
        (std::cmp::Reverse(tasks), view.span(agents))
    });
    best.map_or_else(|| choose_up_to(scratch, request, ALL_MODELS), Ok)
}

/// The same with the GPUs up to a step of scarcity.
fn choose_up_to(
    scratch: &mut Scratch<'_>,
    request: &PlacementRequest<'_>,
    step: u8,
) -> Result<Vec<(Found, u32)>, GangShortfall> {
    let mut shortfall = GangShortfall::tasks(request.min_tasks, 0);
    if request.max_tasks < request.min_tasks {
        shortfall.have = request.max_tasks;
        return Err(shortfall);
    }
    let (shape, need) = (request.shape, &request.shape.entry.need);
    // Tasks without devices use agents with devices only as a last resort.
    let needs_no_devices = shape.shape.devices.is_empty();
    for avoids_devices in [true, false] {
        if avoids_devices && !needs_no_devices {
            continue;
        }
        let trees = scratch.trees_of(shape);
        let trees = trees.filter(|(_, classes, _)| !avoids_devices || classes.is_empty());
        let tasks = |entry: &Entry| {
            if scratch.is_excluded(shape, entry, request.exclusions)? {
                return None;
            }
            let tasks = if shape.has_names() {
                let free = scratch.suitable(shape, entry)?;
                fit::carve_on(
                    shape.shape,
                    &scratch.scarcity.up_to(step, &free),
                    scratch.view.topology_to_count(shape.shape, entry.agent),
                    request.wanted(),
                )
                .1
            } else {
                entry.free.how_many(need, request.wanted())
            };
            Some(scratch.tasks_admitted(shape, entry, request.exclusions, tasks))
        };
        let trees = trees.map(|(group, _, tree)| (group, tree));
        let (mut candidates, agents_examined) = candidates(trees, shape, tasks);
        limit_unowned(scratch.view, request, &mut candidates);
        let chosen = match request.exclusions.budget {
            Some(budget) => budgeted::choose(scratch, request, &candidates, budget),
            None => choose_in_order(scratch, request, &candidates),
        };
        scratch.agents_examined = scratch.agents_examined.saturating_add(agents_examined);
        match chosen {
            Ok(chosen) => return Ok(chosen),
            Err(have) => shortfall.have = shortfall.have.max(have),
        }
    }
    Err(shortfall)
}

/// Keeps only as much room on unowned agents as the claim may use, the largest first.
fn limit_unowned(view: &View, request: &PlacementRequest<'_>, candidates: &mut Vec<Candidate>) {
    let Some(access) = request
        .exclusions
        .access
        .filter(|it| (1..request.max_tasks).contains(&it.outside))
    else {
        return;
    };
    let constraints = &request.shape.want.terms.constraints;
    let spread = constraints
        .spread
        .as_ref()
        .map(|it| it.most)
        .filter(|it| *it > 0);
    let together = constraints.together.iter().find(|level| level.required);
    let mut by_domain = BTreeMap::new();
    candidates.sort_by_key(|it| std::cmp::Reverse(it.tasks));
    candidates.retain_mut(|Candidate { found, tasks }| {
        if view.owner(found.entry.agent).is_none() {
            let domain = together.and_then(|it| view.label(found.entry.agent, &it.label));
            let left = by_domain.entry(domain).or_insert(access.outside);
            *tasks = spread.unwrap_or(u32::MAX).min(*tasks).min(*left);
            *left = left.saturating_sub(*tasks);
        }
        *tasks > 0
    });
}

/// Chooses among agents, given the number of tasks that fit on each.
pub(crate) fn choose_by_capacity(
    view: &View,
    request: &PlacementRequest<'_>,
    candidates: &[(AgentId, u32)],
) -> Option<BTreeMap<AgentId, u32>> {
    let candidate = |(agent, tasks): &(AgentId, u32)| {
        let (free, slot) = (Free::default(), view.agents.get(agent)?.slot);
        let entry = Entry {
            agent: *agent,
            slot,
            free,
        };
        let found = Found { entry, group: 0 };
        Some(Candidate {
            found,
            tasks: *tasks,
        })
    };
    // A reservation asks this for many times, and most have too little room.
    if candidates.iter().map(|it| u64::from(it.1)).sum::<u64>() < request.min_tasks.into() {
        return None;
    }
    let candidates: Vec<Candidate> = candidates.iter().filter_map(candidate).collect();
    let chosen = choose_among(view, request, &candidates).ok()?.into_iter();
    Some(
        chosen
            .map(|(found, tasks)| (found.entry.agent, tasks))
            .collect(),
    )
}

/// Whether the minimum of a claim could start if nothing else ran.
pub(crate) fn starts_when_empty(view: &View, shape: &ShapeState<'_>) -> Result<(), GangShortfall> {
    let min_tasks = shape.want.terms.min;
    let request = PlacementRequest {
        shape,
        exclusions: Exclusions::NOTHING,
        members: None,
        min_tasks,
        max_tasks: min_tasks,
        goal: None,
        near: &[],
        max_switches: None,
    };
    let tasks = |entry: &Entry| {
        let agent = view.agent(entry.agent)?;
        if !view.admits(&shape.want.terms, entry.agent) {
            return None;
        }
        let total = std::borrow::Cow::Borrowed(&agent.total);
        let total = view.usable(shape.want, entry.agent, total);
        let topology = view.topology_to_count(shape.shape, entry.agent);
        Some(fit::carve_on(shape.shape, &total, topology, min_tasks).1)
    };
    let trees = view.groups.values().enumerate();
    let trees = trees.filter(|(at, _)| shape.groups.contains(at));
    let trees = trees.map(|(at, group)| (at, &group.total));
    if !shape.want.terms.constraints.mind_others() {
        // Any agents will do, so the scan can stop once it has enough.
        let mut have = 0_u32;
        for (_, tree) in trees {
            tree.scan(&shape.entry.need, |entry| {
                if have >= min_tasks {
                    return ControlFlow::Break(());
                }
                have = have.saturating_add(tasks(entry).unwrap_or(0));
                ControlFlow::Continue(())
            });
        }
        let is_short = have < min_tasks;
        return if is_short {
            Err(GangShortfall::tasks(min_tasks, have))
        } else {
            Ok(())
        };
    }
    let (candidates, _) = candidates(trees, shape, tasks);
    let chosen = choose_among(view, &request, &candidates).map(|_| ());
    chosen.map_err(|have| GangShortfall::tasks(min_tasks, have))
}

/// The agents in `trees` on which a task fits, and the number examined.
fn candidates<'a>(
    trees: impl Iterator<Item = (usize, &'a Tree)>,
    shape: &ShapeState<'_>,
    tasks: impl Fn(&Entry) -> Option<u32>,
) -> (Vec<Candidate>, usize) {
    let mut candidates = Vec::new();
    let mut agents_examined: usize = 0;
    for (group, tree) in trees {
        let scanned = tree.scan(&shape.entry.need, |entry| {
            if let Some(tasks) = tasks(entry).filter(|tasks| *tasks > 0) {
                let found = Found {
                    entry: *entry,
                    group,
                };
                candidates.push(Candidate { found, tasks });
            }
            ControlFlow::Continue(())
        });
        agents_examined = agents_examined.saturating_add(scanned);
    }
    (candidates, agents_examined)
}

/// Chooses among the candidates, level by level. The error is the number of tasks that fit
/// together.
fn choose_among(
    view: &View,
    request: &PlacementRequest<'_>,
    candidates: &[Candidate],
) -> Result<Vec<(Found, u32)>, u32> {
    let constraints = &request.shape.want.terms.constraints;
    let levels = if constraints.mind_others() || !request.near.is_empty() {
        constraints.together.as_slice()
    } else {
        std::slice::from_ref(&*ONE_NODE)
    };
    let whole = PlacementRequest {
        max_tasks: request.wanted(),
        ..*request
    };
    let enough = request.goal.unwrap_or(request.min_tasks);
    let size = |domain: &[&Candidate]| match pack::pack(view, &whole, domain) {
        Ok(chosen) => chosen.iter().map(|(_, tasks)| *tasks).sum(),
        Err(found) => found,
    };
    // The first domain that holds the most tasks.
    let mut best = (0, Vec::new());
    for level in levels {
        for domain in domains(view, request, candidates, &level.label) {
            let (tasks, sum) = (size(&domain), sum_of(&domain));
            if tasks > best.0 {
                best = (tasks, domain);
            }
            // The remaining domains are no better.
            if tasks >= enough || sum < u64::from(request.min_tasks) {
                break;
            }
        }
        if level.required || best.0 >= enough {
            return pack::pack(view, request, &best.1);
        }
    }
    let all: Vec<&Candidate> = candidates.iter().collect();
    pack::pack(
        view,
        request,
        if size(&all) > best.0 { &all } else { &best.1 },
    )
}

fn sum_of(domain: &[&Candidate]) -> u64 {
    let tasks = domain.iter().map(|candidate| u64::from(candidate.tasks));
    tasks.fold(0, u64::saturating_add)
}

/// The domains of one level, best first: the tightest that holds all requested tasks, then the
/// largest of the others. If the claim has members, only their domains count.
fn domains<'a>(
    view: &View,
    request: &PlacementRequest<'_>,
    candidates: &'a [Candidate],
    label: &str,
) -> Vec<Vec<&'a Candidate>> {
    let members = request.members.into_iter().flatten();
    let taken: Vec<&str> = members
        .filter_map(|(agent, _)| view.label(*agent, label))
        .collect();
    let mut domains: BTreeMap<&str, Vec<&Candidate>> = BTreeMap::new();
    for candidate in candidates {
        if let Some(value) = view.label(candidate.found.entry.agent, label)
            && (taken.is_empty() || taken.contains(&value))
        {
            domains.entry(value).or_default().push(candidate);
        }
    }
    let mut domains: Vec<(u64, Vec<&Candidate>)> = domains
        .into_values()
        .map(|domain| (sum_of(&domain), domain))
        .collect();
    let wanted = u64::from(request.wanted());
    domains.sort_by_key(|(sum, _)| {
        let is_short = *sum < wanted;
        let rest = if is_short {
            wanted.saturating_sub(*sum)
        } else {
            *sum
        };
        (is_short, rest)
    });
    domains.into_iter().map(|(_, domain)| domain).collect()
}

/// Like [`choose_among`], with ties broken by the claim's image. The agents are sorted by domain,
/// from the widest level to the node.
fn choose_in_order(
    scratch: &Scratch<'_>,
    request: &PlacementRequest<'_>,
    candidates: &[Candidate],
) -> Result<Vec<(Found, u32)>, u32> {
    let view = scratch.view;
    let mut chosen = choose_among(view, request, candidates)?;
    scratch.prefer_image_together(&mut chosen, request, candidates);
    chosen.sort_by_cached_key(|(found, _)| {
        let agent = found.entry.agent;
        (view.location(agent, 0), view.label(agent, NODE), agent)
    });
    Ok(chosen)
}
