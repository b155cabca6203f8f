"""Adds Kubernetes to the cluster: a control plane, a kubelet on each node, and the framework with its scheduler."""

import json
import os
from pathlib import Path

from daemons import Cluster, Daemon, Node, call, join, mete
from machine import COVER, HERE, PAUSE, ROOT
from mete.testing import wait_until

TOOLS = HERE.parents[1] / "target/tools"
RELEASE = "kubernetes-oldest/bin" if "METE_BED_OLDEST" in os.environ else "kubernetes"
PROGRAMS = {
    **{it: TOOLS / RELEASE / it for it in ("etcd", "kubectl", "kubelet")},
    **{it: TOOLS / RELEASE / it for it in ("kube-apiserver", "kube-controller-manager", "kube-scheduler")},
    **{it: TOOLS / "containerd" / it for it in ("containerd", "containerd-shim-runc-v2", "ctr")},
    **{it: Path("/usr/lib/cni", it) for it in ("host-local", "loopback", "ptp")},
}
MISSING = [name for name, path in PROGRAMS.items() if not path.exists()]

BIN, PLANE = ROOT / "kubernetes", ROOT / "plane"
ADMIN = f"--kubeconfig {PLANE}/admin.conf"
# The namespace whose pods mete schedules, and their role.
NAMESPACE = "pod"
MAPPING = f"--mode kubelet --namespace {NAMESPACE}={NAMESPACE}"
# A kubelet refuses a loopback address.
NODE_ADDRESS = "10.99.0.1"
# Later releases have these policies by default.
POLICIES = "--feature-gates MutatingAdmissionPolicy=true --runtime-config admissionregistration.k8s.io/v1beta1=true"

# The kubelet would remove container jobs from the agent's runtime, so it has its own.
SOCKET = "/run/pods/containerd.sock"
CONTAINERD = f"""\
version = 3
state = "/run/pods"
grpc.address = "{SOCKET}"
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.cri.v1.images"]
pinned_images.sandbox = "{PAUSE}"
snapshotter = "native"
[plugins."io.containerd.cri.v1.runtime"]
restrict_oom_score_adj = true
cni.bin_dirs = ["{BIN}"]
cni.conf_dir = "/var/lib/networks"
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "containerRuntimeEndpoint": f"unix://{SOCKET}",
    "evictionHard": {"nodefs.available": "1Mi"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "healthzPort": 0,
    "imageGCHighThresholdPercent": 100,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
    "volumePluginDir": "/var/lib/kubelet/volume-plugins",
}
# The kubelet would change these for the whole host.
SYSCTLS = "vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max*"


def kubectl(line, **options):
    return call(BIN / "kubectl", *f"{ADMIN} {line}".split(), **options)


def apply(name, text):
    (PLANE / name).write_text(text)
    kubectl(f"apply -f {PLANE / name}")


def write_kubeconfig(name, user):
    cluster = {"server": "https://127.0.0.1:6443", "certificate-authority": "ca.crt"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": name,
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "clusters": [{"name": name, "cluster": cluster}],
        "users": [{"name": name, "user": user}],
    }
    (PLANE / f"{name}.conf").write_text(json.dumps(config))


def create_certificates():
    """One key serves the API server and all clients but the framework. It outlasts the steps of the clock."""
    new = "openssl req -x509 -days 365 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256"
    call(*f"{new} -subj /CN=ca -keyout {PLANE}/ca.key -out {PLANE}/ca.crt".split())
    line = f"""{new} -subj /O=system:masters/CN=admin -keyout {PLANE}/admin.key -out {PLANE}/admin.crt
        -CA {PLANE}/ca.crt -CAkey {PLANE}/ca.key
        -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1"""
    call(*line.split())
    write_kubeconfig("admin", {"client-certificate": "admin.crt", "client-key": "admin.key"})


def start_control_plane():
    PLANE.mkdir()
    create_certificates()
    Daemon("etcd", f"{BIN}/etcd --data-dir {PLANE}/etcd --unsafe-no-fsync", "ready to serve client requests")
    line = f"""{BIN}/kube-apiserver --etcd-servers http://127.0.0.1:2379 --authorization-mode RBAC
        --bind-address 127.0.0.1 --advertise-address 127.0.0.1 --endpoint-reconciler-type none
        --tls-cert-file {PLANE}/admin.crt --tls-private-key-file {PLANE}/admin.key --client-ca-file {PLANE}/ca.crt
        --service-account-key-file {PLANE}/admin.crt --service-account-signing-key-file {PLANE}/admin.key
        --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range 10.96.0.0/16"""
    Daemon("kube-apiserver", f"{line} {POLICIES if 'oldest' in RELEASE else ''}")
    wait_until(lambda: kubectl("get --raw /readyz", check=False).returncode == 0, "the API server", timeout=120)
    line = f"{BIN}/kube-controller-manager {ADMIN} --leader-elect=false --secure-port 0 --kube-api-qps 200"
    Daemon("kube-controller-manager", line)


class KubeletNode(Node):
    """The kubelet keeps running while the agent is stopped."""

    kubelet = "on"

    def start_services(self):
        super().start_services()
        self.shell(f"cd {self._directory}; mkdir -p lib log; {COVER} --bind lib /var/lib; mount --bind log /var/log")
        self.shell(f"cd /proc/sys; for it in {SYSCTLS}; do cp $it /run; mount --bind /run/${{it##*/}} $it; done")
        self._create_cgroups()
        self._configure_network()
        enter = f"{self._enter} env PATH={BIN}:/usr/sbin:/usr/bin:/sbin:/bin"
        runtime = Daemon(f"{self.name}-pods", f"{enter} containerd -c {PLANE}/containerd.toml", "successfully booted")
        self.shell(f"{BIN}/ctr -a {SOCKET} -n k8s.io images import --local --snapshotter native {ROOT}/image.tar")
        line = f"""{enter} kubelet {ADMIN} --config {PLANE}/kubelet.json --cgroup-root /{self._cgroup}
            --node-ip {NODE_ADDRESS} --port 1025{self.name[1]}"""
        self._services = [Daemon(f"{self.name}-kubelet", line, "Started kubelet"), runtime]

    def _create_cgroups(self):
        """The kubelet needs its root in every hierarchy."""
        for _, path, kind, *_ in map(str.split, Path("/proc/mounts").read_text().splitlines()):
            if kind in ("cgroup", "cgroup2"):
                (root := Path(path, self._cgroup)).mkdir(exist_ok=True)
                if (root / "cpuset.effective_cpus").exists():
                    for name in ("cpuset.cpus", "cpuset.mems"):
                        (root / name).write_text((root.parent / name).read_text())

    def _configure_network(self):
        """For the placeholders. The units use the host's network, where the ledger is."""
        plugin = {"type": "ptp", "ipam": {"type": "host-local", "subnet": f"10.244.{self.name[1]}.0/24"}}
        (directory := self._directory / "lib/networks").mkdir(exist_ok=True)
        (directory / "pods.conf").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", **plugin}))

    def power_off(self):
        for service in self._services:
            self._stop(service)
        super().power_off()


