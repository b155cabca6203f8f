//! Pods share devices among their containers, and give up borrowed capacity when its owner needs
//! it.

use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::kubernetes::outages::plugin;
use crate::kubernetes::stage::{Stage, condition, container, pod};
use crate::kubernetes::{get, is_running, pods, tasks};
use crate::scripted::device;
use crate::support::{holds, until};

const GRACE: Duration = Duration::from_secs(6);

fn each_container_has_its_own_device(stage: &Stage) {
    let plugin = plugin(stage);
    plugin.has(["0", "1"].map(|id| device(id, true, &[])).to_vec());
    let gpu = || json!({ "limits": { "a.com/gpu": 1 } });
    let all = [("a", gpu()), ("b", gpu()), ("side", json!({}))];
    stage.run(&pod(
        "two",
        &all.map(|(name, resources)| container(name, &format!("echo I am {name}"), resources)),
    ));
    let cards = ["a", "b", "side"].map(|name| stage.exec("two", name, "echo $CARDS"));
    assert_eq!(cards, ["0", "1", ""]);
    if let Some(client) = mete_test_support::tool("go/podresources") {
        let socket = stage.site.path("pod-resources/kubelet.sock");
        let output = Command::new(client).arg(socket).output().expect("it runs");
        let output: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        let entry = &output["pods"][0];
        assert_eq!(
            [&entry["namespace"], &entry["name"]],
            ["default", "two"],
            "{output}"
        );
        assert_eq!(entry["containers"][1]["devices"][0]["device_ids"][0], "1");
    }
    collectors_find_logs(stage);
    stage.delete("two");
}

fn collectors_find_logs(stage: &Stage) {
    for name in ["a", "side"] {
        let both = format!(
            "cat log/pods/default_two_*/{name}/0.log log/containers/two_default_{name}-*.log"
        );
        until(&both, || {
            let output = Command::new("sh")
                .args(["-c", &both])
                .current_dir(stage.site.path(""))
                .output();
            let output = String::from_utf8(output.expect("it runs").stdout).expect("text");
            holds(
                output.matches(&format!(" stdout F I am {name}\n")).count() == 2,
                || output,
            )
        });
    }
}

fn deactivated_node_is_tainted(stage: &Stage, name: &str) {
    for (verb, is_tainted) in [("deactivate", true), ("reactivate", false)] {
        stage.site.mete(&["node", verb, name, "--yes"]).done();
        stage.until(&format!("node/{name}"), verb, |node| {
            node["spec"]["taints"]
                .to_string()
                .contains("mete/unavailable")
                == is_tainted
        });
    }
}

fn deleted_node_is_recreated(stage: &Stage, name: &str) {
    stage.kubectl(&format!("delete node/{name} --wait=false"));
    stage.until(&format!("node/{name}"), "to be back", |node| {
        condition(node, "Ready")["status"] == "True"
    });
}

fn unsupported_pod_has_no_claim(stage: &Stage) {
    let mut never = pod("never", &[container("main", "", json!({}))]);
    never["spec"]["hostUsers"] = false.into();
    stage.plane.apply(&never.to_string());
    stage.until("pod/never", "to be refused", |pod| {
        condition(pod, "PodScheduled")
            .to_string()
            .contains("1 UNSUPPORTED: spec.hostUsers")
    });
    let why = stage.site.mete(&["why", "pod", "default/never"]);
    assert!(why.to_string().contains("hostUsers"), "{why}");
    let claims = stage
        .site
        .mete(&["framework", "show", "kubernetes", "-o=json"])
        .done();
    assert!(!claims.contains("pods-default"), "{claims}");
    stage.delete("never");
}

fn container_waits_for_sidecar(stage: &Stage) {
    let mut side = container("side", "sleep 2; echo up >/both/word", json!({}));
    side["restartPolicy"] = "Always".into();
    side["startupProbe"] = json!({
        "exec": { "command": ["cat", "/both/word"] }, "periodSeconds": 1, "failureThreshold": 100,
    });
    let mut main = container("main", "cat /both/word >/both/seen 2>&1", json!({}));
    for one in [&mut side, &mut main] {
        one["volumeMounts"] = json!([{ "name": "both", "mountPath": "/both" }]);
    }
    let mut pair = pod("pair", &[main]);
    pair["spec"]["initContainers"] = json!([side]);
    pair["spec"]["volumes"] = json!([{ "name": "both", "emptyDir": {} }]);
    let pair = stage.run(&pair);
    let side = &pair["status"]["initContainerStatuses"][0];
    assert!(side["state"]["running"].is_object(), "{side}");
    until("the word of the sidecar", || {
        let seen = stage.exec("pair", "side", "cat /both/seen || true");
        holds(seen == "up", || seen)
    });
    stage.delete("pair");
}

