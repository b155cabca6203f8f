//! Slurm-style allocations: elements that hold one run on each of their nodes.
//!
//! The run on the first node executes the command and is the element's own. The others, its
//! *companions*, only hold their nodes for job steps. A job with a *fixed* layout always takes one
//! node with the same shape, and is scheduled like any other array. For the others, [`layout`] plans
//! each attempt.

pub(crate) mod bounds;
pub(crate) mod components;
pub(crate) mod gpu_types;
pub(crate) mod inventory;
pub(crate) mod layout;
pub(crate) mod request;
#[cfg(test)]
mod tests;
pub(crate) mod variables;

use std::borrow::Cow;

use mete_jobs::allocation::is_excluded_by;
use mete_jobs::amounts;
use mete_proto::batch::v1::{AllocatedNode, JobSpec};
use mete_proto::convert::{write_run, write_shape};
use mete_proto::types::v1::Shape;
use mete_sdk::RunId;
use mete_sdk::model::policy::JobRules;

pub(crate) use self::bounds::takes_whole_nodes;
use self::inventory::Node;
use self::layout::{Basis, Layout};
use self::request::Request;
use crate::job::{Job, run_id};
use crate::refused::Refused;

const FIELD: &str = "spec.slurm";

/// The run label from which a restart rebuilds an allocation: `NODES:TASKS:CPUS:MEMORY:GPUS`, and
/// `:COMPONENT` unless that is 0.
pub(crate) const LABEL: &str = "allocation";

/// The time limit of a companion. It outlasts the command's and its grace period, so that steps do
/// not end first.
pub(crate) fn companion_limit(limit_ms: u64, grace_ms: u64) -> u64 {
    const MARGIN_MS: u64 = 10_000;
    match limit_ms {
        0 => 0,
        limit => limit.saturating_add(grace_ms).saturating_add(MARGIN_MS),
    }
}

/// The resources of one element, summed over its nodes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Totals {
    pub nodes: u32,
    pub tasks: u32,
    pub cpu_milli: u64,
    pub memory_bytes: u64,
    pub gpu_milli: u64,
}

/// Checks a new job's request. Excluding an unknown node is refused, because it is probably a typo.
pub(crate) fn check_request(spec: &JobSpec, nodes: &[Node]) -> Result<(), Refused> {
    let Some(request) = Request::of(spec)? else {
        return Ok(());
    };
    if is_excluded_by(spec) {
        let detail = "a Slurm allocation cannot be combined with a gang, executors or containers";
        return Err(Refused::field(FIELD, detail));
    }
    let tests = spec.constraints.iter().flat_map(|it| &it.nodes);
    let excluded = tests
        .filter_map(|it| it.strip_prefix("node!="))
        .flat_map(|it| it.split('|'));
    let mut named = excluded.chain(request.given.required_nodes.iter().map(String::as_str));
    if request.expects(nodes) && !named.all(|name| nodes.iter().any(|node| node.name == name)) {
        return Err(Refused::field(FIELD, "Invalid node name specified"));
    }
    Ok(())
}

/// The job with the CPUs and memory that it has in a partition. Its shape is then an estimate.
pub(crate) fn spec_in<'a>(spec: &'a JobSpec, partition: &str) -> Cow<'a, JobSpec> {
    let slurm = amounts::request_in(spec.slurm.as_ref(), &spec.partition_amounts, partition);
    if slurm.is_none() {
        return Cow::Borrowed(spec);
    }
    let mut own = JobSpec {
        slurm,
        ..spec.clone()
    };
    if let Ok(Some(request)) = Request::of(&own) {
        own.shape = Some(write_shape(&request.nominal_shape()));
    }
    Cow::Owned(own)
}

