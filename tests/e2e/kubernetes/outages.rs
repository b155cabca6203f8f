//! Pods survive components that crash, hang or restart.

use std::io::Read as _;
use std::process::Child;
use std::time::{Duration, Instant};

use mete_agent::kubelet::deviceplugin::DevicePluginOptions;
use mete_test_support::containers::{Containerd, Release};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::kubernetes::stage::{Stage, condition, container, first, pod};
use crate::kubernetes::{done, get, is_running, tasks};
use crate::scripted::{Plugin, device};
use crate::support::relay::Relay;
use crate::support::{free_port, holds, until};

fn plain(name: &str, script: &str) -> Value {
    pod(name, &[container("main", script, json!({}))])
}

/// A running watch of one pod.
struct Watch(Child);

impl Watch {
    fn of(stage: &Stage, pod: &str, path: &str) -> Self {
        let format = format!("-o=jsonpath=>{{{path}}} ");
        let mut watch = stage.plane.spawn_kubectl(&["get", "--watch", pod, &format]);
        let pipe = watch.stdout.as_mut().expect("a pipe");
        pipe.read_exact(&mut [0]).expect("the pod as it is");
        Self(watch)
    }

    /// Every value that the field has had.
    fn seen(mut self) -> String {
        self.0.kill().expect("it is ours");
        let output = self.0.wait_with_output().expect("its end");
        String::from_utf8_lossy(&output.stdout).into_owned()
    }
}

pub(crate) fn plugin(stage: &Stage) -> Plugin {
    let devices = vec![device("0", true, &[])];
    let plugin = Plugin::begin(
        stage.site.path("plugins/gpu"),
        devices,
        DevicePluginOptions::default(),
    );
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime
        .block_on(plugin.register("a.com/gpu"))
        .expect("it is taken in");
    plugin
}

/// Checks init container status, the API server's address and the pod-bound token. Leaves the pod
/// `stays`, which has a device.
fn pod_has_cluster_access(stage: &Stage) {
    let gpu = json!({ "limits": { "a.com/gpu": 1 } });
    let mut survivor = pod("stays", &[container("main", "", gpu)]);
    survivor["spec"]["initContainers"] = json!([container("step", "exit", json!({}))]);
    let survivor = stage.run(&survivor);
    assert_eq!(
        survivor["status"]["initContainerStatuses"][0]["ready"],
        true
    );
    assert!(done(&stage.plane, &["get", "pod/stays"]).contains(" Running "));
    let address = "echo $KUBERNETES_SERVICE_HOST:$KUBERNETES_SERVICE_PORT";
    assert_eq!(stage.exec("stays", "main", address), "10.96.0.1:443");

    let token = stage.exec(
        "stays",
        "main",
        "cat /var/run/secrets/kubernetes.io/*/token",
    );
    let review = json!({
        "apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview", "spec": { "token": token },
    });
    let output = stage.plane.kubectl_with_input(
        &["create", "-f-", "-o=jsonpath={.status.user}"],
        &review.to_string(),
    );
    let uid = survivor["metadata"]["uid"].as_str().expect("a uid");
    assert!(
        String::from_utf8_lossy(&output.stdout).contains(uid),
        "{output:?}"
    );
}

fn device_failure_sets_condition(stage: &Stage, plugin: &Plugin) {
    for (is_healthy, shown) in [(false, "False"), (true, "True")] {
        plugin.has(vec![device("0", is_healthy, &[])]);
        stage.until("pod/stays", shown, |pod| {
            condition(pod, "mete/DevicesHealthy")["status"] == shown && is_running(pod)
        });
    }
}

fn exec_reads_all_input_without_leaks(stage: &mut Stage) {
    let output = stage.plane.kubectl_with_input(
        &["exec", "-i", "stays", "-c=main", "--", "wc", "-c"],
        &"x".repeat(50 << 20),
    );
    assert_eq!(
        String::from_utf8_lossy(&output.stdout).trim(),
        (50 << 20).to_string()
    );
    let pids = ["kube", "n1"].map(|name| stage.site.daemon(name).pid());
    let open = || -> usize {
        pids.iter()
            .map(|pid| {
                std::fs::read_dir(format!("/proc/{pid}/fd"))
                    .expect("it runs")
                    .count()
            })
            .sum()
    };
    let before = open();
    let times = if std::env::var_os("METE_LONG").is_some() {
        1_000
    } else {
        12
    };
    for _ in 0..times {
        stage.exec("stays", "main", "true");
    }
    until("descriptors to be closed", || {
        holds(open() <= before + 4, || {
            format!("{before}, then {}", open())
        })
    });
}

