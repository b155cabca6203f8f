//! Topology-aware placement for gangs and claims with affinity or spread constraints.
//!
//! A domain is the set of agents that share a label's value. Levels are tried from narrowest to
//! widest, and within a level the tightest domain that fits wins, which preserves the largest free
//! one. The chosen agents are sorted by zone, rack and node, so consecutive ranks are neighbours.

mod budgeted;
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
use crate::view::{ClaimView, View};

/// Where tasks that start together are placed if their claim does not say: as near one another as
/// there is room.
static NEAR: LazyLock<Vec<Together>> = LazyLock::new(|| {
    let level = |label: &str| Together {
        label: label.to_owned(),
        required: false,
    };
    [NODE, "rack", "zone"].map(level).to_vec()
});

pub(crate) struct PlacementRequest<'a> {
    pub(crate) shape: &'a ShapeState<'a>,
    pub(crate) hidden: Exclusions<'a>,
    /// Where other tasks of the claim are.
    pub(crate) members: Option<&'a BTreeMap<AgentId, u32>>,
    /// So many tasks, or none.
    pub(crate) least: u32,
    pub(crate) most: u32,
}

/// How many tasks or sets must start together, and how many fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct GangShortfall {
    /// What is counted: tasks, or sets of them.
    of: &'static str,
    want: u32,
    have: u32,
}

impl GangShortfall {
    /// There is no room for one more.
    pub(crate) const ONE: Self = Self::tasks(1, 0);

    const fn tasks(want: u32, have: u32) -> Self {
        Self {
            of: "tasks",
            want,
            have,
        }
    }

    pub(crate) fn sets(want: usize, have: usize) -> Self {
        let [want, have] = [want, have].map(|it| u32::try_from(it).unwrap_or(u32::MAX));
        Self {
            of: "sets",
            want,
            have,
        }
    }

    pub(crate) fn short(self) -> Short {
        Short {
            kind: self.of.to_owned(),
            want: u64::from(self.want),
            have: u64::from(self.have),
        }
    }
}

/// An agent with room for so many tasks.
#[derive(Clone, Copy, Debug)]
struct Room {
    found: Found,
    tasks: u32,
}

/// How many tasks of a claim have to start together now, with those that are there already.
pub(crate) fn least(claim: &ClaimView, members: Option<&BTreeMap<AgentId, u32>>) -> u32 {
    let there = members.into_iter().flatten();
    let there = there.fold(0_u32, |sum, (_, tasks)| sum.saturating_add(*tasks));
    claim.terms.min.saturating_sub(there).max(1)
}

/// Chooses agents, and how many tasks go to each. Nothing is booked.
pub(crate) fn choose(
    scratch: &mut Scratch<'_>,
    asked: &PlacementRequest<'_>,
) -> Result<Vec<(Found, u32)>, GangShortfall> {
    let mut apart = GangShortfall::tasks(asked.least, 0);
    if asked.most < asked.least {
        apart.have = asked.most;
        return Err(apart);
    }
    let (shape, need) = (asked.shape, &asked.shape.entry.need);
    // Work without devices goes where there are some only if it must.
    let spared = shape.shape.devices.is_empty();
    for spares in [true, false] {
        if spares && !spared {
            continue;
        }
        let trees = scratch.trees_of(shape);
        let trees = trees.filter(|(_, classes, _)| !spares || classes.is_empty());
        let tasks = |entry: &Entry| {
            if scratch.is_closed(shape, entry, asked.hidden)? {
                return None;
            }
            let tasks = if shape.has_names() {
                let free = scratch.suitable(shape, entry)?;
                fit::carve_on(
                    shape.shape,
                    &free,
                    scratch.view.topology_to_count(shape.shape, entry.agent),
                    asked.most,
                )
                .1
            } else {
                entry.free.how_many(need, asked.most)
            };
            Some(scratch.beside(shape, entry, asked.hidden, tasks))
        };
        let trees = trees.map(|(group, _, tree)| (group, tree));
        let (rooms, examined) = rooms(trees, shape, tasks);
        let chosen = match asked.hidden.budget {
            Some(budget) => budgeted::choose(scratch, asked, &rooms, budget),
            None => among(scratch.view, asked, &rooms).map(|it| in_order(scratch.view, it)),
        };
        scratch.examined = scratch.examined.saturating_add(examined);
        match chosen {
            Ok(chosen) => return Ok(chosen),
            Err(have) => apart.have = apart.have.max(have),
        }
    }
    Err(apart)
}

/// Chooses among agents with room for so many tasks each.
pub(crate) fn of_rooms(
    view: &View,
    asked: &PlacementRequest<'_>,
    rooms: &[(AgentId, u32)],
) -> Option<BTreeMap<AgentId, u32>> {
    let room = |(agent, tasks): &(AgentId, u32)| {
        let (free, slot) = (Free::default(), view.agents.get(agent)?.slot);
        let entry = Entry {
            agent: *agent,
            slot,
            free,
        };
        let found = Found { entry, group: 0 };
        Some(Room {
            found,
            tasks: *tasks,
        })
    };
    let rooms: Vec<Room> = rooms.iter().filter_map(room).collect();
    let chosen = among(view, asked, &rooms).ok()?.into_iter();
    Some(
        chosen
            .map(|(found, tasks)| (found.entry.agent, tasks))
            .collect(),
    )
}

