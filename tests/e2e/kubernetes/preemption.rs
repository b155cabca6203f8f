//! Preemption for a pod happens where the scheduler can use it, and spares node-critical pods.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::kubernetes::stage::{PATIENCE, Stage, condition, container, pod};
use crate::kubernetes::{done, is_running, pods};
use crate::support::{holds, within};

/// The running batch tasks on a node, once there are two.
fn elements(stage: &Stage, node: &str) -> BTreeSet<String> {
    within(PATIENCE, "two elements to run", || {
        let all = stage.site.json(&["task", "list", "--framework=batch"]);
        let here = all.items().iter();
        let here = here.filter(|task| task["node"] == node && task["phase"] == "RUNNING");
        let names: BTreeSet<String> = here.map(|task| task["name"].to_string()).collect();
        holds(names.len() == 2, || all.0.to_string()).map(|()| names)
    })
}

fn one_cpu(name: &str) -> Value {
    let cpu = json!({ "requests": { "cpu": "1" } });
    pod(name, &[container("main", "", cpu)])
}

/// Creates a pod that the scheduler can put nowhere, and checks that it has no claim.
fn apply_without_claim(stage: &Stage, name: &str, pool: &str) {
    let mut pod = one_cpu(name);
    pod["spec"]["nodeSelector"] = json!({ "pool": pool });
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
fn tasks_are_preempted_only_where_the_scheduler_would_put_the_pod() {
    let share = "--share=1,512MiB";
    let Some(mut stage) = Stage::on(&[share]) else {
        return;
    };
    let socket = stage.containerd.as_ref().expect("it runs").socket();
    let containers = format!("--containers={}", socket.display());
    stage.site.start_agent("n2", &[share, &containers]);
    stage.site.start_batch();
    let owns = ["quota", "set", "kubernetes", "--guarantee=cpu=1"];
    stage
        .site
        .mete(&[&owns[..], &["--grace=2s"]].concat())
        .done();
    let array = ["submit", "--array=0-3", "--cpus=0.5", "--memory=16MiB"];
    let array = [&array[..], &["--", "sleep", "1000"]].concat();
    stage.site.mete(&array).done();
    let nodes = ["n1", "n2"].map(|name| stage.site.node(name));
    let [n1, n2] = nodes.each_ref().map(String::as_str);
    let before = [n1, n2].map(|node| elements(&stage, node));
    apply_without_claim(&stage, "nowhere", "none");

    // Each node in turn, since the preferred victims may be on the right one by chance.
    for (name, node, other) in [("first", n1, n2), ("second", n2, n1)] {
        let untouched = elements(&stage, other);
        stage.until(&format!("node/{node}"), "to be there", Value::is_object);
        done(&stage.plane, &["cordon", node]);
        done(
            &stage.plane,
            &["label", "node", node, &format!("pool={name}")],
        );
        apply_without_claim(&stage, name, name);
        assert!(before.contains(&elements(&stage, node)));
        done(&stage.plane, &["uncordon", node]);
        let pod = stage.until(&format!("pod/{name}"), "to run", is_running);
        assert_eq!(pod["spec"]["nodeName"], node);
        assert_eq!(elements(&stage, other), untouched);
        stage.delete(name);
    }
}

#[test]
fn a_node_critical_pod_is_overhead_of_its_node() {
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
        within(PATIENCE, "the DaemonSet's pod to run", || {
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
    within(PATIENCE, "the job to be explained", || {
        let why = stage.site.mete(&["why", "job", &whole]).to_string();
        let is_told = ["INFEASIBLE", "1.999", "overhead"].map(|word| why.contains(word));
        holds(is_told == [true; 3], || why)
    });
    let rest = ["run", "--cpus=1.999", "--memory=16MiB", "--", "true"];
    stage.site.mete(&rest).done();
    assert_eq!(proxy(), before);
}
