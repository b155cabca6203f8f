//! Generates the manifests that a cluster needs: permissions, the kube-scheduler's configuration
//! and, to share nodes with kubelets, an admission policy and a Deployment.

pub(crate) mod access;
mod admission;
mod installed;
mod workload;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use mete_client::security::pki;
use mete_client::security::wire::MemberKind;
use serde_json::{Value, json};

pub use self::admission::Admission;
pub use self::installed::{Installed, scheduler_image};
pub use self::workload::Workload;
pub(crate) use self::workload::{REPLICA_SELECTOR, security_context};
use crate::config::{Config, Mode};

/// The namespace of the installation in kubelet mode.
pub const SYSTEM_NAMESPACE: &str = "mete-system";
/// The name of the ServiceAccount, the Deployment and the admission policy.
pub(crate) const NAME: &str = "mete";
/// The group, version and kind of the custom resource that says what the limits of a namespace's role
/// leave, as `RESOURCE=AMOUNT,…`.
pub(crate) const HEADROOM: (&str, &str, &str) = ("quota.mete", "v1", "Headroom");
/// The webhook's routes.
pub(crate) const JOBS_PATH: &str = "/jobs";
pub(crate) const GPUS_PATH: &str = "/gpus";
/// Where device plugins register with the kubelet, and with the agent.
pub(crate) const KUBELET_PLUGINS: &str = "/var/lib/kubelet/device-plugins";
pub(crate) const AGENT_PLUGINS: &str = "/var/lib/kubelet/mete/device-plugins";
pub(crate) const TOKEN_SECRET: &str = "mete-token";
pub(crate) const CREDENTIALS_SECRET: &str = "mete-credentials";
pub(crate) const WEBHOOK_SECRET: &str = "mete-webhook";
/// The name of the webhook, which the API server's errors contain.
pub(crate) const WEBHOOK_NAME: &str = "scheduler.mete-system.svc";
/// The port on which the pods serve the webhook.
pub const WEBHOOK_PORT: u16 = 7447;

/// The PriorityClasses of the placeholders for owned and for borrowed tasks. The first is below the
/// system's classes, for which a kubelet would evict pods. A pod without a class preempts the second.
pub(crate) const PLACEHOLDER_CLASSES: [(&str, i32); 2] = [
    ("mete-owned-tasks", 1_000_000_000),
    ("mete-borrowed-tasks", -1),
];

/// The namespace of the framework's account and Lease.
pub(crate) fn namespace(mode: Mode) -> &'static str {
    match mode {
        Mode::Virtual => "kube-system",
        Mode::Kubelet => SYSTEM_NAMESPACE,
    }
}

/// The objects for virtual nodes, in the order for `kubectl apply`.
#[must_use]
pub fn objects() -> Vec<Value> {
    access::objects(Mode::Virtual, false)
}

/// The objects for sharing nodes with kubelets. Without a `workload`, the framework and its
/// scheduler run outside the cluster.
#[must_use]
pub fn kubelet(config: &Config, admission: Admission, workload: Option<&Workload>) -> Vec<Value> {
    let labels = json!({ "pod-security.kubernetes.io/enforce": "restricted" });
    let metadata = json!({ "name": SYSTEM_NAMESPACE, "labels": labels });
    let mut objects =
        vec![json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata })];
    objects.extend(access::objects(Mode::Kubelet, config.webhook));
    objects.extend(PLACEHOLDER_CLASSES.map(|(name, value)| {
        json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": { "name": name },
            "value": value, "preemptionPolicy": "Never",
        })
    }));
    objects.extend(workload.into_iter().flat_map(|it| it.objects(config)));
    objects.extend(admission.objects(config));
    objects
}

/// The part of the validating policy's message by which `mete kube check` recognizes it. Installed
/// policies contain it, so it must not change.
pub(crate) fn scheduler_field(scheduler: &str) -> String {
    format!("schedulerName: {scheduler}")
}

/// The name of the Lease by which the replicas of a scheduler elect their leader.
pub(crate) fn scheduler_lease(scheduler: &str) -> String {
    format!("scheduler-{scheduler}")
}

/// Gives a [`scheduler`] configuration its own name and Lease, to coexist with the default one.
pub fn rename(scheduler: &mut Value, name: &str, mode: Mode) {
    scheduler["profiles"] = json!([{ "schedulerName": name }]);
    scheduler["leaderElection"] = json!({
        "leaderElect": true,
        "resourceNamespace": namespace(mode),
        "resourceName": scheduler_lease(name),
    });
}

/// The configuration of mete's own scheduler in a cluster with kubelets. An empty `kubeconfig`
/// selects the pod's ServiceAccount.
#[must_use]
pub fn second_scheduler(extender: &str, kubeconfig: &str, name: &str) -> Value {
    let mut configuration = scheduler(extender, kubeconfig);
    rename(&mut configuration, name, Mode::Kubelet);
    // The extender must also see full nodes, since mete can preempt on them.
    let without = |plugin: &str| json!({ "disabled": [{ "name": plugin }] });
    configuration["profiles"][0]["plugins"] = json!({
        "multiPoint": without("DefaultPreemption"),
        "preFilter": without("NodeResourcesFit"),
        "filter": without("NodeResourcesFit"),
    });
    configuration["percentageOfNodesToScore"] = 100.into();
    // Reclaimed resources are idle until the pod's next attempt.
    configuration["podInitialBackoffSeconds"] = 1.into();
    configuration["podMaxBackoffSeconds"] = 2.into();
    configuration["clientConnection"]["qps"] = 200.into();
    configuration["clientConnection"]["burst"] = 400.into();
    configuration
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
