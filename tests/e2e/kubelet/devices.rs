//! Pods and tasks share the GPUs of NVIDIA's device plugin, static devices and ResourceClaims.

mod dra_driver;
mod fixture;
mod stock;

use serde_json::{Value, json};

use self::fixture::{Fixture, GPU, gpu_pod, poll};
use super::bed::{CONTROL, condition, container, is_running};

const DEFAULT: &str = "default-scheduler";

fn one(resource: &str) -> Value {
    json!({ "limits": { resource: 1 } })
}

/// In each round the GPU's holder is killed while a workload of the other kind wants it.
#[test]
fn pods_and_tasks_never_share_device() {
    let settings = r#"devices.exclude_gpus = ["1", "2", "3", "4", "5", "6", "7"]"#;
    let Some(mut node) = Fixture::start(settings) else {
        return;
    };
    node.start_plugin("plugin", "mete/device-plugins");
    node.wait_for_devices(GPU, 1);
    let (rounds, restart_every) = if mete_test_support::is_long() {
        (200, 7)
    } else {
        (8, 2)
    };
    let mut daemons = ["n1", "plugin", "kubelet-n1"].into_iter().cycle();
    let mut waiting = Vec::new();
    let (mut job, mut pod, mut kill) = (String::new(), Value::Null, String::new());
    for round in 0..rounds {
        if waiting.is_empty() {
            waiting = vec![format!("pod-{round}"), format!("task-{round}")];
            pod = gpu_pod(&waiting[0], ["mete", DEFAULT][round / 2 % 2], one(GPU));
            node.bed.apply(&pod);
            job = node.submit(&waiting[1], 1);
        }
        if round > 0 {
            node.bed.sh(CONTROL, &kill).done();
        }
        if round % restart_every == 1 {
            node.bed.site.restart(daemons.next().expect("a cycle"));
        }
        let winner = poll(&format!("one of {waiting:?} to start"), || {
            let started = waiting.iter().position(|name| node.report(name).is_some());
            started.ok_or_else(|| replace_if_rejected(&node, &pod))
        });
        let name = waiting.remove(winner);
        eprintln!("round {round}: {name}");
        kill = match name.starts_with("pod") {
            true => format!(
                "kubectl delete pod {name} --wait=false --force={}",
                round % 3 != 2
            ),
            false => format!("mete batch cancel {job}"),
        };
    }
}

/// A kubelet rejects a pod whose device has gone since it was scheduled. Returns the pod's status.
fn replace_if_rejected(node: &Fixture, pod: &Value) -> String {
    let name = format!("pod/{}", pod["metadata"]["name"].as_str().expect("a name"));
    let status = node.bed.get(&name).unwrap_or_default()["status"].take();
    if status["reason"] == "UnexpectedAdmissionError" {
        eprintln!("{name} was rejected: {}", status["message"]);
        node.bed
            .kubectl(&format!("delete {name} --force --ignore-not-found"));
        node.bed.apply(pod);
    }
    status.to_string()
}

#[test]
fn pod_devices_match_ledger() {
    let settings = r#"
        node.devices = ["fpga/u250=SN-7"]
        devices.parts = ["SN-7=/dev/nvidia-caps/nvidia-cap1"]
        devices.gpus = "all""#;
    let Some(mut node) = Fixture::start(settings) else {
        return;
    };
    discovered_and_static(&node);
    move_the_plugin(&mut node);
    admitted_together(&node);
    claims(&mut node);
    restarts(&mut node);
}

fn discovered_and_static(node: &Fixture) {
    let both = json!({ "limits": { "mete/gpu.a100": 1, "mete/fpga": 1 } });
    node.bed.run(&gpu_pod("own", "mete", both));
    node.assert_granted("own");
    node.bed.exec(
        "own",
        "ls /dev/nvidia-caps/nvidia-cap1 /usr/lib*/libcuda.so.1",
    );
    node.bed.kubectl("delete pod own");
}

/// The plugin first serves only the kubelet. Its pod keeps its GPU when it moves to the agent.
fn move_the_plugin(node: &mut Fixture) {
    node.start_plugin("direct", "device-plugins");
    node.wait_for_devices("GPU-", 0);
    node.bed.run(&gpu_pod("old", "mete", one(GPU)));
    node.bed.site.daemon("direct").stop();
    node.start_plugin("plugin", "mete/device-plugins");
    node.wait_for_devices(GPU, 7);
    node.wait_for_devices(&format!("{GPU}/{}", node.started("old")[0]), 0);
}

fn admitted_together(node: &Fixture) {
    let mut pods = [("a", "mete"), ("b", "mete"), ("c", DEFAULT)]
        .map(|(name, by)| gpu_pod(name, by, one(GPU)));
    pods[0]["spec"]["initContainers"] = json!([container("init", "exit", one(GPU))]);
    node.bed
        .apply(json!({ "apiVersion": "v1", "kind": "List", "items": pods }));
    for name in ["a", "b", "c"] {
        node.assert_granted(name);
    }
    node.bed.kubectl("delete pod a");
}

/// Each claim has a GPU and a device of another DRA driver.
fn claims(node: &mut Fixture) {
    let driver = "mkdir -p /var/lib/kubelet/plugins/other.example
        exec test-driver kubelet-plugin --drivername=other.example --node-name=n1";
    node.bed.spawn("n1", "driver", &["sh", "-c", driver]);
    node.bed.apply(
        "apiVersion: resource.k8s.io/v1
kind: DeviceClass
metadata: {name: other}
spec:
  selectors: [{cel: {expression: device.driver == 'other.example'}}]
  config: [{opaque: {driver: other.example, parameters: {key: prepared}}}]
---
apiVersion: resource.k8s.io/v1
kind: ResourceClaimTemplate
metadata: {name: both}
spec:
  spec:
    devices:
      requests:
      - {name: gpu, exactly: {deviceClassName: mete.gpu}}
      - {name: other, exactly: {deviceClassName: other}}",
    );
    for (name, scheduler) in [("claim-a", "mete"), ("claim-b", DEFAULT)] {
        let mut pod = gpu_pod(name, scheduler, json!({ "claims": [{ "name": "both" }] }));
        pod["spec"]["resourceClaims"] =
            json!([{ "name": "both", "resourceClaimTemplateName": "both" }]);
        node.bed.run(&pod);
        node.assert_granted(name);
        assert_eq!(node.bed.exec(name, "echo $admin_key"), "prepared");
    }
}

fn restarts(node: &mut Fixture) {
    let job = node.submit("rest", 2);
    node.started("rest");
    node.wait_for_allocatable("4");
    node.bed.site.kill("n1");
    node.bed.site.restart("kubelet-n1");
    node.wait_for_allocatable("0");
    node.bed.apply(gpu_pod("late", DEFAULT, one(GPU)));
    node.bed.until("pod/late", "to wait", |it| {
        condition(it, "PodScheduled")["status"] == "False"
    });
    node.bed.site.kill("kube");
    node.bed.site.restart("n1");
    node.wait_for_devices(&format!("{GPU}/{}", node.started("late")[0]), 0);
    node.bed.site.restart("kube");
    for name in ["old", "b", "c", "claim-a", "claim-b"] {
        let pod = node.bed.until(&format!("pod/{name}"), "to run", is_running);
        assert_eq!(pod["status"]["containerStatuses"][0]["restartCount"], 0);
    }
    node.bed.site.cli(&format!("batch cancel {job}")).done();
    node.bed.kubectl("delete pods --all --force");
    node.wait_for_devices(GPU, 8);
    node.submit("all", 8);
    assert_eq!(node.started("all").len(), 8);
}
