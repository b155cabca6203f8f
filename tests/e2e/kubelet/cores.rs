//! An agent that shares a node with a kubelet: exclusive cores, pairing and container jobs.

use std::collections::BTreeSet;

use mete_test_support::containers::{PAUSE, pack_busybox};
use serde_json::{Value, json};

use super::bed::{Bed, IMAGE, Options, TIMEOUT, container, cores, is_running, pod};
use super::gangs::until_refused;
use crate::support::{cpus, holds, within};

type Cpus = BTreeSet<u32>;

/// Prints the shell's CPUs, before it does anything else.
const REPORT: &str = r#"while read -r k v; do [ "$k" != Cpus_allowed_list: ] || echo "$v"; done < /proc/self/status"#;

fn start() -> Option<Bed> {
    let agent_flags = &["--cpus=0-1", "--memory=2GiB", "--cgroup-root=/"];
    Bed::start(Options {
        nodes: 1,
        agent_flags,
        ..Options::default()
    })
}

fn guaranteed(name: &str, cpu: &str) -> Value {
    container(
        name,
        REPORT,
        json!({ "limits": { "cpu": cpu, "memory": "64Mi" } }),
    )
}

/// A pod with one pinned and one shared container.
fn pinned_pod() -> Value {
    let mut pod = pod(
        "pinned",
        &[guaranteed("main", "1"), guaranteed("side", "200m")],
    );
    pod["spec"]["schedulerName"] = "mete".into();
    pod
}

/// Runs a pod through the default scheduler, and returns the CPUs that it started on.
fn run_shared(bed: &Bed, name: &str) -> Cpus {
    bed.run(&pod(name, &[guaranteed("main", "200m")]));
    first_cpus(bed, name)
}

fn first_cpus(bed: &Bed, container: &str) -> Cpus {
    within(TIMEOUT, "the container's first line", || {
        let log = bed.try_kubectl(&format!("logs {container}"))?;
        log.lines().next().map(cpus).ok_or(log.clone())
    })
}

fn until_cpus(bed: &Bed, container: &str, expected: &Cpus) {
    within(
        TIMEOUT,
        &format!("{container} to run on {expected:?}"),
        || {
            let line = bed.try_kubectl(&format!(
                "exec {container} -- grep Cpus_allowed_list /proc/1/status"
            ))?;
            holds(
                line.split_whitespace().last().map(cpus).as_ref() == Some(expected),
                || line,
            )
        },
    );
}

fn until_label(bed: &Bed, name: &str, value: impl Into<Value>) {
    let value = value.into();
    within(TIMEOUT, &format!("the label {name} to be {value}"), || {
        let node = bed.site.json(&["node", "list"]).one().clone();
        holds(node["labels"][name] == value, || node.to_string())
    });
}

fn check(bed: &Bed) -> String {
    bed.sh("n1", "mete agent check --state-dir /var/lib/check")
        .stdout
}

#[test]
fn pod_cores_stay_exclusive_across_restarts() {
    let Some(mut bed) = start() else { return };
    until_label(&bed, "kubelet-nri", "true");
    let all = run_shared(&bed, "before");
    let pinned = bed.run(&pinned_pod());
    let own = cpus(&cores(&pinned));
    let rest = &all - &own;
    assert_eq!(own.len(), 1);
    assert_eq!(first_cpus(&bed, "pinned -c main"), own);
    assert_eq!(first_cpus(&bed, "pinned -c side"), rest);
    assert_eq!(run_shared(&bed, "after"), rest);
    until_cpus(&bed, "before", &rest);
    let task_cpus = |bed: &Bed| cpus(&bed.site.sh("run --cpus=0.1 --memory=64MiB", REPORT).done());
    assert_eq!(task_cpus(&bed), &cpus("0-1") - &own);

    let uid = pinned["metadata"]["uid"].as_str().expect("a UID");
    bed.site
        .cli(&format!("task logs {uid}"))
        .stderr_has("kubectl logs");
    bed.site
        .cli(&format!("task exec {uid} -- true"))
        .stderr_has("kubectl exec");

    // A container that restarts while the agent is down is pinned again when it returns.
    bed.site.kill("n1");
    let _ends_with_it = bed.try_kubectl("exec pinned -c main -- kill 1");
    bed.until("pod/pinned", "to restart", |it| {
        is_running(it) && it["status"]["containerStatuses"][0]["restartCount"] == 1
    });
    bed.site.restart("n1");
    bed.site.wait_for_agent("n1");
    until_cpus(&bed, "pinned -c main", &own);
    until_cpus(&bed, "pinned -c side", &rest);
    assert_eq!(task_cpus(&bed), &cpus("0-1") - &own);

    bed.kubectl("delete pod pinned");
    until_cpus(&bed, "before", &all);
    within(TIMEOUT, "the pod's usage", || {
        let task = bed.site.json(&["task", "show", uid]).one().clone();
        holds(
            task["attempt"] == 1 && task["usage"]["cpu_ms"].as_u64() > Some(0),
            || task.to_string(),
        )
    });
}

