//! Starts the bed's container runtimes, kubelets, default scheduler, kube-proxy and CoreDNS.

use mete_test_support::containers::{PAUSE, pack_busybox};
use serde_json::json;

use super::machine::Machine;
use super::{Bed, CONTROL, Options, condition};
use crate::conformance::network::name_service;

/// One top-level key per line.
const KUBELET_SETTINGS: &str = "\
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {x509: {clientCAFile: /etc/kubernetes/pki/ca.crt}}
cgroupDriver: cgroupfs
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
containerRuntimeEndpoint: unix:///run/containerd/containerd.sock
evictionHard: {nodefs.available: 1Gi}
failCgroupV1: false
failSwapOn: false
imageGCHighThresholdPercent: 100
oomScoreAdj: 0
staticPodPath: /etc/kubernetes/manifests
volumePluginDir: /var/lib/kubelet/volume-plugins";

impl Bed {
    pub(super) fn start_kubernetes(&mut self, options: &Options<'_>) {
        let flags = [
            ("kubeconfig", "admin.kubeconfig"),
            ("feature-gates", self.feature_gates),
            ("leader-elect", "false"),
            ("secure-port", "0"),
        ];
        self.plane.add("kube-scheduler", &flags);
        for node in self.nodes() {
            configure_containerd(self.machine(&node), options.without_nri.contains(&&*node));
            self.spawn(&node, &format!("containerd-{node}"), &["containerd"]);
        }
        for node in self.nodes() {
            self.site
                .wait_for_log(&format!("containerd-{node}"), "successfully booted");
            self.start_kubelet(&node, options.kubelet_settings);
        }
        self.import(&pack_busybox(self.site.root(), "busybox"));
        for node in self.nodes() {
            self.until(&format!("node/{node}"), "to be ready", |node| {
                condition(node, "Ready")["status"] == "True" && node["spec"]["taints"].is_null()
            });
        }
        if options.services {
            self.start_services();
        }
    }

    fn start_kubelet(&mut self, node: &str, overrides: &str) {
        let is_default = |line: &&str| {
            let key = line.split(':').next();
            overrides.lines().all(|it| it.split(':').next() != key)
        };
        let lines = KUBELET_SETTINGS
            .lines()
            .filter(is_default)
            .chain([overrides]);
        let machine = self.machine(node);
        machine.write(
            "/var/lib/kubelet/config.yaml",
            &lines.collect::<Vec<_>>().join("\n"),
        );
        let command = [
            "kubelet",
            "--config=/var/lib/kubelet/config.yaml",
            "--kubeconfig=/etc/kubernetes/kubelet.conf",
            &format!("--node-ip={}", machine.address()),
            &format!("--feature-gates={}", self.feature_gates),
        ];
        self.spawn(node, &format!("kubelet-{node}"), &command);
    }

    /// CoreDNS runs on the control machine, so that the nodes have only the test's pods.
    fn start_services(&mut self) {
        let kubeconfig = self.plane.kubeconfig().display().to_string();
        self.apply(name_service());
        let proxy = [
            "kube-proxy",
            &format!("--kubeconfig={kubeconfig}"),
            "--proxy-mode=nftables",
            "--cluster-cidr=10.244.0.0/16",
            // The defaults would affect the whole host.
            "--conntrack-max-per-core=0",
            "--oom-score-adj=0",
        ];
        for node in self.nodes() {
            self.spawn(&node, &format!("proxy-{node}"), &proxy);
        }
        let settings = format!(
            ". {{
                errors
                kubernetes cluster.local in-addr.arpa {{
                    kubeconfig {kubeconfig} mete
                    pods insecure
                }}
            }}"
        );
        let file = self.site.arg("Corefile");
        std::fs::write(&file, settings).expect("writable");
        self.spawn(CONTROL, "coredns", &["coredns", "-conf", &file]);
        let lookup = "busybox nslookup -type=a kubernetes.default.svc.cluster.local 10.96.0.10";
        for node in self.nodes() {
            super::kubectl::poll("cluster DNS", || {
                let answer = self.sh(&node, &format!("timeout 2 {lookup}"));
                crate::support::holds(answer.code == 0, || answer.to_string())
            });
        }
    }
}

fn configure_containerd(machine: &Machine, disables_nri: bool) {
    let settings = format!(
        r#"version = 3
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.cri.v1.images"]
pinned_images.sandbox = "{PAUSE}"
registry.config_path = "/etc/containerd/certs.d"
[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
cni.bin_dirs = ["/usr/lib/cni"]
[plugins."io.containerd.nri.v1.nri"]
disable = {disables_nri}
"#
    );
    machine.write("/etc/containerd/config.toml", &settings);
    let subnet = format!("10.244.{}.0/24", machine.number);
    let addresses =
        json!({ "type": "host-local", "subnet": subnet, "routes": [{ "dst": "0.0.0.0/0" }] });
    let network = json!({ "cniVersion": "1.0.0", "name": "pods", "plugins": [
        { "type": "ptp", "ipam": addresses },
        { "type": "portmap", "capabilities": { "portMappings": true } },
    ]});
    machine.write("/etc/cni/net.d/pods.conflist", &network.to_string());
}
