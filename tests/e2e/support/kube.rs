//! Starts the Kubernetes framework between a control plane and a test cluster's master.

use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use mete_test_support::control_plane::ControlPlane;

use super::{Site, free_port};

/// An address of this machine that others can reach: the API server passes nobody on to loopback.
pub(crate) fn own_address() -> IpAddr {
    let socket = UdpSocket::bind("0.0.0.0:0").expect("a socket");
    // Nothing is sent.
    let known = socket
        .connect("10.255.255.255:9")
        .and_then(|()| socket.local_addr());
    known.map_or(Ipv4Addr::LOCALHOST.into(), |address| address.ip())
}

/// Starts it with these flags, and then the scheduler that asks it.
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
