//! Keeps a plan's victims to those that it needs.
//!
//! Slots are placed one by one, so a later victim can leave enough over to make an earlier one
//! needless. Room also becomes free while tickets are open.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mete_model::Timestamp;

use super::cluster::{Cluster, Fate, Task};
use super::input::Progress;
use super::ledger::{Bounds, ROOT, share};
use super::search::{Goal, Victims};
use crate::view::free::Free;

/// The dearest victims for which slots may move.
const MAX_VICTIMS: usize = 64;

/// Up to this many slots are all placed again to spare one victim.
const MAX_SLOTS: usize = 32;

impl Cluster<'_> {
    /// Spares the victims that the bookings can do without, if need be by moving their slots.
    pub(super) fn spare(&mut self) {
        self.reprieve_all();
        let mut victims = self.dearest_first(&Vec::from_iter(0..self.tasks.len()));
        victims.retain(|it| self.tasks[*it].running().is_some());
        if !victims.is_empty() {
            self.close_full_nodes();
        }
        for index in victims.into_iter().take(MAX_VICTIMS) {
            if self.is_sparable(index) && self.move_away_from(index) {
                self.reprieve_all();
            }
        }
    }

    /// Closes the nodes on which no slot can start without a new victim, which are nearly all.
    fn close_full_nodes(&mut self) {
        let live = self.bookings.iter().filter(|it| !it.slots.is_empty());
        let mut needs = Vec::from_iter(live.clone().map(|it| Free::need(&it.request.claim.shape)));
        needs.dedup();
        let latest = live.map(|it| it.deadline).max().unwrap_or_default();
        for node in &mut self.nodes {
            let (free, mut tasks) = (Free::of(node.free), node.tasks.iter());
            let makes_room = |it: &Task<'_>| it.running().is_none() || !it.is_in_way(latest);
            node.is_open &= tasks.any(|it| makes_room(&self.tasks[*it]))
                || needs.iter().any(|it| free.covers(it));
        }
    }

    pub(super) fn reprieve_all(&mut self) {
        self.reprieve(&Vec::from_iter(0..self.tasks.len()));
    }

    /// Spares those of some victims that no slot needs where it is.
    pub(super) fn reprieve(&mut self, tasks: &[usize]) {
        for index in self.dearest_first(tasks) {
            if self.is_sparable(index) {
                let unit = self.surviving_with(index);
                let leaves = self.tasks[index].leaves();
                self.attempt(|cluster| {
                    cluster.revive(&unit)
                        && cluster.has_room_beside(&unit)
                        && cluster.has_quota_by(leaves, index)
                });
            }
        }
    }

    fn is_sparable(&self, index: usize) -> bool {
        let task = &self.tasks[index];
        matches!(task.fate, Fate::Ends(_, Some(_)) | Fate::Dropped(Some(_)))
            && task.running().is_none_or(|it| !it.is_stopping)
    }

    fn dearest_first(&self, tasks: &[usize]) -> Vec<usize> {
        let mut victims: Vec<usize> = tasks
            .iter()
            .copied()
            .filter(|it| self.is_sparable(*it))
            .collect();
        victims.sort_by_cached_key(|index| {
            let task = &self.tasks[*index];
            // A new notice is withdrawn before an old one, which keeps its deadline.
            let is_new = task.running().map(|it| it.notice.is_none());
            let depth = self.ledger.path(task.cover).count();
            Reverse((is_new, depth, task.band, task.loss))
        });
        victims
    }

    /// The fewest victims that must be spared with this one: its gang needs its minimum.
    fn surviving_with(&self, index: usize) -> Vec<usize> {
        let Some(gang) = self.tasks[index].gang.map(|it| &self.gangs[it]) else {
            return vec![index];
        };
        let staying = gang
            .members
            .iter()
            .filter(|it| self.tasks[**it].stays())
            .count();
        let mut others = gang.members.clone();
        others.retain(|it| *it != index && self.is_sparable(*it));
        others.sort_by_key(|it| self.slots_on(self.tasks[*it].node).count());
        let needed = gang.min.saturating_sub(staying).max(1);
        std::iter::once(index).chain(others).take(needed).collect()
    }

    pub(super) fn slots_on(&self, node: usize) -> impl Iterator<Item = usize> {
        let tasks = self.nodes[node].tasks.iter().copied();
        tasks.filter(|it| self.tasks[*it].stays() && self.tasks[*it].booking().is_some())
    }

    /// Lets victims stay. Returns whether their gang, if any, can run, and their claim has not found other room.
    pub(super) fn revive(&mut self, unit: &[usize]) -> bool {
        unit.iter().for_each(|it| self.set_fate(*it, Fate::Stays));
        let first = unit.first().map(|it| &self.tasks[*it]);
        let is_wanted = first.and_then(|it| it.claim).is_none_or(|key| {
            let claim = self.view.claim(key.0, key.1);
            claim.is_some_and(|it| self.served(key) <= it.remaining)
        });
        let gang = first.and_then(|it| it.gang);
        is_wanted
            && gang.map(|it| &self.gangs[it]).is_none_or(|gang| {
                let staying = gang.members.iter().filter(|it| self.tasks[**it].stays());
                staying.count() >= gang.min.min(gang.members.len())
            })
    }

    /// Whether all slots have their room and their quota, although these tasks stay.
    pub(super) fn has_room_beside(&self, unit: &[usize]) -> bool {
        unit.iter().map(|it| &self.tasks[*it]).all(|task| {
            self.is_feasible(task.node) && self.has_quota_beside(task) && !self.disowns_slot(task)
        })
    }

    /// Whether the slots that start when a spared task would have left have their quota by then.
    fn has_quota_by(&mut self, at: Option<Timestamp>, spared: usize) -> bool {
        at.filter(|_| self.ledger.is_bounded(self.tasks[spared].role))
            .is_none_or(|at| self.as_of(at, |it| it.has_quota_beside(&it.tasks[spared])))
    }

    fn has_quota_beside(&self, task: &Task<'_>) -> bool {
        let mut overruns = self.ledger.overruns(task.role, &task.charge, Bounds::All);
        overruns.all(|(top, kind)| self.ledger.roles[top].promised.get(kind) == 0)
    }

    /// Whether an owner's slot has got a part of a guarantee that a task would keep.
    fn disowns_slot(&self, task: &Task<'_>) -> bool {
        let slots = |cover: usize| {
            let owners = (0..self.bookings.len()).filter(|it| self.bookings[*it].is_owner());
            let slots = owners
                .flat_map(|it| self.slots(it))
                .map(|it| &self.tasks[it]);
            slots.filter(move |it| it.cover == cover)
        };
        let mut covers = self.ledger.path(task.role).filter(|it| *it != ROOT);
        covers.any(|cover| {
            let is_excess =
                |it: &Task<'_>| self.ledger.covers_too_much(cover, (it.role, &it.charge));
            self.ledger.is_within(task.cover, cover)
                && is_excess(task)
                && slots(cover).any(is_excess)
        })
    }

    /// Spares a victim by moving slots to idle room and to what other victims leave over.
    fn move_away_from(&mut self, victim: usize) -> bool {
        let (unit, leaves) = (self.surviving_with(victim), self.tasks[victim].leaves());
        let is_movable = |slot: &usize| {
            let booking = self.tasks[*slot].booking();
            booking.is_some_and(|it| self.bookings[it].progress == Progress::Planned)
        };
        let nodes: BTreeSet<usize> = unit.iter().map(|it| self.tasks[*it].node).collect();
        let nearby = nodes.into_iter().flat_map(|it| self.slots_on(it));
        let nearby: Vec<usize> = nearby.filter(is_movable).collect();
        let all = (0..self.bookings.len()).flat_map(|it| self.slots(it));
        let all: Vec<usize> = all
            .filter(is_movable)
            .take(MAX_SLOTS.saturating_add(1))
            .collect();
        let is_small = all.len() <= MAX_SLOTS;
        let choices = [
            Some((&nearby, true)),
            is_small.then_some((&all, true)),
            is_small.then_some((&all, false)),
        ];
        choices
            .into_iter()
            .flatten()
            .any(|(slots, is_largest_first)| {
                !slots.is_empty()
                    && self.attempt(|cluster| {
                        cluster.revive(&unit)
                            && cluster.place_again(slots, is_largest_first)
                            && cluster.has_room_beside(&unit)
                            && cluster.has_quota_by(leaves, victim)
                    })
            })
    }

    /// Places some slots again without a new victim. None may lose its mark to a later booking, since
    /// the next plan enters the tickets in their order, and would give the mark back.
    fn place_again(&mut self, slots: &[usize], is_largest_first: bool) -> bool {
        let is_owned = |it: &&Task<'_>| it.stays() && it.cover != ROOT;
        let owned = slots
            .iter()
            .map(|it| &self.tasks[*it])
            .filter(is_owned)
            .count();
        let first = self.tasks.len();
        let mut counts = BTreeMap::<usize, u32>::new();
        for &slot in slots {
            if let Some(booking) = self.tasks[slot].booking() {
                let count = counts.entry(booking).or_default();
                *count = count.saturating_add(1);
                self.set_fate(slot, Fate::Dropped(None));
            }
        }
        let mut counts: Vec<(usize, u32)> = counts.into_iter().collect();
        counts.sort_by_key(|(booking, _)| {
            let by = &self.bookings[*booking];
            let size = share(&by.request.charge, self.capacity);
            (by.deadline, Reverse(is_largest_first.then_some(size)))
        });
        counts.into_iter().all(|(booking, count)| {
            let goal = Goal {
                booking,
                wanted: count,
                victims: Victims::Offers,
            };
            self.place(goal, count, &mut None)
        }) && self.tasks[first..].iter().filter(is_owned).count() >= owned
            && self.tasks[first..]
                .iter()
                .all(|it| self.has_right_to_room(it))
    }

    /// Whether each victim on a slot's node is one that the slot's booking may end, or that its own
    /// booking still has a use for.
    fn has_right_to_room(&self, slot: &Task<'_>) -> bool {
        self.nodes[slot.node].tasks.iter().all(|victim| {
            let bookings = slot.booking().zip(self.tasks[*victim].ends_for());
            bookings.is_none_or(|(own, other)| {
                let gang = self.tasks[*victim]
                    .gang
                    .iter()
                    .flat_map(|it| &self.gangs[*it].members);
                let mut nodes = gang.chain([victim]).map(|it| self.tasks[*it].node);
                nodes.any(|node| self.slots(other).any(|it| self.tasks[it].node == node))
                    || self.may_inherit(own, other, *victim)
            })
        })
    }
}
