//! The admission policy that sends the new pods of mapped namespaces to mete's scheduler.
//!
//! The API server evaluates a policy by itself, so pods can be created while mete is down. Without
//! mutating policies, a webhook does the same, or else a validating policy refuses the pods.

use k8s_openapi::api::admissionregistration::v1::ValidatingAdmissionPolicy;
use kube::{Api, Client};
use serde_json::{Value, json};

use super::{NAME, SYSTEM_NAMESPACE, WEBHOOK_NAME, scheduler_field};
use crate::config::{Config, DEFAULT_SCHEDULER};
use crate::error::{Error, api_error};

const GROUP: &str = "admissionregistration.k8s.io";
const MUTATING: &str = "MutatingAdmissionPolicy";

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
        let scheduler = config.scheduler_name();
        let object = |version: &str, kind: &str, spec: Value| json!({ "apiVersion": format!("{GROUP}/{version}"), "kind": kind, "metadata": { "name": NAME }, "spec": spec });
        let mut objects = Vec::new();
        if let Some(version) = self.mutating {
            let patch = format!(
                "[JSONPatch{{op: 'add', path: '/spec/schedulerName', value: '{scheduler}'}}]"
            );
            let mut spec = selection(config);
            spec["reinvocationPolicy"] = "Never".into();
            spec["mutations"] =
                json!([{ "patchType": "JSONPatch", "jsonPatch": { "expression": patch } }]);
            objects.push(object(version, MUTATING, spec));
            objects.push(object(
                version,
                "MutatingAdmissionPolicyBinding",
                json!({ "policyName": NAME }),
            ));
        }
        if config.webhook {
            let mut webhook = selection(config);
            let constraints = webhook
                .as_object_mut()
                .and_then(|it| it.remove("matchConstraints"));
            let constraints = constraints.unwrap_or_default();
            webhook["namespaceSelector"] = constraints["namespaceSelector"].clone();
            webhook["rules"] = constraints["resourceRules"].clone();
            webhook["name"] = WEBHOOK_NAME.into();
            webhook["admissionReviewVersions"] = json!(["v1"]);
            webhook["sideEffects"] = "None".into();
            webhook["clientConfig"] =
                json!({ "service": { "namespace": SYSTEM_NAMESPACE, "name": NAME } });
            objects.push(json!({
                "apiVersion": format!("{GROUP}/v1"), "kind": "MutatingWebhookConfiguration",
                "metadata": { "name": NAME }, "webhooks": [webhook],
            }));
        }
        if self.validating || self.mutating.is_none() && !config.webhook {
            let field = scheduler_field(scheduler);
            let message = format!(
                "mete schedules this namespace: set {field} in the spec of the \
                 pod, or of its workload's pod template"
            );
            let mut spec = selection(config);
            spec["validations"] = json!([{ "expression": "false", "message": message }]);
            let binding = json!({ "policyName": NAME, "validationActions": ["Deny"] });
            objects.push(object("v1", "ValidatingAdmissionPolicy", spec));
            objects.push(object("v1", "ValidatingAdmissionPolicyBinding", binding));
        }
        objects
    }
}

/// Selects new pods that the default scheduler or a replaced one would place. A pod that names another
/// may depend on it, so it is left alone. Mirror pods have a `nodeName`.
fn selection(config: &Config) -> Value {
    let keys = config.namespaces.keys();
    let names: Vec<_> = keys.clone().filter(|it| !it.ends_with('*')).collect();
    let prefixes: Vec<_> = keys.filter_map(|it| it.strip_suffix('*')).collect();
    let is_mapped = format!(
        "request.namespace in {} || !(request.namespace in {}) && {}.exists(p, request.namespace.startsWith(p))",
        json!(names),
        json!(Config::SYSTEM_NAMESPACES),
        json!(prefixes),
    );
    let replaced = config.replaced_schedulers.iter().map(String::as_str);
    let schedulers: Vec<&str> = [DEFAULT_SCHEDULER].into_iter().chain(replaced).collect();
    let conditions = [
        ("mapped", is_mapped.as_str()),
        (
            "default-scheduler",
            &format!("object.spec.schedulerName in {}", json!(schedulers)),
        ),
        ("unbound", "!has(object.spec.nodeName)"),
        (
            "no-daemon-set",
            "!has(object.metadata.ownerReferences) || !object.metadata.ownerReferences.exists(o, o.kind == 'DaemonSet')",
        ),
    ];
    let others = json!({ "key": "kubernetes.io/metadata.name", "operator": "NotIn", "values": [SYSTEM_NAMESPACE] });
    json!({
        "failurePolicy": "Fail",
        "matchConstraints": {
            "namespaceSelector": { "matchExpressions": [others] },
            "resourceRules": [{
                "apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"],
            }],
        },
        "matchConditions": conditions.map(|(name, it)| json!({ "name": name, "expression": it })),
    })
}
