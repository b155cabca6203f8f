//! Enters in the ledger the GPUs that Kubernetes gives out by itself, and charges pods for them.
//!
//! Only the API server knows a Node's labels and ResourceSlices. So each GPU node has an overhead run
//! that describes its GPUs to the agent, which lists them as pod-only devices.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use mete_proto::kubelet::NRI_LABEL;
use mete_sdk::model::quota::Kind;
use mete_sdk::model::task::KubeletGpus;
use mete_sdk::model::{Device, DeviceShare, DeviceWant, MilliCpu, fit_on};
use mete_sdk::{FreeAgent, Resources, RunId, RunInfo, Shape};

use super::KubeletBackend;
use super::reserved::reserve;
use crate::bind::release;
use crate::capacity::{Chosen, Obstacle, node_of_run};
use crate::dra;
use crate::pod::fields::node_of;
use crate::pod::{Accounted, class_of};
use crate::shared::Shared;
use crate::units::{Unit, advertised_gpus, source_of};
use crate::util::hash;

/// The start of those runs' names.
pub(super) const TASK: &str = "kubelet-reserved-gpus";
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Masters and agents of earlier releases drop a description, so one without effect is repeated.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);

/// Completes a description for a node's agent.
fn describe(shared: &Shared, node: &str, agent: &FreeAgent, gpus: &mut KubeletGpus) {
    let mut devices = agent.devices.iter();
    let is_listed = devices.any(|it| !it.id.is_pod_only() && source_of(it) == Some(&gpus.resource));
    // NRI keeps a pod off a task's GPU. It is away whenever the runtime restarts, which must end no sharing.
    if !(shared.config.enforces_gpus()
        && shared.config.shares_gpus_of(node)
        && (is_listed || agent.labels.contains_key(NRI_LABEL)))
    {
        gpus.shared.clear();
    }
    let is_agents = is_listed && dra::gpus::driver_of(&gpus.resource).is_none();
    if is_agents {
        // The Node's count changes with every task.
        gpus.count = 0;
    }
    gpus.is_enforced = shared.config.enforces_gpus();
    // Quotas and jobs may name the class that a resource had in earlier releases.
    gpus.keeps_class = class_of(&gpus.resource).is_ok_and(|class| {
        is_agents && class.is_gpu() && !shared.config.shares_gpus_of(node)
            || shared.roles.has_quota_for(&Kind::Device(class))
    });
}

#[derive(Default)]
struct Controller {
    /// By Node, the hash of its pod-only devices in the last pass.
    listed: HashMap<String, u64>,
    /// By Node, since when its description has had no effect.
    ignored: HashMap<String, Instant>,
}

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    shared.until_ready().await;
    let mut controller = Controller::default();
    loop {
        tokio::time::sleep(SYNC_INTERVAL).await;
        // Without these, a description would be wrong.
        if let Some(stores) = shared
            .dra
            .get()
            .filter(|_| shared.roles.get(shared.default_role()).is_some())
            && stores.slices.wait_until_ready().await.is_ok()
        {
            let slices = stores.slices.state();
            controller
                .pass(backend, dra::gpus::by_node(slices.iter().map(|it| &**it)))
                .await;
        }
    }
}

impl Controller {
    async fn pass(
        &mut self,
        backend: &KubeletBackend,
        mut from_dra: BTreeMap<String, Vec<KubeletGpus>>,
    ) {
        let shared = &backend.shared;
        let mut runs = BTreeMap::<String, Vec<RunId>>::new();
        shared.session.for_each_run(|info| {
            let is_own = info.run.task.as_str().starts_with(TASK) && !info.phase.is_terminal();
            if let Some(node) = is_own.then(|| node_of_run(info)).flatten() {
                runs.entry(node).or_default().push(info.run.clone());
            }
        });
        let nodes = shared.capacity.lock().nodes().clone();
        let claims = shared.dra.get().map(|it| it.claims.state());
        let admin_claims = dra::gpus::admin_claims(&claims.unwrap_or_default());
        let mut starts = Vec::new();
        for (name, agent) in nodes.into_iter().map(|(name, it)| (name, it.agent)) {
            let node = shared.watched.get().and_then(|it| it.node(&name));
            let mut all = node.map(|it| advertised_gpus(&it)).unwrap_or_default();
            all.extend(from_dra.remove(&name).unwrap_or_default());
            all.iter_mut()
                .for_each(|it| describe(shared, &name, &agent, it));
            for gpus in all.iter_mut().filter(|it| !it.shared.is_empty()) {
                // The vendors name each pool after its Node.
                let own = admin_claims.iter().filter(|(pool, _)| *pool == name);
                gpus.admin_claims.extend(own.map(|(_, uid)| uid.clone()));
            }
            self.recount_pods(backend, &name, &agent.devices);

            let task = format!("{TASK}-{:016x}", hash(&format!("{} {all:?}", agent.agent)));
            let mut outdated = runs.remove(&name).unwrap_or_default();
            // The old description goes only after the new one is there, so no GPU is missing in between.
            if !all.is_empty() && outdated.iter().all(|it| it.task.as_str() != task) {
                starts.push((task, name, all));
                continue;
            }
            if !self.is_ignored(&name, &agent.devices, &all) {
                outdated.retain(|it| it.task.as_str() != task);
            }
            for run in outdated.iter().filter(|it| !shared.runs.is_released(it)) {
                release(shared, run, "the node's GPUs have changed").await;
            }
        }
        let starts = starts.into_iter().map(|(task, node, all)| async move {
            let least = Resources {
                cpu: MilliCpu(1),
                ..Resources::default()
            };
            if let Err(why) = reserve(backend, &task, &node, least, all).await {
                tracing::warn!(%why, node, "cannot enter the kubelet's GPUs; retrying");
            }
        });
        futures_util::future::join_all(starts).await;
    }

