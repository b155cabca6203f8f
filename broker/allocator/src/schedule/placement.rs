//! Places the slots of a booking, one after another, each on the node where it costs least.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use mete_model::fit_on;
use mete_model::quota::{Charge, Kind};
use mete_model::{AgentId, Resources};

use super::cluster::{Cluster, Request, Task};
use super::input::Rule;
use super::price::{Price, Standing};
use super::search::{Goal, Opening, Quote, Victims};
use crate::view::Location;

/// Nodes that may turn out to lack quota before a placement gives up. Quota rarely depends on the node.
const MAX_QUOTA_FAILURES: usize = 4;

/// Up to this many nodes, a claim that finds no room by a swap starts again from each.
const MAX_RESTARTS: usize = 8;

/// The nodes that a claim may use, by their last quote. A quote can only have risen since, unless a
/// task on the node has ended, so only the cheapest node is searched again for the next slot.
#[derive(Debug)]
pub(super) struct Market(BinaryHeap<Reverse<(Quote, usize)>>);

impl Market {
    fn of(nodes: &[usize]) -> Self {
        Self(
            nodes
                .iter()
                .map(|it| Reverse((Quote::default(), *it)))
                .collect(),
        )
    }

    fn revisit(&mut self, node: usize) {
        self.0.push(Reverse((Quote::default(), node)));
    }
}

/// A way to divide the nodes into domains.
#[derive(Clone, Copy, Debug)]
enum Level<'a> {
    Label(&'a str),
    /// A level of the cluster's network.
    Network(usize),
}

impl<'a> Cluster<'a> {
    /// Books `count` slots that start together, or none. `market` may be kept for an equal claim.
    pub(super) fn place(&mut self, goal: Goal, count: u32, market: &mut Option<Market>) -> bool {
        let request = self.bookings[goal.booking].request.clone();
        let is_placed = if request.claim.terms.mind_others() {
            let nodes = self.best_domain(goal, count);
            nodes.is_some_and(|nodes| self.fill(goal, count, &mut Market::of(&nodes), &nodes))
        } else {
            let market = market.get_or_insert_with(|| Market::of(&self.open_nodes(&request)));
            self.fill(goal, count, market, &[])
        };
        if is_placed && self.bookings[goal.booking].gang.is_some() {
            self.mark_unstarted(self.slots(goal.booking).collect());
        }
        is_placed
    }

    fn is_open(&self, request: &Request<'_>, node: usize) -> bool {
        let agent = self.nodes[node].agent;
        self.nodes[node].is_schedulable
            && self.view.admits(&request.claim.terms, agent)
            && !request.rights.closed.contains(&agent)
    }

    fn open_nodes(&self, request: &Request<'_>) -> Vec<usize> {
        (0..self.nodes.len())
            .filter(|it| self.is_open(request, *it))
            .collect()
    }

    /// The agent of each task that a claim has or will have, if it has gang, affinity or spread terms.
    pub(super) fn members(&self, request: &Request<'a>) -> Vec<AgentId> {
        let present = self
            .view
            .members(request.key.0, request.key.1)
            .into_iter()
            .flatten();
        let present = present.flat_map(|(agent, tasks)| (0..*tasks).map(|_| *agent));
        let starting = self
            .starting(request.key)
            .map(|it| self.nodes[self.tasks[it].node].agent);
        present.chain(starting).collect()
    }

