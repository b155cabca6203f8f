//! Places a claim's tasks on agents during a turn, and charges them to the role and framework.

use super::{ExaminedClaim, Fill};
use crate::contend::{Domain, Occupancy, add_times};
use crate::place::{self, GangShortfall, PlacementRequest};
use crate::quota::Budget;
use crate::round::Pass;
use crate::scratch::{Exclusions, Found, ShapeState};
use crate::view::{Requester, View};

/// Which part of a bundle a claim is. A set takes its minimum alone, to leave room for the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Part {
    All,
    FirstSet,
    FurtherSet,
}

impl<'a> ExaminedClaim<'a> {
    /// What keeps the claim off agents in a pass.
    pub(crate) fn hidden(&self, view: &'a View, pass: Pass) -> Exclusions<'a> {
        let requester = Requester {
            framework: self.framework,
            role: &self.claim.role,
            claim: Some((self.id, self.claim)),
            pass,
        };
        Exclusions {
            refused: view.refusals_of(self.framework, &self.claim.role),
            requester: view.has_reservations().then_some(requester),
            budget: None,
        }
    }
}

impl Fill<'_> {
    /// What an examined claim may still take of each device subclass.
    pub(crate) fn budget(&self, head: usize) -> Option<Budget> {
        let (role_table, claim) = (self.role_table.as_ref()?, self.looked.get(head)?.claim);
        claim.shape.devices.first()?;
        let (_, role) = self.view.role_entries.find(&claim.role)?;
        role_table.budget(
            (self.view, &self.scratch.taken),
            (role, &claim.shape),
            self.pass,
        )
    }

    /// Books up to `most` tasks, agent after agent: how many, and whether there was no room for the
    /// next.
    pub(super) fn place_some(&mut self, number: usize, head: usize, most: u32) -> (u32, bool) {
        let (Some(looked), mut placed) = (self.looked.get(head), 0) else {
            return (0, true);
        };
        let Some(shape) = self.shapes.get(looked.shape).cloned() else {
            return (0, true);
        };
        let hidden = looked.hidden(self.view, self.pass);
        // What a role may have now can lie elsewhere than what has changed.
        let everywhere = looked.domain == Domain::All || self.role_table.is_some();
        // What is kept for others is looked at task after task.
        let has_budget = self.budget(head).is_some();
        let is_simple = everywhere && hidden.requester.is_none() && !has_budget;
        let mut search = std::mem::take(&mut self.search);
        search.begin(&self.scratch, (&shape, hidden));
        let mut is_full = false;
        while placed < most && !is_full && !self.is_over() {
            let budget = has_budget.then(|| self.budget(head)).flatten();
            let hidden = Exclusions {
                budget: budget.as_ref(),
                ..hidden
            };
            let found = if is_simple {
                search.next(&mut self.scratch, (&shape, hidden))
            } else {
                self.search_anew(&shape, (hidden, everywhere))
            };
            let left = most.saturating_sub(placed);
            let booked = found.map_or(0, |found| self.book((number, head), (found, hidden), left));
            placed = placed.saturating_add(booked);
            is_full = booked == 0;
            if !is_simple || is_full {
                self.scratch.move_agents();
            }
            if found.is_none() {
                self.note_full((number, head), (hidden, everywhere));
            }
        }
        self.search = search;
        self.scratch.move_agents();
        if !shape.has_names() {
            self.count_unnamed(number, &shape.entry.charge, placed);
        }
        (placed, is_full)
    }

    /// The best agent for one task, whatever was found before.
    fn search_anew(
        &mut self,
        shape: &ShapeState<'_>,
        (hidden, everywhere): (Exclusions<'_>, bool),
    ) -> Option<Found> {
        let (scratch, dirty) = (&mut self.scratch, &self.dirty);
        let mut search = |hidden: Exclusions<'_>| {
            if everywhere {
                scratch.search(shape, hidden)
            } else {
                scratch.search_among(dirty, shape, hidden)
            }
        };
        // Avoid reserved capacity if possible, even where the claim may use it.
        let undue = hidden.requester.and_then(Requester::undue);
        let around = undue.map(|requester| Exclusions {
            requester: Some(requester),
            ..hidden
        });
        around.and_then(&mut search).or_else(|| search(hidden))
    }

