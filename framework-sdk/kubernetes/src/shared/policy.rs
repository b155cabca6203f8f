//! The rules for counting and evicting pods, which each backend defines.

use k8s_openapi::api::core::v1::Pod;
use mete_sdk::Shape;
use mete_sdk::model::ClassPath;

use crate::config::Config;
use crate::pod::Obstacle;

/// Callers may hold any lock of [`Shared`](super::Shared), so a policy has no access to it.
pub(crate) trait PodPolicy: Send + Sync {
    /// The label of the agents that can take pods.
    fn agent_label(&self) -> &'static str;

    /// The resources that a pod requests.
    fn shape_of(&self, config: &Config, pod: &Pod) -> Result<Shape, Obstacle>;

    /// Whether a pod is charged to the default role, whatever its namespace.
    fn uses_default_role(&self, config: &Config, pod: &Pod) -> bool;

    /// Whether Nodes may have this extended resource without an agent providing it.
    fn is_advertised(&self, class: &ClassPath) -> bool;

    /// Whether a pod already has its device plugin devices, so that its grant must omit them.
    fn has_devices(&self, pod: &Pod) -> bool;

    /// Whether a preemption notice evicts this pod.
    fn is_evictable(&self, pod: &Pod) -> bool;

    /// Whether an eviction must shorten the grace period to meet its ticket's deadline.
    fn shortens_grace_period(&self) -> bool;
}
