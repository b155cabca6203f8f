//! Caps on distinct nodes.
//!
//! Whether a task adds a node depends on where it goes, so the allocator enforces these caps as it
//! places tasks. This module tells it which nodes count, and bounds the tasks that the view shows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mete_allocator::NodeCap;
use mete_model::AgentId;
use mete_model::policy::{Cap, CapExcess, Limits, Measure};
use mete_model::quota::{Charge, Kind};
use mete_state::State;

use super::{Allowance, Budget, ClaimKey, Entry, Position, Request};

pub(super) type Nodes = BTreeSet<AgentId>;

/// What a task may count on, on a node that its cap counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Room {
    Idle,
    /// Also what work outside the cap holds, which it may preempt or wait for.
    BesideOwn,
}

/// The nodes that a round has chosen, and cached results that depend on them.
#[derive(Debug, Default)]
pub(super) struct Tally {
    placed: BTreeMap<ClaimKey, Nodes>,
    counted: BTreeMap<Arc<Cap>, Arc<Nodes>>,
    /// The tasks that fit on a cap's nodes, by task and its most on one node.
    fitting: BTreeMap<(Arc<Cap>, Limits, u64, Room), u64>,
}

impl Request {
    /// Its caps on distinct nodes, with their limits.
    pub(super) fn node_limits(&self, state: &State) -> impl Iterator<Item = (&Arc<Cap>, u64)> {
        let counts =
            state.is_distinct(&Measure::Nodes) && self.charge.task.contains_key(&Measure::Nodes);
        let caps = self.caps.iter().filter(move |_| counts);
        caps.filter_map(|(cap, limits)| Some((cap, *limits.get(&Measure::Nodes)?)))
    }

    /// At least as many tasks as fit on a node with this room.
    fn tasks_in(&self, room: impl Fn(&Kind) -> u64) -> u64 {
        let tasks = self.charge.task.iter().filter_map(|(measure, each)| {
            let Measure::Resource(kind @ (Kind::Cpu | Kind::Memory | Kind::Device(_))) = measure
            else {
                return None;
            };
            room(kind).checked_div(*each)
        });
        tasks.fold(self.per_node, u64::min)
    }
}

