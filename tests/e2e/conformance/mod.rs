//! Starts a one-node Kubernetes cluster and runs a given command against it. `cargo xtask
//! conformance` uses this to run Kubernetes' own end-to-end suite.

mod network;

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::support::control_plane::ControlPlane;
use crate::support::{Site, holds, kube, until};
use mete_test_support::containers::{Containerd, Release};
use mete_test_support::suite;

/// A master, an agent on the whole machine, and the framework as the scheduler's extender.
fn start_mete(site: &mut Site, plane: &mut ControlPlane, containerd: &Containerd) {
    site.start_master();
    site.mete(&["quota", "set", "kubernetes"]).done();
    let socket = containerd.socket().display().to_string();
    site.start_agent("n1", &["--containers", &socket]);
    let nodes = format!("{}:0", network::ADDRESS);
    kube::start(site, plane, &["--nodes-listen", &nodes]);
}

/// Kubernetes' own node in place of ours.
fn start_kubelet(plane: &mut ControlPlane, containerd: &Containerd) {
    let socket = containerd.socket();
    // What it has mounted goes with the container runtime's own mounts.
    let directory = socket.with_file_name("kubelet");
    plane.start_kubelet(&directory, &socket, network::ADDRESS);
    let kubeconfig = plane.kubeconfig().display().to_string();
    let configuration = serde_json::json!({
        "apiVersion": "kubescheduler.config.k8s.io/v1",
        "kind": "KubeSchedulerConfiguration",
        "clientConnection": { "kubeconfig": kubeconfig },
    });
    plane.schedule(&configuration.to_string());
}

/// The control groups of a kubelet's pods, in each hierarchy.
fn groups() -> Vec<PathBuf> {
    let root = Path::new("/sys/fs/cgroup");
    let hierarchies = std::fs::read_dir(root).into_iter().flatten().flatten();
    let all = hierarchies.map(|entry| entry.path());
    let all = all.chain([root.to_owned()]);
    all.map(|root| root.join("kubepods"))
        .filter(|group| group.exists())
        .collect()
}

#[test]
#[ignore = "cargo xtask conformance runs it, with a command"]
fn a_command_meets_a_cluster_with_one_node() {
    let command = std::env::var_os("METE_CONFORMANCE").expect("a command for the shell");
    let programs = std::env::var_os("METE_CONFORMANCE_BIN").expect("a folder of programs");
    let programs = PathBuf::from(programs);
    network::set_up();
    let mut site = Site::new();
    let plane = ControlPlane::start_at(&site.path("plane"), network::ADDRESS);
    let mut plane = plane.expect("cargo xtask setup builds it");
    let containerd = Containerd::start(Release::Packaged, &site.path("containerd"));
    let containerd = containerd.expect("cargo xtask setup gets it");
    containerd.connect();
    containerd.import(&suite::images(
        &programs,
        &plane.program("etcd"),
        &site.path("images"),
    ));
    plane.apply(&network::name_service());
    let is_kubelet = std::env::var_os("METE_CONFORMANCE_NODE").is_some_and(|it| it == "kubelet");
    let is_guest = !groups().is_empty();
    if is_kubelet {
        start_kubelet(&mut plane, &containerd);
    } else {
        start_mete(&mut site, &mut plane, &containerd);
    }
    until("a node to be ready", || {
        let nodes = plane.kubectl(&["get", "nodes"]);
        let said = String::from_utf8_lossy(&nodes.stdout).into_owned();
        holds(said.contains(" Ready "), || format!("{nodes:?}"))
    });
    let node = if is_kubelet {
        "kubelet".to_owned()
    } else {
        site.node("n1")
    };
    let names = site.path("names");
    network::serve(&mut plane, &programs.join("kube-proxy"), &node, &names);
    network::follow_services(&plane, &names);
    let ended = Command::new("sh")
        .arg("-c")
        .arg(command)
        .env("KUBECONFIG", plane.kubeconfig())
        .env("SITE", site.root())
        .stdin(Stdio::null())
        .status();
    drop(plane);
    drop(containerd);
    for group in groups().iter().filter(|_| is_kubelet && !is_guest) {
        // Another one's would be in use.
        let find = Command::new("find")
            .arg(group)
            .args(["-depth", "-type", "d", "-exec", "rmdir", "{}", ";"])
            .output();
        drop(find);
    }
    // What it found stands in its own report.
    assert!(ended.expect("a shell").code().is_some(), "it was killed");
}
