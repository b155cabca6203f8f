//! Shows each node's tasks to Kubernetes as two idle pods with their CPU and memory requests.
//!
//! The pod for owned tasks has a high priority. The one for borrowed tasks has a low one, so the
//! cluster's scheduler preempts it if no other node has room, also while mete is down. The masters then
//! find the node overcommitted, and evict borrowed work.
//!
//! Only schedulers may count them: a kubelet that did would reject a pod whose Binding crosses a growth.
//! So a placeholder is admitted without requests, and then frozen by a label for which its kubelet
//! defers every resize. Schedulers count a deferred resize in full.
//!
//! A kubelet that restarts rejects a frozen pod. An admission policy refuses that status, so the pod
//! goes on counting until it has a successor.

mod object;
mod plan;
mod size;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use kube::api::{DeleteParams, ListParams, Patch, PatchParams, PostParams};
use kube::{Api, ResourceExt as _};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

pub(super) use self::object::{Tier, is_frozen};
use self::plan::{Observed, Planner, Step};
use self::size::Size;
use super::KubeletBackend;
use super::admission::{Usage, allocatable};
use super::filter::pair;
use super::needs::Needs;
use crate::error::Refusal;
use crate::manifests::SYSTEM_NAMESPACE;
use crate::placement::node_accepts;
use crate::pod::Accounted;
use crate::pod::fields::{is_waiting, node_of};
use crate::shared::Shared;
use crate::util::{delete_params, ignore_stale};

/// Minimum and maximum time between two passes.
const INTERVAL: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));

/// After each write, the next pass waits this much longer. That allows 50 writes a second.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

/// Writes in one pass, so that they follow recent sizes.
const MAX_WRITES: usize = 50;

const MAX_CONCURRENT: usize = 8;
/// The interval between two searches for placeholders that a kubelet has rejected.
const DEAD_INTERVAL: Duration = Duration::from_secs(10);

/// How long a bind lets another scheduler go first. Freed room wakes both at the same moment, and the
/// kubelet would reject the later pod.
const COMPETING_POD_WAIT: Duration = Duration::from_secs(2);

/// The results of the last pass, by Node name.
#[derive(Debug, Default)]
struct Published {
    shown: HashMap<String, Size>,
    drain_graces: HashMap<String, Duration>,
}

#[derive(Debug, Default)]
pub(super) struct Placeholders {
    /// Locked after the usage.
    published: Mutex<Published>,
    /// The nodes whose owned placeholder has been evicted since the last pass.
    evicted: Mutex<HashSet<String>>,
    changed: Notify,
}

impl Placeholders {
    pub(super) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Records an eviction. Without a grace period, the pod can be gone before the next pass.
    pub(super) fn observe(&self, pod: &Pod) {
        let mut conditions = pod.status.iter().flat_map(|it| &it.conditions).flatten();
        if Tier::of(pod) == Some(Tier::Owned)
            && conditions.any(|it| it.reason.as_deref() == Some("EvictionByEvictionAPI"))
        {
            self.evicted.lock().extend(node_of(pod).map(str::to_owned));
        }
    }

    /// The time that a node's tasks get, if its placeholder has been evicted.
    pub(super) fn drain_grace(&self, node: &str) -> Option<Duration> {
        self.published.lock().drain_graces.get(node).copied()
    }
}

/// What a Node's other pods leave for placeholders.
fn room(node: &Node, usage: &Usage) -> Size {
    let name = node.metadata.name.as_deref().unwrap_or_default();
    Size::of(|it| Some(allocatable(node, it)?.saturating_sub(usage.requested(name, it).all)))
}

