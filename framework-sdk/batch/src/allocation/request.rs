//! The arithmetic of a Slurm request: how many nodes it allows, and what its tasks take on each.

use std::collections::BTreeSet;

use mete_proto::batch::v1::{JobSpec, SlurmRequest};
use mete_proto::convert::{At, read_shape, read_terms, whole};
use mete_proto::types::v1 as types;
use mete_sdk::model::{Bytes, ClassPath, Constraints, DeviceWant, MilliCpu, Shape};

use super::inventory::Node;
use super::{FIELD, Totals};
use crate::refused::Refused;

/// An allocation must fit in one accept.
const MAX_NODES: u32 = 10_000;

/// The amounts that a node has or that an allocation takes of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Size {
    pub gpus: u32,
    pub cpu_milli: u64,
    pub memory: u64,
}

impl Size {
    const MAX: Self = Self {
        gpus: u32::MAX,
        cpu_milli: u64::MAX,
        memory: u64::MAX,
    };

    pub(super) fn holds(self, other: Self) -> bool {
        self.gpus >= other.gpus && self.cpu_milli >= other.cpu_milli && self.memory >= other.memory
    }
}

/// A validated request, with the values that its options imply.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(super) given: SlurmRequest,
    pub(crate) constraints: Constraints,
    /// What each node needs besides its [`Size`].
    pub(super) extra: Shape,
    pub(super) gpu_class: ClassPath,
    pub(super) min_nodes: u32,
    pub(super) max_nodes: u32,
    /// The rest is set by the site policy. The nodes that its partition lists.
    pub(super) partition_nodes: Option<BTreeSet<String>>,
    /// Bounds on what it takes of each node.
    pub(super) min_each: Size,
    pub(super) max_each: Size,
    pub(super) max_memory_per_cpu: Option<u64>,
    /// It is a component of a heterogeneous job, so its layout names exactly the nodes that it takes.
    pub(super) is_component: bool,
    /// The nodes of the other components.
    pub(super) taken: BTreeSet<String>,
}

fn first_set<const N: usize>(values: [u32; N]) -> Option<u32> {
    values.into_iter().find(|it| *it > 0)
}

/// The task count as given, or as a number of GPUs implies it.
fn count_tasks(given: &SlurmRequest, tasks: u32, gpus: u32) -> Option<u32> {
    let by_share = gpus.checked_div(given.gpus_per_task).unwrap_or(0);
    first_set([tasks, by_share, gpus.saturating_mul(given.tasks_per_gpu)])
}

pub(super) fn tasks(given: &SlurmRequest) -> Option<u32> {
    count_tasks(given, given.tasks, given.gpus)
}

/// As in Slurm, each node is sized for this many tasks, even if that exceeds the total.
pub(super) fn tasks_per_node(given: &SlurmRequest) -> Option<u32> {
    let count = count_tasks(given, given.tasks_per_node, given.gpus_per_node)?;
    Some(count.min(tasks(given).unwrap_or(count)))
}

/// Whether the amounts depend on the size of the node.
pub(super) fn depends_on_node(given: &SlurmRequest) -> bool {
    given.exclusive || given.memory_per_node_bytes == Some(0)
}

