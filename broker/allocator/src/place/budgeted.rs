//! Chooses agents for several tasks that together must stay within a [`Budget`].

use std::collections::BTreeMap;

use super::{PlacementRequest, Room, among, in_order};
use crate::quota::Budget;
use crate::scratch::{Found, Scratch};

/// Returns the agents in booking order, or how many tasks would fit.
///
/// Each of `rooms` assumes the whole budget. If the best choice exceeds it, the budget is handed
/// out to the agents in turn. The last attempt does without the bounded subclasses.
pub(super) fn choose(
    scratch: &Scratch<'_>,
    asked: &PlacementRequest<'_>,
    rooms: &[Room],
    budget: &Budget,
) -> Result<Vec<(Found, u32)>, u32> {
    let view = scratch.view;
    let charge = |budget: &mut Budget, found: &Found, tasks: u32| {
        let topology = view.topology(found.entry.agent);
        let free = scratch.suitable(asked.shape, &found.entry);
        free.map_or(0, |free| {
            budget.carve(asked.shape.shape, (&free, topology), tasks).1
        })
    };
    let attempt = |rooms: &[Room]| -> Result<Vec<(Found, u32)>, u32> {
        let (chosen, mut left) = (in_order(view, among(view, asked, rooms)?), budget.clone());
        let fits = chosen
            .iter()
            .all(|(found, tasks)| charge(&mut left, found, *tasks) == *tasks);
        fits.then_some(chosen).ok_or(0)
    };
    let constraints = &asked.shape.want.terms.constraints;
    let spread = constraints.spread.as_ref().map(|it| it.most);
    let max_per_agent = spread.filter(|max| *max > 0).unwrap_or(u32::MAX);
    let together = constraints.together.iter().find(|level| level.required);
    let handed_out = |budget: &Budget| -> Vec<Room> {
        // The tasks go to only one required domain, so each of them may have the whole budget.
        let mut by_domain = BTreeMap::new();
        let rooms = rooms.iter().map(|&Room { found, tasks }| {
            let domain = together.and_then(|it| view.label(found.entry.agent, &it.label));
            let left = by_domain.entry(domain).or_insert_with(|| budget.clone());
            let tasks = charge(left, &found, tasks.min(max_per_agent));
            Room { found, tasks }
        });
        rooms.filter(|room| room.tasks > 0).collect()
    };
    let nothing = Budget(
        budget
            .0
            .iter()
            .map(|(class, _)| (class.clone(), 0))
            .collect(),
    );
    attempt(rooms)
        .or_else(|_| attempt(&handed_out(budget)))
        .or_else(|have| attempt(&handed_out(&nothing)).map_err(|other| have.max(other)))
}
