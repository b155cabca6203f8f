//! The admission policies. They send new pods to mete's scheduler, point the GPU plugin at the agent,
//! refuse pods that bypass mete beyond a limit, and keep placeholders from failing.
//!
//! The API server evaluates a policy by itself, so pods can be created while mete is down. Without
//! mutating policies, a webhook does the same, or else a validating policy refuses the pods.
//!
//! `kubectl apply` deletes nothing, so a policy that is not needed is still there, and matches nothing.

use std::collections::BTreeSet;

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use kube::{Api, Client};
use serde_json::{Value, json};

use super::{
    AGENT_PLUGINS, GPUS_PATH, HEADROOM, JOBS_PATH, KUBELET_PLUGINS, NAME, SYSTEM_NAMESPACE,
    WEBHOOK_NAME, scheduler_field,
};
use crate::config::{Config, DEFAULT_SCHEDULER};
use crate::error::{Error, api_error};
use crate::owners::QUEUE_LABELS;

const GROUP: &str = "admissionregistration.k8s.io";
const MUTATING: &str = "MutatingAdmissionPolicy";
const PODS: (&str, &str) = ("", "pods");
/// An expression for the host path of each of a pod's volumes.
const HOST_PATHS: &str = "object.spec.volumes.map(v, has(v.hostPath) ? v.hostPath.path : '')";

/// The kinds of policy that a cluster gets.
#[derive(Clone, Copy, Debug)]
pub struct Admission {
    /// The API version of the mutating policy, if the cluster serves one.
    mutating: Option<&'static str>,
    /// A validating policy is installed.
    validating: bool,
}

impl Admission {
    /// Asks the API server what it supports.
    ///
    /// # Errors
    /// The API server does not answer, or refuses.
    pub async fn discover(client: &Client) -> Result<Self, Error> {
        let mut mutating = None;
        for version in ["v1beta1", "v1"] {
            match client
                .list_api_group_resources(&format!("{GROUP}/{version}"))
                .await
            {
                Ok(list) if list.resources.iter().any(|it| it.kind == MUTATING) => {
                    mutating = Some(version)
                }
                Ok(_) => {}
                Err(kube::Error::Api(response)) if response.code == 404 => {}
                Err(error) => return Err(api_error(error)),
            }
        }
        // `kubectl apply` deletes nothing, so a policy from before an upgrade must stay current.
        let policies = Api::<ValidatingAdmissionPolicy>::all(client.clone());
        let old = policies.get_metadata_opt(NAME).await.map_err(api_error)?;
        Ok(Self {
            mutating,
            validating: old.is_some(),
        })
    }

    /// Whether a policy can set `schedulerName`.
    #[must_use]
    pub fn sets_scheduler(self) -> bool {
        self.mutating.is_some()
    }

    pub(super) fn objects(self, config: &Config) -> Vec<Value> {
        let (scheduler, mut objects) = (config.scheduler_name(), Vec::new());
        let mutations = mutations(config);
        for Mutation {
            name,
            selection,
            patch,
            ..
        } in mutations.iter().filter(|_| self.mutating.is_some())
        {
            let mut spec = selection.clone();
            spec["reinvocationPolicy"] = "Never".into();
            spec["mutations"] =
                json!([{ "patchType": "JSONPatch", "jsonPatch": { "expression": patch } }]);
            objects.extend(policy(
                (self.mutating.unwrap_or_default(), MUTATING),
                name,
                spec,
                json!({}),
            ));
        }
        if config.webhook {
            objects.push(json!({
                "apiVersion": format!("{GROUP}/v1"), "kind": "MutatingWebhookConfiguration",
                "metadata": { "name": NAME }, "webhooks": mutations.map(Mutation::into_webhook),
            }));
        }
        if self.validating || self.mutating.is_none() && !config.webhook {
            let field = scheduler_field(scheduler);
            let message = format!(
                "mete schedules this namespace: set {field} in the spec of the \
         pod, or of its workload's pod template"
            );
            let mut spec = for_scheduler(config);
            spec["validations"] = json!([{ "expression": "false", "message": message }]);
            objects.extend(refusal(NAME, spec, json!({})));
        }
        objects.extend(limits(scheduler).into_iter().chain(keep_placeholders()));
        objects
    }
}

/// A policy and its binding.
fn policy(
    (version, kind): (&str, &str),
    name: &str,
    spec: Value,
    mut binding: Value,
) -> [Value; 2] {
    binding["policyName"] = name.into();
    [(kind.to_owned(), spec), (format!("{kind}Binding"), binding)].map(|(kind, spec)| {
        json!({ "apiVersion": format!("{GROUP}/{version}"), "kind": kind, "metadata": { "name": name }, "spec": spec })
    })
}