    fn domain(&self, level: Level<'_>, agent: AgentId) -> Location<'a> {
        match level {
            Level::Label(label) => vec![self.view.label(agent, label)],
            Level::Network(level) => self.view.location(agent, level),
        }
    }

    fn domains(&self, level: Level<'_>, nodes: &[usize]) -> BTreeMap<Location<'a>, Vec<usize>> {
        let mut domains = BTreeMap::<_, Vec<usize>>::new();
        for &node in nodes {
            let domain = self.domain(level, self.nodes[node].agent);
            domains.entry(domain).or_default().push(node);
        }
        domains
    }

    /// The nodes for a claim with gang, affinity or spread terms: the cheapest domain that it may use,
    /// or a narrower one whose victims cost little more.
    fn best_domain(&mut self, goal: Goal, count: u32) -> Option<Vec<usize>> {
        let request = self.bookings[goal.booking].request.clone();
        let (constraints, nodes) = (&request.claim.terms.constraints, self.open_nodes(&request));
        let mut allowed = vec![nodes.clone()];
        if let Some(required) = constraints.together.iter().find(|it| it.required) {
            let level = Level::Label(&required.label);
            let taken = self
                .members(&request)
                .first()
                .map(|it| self.domain(level, *it));
            let mut domains = self.domains(level, &nodes);
            domains.retain(|it, _| *it != [None] && taken.as_ref().is_none_or(|taken| taken == it));
            allowed = domains.into_values().collect();
        }
        let max_switches = self.view.max_switches(request.claim);
        let preferred = constraints.together.iter().take_while(|it| !it.required);
        let network = (0..self.view.placement().levels.len()).map(Level::Network);
        let levels = preferred.map(|it| Level::Label(&it.label)).chain(network);
        let divides = |level| self.domains(level, &nodes).len() > 1;
        let has_choice = (count > 1 || max_switches.is_some()) && levels.clone().any(divides);
        if allowed.len() == 1 && !has_choice {
            return allowed.pop();
        }
        let (price, agents, nodes) = self.cheapest_domain(goal, count, allowed)?;

        let span = |agents: &[AgentId]| self.view.span(agents.iter().copied()).last().copied();
        let is_accepted = max_switches.is_none() || span(&agents) <= max_switches;
        for level in levels {
            let first = self.domain(level, *agents.first()?);
            if agents.iter().all(|it| self.domain(level, *it) == first) {
                continue;
            }
            let narrower = self.domains(level, &nodes).into_values().collect();
            if let Some((dearer, agents, nodes)) = self.cheapest_domain(goal, count, narrower)
                && (dearer.is_close_to(price) || !is_accepted)
                && (max_switches.is_none()
                    || self.view.span(agents.into_iter()).last().copied() <= max_switches)
            {
                return Some(nodes);
            }
        }
        is_accepted.then_some(nodes)
    }

    /// Tries each domain. Returns the cheapest one's price, the agents that it would use, and its nodes.
    fn cheapest_domain(
        &mut self,
        goal: Goal,
        count: u32,
        domains: Vec<Vec<usize>>,
    ) -> Option<(Price, Vec<AgentId>, Vec<usize>)> {
        let (start, scope) = (self.checkpoint(), self.bookings[goal.booking].scope);
        let plans = domains.into_iter().filter_map(|nodes| {
            self.fill(goal, count, &mut Market::of(&nodes), &nodes)
                .then_some(())?;
            let slots = self.slots(goal.booking);
            let agents = slots
                .map(|it| self.nodes[self.tasks[it].node].agent)
                .collect();
            let price = self.price(&self.victims_since(start), scope);
            self.roll_back(start);
            Some((price, agents, nodes))
        });
        plans.min_by_key(|(price, ..)| *price)
    }

    /// Books `count` slots or none, within `domain` unless that is empty.
    fn fill(&mut self, goal: Goal, count: u32, market: &mut Market, domain: &[usize]) -> bool {
        let from = |cluster: &mut Self, first: u32, market: &mut Market| {
            (first..count).all(|placed| {
                let wanted = goal.wanted.saturating_sub(placed);
                cluster.place_one(Goal { wanted, ..goal }, market, domain)
            })
        };
        if self.attempt(|cluster| from(cluster, 0, market)) {
            return true;
        }
        let by = &self.bookings[goal.booking];
        if (by.rule, goal.victims) != (Rule::Swap, Victims::Any) || self.nodes.len() > MAX_RESTARTS
        {
            return false;
        }
        // The cheapest first victims may have used up what a role can spare, where one larger swap would
        // have done. So it starts again from a swap on each node.
        let mut nodes = self.open_nodes(&by.request);
        nodes.retain(|it| domain.is_empty() || domain.contains(it));
        let victims = Victims::Covered;
        nodes.iter().any(|node| {
            self.attempt(|cluster| {
                cluster.place_one(
                    Goal { victims, ..goal },
                    &mut Market::of(&[*node]),
                    &[*node],
                ) && from(cluster, 1, &mut Market::of(&nodes))
            })
        })
    }

    fn place_one(&mut self, goal: Goal, market: &mut Market, domain: &[usize]) -> bool {
        let request = self.bookings[goal.booking].request.clone();
        let mut failures = 0_usize;
        while let Some(Reverse((_, node))) =
            market.0.pop().filter(|_| failures < MAX_QUOTA_FAILURES)
        {
            if self.bookings[goal.booking].avoided.contains(&node)
                || !self.is_spread_out(&request, node)
            {
                continue;
            }
            let Some(opening) = self.cheapest_on(goal, node) else {
                continue;
            };
            let quoted = Reverse((opening.quote, node));
            if market.0.peek().is_some_and(|next| *next > quoted) {
                market.0.push(quoted);
                continue;
            }
            let start = self.checkpoint();
            if !self.attempt(|cluster| cluster.take(goal, node, &opening)) {
                failures = failures.saturating_add(1);
                continue;
            }
            // The other nodes of a victim's gang have become cheaper.
            let freed = self
                .victims_since(start)
                .into_iter()
                .map(|it| self.tasks[it].node);
            let is_usable = |it: &usize| {
                self.is_open(&request, *it)
                    && (domain.is_empty() || domain.binary_search(it).is_ok())
            };
            freed
                .filter(|it| *it != node)
                .filter(is_usable)
                .for_each(|it| market.revisit(it));
            market.revisit(node);
            return true;
        }
        false
    }

    /// Whether one more task on a node keeps a claim's spread.
    fn is_spread_out(&self, request: &Request<'a>, node: usize) -> bool {
        let spread = request.claim.terms.constraints.spread.as_ref();
        spread.filter(|it| it.most > 0).is_none_or(|spread| {
            let domain = |agent| self.view.label(agent, &spread.label);
            let own = domain(self.nodes[node].agent);
            let neighbours = self
                .members(request)
                .into_iter()
                .filter(|it| domain(*it) == own);
            own.is_some() && neighbours.count() < spread.most as usize
        })
    }

    /// Ends the victims of an opening and books its slot, with the quota that the slot needs.
    fn take(&mut self, goal: Goal, node: usize, opening: &Opening) -> bool {
        let (start, booking) = (self.checkpoint(), goal.booking);
        let (deadline, scope) = (
            self.bookings[booking].deadline,
            self.bookings[booking].scope,
        );
        let mut swaps = self.swaps_of(booking);
        self.end(&opening.victims, deadline, Some(booking));
        let Some(slot) = self.fit(booking, node, &self.room(node, deadline)) else {
            return false;
        };
        let is_owned = |cluster: &Self, victim: &usize| {
            cluster.bookings[booking].rule == Rule::Swap
                && cluster.standing(&cluster.tasks[*victim], scope) == Standing::Owned
        };
        // An owned task that yields its CPUs must not bring a licence that it would not yield. Its
        // role would take that back, without end. So the quota must be within reach without it.
        let yields = |it: &usize| is_owned(self, it) && !self.is_swap(booking, &self.tasks[*it]);
        if opening.victims.iter().any(yields) {
            self.roll_back(start);
            let has_quota = self.find_quota(goal, &slot);
            self.roll_back(start);
            if !has_quota {
                return false;
            }
            self.end(&opening.victims, deadline, Some(booking));
        }
        swaps.extend(self.swaps_of(booking));
        if !self.find_quota(goal, &slot) {
            return false;
        }
        self.add(slot);
        self.reprieve(&self.victims_since(start));

        // Borrowed victims must not take what has made up for a swap.
        let is_undone = |it: &usize| {
            let (task, by) = (&self.tasks[*it], &self.bookings[booking]);
            !task.stays() && !self.keeps_guarantee(by, task, true)
        };
        if swaps.iter().any(is_undone) {
            return false;
        }
        let victims = self.victims_since(start);
        if self.bookings[booking].rule == Rule::Move && !self.fit_elsewhere(&victims, node) {
            return false;
        }
        if victims.iter().any(|it| is_owned(self, it)) {
            self.promote();
        }
        true
    }

    /// The owned tasks that a booking ends because their roles borrow as much elsewhere.
    fn swaps_of(&self, booking: usize) -> Vec<usize> {
        let by = &self.bookings[booking];
        let tasks = self
            .tasks
            .iter()
            .enumerate()
            .take_while(|_| by.rule == Rule::Swap);
        let swaps = tasks.filter(|(_, task)| {
            task.ends_for() == Some(booking)
                && self.standing(task, by.scope) == Standing::Owned
                && self.keeps_guarantee(by, task, true)
        });
        swaps.map(|(index, _)| index).collect()
    }

    /// Ends tasks until a slot is within all limits. Returns whether that succeeded.
    fn find_quota(&mut self, goal: Goal, slot: &Task<'_>) -> bool {
        slot.charge.iter().all(|need| {
            while let Some((top, _)) = self.ledger.exceeded_by(slot.role, need, slot.bounds()) {
                if !self.free_quota(goal, top, (slot, need.0)) {
                    return false;
                }
            }
            true
        })
    }

    /// Ends the cheapest task on any node that frees a kind under the limit of `top`.
    fn free_quota(&mut self, goal: Goal, top: usize, (slot, kind): (&Task<'_>, &Kind)) -> bool {
        self.effort = self.effort.saturating_sub(self.tasks.len() / 8);
        let (booking, deadline) = (goal.booking, self.bookings[goal.booking].deadline);
        let frees =
            |task: &Task<'_>| task.charge.get(kind) > 0 && self.ledger.is_within(task.role, top);
        // A slot's quota may come from victims on any node.
        let unyielding = self.tasks.iter().enumerate().filter_map(|(index, task)| {
            let other = task.ends_for().filter(|_| frees(task))?;
            (!self.may_inherit(booking, other, index)).then_some(other)
        });
        let unyielding: BTreeSet<usize> = unyielding.collect();
        let holders = (0..self.tasks.len()).filter(|index| {
            let task = &self.tasks[*index];
            task.stays()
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
        let load = |cluster: &Self| {
            let need = (kind, slot.charge.get(kind));
            let excess = cluster.ledger.exceeded_by(slot.role, need, slot.bounds());
            excess.filter(|it| it.0 == top).map(|it| it.1)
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

    /// Whether each of some victims could restart at once on another node.
    fn fit_elsewhere(&self, victims: &[usize], from: usize) -> bool {
        let mut left: BTreeMap<usize, Resources> = BTreeMap::new();
        victims.iter().all(|index| {
            let shape = self.tasks[*index].running().and_then(|it| it.moves);
            let mut others =
                (0..self.nodes.len()).filter(|it| *it != from && self.nodes[*it].is_schedulable);
            others.any(|node| {
                let room = left.get(&node).map(Cow::Borrowed);
                let room = room.unwrap_or_else(|| Cow::Owned(self.room(node, self.view.now())));
                let topology = self.view.topology(self.nodes[node].agent);
                let Some(task) = shape.and_then(|it| fit_on(it, &room, topology).ok()) else {
                    return false;
                };
                let mut room = room.into_owned();
                room.saturating_subtract(&task);
                left.insert(node, room);
                true
            })
        })
    }
}
