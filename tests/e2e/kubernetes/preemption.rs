//! Preemption for a pod happens where the scheduler can use it, and spares node-critical pods.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, TIMEOUT, condition, container, pod};
use crate::kubernetes::{done, get, is_running, name_of, pods};
use crate::support::{holds, within};

/// The running batch tasks on a node, once there are two.
fn elements(stage: &Stage, node: &str) -> BTreeSet<String> {
    within(TIMEOUT, "two elements to run", || {
        let all = stage.site.json(&["task", "list", "--framework=batch"]);
        let local = all.items().iter();
        let local = local.filter(|task| task["node"] == node && task["phase"] == "RUNNING");
        let names: BTreeSet<String> = local.map(|task| task["name"].to_string()).collect();
        holds(names.len() == 2, || all.0.to_string()).map(|()| names)
    })
}

fn one_cpu(name: &str) -> Value {
    let cpu = json!({ "requests": { "cpu": "1" } });
    pod(name, &[container("main", "", cpu)])
}

/// A pod of one CPU that selects the nodes whose label `pool` is its name.
fn in_own_pool(name: &str) -> Value {
    let mut pod = one_cpu(name);
    pod["spec"]["nodeSelector"] = json!({ "pool": name });
    pod
}

/// Two nodes of one CPU each, and their names. Kubernetes owns one CPU.
fn two_nodes() -> Option<(Stage, [String; 2])> {
    let share = "--share=1,512MiB";
    let mut stage = Stage::on(&[share])?;
    let socket = stage.containerd().socket();
    let containers = format!("--containers={}", socket.display());
    stage.site.start_agent("n2", &[share, &containers]);
    let owns = "quota set kubernetes --guarantee=cpu=1 --grace=2s";
    stage.site.cli(owns).done();
    let nodes = ["n1", "n2"].map(|name| stage.site.node(name));
    for node in &nodes {
        stage.until(&format!("node/{node}"), "to be there", Value::is_object);
    }
    Some((stage, nodes))
}

/// Creates a pod that the scheduler can put nowhere, and checks that it has no claim.
fn apply_without_claim(stage: &Stage, pod: &Value) {
    let name = name_of(pod);
    stage.plane.apply(&pod.to_string());
    stage.until(&format!("pod/{name}"), "to be unschedulable", |pod| {
        condition(pod, "PodScheduled")["reason"] == "Unschedulable"
    });
    let why = stage.site.mete(&["why", "pod", &format!("default/{name}")]);
    assert!(why.to_string().contains("CONSTRAINED"), "{why}");
    let claims = stage.site.mete(&["framework", "show", "kubernetes"]).done();
    assert!(!claims.contains("pods-default"), "{claims}");
}

#[test]
fn preempts_tasks_only_on_feasible_nodes() {
    let Some((mut stage, nodes)) = two_nodes() else {
        return;
    };
    stage.site.start_batch();
    let array = ["submit", "--array=0-3", "--cpus=0.5", "--memory=16MiB"];
    let array = [&array[..], &["--", "sleep", "1000"]].concat();
    stage.site.mete(&array).done();
    let [n1, n2] = nodes.each_ref().map(String::as_str);
    let before = [n1, n2].map(|node| elements(&stage, node));
    apply_without_claim(&stage, &in_own_pool("nowhere"));
    let mut lacking = one_cpu("lacking");
    lacking["spec"]["resourceClaims"] = json!([{ "name": "a", "resourceClaimName": "missing" }]);
    stage.plane.apply(&lacking.to_string());

    // Each node in turn, since the preferred victims may be on the right one by chance.
    for (name, node, other) in [("first", n1, n2), ("second", n2, n1)] {
        let untouched = elements(&stage, other);
        done(&stage.plane, &["cordon", node]);
        stage.kubectl(&format!("label node {node} pool={name}"));
        apply_without_claim(&stage, &in_own_pool(name));
        assert!(before.contains(&elements(&stage, node)));
        done(&stage.plane, &["uncordon", node]);
        let pod = stage.until(&format!("pod/{name}"), "to run", is_running);
        assert_eq!(pod["spec"]["nodeName"], node);
        assert_eq!(elements(&stage, other), untouched);
        stage.delete(name);
    }
}

/// The scheduler does not ask the extender about a node that is full of other pods.
#[test]
fn preempts_pods_only_on_selected_node() {
    let Some((stage, nodes)) = two_nodes() else {
        return;
    };
    // With equal priorities, the scheduler itself preempts nothing.
    let class = ["create", "priorityclass", "cheap", "--value=0"];
    done(&stage.plane, &class);
    let fill = |name: &str, node: &str| {
        let mut filler = one_cpu(name);
        filler["spec"]["priorityClassName"] = "cheap".into();
        filler["spec"]["nodeSelector"] = json!({ "kubernetes.io/hostname": node });
        stage.run(&filler)
    };
    let mut spared = fill("spared", &nodes[1]);
    fill("victim", &nodes[0]);
    for (name, node) in ["first", "second"].into_iter().zip(&nodes) {
        let label = format!("pool={name}");
        done(&stage.plane, &["label", "node", node, &label]);
        assert_eq!(stage.run(&in_own_pool(name))["spec"]["nodeName"], **node);
        let now = get(&stage.plane, &["pod", &name_of(&spared)]).expect("it is spared");
        assert!(is_running(&now) && now["metadata"]["deletionTimestamp"].is_null());
        stage.delete(name);
        spared = fill(&format!("after-{name}"), node);
    }
}

#[test]
fn node_critical_pod_is_overhead() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    stage.site.start_batch();
    let owns = ["quota", "set", "batch", "--guarantee=cpu=2", "--grace=2s"];
    stage.site.mete(&owns).done();
    let mut spec = pod("", &[container("main", "", json!({}))])["spec"].take();
    spec["priorityClassName"] = "system-node-critical".into();
    let labels = json!({ "app": "proxy" });
    let set = json!({
        "apiVersion": "apps/v1", "kind": "DaemonSet", "metadata": { "name": "proxy" },
        "spec": {
            "selector": { "matchLabels": labels },
            "template": { "metadata": { "labels": labels }, "spec": spec },
        },
    });
    stage.plane.apply(&set.to_string());
    let proxy = || {
        within(TIMEOUT, "the DaemonSet's pod to run", || {
            let all = pods(&stage.plane, "proxy")?;
            let running = all.iter().find(|pod| is_running(pod));
            let uid = running.map(|pod| pod["metadata"]["uid"].clone());
            uid.ok_or_else(|| json!(all).to_string())
        })
    };
    let before = proxy();
    stage.run(&one_cpu("plain"));

    let whole = ["submit", "--cpus=2", "--memory=16MiB", "--", "true"];
    let whole = stage.site.mete(&whole).done();
    within(TIMEOUT, "the job to be explained", || {
        let why = stage.site.mete(&["why", "job", &whole]).to_string();
        let found = ["INFEASIBLE", "1.999", "overhead"].map(|word| why.contains(word));
        holds(found == [true; 3], || why)
    });
    let rest = ["run", "--cpus=1.999", "--memory=16MiB", "--", "true"];
    stage.site.mete(&rest).done();
    assert_eq!(proxy(), before);
}
