//! Plans a layout on the nodes of a partition, and within the sizes that the site policy allows.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mete_sdk::model::policy::{
    JobRules, JobSize, Key, Measure, Rules, Scope, ScopeKind, Violation,
};
use mete_sdk::model::quota::{Charge, Kind};

use super::inventory::Node;
use super::layout::{Basis, Group, Layout};
use super::request::{self, Request, Size};

/// Why there is no layout: the rule that rules it out, or else the nodes cannot hold the request.
pub(crate) type NoLayout = Option<Violation>;

/// Whether the rules give a job whole nodes.
pub(crate) fn takes_whole_nodes(rules: &JobRules<'_>) -> bool {
    rules.first(Rules::flag, Key::WholeNodes) == Some(true)
}

fn min_job(rules: &JobRules<'_>, measure: &Measure) -> u64 {
    let get = |rules: &Rules, key| rules.limits(key)?.get(measure).copied().map(Reverse);
    rules.lowest(get, Key::MinJob).map_or(0, |it| it.0.0)
}

/// The most of a resource on each of so many equal nodes.
fn max_each(rules: &JobRules<'_>, measure: &Measure, nodes: u64) -> u64 {
    let max = |key| {
        let get = |rules: &Rules, key| rules.limits(key)?.get(measure).copied();
        rules.lowest(get, key).map(|it| it.0)
    };
    let caps = rules.caps().into_iter();
    let totals = caps
        .filter_map(|it| it.1.get(measure).copied())
        .chain(max(Key::MaxJob));
    let each = totals.map(|it| it / nodes).chain(max(Key::MaxPerNode));
    each.min().unwrap_or(u64::MAX)
}

/// Checks that the job's partition has the nodes that it names, and as many as it needs.
pub(crate) fn check_partition(
    request: &Request,
    rules: &JobRules<'_>,
    nodes: &[Node],
) -> Result<(), Violation> {
    let conditions = rules.node_constraints();
    if conditions.is_empty() {
        return Ok(());
    }
    let is_member = |node: &&Node| conditions.iter().all(|it| it.holds(&node.labels));
    let members: Vec<&String> = nodes.iter().filter(is_member).map(|it| &it.name).collect();
    let scope = Scope::new(ScopeKind::Partition, rules.partition);
    let has_list = rules.first(Rules::names, Key::Nodes).is_some();
    let key = if has_list {
        Key::Nodes
    } else {
        Key::NodeLabels
    };
    let violation = |fault: String| Violation::new(&scope, key, &fault);
    let mut required = request.given.required_nodes.iter();
    if let Some(name) = required.find(|it| !members.contains(it)) {
        return Err(violation(format!("does not include node {name}")));
    }
    let count = members.len() as u64;
    let wanted = request.min_nodes;
    if count < u64::from(wanted) {
        let count = Measure::Nodes.amount(count);
        return Err(Violation {
            measure: Some(Measure::Nodes),
            ..violation(format!("has {count}, but the job asks for {wanted}"))
        });
    }
    Ok(())
}

pub(super) fn size_of<'a>(groups: impl Iterator<Item = &'a Group>) -> JobSize {
    let (mut total, mut per_node, mut nodes) = (Charge::default(), BTreeMap::new(), 0);
    for group in groups {
        let size = JobSize::of_tasks(&Charge::of_shape(&group.shape), group.tasks.len() as u64);
        total.add(&size.total);
        nodes += size.nodes;
        for (kind, amount) in size.per_node.iter() {
            let max = per_node.entry(kind.clone()).or_insert(0);
            *max = amount.max(*max);
        }
    }
    JobSize {
        total,
        per_node: per_node.into_iter().collect(),
        nodes,
    }
}

impl Layout {
    fn size(&self) -> JobSize {
        size_of(self.groups.iter())
    }
}

impl Request {
    /// Confines the request to a partition.
    pub(crate) fn restrict(&mut self, rules: &JobRules<'_>) {
        self.partition_nodes = rules.first(Rules::names, Key::Nodes).cloned();
        // The first condition is that list, which is faster to search as a set.
        let conditions = rules.node_constraints().into_iter();
        let labels = conditions.skip(self.partition_nodes.iter().len());
        self.constraints.nodes.extend(labels);
        self.constraints.tolerates.extend(rules.tolerations());
        self.given.exclusive |= takes_whole_nodes(rules);
        let max_memory = rules.lowest(Rules::bytes, Key::MaxMemoryPerCpu);
        self.max_memory_per_cpu = max_memory.map(|it| it.0.0);
        let min_nodes = u32::try_from(min_job(rules, &Measure::Nodes)).unwrap_or(u32::MAX);
        self.min_nodes = min_nodes.clamp(self.min_nodes, self.max_nodes);
    }