/// A Slurm job's layout on all nodes of a partition; `None` if it may wait for further nodes.
pub(crate) fn fit(
    spec: &JobSpec,
    rules: &JobRules<'_>,
    nodes: &[Node],
) -> Result<Option<Layout>, Refused> {
    let Some(mut request) = Request::of(spec)? else {
        return Ok(None);
    };
    request.restrict(rules);
    match request.plan(Some(rules), nodes, Basis::All) {
        Ok(layout) => Ok(Some(layout)),
        Err(Some(violation)) => Err(violation.into()),
        Err(None) if request.expects(nodes) => {
            bounds::check_partition(&request, rules, nodes)?;
            let mut detail = "Requested node configuration is not available".to_owned();
            let given = spec.slurm.as_ref();
            let unknown_type = given.and_then(|it| gpu_types::unknown(it, nodes));
            let mut tests = request.constraints.nodes.iter();
            let unmet = tests.find(|it| !nodes.iter().any(|node| it.holds(&node.labels)));
            let unmet = unmet.map(|it| format!("no node matches '{:.200}'", it.to_string()));
            if let Some(why) = unknown_type.or(unmet) {
                detail = format!("{detail}: {why}");
            }
            Err(Refused::field(FIELD, detail))
        }
        Err(None) => Ok(None),
    }
}

/// Fills in a Slurm job's shape from its layout in each of its partitions. The layout is fixed if
/// it is one node in all of them, unless any gives whole nodes.
pub(crate) fn set_shape(
    spec: &mut JobSpec,
    layouts: &[Option<Layout>],
    has_whole_nodes: bool,
) -> Result<(), Refused> {
    let (Some(request), Some(given)) = (Request::of(spec)?, &mut spec.slurm) else {
        return Ok(());
    };
    let is_one_node = |it: &Option<Layout>| it.as_ref().is_some_and(|it| it.node_count() == 1);
    let fits_one_node = layouts.iter().all(is_one_node) && !request.prefers_more_nodes();
    if has_whole_nodes && !given.exclusive {
        // The same count, but not marked as fixed.
        if given.max_nodes == 1 {
            (given.min_nodes, given.max_nodes) = (1, 0);
        }
    } else if fits_one_node || request.max_nodes == 1 {
        (given.min_nodes, given.max_nodes) = (1, 1);
    }
    let groups = layouts.iter().flatten().filter_map(|it| it.groups.first());
    // Shared CPUs fit in every partition. If the amounts differ, the shape is the first one's.
    let group = groups.min_by_key(|it| it.shape.cores > 0 && spec.partition_amounts.is_empty());
    let shape = group.map_or_else(|| request.nominal_shape(), |it| it.shape.clone());
    spec.shape = Some(write_shape(&shape));
    spec.slurm_names = true;
    Ok(())
}

/// The job that a task or claim belongs to.
pub(crate) fn job_of(id: &str) -> &str {
    id.split(['/', '+']).next().unwrap_or(id)
}

/// Splits a companion's run into its element's run and its rank. Other runs have rank 0.
pub(crate) fn split_run(run: &RunId) -> (RunId, usize) {
    let companion = run.task.as_str().split_once('+');
    companion
        .and_then(|(task, rank)| Some((run_id(task, run.attempt)?, rank.parse().ok()?)))
        .unwrap_or_else(|| (run.clone(), 0))
}

/// The inverse of [`split_run`].
pub(crate) fn run_at(first: &RunId, rank: usize) -> Option<RunId> {
    match rank {
        0 => Some(first.clone()),
        _ => run_id(&format!("{}+{rank}", first.task), first.attempt),
    }
}

pub(crate) fn write_label(count: usize, node: &AllocatedNode) -> String {
    let amounts = format!(
        "{count}:{}:{}:{}:{}",
        node.tasks, node.cpus, node.memory_bytes, node.gpus
    );
    match node.component {
        0 => amounts,
        component => format!("{amounts}:{component}"),
    }
}

pub(crate) fn read_label(text: &str) -> Option<(usize, AllocatedNode)> {
    let mut words = text.split(':');
    let count = words.next()?.parse().ok()?;
    let node = AllocatedNode {
        tasks: words.next()?.parse().ok()?,
        cpus: words.next()?.parse().ok()?,
        memory_bytes: words.next()?.parse().ok()?,
        gpus: words.next()?.parse().ok()?,
        component: words.next().unwrap_or("0").parse().ok()?,
        ..AllocatedNode::default()
    };
    Some((count, node))
}

