//! The kinds of object that own pods, and what mete reads of each.

use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client, ResourceExt as _};
use serde_json::Value;

/// Annotations or labels with which a workload states its own minimum.
const MINIMUMS: [&str; 2] = ["mete/gang-size", "kueue.x-k8s.io/job-min-parallelism"];
const SUSPEND: &[&str] = &["spec", "suspend"];
const RUN_POLICY: &[&str] = &["spec", "runPolicy", "suspend"];

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Kind {
    pub(crate) group: &'static str,
    version: &'static str,
    pub(crate) name: &'static str,
    pub(crate) plural: &'static str,
    /// The path of the field that suspends it; empty if only its label matters.
    pub(crate) suspend: &'static [&'static str],
}

const fn kind(
    (group, version): (&'static str, &'static str),
    name: &'static str,
    plural: &'static str,
    suspend: &'static [&'static str],
) -> Kind {
    Kind {
        group,
        version,
        name,
        plural,
        suspend,
    }
}

const APPS: (&str, &str) = ("apps", "v1");
const KUBEFLOW: (&str, &str) = ("kubeflow.org", "v1");
const RAY: (&str, &str) = ("ray.io", "v1");

#[rustfmt::skip]
pub(crate) const KINDS: &[Kind] = &[
    kind(APPS, "Deployment", "deployments", &[]),
    kind(APPS, "ReplicaSet", "replicasets", &[]),
    kind(APPS, "StatefulSet", "statefulsets", &[]),
    kind(("batch", "v1"), "CronJob", "cronjobs", &[]),
    kind(("batch", "v1"), "Job", "jobs", SUSPEND),
    kind(("jobset.x-k8s.io", "v1alpha2"), "JobSet", "jobsets", SUSPEND),
    kind(("kubeflow.org", "v2beta1"), "MPIJob", "mpijobs", RUN_POLICY),
    kind(KUBEFLOW, "JAXJob", "jaxjobs", RUN_POLICY),
    kind(KUBEFLOW, "PaddleJob", "paddlejobs", RUN_POLICY),
    kind(KUBEFLOW, "PyTorchJob", "pytorchjobs", RUN_POLICY),
    kind(KUBEFLOW, "TFJob", "tfjobs", RUN_POLICY),
    kind(KUBEFLOW, "XGBoostJob", "xgboostjobs", RUN_POLICY),
    kind(RAY, "RayCluster", "rayclusters", SUSPEND),
    kind(RAY, "RayJob", "rayjobs", SUSPEND),
    kind(("trainer.kubeflow.org", "v1alpha1"), "TrainJob", "trainjobs", SUSPEND),
    kind(("workload.codeflare.dev", "v1beta2"), "AppWrapper", "appwrappers", SUSPEND),
];

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

/// The pods that a Job runs at once from now on.
fn job_size(spec: &Value, succeeded: u64) -> u64 {
    let left = spec["completions"]
        .as_u64()
        .map_or(u64::MAX, |it| it.saturating_sub(succeeded));
    spec["parallelism"].as_u64().unwrap_or(1).min(left)
}

