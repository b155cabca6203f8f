//! Decides how a pod counts in the ledger: as overhead or as its role's work, pinned or not.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt as _;
use mete_proto::kubelet::NODE_LABEL;
use mete_sdk::model::task::NODE_OVERHEAD;
use mete_sdk::{Launch, RunId};

use crate::bind::{NODE_CRITICAL, is_node_critical};
use crate::config::Config;
use crate::pod::fields::{ATTEMPT, is_copy, namespace_and_name, node_of};
use crate::pod::{Accounted, annotation};
use crate::shared::Shared;

/// The kubelet's UID of the static pod that this one mirrors.
pub(super) fn static_uid(pod: &Pod) -> Option<&str> {
    annotation(pod, "kubernetes.io/config.mirror")
}

/// Whether a pod belongs to its node, so that evicting it would only restart it there.
pub(crate) fn is_node_bound(pod: &Pod) -> bool {
    let mut owners = pod.owner_references().iter();
    static_uid(pod).is_some()
        || owners.any(|it| it.controller == Some(true) && it.kind == "DaemonSet")
}

/// Whether a pod is overhead of its node, which no quota preempts.
pub(crate) fn is_overhead(config: &Config, pod: &Pod) -> bool {
    let is_unmapped = config.mapped_role(namespace_and_name(pod).0).is_none();
    is_node_bound(pod) || is_node_critical(pod) || (is_unmapped && !config.schedules(pod))
}

/// Whether a pod can get exclusive cores. One that others placed must ask by annotation, so that
/// installing mete moves no running pod.
pub(crate) fn may_pin(config: &Config, pod: &Pod) -> bool {
    let is_placed_by_mete =
        node_of(pod).is_none() || (annotation(pod, ATTEMPT).is_some() && !is_copy(pod));
    !is_overhead(config, pod) && (is_placed_by_mete || Accounted::asks_for_cores(pod))
}

/// The launch that accounts for a pod on a node.
pub(crate) fn launch_of(
    shared: &Shared,
    pod: &Pod,
    run: &RunId,
    node: &str,
    may_pin: bool,
) -> Launch {
    let mut task = Accounted::new(pod, may_pin).task();
    if let Some(group) = &mut task.containers {
        for container in group.init.iter_mut().chain(&mut group.containers) {
            container.devices.retain(|want| !shared.is_advertised(want));
        }
    }
    let (namespace, name) = namespace_and_name(pod);
    crate::pod::set_name(&mut task, namespace, name);
    task.pod.uid = static_uid(pod).map(str::to_owned);
    task.preemption_cost = Some(shared.cost_of(pod, None));
    task.labels.insert(NODE_LABEL.to_owned(), node.to_owned());
    let mut launch = Launch::new(run.clone(), Arc::new(task));
    // A new session gets only the labels of the launch.
    launch.labels.clone_from(&launch.spec.labels);
    if is_overhead(&shared.config, pod) {
        let kind = if is_node_critical(pod) {
            NODE_CRITICAL
        } else {
            "pod"
        };
        launch
            .labels
            .insert(NODE_OVERHEAD.to_owned(), kind.to_owned());
    }
    launch
}
