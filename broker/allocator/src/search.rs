//! Best-fit search for the agents that take tasks of one shape.
//!
//! One search serves a whole turn and resumes where it stopped, so each further task is cheap. The
//! trees must therefore stay unchanged until the turn ends ([`Scratch::move_agents`]).

use std::ops::ControlFlow;

use crate::scratch::{Exclusions, Found, Score, Scratch, ShapeState};
use crate::view::agent_tree::{Entry, Walk};
use crate::view::free::Free;

/// Agents that fit and are compared before the best of them is taken. The order of the trees is
/// best fit already; comparing a few more balances CPU against memory.
const COMPARED: usize = 6;
const COMPARED_DEVICES: usize = 16;

/// Agents of one group that were compared and not taken yet, in the order of the tree.
#[derive(Debug, Default)]
struct GroupScan {
    group: usize,
    walk: Walk,
    /// There are no more.
    is_over: bool,
    fits: Vec<(Score, Entry)>,
    /// The last that was compared.
    last: Option<(Free, Score)>,
}

/// Finds agent after agent for tasks of one shape.
#[derive(Debug, Default)]
pub(crate) struct Search {
    /// By place in the shape's groups; kept for their room.
    sides: Vec<GroupScan>,
    /// So many of them are in use.
    begun: usize,
    /// Nothing keeps the tasks off agents with room for them.
    is_open: bool,
}

impl Search {
    pub(crate) fn begin(
        &mut self,
        scratch: &Scratch<'_>,
        (shape, hidden): (&ShapeState<'_>, Exclusions<'_>),
    ) {
        self.begun = 0;
        let is_usual = shape.want.terms.are_usual() && scratch.view.are_all_open();
        self.is_open = is_usual && hidden.is_nothing();
    }

    /// The best agent for one task. It is not found again: whoever takes it books as many tasks on
    /// it as fit, or ends the search.
    pub(crate) fn next(
        &mut self,
        scratch: &mut Scratch<'_>,
        (shape, hidden): (&ShapeState<'_>, Exclusions<'_>),
    ) -> Option<Found> {
        if scratch.view.tasks_with_pieces(shape.entry, &scratch.taken) == 0 {
            return None;
        }
        let without_devices = shape.shape.devices.is_empty();
        let mut best: Option<(Score, usize, usize)> = None;
        for (at, group) in shape.groups.iter().enumerate() {
            let Some((classes, tree)) = scratch.groups.get(*group) else {
                continue;
            };
            if self.begun <= at {
                self.open(*group, tree.start(&shape.entry.need));
            }
            let looked = self.look_on(scratch, at, (shape, hidden));
            scratch.examined = scratch.examined.saturating_add(looked);
            let fits = self.sides.get(at).map(|side| side.fits.iter());
            for (place, (score, _)) in fits.into_iter().flatten().enumerate() {
                if best.is_none_or(|(before, _, _)| *score < before) {
                    best = Some((*score, at, place));
                }
            }
            // Agents without devices are the first group: work without devices goes to the others
            // only when nothing fits there.
            if without_devices && classes.is_empty() && best.is_some() {
                break;
            }
        }
        let (_, at, place) = best?;
        let side = self.sides.get_mut(at)?;
        let group = side.group;
        let (_, entry) = side.fits.remove(place);
        Some(Found { entry, group })
    }

    fn open(&mut self, group: usize, walk: Walk) {
        if self.sides.len() <= self.begun {
            self.sides.push(GroupScan::default());
        }
        if let Some(side) = self.sides.get_mut(self.begun) {
            side.fits.clear();
            (side.group, side.walk) = (group, walk);
            (side.is_over, side.last) = (false, None);
        }
        self.begun = self.begun.saturating_add(1);
    }

