//! Chooses the nodes, CPUs and GPUs of a step within its job, and numbers its tasks.

use std::cmp::Reverse;

use mete_jobs::submit::export::Environment;
use mete_proto::exec::STEPS;
use serde::{Deserialize, Serialize};

/// The variable that lists a job's nodes as `NODE:CPUS:MEMORY_MIB:GPUS,…`.
pub const ALLOCATION: &str = "METE_ALLOCATION";

pub(super) const NO_NODES: &str = "Requested node configuration is not available";
const NO_CPUS: &str = "More processors requested than permitted";
const NO_MEMORY: &str = "Memory required by task is not available";
const NO_GPUS: &str = "Invalid generic resource (gres) specification";

/// Slurm's default `MaxTasksPerNode`. It bounds only `--overcommit`.
const MAX_OVERCOMMIT: usize = 512;

/// What the job has on one node.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub name: String,
    pub cpus: usize,
    /// In MiB.
    pub memory: usize,
    pub gpus: usize,
}

pub(super) fn nodes(environment: &Environment) -> Result<Vec<Node>, String> {
    let node = |text: &str| {
        let mut fields = text.rsplitn(4, ':');
        let mut number = || fields.next()?.parse::<usize>().ok();
        let (gpus, memory, cpus) = (number()?, number()?, number()?);
        Some(Node {
            name: fields.next()?.to_owned(),
            cpus: cpus.max(1),
            memory: if memory == 0 { usize::MAX } else { memory },
            gpus,
        })
    };
    let nodes = environment
        .get(ALLOCATION)
        .and_then(|it| it.split(',').map(node).collect());
    nodes.ok_or_else(|| format!("{ALLOCATION} is missing or invalid"))
}

/// The position in its job of the run that has this environment, if it can start tasks itself.
#[must_use]
pub fn local_node(environment: &Environment) -> Option<usize> {
    environment.get(STEPS).filter(|it| !it.is_empty())?;
    let (nodes, name) = (
        nodes(environment).ok()?,
        environment.get("SLURMD_NODENAME")?,
    );
    // The ranks of a gang can share a node.
    let rank = environment.get("METE_RANK").and_then(|it| it.parse().ok());
    let mut candidates = rank.into_iter().chain(0..nodes.len());
    candidates.find(|at| nodes.get(*at).is_some_and(|node| node.name == *name))
}

/// A step's resource request. Nodes are positions in the job, and memory is in MiB.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Demand {
    pub min_nodes: usize,
    pub max_nodes: usize,
    pub allowed: Vec<usize>,
    pub required: Vec<usize>,
    pub tasks: usize,
    pub cpus_per_task: usize,
    pub memory_per_node: usize,
    pub memory_per_task: usize,
    pub gpus: usize,
    pub gpus_per_node: usize,
    pub gpus_per_task: usize,
    /// Takes only the CPUs of its tasks, not all that the job has on their nodes.
    pub exact: bool,
    /// Neither waits for other steps nor blocks them.
    pub overlap: bool,
    pub overcommit: bool,
    /// Ranks go round the nodes in groups of this size; 0 = consecutive ranks on each node.
    pub plane: usize,
    /// Takes all GPUs that the job has on its nodes.
    #[serde(default)]
    pub all_gpus: bool,
    /// The node of each rank, if the user has listed them.
    #[serde(default)]
    pub layout: Vec<usize>,
}

/// What a step has on one node. CPUs and GPUs are numbered within the job.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Share {
    pub node: usize,
    pub ranks: Vec<u32>,
    pub cpus: Vec<usize>,
    pub gpus: Vec<usize>,
    pub memory: usize,
}

/// The free part of a node, and how many tasks fit there.
#[derive(Clone)]
struct Candidate {
    free: Share,
    steps: usize,
    slots: usize,
    /// Greater than `slots` with `--overcommit`.
    max_tasks: usize,
}

impl Demand {
    /// Renumbers a demand on the nodes of a job from `first` on.
    pub(super) fn shifted(mut self, first: usize) -> Self {
        let lists = [&mut self.allowed, &mut self.required, &mut self.layout];
        lists.into_iter().flatten().for_each(|at| *at += first);
        self
    }