impl Request {
    /// Returns `None` for a job without a Slurm request.
    pub(crate) fn of(spec: &JobSpec) -> Result<Option<Self>, Refused> {
        let Some(mut given) = spec.slurm.clone() else {
            return Ok(None);
        };
        let invalid = |detail: String| Refused::field(FIELD, detail);
        // A shape is valid only with some CPU.
        let extra = types::Shape {
            cpu_milli: 0,
            cores: 1,
            memory_bytes: 0,
            ..given.extra.take().unwrap_or_default()
        };
        let terms = types::ClaimTerms {
            constraints: spec.constraints.clone(),
            ..Default::default()
        };
        let (extra, terms) = whole(|faults| {
            let extra = read_shape(Some(extra), At::root("spec.slurm.extra"), faults);
            extra.zip(read_terms(Some(terms), At::root("spec"), faults))
        })
        .map_err(|faults| invalid(faults.to_string()))?;
        let class = format!("gpu/{}", given.gpu_type);
        let gpu_class =
            ClassPath::new(class.trim_end_matches('/')).map_err(|it| invalid(it.to_string()))?;
        given.required_nodes.sort_unstable();
        given.required_nodes.dedup();
        let required = u32::try_from(given.required_nodes.len()).unwrap_or(u32::MAX);
        // Every node gets at least one of the tasks, and one of the GPUs.
        let tasks = tasks(&given).unwrap_or(u32::MAX);
        let min_nodes = given.min_nodes.clamp(1, tasks).max(required);
        let limits = [
            first_set([given.max_nodes, given.min_nodes]),
            Some(tasks),
            first_set([given.gpus]),
        ];
        let max_nodes = limits.into_iter().flatten().fold(MAX_NODES, u32::min);
        if min_nodes > max_nodes {
            return Err(invalid(format!(
                "Node count specification invalid: at least {min_nodes} nodes are needed, but the \
                 node, task and GPU counts allow {max_nodes}"
            )));
        }
        Ok(Some(Self {
            given,
            constraints: terms.constraints.clone(),
            extra: Shape { cores: 0, ..extra },
            gpu_class,
            min_nodes,
            max_nodes,
            partition_nodes: None,
            min_each: Size::default(),
            max_each: Size::MAX,
            max_memory_per_cpu: None,
            is_component: false,
            taken: BTreeSet::new(),
        }))
    }

    /// Whether its constraints and its partition allow a node.
    pub(super) fn admits(&self, node: &Node) -> bool {
        let is_listed = |names: &BTreeSet<String>| names.contains(&node.name);
        self.partition_nodes.as_ref().is_none_or(is_listed)
            && !is_listed(&self.taken)
            && self.constraints.admit(&node.labels)
    }

    /// Whether a node that suits a shape of one request also suits it in the other.
    pub(super) fn is_interchangeable_with(&self, other: &Self) -> bool {
        let whole = |it: &SlurmRequest| (it.exclusive, it.memory_per_node_bytes == Some(0));
        self.constraints == other.constraints
            && self.given.partition == other.given.partition
            && whole(&self.given) == whole(&other.given)
    }

    /// Whether these nodes must be able to hold it. A cluster without any is still starting.
    pub(super) fn expects(&self, nodes: &[Node]) -> bool {
        !self.given.wait_for_nodes && !nodes.is_empty()
    }

    /// Whether it takes as many nodes as are free, rather than as few as it needs.
    pub(super) fn prefers_more_nodes(&self) -> bool {
        self.given.max_nodes > 1 || (self.given.spread && self.given.tasks > 1)
    }

    /// What these tasks need on a node that provides `gpus` of the job's total.
    pub(super) fn need(&self, tasks: u32, gpus: u32) -> Size {
        let given = &self.given;
        let shared = first_set([given.tasks_per_gpu]).map_or(0, |each| tasks.div_ceil(each));
        let own = tasks.saturating_mul(given.gpus_per_task);
        let gpus = gpus.max(given.gpus_per_node).max(shared).max(own);
        let cpus = (if given.overcommit { 1 } else { tasks })
            .saturating_mul(given.cpus_per_task.max(1))
            .max(given.min_cpus_per_node)
            .max(gpus.saturating_mul(given.cpus_per_gpu));
        let cpu_milli = u64::from(cpus) * 1000;
        Size {
            gpus,
            cpu_milli,
            memory: self.memory(cpu_milli, gpus),
        }
    }

