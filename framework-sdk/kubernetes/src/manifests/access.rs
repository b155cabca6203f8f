//! The framework's ServiceAccount and its RBAC rules.

use serde_json::{Value, json};

use super::{
    CREDENTIALS_SECRET, HEADROOM, NAME, SYSTEM_NAMESPACE, TOKEN_SECRET, WEBHOOK_SECRET, namespace,
};
use crate::config::Mode;
use crate::owners::KINDS;

const RBAC: &str = "rbac.authorization.k8s.io";

/// An API group, a resource and verbs.
pub(crate) type Permission = (&'static str, &'static str, &'static [&'static str]);

const COMMON_PERMISSIONS: &[Permission] = &[
    // Pod affinity can select namespaces by label.
    ("", "namespaces", &["list", "watch"]),
    ("", "pods", &["get", "list", "watch", "delete"]),
    ("", "pods/status", &["patch"]),
    ("", "pods/binding", &["create"]),
    ("", "pods/eviction", &["create"]),
    ("events.k8s.io", "events", &["create", "patch"]),
    // DRA devices. An allocation that cannot be granted is cleared.
    (
        "resource.k8s.io",
        "resourceslices",
        &["list", "watch", "create", "patch", "delete"],
    ),
    (
        "resource.k8s.io",
        "deviceclasses",
        &["list", "watch", "create", "patch"],
    ),
    (
        "resource.k8s.io",
        "resourceclaims",
        &["get", "list", "watch"],
    ),
    ("resource.k8s.io", "resourceclaims/status", &["patch"]),
    ("resource.k8s.io", "resourceclaims/binding", &["patch"]),
];

const VIRTUAL_PERMISSIONS: &[Permission] = &[
    (
        "",
        "nodes",
        &["get", "list", "watch", "create", "patch", "delete"],
    ),
    ("", "nodes/status", &["patch"]),
    (
        "coordination.k8s.io",
        "leases",
        &["get", "create", "patch", "update"],
    ),
    ("", "resourcequotas", &["get", "create", "patch"]),
    // Pods' files, variables, registry credentials and tokens.
    ("", "configmaps", &["get"]),
    ("", "secrets", &["get"]),
    ("", "services", &["get", "list"]),
    ("", "serviceaccounts/token", &["create"]),
    ("node.k8s.io", "runtimeclasses", &["get"]),
    ("certificates.k8s.io", "clustertrustbundles", &["list"]),
    ("", "serviceaccounts", &["get"]),
    (
        "certificates.k8s.io",
        "podcertificaterequests",
        &["get", "create"],
    ),
    // Authorizes clients of the kubelet API and the extender.
    ("authorization.k8s.io", "subjectaccessreviews", &["create"]),
];

const KUBELET_PERMISSIONS: &[Permission] = &[
    ("", "nodes", &["get", "list", "watch", "patch"]),
    (
        "",
        "resourcequotas",
        &["get", "list", "create", "patch", "delete"],
    ),
    (HEADROOM.0, "headrooms", &["create", "patch"]),
    ("scheduling.k8s.io", "podgroups", &["get"]),
    ("scheduling.x-k8s.io", "podgroups", &["get"]),
    ("scheduling.volcano.sh", "podgroups", &["get"]),
    ("policy", "poddisruptionbudgets", &["list"]),
];

/// The framework's cluster-wide permissions.
pub(crate) fn permissions_for(mode: Mode) -> impl Iterator<Item = Permission> {
    let own = match mode {
        Mode::Virtual => VIRTUAL_PERMISSIONS,
        Mode::Kubelet => KUBELET_PERMISSIONS,
    };
    let workloads = KINDS
        .iter()
        .filter(move |_| mode == Mode::Kubelet)
        .map(|kind| {
            let verbs: &[&str] = match kind.suspend {
                [] => &["get"],
                _ => &["get", "list", "watch", "patch"],
            };
            (kind.group, kind.plural, verbs)
        });
    own.iter()
        .chain(COMMON_PERMISSIONS)
        .copied()
        .chain(workloads)
}

pub(super) fn objects(mode: Mode, has_webhook: bool) -> Vec<Value> {
    let own = json!({ "name": NAME, "namespace": namespace(mode) });
    let role = |kind: &str, metadata: &Value, rules: Vec<Value>| json!({ "apiVersion": format!("{RBAC}/v1"), "kind": kind, "metadata": metadata, "rules": rules });
    let binding = |kind: &str, metadata: Value, role: &str| {
        json!({
            "apiVersion": format!("{RBAC}/v1"),
            "kind": format!("{kind}Binding"),
            "metadata": metadata,
            "roleRef": { "apiGroup": RBAC, "kind": kind, "name": role },
            "subjects": [{ "kind": "ServiceAccount", "name": NAME, "namespace": namespace(mode) }],
        })
    };
    // The names differ, so that both modes can be installed in one cluster.
    let name = match mode {
        Mode::Virtual => NAME,
        Mode::Kubelet => "mete:framework",
    };
    let mut webhook = rule(&(
        "admissionregistration.k8s.io",
        "mutatingwebhookconfigurations",
        &["get", "update"],
    ));
    webhook["resourceNames"] = json!([NAME]);
    let rules = permissions_for(mode).map(|it| rule(&it));
    let rules = rules.chain(has_webhook.then_some(webhook));
    let mut objects = vec![
        json!({ "apiVersion": "v1", "kind": "ServiceAccount", "metadata": own }),
        role("ClusterRole", &json!({ "name": name }), rules.collect()),
        binding("ClusterRole", json!({ "name": name }), name),
    ];
    if mode == Mode::Kubelet {
        let mut secrets = rule(&("", "secrets", &["get", "update"]));
        secrets["resourceNames"] = json!([CREDENTIALS_SECRET, TOKEN_SECRET, WEBHOOK_SECRET]);
        let leases = rule(&(
            "coordination.k8s.io",
            "leases",
            &["get", "create", "patch", "update"],
        ));
        // For the placeholders.
        let create = rule(&("", "pods", &["create"]));
        let resize = rule(&("", "pods/resize", &["patch"]));
        let events = rule(&("", "events", &["list"]));
        let claims = rule(&("resource.k8s.io", "resourceclaims", &["create", "delete"]));
        objects.extend([
            role(
                "Role",
                &own,
                vec![leases, secrets, create, resize, events, claims],
            ),
            binding("Role", own, NAME),
        ]);
        // The API server keeps these roles current for its own release of the scheduler.
        for role in ["kube-scheduler", "volume-scheduler"] {
            let metadata = json!({ "name": format!("mete:{role}") });
            objects.push(binding("ClusterRole", metadata, &format!("system:{role}")));
        }
        // The client CA, for an extender that serves TLS.
        let metadata = json!({ "name": SYSTEM_NAMESPACE, "namespace": "kube-system" });
        objects.push(binding(
            "Role",
            metadata,
            "extension-apiserver-authentication-reader",
        ));
    }
    objects
}

fn rule((group, resource, verbs): &Permission) -> Value {
    json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs })
}
