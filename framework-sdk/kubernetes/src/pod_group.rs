//! Finds a pod's group, and how many of the group's pods must start together.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Pod;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client, ResourceExt as _};
use mete_sdk::Code;
use serde_json::Value;

use crate::error::Refusal;
use crate::owners::{self, Kind};
use crate::pod::annotation;
use crate::pod::fields::{is_finished, is_waiting, namespace_and_name, node_of};
use crate::util::hash;

const NAME: &str = "mete/gang";
const SIZE: &str = "mete/gang-size";
const COSCHEDULING: &str = "scheduling.x-k8s.io/pod-group";
const VOLCANO: [&str; 2] = [
    "scheduling.k8s.io/group-name",
    "scheduling.volcano.sh/group-name",
];
const KUEUE_NAME: &str = "kueue.x-k8s.io/pod-group-name";
const KUEUE_SIZE: &str = "kueue.x-k8s.io/pod-group-total-count";

/// These mark Kueue groups, such as a StatefulSet, whose later pods may wait for the first to run.
const KUEUE_GRADUAL: [&str; 2] = [
    "kueue.x-k8s.io/pod-group-fast-admission",
    "kueue.x-k8s.io/pod-group-serving",
];

/// The masters' limit for one launch.
const MAX_SIZE: usize = 10_000;

/// How long a PodGroup is cached.
const MAX_AGE: Duration = Duration::from_secs(5);

pub(crate) const CLAIM_PREFIX: &str = "gang-";

/// Where a group's minimum is stated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Labels,
    /// Kubernetes' own PodGroup.
    Native,
    /// The PodGroup of the coscheduling plugin.
    Coscheduling,
    /// Kueue's annotation on each pod.
    Kueue,
    /// Volcano's PodGroup.
    Volcano,
    /// The Job or similar object that owns the pods.
    Workload,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Group {
    namespace: String,
    /// Empty if the label is missing.
    name: String,
    source: Source,
}

/// Whether a pod has one of mete's own gang labels, also as an annotation.
fn has_gang_labels(pod: &Pod) -> bool {
    setting(pod, NAME).or(setting(pod, SIZE)).is_some()
}

pub(crate) fn refuse_on_virtual_nodes(pod: &Pod) -> Option<Refusal> {
    let why = "gangs of pods need `mete kube start --mode kubelet`";
    has_gang_labels(pod).then(|| Refusal::new(Code::Unsupported, format!("label {NAME}: {why}")))
}

fn setting<'a>(pod: &'a Pod, key: &str) -> Option<&'a str> {
    pod.labels()
        .get(key)
        .map(String::as_str)
        .or_else(|| annotation(pod, key))
}

fn kueue_group(pod: &Pod) -> Option<&str> {
    let is_set = |key: &str| setting(pod, key) == Some("true");
    setting(pod, KUEUE_NAME).filter(|it| !it.is_empty() && !KUEUE_GRADUAL.into_iter().any(is_set))
}

impl Group {
    pub(crate) fn of(pod: &Pod) -> Option<Self> {
        let native = pod
            .spec
            .as_ref()
            .and_then(|it| it.scheduling_group.as_ref()?.pod_group_name.as_deref());
        let named = |key: &str| setting(pod, key).filter(|it| !it.is_empty());
        let own = has_gang_labels(pod).then(|| setting(pod, NAME).unwrap_or_default());
        let sources = [
            (Source::Labels, own),
            (Source::Native, native),
            (Source::Coscheduling, named(COSCHEDULING)),
            (Source::Kueue, kueue_group(pod)),
            (Source::Volcano, VOLCANO.into_iter().find_map(named)),
            (Source::Workload, annotation(pod, owners::GANG)),
        ];
        let (source, name) = sources
            .into_iter()
            .find_map(|(source, name)| Some((source, name?)))?;
        Some(Self {
            namespace: namespace_and_name(pod).0.to_owned(),
            name: name.to_owned(),
            source,
        })
    }

    /// Whether it follows from the pods' owner, and no user has declared it.
    pub(crate) fn is_implied(&self) -> bool {
        self.source == Source::Workload
    }

    async fn min_of_workload(&self, client: &Client) -> Result<usize, Refusal> {
        let named = self
            .name
            .split_once('/')
            .and_then(|(kind, name)| Some((Kind::named(kind)?, name)));
        let Some((kind, name)) = named else {
            return Ok(1);
        };
        let found = kind.api(client, &self.namespace).get_opt(name).await;
        let found =
            found.map_err(|error| self.refusal(Code::Busy, format!("cannot be read: {error}")))?;
        let size = found.and_then(|it| kind.size(&it)).unwrap_or(Ok(1));
        let size = size.map_err(|why| self.refusal(Code::Invalid, format!("is invalid: {why}")))?;
        Ok(usize::try_from(size).unwrap_or(MAX_SIZE).min(MAX_SIZE))
    }

