//! Takes an opening: ends its victims, finds the quota that the slot needs, and books the slot.

use std::collections::BTreeSet;

use mete_model::quota::{Charge, Kind};

use super::cluster::{Cluster, Task};
use super::search::{Goal, Opening};

impl Cluster<'_> {
    /// Returns whether the slot was booked. If not, the caller rolls back.
    pub(super) fn take(&mut self, goal: Goal, node: usize, opening: &Opening) -> bool {
        let (start, booking) = (self.checkpoint(), goal.booking);
        let deadline = self.bookings[booking].deadline;
        self.end(&opening.victims, deadline, Some(booking));
        let slot = self.fit(booking, node, &self.room(node, deadline));
        let Some(slot) = slot.filter(|it| self.find_quota(goal, it)) else {
            return false;
        };
        self.add(slot);
        self.reprieve(&self.victims_since(start));
        let victims = self.victims_since(start);
        // Owners go first, also before a band that would cost them their mark.
        let disowns = |it: &usize| self.disowns_neighbor(&self.tasks[*it]);
        (self.bookings[booking].is_owner() || !victims.iter().any(disowns))
            && self.may_inherit_all(booking, &victims)
    }

    /// Spares the victims of the bookings that have lost their last slot to this one, unless it may end
    /// them itself. Returns whether its own slots can do without them.
    fn may_inherit_all(&mut self, booking: usize, displaced: &[usize]) -> bool {
        let others = displaced.iter().filter_map(|it| self.tasks[*it].booking());
        let others = BTreeSet::from_iter(others.filter(|it| self.slots(*it).next().is_none()));
        others.into_iter().all(|other| {
            let mut victims = Vec::from_iter(0..self.tasks.len());
            victims.retain(|it| !self.may_inherit(booking, other, *it));
            self.reprieve(&victims);
            victims.iter().all(|it| self.tasks[*it].stays())
        })
    }

    /// Ends tasks until a slot is within all limits. Returns whether that succeeded.
    fn find_quota(&mut self, goal: Goal, slot: &Task<'_>) -> bool {
        !self.ledger.is_bounded(slot.role)
            || slot.charge.iter().all(|(kind, _)| {
                while let Some((top, _)) = self.excess(slot, kind).into_iter().flatten().next() {
                    if !self.free_quota(goal, top, (slot, kind)) {
                        return false;
                    }
                }
                true
            })
    }

    /// The bound that a slot would exceed in a kind, and by how much: in the end, and when it starts.
    fn excess(&mut self, slot: &Task<'_>, kind: &Kind) -> [Option<(usize, u64)>; 2] {
        let need = (kind, slot.charge.get(kind));
        let excess = |it: &Self| it.ledger.exceeded_by(slot.role, need, slot.bounds());
        [excess(self), self.as_of(slot.starts, excess)]
    }

    /// Ends the cheapest task on any node that frees a kind under the limit of `top`.
    fn free_quota(&mut self, goal: Goal, top: usize, (slot, kind): (&Task<'_>, &Kind)) -> bool {
        self.effort = self.effort.saturating_sub(self.tasks.len() / 8);
        let (booking, deadline) = (goal.booking, self.bookings[goal.booking].deadline);
        let frees =
            |task: &Task<'_>| task.charge.get(kind) > 0 && self.ledger.is_within(task.role, top);
        // A slot's quota may come from victims on any node, under this limit or another.
        let shares_limit = |task: &Task<'_>| {
            let rows = self
                .ledger
                .path(slot.role)
                .filter(|it| self.ledger.is_within(task.role, *it));
            let mut kinds = rows.flat_map(|it| self.ledger.roles[it].limit.keys());
            frees(task) || kinds.any(|it| task.charge.get(it).min(slot.charge.get(it)) > 0)
        };
        let unyielding = self.tasks.iter().enumerate().filter_map(|(index, task)| {
            let other = task.ends_for().filter(|_| shares_limit(task))?;
            (!self.may_inherit(booking, other, index)).then_some(other)
        });
        let unyielding: BTreeSet<usize> = unyielding.collect();
        let holders = (0..self.tasks.len()).filter(|index| {
            let task = &self.tasks[*index];
            (task.stays() || task.ends_for().is_some() && task.is_in_way(deadline))
                && frees(task)
                && task.booking().is_none_or(|it| !unyielding.contains(&it))
                && goal.reaches(task)
                && self.may_take(booking, *index)
        });
        let mut holders: Vec<usize> = holders.collect();
        holders.sort_by_cached_key(|it| {
            self.price(&self.ending_with(*it), self.bookings[booking].scope)
        });
        let short: Charge = std::iter::once((kind.clone(), 1)).collect();
        // What a role with a reserve frees may only refill that reserve.
        let load = |cluster: &mut Self| {
            let excess = cluster.excess(slot, kind);
            excess.map(|it| it.filter(|it| it.0 == top).map(|it| it.1))
        };
        holders.into_iter().any(|index| {
            let (unit, before) = (self.ending_with(index), load(self));
            self.may_take_all(booking, &unit)
                && self.attempt(|cluster| {
                    cluster.end(&unit, deadline, Some(booking));
                    load(cluster) < before && cluster.is_lawful(booking, &unit, &short)
                })
        })
    }
}