    /// Fails with Slurm's message if the step would not fit even in an idle job.
    pub(super) fn check(&self, nodes: &[Node]) -> Result<(), &'static str> {
        let no_gpus = Self {
            gpus: 0,
            gpus_per_node: 0,
            gpus_per_task: 0,
            ..self.clone()
        };
        let only_cpus = Self {
            memory_per_node: 0,
            memory_per_task: 0,
            ..no_gpus.clone()
        };
        for (demand, error) in [
            (&only_cpus, NO_CPUS),
            (&no_gpus, NO_MEMORY),
            (self, NO_GPUS),
        ] {
            demand.place(nodes, &[]).ok_or(error)?;
        }
        Ok(())
    }

    /// `None` if the step does not fit in addition to the shares in `used`.
    pub(super) fn place(&self, nodes: &[Node], used: &[Share]) -> Option<Vec<Share>> {
        let used = if self.overlap { &[] } else { used };
        let candidate = |at: &usize| self.candidate(*at, nodes.get(*at)?, used);
        let mut idlest: Vec<Candidate> = self.allowed.iter().filter_map(candidate).collect();
        let is_optional = |it: &Candidate| !self.required.contains(&it.free.node);
        if idlest.iter().filter(|it| !is_optional(it)).count() < self.required.len() {
            return None;
        }
        idlest.sort_by_cached_key(|it| (is_optional(it), it.steps > 0));
        let mut largest = idlest.clone();
        largest.sort_by_cached_key(|it| (is_optional(it), Reverse((it.slots, it.free.gpus.len()))));
        (self.min_nodes..=self.max_nodes).rev().find_map(|count| {
            let mut orders = [&idlest, &largest].into_iter();
            orders.find_map(|order| self.fill(order.get(..count)?.to_vec()))
        })
    }

    fn candidate(&self, at: usize, node: &Node, used: &[Share]) -> Option<Candidate> {
        let mut free = Share {
            node: at,
            ranks: Vec::new(),
            cpus: (0..node.cpus).collect(),
            gpus: (0..node.gpus).collect(),
            memory: node.memory,
        };
        let mut steps = 0;
        for share in used.iter().filter(|share| share.node == at) {
            free.cpus.retain(|cpu| !share.cpus.contains(cpu));
            free.gpus.retain(|gpu| !share.gpus.contains(gpu));
            free.memory = free.memory.saturating_sub(share.memory);
            steps += 1;
        }
        let fit = |free: usize, each| free.checked_div(each).unwrap_or(usize::MAX);
        let limit =
            fit(free.gpus.len(), self.gpus_per_task).min(fit(free.memory, self.memory_per_task));
        let slots = fit(free.cpus.len(), self.cpus_per_task).min(limit);
        let max_tasks = if self.overcommit {
            slots.max(MAX_OVERCOMMIT).min(limit)
        } else {
            slots
        };
        let is_usable = max_tasks > 0
            && !free.cpus.is_empty()
            && (self.exact || steps == 0)
            && (!self.all_gpus || free.gpus.len() == node.gpus)
            && free.memory >= self.memory_per_node
            && free.gpus.len() >= self.gpus_per_node.max(self.gpus.min(1));
        is_usable.then_some(Candidate {
            free,
            steps,
            slots: slots.max(1),
            max_tasks,
        })
    }

    fn fill(&self, mut chosen: Vec<Candidate>) -> Option<Vec<Share>> {
        chosen.sort_by_key(|it| it.free.node);
        let limits = |of: fn(&Candidate) -> usize| chosen.iter().map(of).collect::<Vec<_>>();
        let (mut tasks, mut gpus) = (vec![0; chosen.len()], vec![0; chosen.len()]);
        // Every node gets a task, even if the planes would not reach it.
        let group = self.plane.clamp(
            1,
            (self.tasks.saturating_sub(1) / chosen.len().saturating_sub(1).max(1)).max(1),
        );
        let mut preferred = limits(|it| it.slots);
        if !self.layout.is_empty() {
            let listed =
                |it: &Candidate| self.layout.iter().filter(|at| **at == it.free.node).count();
            preferred = chosen
                .iter()
                .map(|it| Some(listed(it)).filter(|n| *n <= it.max_tasks))
                .collect::<Option<_>>()?;
        }
        let extra = distribute(self.tasks, group, &mut tasks, &preferred);
        if distribute(extra, 1, &mut tasks, &limits(|it| it.max_tasks)) > 0
            || distribute(self.gpus, 1, &mut gpus, &limits(|it| it.free.gpus.len())) > 0
        {
            return None;
        }
        let mut shares: Vec<Share> = chosen.into_iter().map(|it| it.free).collect();
        for ((share, tasks), gpus) in shares.iter_mut().zip(&tasks).zip(gpus) {
            if self.exact {
                share.cpus.truncate(tasks * self.cpus_per_task);
            }
            if !self.all_gpus {
                share
                    .gpus
                    .truncate(gpus.max(self.gpus_per_node).max(tasks * self.gpus_per_task));
            }
            share.memory = self.memory_per_node.max(tasks * self.memory_per_task);
        }
        let plane = if self.plane == 0 {
            self.tasks
        } else {
            self.plane
        };
        let mut ranks = 0..u32::try_from(self.tasks).ok()?;
        for (node, rank) in self.layout.iter().zip(&mut ranks) {
            shares
                .iter_mut()
                .find(|it| it.node == *node)?
                .ranks
                .push(rank);
        }
        while !ranks.is_empty() {
            for (share, tasks) in shares.iter_mut().zip(&tasks) {
                let count = plane.min(tasks - share.ranks.len());
                share.ranks.extend(ranks.by_ref().take(count));
            }
        }
        Some(shares)
    }
}

