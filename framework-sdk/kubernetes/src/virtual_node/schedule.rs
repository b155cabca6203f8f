//! Filters virtual nodes for a pod, binds it and builds its launch. Other nodes always pass the
//! filter, and pods are bound to them without a grant.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::node::v1::RuntimeClass;
use kube::Api;
use mete_sdk::model::task::NODE_OVERHEAD;
use mete_sdk::{Code, Launch, RunId};

use super::{VirtualBackend, advertised};
use crate::backend::{BindRequest, FilterResult};
use crate::bind::{
    NODE_CRITICAL, commit, is_node_critical, post_granted, post_without_grant, unbound_pod,
};
use crate::config::Config;
use crate::dra::own_shape;
use crate::error::Refusal;
use crate::pod;
use crate::pod_group::refuse_on_virtual_nodes;
use crate::shared::Shared;

const NO_LEADER: &str = "NO_LEADER: no master has reported free resources recently";

/// Why no virtual node can run a pod, regardless of free resources.
pub(super) fn unsupported(config: &Config, pod: &Pod) -> Option<Refusal> {
    pod::unsupported(pod)
        .or_else(|| refuse_on_virtual_nodes(pod))
        .or_else(|| pod::forbidden_sysctls(pod, &config.allowed_sysctls))
}

pub(super) async fn filter<'a>(
    backend: &VirtualBackend,
    pod: &Pod,
    names: Vec<&'a str>,
) -> FilterResult<'a> {
    let shared = &backend.shared;
    let mut response = FilterResult::default();
    if let Some(node) = names.iter().find(|name| shared.nodes.contains(name)) {
        advertised::discover(backend, pod, node).await;
    }
    let shape = own_shape(shared, pod).map_err(|why| Refusal::new(Code::Invalid, why));
    let shape = shape.and_then(|shape| unsupported(&shared.config, pod).map_or(Ok(shape), Err));
    let is_fresh = shared.capacity.is_fresh();
    let unfit_nodes = shape.map(|shape| shared.capacity.lock().unfit_nodes(&names, &shape));
    for name in names {
        let obstacle = match unfit_nodes.as_ref().map(|it| it.get(name)) {
            Ok(None) if is_fresh => None,
            _ if !shared.nodes.contains(name) => None,
            Ok(None) => Some((&mut response.failed_nodes, NO_LEADER.to_owned())),
            Ok(Some(obstacle)) => Some((&mut response.failed_nodes, obstacle.to_string())),
            Err(why) => Some((&mut response.failed_and_unresolvable_nodes, why.to_string())),
        };
        match obstacle {
            Some((failed, why)) => drop(failed.insert(name, why)),
            None => response.node_names.push(name),
        }
    }
    response
}

pub(super) async fn bind(backend: &VirtualBackend, request: &BindRequest) -> Result<(), Refusal> {
    let shared = &backend.shared;
    let _guard = shared.grants.lock(&request.uid).await;
    let Some(pod) = unbound_pod(shared, request).await? else {
        return Ok(());
    };
    if !shared.nodes.contains(&request.node) {
        return post_without_grant(shared, request).await;
    }
    let run = commit(backend, &pod, &request.node).await?;
    post_granted(shared, &pod, request, &run).await
}

/// Builds the launch for a pod on a node.
pub(super) async fn build_launch(
    backend: &VirtualBackend,
    pod: &Pod,
    run: &RunId,
    node: &str,
) -> Result<Launch, Refusal> {
    let shared = &backend.shared;
    let node_info = backend.node_info(node);
    let node_info = node_info.ok_or_else(|| {
        Refusal::new(
            Code::Busy,
            "the framework has no agent registered for the node",
        )
    })?;
    pod::forbidden_sysctls(pod, &shared.config.allowed_sysctls).map_or(Ok(()), Err)?;
    let mut task = pod::task_of(pod, &node_info).map_err(pod::refusal)?;
    if let Some(group) = &mut task.run.containers {
        group.handler = handler_of(shared, pod).await?;
    }
    task.run.preemption_cost = Some(shared.cost_of(pod, None));
    let mut launch = Launch::new(run.clone(), Arc::new(task.run));
    if is_node_critical(pod) {
        launch
            .labels
            .insert(NODE_OVERHEAD.to_owned(), NODE_CRITICAL.to_owned());
    }
    Ok(launch)
}

/// The runtime handler of the pod's RuntimeClass; empty for the default.
async fn handler_of(shared: &Shared, pod: &Pod) -> Result<String, Refusal> {
    let class = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.runtime_class_name.as_ref());
    let Some(name) = class.filter(|name| !name.is_empty()) else {
        return Ok(String::new());
    };
    let classes: Api<RuntimeClass> = Api::all(shared.client.clone());
    let read_error =
        |error: kube::Error| Refusal::new(Code::Busy, format!("RuntimeClass {name}: {error}"));
    let gone = || Refusal::new(Code::NotFound, format!("RuntimeClass {name} not found"));
    let class = classes.get_opt(name).await.map_err(read_error)?;
    Ok(class.ok_or_else(gone)?.handler)
}