    /// Whether it is time to repeat a node's description.
    fn is_ignored(&mut self, node: &str, devices: &[Device], all: &[KubeletGpus]) -> bool {
        let is_listed = |gpus: &KubeletGpus| {
            devices
                .iter()
                .any(|it| source_of(it) == Some(&gpus.resource))
        };
        let since = self.ignored.remove(node).unwrap_or_else(Instant::now);
        if all.iter().all(|it| it.count == 0 || is_listed(it)) {
            return false;
        }
        let is_due = since.elapsed() > REPEAT_INTERVAL;
        self.ignored
            .extend((!is_due).then(|| (node.to_owned(), since)));
        is_due
    }

    /// Queues a node's pods if its pod-only devices have changed.
    fn recount_pods(&mut self, backend: &KubeletBackend, node: &str, devices: &[Device]) {
        let listed = hash(&format!(
            "{:?}",
            Vec::from_iter(devices.iter().filter(|it| it.id.is_pod_only()))
        ));
        if self.listed.insert(node.to_owned(), listed) != Some(listed) {
            let uids = backend.usage.lock().pods_on(node);
            uids.into_iter()
                .for_each(|uid| backend.shared.queue.add(uid));
        }
    }
}

/// What a bound pod holds of a node's pod-only `devices`, by source; `None` if that is not known now.
fn held(
    shared: &Shared,
    pod: &Pod,
    granted: &[DeviceShare],
    devices: &[Device],
) -> Option<Vec<(String, DeviceWant)>> {
    // A grant that names GPUs has those of a shared driver already.
    let mut wants = match granted
        .iter()
        .any(|it| it.class.is_gpu() && !it.id.is_pod_only())
    {
        true => Vec::new(),
        false => dra::gpus::held(shared, pod, devices)?,
    };
    for (resource, count) in Accounted::requests(pod) {
        let has_own = granted
            .iter()
            .any(|it| it.id.as_str().starts_with(&format!("{resource}/")));
        let unit = Unit::of(devices.iter().filter(|it| source_of(it) == Some(&resource)));
        if let Some(unit) = unit.filter(|_| !has_own) {
            wants.push((resource, unit.want(u32::try_from(count).ok()?)));
        }
    }
    Some(wants).filter(|it| !it.is_empty())
}

/// Picks the wanted devices from `free`.
fn pick(
    wants: &[(String, DeviceWant)],
    mut free: Resources,
    devices: &[Device],
) -> Result<Resources, Obstacle> {
    let mut picked = Resources::default();
    for (source, want) in wants {
        let mut own = free.clone();
        own.devices.retain(|share| {
            devices
                .iter()
                .any(|it| it.id == share.id && source_of(it) == Some(source))
        });
        let shape = Shape {
            devices: vec![want.clone()],
            ..Shape::default()
        };
        let part = fit_on(&shape, &own, None).map_err(Obstacle::Short)?;
        free.saturating_subtract(&part);
        picked.add(&part);
    }
    Ok(picked)
}

/// The devices that a bound pod's grant should have, if it has others. The new ones are reserved.
///
/// That is so for a pod that mete did not place, that is older than the description, or whose devices
/// are no longer listed.
pub(super) fn recount(
    shared: &Shared,
    pod: &Pod,
    info: &RunInfo,
) -> Result<Option<Vec<DeviceShare>>, Obstacle> {
    let (node, granted) = (node_of(pod).unwrap_or_default(), &info.resources.devices);
    let agent = shared
        .capacity
        .lock()
        .nodes()
        .get(node)
        .map(|it| std::sync::Arc::clone(&it.agent));
    let devices = agent.iter().flat_map(|it| &it.devices);
    let devices = Vec::from_iter(devices.filter(|it| it.id.is_pod_only()).cloned());
    let Some(wants) = (!devices.is_empty())
        .then(|| held(shared, pod, granted, &devices))
        .flatten()
    else {
        return Ok(None);
    };
    let only = |is_pod_only: bool| Resources {
        devices: granted
            .iter()
            .filter(|it| it.id.is_pod_only() == is_pod_only)
            .cloned()
            .collect(),
        ..Resources::default()
    };
    if pick(&wants, only(true), &devices).is_ok() {
        return Ok(None);
    }
    let mut capacity = shared.capacity.lock();
    let mut free = capacity
        .nodes()
        .get(node)
        .ok_or(Obstacle::Unavailable)?
        .available
        .clone();
    free.add(&only(true));
    let mut picked = pick(&wants, free, &devices)?;
    let mut new = picked.clone();
    new.saturating_subtract(&only(true));
    capacity.take(
        None,
        &info.run,
        node,
        &Chosen {
            devices: new.devices,
            ..Chosen::default()
        },
    )?;
    picked.add(&only(false));
    Ok(Some(picked.devices))
}
