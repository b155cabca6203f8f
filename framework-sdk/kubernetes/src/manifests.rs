//! Generates the manifests that a cluster needs: the framework's ServiceAccount and RBAC rules, and
//! the kube-scheduler's configuration.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mete_client::security::pki;
use mete_client::security::wire::MemberKind;
use serde_json::{Value, json};

const ACCOUNT: &str = "mete";
pub(crate) const NAMESPACE: &str = "kube-system";

/// The framework's RBAC rules: API group, resource and verbs.
pub(crate) const RIGHTS: &[(&str, &str, &[&str])] = &[
    (
        "",
        "nodes",
        &["get", "list", "watch", "create", "patch", "delete"],
    ),
    ("", "nodes/status", &["patch"]),
    // Pod affinity can select namespaces by label.
    ("", "namespaces", &["list", "watch"]),
    ("", "pods", &["get", "list", "watch", "delete"]),
    ("", "pods/status", &["patch"]),
    ("", "pods/binding", &["create"]),
    ("", "pods/eviction", &["create"]),
    (
        "coordination.k8s.io",
        "leases",
        &["get", "create", "patch", "update"],
    ),
    ("", "resourcequotas", &["get", "create", "patch"]),
    // What pods are given: files, variables, logins, tokens.
    ("", "configmaps", &["get"]),
    ("", "secrets", &["get"]),
    ("", "services", &["get", "list"]),
    ("", "serviceaccounts/token", &["create"]),
    ("events.k8s.io", "events", &["create", "patch"]),
    ("node.k8s.io", "runtimeclasses", &["get"]),
    ("certificates.k8s.io", "clustertrustbundles", &["list"]),
    ("", "serviceaccounts", &["get"]),
    (
        "certificates.k8s.io",
        "podcertificaterequests",
        &["get", "create"],
    ),
    // Devices; a choice of the scheduler that could not be granted is taken back.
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
    // Who may ask a node for logs and sessions, and who may call the extender.
    ("authorization.k8s.io", "subjectaccessreviews", &["create"]),
];

/// The objects for `kubectl apply`, in their order.
#[must_use]
pub fn objects() -> Vec<Value> {
    let rules = RIGHTS.iter().map(|(group, resource, verbs)| {
        json!({ "apiGroups": [group], "resources": [resource], "verbs": verbs })
    });
    let rules: Vec<Value> = rules.collect();
    let access = "rbac.authorization.k8s.io";
    vec![
        json!({
            "apiVersion": "v1",
            "kind": "ServiceAccount",
            "metadata": { "name": ACCOUNT, "namespace": NAMESPACE },
        }),
        json!({
            "apiVersion": format!("{access}/v1"),
            "kind": "ClusterRole",
            "metadata": { "name": ACCOUNT },
            "rules": rules,
        }),
        json!({
            "apiVersion": format!("{access}/v1"),
            "kind": "ClusterRoleBinding",
            "metadata": { "name": ACCOUNT },
            "roleRef": { "apiGroup": access, "kind": "ClusterRole", "name": ACCOUNT },
            "subjects": [{ "kind": "ServiceAccount", "name": ACCOUNT, "namespace": NAMESPACE }],
        }),
    ]
}

/// The configuration for the kube-scheduler's `--config`; `extender` is where the framework
/// listens, `http://host:port`, and `kubeconfig` the file with the scheduler's own credentials.
#[must_use]
pub fn scheduler(extender: &str, kubeconfig: &str) -> Value {
    json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": { "kubeconfig": kubeconfig },
        "extenders": [{
            "urlPrefix": extender,
            "filterVerb": "filter",
            "prioritizeVerb": "prioritize",
            "bindVerb": "bind",
            "weight": 1,
            "nodeCacheCapable": true,
            // Skipping the extender would bind pods without a grant.
            "ignorable": false,
            "httpTimeout": "30s",
        }],
    })
}

/// Adds TLS to a [`scheduler`] configuration. `authority` is mete's CA as PEM; `certificate` and
/// `key` are the paths of the scheduler's Kubernetes client certificate.
pub fn add_tls(scheduler: &mut Value, authority: &str, certificate: &str, key: &str) {
    // `enableHTTPS` is left out: all it does is to skip verification if the CA is missing.
    scheduler["extenders"][0]["tlsConfig"] = json!({
        "serverName": pki::server_name(MemberKind::Framework),
        "caData": STANDARD.encode(authority),
        "certFile": certificate,
        "keyFile": key,
    });
}
