//! Launches a gang and gives each member its rendezvous variables (`METE_RANK`, `METE_HOSTS` and
//! others).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use mete_sdk::model::task::NodeGroup;
use mete_sdk::{Offers, RunId};

use super::{EventLoop, attempt_in};
use crate::job::element::{Element, State};
use crate::job::partitions::Target;
use crate::job::run_id;
use crate::launch::LaunchTemplate;
use crate::queue::Queue;

/// The placement of a gang's ranks.
struct RankMap {
    job: String,
    /// The highest attempt of any rank; it increases with each restart.
    generation: u32,
    nodes: String,
    /// Each rank's first granted port, or else a suggestion that is the same in every attempt.
    ports: String,
    /// Where the first rank can be reached.
    first: (String, u16),
    size: usize,
    /// The local rank of each rank: how many lower ranks share its node.
    local: BTreeMap<usize, u32>,
    /// The name of the ranks' group on each node, if they share nodes.
    node_group: Option<String>,
}

/// Picks a port below the ephemeral range, without reserving it. Ranks of one job never collide,
/// and different jobs rarely do.
fn port(job: u64, rank: usize) -> u16 {
    const FIRST: u16 = 20_000;
    const COUNT: u64 = 12_000;
    let rank = u64::try_from(rank).unwrap_or(0);
    let at = job.wrapping_mul(7_919).wrapping_add(rank) % COUNT;
    FIRST.saturating_add(u16::try_from(at).unwrap_or(0))
}

impl RankMap {
    fn of(queue: &Queue, name: &str, granted: impl Fn(&RunId) -> Option<u16>) -> Self {
        let job = queue.find(name).ok();
        let number = job.map_or(0, |job| job.number);
        let elements = job.into_iter().flat_map(|job| job.elements.iter());
        let running = elements
            .clone()
            .enumerate()
            .filter(|(_, it)| it.state == State::Running);
        let ports = running.clone().map(|(rank, element)| {
            let run = job.and_then(|job| run_id(&job.task(rank), element.attempt()));
            run.and_then(|run| granted(&run))
                .unwrap_or_else(|| port(number, rank))
        });
        let ports: Vec<u16> = ports.collect();
        let ranks = running.map(|(rank, element)| {
            let attempt = element.current.as_deref().cloned().unwrap_or_default();
            (rank, attempt.node, attempt.node_address)
        });
        let ranks: Vec<(usize, String, String)> = ranks.collect();
        // Prefer the host of the node's address, because a node name need not resolve.
        let host = ranks.first().map(|(_, node, address)| {
            let host = address.rsplit_once(':').map(|(host, _)| host);
            host.unwrap_or(node).trim_matches(['[', ']']).to_owned()
        });
        let first = (
            host.unwrap_or_default(),
            ports.first().copied().unwrap_or(0),
        );
        let mut on_node: HashMap<&str, u32> = HashMap::new();
        let local = ranks.iter().map(|(rank, node, _)| {
            let count = on_node.entry(node).or_default();
            let before = *count;
            *count = count.saturating_add(1);
            (*rank, before)
        });
        let local = local.collect();
        let nodes: Vec<&str> = ranks.iter().map(|(_, node, _)| node.as_str()).collect();
        let ports: Vec<String> = ports.iter().map(u16::to_string).collect();

        let generation = elements.map(Element::attempt).max().unwrap_or(1);
        Self {
            job: name.to_owned(),
            generation,
            node_group: job
                .filter(|it| it.spec.share_node)
                .map(|_| format!("{number}-{generation}")),
            nodes: nodes.join(","),
            ports: ports.join(","),
            first,
            size: ranks.len(),
            local,
        }
    }

    fn variables(&self, rank: usize) -> [(&'static str, String); 9] {
        let local = self.local.get(&rank).copied().unwrap_or_default();
        [
            ("METE_JOB_ID", self.job.clone()),
            ("METE_GENERATION", self.generation.to_string()),
            ("METE_RANK", rank.to_string()),
            ("METE_LOCAL_RANK", local.to_string()),
            ("METE_SIZE", self.size.to_string()),
            ("METE_HOSTS", self.nodes.clone()),
            ("METE_PORTS", self.ports.clone()),
            ("METE_MASTER_ADDR", self.first.0.clone()),
            ("METE_MASTER_PORT", self.first.1.to_string()),
        ]
    }
}

impl EventLoop {
    /// Launches a gang in one accept, or nothing if the offers are too few. Returns whether it did.
    pub(super) fn fill_gang(
        &mut self,
        offers: &mut Offers,
        name: &str,
        target: &Target,
        plan: &LaunchTemplate,
    ) -> bool {
        let (filter, slots) = (
            self.node_filter(name, target),
            offers.take_gang(&target.claim_id(name)),
        );
        let (slots, outside): (Vec<_>, Vec<_>) =
            slots.into_iter().partition(|it| filter.admits(it));
        outside.into_iter().for_each(|slot| offers.put_back(slot));
        let attempts = slots.iter().map(|it| attempt_in(it, target)).collect();
        let starts = self.shared.change(|queue| queue.start_gang(name, attempts));
        let starting: HashMap<_, _> = starts.iter().map(|start| &start.run).zip(&slots).collect();
        let granted = |run: &RunId| match starting.get(run) {
            Some(slot) => slot.resources.ports().first(),
            None => self.session.run(run)?.resources.ports().first(),
        };
        let map = self.shared.read(|queue| RankMap::of(queue, name, granted));
        let launched = u32::try_from(starts.len()).unwrap_or(u32::MAX);
        let slurm = plan.node_variables(map.nodes.split(','));
        let slurm = slurm
            .iter()
            .filter_map(|(name, value)| Some((*name, value.clone()?)));
        let mut on_node: HashMap<String, u32> = HashMap::new();
        for slot in slots.iter().take(starts.len()) {
            *on_node.entry(slot.node.clone()).or_default() += 1;
        }
        let mut starts = starts.iter();
        for slot in slots {
            let Some(start) = starts.next() else {
                offers.put_back(slot);
                continue;
            };
            let mut launch = plan.launch_in(start, &slot, self.shared.now());
            let variables = map.variables(start.rank).into_iter().chain(slurm.clone());
            let variables = variables.map(|(variable, value)| (variable.to_owned(), value));
            launch.environment.extend(variables);
            plan.name_gpus(&mut launch, &slot, &self.shared.inventory);
            if let Some((name, size)) = map.node_group.clone().zip(on_node.get(&slot.node)) {
                Arc::make_mut(&mut launch.spec).node_group = Some(NodeGroup::new(name, *size));
            }
            offers.launch_as(slot, launch);
        }
        let in_flight = self.in_flight.entry(name.to_owned()).or_default();
        *in_flight = in_flight.saturating_add(launched);
        launched > 0
    }
}
