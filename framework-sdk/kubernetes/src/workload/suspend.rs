//! Preempts a workload's pods at no cost in retries.
//!
//! A workload that loses all its running pods is suspended, and resumed once they are gone. Its new
//! pods then wait in mete's queue like any others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DynamicObject, Patch, PatchParams};
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client, Resource as _, ResourceExt as _};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::WORKLOAD;
use crate::owners::{KINDS, Kind, QUEUE_LABELS, controller_of};
use crate::pod::annotation;
use crate::pod::fields::{is_finished, name_of, namespace_and_name, node_of, uid_of};
use crate::shared::Shared;
use crate::util::ignore_stale;

/// Workload annotation: mete has suspended it, and will resume it.
const SUSPENDED: &str = "mete/suspended";
/// The Job controller counts the end of only those pods that have this finalizer.
const TRACKING: &str = "batch.kubernetes.io/job-tracking";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long an operator gets to notice a suspension, if it reports no such condition.
const NOTICE_TIME: Duration = Duration::from_secs(10);
const OVERDUE_SECONDS: i64 = 30;
/// The pause after a failed watch. Most kinds are not installed, but may be later.
const WATCH_RETRY: Duration = Duration::from_secs(15);

fn is_staying(pod: &Pod) -> bool {
    node_of(pod).is_some() && !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
}

fn is_tracked(pod: &Pod) -> bool {
    pod.finalizers().iter().any(|it| it == TRACKING)
}

/// The bound pods of a workload that have not finished.
fn pods_of(shared: &Shared, namespace: &str, workload: &str) -> Vec<Arc<Pod>> {
    let is_own = |pod: &&Arc<Pod>| {
        annotation(pod, WORKLOAD) == Some(workload) && namespace_and_name(pod).0 == namespace
    };
    let cache = shared.pods.lock();
    let own = cache.pods().values().filter(is_own);
    own.filter(|it| node_of(it).is_some() && !is_finished(it))
        .cloned()
        .collect()
}

/// Keeps a pod that is about to be deleted from counting as a failure of its Job. The Job controller
/// does the same when it suspends one.
pub(crate) async fn spare_retry(shared: &Shared, pod: &Pod) {
    if !is_tracked(pod) || !is_staying(pod) {
        return;
    }
    let (namespace, name) = namespace_and_name(pod);
    let mut patch = json!({ "metadata": { "uid": pod.metadata.uid, "$deleteFromPrimitiveList/finalizers": [TRACKING] } });
    // A failure policy judges all of a Job's pods, tracked or not. Without these labels it is none of them.
    if let Some(owner) = controller_of(&pod.metadata)
        && let Ok(Some(job)) = shared.owners.read(&shared.client, namespace, owner).await
        && job.data["spec"]["podFailurePolicy"].is_object()
    {
        let selected = job.data["spec"]["selector"]["matchLabels"]
            .as_object()
            .into_iter()
            .flatten();
        patch["metadata"]["labels"] = Value::Object(
            selected
                .map(|(key, _)| (key.clone(), Value::Null))
                .collect(),
        );
    }
    let patched = shared
        .pods_in(namespace)
        .patch_status(name, &PatchParams::default(), &Patch::Strategic(patch))
        .await;
    if let Err(error) = ignore_stale(patched) {
        tracing::warn!(%error, pod = name_of(pod), "the preemption will cost the pod's Job a retry");
    }
}

/// Sets a workload's field, unless the object has changed since it was read.
async fn set_suspended(
    client: &Client,
    kind: &Kind,
    object: &DynamicObject,
    value: bool,
) -> kube::Result<DynamicObject> {
    let mut patch = kind
        .suspend
        .iter()
        .rfold(Value::from(value), |inner, name| json!({ *name: inner }));
    patch["metadata"] = json!({
        "resourceVersion": object.resource_version(),
        "annotations": { SUSPENDED: value.then_some("for a preemption") },
    });
    let api = kind.api(client, &object.namespace().unwrap_or_default());
    api.patch(
        &object.name_any(),
        &PatchParams::default(),
        &Patch::Merge(patch),
    )
    .await
}

/// The pods that one preemption takes, if they are all that their workload runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Preemption(Vec<Arc<Pod>>);

