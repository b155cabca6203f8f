//! The framework's view of free resources on each agent that can take pods.
//!
//! [`Capacity`] is plain data, fed with the master's free view and with offers. The extender asks
//! it what fits, and reserves resources in it while a grant is in flight. Offered resources count
//! as free for any pod, because a grant that names them acts as the accept.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mete_proto::kubelet::NODE_LABEL;
use mete_sdk::model::resources::Shortage;
use mete_sdk::model::{AgentId, ClaimId, ClassPath, DeviceShare, Miss, OfferId, fit_on};
use mete_sdk::{Code, FreeAgent, FreeView, Offer, Resources, RunId, RunInfo, Shape, Spot};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::error::Refusal;
use crate::pod::resource_of;
use crate::units::{Sources, Unit};

/// An older view cannot show which agents are alive.
const MAX_AGE: Duration = Duration::from_secs(30);

const MAX_NAME_LEN: usize = 253;

/// One agent as a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeCapacity {
    pub(crate) agent: Arc<FreeAgent>,
    /// Free or offered to this framework, and not reserved for a pod.
    pub(crate) available: Resources,
    /// The number of task slots on offer.
    pub(crate) offered: u32,
}

/// The resources to grant to a pod on a node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Chosen {
    /// The resources that need no particular names.
    pub(crate) shape: Shape,
    pub(crate) sources: Sources,
    /// The devices that the scheduler allocated.
    pub(crate) devices: Vec<DeviceShare>,
    /// Both together, as the broker's claim counts them.
    pub(crate) demand: Shape,
}

/// Why a pod does not fit on a node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    /// The node has no agent, or its agent accepts no tasks.
    #[error("AGENT_UNAVAILABLE: the node's agent is not accepting tasks")]
    Unavailable,
    /// The node lacks free resources.
    #[error("{code}: {0}", code = .0.code())]
    Short(Miss),
    /// Devices that the scheduler has chosen are not free.
    #[error("NAMES_TAKEN: {0}")]
    Taken(Shortage),
}

impl From<Obstacle> for Refusal {
    fn from(obstacle: Obstacle) -> Self {
        let code = match &obstacle {
            Obstacle::Unavailable => Code::AgentUnavailable,
            Obstacle::Short(miss) => miss.code(),
            Obstacle::Taken(_) => Code::NamesTaken,
        };
        Self {
            code: Some(code),
            message: obstacle.to_string(),
        }
    }
}

/// Resources reserved for a grant that the view may not show yet.
#[derive(Debug)]
struct Reserved {
    agent: AgentId,
    resources: Resources,
    /// The number of the latest refresh when the grant was committed; `None` while in flight.
    granted: Option<u64>,
}

/// Caches the nodes on which the last shape fits. The scheduler blocks on a filter call for
/// hundreds of nodes per pod, and cache misses on their data would dominate it.
#[derive(Debug, Default)]
struct FitCache {
    shape: Shape,
    /// Hashes of the node names, for locality. A collision only costs a refused bind.
    nodes: HashSet<u64>,
}

impl FitCache {
    fn key(&self, node: &str) -> u64 {
        self.nodes.hasher().hash_one(node)
    }

    /// Invalidates a node whose free resources may have shrunk.
    fn forget(&mut self, node: &str) {
        self.nodes.remove(&self.key(node));
    }
}

#[derive(Debug, Default)]
pub(crate) struct Capacity {
    nodes: HashMap<String, NodeCapacity>,
    names: BTreeMap<AgentId, String>,
    offers: BTreeMap<OfferId, Offer>,
    reserved: BTreeMap<RunId, Reserved>,
    generation: u64,
    fit_cache: FitCache,
    /// Over all agents that are paired with a kubelet.
    units: BTreeMap<String, Unit>,
}

impl Capacity {
    /// Marks the start of a refresh. Later grants may be missing from its result.
    pub(crate) fn start_refresh(&mut self) {
        self.generation = self.generation.saturating_add(1);
    }

