//! The Deployment: two pods, each with a kube-scheduler and the framework as its
//! [sidecar](crate::sidecar).

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mete_client::security::JoinToken;
use serde_json::{Value, json};

use super::{
    CREDENTIALS_SECRET, NAME, SYSTEM_NAMESPACE, TOKEN_SECRET, WEBHOOK_PORT, WEBHOOK_SECRET,
    second_scheduler,
};
use crate::config::Config;
use crate::util::hash;

pub(crate) const REPLICA_SELECTOR: &str = "app.kubernetes.io/name=mete";
pub(super) const FRAMEWORK: &str = "framework";
pub(super) const SCHEDULER: &str = "scheduler";

const EXTENDER: &str = "127.0.0.1:7446";
const METRICS_PORT: u16 = 7456;
const PRIORITY_CLASS: &str = "system-cluster-critical";

/// What differs between installations.
#[derive(Clone, Debug)]
pub struct Workload {
    /// mete's image.
    pub image: String,
    /// An image with `kube-scheduler` on its path.
    pub scheduler_image: String,
    /// The Secret with the registry login.
    pub pull_secret: Option<String>,
    /// The framework's settings. They are part of the pod, so a rollout that fails leaves the old
    /// pods with the old ones.
    pub variables: BTreeMap<String, String>,
    /// The token with which the pods enrol.
    pub token: Option<JoinToken>,
}

impl Workload {
    pub(super) fn objects(&self, config: &Config) -> Vec<Value> {
        let object = |version: &str, kind: &str, name: &str, field: &str, value: Value| {
            let metadata = json!({ "name": name, "namespace": SYSTEM_NAMESPACE });
            json!({ "apiVersion": version, "kind": kind, "metadata": metadata, field: value })
        };
        let configuration = format!(
            "{:#}\n",
            second_scheduler(&format!("http://{EXTENDER}"), "", config.scheduler_name())
        );
        let token_id = self.token.as_ref().map(JoinToken::id).unwrap_or_default();
        let annotations = json!({
            "kubectl.kubernetes.io/default-container": FRAMEWORK,
            // Both are read only at the start, so a change must replace the pods.
            "mete/inputs": format!("fnv-{:016x}", hash(&format!("{configuration}{token_id}"))),
        });
        let labels = json!({ "app.kubernetes.io/name": NAME });
        let selector = json!({ "matchLabels": labels });
        let deployment = json!({
            "replicas": 2,
            // A scheduler that exits at its start stops the rollout.
            "minReadySeconds": 5,
            "selector": selector,
            "template": { "metadata": { "labels": labels, "annotations": annotations }, "spec": self.pod(&selector, config.webhook) },
        });
        let budget = json!({ "maxUnavailable": 1, "unhealthyPodEvictionPolicy": "AlwaysAllow", "selector": selector });
        // Some clusters admit this class only in namespaces with a quota for it.
        let scope =
            json!({ "scopeName": "PriorityClass", "operator": "In", "values": [PRIORITY_CLASS] });
        let quota =
            json!({ "hard": { "pods": "100" }, "scopeSelector": { "matchExpressions": [scope] } });
        let token = self
            .token
            .iter()
            .map(|it| json!({ "token": STANDARD.encode(it.to_string()) }));
        let token = token.map(|data| object("v1", "Secret", TOKEN_SECRET, "data", data));
        // Pods of an earlier release lack the named port, and so get no calls.
        let ports = json!([{ "port": 443, "targetPort": "webhook" }]);
        let service = json!({ "selector": labels, "ports": ports });
        let webhook = [
            object("v1", "Secret", WEBHOOK_SECRET, "type", "Opaque".into()),
            object("v1", "Service", NAME, "spec", service),
        ];
        token
            .chain(webhook.into_iter().filter(|_| config.webhook))
            .chain([
                // The pods fill it. Applying it again keeps what they wrote.
                object("v1", "Secret", CREDENTIALS_SECRET, "type", "Opaque".into()),
                object("v1", "ResourceQuota", "critical-pods", "spec", quota),
                object(
                    "v1",
                    "ConfigMap",
                    SCHEDULER,
                    "data",
                    json!({ "config.json": configuration }),
                ),
                object("policy/v1", "PodDisruptionBudget", NAME, "spec", budget),
                object("apps/v1", "Deployment", NAME, "spec", deployment),
            ])
            .collect()
    }

