//! In-place resize of a pod's cores and limits, verified against the kernel.

use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, condition, container, cores, first, pod};
use crate::kubernetes::{done, is_running, machines};

/// Says where the first process of a container may run.
const CPUS: &str = "awk '/Cpus_allowed_list/ { print $2 }' /proc/1/status";

/// Says its limit of memory, in either version of control groups.
const MEMORY: &str = "cd /sys/fs/cgroup; cat memory.max memory/memory.limit_in_bytes 2>&-; true";

fn exactly(cpu: &str, memory: &str) -> Value {
    let amounts = json!({ "cpu": cpu, "memory": memory });
    json!({ "requests": amounts, "limits": amounts })
}

fn ask(stage: &Stage, pod: &str, resources: &Value) {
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

fn has(stage: &Stage, pod: &str, resources: &Value) -> Value {
    stage.until(pod, "to have its new size", |pod| {
        let is_open = pod["status"]["conditions"]
            .to_string()
            .contains("PodResize");
        first(pod)["resources"] == *resources && !is_open && is_running(pod)
    })
}

fn waits(stage: &Stage, pod: &str, kind: &str, reason: &str) -> Value {
    stage.until(pod, reason, |pod| condition(pod, kind)["reason"] == reason)
}

/// Cases A5 and A21. Leaves the pods `one` and `other`, each with a core; gives that of the first.
fn a_step_gives_back_the_cores_that_only_it_needed(stage: &Stage) -> String {
    let main = [container("main", CPUS, exactly("1", "32Mi"))];
    let mut one = pod("one", &main);
    let step = container("step", &format!("{CPUS}; exit"), exactly("2", "32Mi"));
    one["spec"]["initContainers"] = json!([step]);
    stage.run(&one);
    assert_eq!(done(&stage.plane, &["logs", "one", "-c", "step"]), "0-1\n");
    let core = cores(&stage.until("pod/one", "to keep one core", |pod| cores(pod).len() == 1));

    // The scheduler goes on counting the step.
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

/// Case A23.
fn a_pinned_pod_grows_and_shrinks_by_named_cores(stage: &mut Stage, core: &str) {
    let (small, large) = (exactly("1", "32Mi"), exactly("2", "32Mi"));
    for (size, reason) in [
        (&exactly("1500m", "32Mi"), "Infeasible"),
        (&large, "Deferred"),
    ] {
        ask(stage, "pod/one", size);
        let pod = waits(stage, "pod/one", "PodResizePending", reason);
        assert_eq!(first(&pod)["resources"], small);
        assert_eq!(stage.exec("one", "main", CPUS), core);
    }
    stage.delete("other");
    has(stage, "pod/one", &large);
    assert_eq!(stage.exec("one", "main", CPUS), "0-1");
    let grant: Value =
        serde_json::from_str(&stage.exec("one", "main", "cat /run/mete/grant.json")).expect("JSON");
    assert_eq!(grant["cores"], json!([0, 1]));

    // Committed, and lost on its way: agent and master both begin anew.
    stage.site.signal("n1", rustix::process::Signal::STOP);
    ask(stage, "pod/one", &small);
    stage.until("pod/one", "to be granted less", |pod| cores(pod).len() == 1);
    stage.site.restart("master");
    stage.site.restart("n1");
    let pod = has(stage, "pod/one", &small);
    assert_eq!(stage.exec("one", "main", CPUS), cores(&pod));
    assert_eq!(first(&pod)["restartCount"], 0);
    stage.delete("one");
}

/// Case A25.
fn one_container_is_pinned_and_the_one_beside_it_shares(stage: &Stage) {
    let side = container("side", CPUS, json!({ "requests": { "cpu": "50m" } }));
    let mut mixed = pod(
        "mixed",
        &[container("main", CPUS, exactly("1", "32Mi")), side],
    );
    mixed["metadata"]["annotations"] = json!({ "mete/exclusive-cores": "main" });
    let core = cores(&stage.run(&mixed));
    let first_word = |name| done(&stage.plane, &["logs", "mixed", "-c", name]);
    assert_eq!(first_word("main").trim(), core);
    let shared = if core == "0" { "1" } else { "0" };
    assert_eq!(first_word("side").trim(), shared);
    ask(stage, "pod/mixed", &exactly("1", "48Mi"));
    has(stage, "pod/mixed", &exactly("1", "48Mi"));
    assert_eq!(
        ["main", "side"].map(|name| stage.exec("mixed", name, CPUS)),
        [&core, shared]
    );
}

fn memory_shrinks_when_less_is_used_and_a_policy_has_a_container_begin_anew(stage: &Stage) {
    let mut main = container("main", "", exactly("300m", "32Mi"));
    main["resizePolicy"] = json!([{ "resourceName": "cpu", "restartPolicy": "RestartContainer" }]);
    stage.run(&pod("plain", &[main]));
    let (small, large) = (exactly("300m", "24Mi"), exactly("300m", "96Mi"));
    ask(stage, "pod/plain", &large);
    has(stage, "pod/plain", &large);
    stage.exec(
        "plain",
        "main",
        "dd if=/dev/zero of=/dev/shm/held bs=1M count=48",
    );
    ask(stage, "pod/plain", &small);
    waits(stage, "pod/plain", "PodResizeInProgress", "Error");
    stage.exec("plain", "main", "rm /dev/shm/held");
    assert_eq!(first(&has(stage, "pod/plain", &small))["restartCount"], 0);
    assert_eq!(stage.exec("plain", "main", MEMORY), (24 << 20).to_string());

    let faster = exactly("400m", "24Mi");
    ask(stage, "pod/plain", &faster);
    assert_eq!(first(&has(stage, "pod/plain", &faster))["restartCount"], 1);
}

#[test]
fn pods_have_the_cores_that_they_ask_for_also_when_that_changes() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    let core = a_step_gives_back_the_cores_that_only_it_needed(&stage);
    a_pinned_pod_grows_and_shrinks_by_named_cores(&mut stage, &core);
    one_container_is_pinned_and_the_one_beside_it_shares(&stage);
    memory_shrinks_when_less_is_used_and_a_policy_has_a_container_begin_anew(&stage);
    done(&stage.plane, &["delete", "pods", "--all"]);
    machines::a_pod_waits_alone_for_one_numa_node(&stage);
    machines::a_node_lists_only_the_pages_that_it_has_now(&stage);
}
