//! Plain offers: gives what the claims left free, agent by agent, to frameworks that opted in.

use std::collections::{BTreeMap, BTreeSet};

use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, Bytes, FrameworkId, MilliCpu, Resources, RolePath};

use crate::contend::add_times;
use crate::fill::{Fill, outstanding_of};
use crate::order::Scale;
use crate::quota::Nodes;
use crate::round::{Dirty, Pass};
use crate::share::{Share, Weight};
use crate::view::kinds::{Amounts, add, amount};
use crate::view::{Requester, View};

/// An offer below these amounts is too small to start a task.
const MIN_CPU: MilliCpu = MilliCpu(100);
const MIN_MEMORY: Bytes = Bytes(32 << 20);

/// A framework that takes plain offers in one role.
pub(crate) struct Taker<'a> {
    pub(crate) framework: FrameworkId,
    pub(crate) role: &'a RolePath,
    role_number: usize,
    /// The role's number in the view.
    entry: Option<usize>,
    held: Amounts,
    /// The index of its outstanding offers.
    outstanding: usize,
    /// Whether it takes all agents, not only the dirty ones.
    everywhere: bool,
}

/// All takers of plain offers, in fair order.
#[derive(Default)]
pub(crate) struct Takers<'a> {
    pub(crate) list: Vec<Taker<'a>>,
    roles: Vec<TakerRole<'a>>,
    /// Roles with takers, sorted by zero weight, share and path.
    order: BTreeSet<(bool, Share, usize)>,
}

struct TakerRole<'a> {
    path: &'a RolePath,
    held: Amounts,
    weight: Weight,
    /// Its takers by share.
    queue: BTreeSet<(Share, usize)>,
}

impl<'a> Takers<'a> {
    /// Collects the frameworks that take plain offers in this round.
    pub(crate) fn of(view: &'a View, dirty: &Dirty) -> Self {
        let mut takers = Self::default();
        for (role, framework) in &view.takers {
            takers.add(view, role, *framework, dirty);
        }
        takers
    }

    fn add(&mut self, view: &'a View, role: &'a RolePath, framework: FrameworkId, dirty: &Dirty) {
        if self.roles.last().is_none_or(|last| last.path != role) {
            let held = view.role_entries.get(role);
            self.roles.push(TakerRole {
                path: role,
                held: held.map(|entry| entry.held.clone()).unwrap_or_default(),
                weight: Weight::new(view.weight_milli(role)),
                queue: BTreeSet::new(),
            });
        }
        let mut held = Amounts::new();
        let entry = view.frameworks.get(&framework);
        for (kind, more) in entry
            .and_then(|entry| entry.held.get(role))
            .into_iter()
            .flatten()
        {
            add(&mut held, *kind, *more);
        }
        self.list.push(Taker {
            framework,
            role,
            role_number: self.roles.len().saturating_sub(1),
            entry: view.role_entries.find(role).map(|(_, index)| index),
            held,
            outstanding: 0,
            everywhere: dirty.all || dirty.frameworks.contains(&framework),
        });
    }

    /// Inserts a taker and its role into the order.
    fn enter(&mut self, scale: &Scale, index: usize) {
        let Some(taker) = self.list.get(index) else {
            return;
        };
        let at = taker.role_number;
        let Some(role) = self.roles.get_mut(at) else {
            return;
        };
        role.queue
            .insert((scale.share(&taker.held, &[], Weight::ONE), index));
        let share = scale.share(&role.held, &[], role.weight);
        self.order.insert((role.weight.milli == 0, share, at));
    }

    /// Removes a taker from the order, and its role if no taker remains.
    fn leave(&mut self, scale: &Scale, index: usize) {
        let Some(taker) = self.list.get(index) else {
            return;
        };
        let at = taker.role_number;
        let Some(role) = self.roles.get_mut(at) else {
            return;
        };
        role.queue
            .remove(&(scale.share(&taker.held, &[], Weight::ONE), index));
        let share = scale.share(&role.held, &[], role.weight);
        self.order.remove(&(role.weight.milli == 0, share, at));
        if !role.queue.is_empty() {
            self.order.insert((role.weight.milli == 0, share, at));
        }
    }

    /// Takers in the fair order.
    fn in_order(&self) -> impl Iterator<Item = usize> {
        self.order
            .iter()
            .filter_map(|(_, _, role)| self.roles.get(*role))
            .flat_map(|role| role.queue.iter().map(|(_, index)| *index))
    }

