//! Reads the cluster through the admin API, and decides which tasks may move to which nodes.

use std::collections::{BTreeMap, BTreeSet};

use mete_cli::command::Client;
use mete_cli::error::Outcome;
use mete_cli::output::display;
use mete_cli::{nodes, tasks};
use mete_model::constraints::NODE;
use mete_model::quota::{Charge, Kind as Resource};
use mete_model::task::NODE_OVERHEAD;
use mete_model::{Claim, Span, Timestamp};
use mete_proto::admin::v1::object::Object as Content;
use mete_proto::admin::v1::{Filter, Kind, Node, Task};
use mete_proto::convert::{At, read_claim, read_cost, read_resources, whole};
use mete_proto::types::v1::{Resources, TaskPhase};

use super::plan::{self, Cluster, Spread};

/// The cluster, with the rows behind its indices.
pub(super) struct Survey {
    pub(super) revision: u64,
    pub(super) nodes: Vec<Node>,
    pub(super) tasks: Vec<Task>,
    pub(super) cluster: Cluster,
    pub(super) has_movable_roles: bool,
}

/// The tasks that have not ended, of one framework or all.
pub(super) async fn live_tasks(client: &Client, framework: &str) -> Outcome<(u64, Vec<Task>)> {
    let filter = Filter {
        framework: framework.to_owned(),
        states: ["staging", "starting", "running", "finishing"]
            .map(String::from)
            .into(),
        ..Filter::default()
    };
    let (revision, objects) = client.cluster.list(Kind::Task, filter).await?;
    Ok((
        revision,
        objects.into_iter().filter_map(tasks::of).collect(),
    ))
}

fn charge(resources: &Option<Resources>) -> Charge {
    let read = whole(|faults| read_resources(resources.clone(), At::root("resources"), faults));
    Charge::of(&read.unwrap_or_default())
}

fn labels(node: &Node) -> BTreeMap<String, String> {
    let own = node.labels.clone().into_iter();
    own.chain([(NODE.to_owned(), node.name.clone())]).collect()
}

/// The work that a restart would lose; `None` unless the task keeps its state or has none.
fn loss(task: &Task, now: Timestamp) -> Option<Span> {
    let cost = task.preemption_cost.as_deref().cloned();
    let Some(cost) = whole(|faults| read_cost(cost, At::root("cost"), faults)).ok()? else {
        // Its framework, like that of a service, knows of no work that it could lose.
        return Some(Span::ZERO);
    };
    let saves = cost.keeps_work || cost.checkpoint_interval.is_some() || cost.saved_at.is_some();
    let started =
        Timestamp(task.running_ms).after(Span(task.suspension.map_or(0, |it| it.earlier_ms)));
    (saves && !cost.protected && cost.group.is_none())
        .then(|| cost.unsaved(now.since(started), now))
}

fn is_suspended(task: &Task) -> bool {
    task.suspension.is_some_and(|it| it.since_ms > 0)
}

/// Whether a task runs by itself, and its framework would restart it.
fn can_restart(task: &Task, claim: &Claim) -> bool {
    let terms = &claim.terms;
    task.phase() == TaskPhase::Running
        && task.agent_state.is_empty()
        && task.pod.is_empty()
        && !(is_suspended(task) || terms.is_gang() || terms.no_reclaim)
        && terms.constraints.together.is_empty()
}

