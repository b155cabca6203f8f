//! Workloads that were written for other clusters run unchanged, and `mete why pod` explains them.

use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, container, cores, pod};
use super::gangs::{sized, until_refused, until_running};
use super::sharing::{deployment, until_ready};
use super::tickets::explains;
use crate::support::{holds, within};

pub(super) const VOLCANO: &str = "apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: podgroups.scheduling.volcano.sh}
spec:
  group: scheduling.volcano.sh
  names: {kind: PodGroup, plural: podgroups}
  scope: Namespaced
  versions:
  - name: v1beta1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}";

fn until_event(bed: &Bed, reason: &str) {
    within(TIMEOUT, reason, || {
        let events = bed.kubectl("get events");
        holds(events.contains(reason), || events)
    });
}

#[test]
fn run_unchanged() {
    let Some(bed) = Bed::start(Options {
        nodes: 1,
        without_nri: &["n1"],
        kube_flags: &["--namespace", "default=ml"],
        ..Options::default()
    }) else {
        return;
    };
    guaranteed_pod_runs_without_nri(&bed);
    volcano_group_starts_whole(&bed);
    failed_pod_shows_exit_code(&bed);
    surge_is_explained(&bed);
}

fn guaranteed_pod_runs_without_nri(bed: &Bed) {
    let guaranteed = |name, annotation: &str| {
        let limits = json!({ "limits": { "cpu": "1", "memory": "64Mi" } });
        let mut pod = pod(name, &[container("main", "", limits)]);
        pod["metadata"]["annotations"] = json!({ annotation: "main" });
        pod
    };
    assert_eq!(
        cores(&bed.run(&guaranteed("plain", "mete/exclusive-core"))),
        ""
    );
    until_event(bed, "NotPinned");
    until_event(bed, "mete/exclusive-core has no effect");
    bed.apply(guaranteed("asks", "mete/exclusive-cores"));
    until_refused(bed, "asks", "need NRI");
    let tasks = bed.site.cli("task list").done();
    assert!(tasks.contains("default/plain#1"), "{tasks}");
    bed.kubectl("delete pod plain asks");
}

fn volcano_group_starts_whole(bed: &Bed) {
    let mut alone = sized("alone", "1m");
    alone["metadata"]["annotations"] = json!({ "scheduling.k8s.io/group-name": "no-crd" });
    bed.run(&alone);
    bed.kubectl("delete pod alone");
    bed.apply(VOLCANO);
    bed.wait_for_crds();
    bed.apply(json!({
        "apiVersion": "scheduling.volcano.sh/v1beta1", "kind": "PodGroup",
        "metadata": { "name": "three" }, "spec": { "minMember": 3 },
    }));
    let replace =
        "kube manifests objects --mode kubelet --namespace default=ml --replace-scheduler volcano";
    bed.apply(bed.site.cli(replace).done());
    let member = |name: &str| -> Value {
        let mut pod = sized(name, "600m");
        pod["metadata"]["annotations"] = json!({ "scheduling.k8s.io/group-name": "three" });
        pod["spec"]["schedulerName"] = "volcano".into();
        pod
    };
    let probe = r#"run probe --image=none --dry-run=server -o jsonpath={..schedulerName} --overrides='{"spec":{"schedulerName":"volcano"}}'"#;
    within(TIMEOUT, "the policy", || {
        let name = bed.kubectl(probe);
        holds(name == "mete", || name)
    });
    bed.run(&sized("blocker", "600m"));
    let mut early = sized("early", "1m");
    early["metadata"]["annotations"] = json!({ "scheduling.k8s.io/group-name": "later" });
    bed.apply(early);
    until_refused(bed, "early", "waits for its PodGroup");
    ["v1", "v2", "v3"]
        .map(member)
        .into_iter()
        .for_each(|it| bed.apply(it));
    until_refused(bed, "v1", "waits for room for 3");
    assert_eq!(bed.kubectl("get pods -o jsonpath={..nodeName}"), "n1");
    bed.kubectl("delete pod blocker");
    until_running(bed, "v1 v2 v3");
    bed.kubectl("delete pod v1 v2 v3 early");
}

fn failed_pod_shows_exit_code(bed: &Bed) {
    for (name, code, phase) in [("fails", 3, "FAILED"), ("succeeds", 0, "FINISHED")] {
        let mut pod = pod(
            name,
            &[container("main", &format!("exit {code}"), json!({}))],
        );
        let mut sidecar = container("sidecar", "exec sleep 999", json!({}));
        sidecar["restartPolicy"] = "Always".into();
        pod["spec"]["initContainers"] = json!([sidecar]);
        pod["spec"]["restartPolicy"] = "Never".into();
        bed.apply(pod);
        let task = within(TIMEOUT, "the task's end", || {
            let tasks = bed.site.json(&["task", "list"]);
            let is_it = |it: &&Value| it["labels"]["pod"] == name && !it["ended"].is_null();
            let found = tasks.items().iter().find(is_it).cloned();
            found.ok_or_else(|| tasks.0.to_string())
        });
        assert_eq!(
            json!([task["phase"], task["exit_code"]]),
            json!([phase, code]),
            "{task}"
        );
    }
    explains(bed, "fails", "container main exited with code 3");
    assert!(!bed.kubectl("get events").contains("GrantFailed"));
}

fn surge_is_explained(bed: &Bed) {
    let mut front = deployment("default", "front", 1, "");
    front["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"]["cpu"] =
        "1500m".into();
    bed.apply(front);
    until_ready(bed, "deployment/front", 1);
    bed.kubectl("rollout restart deployment/front");
    let get =
        "get pods --field-selector=status.phase=Pending -o jsonpath={.items[0].metadata.name}";
    let surge = within(TIMEOUT, "a new pod", || bed.try_kubectl(get));
    explains(bed, &surge, "maxUnavailable");
}