fn refusal(name: &str, spec: Value, mut binding: Value) -> [Value; 2] {
    binding["validationActions"] = json!(["Deny"]);
    policy(("v1", "ValidatingAdmissionPolicy"), name, spec, binding)
}

/// A change to new objects.
struct Mutation {
    name: &'static str,
    /// Where the webhook serves it.
    path: Option<&'static str>,
    selection: Value,
    /// The same change as an expression.
    patch: String,
}

impl Mutation {
    fn into_webhook(self) -> Value {
        let mut service = json!({ "namespace": SYSTEM_NAMESPACE, "name": NAME });
        let mut name = WEBHOOK_NAME.to_owned();
        if let Some(path) = self.path {
            (service["path"], name) = (
                path.into(),
                format!("{}.{name}", path.trim_start_matches('/')),
            );
        }
        let constraints = &self.selection["matchConstraints"];
        json!({
            "name": name, "admissionReviewVersions": ["v1"], "sideEffects": "None", "failurePolicy": "Fail",
            "clientConfig": { "service": service },
            "namespaceSelector": constraints["namespaceSelector"], "rules": constraints["resourceRules"],
            "matchConditions": self.selection["matchConditions"],
        })
    }
}

fn mutations(config: &Config) -> [Mutation; 3] {
    let set =
        |path: &str, value: &str| format!("JSONPatch{{op: 'add', path: {path}, value: '{value}'}}");
    let scheduler = |path| format!("[{}]", set(path, config.scheduler_name()));
    let field = |name| {
        format!(
            "'/spec/volumes/' + string({HOST_PATHS}.indexOf('{KUBELET_PLUGINS}')) + '/hostPath/{name}'"
        )
    };
    let is_unscheduled = format!(
        "object.spec.template.spec.schedulerName in {}",
        replaced(config)
    );
    let is_plugin = format!(
        "object.spec.containers.exists(c, c.name.startsWith('nvidia-device-plugin')) && has(object.spec.volumes) && '{KUBELET_PLUGINS}' in {HOST_PATHS}"
    );
    // A DaemonSet's pod has no `nodeName` yet.
    let is_on_shared_node = format!(
        "object.spec.?affinity.?nodeAffinity.?requiredDuringSchedulingIgnoredDuringExecution.?nodeSelectorTerms.orValue([]).exists(t, t.?matchFields.orValue([]).exists(f, f.values.exists(n, {})))",
        matches("n", config.shared_gpu_nodes.iter().map(String::as_str), "")
    );
    [
        Mutation {
            name: NAME,
            path: None,
            selection: for_scheduler(config),
            patch: scheduler("'/spec/schedulerName'"),
        },
        // In a namespace that has only queues, nothing else would send a labelled Job's pods to mete.
        Mutation {
            name: "mete-jobs",
            path: Some(JOBS_PATH),
            selection: selection(
                ("batch", "jobs"),
                &[
                    ("queued", &is_queued(config)),
                    ("unmapped", &format!("!({})", is_mapped(config))),
                    ("default-scheduler", &is_unscheduled),
                ],
            ),
            patch: scheduler("'/spec/template/spec/schedulerName'"),
        },
        // The GPU operator restores its DaemonSet, but does not look at the pods.
        Mutation {
            name: "mete-gpus",
            path: Some(GPUS_PATH),
            selection: selection(
                PODS,
                &[("plugin", &is_plugin), ("shared-node", &is_on_shared_node)],
            ),
            patch: format!(
                "[{}, {}]",
                set(&field("path"), AGENT_PLUGINS),
                set(&field("type"), "DirectoryOrCreate")
            ),
        },
    ]
}

/// An expression for whether `name` is among these names or, if it meets `guard`, matches a pattern.
fn matches<'a>(name: &str, patterns: impl Iterator<Item = &'a str>, guard: &str) -> String {
    let patterns = BTreeSet::from_iter(patterns);
    let names = Vec::from_iter(patterns.iter().filter(|it| !it.ends_with('*')));
    let prefixes = Vec::from_iter(patterns.iter().filter_map(|it| it.strip_suffix('*')));
    format!(
        "{name} in {} || {guard}{}.exists(p, {name}.startsWith(p))",
        json!(names),
        json!(prefixes)
    )
}

fn in_namespaces<'a>(patterns: impl Iterator<Item = &'a str>) -> String {
    let guard = format!(
        "!(request.namespace in {}) && ",
        json!(Config::SYSTEM_NAMESPACES)
    );
    matches("request.namespace", patterns, &guard)
}

fn is_mapped(config: &Config) -> String {
    in_namespaces(config.namespaces.keys().map(String::as_str))
}

