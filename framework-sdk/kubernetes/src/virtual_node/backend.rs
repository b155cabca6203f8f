//! Connects virtual nodes to the core.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::{BoxFuture, LocalBoxFuture};
use k8s_openapi::api::core::v1::{Node, Pod};
use mete_sdk::model::ClassPath;
use mete_sdk::model::container::RUNTIME;
use mete_sdk::{FreeAgent, Launch, RunId, Shape};
use parking_lot::Mutex;

use super::{VirtualBackend, advertised, controller, nodes, schedule};
use crate::backend::{Backend, BindRequest, FilterRequest, FilterResult};
use crate::capacity::virtual_node_name;
use crate::config::Config;
use crate::error::Refusal;
use crate::pod::fields::{ended_attempt, has_run, is_finished, node_of};
use crate::pod::{Obstacle, shape_of};
use crate::shared::{PodPolicy, Shared};
use crate::why::{self, Known};

#[derive(Default)]
pub(super) struct Policy {
    /// Extended resources that others have advertised on our nodes.
    advertised: Mutex<BTreeSet<ClassPath>>,
}

impl Policy {
    /// Records an advertised resource, and returns whether it is new.
    pub(super) fn advertise(&self, class: ClassPath) -> bool {
        self.advertised.lock().insert(class)
    }
}

impl PodPolicy for Policy {
    fn agent_label(&self) -> &'static str {
        RUNTIME
    }

    fn shape_of(&self, _config: &Config, pod: &Pod) -> Result<Shape, Obstacle> {
        shape_of(pod)
    }

    fn uses_default_role(&self, _config: &Config, _pod: &Pod) -> bool {
        false
    }

    fn is_advertised(&self, class: &ClassPath) -> bool {
        self.advertised.lock().contains(class)
    }

    fn has_devices(&self, _pod: &Pod) -> bool {
        false
    }

    fn is_evictable(&self, _pod: &Pod) -> bool {
        true
    }

    /// An agent enforces the deadline itself.
    fn shortens_grace_period(&self) -> bool {
        false
    }
}

impl Backend for VirtualBackend {
    fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    fn node_name(&self, agent: &FreeAgent) -> Option<String> {
        let has_runtime = agent.labels.contains_key(RUNTIME);
        has_runtime.then(|| virtual_node_name(&agent.node, agent.agent))
    }

    fn run(self: Arc<Self>) -> LocalBoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(
                Box::pin(nodes::run(&self)),
                Box::pin(controller::run(&self))
            );
        })
    }

    fn heartbeat(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.leases.run(&self.shared.client))
    }

    fn tear_down(&self) -> BoxFuture<'_, ()> {
        Box::pin(nodes::remove_all(self))
    }

    fn on_virtual_node(&self, node: &Node) {
        advertised::record(self, node);
    }

    fn filter<'a>(&'a self, request: FilterRequest<'a>) -> BoxFuture<'a, FilterResult<'a>> {
        Box::pin(schedule::filter(self, request.pod, request.names))
    }

    fn scores<'a>(&self, names: Vec<&'a str>, shape: &Shape) -> Vec<(&'a str, u32)> {
        self.shared.capacity.lock().scores(names, shape)
    }

    fn bind<'a>(&'a self, request: &'a BindRequest) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(schedule::bind(self, request))
    }

    fn describe(&self, pod: &Pod) -> Known {
        why::describe(pod, self.shared.config.scheduler_name(), true)
    }

    fn prepare_grant<'a>(&'a self, pod: &'a Pod, node: &'a str) -> BoxFuture<'a, ()> {
        Box::pin(advertised::discover(self, pod, node))
    }

    fn build_launch<'a>(
        &'a self,
        pod: &'a Pod,
        run: &'a RunId,
        node: &'a str,
    ) -> BoxFuture<'a, Result<Launch, Refusal>> {
        Box::pin(schedule::build_launch(self, pod, run, node))
    }

    /// Others have bound the pod to one of our nodes, or its node has rebooted.
    fn needs_admission(&self, pod: &Pod) -> bool {
        let is_on_own_node = node_of(pod).is_some_and(|node| self.shared.nodes.contains(node));
        let is_terminating = pod.metadata.deletion_timestamp.is_some() || is_finished(pod);
        is_on_own_node && !is_terminating && (!has_run(pod) || ended_attempt(pod).is_some())
    }

    /// The filter reports why an unsupported pod cannot run.
    fn is_claimable(&self, pod: &Pod) -> bool {
        schedule::unsupported(&self.shared.config, pod).is_none()
    }
}
