//! Pods run in a secure cluster, and the framework serves only clients with a certificate.

use std::process::Command;

use mete_test_support::containers::{Containerd, Release};
use serde_json::json;

use crate::kubernetes::stage::{Stage, container, pod};
use crate::support::control_plane::ControlPlane;
use crate::support::{CLIENT, Site, command, free_port, holds, kube, until};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Founds a secure cluster. Commands run as its admin, and those of `kube` as the framework.
fn start_cluster(site: &mut Site, containerd: &Containerd) {
    let sockets = format!("METE_SOCKET_DIR={}", site.arg("s"));
    for name in [CLIENT, "master", "n1", "joiner"] {
        site.set_prefix(name, vec!["env".to_owned(), sockets.clone()]);
    }
    site.cli(&format!(
        "master init --secure --state-dir {}",
        site.arg("master")
    ))
    .done();
    for (name, directory) in [(CLIENT, "master"), ("kube", "kube")] {
        let credentials = format!("METE_CREDENTIALS={}", site.arg(directory));
        site.set_prefix(name, vec!["env".to_owned(), sockets.clone(), credentials]);
    }
    site.set_address(&format!("127.0.0.1:{}", free_port()));
    site.start_initialized_master();
    site.until_done(&["quota", "set", "kubernetes"]);
    let join = |kind: &str, directory: &str, name: &str| {
        let token = site
            .until_done(&words(&format!("token create {kind}")))
            .done();
        let state = site.arg(directory);
        command::run_on(
            site,
            "joiner",
            &["join", &token, "--state-dir", &state, "--name", name],
        )
        .done();
    };
    join("agent", "n1", &site.node("n1"));
    join(
        "framework --name kubernetes --privileged",
        "kube",
        "kubernetes",
    );
    let socket = containerd.socket().display().to_string();
    let flags = format!("--share 1,1GiB --allow-privileged --containers {socket}");
    site.start_agent("n1", &words(&flags));
}

/// The body and the status of a GET request; the status is 000 if the connection failed.
fn fetch(url: &str, flags: &[&str]) -> String {
    let mut curl = Command::new("curl");
    curl.args(words("--silent --insecure --noproxy * --max-time 30"));
    curl.args(["--write-out", " %{http_code}", url]).args(flags);
    String::from_utf8_lossy(&curl.output().expect("curl starts").stdout).into_owned()
}

#[test]
fn tls_scheduling_refuses_anonymous_clients() {
    let mut site = Site::new();
    let Some(mut plane) = ControlPlane::start(&site.path("plane")) else {
        return;
    };
    let Some(containerd) = Containerd::start(Release::Packaged, &site.path("containerd")) else {
        return;
    };
    start_cluster(&mut site, &containerd);

    let kubeconfig = plane.kubeconfig().display().to_string();
    let (listen, host) = (format!("127.0.0.1:{}", free_port()), kube::own_address());
    let flags = format!("--kubeconfig {kubeconfig} --listen {listen} --nodes-listen {host}:0");
    let start = format!("kube start {flags}");
    site.cli(&start)
        .stderr_has("is not enrolled as the privileged framework");
    let checked = command::run_on(&site, "kube", &words(&format!("kube check {flags}")));
    assert!(checked.done().contains("extender TLS"), "{checked}");
    site.spawn("kube", &words(&start));
    site.wait_for_log("kube", "kube serves the kube-scheduler on https://");
    let (certificate, key) = (site.arg("plane/admin.crt"), site.arg("plane/admin.key"));
    let configuration = site.cli(&format!(
        "kube manifests scheduler --extender https://{listen} --scheduler-kubeconfig {kubeconfig} \
         --scheduler-certificate {certificate} --scheduler-key {key}"
    ));
    plane.schedule(&configuration.done());
    let stage = Stage {
        containerd: Some(containerd),
        plane,
        site,
    };

    let script = "echo master=${METE_MASTER-unset} credentials=${METE_CREDENTIALS-unset}";
    let running = stage.run(&pod("web", &[container("main", script, json!({}))]));
    let logs = until("the pod's output", || {
        let logs = stage.kubectl("logs web");
        holds(!logs.is_empty(), String::new).map(|()| logs)
    });
    assert_eq!(logs.trim(), "master=unset credentials=unset");
    assert_eq!(stage.exec("web", "main", "echo inside"), "inside");
    assert!(stage.site.cli("why pod web").stdout.contains("default/web"));
    stage
        .site
        .cli("why pod absent")
        .stderr_has("kubectl describe pod absent");

    for scheme in ["http", "https"] {
        assert_eq!(
            fetch(&format!("{scheme}://{listen}/healthz"), &[]),
            "ok 200"
        );
        for path in ["filter", "prioritize", "bind", "pods/default/web"] {
            let answer = fetch(&format!("{scheme}://{listen}/{path}"), &[]);
            assert!(
                answer.starts_with("DENIED") && answer.ends_with(" 401"),
                "{answer}"
            );
        }
    }
    let node = running["spec"]["nodeName"].as_str().expect("a node");
    let node = stage.until(&format!("node/{node}"), "to exist", |_| true);
    let port = &node["status"]["daemonEndpoints"]["kubeletEndpoint"]["Port"];
    let kubelet = format!("https://{host}:{port}/pods");
    assert_eq!(fetch(&kubelet, &[]), " 000");
    assert!(fetch(&kubelet, &["--cert", &certificate, "--key", &key]).ends_with(" 200"));
    stage.delete("web");
}