    /// Notes that there is no room for one more task of a claim.
    fn note_full(
        &mut self,
        (number, head): (usize, usize),
        (hidden, everywhere): (Exclusions<'_>, bool),
    ) {
        let (Some(contender), Some(looked)) =
            (self.contenders.get_mut(number), self.looked.get(head))
        else {
            return;
        };
        let Some(shape) = self.shapes.get_mut(looked.shape) else {
            return;
        };
        let (scratch, dirty) = (&mut self.scratch, &self.dirty);
        let is_kept = hidden.requester.is_some()
            && if everywhere {
                scratch.search(shape, Exclusions::NOTHING).is_some()
            } else {
                let found = scratch.search_among(dirty, shape, Exclusions::NOTHING);
                found.is_some()
            };
        if is_kept {
            let stay = Occupancy::of(looked.claim);
            contender.failed.insert(looked.shape, stay);
        } else if hidden.refused.is_some() || hidden.budget.is_some() {
            contender.failed.insert(looked.shape, Occupancy::NONE);
        } else {
            shape.dead_dirty = true;
            shape.dead |= everywhere;
        }
    }

    /// Books up to `most` tasks on an agent. What tasks without names count is not added yet.
    fn book(
        &mut self,
        (number, head): (usize, usize),
        (found, hidden): (Found, Exclusions<'_>),
        most: u32,
    ) -> u32 {
        let budget = hidden.budget.and_then(|_| self.budget(head));
        let hidden = Exclusions {
            budget: budget.as_ref(),
            ..hidden
        };
        let (Some(contender), Some(looked)) =
            (self.contenders.get(number), self.looked.get_mut(head))
        else {
            return 0;
        };
        let Some(shape) = self.shapes.get(looked.shape) else {
            return 0;
        };
        let most = self.scratch.beside(shape, &found.entry, hidden, most);
        let role_table = self.role_table.as_ref();
        let role = contender.queue.role;
        let classes = role_table.and_then(|it| it.classes(self.view, role, shape.shape));
        // A bundle must get the devices with which it was found to be within the budget.
        let classes = classes.filter(|_| budget.is_none() || !looked.bundle);
        let (count, named) = self
            .scratch
            .book(found, shape, (head, most), (classes, budget));
        looked.placed = looked.placed.saturating_add(count);
        if self.view.reservation(looked.framework, looked.id).is_some() {
            self.served.push((looked.framework, looked.id));
        }
        if let Some(charge) = named {
            self.count(number, &charge, 1);
        }
        count
    }

    /// Counts tasks without names that a contender got, and that nothing was taken for yet.
    fn count_unnamed(&mut self, number: usize, charge: &[(usize, u64)], times: u32) {
        if times > 0 {
            self.scratch.taken.add_times(charge, times);
            self.count(number, charge, times);
        }
    }

    /// Counts what a contender got.
    fn count(&mut self, number: usize, charge: &[(usize, u64)], times: u32) {
        let Some(contender) = self.contenders.get_mut(number) else {
            return;
        };
        add_times(&mut contender.held, charge, times);
        if let Some(role_table) = &mut self.role_table {
            role_table.hold(contender.queue.role, charge, times);
        }
        if let Some(out) = self.out.get_mut(contender.out) {
            add_times(&mut out.amounts, charge, times);
        }
        if let Some(role) = self.roles.get_mut(contender.role) {
            add_times(&mut role.held, charge, times);
        }
    }

    /// Places a claim with gang, affinity or spread terms. It gets a single turn per round.
    pub(super) fn place_together(&mut self, number: usize, head: usize, part: Part) {
        let due = self.due(number, head);
        let due = self.after_reservations(number, head, due);
        let budget = self.budget(head);
        let (Some(contender), Some(looked)) =
            (self.contenders.get_mut(number), self.looked.get_mut(head))
        else {
            return;
        };
        let (Some(shape), Some(out)) = (self.shapes.get(looked.shape), self.out.get(contender.out))
        else {
            return;
        };
        let view = self.view;
        let members = view.members(looked.framework, looked.id);
        let least = place::least(looked.claim, members);
        let mut room = self.scale.room(&out.amounts, shape.entry, out.halvings);
        if part == Part::FurtherSet || out.amounts.iter().all(|amount| *amount == 0) {
            // Its minimum may go out whatever the cap is, or it would never start.
            room = room.max(least);
        }
        if part != Part::All {
            room = room.min(least);
        }
        looked.capped = room < least;
        if looked.capped || due < least {
            return;
        }
        let hidden = Exclusions {
            budget: budget.as_ref(),
            ..looked.hidden(view, self.pass)
        };
        let mut asked = PlacementRequest {
            shape,
            hidden,
            members,
            least,
            most: looked.claim.remaining.min(room).min(due),
        };
        let chosen = match place::choose(&mut self.scratch, &asked) {
            Ok(chosen) => chosen,
            Err(apart) => {
                looked.apart = Some(apart);
                if asked.hidden.requester.take().is_some() {
                    looked.kept = place::choose(&mut self.scratch, &asked).is_ok();
                }
                if !looked.kept && asked.hidden.budget.take().is_some() {
                    looked.over_budget = place::choose(&mut self.scratch, &asked).is_ok();
                }
                return;
            }
        };
        looked.bundle = least > 1 || part != Part::All;
        let all = chosen.iter().map(|(_, tasks)| *tasks);
        let all = all.fold(0, u32::saturating_add);
        if all < asked.most {
            looked.apart = Some(GangShortfall::ONE);
        } else {
            // The rest waits until this is answered: one turn is all it has in a round.
            looked.capped = all < looked.claim.remaining;
        }
        let (entry, has_names) = (shape.entry, shape.has_names());
        let mut placed: u32 = 0;
        for (found, tasks) in chosen {
            let booked = self.book((number, head), (found, hidden), tasks);
            placed = placed.saturating_add(booked);
        }
        self.scratch.move_agents();
        if !has_names {
            self.count_unnamed(number, &entry.charge, placed);
        }
    }
}