    /// The start of the names of its claims.
    pub(crate) fn claim_prefix(&self) -> String {
        let key = hash(&format!("{:?}/{}", self.source, self.name));
        format!("{CLAIM_PREFIX}{}-{key:016x}-", self.namespace)
    }

    pub(crate) fn refusal(&self, code: Code, text: impl std::fmt::Display) -> Refusal {
        Refusal::new(code, format!("gang {} {text}", self.name))
    }

    fn min_of_labels(&self, pods: &[Arc<Pod>]) -> Result<usize, Refusal> {
        if self.name.is_empty() {
            return Err(Refusal::new(
                Code::Invalid,
                format!(
                    "the label {NAME} must name the pod's gang; only on a Job can {SIZE} stand alone"
                ),
            ));
        }
        let (kind, key) = match self.source == Source::Kueue {
            true => ("annotation", KUEUE_SIZE),
            false => ("label", SIZE),
        };
        let mut first = None;
        for pod in pods {
            let name = namespace_and_name(pod).1;
            let size = setting(pod, key).and_then(|it| it.parse().ok());
            let size = size.filter(|it| (1..=MAX_SIZE).contains(it)).ok_or_else(|| {
                self.refusal(Code::Invalid, format!("needs the {kind} {key} on pod {name}, with a number from 1 to {MAX_SIZE}"))
            })?;
            let (min, other) = *first.get_or_insert((size, name));
            if min != size {
                return Err(self.refusal(
                    Code::Invalid,
                    format!("has {key}={min} on pod {other} but {size} on pod {name}"),
                ));
            }
        }
        Ok(first.map_or(1, |(min, _)| min))
    }

    fn min_of_spec(&self, spec: &Value) -> Result<usize, Refusal> {
        let unsupported = [
            "/parentCompositePodGroupName",
            "/schedulingConstraints/topology",
        ];
        let is_hard = spec["networkTopology"]["mode"] != "soft";
        let mut unsupported = unsupported
            .into_iter()
            .chain(is_hard.then_some("/networkTopology"));
        if let Some(field) = unsupported.find(|it| spec.pointer(it).is_some()) {
            let text = format!(
                "uses spec{} in its PodGroup, which mete does not support",
                field.replace('/', ".")
            );
            return Err(self.refusal(Code::Unsupported, text));
        }
        let min = spec
            .pointer("/schedulingPolicy/gang/minCount")
            .or(spec.get("minMember"));
        let min = usize::try_from(min.and_then(Value::as_u64).unwrap_or(1)).ok();
        min.filter(|min| *min <= MAX_SIZE).ok_or_else(|| {
            self.refusal(
                Code::Unsupported,
                format!("has a minimum above {MAX_SIZE} pods"),
            )
        })
    }

    /// Whether Volcano's CRD is missing, or the permissions of an earlier release forbid reading it.
    fn is_unused_api(&self, response: &kube::core::Status) -> bool {
        let names_object = response.details.iter().any(|it| !it.name.is_empty());
        self.source == Source::Volcano
            && (response.code == 403 || response.code == 404 && !names_object)
    }

    /// Reads the PodGroup in the first of these versions that the cluster serves.
    async fn fetch_min(
        &self,
        client: &Client,
        api: &str,
        versions: &[&str],
    ) -> Result<usize, Refusal> {
        for version in versions {
            let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(api, version, "PodGroup"));
            let groups =
                Api::<DynamicObject>::namespaced_with(client.clone(), &self.namespace, &resource);
            match groups.get(&self.name).await {
                Ok(found) => return self.min_of_spec(&found.data["spec"]),
                Err(kube::Error::Api(response)) if self.is_unused_api(&response) => {
                    let (group, why) = (&self.name, &response.message);
                    tracing::warn!(
                        group,
                        why,
                        "cannot read Volcano's PodGroups; pods start alone"
                    );
                    return Ok(1);
                }
                Err(kube::Error::Api(response)) if response.code == 404 => {}
                Err(error) => {
                    return Err(self.refusal(
                        Code::Busy,
                        format!("has a PodGroup that cannot be read: {error}"),
                    ));
                }
            }
        }
        Err(self.refusal(
            Code::NotFound,
            format!("waits for its PodGroup ({api}) to be created"),
        ))
    }
}

/// Caches the minimums from PodGroups. Their APIs are optional, so they are read on demand.
#[derive(Default)]
pub(crate) struct Minimums(BTreeMap<Group, (Instant, Result<usize, Refusal>)>);