/// An exec client that has stopped reading must not delay the deletion.
fn second_deletion_shortens_grace(stage: &Stage) {
    stage.run(&plain("deaf", "exec sleep 10000"));
    let mut unread = stage.plane.spawn_kubectl(&[
        "exec",
        "deaf",
        "--",
        "sh",
        "-c",
        "while :; do echo more; done",
    ]);
    unread
        .stdout
        .as_mut()
        .expect("a pipe")
        .read_exact(&mut [0])
        .expect("it has begun");
    let watch = Watch::of(stage, "pod/deaf", "..state.terminated.exitCode");
    stage.kubectl("delete pod/deaf --grace-period=300 --wait=false");
    stage.kubectl("delete pod/deaf --grace-period=2 --timeout=60s");
    assert!(
        watch.seen().contains("137"),
        "its end is told before it goes"
    );
    unread
        .kill()
        .and_then(|()| unread.wait())
        .expect("it is ours");
}

/// Pods on a full node keep their state, and those deleted during the outage are cleaned up.
fn agent_outage(stage: &mut Stage) {
    let (mut unready, mut finished) = (plain("unready", ""), plain("over", "exit"));
    unready["spec"]["containers"][0]["readinessProbe"] = json!({ "tcpSocket": { "port": 9 } });
    for pod in [&mut unready, &mut finished] {
        pod["spec"]["restartPolicy"] = "Never".into();
        stage.plane.apply(&pod.to_string());
    }
    stage.until_phase("pod/over", "Succeeded");
    stage.until_phase("pod/unready", "Running");
    // This pod fills the node.
    let rest = json!({ "requests": { "cpu": "1997m" } });
    stage.run(&pod("fills", &[container("main", "", rest)]));
    stage.run(&plain("replaced", ""));
    let watch = Watch::of(stage, "pod/unready", ".status.containerStatuses[0].ready");

    stage.site.kill("n1");
    let node = format!("node/{}", stage.site.node("n1"));
    stage.until(&node, "to be missed", |node| {
        condition(node, "Ready")["status"] == "Unknown"
    });
    stage.delete("over");
    done(&stage.plane, &["delete", "pod/replaced", "--force"]);
    stage.site.restart("n1");
    stage.until(&node, "to be back", |node| {
        condition(node, "Ready")["status"] == "True"
    });
    for name in ["pod/stays", "pod/fills"] {
        assert_eq!(
            first(&stage.until(name, "to be ready", is_running))["restartCount"],
            0
        );
    }
    let containerd = stage.containerd();
    until("what has no pod any more to be ended", || {
        // Three sandboxes, their containers, and an init container.
        let remaining = containerd.containers();
        holds(tasks(&stage.site) == 3 && remaining.len() == 7, || {
            format!("{remaining:?}")
        })
    });
    assert!(!watch.seen().contains("true"));
    stage.delete("fills");
}

fn tasks_survive_hung_api_server(stage: &mut Stage) {
    stage.plane.freeze(true);
    stage.site.restart("kube");
    stage.wait_for_log("kube", "the API server does not answer");
    stage.plane.freeze(false);
    stage.wait_for_log("kube", "kube serves");
    assert_eq!(tasks(&stage.site), 1);
}

/// The API server is killed, the master is out of reach, and agent and framework are replaced as
/// in an upgrade, the agent by one with a taint.
fn pod_survives_restarts(stage: &mut Stage) {
    let id = |stage: &Stage| {
        first(&stage.until("pod/stays", "to be ready", is_running))["containerID"].clone()
    };
    let before = id(stage);
    stage.plane.restart_api_server();
    stage.site.signal("master", Signal::STOP);
    assert_eq!(stage.exec("stays", "main", "sleep 12; echo here"), "here");
    stage.site.signal("master", Signal::CONT);
    stage.run(&plain("after", ""));
    stage.delete("after");
    stage
        .site
        .daemon("n1")
        .args
        .push("--label=taint/old=yes".to_owned());
    for name in ["n1", "kube"] {
        stage.site.daemon(name).stop();
        stage.site.restart(name);
    }
    let node = format!("node/{}", stage.site.node("n1"));
    let is_tainted = |node: &Value| node["spec"].to_string().contains("mete/old");
    stage.until(&node, "to have the taint", is_tainted);
    stage.site.daemon("n1").args.pop();
    stage.site.restart("n1");
    stage.until(&node, "to be rid of it", |node| !is_tainted(node));
    assert_eq!(id(stage), before);
}

/// Starts a standby whose flags differ from the active framework's.
fn start_standby(stage: &mut Stage) {
    let mut args = stage.site.daemon("kube").args.clone();
    args.extend(["--standby", "--band=other=spill"].map(str::to_owned));
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    stage.site.spawn("standby", &args);
    stage.wait_for_log("standby", "stands by");
}