    /// Applies the result of a refresh. Returns whether a node came or went, or a unit changed.
    fn apply_view<'a>(
        &mut self,
        agents: impl IntoIterator<Item = &'a FreeAgent>,
        node_name: impl Fn(&FreeAgent) -> Option<String>,
    ) -> bool {
        let generation = self.generation;
        self.reserved
            .retain(|_, reserved| reserved.granted.is_none_or(|at| at >= generation));
        self.names.clear();
        let before = std::mem::take(&mut self.nodes);
        for agent in agents {
            let name = node_name(agent);
            let Some(name) = name.filter(|name| !self.nodes.contains_key(name)) else {
                continue;
            };
            self.names.insert(agent.agent, name.clone());
            let same = before.get(&name).map(|it| &it.agent);
            let same = same.filter(|it| ***it == *agent).cloned();
            let node_capacity = NodeCapacity {
                available: agent.free.clone(),
                agent: same.unwrap_or_else(|| Arc::new(agent.clone())),
                offered: 0,
            };
            self.nodes.insert(name, node_capacity);
        }
        let offers = std::mem::take(&mut self.offers);
        self.offer(offers.into_values());
        for reserved in self.reserved.values() {
            if let Some(name) = self.names.get(&reserved.agent)
                && let Some(node_capacity) = self.nodes.get_mut(name)
            {
                node_capacity
                    .available
                    .saturating_subtract(&reserved.resources);
            }
        }
        for (name, old) in &before {
            let is_same = |new: &NodeCapacity| {
                Arc::ptr_eq(&new.agent, &old.agent) && new.available == old.available
            };
            if !self.nodes.get(name).is_some_and(is_same) {
                self.fit_cache.forget(name);
            }
        }
        let paired = self
            .nodes
            .values()
            .filter(|it| it.agent.labels.contains_key(NODE_LABEL));
        let units = Unit::all(paired.flat_map(|it| &it.agent.devices));
        std::mem::replace(&mut self.units, units) != self.units
            || before.len() != self.nodes.len()
            || before.keys().any(|it| !self.nodes.contains_key(it))
    }

    /// Adds offers, whose resources the master's view does not count as free.
    pub(crate) fn offer(&mut self, offers: impl IntoIterator<Item = Offer>) {
        for offer in offers {
            if let Some(node_capacity) = self.node_mut(offer.agent) {
                node_capacity.available.add(&offer.resources);
                node_capacity.offered = node_capacity.offered.saturating_add(offer.slots);
            }
            self.offers.insert(offer.id, offer);
        }
    }

    pub(crate) fn offers(&self) -> impl Iterator<Item = &Offer> {
        self.offers.values()
    }

    pub(crate) fn has_offer_for(&self, claim: &str) -> bool {
        self.offers().any(|offer| is_for(offer, claim))
    }

    /// Each agent's resources that are offered for other claims.
    pub(crate) fn offered_to_others(&self, claim: &str) -> BTreeMap<AgentId, Resources> {
        let mut all: BTreeMap<AgentId, Resources> = BTreeMap::new();
        for offer in self.offers().filter(|offer| !is_for(offer, claim)) {
            all.entry(offer.agent).or_default().add(&offer.resources);
        }
        all
    }

    /// Removes offers.
    pub(crate) fn withdraw(&mut self, offers: &[OfferId]) {
        for id in offers {
            let Some(offer) = self.offers.remove(id) else {
                continue;
            };
            if let Some(node_capacity) = self.node_mut(offer.agent) {
                node_capacity
                    .available
                    .saturating_subtract(&offer.resources);
                node_capacity.offered = node_capacity.offered.saturating_sub(offer.slots);
            }
        }
    }

    /// Removes all offers, after a disconnect.
    pub(crate) fn withdraw_all(&mut self) {
        let all: Vec<OfferId> = self.offers.keys().copied().collect();
        self.withdraw(&all);
    }

    /// Removes the offers that expire within this time, to be declined. The master takes an expired
    /// offer as a sign of an unresponsive framework.
    pub(crate) fn take_expiring(&mut self, within: Duration) -> Vec<OfferId> {
        let offers = self.offers.values();
        let expiring = offers.filter(|offer| offer.expires_in() < within);
        let expiring: Vec<OfferId> = expiring.map(|offer| offer.id).collect();
        self.withdraw(&expiring);
        expiring
    }

    /// A node for modification. Invalidates its cached fit.
    fn node_mut(&mut self, agent: AgentId) -> Option<&mut NodeCapacity> {
        let name = self.names.get(&agent)?;
        self.fit_cache.forget(name);
        self.nodes.get_mut(name)
    }

    /// The agents with reservations that no refresh has confirmed yet.
    pub(crate) fn unsettled(&self) -> BTreeSet<AgentId> {
        self.reserved
            .values()
            .map(|reserved| reserved.agent)
            .collect()
    }

    /// All nodes by name.
    pub(crate) fn nodes(&self) -> &HashMap<String, NodeCapacity> {
        &self.nodes
    }

    pub(crate) fn units(&self) -> &BTreeMap<String, Unit> {
        &self.units
    }

    /// Whether any agent has a device for the extended resource of this class, in whatever state.
    pub(crate) fn provides(&self, class: &ClassPath) -> bool {
        let mut all = self.nodes.values().flat_map(|it| &it.agent.devices);
        self.units.contains_key(&resource_of(class))
            || all.any(|device| device.class.is_within(class))
    }

    /// Fits a shape into a node's available resources.
    fn fit(&self, node: &str, shape: &Shape) -> Result<Resources, Obstacle> {
        let node_capacity = self.nodes.get(node).ok_or(Obstacle::Unavailable)?;
        let topology = node_capacity.agent.topology.as_deref();
        fit_on(shape, &node_capacity.available, topology).map_err(Obstacle::Short)
    }

    /// The nodes on which a shape does not fit, each with the reason.
    pub(crate) fn unfit_nodes<'a>(
        &mut self,
        nodes: &[&'a str],
        shape: &Shape,
    ) -> BTreeMap<&'a str, Obstacle> {
        if self.fit_cache.shape != *shape {
            self.fit_cache.shape.clone_from(shape);
            self.fit_cache.nodes.clear();
        }
        let mut unfit_nodes = BTreeMap::new();
        for node in nodes {
            let key = self.fit_cache.key(node);
            if self.fit_cache.nodes.contains(&key) {
                continue;
            }
            match self.fit(node, shape) {
                Ok(_) => drop(self.fit_cache.nodes.insert(key)),
                Err(obstacle) => drop(unfit_nodes.insert(*node, obstacle)),
            }
        }
        unfit_nodes
    }

    /// Scores nodes from 1 to 10, omitting zeros. Nodes with an offer rank higher, and so do those
    /// with the fewest cores left over (best fit).
    pub(crate) fn scores<'a>(&self, mut nodes: Vec<&'a str>, shape: &Shape) -> Vec<(&'a str, u32)> {
        if shape.cores == 0 {
            // Only offers affect the score, and few nodes have any.
            let offered = self
                .offers
                .values()
                .filter_map(|it| self.names.get(&it.agent));
            let offered: HashSet<&str> = offered.map(String::as_str).collect();
            nodes.retain(|node| offered.contains(node));
        }
        let scores = nodes.into_iter().map(|it| (it, self.score(it, shape)));
        scores.filter(|(_, score)| *score > 0).collect()
    }

    fn score(&self, node: &str, shape: &Shape) -> u32 {
        let Some(node_capacity) = self.nodes.get(node) else {
            return 0;
        };
        let offered = if node_capacity.offered > 0 { 5 } else { 0 };
        let all = node_capacity.agent.total.cores.len();
        if shape.cores == 0 || all == 0 {
            return offered;
        }
        let left = node_capacity
            .available
            .cores
            .len()
            .saturating_sub(shape.cores);
        let empty = left.saturating_mul(5).checked_div(all).unwrap_or(0);
        offered + 5_u32.saturating_sub(empty)
    }

    /// Reserves exactly the chosen devices, plus resources for the chosen shape, until
    /// [`Capacity::granted`] or [`Capacity::unreserve`]. It avoids the cores and devices that are offered
    /// for other claims than `claim`, which may be earmarked.
    pub(crate) fn take(
        &mut self,
        claim: Option<&ClaimId>,
        run: &RunId,
        node: &str,
        chosen: &Chosen,
    ) -> Result<Spot, Obstacle> {
        let Chosen {
            shape,
            devices,
            sources,
            ..
        } = chosen;
        let has_names = shape.cores > 0 || !shape.devices.is_empty();
        let others = claim
            .filter(|_| has_names)
            .map(|claim| self.offered_to_others(claim.as_str()));
        self.unreserve(run);
        self.fit_cache.forget(node);
        let node_capacity = self.nodes.get_mut(node).ok_or(Obstacle::Unavailable)?;
        let named = Resources {
            counters: node_capacity.available.counters.of(devices),
            devices: devices.clone(),
            ..Resources::default()
        };
        let mut rest = node_capacity.available.clone();
        rest.subtract(&named).map_err(Obstacle::Taken)?;
        // A device can briefly be listed twice, by the view and by an offer.
        rest.devices
            .retain(|it| devices.iter().all(|named| named.id != it.id));
        sources.narrow(&mut rest, &node_capacity.agent.devices);
        let topology = node_capacity.agent.topology.as_deref();
        let preferred = others.and_then(|others| {
            let mut own = rest.clone();
            own.saturating_subtract(others.get(&node_capacity.agent.agent)?);
            fit_on(shape, &own, topology).ok()
        });
        let mut resources = preferred
            .map_or_else(|| fit_on(shape, &rest, topology), Ok)
            .map_err(Obstacle::Short)?;
        resources.add(&named);
        node_capacity.available.saturating_subtract(&resources);
        let agent = &node_capacity.agent;
        self.reserved.insert(
            run.clone(),
            Reserved {
                agent: agent.agent,
                resources: resources.clone(),
                granted: None,
            },
        );
        Ok(Spot {
            agent: agent.agent,
            node: agent.node.clone(),
            node_address: agent.node_address.clone(),
            topology_epoch: agent.topology_epoch,
            resources,
        })
    }

    /// Marks a reservation as committed. The next refresh drops it.
    pub(crate) fn granted(&mut self, run: &RunId) {
        if let Some(reserved) = self.reserved.get_mut(run) {
            reserved.granted = Some(self.generation);
        }
    }

    /// Releases a reservation.
    pub(crate) fn unreserve(&mut self, run: &RunId) {
        if let Some(reserved) = self.reserved.remove(run)
            && let Some(node_capacity) = self.node_mut(reserved.agent)
        {
            node_capacity.available.add(&reserved.resources);
        }
    }
}