#[test]
fn pods_avoid_pinned_task_without_nri() {
    let Some(mut bed) = start() else { return };
    let disable_nri = |bed: &mut Bed, value: bool| {
        bed.sh(
            "n1",
            &format!("sed -i 's/^disable = .*/disable = {value}/' /etc/containerd/config.toml"),
        )
        .done();
        bed.site.restart("containerd-n1");
        bed.site
            .wait_for_log("containerd-n1", "successfully booted");
        until_label(bed, "kubelet-nri", (!value).then_some("true"));
    };
    let all = run_shared(&bed, "before");
    disable_nri(&mut bed, true);
    assert!(check(&bed).contains("enable NRI"), "{}", check(&bed));

    // The task reports its own CPUs, and then those of every process in a pod, including pause.
    let top = "$(ls -d /sys/fs/cgroup/cpuset/kubepods /sys/fs/cgroup/kubepods 2>/dev/null)";
    let script = format!(
        "{REPORT} > seen; for p in $(cat {top}/pod*/*/cgroup.procs); do
        grep Cpus_allowed_list /proc/$p/status | cut -f2 >> seen; done; echo $$ > pid; exec sleep 1000"
    );
    let job = bed
        .site
        .sh("submit --cores=1 --memory=64MiB", &script)
        .done();
    bed.site.process("pid");
    let seen = std::fs::read_to_string(bed.site.path("work/seen")).expect("written");
    let seen: Vec<Cpus> = seen.lines().map(cpus).collect();
    let rest = &all - &seen[0];
    assert!(
        seen[0].len() == 1 && seen.len() > 2 && seen[1..].iter().all(|it| *it == rest),
        "{seen:?}"
    );

    // A starting kubelet gives its pods all CPUs again.
    let ready = "Starting kubelet main sync loop";
    bed.site.restart("kubelet-n1");
    bed.site.wait_for_log("kubelet-n1", ready);
    run_shared(&bed, "restarted");
    until_cpus(&bed, "restarted", &rest);
    within(TIMEOUT, "the agent to undo the kubelet's reset", || {
        let now = bed.sh("n1", &format!("cat {top}/cpuset.cpus")).done();
        holds(cpus(&now) == rest, || now)
    });
    bed.site.kill("n1");
    assert_eq!(run_shared(&bed, "unseen"), rest);

    // Without the annotation, it would run on shared CPUs.
    let mut pinned = pinned_pod();
    pinned["metadata"]["annotations"]["mete/exclusive-cores"] = "main".into();
    bed.apply(pinned);
    until_refused(&bed, "pinned", "AGENT_UNAVAILABLE");
    bed.site.restart("n1");
    until_refused(&bed, "pinned", "need NRI");

    bed.site.cli(&format!("batch cancel {job}")).done();
    until_cpus(&bed, "unseen", &all);
    disable_nri(&mut bed, false);
    let pinned = bed.until("pod/pinned", "to run", is_running);
    assert_eq!(first_cpus(&bed, "pinned -c main"), cpus(&cores(&pinned)));
}

#[test]
fn pairing_and_second_runtime() {
    let Some(mut bed) = start() else { return };
    bed.site.wait_for_log("n1", "run a second containerd");
    until_label(&bed, "container-runtime", Value::Null);
    assert!(check(&bed).contains("second containerd"), "{}", check(&bed));

    // The manual's configuration, with the bed's pause image.
    let manual = include_str!("../../../docs/operate/kubelet.md");
    let settings = manual
        .split("```")
        .find_map(|it| it.strip_prefix("toml"))
        .expect("an example");
    let settings = format!(
        r#"{settings}disabled_plugins = ["io.containerd.internal.v1.opt"]
        plugins."io.containerd.grpc.v1.cri" = {{ sandbox_image = "{PAUSE}", restrict_oom_score_adj = true }}"#
    );
    let socket = "/run/mete-containerd/containerd.sock";
    for (file, text) in [
        ("containerd", settings),
        ("agent", format!("tasks.containers = '{socket}'")),
    ] {
        std::fs::write(bed.node_path("n1", &format!("/etc/mete/{file}.toml")), text)
            .expect("writable");
    }
    bed.spawn(
        "n1",
        "second",
        &["containerd", "--config=/etc/mete/containerd.toml"],
    );
    bed.site.wait_for_log("second", "successfully booted");
    let archive = pack_busybox(bed.site.root(), "second");
    bed.sh(
        "n1",
        &format!(
            "ctr -a {socket} images import --local {}",
            archive.display()
        ),
    )
    .done();

    bed.site.kill("kubelet-n1");
    bed.site.restart("n1");
    until_label(&bed, "container-runtime", "containerd");
    until_label(&bed, "kubelet-node", "n1");
    let job = bed
        .site
        .sh(
            &format!("submit --cpus=1 --memory=64MiB --chdir=/ --image={IMAGE}"),
            "sleep 1000",
        )
        .done();
    bed.site.wait_for_job(&job, "running", 1);

    // An agent that has never seen the kubelet pairs when it starts.
    std::fs::remove_file(bed.site.path("n1/kubelet.json")).expect("stored");
    bed.site.restart("n1");
    until_label(&bed, "kubelet-node", Value::Null);
    bed.site.restart("kubelet-n1");
    until_label(&bed, "kubelet-node", "n1");
    let all = run_shared(&bed, "plain");
    bed.site.cli(&format!("batch exec {job} -- true")).done();

    within(TIMEOUT, "the job to weigh as one of the CPUs", || {
        let script = "cd /sys/fs/cgroup; for g in mete kubepods; do cat cpu/$g/cpu.shares || cat $g/cpu.weight; done";
        let text = bed.sh("n1", script).done();
        let weights: Vec<usize> = text
            .lines()
            .map(|it| it.parse().expect("a number"))
            .collect();
        holds(
            weights[0].abs_diff(weights[1] / (all.len() - 1)) <= weights[0] / 10,
            || text,
        )
    });
}