pub(crate) fn totals_of(shape: &Shape) -> Totals {
    let gpus = shape
        .devices
        .iter()
        .filter(|it| it.class.split('/').next() == Some("gpu"));
    let milli = gpus.map(|it| {
        u64::from(it.count)
            * if it.milli == 0 {
                1000
            } else {
                u64::from(it.milli)
            }
    });
    Totals {
        nodes: 1,
        tasks: 1,
        cpu_milli: shape.cpu_milli.max(u64::from(shape.cores) * 1000),
        memory_bytes: shape.memory_bytes,
        gpu_milli: milli.sum(),
    }
}

fn whole_units(milli: u64) -> u32 {
    u32::try_from(milli / 1000).unwrap_or(u32::MAX)
}

/// The amounts of a node that has this shape. Without a task count, the tasks fill the CPUs.
pub(crate) fn node_of(spec: &JobSpec, shape: &Shape, tasks: Option<u32>) -> AllocatedNode {
    let totals = totals_of(shape);
    let cpus = whole_units(totals.cpu_milli).max(1);
    let per_task = spec.slurm.as_ref().map_or(1, |it| it.cpus_per_task.max(1));
    AllocatedNode {
        tasks: tasks.unwrap_or(cpus / per_task).max(1),
        cpus,
        memory_bytes: totals.memory_bytes,
        gpus: whole_units(totals.gpu_milli),
        ..AllocatedNode::default()
    }
}

impl Job {
    /// Whether each attempt needs a planned layout.
    pub(crate) fn is_planned(&self) -> bool {
        let request = self.spec.slurm.as_ref();
        request.is_some_and(|it| it.max_nodes != 1 || request::depends_on_node(it))
            || !self.spec.partition_amounts.is_empty()
            || self.is_heterogeneous()
            || self.component.is_some()
    }

    /// The numeric id of an element, or of a component.
    pub(crate) fn id(&self, at: usize) -> u64 {
        let offset = if self.spec.element_ids {
            at as u64 + 1
        } else {
            self.component.unwrap_or(0).into()
        };
        self.number.saturating_add(offset)
    }

    /// The amounts of a node that has the job's own shape.
    pub(crate) fn fixed_node(&self) -> AllocatedNode {
        let given = self.spec.slurm.as_ref();
        let tasks = given.and_then(|it| request::tasks_per_node(it).or(request::tasks(it)));
        node_of(
            &self.spec,
            &self.spec.shape.clone().unwrap_or_default(),
            tasks,
        )
    }

    /// The nodes of a Slurm element's current or last attempt.
    pub(crate) fn allocated_nodes(&self, at: usize) -> Vec<AllocatedNode> {
        let current = self.elements.get(at).and_then(|it| it.current.as_deref());
        let Some(current) = current.filter(|it| self.spec.slurm.is_some() && !it.node.is_empty())
        else {
            return Vec::new();
        };
        let mut nodes = current.nodes.clone();
        if nodes.is_empty() {
            nodes.push(AllocatedNode {
                node: current.node.clone(),
                agent_id: current.agent.clone(),
                node_address: current.node_address.clone(),
                ..self.fixed_node()
            });
        }
        let first = run_id(&self.task(at), current.attempt);
        for (rank, node) in nodes.iter_mut().enumerate() {
            node.run = first
                .as_ref()
                .and_then(|it| run_at(it, rank))
                .map(|it| write_run(&it));
        }
        nodes
    }

    /// The smallest shape of any node of a Slurm job.
    pub(crate) fn min_node_shape(&self) -> Option<Shape> {
        let request = Request::of(&self.spec).ok()??;
        let tasks = request::tasks_per_node(&request.given).unwrap_or(1);
        let size = request.need(tasks, request.given.gpus.min(1));
        Some(write_shape(&request.shape(size, false)))
    }

    /// See [`requested`].
    pub(crate) fn requested(&self) -> Totals {
        requested(&self.spec)
    }
}

/// The resources that a pending element requests. For a planned layout, this is an estimate.
pub(crate) fn requested(spec: &JobSpec) -> Totals {
    let first = spec.shape.as_ref().map(totals_of).unwrap_or_default();
    match Request::of(spec) {
        Ok(Some(request)) => request.totals(first),
        Ok(None) | Err(_) => Totals {
            nodes: 1,
            tasks: 1,
            ..first
        },
    }
}