impl Preemption {
    /// One for each victim that has not begun to stop, by UID.
    pub(crate) fn of(
        shared: &Shared,
        victims: impl Iterator<Item = Arc<Pod>>,
    ) -> BTreeMap<String, Arc<Self>> {
        let mut workloads = BTreeMap::<_, Vec<_>>::new();
        for pod in victims.filter(|it| is_staying(it)) {
            let workload = annotation(&pod, WORKLOAD).filter(|_| shared.config.keeps_jobs_whole());
            let key = workload.map(|it| (namespace_and_name(&pod).0.to_owned(), it.to_owned()));
            workloads.entry(key).or_default().push(pod);
        }
        let mut all = BTreeMap::new();
        for (key, pods) in workloads {
            let is_whole = key.is_some_and(|(namespace, name)| {
                pods_of(shared, &namespace, &name)
                    .iter()
                    .filter(|it| is_staying(it))
                    .count()
                    <= pods.len()
            });
            let whole = Arc::new(Self(if is_whole { pods.clone() } else { Vec::new() }));
            all.extend(
                pods.iter()
                    .map(|it| (uid_of(it).to_owned(), Arc::clone(&whole))),
            );
        }
        all
    }

    /// Whether [`Self::before`] changes anything, which a refused eviction could not undo.
    pub(crate) fn affects(&self, pod: &Pod) -> bool {
        is_tracked(pod) || !self.0.is_empty()
    }

    /// Runs before a victim is deleted. Other controllers than a Job's must know of the suspension by then.
    pub(crate) async fn before(&self, shared: &Shared, pod: &Pod) {
        match is_tracked(pod) {
            true => spare_retry(shared, pod).await,
            false => self.suspend(shared).await,
        }
    }

    /// Runs afterwards. A Job is suspended last, or its controller would delete the pods with a grace
    /// period that no deadline can shorten.
    pub(crate) async fn after(&self, shared: &Shared, pod: &Pod) {
        if !is_tracked(pod) || self.0.last().is_none_or(|last| uid_of(last) != uid_of(pod)) {
            return;
        }
        let stays = |pod: &Arc<Pod>| {
            shared
                .pods
                .get(uid_of(pod))
                .is_some_and(|it| is_staying(&it))
        };
        let deleted = async {
            while self.0.iter().any(stays) {
                sleep(POLL_INTERVAL / 10).await;
            }
        };
        if timeout(NOTICE_TIME, deleted).await.is_ok() {
            self.suspend(shared).await;
        }
    }

    async fn suspend(&self, shared: &Shared) {
        let named = self.0.first().and_then(|pod| {
            let (kind, name) = annotation(pod, WORKLOAD)?.split_once('/')?;
            Some((
                Kind::named(kind).filter(|it| !it.suspend.is_empty())?,
                namespace_and_name(pod).0,
                name,
            ))
        });
        let Some((kind, namespace, name)) = named else {
            return;
        };
        let attempt = || async {
            let object = kind.api(&shared.client, namespace).get(name).await?;
            // One that its user has suspended must stay so.
            if kind.can_suspend(&object) && !kind.is_suspended(&object) {
                set_suspended(&shared.client, kind, &object, true).await?;
            }
            Ok(())
        };
        let mut suspended: kube::Result<()> = attempt().await;
        // Its controller is writing its status at the same time.
        for _ in 0..8 {
            if matches!(&suspended, Err(kube::Error::Api(response)) if response.code == 409) {
                suspended = attempt().await;
            }
        }
        if let Err(error) = ignore_stale(suspended) {
            tracing::warn!(%error, namespace, name, "cannot suspend a {}", kind.name);
        }
    }
}

/// Resumes workloads, forever.
pub(crate) async fn resume(shared: &Shared, client: Client) {
    shared.until_ready().await;
    let kinds = KINDS
        .iter()
        .filter(|it| !it.suspend.is_empty() && shared.config.keeps_jobs_whole());
    futures_util::future::join_all(kinds.map(|kind| Box::pin(resume_kind(shared, &client, kind))))
        .await;
    std::future::pending().await
}

/// The queue of a workload that was created suspended, as Kueue's manifests are.
fn initial_queue<'a>(kind: &Kind, object: &'a DynamicObject) -> Option<&'a String> {
    let is_own_choice =
        controller_of(&object.metadata).is_none_or(|(owner, _)| owner.suspend.is_empty());
    let queue = QUEUE_LABELS.iter().find_map(|it| object.labels().get(*it));
    queue.filter(|_| {
        object.metadata.generation == Some(1) && is_own_choice && kind.is_suspended(object)
    })
}