    /// Whether any taker considers agents that did not change.
    pub(crate) fn anywhere(&self) -> bool {
        self.list.iter().any(|taker| taker.everywhere)
    }
}

impl<'a> Fill<'a> {
    /// Offers the remaining capacity. Placements carry `base` plus the taker's index.
    pub(crate) fn make_plain_offers(
        &mut self,
        takers: &mut Takers<'a>,
        dirty: &Dirty,
        base: usize,
    ) {
        if takers.list.is_empty() {
            return;
        }
        self.scratch.plain_from = base;
        let changed: BTreeSet<AgentId> = dirty.agents.iter().copied().collect();
        let agents: Vec<AgentId> = if takers.anywhere() {
            self.view.agents.keys().copied().collect()
        } else {
            changed.iter().copied().collect()
        };
        let known = self.outstanding.iter().enumerate();
        let mut known: BTreeMap<FrameworkId, usize> = known
            .map(|(at, outstanding)| (outstanding.framework, at))
            .collect();
        for index in 0..takers.list.len() {
            if let Some(taker) = takers.list.get_mut(index) {
                let framework = taker.framework;
                taker.outstanding = *known.entry(framework).or_insert(self.outstanding.len());
                if taker.outstanding == self.outstanding.len() {
                    self.outstanding
                        .extend(outstanding_of(self.view, framework));
                }
            }
            takers.enter(&self.scale, index);
        }
        // Owned nodes go to their owners first, and to others last.
        let (owned, unowned): (Vec<_>, Vec<_>) = agents
            .into_iter()
            .partition(|it| self.view.owner(*it).is_some());
        let to_anyone = unowned.iter().chain(&owned).map(|it| (*it, Nodes::All));
        for (agent, nodes) in owned.iter().map(|it| (*it, Nodes::Own)).chain(to_anyone) {
            if self.is_at_work_limit() {
                self.unfinished = true;
                return;
            }
            if takers.order.is_empty() {
                return;
            }
            self.scratch.agents_examined = self.scratch.agents_examined.saturating_add(1);
            if let Some(role_table) = &mut self.role_table {
                role_table.locate_reserves(self.view);
            }
            self.offer_agent(takers, (agent, nodes), (&changed, base));
        }
    }

    fn offer_agent(
        &mut self,
        takers: &mut Takers<'a>,
        (agent, nodes): (AgentId, Nodes<'_>),
        (changed, base): (&BTreeSet<AgentId>, usize),
    ) {
        let Some(found) = self.scratch.find(agent) else {
            return;
        };
        if self.view.is_tainted(agent) {
            return;
        }
        let Some(free) = self.scratch.resources(&found.entry) else {
            return;
        };
        let is_withheld = |kind: &Kind, min: u64| {
            self.view
                .number(kind)
                .is_some_and(|it| self.beside_guarantees(agent, it) < min)
        };
        if free.cpu < MIN_CPU
            || free.memory < MIN_MEMORY
            || is_withheld(&Kind::Cpu, MIN_CPU.0)
            || is_withheld(&Kind::Memory, MIN_MEMORY.0)
        {
            return;
        }
        // Takers at their cap leave the order, since outstanding offers only grow within a round.
        let mut full = Vec::new();
        let chosen = takers.in_order().find_map(|index| {
            let taker = takers.list.get(index)?;
            let is_eligible = taker.everywhere || changed.contains(&agent);
            let is_closed = self
                .role_table
                .iter()
                .any(|it| it.access(taker.role, nodes, 1).tasks_on(self.view, agent) == 0);
            if !is_eligible
                || is_closed
                || self
                    .view
                    .is_refused((taker.framework, taker.role), agent, None, &free)
            {
                return None;
            }
            let part = self.offerable(taker, agent, &free);
            let has_reserves = || self.role_table.iter().any(|it| it.has_reserve_on(agent));
            if part.is_none() && !has_reserves() {
                full.push(index);
            }
            part.map(|part| (index, part))
        });
        for index in full {
            takers.leave(&self.scale, index);
        }
        let Some((index, part)) = chosen else {
            return;
        };
        let mut left = free.into_owned();
        if left.subtract(&part).is_err() || self.delays_reservation(takers, index, (agent, &left)) {
            return;
        }
        takers.leave(&self.scale, index);
        let to = base.saturating_add(index);
        let charge = self.scratch.take_named(found, left, (to, 0, part));
        self.scratch.move_agents();
        if let Some((role_table, taker)) = self.role_table.as_mut().zip(takers.list.get(index)) {
            role_table.place(
                self.view,
                (taker.entry.unwrap_or(usize::MAX), &charge),
                (agent, 1),
            );
        }
        self.charge_taker(takers, index, &charge);
        takers.enter(&self.scale, index);
    }

    /// Whether leaving only `left` free on an agent would delay a reservation.
    fn delays_reservation(
        &self,
        takers: &Takers<'_>,
        index: usize,
        (agent, left): (AgentId, &Resources),
    ) -> bool {
        let taker = takers
            .list
            .get(index)
            .filter(|_| self.view.has_reservation_on(agent));
        taker.is_some_and(|taker| {
            let requester = Requester {
                framework: taker.framework,
                role: taker.role,
                claim: None,
                pass: Pass::Spill,
            };
            self.view
                .delayed_reservation(&requester, agent, left)
                .is_some()
        })
    }

    fn charge_taker(&mut self, takers: &mut Takers<'a>, index: usize, charge: &[(usize, u64)]) {
        let Some(taker) = takers.list.get_mut(index) else {
            return;
        };
        let at = taker.role_number;
        let Some(role) = takers.roles.get_mut(at) else {
            return;
        };
        let sort_key = |role: &TakerRole<'_>, scale: &Scale| {
            let share = scale.share(&role.held, &[], role.weight);
            (role.weight.milli == 0, share, at)
        };
        takers.order.remove(&sort_key(role, &self.scale));
        for sums in [&mut taker.held, &mut role.held] {
            for (kind, more) in charge {
                add(sums, *kind, *more);
            }
        }
        if let Some(outstanding) = self.outstanding.get_mut(taker.outstanding) {
            add_times(&mut outstanding.amounts, charge, 1);
        }
        if let Some((role_table, role)) = self.role_table.as_mut().zip(taker.entry) {
            role_table.hold(role, charge, 1);
        }
        if !role.queue.is_empty() {
            takers.order.insert(sort_key(role, &self.scale));
        }
    }

