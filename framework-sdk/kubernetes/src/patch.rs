//! Patches a pod's status and annotations, and stores the result in the pod cache.

use k8s_openapi::api::core::v1::Pod;
use kube::api::{Patch, PatchParams};
use serde_json::{Value, json};

use crate::pod::fields::namespace_and_name;
use crate::shared::Shared;

/// Patches a pod's status, unless the pod was deleted or replaced.
///
/// # Errors
/// The API server refused the patch.
pub(crate) async fn patch_status(shared: &Shared, pod: &Pod, status: Value) -> Result<(), String> {
    patch_pod(shared, pod, json!({}), status).await
}

/// As [`patch_status`], and also sets annotations. A null value removes one.
pub(crate) async fn patch_pod(
    shared: &Shared,
    pod: &Pod,
    annotations: Value,
    status: Value,
) -> Result<(), String> {
    let (namespace, name) = namespace_and_name(pod);
    let metadata = json!({ "uid": pod.metadata.uid, "annotations": annotations });
    let patch = json!({ "metadata": metadata, "status": status });
    let pods = shared.pods_in(namespace);
    let patch = Patch::Strategic(&patch);
    let written = pods
        .patch_status(name, &PatchParams::default(), &patch)
        .await;
    match written {
        Ok(pod) => {
            shared.pods.lock().store(&pod);
            Ok(())
        }
        Err(kube::Error::Api(response)) if response.code == 404 => Ok(()),
        Err(error) => {
            let is_conflict = matches!(&error, kube::Error::Api(response) if response.code == 409);
            let found = pods
                .get_opt(name)
                .await
                .map_err(|error| error.to_string())?;
            let is_other = found.is_none_or(|found| found.metadata.uid != pod.metadata.uid);
            if is_conflict && is_other {
                return Ok(());
            }
            Err(error.to_string())
        }
    }
}
