//! Connects kubelet mode to the core.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use k8s_openapi::api::core::v1::Pod;
use mete_proto::kubelet::NODE_LABEL;
use mete_sdk::model::ClassPath;
use mete_sdk::{FreeAgent, Launch, RunId, Shape};

use super::{KubeletBackend, bind, filter, pods};
use crate::backend::{Backend, BindRequest, FilterRequest, FilterResult};
use crate::config::Config;
use crate::error::Refusal;
use crate::evict::Evictions;
use crate::placement::Cluster;
use crate::pod::fields::{is_waiting, uid_of};
use crate::pod::{Accounted, Obstacle};
use crate::shared::{PodPolicy, Shared};
use crate::why::{self, Known};

pub(super) struct Policy;

impl PodPolicy for Policy {
    fn agent_label(&self) -> &'static str {
        NODE_LABEL
    }

    fn shape_of(&self, config: &Config, pod: &Pod) -> Result<Shape, Obstacle> {
        Accounted::new(pod, pods::may_pin(config, pod)).shape()
    }

    fn uses_default_role(&self, config: &Config, pod: &Pod) -> bool {
        pods::is_overhead(config, pod)
    }

    fn is_advertised(&self, _class: &ClassPath) -> bool {
        true
    }

    /// A kubelet has already chosen an admitted pod's devices, and its agent has withdrawn them.
    fn has_devices(&self, pod: &Pod) -> bool {
        pod.status
            .as_ref()
            .is_some_and(|it| it.start_time.is_some())
    }

    fn is_evictable(&self, pod: &Pod) -> bool {
        !pods::is_node_bound(pod)
    }

    /// A kubelet knows only the pod's grace period.
    fn shortens_grace_period(&self) -> bool {
        true
    }
}

impl Backend for KubeletBackend {
    fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn node_name(&self, agent: &FreeAgent) -> Option<String> {
        agent.labels.get(NODE_LABEL).cloned()
    }

    fn run(self: Arc<Self>) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move { super::run(&self).await })
    }

    /// Pods come and go while the framework or the masters are down.
    fn on_connected(&self) {
        for uid in self.shared.runs.uids() {
            self.shared.queue.add(uid);
        }
    }

    /// The next stream repeats the open notices, but not a cancellation.
    fn on_disconnected(&self, evictions: &mut Evictions) {
        *evictions = Evictions::default();
    }

    fn on_offers(&self) {
        self.gangs.offered();
    }

    fn on_run_ended(&self) {
        self.shared.capacity.request_refresh();
    }

    fn on_pod_changed(&self, uid: &str) {
        let pod = self.shared.pods.get(uid);
        self.usage.lock().update(uid, pod.as_deref());
        if let Some(pod) = &pod {
            self.placeholders.observe(pod);
        }
        if !pod.as_deref().is_some_and(is_waiting) {
            self.refused.forget(uid);
            self.pending.forget(uid);
            self.volumes.forget(uid);
        }
    }

    fn filter<'a>(&'a self, request: FilterRequest<'a>) -> BoxFuture<'a, FilterResult<'a>> {
        Box::pin(filter::filter(self, request))
    }

    fn scores<'a>(&self, names: Vec<&'a str>, shape: &Shape) -> Vec<(&'a str, u32)> {
        filter::scores(&self.shared, names, shape)
    }

    fn bind<'a>(&'a self, request: &'a BindRequest) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(bind::bind(self, request))
    }

    fn describe(&self, pod: &Pod) -> Known {
        why::describe(pod, self.shared.config.scheduler_name(), false)
    }

    fn build_launch<'a>(
        &'a self,
        pod: &'a Pod,
        run: &'a RunId,
        node: &'a str,
    ) -> BoxFuture<'a, Result<Launch, Refusal>> {
        Box::pin(bind::build_launch(&self.shared, pod, run, node))
    }

    fn on_reserved(&self, uid: &str) {
        self.pending.release(uid);
    }

    fn is_claimable(&self, pod: &Pod) -> bool {
        !self.gangs.holds(pod)
            && self.refused.get(uid_of(pod)).is_none()
            && crate::workload::check(&self.shared, pod).is_ok()
    }

    fn scope<'a>(&self, cluster: Cluster<'a>) -> Cluster<'a> {
        cluster.of_kubelets()
    }

    fn limit_claim(&self, uids: &[&str], nodes: &mut BTreeSet<&str>) -> usize {
        let slots = filter::slots(self, uids);
        nodes.retain(|node| slots.contains_key(*node));
        let total = slots.into_values().fold(0, u64::saturating_add);
        usize::try_from(total).unwrap_or(usize::MAX)
    }

    fn is_nominated(&self, uid: &str) -> bool {
        self.nominations.contains(uid)
    }

    fn has_recovered(&self) -> bool {
        self.has_recovered.load(Ordering::Acquire)
    }
}