/// Whether a workload waits for mete to resume it for the first time.
fn is_queued(shared: &Shared, kind: &Kind, object: &DynamicObject) -> bool {
    let role = |queue: &String| {
        shared
            .config
            .queue_role(object.metadata.namespace.as_ref()?, queue)
    };
    initial_queue(kind, object).and_then(role).is_some()
}

/// Says why mete leaves a workload of one of its namespaces suspended.
fn warn_of_unknown_queue(shared: &Shared, kind: &Kind, object: &DynamicObject) {
    let (config, namespace) = (&shared.config, object.namespace().unwrap_or_default());
    let is_metes =
        config.mapped_role(&namespace).is_some() || !config.queues_of(&namespace).is_empty();
    if let Some(queue) = initial_queue(kind, object).filter(|_| is_metes) {
        let text = format!(
            "mete does not resume it: {}",
            super::unknown_queue(config, &namespace, queue)
        );
        shared.publish_on(
            object.object_ref(&kind.resource()),
            ("UnknownQueue", &text),
            true,
        );
    }
}

/// Whether a deleted pod has outlasted its grace period, as one on a lost node does for ever.
fn is_overdue(pod: &Pod) -> bool {
    let due = pod.metadata.deletion_timestamp.as_ref();
    due.is_some_and(|it| it.0.as_second() + OVERDUE_SECONDS < Timestamp::now().as_second())
}

/// Whether its controller has seen the suspension, and its pods are gone.
fn has_stopped(shared: &Shared, kind: &Kind, object: &DynamicObject, since: Instant) -> bool {
    let mut conditions = object.data["status"]["conditions"]
        .as_array()
        .into_iter()
        .flatten();
    let name = format!("{}/{}", kind.name, object.name_any());
    (conditions.any(|it| it["type"] == "Suspended" && it["status"] == "True")
        || since.elapsed() > NOTICE_TIME)
        && pods_of(shared, &object.namespace().unwrap_or_default(), &name)
            .iter()
            .all(|it| is_overdue(it))
}

async fn resume_kind(shared: &Shared, client: &Client, kind: &Kind) {
    let api = Api::<DynamicObject>::all_with(client.clone(), &kind.resource());
    let mut events = watcher::watcher(api, watcher::Config::default()).boxed();
    // By UID, with when each was first seen suspended.
    let mut waiting = BTreeMap::<_, (DynamicObject, Instant)>::new();
    let mut polls = tokio::time::interval(POLL_INTERVAL);
    polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(event) = events.next() => match event {
                Ok(Event::Apply(object) | Event::InitApply(object)) => {
                    let since = waiting.remove(&object.uid()).map_or_else(Instant::now, |it| it.1);
                    if object.annotations().contains_key(SUSPENDED) || is_queued(shared, kind, &object) {
                        waiting.insert(object.uid(), (object, since));
                    } else {
                        warn_of_unknown_queue(shared, kind, &object);
                    }
                }
                Ok(Event::Delete(object)) => drop(waiting.remove(&object.uid())),
                Ok(Event::Init) => waiting.clear(),
                Ok(Event::InitDone) => {}
                Err(error) => {
                    tracing::debug!(%error, "cannot watch {}; retrying", kind.plural);
                    sleep(WATCH_RETRY).await;
                }
            },
            _ = polls.tick(), if !waiting.is_empty() => resume_stopped(shared, kind, &mut waiting).await,
        }
    }
}

async fn resume_stopped(
    shared: &Shared,
    kind: &Kind,
    waiting: &mut BTreeMap<Option<String>, (DynamicObject, Instant)>,
) {
    let is_due = |_: &_, (object, since): &mut (DynamicObject, Instant)| {
        is_queued(shared, kind, object) || has_stopped(shared, kind, object, *since)
    };
    for (uid, entry) in Vec::from_iter(waiting.extract_if(.., is_due)) {
        // After a conflict, the watch brings the newer object.
        if let Err(error) = ignore_stale(set_suspended(&shared.client, kind, &entry.0, false).await)
        {
            tracing::warn!(%error, name = entry.0.name_any(), "cannot resume a {}; retrying", kind.name);
            waiting.insert(uid, entry);
            sleep(NOTICE_TIME / 10).await;
        }
    }
}