fn is_queued(config: &Config) -> String {
    let namespaces = in_namespaces(config.all_queues().map(|it| it.0));
    format!(
        "({namespaces}) && has(object.metadata.labels) && {}.exists(l, l in object.metadata.labels)",
        json!(QUEUE_LABELS)
    )
}

fn replaced(config: &Config) -> Value {
    let replaced = config.replaced_schedulers.iter().map(String::as_str);
    [DEFAULT_SCHEDULER].into_iter().chain(replaced).collect()
}

/// Selects new pods that the default scheduler or a replaced one would place. A pod that names another
/// may depend on it, so it is left alone. Mirror pods have a `nodeName`.
fn for_scheduler(config: &Config) -> Value {
    let conditions = [
        (
            "mapped",
            &*format!("{} || {}", is_mapped(config), is_queued(config)),
        ),
        (
            "default-scheduler",
            &format!("object.spec.schedulerName in {}", replaced(config)),
        ),
        ("unbound", "!has(object.spec.nodeName)"),
        (
            "no-daemon-set",
            "!has(object.metadata.ownerReferences) || !object.metadata.ownerReferences.exists(o, o.kind == 'DaemonSet')",
        ),
    ];
    selection(PODS, &conditions)
}

/// Selects new objects outside mete's own namespace.
fn selection((group, resource): (&str, &str), conditions: &[(&str, &str)]) -> Value {
    let others = json!({ "key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": [SYSTEM_NAMESPACE] });
    let conditions = conditions
        .iter()
        .map(|(name, it)| json!({ "name": name, "expression": it }));
    json!({
        "failurePolicy": "Fail",
        "matchConstraints": {
            "namespaceSelector": { "matchExpressions": [others] },
            "resourceRules": [{
                "apiGroups": [group], "apiVersions": ["v1"], "resources": [resource], "operations": ["CREATE"],
            }],
        },
        "matchConditions": Value::from_iter(conditions),
    })
}

/// Refuses a pod that would not wait for mete, if it requests more than its namespace's Headroom
/// says is left. Node overhead is not charged to the namespace.
///
/// The parameter must be a custom resource. Every extension API server would watch a built-in kind, and
/// never become ready unless it may list that.
fn limits(scheduler: &str) -> [Value; 3] {
    let conditions = [
        (
            "bypasses",
            &*format!("has(object.spec.nodeName) || object.spec.schedulerName != '{scheduler}'"),
        ),
        (
            "charged",
            "!object.metadata.?ownerReferences.orValue([]).exists(o, o.kind in ['DaemonSet', 'Node']) && object.spec.?priorityClassName.orValue('') != 'system-node-critical'",
        ),
    ];
    let mut spec = selection(PODS, &conditions);
    let (left, (group, version, kind)) = ("params.left", HEADROOM);
    let requested = "object.spec.containers.map(c, quantity(string(c.?resources.?requests[?e[0]].orValue('0'))).asApproximateFloat()).sum()";
    spec["failurePolicy"] = "Ignore".into();
    spec["paramKind"] = json!({ "apiVersion": format!("{group}/{version}"), "kind": kind });
    spec["validations"] = json!([{
        "expression": format!("{left}.split(',').map(e, e != '', e.split('=')).all(e, {requested} <= quantity(e[1]).asApproximateFloat() + 0.0005)"),
        "messageExpression": format!("'the pod does not wait for mete, and exceeds what the limit of its role leaves: ' + {left}"),
        "reason": "Forbidden",
    }]);
    let schema = json!({ "type": "object", "required": ["left"], "properties": { "left": { "type": "string" } } });
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": { "name": format!("headrooms.{group}") },
        "spec": {
            "group": group, "scope": "Namespaced", "names": { "kind": kind, "plural": "headrooms" },
            "versions": [{ "name": version, "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
        },
    });
    let [policy, binding] = refusal(
        "mete-limits",
        spec,
        json!({ "paramRef": { "name": NAME, "parameterNotFoundAction": "Allow" } }),
    );
    [definition, policy, binding]
}

/// Refuses the status with which a restarted kubelet rejects a frozen placeholder.
fn keep_placeholders() -> [Value; 2] {
    let rule = json!({ "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods/status"], "operations": ["UPDATE"] });
    let spec = json!({
        "failurePolicy": "Ignore",
        "matchConstraints": {
            "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": SYSTEM_NAMESPACE } },
            "objectSelector": { "matchLabels": { "kubernetes.io/os": "none" } },
            "resourceRules": [rule],
        },
        "validations": [{
            "expression": "has(object.metadata.deletionTimestamp) || object.status.?reason.orValue('') != 'PodOSSelectorNodeLabelDoesNotMatch'",
            "message": "the placeholder stays until mete has replaced it",
        }],
    });
    refusal("mete-placeholders", spec, json!({}))
}