/// Lets another scheduler go first that may want the same room. Fails if it has taken what `pod` needs.
pub(super) async fn until_room(
    backend: &KubeletBackend,
    name: &str,
    pod: &Pod,
) -> Result<(), Refusal> {
    let (shared, needs) = (&backend.shared, Needs::of(&backend.shared, pod)?);
    let (requests, started_at) = (&needs.requests, Instant::now());
    loop {
        let (node, room) = {
            let (capacity, usage) = (shared.capacity.lock(), backend.usage.lock());
            let Ok((node, paired)) = pair(shared, &capacity, name) else {
                return Ok(());
            };
            // The pod is counted on the node already.
            let own = |resource: &str| requests.get(resource).copied().unwrap_or(0);
            needs.admit(&node, &paired.agent, |it| {
                usage.requested(name, it).all.saturating_sub(own(it))
            })?;
            let room = room(&node, &usage);
            (node, room)
        };
        let shown = backend
            .placeholders
            .published
            .lock()
            .shown
            .get(name)
            .copied();
        let is_contested = |shown| {
            has_competing_pod(
                shared,
                &node,
                requests.clone().into(),
                room.with(shown, u64::saturating_sub),
            )
        };
        if !shown.is_some_and(is_contested) || started_at.elapsed() >= COMPETING_POD_WAIT {
            return Ok(());
        }
        backend.placeholders.wake();
        sleep(INTERVAL.0).await;
    }
}

/// Whether a pod of another scheduler waits for the room that a bind of this size takes.
fn has_competing_pod(shared: &Shared, node: &Node, own: Size, left: Size) -> bool {
    let pods = shared.pods.lock();
    let mut others = pods
        .pods()
        .values()
        .filter(|it| is_waiting(it) && !shared.is_ours(it));
    others.any(|it| {
        plan::desired(it).competes_with(own, left)
            && it
                .spec
                .as_ref()
                .is_some_and(|spec| node_accepts(node, spec))
    })
}

pub(super) async fn run(backend: &KubeletBackend) {
    let shared = &backend.shared;
    shared.until_ready().await;
    let (mut planners, mut dead, mut listed) = (HashMap::new(), HashSet::new(), Instant::now());
    loop {
        if listed.elapsed() > DEAD_INTERVAL && shared.config.placeholders.is_some() {
            (dead, listed) = (find_dead(shared).await, Instant::now());
        }
        let steps = plan(backend, &mut planners, &dead);
        if !steps.is_empty() {
            backend.placeholders.wake();
        }
        let pause = WRITE_PAUSE * u32::try_from(steps.len()).unwrap_or(u32::MAX);
        let writes = stream::iter(steps).map(|(node, step)| async move {
            let error = Box::pin(write(shared, &node, step)).await.err()?;
            tracing::warn!(%error, node = node.name_any(), "cannot update a placeholder; retrying");
            Some(node.name_any())
        });
        let failed: Vec<_> = writes.buffer_unordered(MAX_CONCURRENT).collect().await;
        let pause = if failed.iter().any(Option::is_some) {
            pause.max(INTERVAL.1)
        } else {
            pause
        };
        for node in failed.into_iter().flatten() {
            planners
                .entry(node)
                .or_default()
                .note_rejection(Instant::now());
        }
        sleep(pause.max(INTERVAL.0)).await;
        let _or_periodic = timeout(INTERVAL.1, backend.placeholders.changed.notified()).await;
    }
}

/// The UIDs of the placeholders that a restarted kubelet has rejected. Only its events say so.
async fn find_dead(shared: &Shared) -> HashSet<String> {
    let events = Api::<Event>::namespaced(shared.client.clone(), SYSTEM_NAMESPACE);
    let rejections = ListParams::default().fields("reason=PodOSSelectorNodeLabelDoesNotMatch");
    let found = Box::pin(events.list(&rejections)).await;
    let found =
        found.inspect_err(|error| tracing::debug!(%error, "cannot list the placeholders' events"));
    found
        .into_iter()
        .flatten()
        .filter_map(|it| it.involved_object.uid)
        .collect()
}

/// The parts of [`Observed`] that come from the pod cache.
#[derive(Default)]
struct NodePods {
    placeholders: Vec<Arc<Pod>>,
    nominated: Size,
}

fn pods_by_node(shared: &Shared) -> BTreeMap<String, NodePods> {
    let mut nodes: BTreeMap<_, NodePods> = BTreeMap::new();
    for pod in shared.pods.lock().pods().values() {
        let nominated = pod
            .status
            .as_ref()
            .and_then(|it| it.nominated_node_name.as_ref());
        if let Some((_, node)) = Tier::of(pod).zip(node_of(pod)) {
            nodes
                .entry(node.to_owned())
                .or_default()
                .placeholders
                .push(Arc::clone(pod));
        } else if shared.config.placeholders.is_none() {
            // Only leftover placeholders matter.
        } else if let Some(node) = nominated.filter(|_| is_waiting(pod) && !shared.is_ours(pod)) {
            let sum = &mut nodes.entry(node.clone()).or_default().nominated;
            *sum = sum.with(Accounted::requests(pod).into(), u64::saturating_add);
        }
    }
    nodes
}