/// Whether the minimum of a claim could start if nothing else ran.
pub(crate) fn starts_when_empty(view: &View, shape: &ShapeState<'_>) -> Result<(), GangShortfall> {
    let least = shape.want.terms.min;
    let asked = PlacementRequest {
        shape,
        hidden: Exclusions::NOTHING,
        members: None,
        least,
        most: least,
    };
    let tasks = |entry: &Entry| {
        let agent = view.agent(entry.agent)?;
        if !view.admits(&shape.want.terms, entry.agent) {
            return None;
        }
        let total = std::borrow::Cow::Borrowed(&agent.total);
        let total = view.suitable(&shape.want.terms, entry.agent, total);
        let topology = view.topology_to_count(shape.shape, entry.agent);
        Some(fit::carve_on(shape.shape, &total, topology, least).1)
    };
    let trees = view.groups.values().enumerate();
    let trees = trees.filter(|(at, _)| shape.groups.contains(at));
    let trees = trees.map(|(at, group)| (at, &group.total));
    let (rooms, _) = rooms(trees, shape, tasks);
    let chosen = among(view, &asked, &rooms).map(|_| ());
    chosen.map_err(|have| GangShortfall::tasks(least, have))
}

/// All agents of some trees with room for a task, and how many were looked at.
fn rooms<'a>(
    trees: impl Iterator<Item = (usize, &'a Tree)>,
    shape: &ShapeState<'_>,
    tasks: impl Fn(&Entry) -> Option<u32>,
) -> (Vec<Room>, usize) {
    let mut rooms = Vec::new();
    let mut examined: usize = 0;
    for (group, tree) in trees {
        let scanned = tree.scan(&shape.entry.need, |entry| {
            if let Some(tasks) = tasks(entry).filter(|tasks| *tasks > 0) {
                let found = Found {
                    entry: *entry,
                    group,
                };
                rooms.push(Room { found, tasks });
            }
            ControlFlow::Continue(())
        });
        examined = examined.saturating_add(scanned);
    }
    (rooms, examined)
}

/// Chooses among agents with room, level by level; else gives how many tasks find room together.
fn among(
    view: &View,
    asked: &PlacementRequest<'_>,
    rooms: &[Room],
) -> Result<Vec<(Found, u32)>, u32> {
    let constraints = &asked.shape.want.terms.constraints;
    let says_where = constraints.mind_others();
    let levels = if says_where {
        &constraints.together
    } else {
        &*NEAR
    };
    let mut most: u32 = 0;
    for level in levels {
        for domain in domains(view, asked, rooms, &level.label) {
            match pack::pack(view, asked, &domain) {
                Ok(chosen) => return Ok(chosen),
                Err(found) => most = most.max(found),
            }
            if sum_of(&domain) < u64::from(asked.least) {
                // Those that follow hold less.
                break;
            }
        }
        if level.required {
            return Err(most);
        }
    }
    let all: Vec<&Room> = rooms.iter().collect();
    pack::pack(view, asked, &all).map_err(|found| most.max(found))
}

fn sum_of(domain: &[&Room]) -> u64 {
    let tasks = domain.iter().map(|room| u64::from(room.tasks));
    tasks.fold(0, u64::saturating_add)
}

/// The domains of one level, the best first: the tightest of those that hold all that is wanted,
/// then the largest of the others. Where some tasks of the claim are already, only their domains.
fn domains<'a>(
    view: &View,
    asked: &PlacementRequest<'_>,
    rooms: &'a [Room],
    label: &str,
) -> Vec<Vec<&'a Room>> {
    let members = asked.members.into_iter().flatten();
    let taken: Vec<&str> = members
        .filter_map(|(agent, _)| view.label(*agent, label))
        .collect();
    let mut domains: BTreeMap<&str, Vec<&Room>> = BTreeMap::new();
    for room in rooms {
        if let Some(value) = view.label(room.found.entry.agent, label)
            && (taken.is_empty() || taken.contains(&value))
        {
            domains.entry(value).or_default().push(room);
        }
    }
    let mut domains: Vec<(u64, Vec<&Room>)> = domains
        .into_values()
        .map(|domain| (sum_of(&domain), domain))
        .collect();
    let wanted = u64::from(asked.most);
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

/// Neighbours behind one another.
fn in_order(view: &View, mut chosen: Vec<(Found, u32)>) -> Vec<(Found, u32)> {
    chosen.sort_by_cached_key(|(found, _)| {
        let agent = found.entry.agent;
        let place = ["zone", "rack", NODE].map(|label| view.label(agent, label));
        (place.map(|value| value.map(str::to_owned)), agent)
    });
    chosen
}
