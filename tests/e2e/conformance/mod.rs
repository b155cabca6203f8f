//! Starts a cluster with one virtual node and runs a given command against it. `cargo xtask
//! conformance` uses this to run Kubernetes' own end-to-end suite.

pub(crate) mod network;

use std::process::{Command, Stdio};

use crate::support::control_plane::ControlPlane;
use crate::support::{Site, holds, kube, until};
use mete_test_support::containers::{Containerd, Release};
use mete_test_support::{suite, tool_path};

/// A master, an agent on the whole machine, and the framework as the scheduler's extender.
fn start_mete(site: &mut Site, plane: &mut ControlPlane, containerd: &Containerd) {
    site.start_master();
    site.mete(&["quota", "set", "kubernetes"]).done();
    let socket = containerd.socket().display().to_string();
    site.start_agent("n1", &["--containers", &socket]);
    let nodes = format!("{}:0", network::ADDRESS);
    kube::start(site, plane, &["--nodes-listen", &nodes]);
}

#[test]
#[ignore = "cargo xtask conformance runs it, with a command"]
fn run_command() {
    let command = std::env::var_os("METE_CONFORMANCE").expect("a command for the shell");
    let programs = tool_path("conformance");
    network::set_up();
    let mut site = Site::new();
    let plane = ControlPlane::start_at(&site.path("plane"), network::ADDRESS);
    let mut plane = plane.expect("cargo xtask setup --long builds it");
    let containerd = Containerd::start(Release::Packaged, &site.path("containerd"));
    let containerd = containerd.expect("cargo xtask setup --long gets it");
    containerd.connect();
    containerd.import(&suite::images(
        &programs,
        &plane.program("etcd"),
        &site.path("images"),
    ));
    plane.apply(&network::name_service());
    start_mete(&mut site, &mut plane, &containerd);
    until("a node to be ready", || {
        let nodes = plane.kubectl(&["get", "nodes"]);
        let stdout = String::from_utf8_lossy(&nodes.stdout).into_owned();
        holds(stdout.contains(" Ready "), || format!("{nodes:?}"))
    });
    let node = site.node("n1");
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
    // The suite's own report has its results.
    assert!(ended.expect("a shell").code().is_some(), "it was killed");
}
