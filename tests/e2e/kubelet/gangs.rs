//! Gangs of pods start whole or not at all, on two nodes of two CPUs each.

use serde_json::{Value, json};

use super::bed::{Bed, Options, TIMEOUT, condition, container, is_running, pod};
use crate::support::{holds, within};

const MAPPED: &[&str] = &["--namespace", "default=ml"];

pub(super) fn one_node() -> Option<Bed> {
    Bed::start(Options {
        nodes: 1,
        kube_flags: MAPPED,
        ..Options::default()
    })
}

pub(super) fn sized(name: &str, cpu: &str) -> Value {
    pod(
        name,
        &[container("main", "", json!({ "requests": { "cpu": cpu } }))],
    )
}

/// A member of the gang that the first letter of its name stands for.
pub(super) fn member(name: &str, size: &str, cpu: &str) -> Value {
    let mut pod = sized(name, cpu);
    pod["metadata"]["labels"] = json!({ "mete/gang": name[..1], "mete/gang-size": size });
    pod
}

fn apply(bed: &Bed, names: &str, make: impl Fn(&str) -> Value) {
    let items: Vec<Value> = names.split(' ').map(make).collect();
    bed.apply(json!({ "apiVersion": "v1", "kind": "List", "items": items }));
}

pub(super) fn until_refused(bed: &Bed, name: &str, text: &str) {
    bed.until(&format!("pod/{name}"), text, |pod| {
        condition(pod, "PodScheduled")["message"]
            .to_string()
            .contains(text)
    });
}

pub(super) fn until_running(bed: &Bed, names: &str) {
    for name in names.split(' ') {
        bed.until(&format!("pod/{name}"), "to run", is_running);
    }
}

/// A suspended task keeps the phase `RUNNING`.
pub(super) fn runs(task: &Value) -> bool {
    task["phase"] == "RUNNING" && task["suspended_since"].is_null()
}

pub(super) fn until_tasks(bed: &Bed, role: &str, count: usize) {
    within(TIMEOUT, &format!("{count} tasks of {role}"), || {
        let all = bed.site.json(&["task", "list", "--role", role]);
        let running = all.items().iter().filter(|it| runs(it));
        holds(running.count() == count, || all.0.to_string())
    });
}

fn assert_nothing_is_held(bed: &Bed) {
    until_tasks(bed, "ml", 0);
    assert_eq!(bed.kubectl("get pods -o jsonpath={..nodeName}").trim(), "");
}

#[test]
fn waits_until_all_members_fit() {
    let Some(mut bed) = Bed::start(Options {
        kube_flags: MAPPED,
        ..Options::default()
    }) else {
        return;
    };
    bed.site.cli("quota set batch --guarantee cpu=1").done();
    bed.site
        .cli("submit --name blocker --cpus 1 --memory 16MiB -- sleep 1000")
        .done();
    until_tasks(&bed, "batch", 1);
    let of_four = |name: &str| member(name, "4", "900m");
    bed.apply(member("x1", "many", "1m"));
    apply(&bed, "a1 a2 a3", of_four);
    until_refused(&bed, "x1", "INVALID: gang x needs the label mete/gang-size");
    until_refused(&bed, "a1", "waits for 1 more");
    apply(&bed, "a4", of_four);
    until_refused(&bed, "a1", "waits for room for 4");
    within(TIMEOUT, "the masters' explanation", || {
        let why = bed.site.cli("why pod default/a1").to_string();
        holds(
            why.contains("GANG_BELOW_MINIMUM") && why.contains("but only 3 fit"),
            || why,
        )
    });
    assert_nothing_is_held(&bed);

    // Without a scheduler, gangs get no further than their grant. One that loses a pod returns it.
    apply(&bed, "b1 b2 b3 b4 b5", of_four);
    until_refused(&bed, "b5", "waits for room for 4");
    bed.site.kill("scheduler");
    bed.site.cli("batch cancel blocker-1").done();
    until_tasks(&bed, "ml", 4);
    bed.kubectl("delete pod a4");
    within(TIMEOUT, "the other gang's grant", || {
        let tasks = bed.site.json(&["task", "list", "--role=ml"]).0.to_string();
        holds(tasks.contains("\"b4\""), || tasks)
    });
    bed.site.kill("kube");
    bed.site.restart("kube");
    bed.site.restart("scheduler");
    until_running(&bed, "b1 b2 b3 b4");

    // The pod beyond the minimum waits alone, until it replaces a member.
    until_refused(&bed, "b5", "CPU_SHORT");
    bed.kubectl("delete pod b1");
    until_running(&bed, "b5");

    // Reclaiming the resources of one member evicts them all.
    bed.site.cli("quota set batch --grace 5s").done();
    bed.site
        .cli("submit --cpus 1 --memory 16MiB -- sleep 1000")
        .done();
    bed.kubectl("wait --for=delete --timeout=90s pod/b2 pod/b3 pod/b4 pod/b5");
    assert_nothing_is_held(&bed);
}