/// Adds `left` to `counts` round-robin, `group` at a time. Returns what exceeds the limits.
fn distribute(mut left: usize, group: usize, counts: &mut [usize], limits: &[usize]) -> usize {
    loop {
        let before = left;
        for (count, limit) in counts.iter_mut().zip(limits) {
            let more = group.min(left).min(limit - *count);
            *count += more;
            left -= more;
        }
        if left == before {
            return left;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::join;
    use super::*;

    fn job() -> Vec<Node> {
        nodes(&[(ALLOCATION.to_owned(), "a:4:100:2,b:2:100:1".to_owned())].into()).expect("valid")
    }

    fn demand(nodes: usize, tasks: usize) -> Demand {
        Demand {
            min_nodes: nodes,
            max_nodes: nodes,
            allowed: vec![0, 1],
            tasks,
            cpus_per_task: 1,
            ..Demand::default()
        }
    }

    #[test]
    fn balances_ranks_within_cpu_limits() {
        for (tasks, plane, expected) in [
            (4, 0, ["0,1", "2,3"]),
            (6, 0, ["0,1,2,3", "4,5"]),
            (6, 1, ["0,2,4,5", "1,3"]),
            (5, 2, ["0,1,4", "2,3"]),
            (2, 4, ["0", "1"]),
        ] {
            let shares = Demand {
                plane,
                ..demand(2, tasks)
            }
            .place(&job(), &[]);
            let ranks: Vec<_> = shares
                .expect("fits")
                .iter()
                .map(|it| join(&it.ranks))
                .collect();
            assert_eq!(ranks, expected);
        }
        assert_eq!(demand(2, 7).check(&job()), Err(NO_CPUS));
    }

    #[test]
    fn concurrent_steps_get_distinct_gpus() {
        let one = Demand {
            exact: true,
            gpus: 1,
            ..demand(1, 1)
        };
        let mut used = Vec::new();
        while let Some(shares) = one.place(&job(), &used) {
            used.extend(shares);
        }
        let gpus: Vec<_> = used.iter().map(|it| (it.node, it.gpus[0])).collect();
        assert_eq!(gpus, [(0, 0), (1, 0), (0, 1)]);
        assert!(demand(1, 1).place(&job(), &used).is_none());
    }
}
