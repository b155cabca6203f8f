//! Virtual nodes in a cluster that also has kubelets, which are only Node objects here.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use mete_test_support::containers::{Containerd, Release};
use serde_json::json;

use crate::kubernetes::get;
use crate::kubernetes::pod_fields::pod_with;
use crate::kubernetes::stage::{Stage, TIMEOUT, condition};
use crate::support::control_plane::ControlPlane;
use crate::support::{Site, command, free_port, holds, within};

/// The default scheduler knows nothing of mete, and a second one is named `second`.
fn start() -> Option<Stage> {
    let mut site = Site::new();
    let mut plane = ControlPlane::start(&site.path("plane"))?;
    let containerd = Containerd::start(Release::Packaged, &site.path("containerd"))?;
    let status = json!({ "allocatable": { "pods": "10" } });
    let node = json!({ "apiVersion": "v1", "kind": "Node", "metadata": { "name": site.node("real") }, "status": status });
    plane.apply(&node.to_string());
    site.start_master();
    site.cli("quota set kubernetes").done();
    let socket = format!("--containers={}", containerd.socket().display());
    site.start_agent("n1", &["--cpus=0", "--memory=1GiB", &socket]);
    site.start_agent("real", &["--cpus=1", "--memory=1GiB", &socket]);
    let (kubeconfig, listen) = (
        plane.kubeconfig().display().to_string(),
        format!("127.0.0.1:{}", free_port()),
    );
    let name = "--scheduler-name=second";
    site.spawn(
        "kube",
        &[
            "kube",
            "start",
            name,
            "--listen",
            &listen,
            "--kubeconfig",
            &kubeconfig,
            "--nodes-listen=off",
        ],
    );
    site.wait_for_log("kube", "kube serves");
    let flags = format!("{name} --extender http://{listen} --scheduler-kubeconfig {kubeconfig}");
    plane.schedule(
        &site
            .cli(&format!("kube manifests scheduler {flags}"))
            .done(),
    );
    plane.add(
        "kube-scheduler",
        &[
            ("kubeconfig", &kubeconfig),
            ("secure-port", "0"),
            ("leader-elect", "false"),
        ],
    );
    Some(Stage {
        containerd: Some(containerd),
        plane,
        site,
    })
}

/// Leaves the framework running with a proxy that refuses everything.
fn proxy_skips_loopback(stage: &mut Stage) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let proxy = format!("http://{}", listener.local_addr().expect("an address"));
    let (sender, requests) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let _unread =
                sender.try_send(BufReader::new(stream).lines().next().and_then(Result::ok));
        }
    });
    let local = std::fs::read_to_string(stage.plane.kubeconfig()).expect("readable");
    let remote = stage.site.arg("remote");
    std::fs::write(&remote, local.replace("127.0.0.1", "api.invalid")).expect("writable");
    let variables = [("HTTPS_PROXY", &*proxy), ("NO_PROXY", "other.invalid")];
    let _failed = command::run(
        &stage.site,
        &["kube", "check", "--kubeconfig", &remote],
        &variables,
    );
    let request = requests
        .recv_timeout(TIMEOUT)
        .expect("a request")
        .expect("a line");
    assert!(request.starts_with("CONNECT api.invalid:"), "{request}");

    stage.site.restart_under(
        "kube",
        &format!("export HTTPS_PROXY={proxy} NO_PROXY=other.invalid"),
    );
    stage.wait_for_log("kube", "kube serves");
}

#[test]
fn kubelet_nodes_are_independent() {
    let Some(mut stage) = start() else { return };
    let [own, real] = ["n1", "real"].map(|name| stage.site.node(name));
    stage.run(&pod_with("ours", &json!({ "schedulerName": "second" })));
    stage.delete("ours");

    // The default scheduler binds a pod that cannot run. Its controller would replace a failed one.
    let volumes = json!([{ "name": "data", "image": { "reference": "data.invalid/data" } }]);
    stage
        .plane
        .apply(&pod_with("stuck", &json!({ "volumes": volumes })).to_string());
    let stuck = stage.until("pod/stuck", "a reason", |pod| {
        pod["status"]["reason"].is_string()
    });
    assert_eq!(stuck["status"]["phase"], "Pending", "{stuck}");
    stage.delete("stuck");

    stage.site.kill("kube");
    stage.kubectl(&format!("label node {real} kind=real"));
    let placement =
        json!({ "nodeSelector": { "kind": "real" }, "tolerations": [{ "operator": "Exists" }] });
    stage
        .plane
        .apply(&pod_with("theirs", &placement).to_string());
    stage.until("pod/theirs", "to be bound", |pod| {
        condition(pod, "PodScheduled")["status"] == "True"
    });
    proxy_skips_loopback(&mut stage);

    // A kubelet registers under the virtual node's name, and keeps posting its status.
    let version = r#"{"status":{"nodeInfo":{"kubeletVersion":"v1.37.0"}}}"#;
    within(TIMEOUT, "both Nodes to be left alone", || {
        let log = stage.site.daemon("kube").log();
        stage.kubectl(&format!(
            "patch node {own} --subresource=status -p {version}"
        ));
        holds(log.matches("belongs to a kubelet").count() == 2, || log)
    });
    stage.site.cli("framework rm kubernetes --yes").done();
    within(TIMEOUT, "the framework to exit", || {
        stage.site.daemon("kube").status().ok_or_else(String::new)
    });
    stage.kubectl(&format!("get node {own} {real}"));
    assert!(
        !stage
            .kubectl(&format!("get node {real} -o json"))
            .contains("mete/")
    );
    assert_eq!(
        get(&stage.plane, &["pod/theirs"]).expect("the pod")["status"]["phase"],
        "Pending"
    );
}