    /// How much of a kind may be lent on an agent. Withheld guarantees need room on unowned nodes.
    fn beside_guarantees(&self, agent: AgentId, kind: usize) -> u64 {
        self.role_table
            .as_ref()
            .filter(|_| self.view.has_owned_nodes() && self.view.owner(agent).is_none())
            .map_or(u64::MAX, |it| {
                it.left_outside(self.view, &self.scratch.taken, kind)
            })
    }

    /// The part of an agent that the framework's cap and its role's quota permit; `None` if it is
    /// too small.
    fn offerable(&self, taker: &Taker<'_>, agent: AgentId, free: &Resources) -> Option<Resources> {
        let outstanding = self.outstanding.get(taker.outstanding)?;
        let quota = self.role_table.as_ref().zip(taker.entry);
        let under_quota = |index| {
            quota.map_or(u64::MAX, |(role_table, role)| {
                let is_own_node = self.view.is_own_node(taker.role, agent);
                role_table
                    .left(self.view, &self.scratch.taken, (role, index), is_own_node)
                    .min(role_table.beside_reserves(self.view, agent, (role, index)))
            })
        };
        let headroom = |kind: &Kind| {
            let index = self.view.number(kind)?;
            let cap = self.scale.cap(index, outstanding.halvings);
            let headroom = cap.saturating_sub(amount(&outstanding.amounts, index));
            Some(
                headroom
                    .min(under_quota(index))
                    .min(self.beside_guarantees(agent, index)),
            )
        };
        let cpu = free.cpu.min(MilliCpu(headroom(&Kind::Cpu)?));
        let memory = free.memory.min(Bytes(headroom(&Kind::Memory)?));
        if cpu < MIN_CPU || memory < MIN_MEMORY {
            return None;
        }
        let disk = free.disk.min(Bytes(headroom(&Kind::Disk).unwrap_or(0)));
        // Named cores count towards the CPU amount.
        let names = u32::try_from(cpu.0.checked_div(1000).unwrap_or(0)).unwrap_or(u32::MAX);
        let cores = free.cores.lowest(names.min(free.cores.len()));
        let mut part = Resources {
            cpu,
            memory,
            disk,
            cores: cores.unwrap_or_default(),
            ..Resources::default()
        };
        for device in free
            .devices_together()
            .iter()
            .filter(|it| !it.id.is_pod_only())
        {
            part.devices.push(device.clone());
            let charge = Charge::of(&part);
            let over = charge
                .iter()
                .any(|(kind, sum)| headroom(kind).is_none_or(|headroom| sum > headroom));
            if over {
                part.devices.pop();
            }
        }
        part.counters = free.counters.of(&part.devices);
        Some(part)
    }
}