fn is_for(offer: &Offer, claim: &str) -> bool {
    offer.claim.as_ref().is_some_and(|id| id.as_str() == claim)
}

/// An agent's virtual Node name. A name that Kubernetes would refuse is sanitized and gets part of the
/// agent's id, which keeps it unique.
pub(crate) fn virtual_node_name(node: &str, agent: AgentId) -> String {
    let is_plain = |ch: char| ch.is_ascii_lowercase() || ch.is_ascii_digit();
    let is_part = |part: &str| {
        part.starts_with(is_plain)
            && part.ends_with(is_plain)
            && part.chars().all(|ch| is_plain(ch) || ch == '-')
    };
    if node.len() <= MAX_NAME_LEN && node.split('.').all(is_part) {
        return node.to_owned();
    }
    let lower = node.chars().map(|ch| ch.to_ascii_lowercase());
    let plain: String = lower
        .map(|ch| if is_plain(ch) { ch } else { '-' })
        .take(MAX_NAME_LEN - 10)
        .collect();
    let id: String = agent.0.simple().to_string().chars().take(8).collect();
    match plain.trim_matches('-') {
        "" => format!("node-{id}"),
        plain => format!("{plain}-{id}"),
    }
}

/// The name of a run's node.
pub(crate) fn node_of_run(info: &RunInfo) -> Option<String> {
    let paired = info.labels.get(NODE_LABEL).cloned();
    paired.or_else(|| Some(virtual_node_name(&info.node, info.agent?)))
}

