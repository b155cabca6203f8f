//! Distributes tasks over the agents of one domain, either packed onto few agents or spread.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::AgentId;
use mete_model::constraints::Spread;

use super::{PlacementRequest, Room};
use crate::scratch::Found;
use crate::view::View;

/// Puts as many tasks as are wanted onto the agents; gives how many there is room for if those are
/// fewer than must start together.
pub(super) fn pack(
    view: &View,
    asked: &PlacementRequest<'_>,
    domain: &[&Room],
) -> Result<Vec<(Found, u32)>, u32> {
    let chosen = match &asked.shape.want.terms.constraints.spread {
        Some(spread) => spread_out(view, asked, domain, spread),
        None => onto_few(asked.most, domain),
    };
    let tasks = chosen.iter().map(|(_, tasks)| *tasks);
    let tasks = tasks.fold(0, u32::saturating_add);
    if tasks < asked.least {
        Err(tasks)
    } else {
        Ok(chosen)
    }
}

/// The largest agents first; the last is the smallest that has room for all that is left.
fn onto_few(most: u32, domain: &[&Room]) -> Vec<(Found, u32)> {
    let sizes = domain.iter().enumerate();
    let mut sizes: BTreeSet<(u32, usize)> = sizes.map(|(at, room)| (room.tasks, at)).collect();
    let mut chosen = Vec::new();
    let mut left = most;
    while left > 0 {
        let holds_all = sizes.range((left, 0)..).next();
        let Some(next) = holds_all.or_else(|| sizes.last()).copied() else {
            break;
        };
        sizes.remove(&next);
        let tasks = next.0.min(left);
        left = left.saturating_sub(tasks);
        chosen.extend(domain.get(next.1).map(|room| (room.found, tasks)));
    }
    chosen
}

/// Agents where the label has one value.
#[derive(Default)]
struct Part {
    /// Tasks of the claim there.
    tasks: u32,
    /// The largest last.
    rooms: Vec<Room>,
}

/// Task after task where the fewest are, up to as many in one part as are permitted.
fn spread_out(
    view: &View,
    asked: &PlacementRequest<'_>,
    domain: &[&Room],
    spread: &Spread,
) -> Vec<(Found, u32)> {
    let mut parts: BTreeMap<&str, Part> = BTreeMap::new();
    for room in domain {
        if let Some(value) = view.label(room.found.entry.agent, &spread.label) {
            parts.entry(value).or_default().rooms.push(**room);
        }
    }
    for (agent, tasks) in asked.members.into_iter().flatten() {
        let value = view.label(*agent, &spread.label);
        if let Some(part) = value.and_then(|value| parts.get_mut(value)) {
            part.tasks = part.tasks.saturating_add(*tasks);
        }
    }
    for part in parts.values_mut() {
        part.rooms.sort_by_key(|room| room.tasks);
    }
    let order = parts.iter().map(|(value, part)| (part.tasks, *value));
    let mut order: BTreeSet<(u32, &str)> = order.collect();
    let mut chosen: BTreeMap<AgentId, (Found, u32)> = BTreeMap::new();
    let mut left = asked.most;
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
        let Some(room) = part.rooms.last_mut() else {
            continue;
        };
        let place = chosen.entry(room.found.entry.agent);
        let (_, on_agent) = place.or_insert((room.found, 0));
        *on_agent = on_agent.saturating_add(1);
        room.tasks = room.tasks.saturating_sub(1);
        if room.tasks == 0 {
            part.rooms.pop();
        }
        left = left.saturating_sub(1);
        order.insert((tasks.saturating_add(1), value));
    }
    chosen.into_values().collect()
}
