//! The interface through which the core calls the backend of the configured mode.
//!
//! A backend owns its mode's state and loops, on top of [`Shared`]. The rules that [`Shared`] itself
//! needs are in the backend's [`PodPolicy`](crate::shared::PodPolicy).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use k8s_openapi::api::core::v1::{Node, Pod};
use mete_sdk::{FreeAgent, Launch, RunId, Shape};
use serde::Serialize;

use crate::error::Refusal;
use crate::evict::Evictions;
use crate::placement::Cluster;
use crate::shared::Shared;
use crate::why::Known;

/// The scheduler's filter request.
#[derive(Debug)]
pub(crate) struct FilterRequest<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) names: Vec<&'a str>,
    /// The pod has `spec.workloadRef`, which [`Pod`] cannot represent.
    pub(crate) has_workload_ref: bool,
}

/// The scheduler's `ExtenderFilterResult`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct FilterResult<'a> {
    pub(crate) node_names: Vec<&'a str>,
    pub(crate) failed_nodes: BTreeMap<&'a str, String>,
    pub(crate) failed_and_unresolvable_nodes: BTreeMap<&'a str, String>,
    pub(crate) error: String,
}

/// The scheduler's bind request.
#[derive(Clone, Debug)]
pub(crate) struct BindRequest {
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) uid: String,
    pub(crate) node: String,
}

/// One way to run pods.
pub(crate) trait Backend: Send + Sync + 'static {
    fn shared(&self) -> &Arc<Shared>;

    /// The name of an agent's Node; `None` if the agent takes no pods.
    fn node_name(&self, agent: &FreeAgent) -> Option<String>;

    // Lifecycle

    /// Runs the backend's controllers forever. One of them calls [`Shared::mark_ready`].
    fn run(self: Arc<Self>) -> LocalBoxFuture<'static, ()>;

    /// Sends heartbeats, in a task that the controllers cannot delay.
    fn heartbeat(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Removes the backend's Kubernetes objects after the framework was torn down.
    fn tear_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    // Events

    /// The session has connected, and its runs are loaded.
    fn on_connected(&self) {}

    fn on_disconnected(&self, _evictions: &mut Evictions) {}

    /// New offers are in the capacity view.
    fn on_offers(&self) {}

    fn on_run_ended(&self) {}

    /// The watch has changed or removed a cached pod, which is queued next.
    fn on_pod_changed(&self, _uid: &str) {}

    /// The watch has delivered a virtual Node, still with its managed fields.
    fn on_virtual_node(&self, _node: &Node) {}

    // The extender

    fn filter<'a>(&'a self, request: FilterRequest<'a>) -> BoxFuture<'a, FilterResult<'a>>;

    /// Scores nodes from 0 to 10 for a pod of this shape.
    fn scores<'a>(&self, names: Vec<&'a str>, shape: &Shape) -> Vec<(&'a str, u32)>;

    fn bind<'a>(&'a self, request: &'a BindRequest) -> BoxFuture<'a, Result<(), Refusal>>;

    /// The part of `mete why pod` that follows from the pod's object.
    fn describe(&self, pod: &Pod) -> Known;

    // The steps of a grant, in order

    /// Runs before the pod's shape is computed.
    fn prepare_grant<'a>(&'a self, _pod: &'a Pod, _node: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(async {})
    }

    fn build_launch<'a>(
        &'a self,
        pod: &'a Pod,
        run: &'a RunId,
        node: &'a str,
    ) -> BoxFuture<'a, Result<Launch, Refusal>>;

    /// The pod's resources are reserved in the capacity view, and its grant is sent next.
    fn on_reserved(&self, _uid: &str) {}

    // Claims

    /// Whether a pod needs a claim and a grant although it is already bound.
    fn needs_admission(&self, _pod: &Pod) -> bool {
        false
    }

    /// Whether a pod without a run counts towards the claim of equal pods.
    fn is_claimable(&self, pod: &Pod) -> bool;

    /// Adjusts which nodes of a snapshot can take pods.
    fn scope<'a>(&self, cluster: Cluster<'a>) -> Cluster<'a> {
        cluster
    }

    /// Drops the nodes where preemption cannot help these equal pods, and returns an upper bound on
    /// how many of them could be admitted.
    fn limit_claim(&self, _uids: &[&str], _nodes: &mut BTreeSet<&str>) -> usize {
        usize::MAX
    }

    /// Whether a pod has preempted others, so that its claim needs a backfill reservation at once.
    fn is_nominated(&self, _uid: &str) -> bool {
        false
    }

    /// Whether demand is fully known after a restart, so that other claims may be withdrawn.
    fn has_recovered(&self) -> bool {
        true
    }
}
