//! In-place resize of a pod's cores and limits, verified against the kernel.

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, condition, container, cores, first, pod};
use crate::kubernetes::{done, is_running, machines};

/// Prints the CPU affinity of a container's first process.
const CPUS: &str = "awk '/Cpus_allowed_list/ { print $2 }' /proc/1/status";

/// Prints its memory limit, under either cgroup version.
const MEMORY: &str = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>&-; true";

fn exactly(cpu: &str, memory: &str) -> Value {
    let amounts = json!({ "cpu": cpu, "memory": memory });
    json!({ "requests": amounts, "limits": amounts })
}

fn resize(stage: &Stage, pod: &str, resources: &Value) {
    let patch = json!({ "spec": { "containers": [{ "name": "main", "resources": resources }] } });
    done(
        &stage.plane,
        &[
            "patch",
            pod,
            "--subresource=resize",
            "-p",
            &patch.to_string(),
        ],
    );
}

fn wait_for_size(stage: &Stage, pod: &str, resources: &Value) -> Value {
    stage.until(pod, "to have its new size", |pod| {
        let is_open = pod["status"]["conditions"]
            .to_string()
            .contains("PodResize");
        first(pod)["resources"] == *resources && !is_open && is_running(pod)
    })
}

fn wait_for_condition(stage: &Stage, pod: &str, kind: &str, reason: &str) -> Value {
    stage.until(pod, reason, |pod| condition(pod, kind)["reason"] == reason)
}

/// Leaves the pods `one` and `other`, each with a core. Returns the core of `one`.
fn init_container_releases_extra_cores(stage: &Stage) -> String {
    let main = [container("main", CPUS, exactly("1", "32Mi"))];
    let mut one = pod("one", &main);
    let step = container("step", &format!("{CPUS}; exit"), exactly("2", "32Mi"));
    one["spec"]["initContainers"] = json!([step]);
    stage.run(&one);
    assert_eq!(done(&stage.plane, &["logs", "one", "-c", "step"]), "0-1\n");
    let core = cores(&stage.until("pod/one", "to keep one core", |pod| cores(pod).len() == 1));

    // The scheduler still counts the init container.
    let mut other = pod("other", &main);
    other["spec"]["nodeName"] = stage.site.node("n1").into();
    stage.run(&other);
    assert_eq!(stage.exec("one", "main", CPUS), core);
    assert_eq!(
        stage.exec("other", "main", CPUS),
        if core == "0" { "1" } else { "0" }
    );
    core
}

fn pinned_pod_resizes(stage: &mut Stage, core: &str) {
    let (small, large) = (exactly("1", "32Mi"), exactly("2", "32Mi"));
    for (size, reason) in [
        (&exactly("1500m", "32Mi"), "Infeasible"),
        (&large, "Deferred"),
    ] {
        resize(stage, "pod/one", size);
        let pod = wait_for_condition(stage, "pod/one", "PodResizePending", reason);
        assert_eq!(first(&pod)["resources"], small);
        assert_eq!(stage.exec("one", "main", CPUS), core);
    }
    stage.delete("other");
    wait_for_size(stage, "pod/one", &large);
    assert_eq!(stage.exec("one", "main", CPUS), "0-1");
    let grant: Value =
        serde_json::from_str(&stage.exec("one", "main", "cat /run/mete/grant.json")).expect("JSON");
    assert_eq!(grant["cores"], json!([0, 1]));

    // The resize is committed but not delivered, and both agent and master restart.
    stage.site.signal("n1", rustix::process::Signal::STOP);
    resize(stage, "pod/one", &small);
    stage.until("pod/one", "to be granted less", |pod| cores(pod).len() == 1);
    stage.site.restart("master");
    stage.site.restart("n1");
    let pod = wait_for_size(stage, "pod/one", &small);
    assert_eq!(stage.exec("one", "main", CPUS), cores(&pod));
    assert_eq!(first(&pod)["restartCount"], 0);
    stage.delete("one");
}

fn pinned_and_shared_containers_mix(stage: &Stage) {
    let side = container("side", CPUS, json!({ "requests": { "cpu": "50m" } }));
    let mut mixed = pod(
        "mixed",
        &[container("main", CPUS, exactly("1", "32Mi")), side],
    );
    mixed["metadata"]["annotations"] = json!({ "mete/exclusive-cores": "main" });
    let core = cores(&stage.run(&mixed));
    let logs = |name| done(&stage.plane, &["logs", "mixed", "-c", name]);
    assert_eq!(logs("main").trim(), core);
    let shared = if core == "0" { "1" } else { "0" };
    assert_eq!(logs("side").trim(), shared);
    resize(stage, "pod/mixed", &exactly("1", "48Mi"));
    wait_for_size(stage, "pod/mixed", &exactly("1", "48Mi"));
    assert_eq!(
        ["main", "side"].map(|name| stage.exec("mixed", name, CPUS)),
        [&core, shared]
    );
}

fn memory_shrink_and_restart_policy(stage: &Stage) {
    let mut main = container("main", "", exactly("300m", "32Mi"));
    main["resizePolicy"] = json!([{ "resourceName": "cpu", "restartPolicy": "RestartContainer" }]);
    stage.run(&pod("plain", &[main]));
    let (small, large) = (exactly("300m", "24Mi"), exactly("300m", "96Mi"));
    resize(stage, "pod/plain", &large);
    wait_for_size(stage, "pod/plain", &large);
    stage.exec(
        "plain",
        "main",
        "dd if=/dev/zero of=/dev/shm/held bs=1M count=48",
    );
    resize(stage, "pod/plain", &small);
    wait_for_condition(stage, "pod/plain", "PodResizeInProgress", "Error");
    stage.exec("plain", "main", "rm /dev/shm/held");
    assert_eq!(
        first(&wait_for_size(stage, "pod/plain", &small))["restartCount"],
        0
    );
    assert_eq!(stage.exec("plain", "main", MEMORY), (24 << 20).to_string());

    let faster = exactly("400m", "24Mi");
    resize(stage, "pod/plain", &faster);
    assert_eq!(
        first(&wait_for_size(stage, "pod/plain", &faster))["restartCount"],
        1
    );
}

#[test]
fn pods_resize_and_align_cores() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    let core = init_container_releases_extra_cores(&stage);
    pinned_pod_resizes(&mut stage, &core);
    pinned_and_shared_containers_mix(&stage);
    memory_shrink_and_restart_policy(&stage);
    done(&stage.plane, &["delete", "pods", "--all"]);
    machines::pod_waits_for_numa_alignment(&stage);
    machines::stale_page_sizes_are_removed(&stage);
}
