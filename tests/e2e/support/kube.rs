//! Starts the Kubernetes framework between a control plane and a test cluster's master.

pub(crate) use mete_local_kubernetes::own_address;

use super::control_plane::ControlPlane;
use super::{Site, free_port};

/// Starts the framework with these flags, and then a scheduler that uses it as an extender.
pub(crate) fn start(site: &mut Site, plane: &mut ControlPlane, flags: &[&str]) {
    let kubeconfig = plane.kubeconfig().display().to_string();
    let listen = format!("127.0.0.1:{}", free_port());
    let start = ["kube", "start", "--listen", &listen];
    let own = ["--kubeconfig", &kubeconfig];
    site.spawn("kube", &[&start[..], &own, flags].concat());
    site.wait_for_log("kube", "kube serves");
    let extender = format!("http://{listen}");
    let manifests = ["kube", "manifests", "scheduler", "--extender", &extender];
    let own = ["--scheduler-kubeconfig", &kubeconfig];
    let configuration = site.mete(&[&manifests[..], &own].concat());
    plane.schedule(&configuration.done());
}
