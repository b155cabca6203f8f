//! Enters as node overhead the CPU and memory that an agent has beyond its Node's allocatable.
//!
//! The kubelet reserves that part for system daemons. If the masters took it for free, they would
//! offer it to pods that the kubelet cannot admit, instead of preempting for them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mete_proto::kubelet::{HANDLER, NODE_LABEL};
use mete_sdk::model::task::{KubeletGpus, NODE_OVERHEAD};
use mete_sdk::model::{Bytes, Container, ContainerGroup, MilliCpu};
use mete_sdk::{Launch, Resources, TaskSpec};

use super::KubeletBackend;
use super::admission::{CPU, MEMORY, allocatable};
use super::adopt::commit_adopted;
use crate::bind::release;
use crate::capacity::node_of_run;
use crate::error::Refusal;
use crate::orphans::{RESERVATION, is_reservation};
use crate::shared::Shared;
use crate::util::hash;

/// The label of a run that stands for no pod.
const PLACEHOLDER: &str = "mete/placeholder";

const SYNC_INTERVAL: Duration = Duration::from_secs(2);

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    shared.until_ready().await;
    loop {
        let (mut wanted, mut outdated) = (wanted(shared), Vec::new());
        shared.session.for_each_run(|info| {
            let task = info.run.task.as_str();
            if is_reservation(task)
                && !task.starts_with(super::gpus::TASK)
                && !info.phase.is_terminal()
                && wanted.remove(task).is_none()
            {
                outdated.extend(node_of_run(info).map(|node| (info.run.clone(), node)));
            }
        });
        for (run, node) in outdated {
            // An agent that takes no tasks for now keeps its reservation.
            if shared.nodes.contains(&node) || backend.paired.get(&node).is_none() {
                release(shared, &run, "the node's allocatable has changed").await;
            }
        }
        let all = wanted.into_iter().map(|(task, (node, resources))| async move {
            if let Err(why) = reserve(backend, &task, &node, resources, Vec::new()).await {
                tracing::warn!(%why, node, "cannot account for the kubelet's reservation; retrying");
            }
        });
        futures_util::future::join_all(all).await;
        tokio::time::sleep(SYNC_INTERVAL).await;
    }
}

/// Each reservation's node and size, by a task name that depends on both.
fn wanted(shared: &Shared) -> BTreeMap<String, (String, Resources)> {
    let capacity = shared.capacity.lock();
    let all = capacity.nodes().iter().filter_map(|(name, node_capacity)| {
        let (node, total) = (
            shared.watched.get()?.node(name)?,
            &node_capacity.agent.total,
        );
        let cpu = total.cpu.0.saturating_sub(allocatable(&node, CPU)?);
        let memory = total.memory.0.saturating_sub(allocatable(&node, MEMORY)?);
        let key = hash(&format!("{} {cpu} {memory}", node_capacity.agent.agent));
        let resources = Resources {
            cpu: MilliCpu(cpu.max(1)),
            memory: Bytes(memory),
            ..Resources::default()
        };
        (cpu > 0 || memory > 0).then(|| {
            (
                format!("{RESERVATION}-{key:016x}"),
                (name.clone(), resources),
            )
        })
    });
    all.collect()
}

/// Starts a run that stands for no pod, unless it exists. It may describe the Node's `gpus`.
pub(super) async fn reserve(
    backend: &KubeletBackend,
    task: &str,
    node: &str,
    resources: Resources,
    gpus: Vec<KubeletGpus>,
) -> Result<(), Refusal> {
    let shared = &backend.shared;
    let (Some(spot), (run, None)) = (
        backend.paired.spot(node, resources),
        shared.runs.run_of(task)?,
    ) else {
        return Ok(());
    };
    let container = Container {
        name: RESERVATION.to_owned(),
        image: "-".to_owned(),
        ..Container::default()
    };
    let group = ContainerGroup {
        containers: vec![container],
        handler: HANDLER.to_owned(),
        ..ContainerGroup::default()
    };
    let kind = if gpus.is_empty() {
        RESERVATION
    } else {
        super::gpus::TASK
    };
    let mut spec = TaskSpec::containers(RESERVATION, group).run;
    spec.pod.gpus = gpus;
    let mut launch = Launch::new(run, Arc::new(spec));
    let labels = [
        (NODE_LABEL, node),
        (PLACEHOLDER, RESERVATION),
        (NODE_OVERHEAD, kind),
    ];
    launch
        .labels
        .extend(labels.map(|(key, value)| (key.to_owned(), value.to_owned())));
    commit_adopted(shared, shared.default_role(), spot, launch).await
}
