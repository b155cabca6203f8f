//! Treats the pods of a Job, or of a similar object, as one workload.
//!
//! Before a pod is scheduled, what its owners decide is written on it: its queue, the owner to suspend
//! and the one whose pods start together. Everything else then needs only the pod, also after a restart.

mod suspend;

use std::ops::IndexMut as _;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Code;
use serde_json::json;

pub(crate) use self::suspend::{Preemption, resume, spare_retry};
use crate::config::{Config, Mode};
use crate::error::Refusal;
use crate::owners::{GANG, MAX_AGE, QUEUE_LABELS, controller_of, queue_label, queue_of};
use crate::patch::patch_pod;
use crate::pod::annotation;
use crate::pod::fields::{namespace_and_name, uid_of};
use crate::shared::Shared;

/// Pod annotation: its topmost owner that can be suspended, or else its own, as `KIND/NAME`.
const WORKLOAD: &str = "mete/workload";
/// More owners than these would be a cycle.
const MAX_DEPTH: usize = 4;

/// Whether a pod's owners decide something that is not written on it yet.
fn lacks_annotations(config: &Config, pod: &Pod) -> bool {
    config.mode == Mode::Kubelet
        && annotation(pod, WORKLOAD).is_none()
        && controller_of(&pod.metadata).is_some_and(|(kind, _)| {
            config.keeps_jobs_whole() && !kind.suspend.is_empty()
                || !config.queues_of(namespace_and_name(pod).0).is_empty()
        })
}

/// Why a pending pod's role or gang is not known.
pub(crate) fn check(shared: &Shared, pod: &Pod) -> Result<(), Refusal> {
    if lacks_annotations(&shared.config, pod) {
        return Err(Refusal::new(
            Code::Busy,
            "the pod's owner has not been read yet",
        ));
    }
    let (config, namespace) = (&shared.config, namespace_and_name(pod).0);
    let unknown = queue_of(config, pod).filter(|it| config.queue_role(namespace, it).is_none());
    unknown.map_or(Ok(()), |queue| {
        Err(Refusal::new(
            Code::NotFound,
            unknown_queue(config, namespace, queue),
        ))
    })
}

fn unknown_queue(config: &Config, namespace: &str, queue: &str) -> String {
    let names = Vec::from_iter(config.queues_of(namespace)).join(", ");
    let names = if names.is_empty() { "none" } else { &names };
    format!("namespace {namespace} has no queue {queue}; it has {names}")
}

/// Writes on a pending pod what its owners decide. Returns the changed pod.
pub(crate) async fn annotate(shared: &Shared, pod: &Pod) -> Result<Option<Arc<Pod>>, Refusal> {
    // A user may correct the owner's queue at any time.
    let is_wrong = annotation(pod, WORKLOAD).is_some() && check(shared, pod).is_err();
    if is_wrong {
        shared.queue.add_after(uid_of(pod), MAX_AGE);
    } else if !lacks_annotations(&shared.config, pod) {
        return Ok(None);
    }
    let (namespace, mut metadata) = (namespace_and_name(pod).0, pod.metadata.clone());
    let (mut annotations, mut size) = (json!({}), 0);
    for _ in 0..MAX_DEPTH {
        let Some((kind, owner)) = controller_of(&metadata) else {
            break;
        };
        let name = format!("{}/{}", kind.name, owner.name);
        if !kind.suspend.is_empty() || annotations[WORKLOAD].is_null() {
            annotations[WORKLOAD] = name.as_str().into();
        }
        let unread = |why| {
            Refusal::new(
                Code::Busy,
                format!("cannot read {name}: {why}; see `mete kube check`"),
            )
        };
        let Some(object) = shared
            .owners
            .read(&shared.client, namespace, (kind, owner))
            .await
            .map_err(unread)?
        else {
            break;
        };
        if let Some(queue) = queue_label(&shared.config, &object.metadata) {
            annotations[QUEUE_LABELS[0]] = queue.into();
        }
        let size_of = kind.size(&object).transpose();
        if let Some(own) =
            size_of.map_err(|why| Refusal::new(Code::Invalid, format!("{name}: {why}")))?
        {
            (annotations[GANG], size) = (name.into(), own);
        }
        metadata = object.metadata.clone();
    }
    // A single pod starts sooner without the gang controller.
    if size <= 1 || !shared.config.keeps_jobs_whole() {
        annotations[GANG].take();
    }
    // A null removes the queue of an owner that has lost its label.
    if is_wrong
        && annotations.index_mut(QUEUE_LABELS[0]).as_str() == annotation(pod, QUEUE_LABELS[0])
    {
        return Ok(None);
    }
    let patched = patch_pod(shared, pod, annotations, json!({})).await;
    patched.map_err(|why| Refusal::new(Code::Busy, format!("cannot annotate the pod: {why}")))?;
    Ok(shared.pods.get(uid_of(pod)))
}