class Framework(Daemon):
    """Starts with the manifests of the installed release, and with placeholders if that has them."""

    def __init__(self):
        join("framework --name kubernetes --privileged", f"--state-dir {ROOT}/kube")
        super().__init__("kube", "", "kube serves")

    def start(self):
        apply("objects.yaml", mete(f"kube manifests objects {MAPPING} {ADMIN}").stdout)
        write_kubeconfig("mete", {"token": kubectl("-n mete-system create token mete").stdout.strip()})
        self._line = f"env METE_CREDENTIALS={ROOT}/kube mete kube start {MAPPING} --kubeconfig {PLANE}/mete.conf"
        if "--placeholder-image" in mete("kube start --help").stdout:
            self._line += f" --placeholder-image {PAUSE}"
        super().start()


class KubernetesCluster(Cluster):
    def __init__(self, roles, cgroup):
        call("ip", "address", "add", NODE_ADDRESS, "dev", "lo")
        start_control_plane()
        (PLANE / "containerd.toml").write_text(CONTAINERD)
        (PLANE / "kubelet.json").write_text(json.dumps(KUBELET))
        super().__init__(roles, cgroup, KubeletNode)
        mete("quota set kubernetes")
        kubectl(f"create namespace {NAMESPACE}")
        self.frameworks.append(Framework())
        line = f"""kube manifests scheduler --mode kubelet --extender https://127.0.0.1:7446
            --scheduler-kubeconfig {PLANE}/mete.conf
            --scheduler-certificate {PLANE}/admin.crt --scheduler-key {PLANE}/admin.key"""
        (PLANE / "scheduler.yaml").write_text(mete(line).stdout)
        line = f"{BIN}/kube-scheduler --config {PLANE}/scheduler.yaml --leader-elect=false --secure-port 0"
        Daemon("kube-scheduler", line)
        kubectl("wait nodes --all --for condition=Ready --timeout 2m")
        probe = f"-n {NAMESPACE} run probe --image {PAUSE} --dry-run=server -o yaml"
        wait_until(lambda: "schedulerName: mete" in kubectl(probe, check=False).stdout, "the admission policy")