/// An array borrows both CPUs, of which Kubernetes owns one.
fn pod_reclaims_from_batch(stage: &Stage) {
    let site = &stage.site;
    let owns = |cpu| site.mete(&["quota", "set", "kubernetes", cpu, "--grace=2s"]);
    owns("--guarantee=cpu=1").done();
    let array = ["submit", "--array=0-3", "--cpus=0.5", "--memory=16MiB"];
    let array = site.mete(&[&array[..], &["--", "sleep", "1000"]].concat());
    let array = array.done();
    let until_running = |count: u32| site.wait_for_job(&array, "running", count);
    until_running(4);
    let one = json!({ "requests": { "cpu": "1" } });
    stage.run(&pod("owner", &[container("main", "", one)]));
    site.wait_for_job(&array, "suspended", 2);
    stage.delete("owner");
    site.wait_for_job(&array, "suspended", 0);
    until_running(4);
    site.mete(&["batch", "cancel", &array, "--yes"]).done();
    until_running(0);
    owns("--guarantee=cpu=0").done();
}

/// Four pods borrow half a CPU each of the two that batch owns.
fn pods_borrow_the_node(stage: &Stage) {
    let grace = format!("--grace={}s", GRACE.as_secs());
    stage
        .site
        .mete(&["quota", "set", "batch", "--guarantee=cpu=2", &grace])
        .done();
    for name in ["p0", "p1", "p2", "p3"] {
        let half = json!({ "requests": { "cpu": "500m" } });
        let mut one = pod(name, &[container("main", "", half)]);
        one["metadata"]["labels"] = json!({ "app": "lent" });
        stage.run(&one);
    }
}

/// A scheduler that misses the response retries.
fn bind_is_idempotent(stage: &mut Stage) {
    let args = &stage.site.daemon("kube").args;
    let extender = args.iter().skip_while(|it| *it != "--listen").nth(1);
    let url = format!("http://{}/bind", extender.expect("an address"));
    let pod = get(&stage.plane, &["pod/p0"]).expect("it runs");
    let (uid, node) = (&pod["metadata"]["uid"], &pod["spec"]["nodeName"]);
    let bind = json!({ "PodName": "p0", "PodNamespace": "default", "PodUID": uid, "Node": node });
    let output = Command::new("busybox")
        .args([
            "wget",
            "-qO-",
            "-Yoff",
            "--header=Content-Type: application/json",
        ])
        .args(["--post-data", &bind.to_string(), &url])
        .output();
    assert_eq!(output.expect("it runs").stdout, br#"{"Error":""}"#);
    assert_eq!(tasks(&stage.site), 4);
}

/// Reclaims `cpus` for batch. Returns the time taken and the remaining pods.
fn reclaim(stage: &Stage, cpus: &str) -> (Duration, Vec<Value>) {
    let begun = Instant::now();
    stage
        .site
        .mete(&["run", "--cpus", cpus, "--", "true"])
        .done();
    (begun.elapsed(), pods(&stage.plane, "lent").expect("pods"))
}

fn eviction_is_minimal_and_respects_budget(stage: &Stage) {
    reclaim(stage, "1");
    // A pod that the broker kills at the deadline would remain as failed.
    until("two to have left by themselves", || {
        let remaining = pods(&stage.plane, "lent")?;
        holds(
            remaining.len() == 2 && remaining.iter().all(is_running),
            || json!(remaining).to_string(),
        )
    });
    stage.kubectl("create pdb all --selector=app=lent --min-available=2");
    let (elapsed, remaining) = reclaim(stage, "1.5");
    assert!(elapsed >= GRACE, "{elapsed:?}: {remaining:?}");
    until("one to be known as evicted", || {
        let remaining = pods(&stage.plane, "lent")?;
        let is_evicted = |pod: &Value| {
            pod["status"]["reason"] == "Evicted"
                && condition(pod, "DisruptionTarget")["status"] == "True"
        };
        holds(
            remaining.iter().any(is_evicted) && remaining.iter().any(is_running),
            || json!(remaining).to_string(),
        )
    });
}

#[test]
fn pods_share_devices_and_yield_capacity() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    each_container_has_its_own_device(&stage);
    unsupported_pod_has_no_claim(&stage);
    container_waits_for_sidecar(&stage);
    stage.site.start_batch();
    pod_reclaims_from_batch(&stage);
    pods_borrow_the_node(&stage);
    bind_is_idempotent(&mut stage);
    let node = crate::kubernetes::name_of(&get(&stage.plane, &["nodes"]).expect("one")["items"][0]);
    deactivated_node_is_tainted(&stage, &node);
    eviction_is_minimal_and_respects_budget(&stage);
    deleted_node_is_recreated(&stage, &node);
}
