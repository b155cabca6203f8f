//! An isolated network for the conformance cluster, with kube-proxy for Services and dnsmasq for
//! their names.
//!
//! kube-proxy's rules apply to all packets, so the test runs under `unshare --net`.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use crate::support::control_plane::{CLUSTER_DNS, ControlPlane};

/// The address of the control plane and the node.
pub(super) const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 99, 0, 1));

/// Gives the network of this process [`ADDRESS`], and a default route that leads nowhere.
pub(super) fn set_up() {
    let ip = |words: &str| {
        let output = Command::new("ip").args(words.split(' ')).output();
        let output = output.expect("cargo xtask setup gets ip");
        assert!(output.status.success(), "ip {words}: {output:?}");
        output.stdout
    };
    assert!(
        ip("-oneline address").is_empty(),
        "this network is in use; run it under `unshare --net`"
    );
    ip("link set lo up");
    ip("link add eth0 up type veth peer name shore");
    ip("link set shore up");
    ip(&format!("address add {ADDRESS}/24 dev eth0"));
    ip("route add default dev eth0");
}

/// Starts `kube_proxy` for this node, and a name server that reads the directory `names`.
pub(super) fn serve(plane: &mut ControlPlane, kube_proxy: &Path, node: &str, names: &Path) {
    let flags = [
        ("hostname-override", node),
        ("kubeconfig", &plane.kubeconfig().display().to_string()),
        ("bind-address", &ADDRESS.to_string()),
        ("proxy-mode", "nftables"),
        // These two settings would affect the whole machine.
        ("conntrack-max-per-core", "0"),
        ("oom-score-adj", "0"),
    ];
    plane.add(&kube_proxy.to_string_lossy(), &flags);
    std::fs::create_dir_all(names).expect("writable");
    let settings = names.with_extension("conf");
    let text = format!(
        "keep-in-foreground\npid-file\nuser=root\nno-resolv\nno-hosts\nlocal=/#/\nhostsdir={}\n",
        names.display()
    );
    std::fs::write(&settings, text).expect("writable");
    plane.add(
        "/usr/sbin/dnsmasq",
        &[("conf-file", &settings.to_string_lossy())],
    );
}

/// The objects that route [`CLUSTER_DNS`] to the name server. Nodes read them at startup.
pub(crate) fn name_service() -> String {
    let ports = "[{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53}]";
    format!(
        "apiVersion: v1
kind: Service
metadata: {{name: kube-dns, namespace: kube-system}}
spec: {{clusterIP: {CLUSTER_DNS}, ports: {ports}}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  {{name: kube-dns, namespace: kube-system, labels: {{kubernetes.io/service-name: kube-dns}}}}
addressType: IPv4
endpoints: [{{addresses: [{ADDRESS}]}}]
ports: {ports}
"
    )
}

/// Writes the name of each service into the directory `names`, until the API server ends.
pub(super) fn follow_services(plane: &ControlPlane, names: &Path) {
    use std::io::{BufRead as _, BufReader};
    let line = "-o=jsonpath={.spec.clusterIP} {.metadata.name}.{.metadata.namespace}\
        .svc.cluster.local{'\\n'}";
    let mut watch = plane.spawn_kubectl(&["get", "services", "-A", "--watch", line]);
    let (lines, names) = (watch.stdout.take().expect("a pipe"), names.to_owned());
    std::thread::spawn(move || {
        for line in BufReader::new(lines).lines().map_while(Result::ok) {
            let name = line.rsplit(' ').next().unwrap_or_default();
            std::fs::write(names.join(name), format!("{line}\n")).expect("writable");
        }
        watch.wait()
    });
}