/// Plans for all nodes. Those whose placeholders hide free room go first.
fn plan(
    backend: &KubeletBackend,
    planners: &mut HashMap<String, Planner>,
    dead: &HashSet<String>,
) -> Vec<(Arc<Node>, Step)> {
    let (shared, now) = (&backend.shared, Instant::now());
    let mut pods = pods_by_node(shared);
    let is_needed = shared.config.placeholders.is_some() || !pods.is_empty();
    let watched = shared.watched.get().filter(|_| is_needed);
    let (mut steps, mut later, mut published) = (Vec::new(), Vec::new(), Published::default());
    let mut before = std::mem::take(planners);
    let evicted = std::mem::take(&mut *backend.placeholders.evicted.lock());
    let usage = backend.usage.lock();
    for node in watched.map(|it| it.nodes()).unwrap_or_default() {
        let name = node.name_any();
        let own = pods.remove(&name).unwrap_or_default();
        let agent = backend.paired.get(&name);
        let observed = Observed {
            pods: &own.placeholders,
            agent: (agent.as_deref())
                .filter(|it| it.task_usage.is_some() && shared.config.placeholders.is_some()),
            is_cordoned: node.spec.as_ref().and_then(|it| it.unschedulable) == Some(true),
            room: room(&node, &usage),
            nominated: own.nominated,
            dead,
        };
        let mut planner = before.remove(&name).unwrap_or_default();
        if evicted.contains(&name) {
            planner.note_eviction(now);
        }
        let plan = planner.plan(&observed, now);
        let is_in_the_way = !plan.shown.fits(observed.room);
        let queue = if is_in_the_way {
            &mut steps
        } else {
            &mut later
        };
        queue.extend(plan.steps.into_iter().map(|it| (Arc::clone(&node), it)));
        published
            .drain_graces
            .extend(plan.drain_grace.map(|it| (name.clone(), it)));
        published.shown.insert(name.clone(), plan.shown);
        planners.insert(name, planner);
    }
    *backend.placeholders.published.lock() = published;
    drop(usage);
    steps.into_iter().chain(later).take(MAX_WRITES).collect()
}

async fn write(shared: &Shared, node: &Node, step: Step) -> kube::Result<()> {
    let pods = shared.pods_in(SYSTEM_NAMESPACE);
    let written = match (step, &shared.config.placeholders) {
        (Step::Create(tier), Some(image)) => {
            let pod = object::build(node, tier, image, shared.config.cordon_grace);
            let pod = pod.map_err(kube::Error::SerdeError)?;
            pods.create(&PostParams::default(), &pod).await?
        }
        (Step::Create(..), None) => return Ok(()),
        (Step::Mark(pod, has_tasks), _) => {
            let patch = Patch::Merge(object::marks(has_tasks));
            pods.patch_status(&pod.name_any(), &PatchParams::default(), &patch)
                .await?
        }
        (Step::Resize(pod, size), _) => {
            let patch = json!({ "spec": { "containers": [object::sized_container(size)] } });
            let (name, patch) = (pod.name_any(), Patch::Strategic(patch));
            let params = PatchParams::default();
            pods.patch_subresource("resize", &name, &params, &patch)
                .await?
        }
        (Step::Delete(pod), _) => return delete(shared, &pod).await,
    };
    shared.pods.lock().store(&written);
    Ok(())
}

/// Removes the object at once. No process of value runs in it.
async fn delete(shared: &Shared, pod: &Pod) -> kube::Result<()> {
    let params = DeleteParams {
        grace_period_seconds: Some(0),
        ..delete_params(pod.uid())
    };
    let pods = shared.pods_in(SYSTEM_NAMESPACE);
    ignore_stale(pods.delete(&pod.name_any(), &params).await)
}