impl Survey {
    /// A task that would lose more than `max_loss` stays.
    pub(super) async fn take(client: &Client, max_loss: Span) -> Outcome<Self> {
        let list = async |kind| Outcome::Ok(client.cluster.list(kind, Filter::default()).await?.1);
        let (mut movable, mut serving, mut claims) =
            (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());
        for object in [
            list(Kind::Role).await?,
            list(Kind::Framework).await?,
            list(Kind::Claim).await?,
        ]
        .concat()
        {
            if let Some(Content::Role(role)) = object.object {
                movable.extend(
                    role.quota
                        .is_some_and(|it| it.movable())
                        .then_some(role.path),
                );
            } else if let Some(Content::Framework(it)) = object.object {
                let roles = it
                    .roles
                    .iter()
                    .filter(|role| it.state == "connected" && !it.suppressed_roles.contains(role));
                serving.extend(roles.map(|role| (it.id.clone(), role.clone())));
            } else if let Some(Content::Claim(row)) = object.object
                && let Some(claim) = row.status.and_then(|it| it.claim)
                && let Ok(claim) = whole(|faults| read_claim(claim, At::root("claim"), faults))
            {
                claims.insert((row.framework_id, claim.id.to_string()), claim);
            }
        }
        let mut nodes = Vec::from_iter(list(Kind::Node).await?.into_iter().filter_map(nodes::of));
        nodes.sort_by_cached_key(|it| display::natural(&it.name));
        let (revision, mut tasks) = live_tasks(client, "").await?;
        let index = BTreeMap::from_iter(
            nodes
                .iter()
                .enumerate()
                .map(|(at, it)| (it.agent_id.as_str(), at)),
        );
        tasks.retain(|it| {
            index.contains_key(it.agent_id.as_str()) && !it.labels.contains_key(NODE_OVERHEAD)
        });

        let places = Places::of(&nodes, &tasks);
        let (mut cluster, mut spreads, now) = (Cluster::default(), BTreeMap::new(), display::now());
        cluster.free.clone_from(&places.free);
        for (at, task) in tasks.iter().enumerate() {
            let (node, key) = (
                index[task.agent_id.as_str()],
                (task.framework_id.clone(), task.claim.clone()),
            );
            let claim = claims.get(&key).filter(|_| movable.contains(&task.role));
            let loss = loss(task, now).filter(|it| *it <= max_loss);
            let spread = claim
                .and_then(|it| it.terms.constraints.spread.as_ref())
                .map(|rule| {
                    let spread = *spreads.entry(key).or_insert_with(|| {
                        let domains = places
                            .labels
                            .iter()
                            .map(|it| it.get(&rule.label).cloned().unwrap_or_default());
                        cluster.spreads.push(Spread {
                            domains: domains.collect(),
                            tasks: Vec::new(),
                        });
                        cluster.spreads.len() - 1
                    });
                    cluster.spreads[spread].tasks.push(at);
                    spread
                });
            let is_served = serving.contains(&(task.framework_id.clone(), task.role.clone()));
            let claim = claim.filter(|it| is_served && loss.is_some() && can_restart(task, it));
            cluster.tasks.push(plan::Task {
                node,
                charge: charge(&task.resources),
                allowed: claim.map(|it| places.open_to(it, node)).unwrap_or_default(),
                spread,
                loss: loss.unwrap_or_default().0,
            });
        }
        Ok(Self {
            revision,
            cluster,
            has_movable_roles: !movable.is_empty(),
            nodes,
            tasks,
        })
    }
}

/// What decides where a task may go, by node.
struct Places<'a> {
    nodes: &'a [Node],
    labels: Vec<BTreeMap<String, String>>,
    free: Vec<Charge>,
    has_devices: Vec<bool>,
    is_open: Vec<bool>,
}

impl<'a> Places<'a> {
    fn of(nodes: &'a [Node], tasks: &[Task]) -> Self {
        // What is idle beside a suspended task is held for it.
        let held = BTreeSet::from_iter(
            tasks
                .iter()
                .filter(|it| is_suspended(it))
                .map(|it| &it.agent_id),
        );
        let free = |node: &Node| {
            let mut free = charge(&node.total);
            free.subtract(&charge(&node.granted));
            free
        };
        let has_devices = |node: &Node| {
            charge(&node.total)
                .iter()
                .any(|it| matches!(it.0, Resource::Device(_)))
        };
        let is_open = |node: &Node| {
            node.state == "ready" && node.deactivation.is_none() && !held.contains(&node.agent_id)
        };
        Self {
            nodes,
            labels: nodes.iter().map(labels).collect(),
            free: nodes.iter().map(free).collect(),
            has_devices: nodes.iter().map(has_devices).collect(),
            is_open: nodes.iter().map(is_open).collect(),
        }
    }

    /// The nodes on which a claim's task would stand as it does on `from`.
    fn open_to(&self, claim: &Claim, from: usize) -> Vec<usize> {
        let constraints = &claim.terms.constraints;
        let admits = |node: &usize| {
            self.is_open[*node]
                && self.nodes[*node].owner == self.nodes[from].owner
                // A task without GPUs would be in the way of those that need them.
                && (self.has_devices[from] || !self.has_devices[*node])
                && constraints.admit(&self.labels[*node])
                && (constraints.spread.iter()).all(|it| self.labels[*node].contains_key(&it.label))
        };
        (0..self.nodes.len()).filter(admits).collect()
    }
}
