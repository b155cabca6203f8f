//! Grows the bundle of an elastic gang beyond its minimum, so that it starts with all that fit.
//!
//! The bundle ignores the offer cap. It grows in each pass by what that pass permits, and at the
//! end of the round by what other roles have left.

use std::collections::BTreeMap;

use mete_model::AgentId;

use super::booking::Part;
use super::{ExaminedClaim, Fill};
use crate::quota::RoleTable;
use crate::round::Pass;
use crate::view::kinds::Sums;

/// The most tasks that one accept can launch.
const MAX_BUNDLE_TASKS: usize = 10_000;

impl ExaminedClaim<'_> {
    /// How many more tasks its bundle could hold.
    pub(super) fn room_in_bundle(&self) -> u32 {
        let sets = self
            .claim
            .terms
            .sets
            .as_ref()
            .map_or(1, |it| it.claims.len());
        let max = MAX_BUNDLE_TASKS
            .checked_div(sets)
            .and_then(|it| u32::try_from(it).ok());
        self.claim
            .remaining
            .min(max.unwrap_or(0))
            .saturating_sub(self.placed)
    }

    pub(super) fn can_grow(&self) -> bool {
        self.is_elastic && self.placed > 0 && self.room_in_bundle() > 0
    }
}

impl Fill<'_> {
    /// The tasks that a bundle may take in one turn. The spill pass has no bound of its own, so the
    /// role's target applies while other roles wait for their turn.
    pub(super) fn fair_tasks(&self, index: usize, head: usize) -> Option<u32> {
        if self.pass != Pass::Spill || self.order.is_empty() {
            return None;
        }
        let role = self.roles.get(self.contenders.get(index)?.role)?;
        let table = self.role_table.as_ref();
        let table = table.unwrap_or_else(|| self.targets.get_or_init(|| RoleTable::of(self.view)));
        let row = table.row(role.number)?;
        self.tasks_within(head, |kind| {
            let held = role.held.get(kind).copied().unwrap_or(0);
            table.target.get(row, kind).saturating_sub(held)
        })
    }

    /// The tasks that the limits leave to a claim in any pass.
    pub(super) fn tasks_within_limits(&self, index: usize, head: usize) -> Option<u32> {
        let role = self.contenders.get(index)?.queue.role;
        let task = &self
            .shapes
            .get(self.examined.get(head)?.shape)?
            .entry
            .charge;
        Some(
            self.role_table
                .as_ref()?
                .allowance(role, task, Pass::Spill)
                .tasks,
        )
    }

    /// Gives the bundles what is left, except what other roles would take but for the offer cap.
    pub(super) fn grow_bundles(&mut self) {
        for (index, head) in std::mem::take(&mut self.elastic) {
            // A second step may add the agents with devices, which the first one avoids.
            for _ in 0..2 {
                if let Some(tasks) = self.leftover_tasks(head) {
                    self.place_together(index, head, Part::Growth(tasks));
                }
            }
        }
    }

    fn leftover_tasks(&self, head: usize) -> Option<u32> {
        let role = &self
            .examined
            .get(head)
            .filter(|it| it.can_grow())?
            .claim
            .role;
        let mut wanted = Sums::default();
        for other in &self.examined {
            if other.capped && !other.bundle && other.claim.role != *role {
                let tasks = other.claim.remaining.saturating_sub(other.placed);
                wanted.add_times(&self.shapes.get(other.shape)?.entry.charge, tasks);
            }
        }
        self.tasks_within(head, |kind| {
            let free = self
                .view
                .free
                .get(kind)
                .saturating_sub(self.scratch.taken.get(kind));
            free.saturating_sub(wanted.get(kind))
        })
    }

    fn tasks_within(&self, head: usize, left: impl Fn(usize) -> u64) -> Option<u32> {
        let task = &self
            .shapes
            .get(self.examined.get(head)?.shape)?
            .entry
            .charge;
        let tasks = task
            .iter()
            .filter_map(|(kind, need)| left(*kind).checked_div(*need));
        Some(u32::try_from(tasks.min()?).unwrap_or(u32::MAX))
    }

    /// A claim's tasks by agent, if this round has added some.
    pub(super) fn members_with_drafts(&self, head: usize) -> Option<BTreeMap<AgentId, u32>> {
        let examined = self.examined.get(head).filter(|it| it.placed > 0)?;
        let members = self.view.members(examined.framework, examined.id);
        let mut members = members.cloned().unwrap_or_default();
        for draft in self.scratch.drafts.iter().filter(|draft| draft.to == head) {
            let tasks = members.entry(draft.agent).or_default();
            *tasks = tasks.saturating_add(draft.slots);
        }
        Some(members)
    }
}