    fn pod(&self, replicas: &Value, has_webhook: bool) -> Value {
        let mut scheduler = container(SCHEDULER, &self.scheduler_image);
        scheduler["command"] = json!([
            "kube-scheduler",
            "--config=/etc/scheduler/config.json",
            "--secure-port=0"
        ]);
        scheduler["volumeMounts"] = json!([{ "name": SCHEDULER, "mountPath": "/etc/scheduler" }]);
        // This probes the framework: if that dies, the kubelet stops the scheduler, which then
        // releases its Lease.
        scheduler["livenessProbe"] = probe("/healthz", 5, 3);
        let anti_affinity = json!({
            "topologyKey": "kubernetes.io/hostname",
            "labelSelector": replicas,
            "matchLabelKeys": ["pod-template-hash"],
        });
        let pull_secrets: Vec<_> = self
            .pull_secret
            .iter()
            .map(|name| json!({ "name": name }))
            .collect();
        json!({
            "serviceAccountName": NAME,
            "priorityClassName": PRIORITY_CLASS,
            // The node's resolver, since the cluster's DNS pods may be waiting for mete.
            "dnsPolicy": "Default",
            "enableServiceLinks": false,
            "imagePullSecrets": pull_secrets,
            "nodeSelector": { "kubernetes.io/os": "linux" },
            "tolerations": [
                { "key": "node-role.kubernetes.io/control-plane", "operator": "Exists" },
                { "key": "CriticalAddonsOnly", "operator": "Exists" },
            ],
            "affinity": { "podAntiAffinity": {
                "preferredDuringSchedulingIgnoredDuringExecution": [{ "weight": 100, "podAffinityTerm": anti_affinity }],
            }},
            "initContainers": [self.framework(has_webhook)],
            "containers": [scheduler],
            "volumes": [
                { "name": SCHEDULER, "configMap": { "name": SCHEDULER } },
            ],
        })
    }

    /// As a sidecar container, it is ready before the scheduler starts, and stops after it.
    fn framework(&self, has_webhook: bool) -> Value {
        let mut framework = container(FRAMEWORK, &self.image);
        let variables = self.variables.iter();
        framework["env"] = variables
            .map(|(name, value)| json!({ "name": name, "value": value }))
            .collect();
        framework["args"] = json!([
            "kube",
            "start",
            "--listen",
            EXTENDER,
            "--metrics",
            format!("0.0.0.0:{METRICS_PORT}")
        ]);
        framework["restartPolicy"] = "Always".into();
        let webhook = has_webhook.then_some(("webhook", WEBHOOK_PORT));
        let ports = [("metrics", METRICS_PORT)].into_iter().chain(webhook);
        framework["ports"] = ports
            .map(|(name, port)| json!({ "name": name, "containerPort": port }))
            .collect();
        framework["startupProbe"] = probe("/readyz", 1, 900);
        framework["readinessProbe"] = probe("/readyz", 3, 3);
        framework["livenessProbe"] = probe("/healthz", 5, 6);
        framework["livenessProbe"]["terminationGracePeriodSeconds"] = 1.into();
        framework
    }
}

fn container(name: &str, image: &str) -> Value {
    json!({
        "name": name,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "resources": { "requests": { "cpu": "100m", "memory": "128Mi" } },
        "securityContext": security_context(),
        "terminationMessagePolicy": "FallbackToLogsOnError",
    })
}

fn probe(path: &str, period: u32, failures: u32) -> Value {
    json!({
        "httpGet": { "path": path, "port": METRICS_PORT },
        "periodSeconds": period,
        "timeoutSeconds": 5,
        "failureThreshold": failures,
    })
}

/// Meets the `restricted` Pod Security Standard.
pub(crate) fn security_context() -> Value {
    json!({
        "runAsNonRoot": true,
        "runAsUser": 65532,
        "runAsGroup": 65532,
        "readOnlyRootFilesystem": true,
        "allowPrivilegeEscalation": false,
        "capabilities": { "drop": ["ALL"] },
        "seccompProfile": { "type": "RuntimeDefault" },
    })
}