    /// Compares more agents of a group, as far as there are too few; gives how many it looked at.
    fn look_on(
        &mut self,
        scratch: &Scratch<'_>,
        at: usize,
        (shape, hidden): (&ShapeState<'_>, Exclusions<'_>),
    ) -> usize {
        let without_devices = shape.shape.devices.is_empty();
        let (most, is_open) = (compared(without_devices), self.is_open);
        let is_numbers = shape.is_numbers();
        let Some(side) = self.sides.get_mut(at) else {
            return 0;
        };
        let Some((classes, tree)) = scratch.groups.get(side.group) else {
            return 0;
        };
        if side.is_over || side.fits.len() >= most {
            return 0;
        }
        let (fits, last) = (&mut side.fits, &mut side.last);
        let looked = tree.scan_on(&mut side.walk, &shape.entry.need, |entry| {
            // Equal numbers are equally good, where they alone matter.
            let same = last.filter(|(free, _)| is_open && is_numbers && *free == entry.free);
            let score = match same {
                Some((_, score)) => Some(score),
                None if is_open => scratch.rate((shape, classes), entry),
                None => scratch.score((shape, classes), entry, hidden),
            };
            if let Some(score) = score {
                *last = Some((entry.free, score));
                fits.push((score, *entry));
            }
            if fits.len() >= most {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        side.is_over = side.fits.len() < most;
        looked
    }
}

impl Scratch<'_> {
    /// The best agent for one task of the shape, out of all.
    pub(crate) fn search(
        &mut self,
        shape: &ShapeState<'_>,
        hidden: Exclusions<'_>,
    ) -> Option<Found> {
        debug_assert!(self.is_settled(), "the trees are out of date");
        let mut search = Search::default();
        search.begin(self, (shape, hidden));
        search.next(self, (shape, hidden))
    }

    /// The best of a few agents: the one that [`Scratch::search`] would find if nothing else fits.
    pub(crate) fn search_among(
        &mut self,
        agents: &[Found],
        shape: &ShapeState<'_>,
        hidden: Exclusions<'_>,
    ) -> Option<Found> {
        let without_devices = shape.shape.devices.is_empty();
        let mut fitting: Vec<Found> = agents
            .iter()
            .map(|found| self.now(found))
            .filter(|found| found.entry.free.covers(&shape.entry.need))
            .collect();
        fitting.sort_by_key(|found| (found.group, found.entry.key()));
        self.examined = self.examined.saturating_add(agents.len());
        let mut best: Option<(Score, Found)> = None;
        for of_group in fitting.chunk_by(|left, right| left.group == right.group) {
            let group = of_group.first()?.group;
            let Some((classes, _)) = self.groups.get(group) else {
                continue;
            };
            if !shape.groups.contains(&group) {
                continue;
            }
            let scored = of_group.iter().filter_map(|found| {
                let score = self.score((shape, classes), &found.entry, hidden)?;
                Some((score, *found))
            });
            for (score, found) in scored.take(compared(without_devices)) {
                if best.is_none_or(|(before, _)| score < before) {
                    best = Some((score, found));
                }
            }
            if without_devices && classes.is_empty() && best.is_some() {
                break;
            }
        }
        best.map(|(_, found)| found)
    }
}

fn compared(without_devices: bool) -> usize {
    if without_devices {
        COMPARED
    } else {
        COMPARED_DEVICES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference::scenario;

    #[test]
    fn a_resumed_search_matches_a_restarted_one() {
        let view = scenario(300, 4, 40, 7);
        let (mut resumed, mut restarted) = (Scratch::new(&view), Scratch::new(&view));
        let mut search = Search::default();
        let mut found = 0;
        // A turn for each shape, over and over, until nothing fits.
        for turn in 0..2_000_usize {
            let shapes: Vec<_> = view.shapes.iter().collect();
            let (want, _, entry) = shapes.get(turn % shapes.len()).expect("a shape");
            let shape = resumed.shape(want, entry);
            search.begin(&resumed, (&shape, Exclusions::NOTHING));
            let mut left = 40;
            while left > 0 {
                let next = search.next(&mut resumed, (&shape, Exclusions::NOTHING));
                let other = restarted.search(&shape, Exclusions::NOTHING);
                let key = |found: &Found| (found.group, found.entry.key());
                assert_eq!(next.as_ref().map(key), other.as_ref().map(key), "{turn}");
                let Some((next, other)) = next.zip(other) else {
                    break;
                };
                let (tasks, _) = resumed.book(next, &shape, (turn, left), (None, None));
                assert_eq!(
                    restarted.book(other, &shape, (turn, left), (None, None)).0,
                    tasks
                );
                restarted.move_agents();
                left -= tasks;
                found += 1;
            }
            resumed.move_agents();
        }
        assert!(found > 300, "{found} agents were found");
    }
}
