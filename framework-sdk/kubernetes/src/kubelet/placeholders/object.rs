//! Builds and recognizes placeholder pods.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::size::Size;
use crate::config::PlaceholderImage;
use crate::kubelet::admission::{CPU, allocatable};
use crate::manifests::{PLACEHOLDER_CLASSES, SYSTEM_NAMESPACE, security_context};

const LABEL: &str = "mete/placeholder";
const CONTAINER: &str = "tasks";
/// A kubelet admits neither a pod nor its resize while this label differs from its own system.
const SYSTEM: (&str, &str) = ("kubernetes.io/os", "none");
const DO_NOT_DISRUPT: &str = "karpenter.sh/do-not-disrupt";
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

/// The part of a placeholder's grace period in which evicted tasks are killed and reported.
pub(super) const STOP_TIME: Duration = Duration::from_secs(30);

/// Which tasks a placeholder stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::kubelet) enum Tier {
    Owned,
    Borrowed,
}

impl Tier {
    pub(super) const ALL: [Self; 2] = [Self::Owned, Self::Borrowed];

    fn name(self) -> &'static str {
        match self {
            Self::Owned => "owned",
            Self::Borrowed => "borrowed",
        }
    }

    /// `None` if the pod is no placeholder. Users cannot create pods in the system namespace.
    pub(in crate::kubelet) fn of(pod: &Pod) -> Option<Self> {
        let is_system = pod.metadata.namespace.as_deref() == Some(SYSTEM_NAMESPACE);
        let label = pod.labels().get(LABEL).filter(|_| is_system)?;
        Self::ALL.into_iter().find(|it| it.name() == label)
    }
}

/// Whether a placeholder's kubelet goes on counting it as empty, whatever it requests.
pub(in crate::kubelet) fn is_frozen(pod: &Pod) -> bool {
    pod.labels().get(SYSTEM.0).is_some_and(|it| it == SYSTEM.1)
}

/// Whether a placeholder tells autoscalers to keep its node.
pub(super) fn holds_node(pod: &Pod) -> bool {
    pod.annotations().contains_key(DO_NOT_DISRUPT)
}

/// The patch that freezes an admitted placeholder, and says whether its node has tasks.
pub(super) fn marks(has_tasks: bool) -> Value {
    let annotations = json!({ DO_NOT_DISRUPT: has_tasks.then_some("true"), SAFE_TO_EVICT: (!has_tasks).to_string() });
    json!({ "metadata": { "labels": { SYSTEM.0: SYSTEM.1 }, "annotations": annotations } })
}

/// A container with these requests. As a patch, it resizes a placeholder.
pub(super) fn sized_container(size: Size) -> Value {
    let requests = json!({ "cpu": format!("{}m", size.cpu), "memory": size.memory.to_string() });
    json!({ "name": CONTAINER, "resources": { "requests": requests } })
}

/// A new placeholder, which requests nothing. `drain_grace` is the time that tasks get in a drain.
pub(super) fn build(
    node: &Node,
    tier: Tier,
    image: &PlaceholderImage,
    drain_grace: Duration,
) -> serde_json::Result<Pod> {
    let mut container = sized_container(Size::default());
    // Without any request or limit the pod would be BestEffort, which no resize may change.
    let cpu = allocatable(node, CPU).unwrap_or(0);
    container["resources"]["limits"] = json!({ "cpu": format!("{cpu}m") });
    container["image"] = image.name.clone().into();
    container["imagePullPolicy"] = "IfNotPresent".into();
    container["args"] = image.args.clone().into();
    container["securityContext"] = security_context();
    let [(owned, _), (borrowed, _)] = PLACEHOLDER_CLASSES;
    let (class, grace) = match tier {
        Tier::Owned => (owned, drain_grace.saturating_add(STOP_TIME).as_secs()),
        Tier::Borrowed => (borrowed, 0),
    };
    if grace > 0 {
        // `kubectl drain` waits for the pod, which stays until the framework deletes it.
        container["lifecycle"] = json!({ "preStop": { "sleep": { "seconds": grace } } });
    }
    // `kubectl drain` refuses a pod that has no controller.
    let owner = json!({
        "apiVersion": "v1", "kind": "Node", "name": node.name_any(), "uid": node.uid(), "controller": true,
    });
    let pull_secrets = image.pull_secret.iter().map(|name| json!({ "name": name }));
    serde_json::from_value(json!({
        "metadata": {
            "generateName": format!("{}-tasks-", tier.name()),
            "labels": { LABEL: tier.name() },
            "ownerReferences": [owner],
        },
        "spec": {
            "nodeName": node.name_any(),
            "priorityClassName": class,
            "terminationGracePeriodSeconds": grace,
            "tolerations": [{ "operator": "Exists" }],
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "dnsPolicy": "Default",
            "imagePullSecrets": pull_secrets.collect::<Vec<_>>(),
            "containers": [container],
        },
    }))
}