fn standby_takes_over(stage: &mut Stage) {
    assert_eq!(
        stage.site.daemon("kube").status(),
        None,
        "not from one that works"
    );
    stage.site.signal("kube", Signal::STOP);
    stage.wait_for_log("standby", "manages nodes and pods");
    // It finds that it is superseded, and ends.
    stage.site.signal("kube", Signal::CONT);
    stage.wait_for_log("standby", "kube serves");
    stage.run(&plain("later", ""));
    assert_eq!(
        first(&stage.until("pod/stays", "to be ready", is_running))["restartCount"],
        0
    );
    stage.delete("later");
}

/// After a reboot, a pod restarts once its devices are available again.
fn pods_restart_after_reboot(stage: &mut Stage) {
    stage.site.kill("n1");
    stage.containerd = None;
    let directory = stage.site.path("containerd");
    until("nothing of it to be left", || {
        std::fs::remove_dir_all(&directory).map_err(|error| error.to_string())
    });
    stage.containerd = Containerd::start(Release::Packaged, &directory);
    std::fs::write(
        stage.site.path("boot"),
        "99999999-8888-4777-8666-555555555555\n",
    )
    .expect("a file");
    stage.site.restart_under(
        "n1",
        "mount --bind \"$0\"/boot /proc/sys/kernel/random/boot_id",
    );
    stage.until("pod/unready", "to have failed", |pod| {
        pod["status"]["reason"] == "NODE_REBOOTED"
    });
    stage.until("pod/stays", "to wait", |pod| {
        !is_running(pod) && first(pod)["state"]["waiting"].is_object()
    });
    let _plugin = plugin(stage);
    assert_eq!(
        first(&stage.until("pod/stays", "to run again", is_running))["restartCount"],
        1
    );
}

fn teardown_removes_tasks_and_nodes(stage: &Stage) {
    stage
        .site
        .mete(&["framework", "rm", "kubernetes", "--yes"])
        .done();
    let containerd = stage.containerd();
    until("all to be gone", || {
        let remaining = get(&stage.plane, &["nodes,leases", "-n=kube-node-lease"])?;
        holds(
            remaining["items"] == json!([]) && containerd.containers().is_empty(),
            || remaining.to_string(),
        )
    });
}

#[test]
fn pods_survive_component_failures() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    let first_plugin = plugin(&stage);
    pod_has_cluster_access(&stage);
    device_failure_sets_condition(&stage, &first_plugin);
    exec_reads_all_input_without_leaks(&mut stage);
    second_deletion_shortens_grace(&stage);
    tasks_survive_hung_api_server(&mut stage);
    pod_survives_restarts(&mut stage);
    start_standby(&mut stage);
    agent_outage(&mut stage);
    standby_takes_over(&mut stage);
    first_plugin.die();
    pods_restart_after_reboot(&mut stage);
    teardown_removes_tasks_and_nodes(&stage);
}

/// The partition ends before Kubernetes would evict the pod.
#[test]
fn pod_survives_agent_partition() {
    let Some(mut stage) = Stage::new() else {
        return;
    };
    let site = &mut stage.site;
    let relay = Relay::new(site.root());
    let address = relay.forward("master", free_port(), site.address());
    for (name, flag) in [("master", "advertise"), ("n1", "master")] {
        site.daemon(name).args.push(format!("--{flag}={address}"));
        site.restart(name);
    }
    site.wait_for_agent("n1");
    let before = stage.run(&plain("stays", ""));

    relay.cut_both("n1", "master");
    stage.site.wait_for_node("n1", "unreachable");
    assert_eq!(stage.exec("stays", "main", "echo here"), "here");
    relay.heal();

    stage.site.wait_for_node("n1", "ready");
    stage.run(&plain("after", ""));
    let after = stage.until("pod/stays", "to be ready", is_running);
    assert_eq!(first(&after)["containerID"], first(&before)["containerID"]);
    assert_eq!(tasks(&stage.site), 2);
}

#[test]
#[ignore = "eight minutes: no token is good for less than ten"]
fn token_is_renewed_before_expiry() {
    let Some(stage) = Stage::new() else { return };
    let mut short = plain("short", "");
    let source = json!({ "serviceAccountToken": { "path": "token", "expirationSeconds": 600 } });
    short["spec"]["volumes"] = json!([{ "name": "own", "projected": { "sources": [source] } }]);
    short["spec"]["containers"][0]["volumeMounts"] =
        json!([{ "name": "own", "mountPath": "/own" }]);
    let begun = Instant::now();
    stage.run(&short);
    let waits = "old=$(cat /own/token); for i in $(seq 590); do sleep 1; \
                 [ $old = $(cat /own/token) ] || break; done";
    stage.exec("short", "main", waits);
    let elapsed = begun.elapsed();
    assert!(
        (Duration::from_secs(480)..Duration::from_secs(580)).contains(&elapsed),
        "{elapsed:?}"
    );
}