/// [`Capacity`] behind a lock, with its age and the signal that requests a refresh.
#[derive(Debug, Default)]
pub(crate) struct CapacityView {
    capacity: Mutex<Capacity>,
    refreshed: Mutex<Option<Instant>>,
    requested: Notify,
}

impl CapacityView {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Capacity> {
        self.capacity.lock()
    }

    /// Applies the master's view. Returns whether pods' requests must be computed again.
    pub(crate) fn update(
        &self,
        view: &FreeView,
        node_name: impl Fn(&FreeAgent) -> Option<String>,
    ) -> bool {
        let has_other_nodes = self.lock().apply_view(view.agents(), node_name);
        *self.refreshed.lock() = Some(Instant::now());
        has_other_nodes
    }

    pub(crate) fn is_fresh(&self) -> bool {
        self.refreshed
            .lock()
            .is_some_and(|at| at.elapsed() < MAX_AGE)
    }

    pub(crate) fn request_refresh(&self) {
        self.requested.notify_one();
    }

    pub(crate) async fn refresh_requested(&self) {
        self.requested.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use mete_sdk::TaskId;
    use mete_sdk::model::MilliCpu;

    use super::*;

    fn agent(cpu_milli: u64) -> FreeAgent {
        let free = Resources {
            cpu: MilliCpu(cpu_milli),
            ..Resources::default()
        };
        FreeAgent {
            agent: "0a1b2c3d-0000-4000-8000-000000000000"
                .parse()
                .expect("an id"),
            node: "a".to_owned(),
            node_address: String::new(),
            topology_epoch: 1,
            total: free.clone(),
            free,
            topology: None,
            devices: Vec::new(),
            labels: BTreeMap::new(),
        }
    }

    #[test]
    fn fit_cache_follows_capacity_changes() {
        let [small, large] = [600, 1_200].map(|milli| Shape {
            cpu: MilliCpu(milli),
            ..Shape::default()
        });
        let run = RunId::new(TaskId::new("pod").expect("a name"), 1);
        let fits = |capacity: &mut Capacity, shape| capacity.unfit_nodes(&["a"], shape).is_empty();
        let name = |agent: &FreeAgent| Some(agent.node.clone());
        let mut capacity = Capacity::default();
        capacity.apply_view([&agent(1_000)], name);

        assert!(fits(&mut capacity, &small) && !fits(&mut capacity, &large));
        assert!(fits(&mut capacity, &small));
        let chosen = Chosen {
            shape: small.clone(),
            ..Chosen::default()
        };
        capacity.take(None, &run, "a", &chosen).expect("room");
        assert!(!fits(&mut capacity, &small), "another pod has it");
        capacity.unreserve(&run);
        assert!(fits(&mut capacity, &small));
        capacity.apply_view([&agent(500)], name);
        assert!(!fits(&mut capacity, &small), "another framework has it");
        capacity.apply_view([&agent(1_000)], name);
        assert!(fits(&mut capacity, &small));
        capacity.apply_view([], name);
        assert_eq!(
            capacity.unfit_nodes(&["a"], &small)["a"],
            Obstacle::Unavailable
        );
    }

    #[test]
    fn sanitizes_invalid_node_names() {
        let agent = "0a1b2c3d-0000-4000-8000-000000000000".parse();
        let agent: AgentId = agent.expect("an id");
        for name in ["n1", "node-1.example.com", "10"] {
            assert_eq!(virtual_node_name(name, agent), name);
        }
        assert_eq!(virtual_node_name("Rack_7", agent), "rack-7-0a1b2c3d");
        assert_eq!(virtual_node_name("a..b", agent), "a--b-0a1b2c3d");
        assert_eq!(virtual_node_name("_", agent), "node-0a1b2c3d");
        assert_eq!(virtual_node_name(&"x".repeat(300), agent).len(), 252);
    }
}