    /// A size that no layout is below.
    pub(crate) fn min_size(&self) -> JobSize {
        let (given, nodes) = (&self.given, u64::from(self.min_nodes));
        let per_node = request::tasks_per_node(given).unwrap_or(1);
        let each = self.need(per_node, given.gpus.min(1));
        let all = self.need(request::tasks(given).unwrap_or(1), given.gpus);
        let total = Size {
            gpus: all.gpus.max(each.gpus.saturating_mul(self.min_nodes)),
            cpu_milli: all.cpu_milli.max(each.cpu_milli.saturating_mul(nodes)),
            memory: all.memory.max(each.memory.saturating_mul(nodes)),
        };
        let charge = |size| Charge::of_shape(&self.shape(size, false));
        JobSize {
            total: charge(total),
            per_node: charge(if self.max_nodes == 1 { total } else { each }),
            nodes,
        }
    }

    /// Plans a request that is restricted to `rules`.
    pub(crate) fn plan(
        &self,
        rules: Option<&JobRules<'_>>,
        nodes: &[Node],
        basis: Basis,
    ) -> Result<Layout, NoLayout> {
        let layout = Layout::plan(self, nodes, basis);
        let Some(rules) = rules else {
            return layout.ok_or(None);
        };
        let Some(layout) = layout else {
            let is_exact = self.max_nodes == 1 && !request::depends_on_node(&self.given);
            let violation = rules.check_size(&self.min_size()).err();
            return Err(violation.filter(|it| is_exact || it.key != Key::MinJob));
        };
        let Err(violation) = rules.check_size(&layout.size()) else {
            return Ok(layout);
        };
        // Unequal nodes may add up to too much, or too little, where equal ones would not.
        let mut bounded = [1, self.min_nodes]
            .into_iter()
            .map(|it| self.bounded(rules, it.into()));
        let layout = bounded.find_map(|it| it.widest(rules, nodes, basis));
        layout.ok_or(Some(violation))
    }

    /// The request with each node's amounts limited to an equal share among so many nodes.
    fn bounded(&self, rules: &JobRules<'_>, nodes: u64) -> Self {
        let gpus = self.gpu_class.as_str();
        let gpus = ["gpu", gpus].map(|it| it.parse().ok().map(Measure::Resource));
        let gpus = || gpus.iter().flatten();
        let [cpu, memory] = [Kind::Cpu, Kind::Memory].map(Measure::Resource);
        let max = |measure: &Measure| max_each(rules, measure, nodes);
        let min = |measure: &Measure| min_job(rules, measure).div_ceil(self.max_nodes.into());
        let whole = super::whole_units;
        let mut bounded = self.clone();
        bounded.max_each = Size {
            gpus: gpus().map(max).min().map_or(u32::MAX, whole),
            cpu_milli: max(&cpu),
            memory: max(&memory),
        };
        if request::depends_on_node(&self.given) {
            bounded.min_each = Size {
                gpus: gpus().map(min).max().map_or(0, whole),
                cpu_milli: min(&cpu),
                memory: min(&memory),
            };
        }
        bounded
    }

    /// The allowed layout with the most nodes, by binary search.
    fn widest(mut self, rules: &JobRules<'_>, nodes: &[Node], basis: Basis) -> Option<Layout> {
        let first = Layout::plan(&self, nodes, basis)?;
        if rules.check_size(&first.size()).is_ok() {
            return Some(first);
        }
        let (mut low, mut high) = (self.min_nodes, u32::try_from(first.node_count()).ok()?);
        let mut best = None;
        while low < high {
            self.max_nodes = low.midpoint(high);
            let layout = Layout::plan(&self, nodes, basis);
            match layout.as_ref().map(|it| rules.check_size(&it.size())) {
                Some(Err(violation)) if violation.key != Key::MinJob => high = self.max_nodes,
                Some(Ok(())) => (best, low) = (layout, self.max_nodes + 1),
                Some(Err(_)) | None => low = self.max_nodes + 1,
            }
        }
        best
    }
}
