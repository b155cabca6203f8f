//! Reviews a pending pod's annotations: warns of unknown ones, and turns off the exclusive cores that
//! a Guaranteed pod has not asked for and cannot have.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use mete_proto::kubelet::NRI_LABEL;
use mete_sdk::Code;
use serde_json::json;

use crate::error::Refusal;
use crate::patch::patch_pod;
use crate::pod::checkpoint;
use crate::pod::fields::uid_of;
use crate::shared::Shared;
use crate::util::PREFIX;

/// With one of these, a pod has decided about its cores.
const FOR_CORES: [&str; 3] = ["exclusive-cores", "smt", "spread"];
const FOR_PLACEMENT: [&str; 6] = [
    "align",
    "gang",
    "gang-size",
    "queue",
    "switches",
    "together",
];
const FOR_PREEMPTION: [&str; 2] = ["checkpoint", "saved"];
/// Those that the framework writes.
const WRITTEN: [&str; 8] = [
    "attempt",
    "granted",
    "ownership",
    "restarts",
    "retry",
    "uid",
    "workload",
    "workload-gang",
];

/// The names of a pod's annotations after mete's prefix.
fn names(pod: &Pod) -> impl Iterator<Item = &str> {
    let keys = pod.annotations().keys();
    keys.filter_map(|it| it.strip_prefix(PREFIX))
}

pub(super) fn warn_of_unknown(shared: &Shared, pod: &Pod) {
    let known = [&FOR_CORES[..], &FOR_PLACEMENT, &FOR_PREEMPTION].concat();
    for text in [checkpoint::of(pod).err(), checkpoint::saved_at(pod).err()]
        .iter()
        .flatten()
    {
        shared.publish_event(pod, ("InvalidAnnotation", text), true);
    }
    for name in names(pod).filter(|it| !known.contains(it) && !WRITTEN.contains(it)) {
        let text = format!(
            "the annotation {PREFIX}{name} has no effect; mete reads {}",
            known.join(", ")
        );
        shared.publish_event(pod, ("UnknownAnnotation", &text), true);
    }
}

/// Annotates a pod that would be pinned only for its QoS class, if that is turned off or none of
/// `nodes` can do it. Returns the changed pod.
pub(super) async fn unpin(
    shared: &Shared,
    pod: &Pod,
    nodes: &[&str],
) -> Result<Option<Arc<Pod>>, Refusal> {
    let is_pinned = shared.shape_of(pod).is_ok_and(|it| it.cores > 0);
    if !is_pinned || names(pod).any(|it| FOR_CORES.contains(&it)) {
        return Ok(None);
    }
    let has_nri = {
        let capacity = shared.capacity.lock();
        let paired = nodes.iter().filter_map(|it| capacity.nodes().get(*it));
        paired
            .map(|it| it.agent.labels.contains_key(NRI_LABEL))
            .max()
    };
    if shared.config.pins_guaranteed && has_nri != Some(false) {
        return Ok(None);
    }
    let annotations = json!({ format!("{PREFIX}exclusive-cores"): "" });
    let patched = patch_pod(shared, pod, annotations, json!({})).await;
    patched.map_err(|why| Refusal::new(Code::Busy, format!("cannot annotate the pod: {why}")))?;
    if shared.config.pins_guaranteed {
        let text = "the pod runs on shared CPUs, because none of its nodes has NRI";
        shared.publish_event(pod, ("NotPinned", text), false);
    }
    Ok(shared.pods.get(uid_of(pod)))
}