impl Budget<'_> {
    /// The nodes of a cap's runs, offers, tickets and placed tasks, without the tickets of `except`.
    fn collect_nodes(&self, cap: &Cap, except: Option<&ClaimKey>) -> Arc<Nodes> {
        let (tally, claims) = (self.nodes.borrow(), self.claims);
        let pending = claims
            .counters
            .get(cap)
            .into_iter()
            .flat_map(|it| &it.nodes);
        let is_under = |it: &Entry| it.request.caps.iter().any(|it| *it.0 == *cap);
        let placed = tally
            .placed
            .iter()
            .filter(|it| claims.claims.get(it.0).is_some_and(is_under));
        let starting = pending
            .filter(|it| Some(it.0) != except)
            .chain(placed)
            .flat_map(|it| it.1);
        Arc::new(
            self.state
                .cap_nodes(cap)
                .keys()
                .chain(starting)
                .copied()
                .collect(),
        )
    }

    fn counted(&self, cap: &Arc<Cap>) -> Arc<Nodes> {
        if let Some(known) = self.nodes.borrow().counted.get(cap) {
            return Arc::clone(known);
        }
        let nodes = self.collect_nodes(cap, None);
        self.nodes
            .borrow_mut()
            .counted
            .insert(Arc::clone(cap), Arc::clone(&nodes));
        nodes
    }

    /// A cap as one claim sees it, and whether it has more nodes than that claim may leave it with.
    pub(super) fn node_cap(
        &self,
        (cap, limit): (&Arc<Cap>, u64),
        position: Option<&Position>,
    ) -> (NodeCap, bool) {
        let key = position.map(|it| &it.3);
        let entry = key.and_then(|it| self.claims.claims.get(it));
        let kept = self
            .kept_before(cap, position)
            .and_then(|it| it.get(&Measure::Nodes));
        let limit =
            usize::try_from(limit.saturating_sub(kept.copied().unwrap_or(0))).unwrap_or(usize::MAX);
        let mut counted = self.counted(cap);
        let is_exceeded = counted.len() > limit;
        // A job that starts as a whole gives up its ticket if it finds idle room elsewhere.
        if entry.is_some_and(|it| {
            it.offered == 0 && it.pending > 0 && it.remaining <= it.request.together
        }) {
            counted = self.collect_nodes(cap, key);
        }
        let (cap, spare) = (Arc::clone(cap), limit.saturating_sub(counted.len()));
        (
            NodeCap {
                cap,
                counted,
                spare,
            },
            is_exceeded,
        )
    }

    pub(super) fn place_on(&self, entry: &Entry, agents: Nodes) {
        let mut tally = self.nodes.borrow_mut();
        let before = tally
            .placed
            .insert(entry.position.3.clone(), agents.clone())
            .unwrap_or_default();
        for (cap, _) in entry.request.node_limits(self.state) {
            if !before.is_subset(&agents)
                || tally
                    .counted
                    .get(cap)
                    .is_none_or(|it| !agents.is_subset(it))
            {
                tally.counted.remove(cap);
                tally.fitting.retain(|it, _| it.0 != *cap);
            }
        }
    }

    /// At least as many tasks as fit on the nodes that a cap counts.
    fn fitting(&self, request: &Request, cap: &Arc<Cap>, room: Room) -> u64 {
        let (state, counted) = (self.state, self.counted(cap));
        let tasks_on = |agent: &AgentId| {
            let (all, own) = match room {
                Room::Idle => (state.free(*agent)?, None),
                Room::BesideOwn => (
                    &state.agent(*agent)?.inventory.total,
                    state.cap_nodes(cap).get(agent),
                ),
            };
            let all = Charge::of(all);
            Some(request.tasks_in(|kind| {
                let held = own.and_then(|it| it.get(&Measure::Resource(kind.clone())));
                all.get(kind).saturating_sub(held.copied().unwrap_or(0))
            }))
        };
        let key = (
            Arc::clone(cap),
            request.charge.task.clone(),
            request.per_node,
            room,
        );
        *self
            .nodes
            .borrow_mut()
            .fitting
            .entry(key)
            .or_insert_with(|| {
                counted
                    .iter()
                    .filter_map(tasks_on)
                    .fold(0, u64::saturating_add)
            })
    }

    /// At least as many tasks as fit on any one node, and at least one.
    fn most_per_node(&self, request: &Request) -> u64 {
        let largest = self.largest_node.get_or_init(|| {
            let totals = self.state.agents().map(|it| &it.inventory.total);
            totals.fold((0, 0), |most, it| {
                (it.cpu.0.max(most.0), it.memory.0.max(most.1))
            })
        });
        let tasks = request.tasks_in(|kind| match kind {
            Kind::Cpu => largest.0,
            Kind::Memory => largest.1,
            Kind::PinnedCpu | Kind::Disk | Kind::Device(_) | Kind::Counted(_) => u64::MAX,
        });
        tasks.max(1)
    }

    /// Lowers an allowance to the tasks that could run on the counted and the spare nodes.
    pub(super) fn limit_nodes(
        &self,
        request: &Request,
        (position, pending): (Option<&Position>, u32),
        allowance: &mut Allowance,
    ) {
        // The sets of a job with one task per node each take their own nodes.
        let sets = request
            .other_sets
            .get(&Measure::Nodes)
            .filter(|_| request.per_node == 1 && self.nodes.borrow().placed.is_empty());
        let sets = sets.copied().unwrap_or(0);
        for (cap, limit) in request.node_limits(self.state) {
            let (nodes, is_exceeded) = self.node_cap((cap, limit), position);
            let spare = nodes.spare as u64;
            if !is_exceeded && spare >= sets.saturating_add(allowance.tasks.into()) {
                continue;
            }
            let per_node = if spare == 0 && request.together == 1 {
                1
            } else {
                self.most_per_node(request)
            };
            let wanted = u64::from(request.together)
                .div_ceil(per_node)
                .saturating_add(sets);
            // A backfill reservation can be kept on the counted nodes, but not to a number of
            // others. So a gang that needs both kinds stays out of the view until it can start.
            let room = if (1..wanted).contains(&spare) && pending == 0 {
                Room::Idle
            } else {
                Room::BesideOwn
            };
            let fitting = self.fitting(request, cap, room);
            let fit = spare.saturating_mul(per_node).saturating_add(fitting);
            // Its other sets may be smaller, so any node with an idle CPU may do for them.
            let is_usable = |it: &&AgentId| {
                room != Room::Idle || self.state.free(**it).is_some_and(|it| it.cpu.0 > 0)
            };
            let has_nodes = sets == 0
                || spare.saturating_add(nodes.counted.iter().filter(is_usable).count() as u64)
                    >= wanted;
            let fit = u32::try_from(fit).unwrap_or(u32::MAX);
            let fit = if is_exceeded || !has_nodes || fit < request.together {
                0
            } else {
                fit
            };
            let excess = CapExcess {
                cap: Cap::clone(cap),
                measure: Measure::Nodes,
                limit,
                used: nodes.counted.len() as u64,
                wanted,
            };
            if fit < allowance.tasks {
                (allowance.tasks, allowance.excess) = (fit, Some(excess.clone()));
            }
            if fit > 0 && spare < wanted {
                allowance.confined_by = Some(excess);
                allowance
                    .nodes
                    .extend((spare == 0).then_some(nodes.counted));
            }
        }
    }
}
