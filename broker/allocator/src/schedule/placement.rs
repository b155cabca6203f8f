//! Places the slots of a booking, one after another, each on the node where it costs least.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

use mete_model::AgentId;

use super::cluster::{Cluster, Request};
use super::price::Price;
use super::search::{Goal, Opening, Quote};
use crate::caps::NodeCap;
use crate::view::Location;

/// Nodes that may turn out to lack quota before a placement gives up. Quota rarely depends on the node.
const MAX_QUOTA_FAILURES: usize = 4;

/// The nodes that a claim may use, by their last quote or a lower bound. A quote can only have risen since, unless a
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

    /// Succeeds if no other node has a lower quote, and otherwise puts this one back.
    fn lead(&mut self, quote: Quote, node: usize) -> Option<()> {
        let quoted = Reverse((quote, node));
        if self.0.peek().is_some_and(|next| *next > quoted) {
            self.0.push(quoted);
            return None;
        }
        Some(())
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
        if is_placed {
            self.mark_slots(goal.booking, count as usize);
        }
        is_placed
    }

    fn is_open(&self, request: &Request<'_>, node: usize) -> bool {
        let agent = self.nodes[node].agent;
        self.nodes[node].is_open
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
        let mut members = Vec::from_iter(present.chain(starting));
        for task in self.gone.iter().filter_map(|it| self.tasks[*it].running()) {
            if (task.key.0, task.claim) == (request.key.0, Some(request.key.1))
                && let Some(at) = members.iter().position(|it| *it == task.agent)
            {
                members.remove(at);
            }
        }
        members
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
        let network = (0..self.view.placement().levels.len()).filter(|_| !self.view.is_flat());
        let network = network.map(Level::Network);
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
        self.attempt(|cluster| {
            (0..count).all(|placed| {
                let wanted = goal.wanted.saturating_sub(placed);
                cluster.place_one(Goal { wanted, ..goal }, market, domain)
            })
        })
    }

    /// A cap that also counts the nodes of all slots under it. Slots move and are rolled back, so
    /// this is derived each time.
    fn with_slots(&self, cap: &NodeCap) -> NodeCap {
        let shares_cap = |booking: &usize| {
            self.bookings[*booking]
                .request
                .node_caps
                .iter()
                .any(|it| it.cap == cap.cap)
        };
        let slots = (0..self.bookings.len())
            .filter(shares_cap)
            .flat_map(|it| self.slots(it));
        let mut all = cap.clone();
        for agent in slots.map(|it| self.nodes[self.tasks[it].node].agent) {
            if Arc::make_mut(&mut all.counted).insert(agent) {
                all.spare = all.spare.saturating_sub(1);
            }
        }
        all
    }

    fn place_one(&mut self, goal: Goal, market: &mut Market, domain: &[usize]) -> bool {
        let request = self.bookings[goal.booking].request.clone();
        let mut failures = 0_usize;
        let caps = Vec::from_iter(request.node_caps.iter().map(|it| self.with_slots(it)));
        while let Some(Reverse((_, node))) =
            market.0.pop().filter(|_| failures < MAX_QUOTA_FAILURES)
        {
            if self.bookings[goal.booking].avoided.contains(&node)
                || !self.is_spread_out(&request, node)
                || !caps.iter().all(|it| it.allows([self.nodes[node].agent]))
            {
                continue;
            }
            let Some(opening) = self.opening_unless_undercut(goal, node, market) else {
                continue;
            };
            let start = self.checkpoint();
            if !self.take(goal, node, &opening) {
                self.roll_back(start);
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

    /// The cheapest opening on a node. If another node may be cheaper, this one returns to the market.
    fn opening_unless_undercut(
        &mut self,
        goal: Goal,
        node: usize,
        market: &mut Market,
    ) -> Option<Opening> {
        self.effort = self.effort.checked_sub(1)?;
        let candidates = self.candidates(goal, node);
        let least = self.least_quote(goal, node, &candidates)?;
        market.lead(least, node)?;
        let opening = self.cheapest_on(goal, node, (candidates, least))?;
        market.lead(opening.quote, node)?;
        Some(opening)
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
}