impl Minimums {
    pub(crate) async fn get(
        &mut self,
        client: &Client,
        group: &Group,
        pending: &[Arc<Pod>],
    ) -> Result<usize, Refusal> {
        self.0.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
        if let Some((_, min)) = self.0.get(group) {
            return min.clone();
        }
        let (api, versions): (_, &[&str]) = match group.source {
            Source::Labels | Source::Kueue => return group.min_of_labels(pending),
            Source::Workload => {
                let min = group.min_of_workload(client).await;
                return self.keep(group, min);
            }
            Source::Native => ("scheduling.k8s.io", &["v1beta1", "v1alpha3", "v1alpha2"]),
            Source::Coscheduling => ("scheduling.x-k8s.io", &["v1alpha1"]),
            Source::Volcano => ("scheduling.volcano.sh", &["v1beta1"]),
        };
        let min = group.fetch_min(client, api, versions).await;
        self.keep(group, min)
    }

    fn keep(&mut self, group: &Group, min: Result<usize, Refusal>) -> Result<usize, Refusal> {
        self.0.insert(group.clone(), (Instant::now(), min.clone()));
        min
    }
}

/// How many members count towards the minimum already. One that succeeded counts for the later pods
/// of its owner, such as a Job's last completions, but not for a new gang of the same name. In a
/// Kueue group, whose pods often have no owner, it always counts. A workload's minimum leaves it out.
pub(crate) fn started(members: &[Arc<Pod>]) -> usize {
    let pending = members.iter().filter(|pod| is_waiting(pod));
    let owners: Vec<_> = pending
        .flat_map(|pod| pod.owner_references())
        .map(|it| &it.uid)
        .collect();
    let has_succeeded = |pod: &Pod| {
        let mut own = pod.owner_references().iter();
        pod.status.as_ref().and_then(|it| it.phase.as_deref()) == Some("Succeeded")
            && Group::of(pod).is_none_or(|it| !it.is_implied())
            && (kueue_group(pod).is_some() || own.any(|it| owners.contains(&&it.uid)))
    };
    let bound = members
        .iter()
        .filter(|pod| node_of(pod).is_some() && pod.metadata.deletion_timestamp.is_none());
    bound
        .filter(|pod| !is_finished(pod) || has_succeeded(pod))
        .count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(value: Value) -> Arc<Pod> {
        serde_json::from_value(value).expect("a pod")
    }

    #[test]
    fn rejects_missing_and_conflicting_labels() {
        let min = |labels: &[Value]| {
            let pods: Vec<_> = labels
                .iter()
                .map(|it| pod(json!({ "metadata": { "labels": it } })))
                .collect();
            Group::of(&pods[0])
                .expect("a group")
                .min_of_labels(&pods)
                .ok()
        };
        let sized = |size: &str| json!({ NAME: "a", SIZE: size });
        assert_eq!(min(&[sized("2"), sized("2")]), Some(2));
        assert_eq!(min(&[sized("2"), sized("3")]), None);
        for bad in [
            sized("0"),
            sized("10001"),
            json!({ NAME: "a" }),
            json!({ SIZE: "2" }),
        ] {
            assert_eq!(min(&[bad]), None);
        }
    }

    #[test]
    fn gradual_kueue_group_is_no_gang() {
        let min = |flag: &str| {
            let pod = pod(json!({ "metadata": { "labels": { KUEUE_NAME: "a" },
                "annotations": { KUEUE_SIZE: "3", flag: "true" } } }));
            let group = Group::of(&pod)?;
            group.min_of_labels(&[pod]).ok()
        };
        assert_eq!(min("other"), Some(3));
        assert_eq!(KUEUE_GRADUAL.map(min), [None, None]);
    }

    #[test]
    fn reads_both_kinds_of_pod_group() {
        let group = Group::of(&pod(
            json!({ "metadata": { "labels": { COSCHEDULING: "a" } } }),
        ));
        let min = |spec| group.as_ref().expect("a group").min_of_spec(&spec).ok();
        assert_eq!(min(json!({ "minMember": 3 })), Some(3));
        assert_eq!(
            min(json!({ "schedulingPolicy": { "gang": { "minCount": 4 } } })),
            Some(4)
        );
        assert_eq!(min(json!({ "schedulingPolicy": { "basic": {} } })), Some(1));
        assert_eq!(min(json!({ "parentCompositePodGroupName": "b" })), None);
        let topology = |mode| json!({ "minMember": 2, "networkTopology": { "mode": mode } });
        assert_eq!(["soft", "hard"].map(topology).map(min), [Some(2), None]);
    }

    #[test]
    fn succeeded_member_counts_within_its_job() {
        let member = |job: &str, node: &str, phase: &str| {
            pod(json!({ "metadata": { "ownerReferences": [{ "uid": job }] },
                "spec": { "nodeName": node }, "status": { "phase": phase } }))
        };
        let started_with =
            |job, phase| started(&[member("a", "", "Pending"), member(job, "n", phase)]);
        assert_eq!(
            (started_with("b", "Running"), started_with("a", "Succeeded")),
            (1, 1)
        );
        assert_eq!(
            (started_with("a", "Failed"), started_with("b", "Succeeded")),
            (0, 0)
        );
    }
}
