//! Names that the agent and the Kubernetes framework agree on when a node also runs a kubelet.
//!
//! The kubelet runs the pods. Each has a run, named after the pod's UID, that the agent accounts
//! for but does not launch. This is a convention between mete's own components, not a public API.

pub mod devices;

use mete_model::TaskSpec;

/// The node label of an agent that is paired with a kubelet. Its value is the Node's name.
pub const NODE_LABEL: &str = "kubelet-node";

/// The node label of a paired agent that can give pods exclusive cores, through NRI.
pub const NRI_LABEL: &str = "kubelet-nri";

/// The label of a framework that shares nodes with kubelets. Its value is the scheduler's name.
pub const SCHEDULER_LABEL: &str = "scheduler";

/// The runtime handler that marks a container group as a pod that the kubelet runs.
pub const HANDLER: &str = mete_model::container::KUBELET_HANDLER;

/// Whether a spec stands for a pod that the kubelet runs.
#[must_use]
pub fn is_pod(spec: &TaskSpec) -> bool {
    let group = spec.containers.as_deref();
    group.is_some_and(|group| group.handler == HANDLER)
}
