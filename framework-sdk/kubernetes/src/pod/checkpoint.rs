//! Reads from a pod's annotations when it saves its state.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::jiff;
use mete_sdk::model::Timestamp;
use mete_sdk::model::task::Checkpoint;

use super::annotation;

const CHECKPOINT: &str = "mete/checkpoint";
const SAVED: &str = "mete/saved";

/// When the pod saves its state.
pub(crate) fn of(pod: &Pod) -> Result<Option<Checkpoint>, String> {
    let parsed = annotation(pod, CHECKPOINT).map(str::parse).transpose();
    parsed.map_err(|why| format!("the annotation {CHECKPOINT} has no effect: {why}"))
}

/// When it last did.
pub(crate) fn saved_at(pod: &Pod) -> Result<Option<Timestamp>, String> {
    let parse = |text: &str| {
        let at: jiff::Timestamp = text.trim().parse().ok()?;
        at.as_millisecond().try_into().ok().map(Timestamp)
    };
    let invalid = || {
        format!(
            "the annotation {SAVED} has no effect: expected a time such as 2026-07-01T08:00:00Z"
        )
    };
    annotation(pod, SAVED)
        .map(|it| parse(it).ok_or_else(invalid))
        .transpose()
}