    fn memory(&self, cpu_milli: u64, gpus: u32) -> u64 {
        let for_cpus = self
            .given
            .memory_per_cpu_bytes
            .saturating_mul(cpu_milli / 1000);
        let for_gpus = self.given.memory_per_gpu_bytes.saturating_mul(gpus.into());
        self.given
            .memory_per_node_bytes
            .unwrap_or(for_cpus.max(for_gpus))
    }

    /// What the job takes of a node of size `total` in order to get `need`.
    pub(super) fn take(&self, need: Size, total: Size) -> Size {
        // Eight significant bits, so that nodes of one model have the same size.
        let shift = total.memory.checked_ilog2().unwrap_or(0).saturating_sub(7);
        let all_memory = total.memory >> shift << shift;
        let mut size = need;
        if self.given.exclusive {
            let memory = self.memory(total.cpu_milli, total.gpus).min(all_memory);
            size = Size {
                memory: memory.max(need.memory),
                ..total
            };
        }
        if self.given.memory_per_node_bytes == Some(0) {
            size.memory = all_memory;
            if let Some(max) = self.max_memory_per_cpu {
                let for_memory = all_memory.div_ceil(max.max(1)).saturating_mul(1000);
                size.cpu_milli = size.cpu_milli.max(for_memory.min(total.cpu_milli));
                size.memory = all_memory.min(max.saturating_mul(size.cpu_milli / 1000));
            }
        }
        size
    }

    /// CPUs are exclusive cores if `can_pin`, because programs count the CPUs that they may use. The
    /// default of one CPU is shared.
    pub(super) fn shape(&self, size: Size, can_pin: bool) -> Shape {
        let mut shape = Shape {
            memory: Bytes(size.memory),
            ..self.extra.clone()
        };
        if can_pin && (size.cpu_milli > 1000 || self.given.cpus_per_task > 0) {
            shape.cores = super::whole_units(size.cpu_milli);
        } else {
            shape.cpu = MilliCpu(size.cpu_milli);
            (shape.layout.whole_cores, shape.layout.spread) = (false, None);
        }
        shape.devices.extend((size.gpus > 0).then(|| DeviceWant {
            class: self.gpu_class.clone(),
            count: size.gpus,
            milli: 1000,
        }));
        shape
    }

    /// The shape of one node when no node is known to fit.
    pub(super) fn nominal_shape(&self) -> Shape {
        let even = tasks(&self.given).unwrap_or(1).div_ceil(self.min_nodes);
        let tasks = tasks_per_node(&self.given).unwrap_or(even);
        self.shape(
            self.need(tasks, self.given.gpus.div_ceil(self.min_nodes)),
            false,
        )
    }

    /// Estimates the totals from the amounts of the first node.
    pub(super) fn totals(&self, first: Totals) -> Totals {
        let (total, per_node) = (tasks(&self.given), tasks_per_node(&self.given));
        let all = self.need(total.unwrap_or(1), self.given.gpus);
        let by_cpus =
            u32::try_from(all.cpu_milli.div_ceil(first.cpu_milli.max(1))).unwrap_or(u32::MAX);
        let by_gpus = all
            .gpus
            .div_ceil(super::whole_units(first.gpu_milli).max(1));
        let nodes = by_cpus.max(by_gpus).clamp(self.min_nodes, self.max_nodes);
        let tasks = total.unwrap_or(nodes.saturating_mul(per_node.unwrap_or(1)));
        let all = self.need(
            tasks,
            self.given
                .gpus
                .max(nodes.saturating_mul(self.given.gpus_per_node)),
        );
        let memory_bytes = match self.given.memory_per_node_bytes {
            Some(_) => first.memory_bytes.saturating_mul(nodes.into()),
            None => all.memory,
        };
        Totals {
            nodes,
            tasks,
            cpu_milli: (all.cpu_milli)
                .max(u64::from(nodes) * u64::from(self.given.min_cpus_per_node) * 1000),
            memory_bytes,
            gpu_milli: u64::from(all.gpus) * 1000,
        }
    }
}