#[test]
fn pod_group_reclaims_guarantee() {
    let cluster_flags = &[
        ("feature-gates", "GenericWorkload=true"),
        ("runtime-config", "scheduling.k8s.io/v1beta1=true"),
    ];
    let Some(bed) = Bed::start(Options {
        kube_flags: MAPPED,
        cluster_flags,
        ..Options::default()
    }) else {
        return;
    };
    bed.site
        .cli("quota set ml --reclaim guarantee --grace 2s")
        .done();
    bed.site
        .cli("submit --array 0-3 --cpus 0.9 --memory 16MiB -- sleep 1000")
        .done();
    until_tasks(&bed, "batch", 4);
    apply(&bed, "launcher w1 w2 w3", |name| {
        let mut pod = sized(name, if name == "launcher" { "100m" } else { "900m" });
        pod["spec"]["schedulingGroup"] = json!({ "podGroupName": "train" });
        pod
    });
    until_refused(&bed, "launcher", "waits for its PodGroup");
    bed.apply(json!({ "apiVersion": "scheduling.k8s.io/v1beta1", "kind": "PodGroup",
        "metadata": { "name": "train" }, "spec": { "schedulingPolicy": { "gang": { "minCount": 4 } } } }));
    until_refused(&bed, "launcher", "waits for room for 4");
    assert_nothing_is_held(&bed);
    bed.site.cli("quota set ml --guarantee cpu=3").done();
    until_running(&bed, "launcher w1 w2 w3");
    until_tasks(&bed, "batch", 1);
}

#[test]
fn anti_affinity_and_resource_claims_apply() {
    let agent_settings = r#"node.devices = ["fpga=f1", "fpga=f2"]"#;
    let Some(bed) = Bed::start(Options {
        kube_flags: MAPPED,
        agent_settings,
        ..Options::default()
    }) else {
        return;
    };
    let apart = |name: &str, size| {
        let mut pod = member(name, size, &format!("{}0m", &name[1..]));
        let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": { "matchLabels": pod["metadata"]["labels"] } });
        pod["spec"]["affinity"]["podAntiAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
            json!([term]);
        pod
    };
    apply(&bed, "a1 a2 a3", |name| apart(name, "3"));
    until_refused(&bed, "a1", "cannot place 3 pods");
    assert_nothing_is_held(&bed);
    apply(&bed, "b1 b2", |name| apart(name, "2"));
    until_running(&bed, "b1 b2");

    let requests = json!([{ "name": "a", "exactly": { "deviceClassName": "mete.fpga" } }]);
    bed.apply(json!({ "apiVersion": "resource.k8s.io/v1", "kind": "ResourceClaimTemplate",
        "metadata": { "name": "fpga" }, "spec": { "spec": { "devices": { "requests": requests } } } }));
    apply(&bed, "c1 c2 c3", |name| {
        let mut pod = member(name, "3", "10m");
        pod["spec"]["resourceClaims"] =
            json!([{ "name": "a", "resourceClaimTemplateName": "fpga" }]);
        pod
    });
    until_running(&bed, "c1 c2 c3");
}

#[test]
fn pending_volume_blocks_all_members() {
    let Some(bed) = one_node() else {
        return;
    };
    bed.apply(json!({ "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": "never" },
        "provisioner": "example.com/absent", "volumeBindingMode": "WaitForFirstConsumer" }));
    let claim = json!({ "storageClassName": "never", "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Mi" } } });
    let mut stuck = member("a2", "2", "10m");
    stuck["spec"]["volumes"] =
        json!([{ "name": "data", "ephemeral": { "volumeClaimTemplate": { "spec": claim } } }]);
    bed.apply(member("a1", "2", "10m"));
    bed.apply(stuck);
    until_tasks(&bed, "ml", 2);
    until_refused(&bed, "a1", "waits until all its pods can be bound");
    until_refused(&bed, "a1", "TIMED_OUT: pod a2 on n1");
    assert_nothing_is_held(&bed);
}

/// The single pod is older than the replacement.
#[test]
fn replacement_goes_first() {
    let Some(bed) = Bed::start(Options {
        kube_flags: MAPPED,
        ..Options::default()
    }) else {
        return;
    };
    apply(&bed, "a1 a2", |name| member(name, "2", "1500m"));
    until_running(&bed, "a1 a2");
    bed.apply(sized("single", "1500m"));
    until_refused(&bed, "single", "CPU_SHORT");
    bed.kubectl("drain n2 --force");
    bed.apply(member("a3", "2", "1500m"));
    until_refused(&bed, "a3", "waits for room");
    bed.kubectl("uncordon n2");
    until_running(&bed, "a3");
}