impl Kind {
    pub(crate) fn named(name: &str) -> Option<&'static Self> {
        KINDS.iter().find(|it| it.name == name)
    }

    pub(crate) fn is_of(&self, api_version: &str) -> bool {
        api_version.split_once('/') == Some((self.group, self.version))
    }

    pub(crate) fn resource(&self) -> ApiResource {
        ApiResource::from_gvk_with_plural(
            &GroupVersionKind::gvk(self.group, self.version, self.name),
            self.plural,
        )
    }

    pub(crate) fn api(&self, client: &Client, namespace: &str) -> Api<DynamicObject> {
        Api::namespaced_with(client.clone(), namespace, &self.resource())
    }

    pub(crate) fn is_suspended(&self, object: &DynamicObject) -> bool {
        self.suspend.iter().fold(&object.data, |it, name| &it[name]) == true
    }

    /// KubeRay fails a RayJob that is suspended but keeps its cluster.
    pub(crate) fn can_suspend(&self, object: &DynamicObject) -> bool {
        !self.suspend.is_empty()
            && (self.name != "RayJob" || object.data["spec"]["shutdownAfterJobFinishes"] == true)
    }

    /// How many of its pods start together; `None` if that is up to the objects that it owns.
    pub(crate) fn size(&self, object: &DynamicObject) -> Option<Result<u64, String>> {
        let (spec, number) = (&object.data["spec"], |it: &Value| it.as_u64().unwrap_or(1));
        let all = match self.name {
            "Job" => job_size(
                spec,
                object.data["status"]["succeeded"].as_u64().unwrap_or(0),
            ),
            "JobSet" => {
                let jobs = || items(&spec["replicatedJobs"]);
                if spec["startupPolicy"]["startupPolicyOrder"] == "InOrder"
                    || jobs().any(|it| it["dependsOn"].is_array())
                {
                    return None;
                }
                let sizes = jobs().map(|it| {
                    number(&it["replicas"]).saturating_mul(job_size(&it["template"]["spec"], 0))
                });
                sizes.fold(0, u64::saturating_add)
            }
            "RayCluster" => {
                let least = if spec["enableInTreeAutoscaling"] == true {
                    "minReplicas"
                } else {
                    "replicas"
                };
                let workers = items(&spec["workerGroupSpecs"]).map(|it| {
                    it[least]
                        .as_u64()
                        .unwrap_or(0)
                        .saturating_mul(number(&it["numOfHosts"]))
                });
                workers.fold(1, u64::saturating_add)
            }
            _ => {
                let (_, roles) = spec
                    .as_object()?
                    .iter()
                    .find(|(name, _)| name.ends_with("ReplicaSpecs"))?;
                let all = roles
                    .as_object()?
                    .values()
                    .map(|it| number(&it["replicas"]))
                    .fold(0, u64::saturating_add);
                let is_launcher_late = spec["launcherCreationPolicy"] == "WaitForWorkersReady";
                let stated = [
                    &spec["runPolicy"]["schedulingPolicy"]["minAvailable"],
                    &spec["elasticPolicy"]["minReplicas"],
                ];
                stated
                    .into_iter()
                    .find_map(Value::as_u64)
                    .unwrap_or(all.saturating_sub(is_launcher_late.into()))
            }
        };
        let Some((key, text)) = MINIMUMS.iter().find_map(|it| {
            object
                .annotations()
                .get_key_value(*it)
                .or_else(|| object.labels().get_key_value(*it))
        }) else {
            return Some(Ok(all));
        };
        let stated = text
            .trim()
            .parse()
            .map_err(|_| format!("{key} must be a number of pods"));
        Some(stated.map(|it| all.min(it)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sizes() {
        let job = json!({ "parallelism": 4, "completions": 10 });
        let replicated = json!({ "replicas": 2, "template": { "spec": job } });
        let roles = json!({ "Launcher": {}, "Worker": { "replicas": 3 } });
        let workers = json!([{ "replicas": 5, "minReplicas": 1, "numOfHosts": 2 }]);
        for (kind, mut object, size) in [
            ("Job", json!({ "spec": job }), Some(4)),
            (
                "Job",
                json!({ "spec": job, "status": { "succeeded": 8 } }),
                Some(2),
            ),
            (
                "Job",
                json!({ "spec": job, "metadata": { "annotations": { MINIMUMS[1]: "3" } } }),
                Some(3),
            ),
            (
                "JobSet",
                json!({ "spec": { "replicatedJobs": [replicated, {}] } }),
                Some(9),
            ),
            (
                "JobSet",
                json!({ "spec": { "replicatedJobs": [replicated, { "dependsOn": [] }] } }),
                None,
            ),
            (
                "MPIJob",
                json!({ "spec": { "mpiReplicaSpecs": roles } }),
                Some(4),
            ),
            (
                "MPIJob",
                json!({ "spec": { "mpiReplicaSpecs": roles, "launcherCreationPolicy": "WaitForWorkersReady" } }),
                Some(3),
            ),
            (
                "RayCluster",
                json!({ "spec": { "workerGroupSpecs": workers, "enableInTreeAutoscaling": true } }),
                Some(3),
            ),
            ("Deployment", json!({ "spec": { "replicas": 3 } }), None),
        ] {
            object["metadata"]["name"] = "a".into();
            let read = serde_json::from_value(object.clone()).expect("an object");
            assert_eq!(
                Kind::named(kind).expect("a kind").size(&read),
                size.map(Ok),
                "{object}"
            );
        }
    }
}
