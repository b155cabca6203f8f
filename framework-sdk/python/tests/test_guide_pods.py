"""Runs the guide's `sh` blocks about pods, on a host with a Kubernetes control plane."""

import json

import pytest
from guide import Page
from hosts import IMPORT, PACKAGE, SANDBOX_IMAGE, Host, install_open, install_secure, require

pytestmark = pytest.mark.long

# The API server listens on its own Service address and reaches webhooks directly, so no kube-proxy is needed.
CONTROL_PLANE = """
ip address add 10.96.0.1 dev lo
new='openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256'
$new -subj /CN=ca -keyout ca.key -out ca.crt
$new -subj /O=system:masters/CN=admin -keyout admin.key -out admin.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext subjectAltName=IP:10.96.0.1
kubectl config set-cluster test --server https://10.96.0.1 --certificate-authority ca.crt --embed-certs
kubectl config set-credentials admin --client-certificate admin.crt --client-key admin.key
kubectl config set-context test --cluster test --user admin
kubectl config use-context test
etcd --unsafe-no-fsync &>/run/etcd.log &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --authorization-mode RBAC --secure-port 443 \
    --tls-cert-file admin.crt --tls-private-key-file admin.key --client-ca-file ca.crt \
    --service-account-key-file admin.crt --service-account-signing-key-file admin.key \
    --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range 10.96.0.0/16 \
    --enable-aggregator-routing --watch-cache=false &>/run/kube-apiserver.log &
"""
CONTROLLER = "--kubeconfig .kube/config --leader-elect=false --secure-port 0"
NETWORK = {"cniVersion": "1.0.0", "name": "pods", "type": "ptp"} | {
    "ipam": {"type": "host-local", "subnet": "10.244.0.0/24", "routes": [{"dst": "0.0.0.0/0"}]}
}
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "authentication": {"x509": {"clientCAFile": "/root/ca.crt"}},
    "evictionHard": {"nodefs.available": "1Mi"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "imageGCHighThresholdPercent": 100,
    "makeIPTablesUtilChains": False,
    "oomScoreAdj": 0,
}
# The kubelet would set these for the whole machine, and needs its root in every cgroup hierarchy.
CONFINE_KUBELET = """
cd /proc/sys
for it in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_max*; do
    cp $it /run && mount --bind /run/${it##*/} $it
done
for it in $(findmnt -nlo TARGET -t cgroup,cgroup2); do
    mkdir -p $it$METE_CGROUP_ROOT
    [ ! -e $it/cpuset.effective_cpus ] || cp $it/cpuset.{cpus,mems} $it$METE_CGROUP_ROOT
done
"""
IMAGES = {"IMAGE": "localhost/mete:1", "SCHEDULER_IMAGE": "localhost/kube-scheduler:1"}
EXPORT = "export " + " ".join(map("=".join, IMAGES.items()))
HEALTHY = "kubectl -n mete-system rollout status deployment/mete; mete kube check"


@pytest.fixture
def host(tmp_path):
    """Has a control plane without a scheduler, and containerd."""
    kubernetes, helm = require("kubernetes-oldest", "helm")
    with Host("gpu-1", tmp_path) as host:
        host.run(f"ln -sf {kubernetes}/* {helm}/helm /usr/local/bin; {CONTROL_PLANE}")
        host.write("/etc/cni/net.d/pods.conf", json.dumps(NETWORK))
        host.start_containerd()
        host.save_image()
        host.run(f"ctr {IMPORT}")
        host.until("kubectl get --raw /readyz")
        host.daemon("controllers", f"kube-controller-manager {CONTROLLER} --root-ca-file ca.crt", "Caches are synced")
        yield host


@pytest.fixture
def node(host):
    """Also has a kubelet, the images, and a secure mete cluster."""
    host.write("kubelet.json", json.dumps(KUBELET))
    host.run(CONFINE_KUBELET)
    kubelet = "kubelet --kubeconfig .kube/config --config kubelet.json --cgroup-root $METE_CGROUP_ROOT"
    host.daemon("kubelet", kubelet, "Started kubelet")
    host.daemon("scheduler", f"kube-scheduler {CONTROLLER}", "Starting Kubernetes Scheduler")
    for program, image in zip(("mete", "kube-scheduler"), IMAGES.values(), strict=True):
        host.run(f"{PACKAGE}/image $(realpath $(which {program})) {program} {image} /tmp/image.tar; ctr {IMPORT}")
    install_secure(host, host, host)
    host.run("kubectl create namespace web")
    return host


def run_pod(host, namespace, name, flags=""):
    """Waits until a new pod runs, and returns its UID."""
    host.until(f"kubectl -n {namespace} get serviceaccount default")
    host.run(f"kubectl -n {namespace} run {name} --image {SANDBOX_IMAGE} {flags}")
    host.until(f"kubectl -n {namespace} get pod {name} | grep Running")
    return host.run(f"kubectl -n {namespace} get pod {name} -o jsonpath={{.metadata.uid}}")


def assert_charged(host, role, *pod):
    host.until(f"mete task list --role {role} -o json | grep {run_pod(host, *pod)}")


def advertise_gpus(host):
    """Gives the Node what a device plugin would."""
    status = json.dumps({"status": {"capacity": {"nvidia.com/gpu": "4"}}})
    host.run("kubectl label node gpu-1 nvidia.com/gpu.product=NVIDIA-A100-SXM4-80GB")
    host.run(f"kubectl patch node gpu-1 --subresource status --patch '{status}'")
    host.until("mete node gpus | grep a100")


def follow_queues(node):
    node.run("kubectl create namespace team-a")
    with Page("pod-jobs") as page:
        node.run(page.script())
    node.until(HEALTHY)
    assert_charged(node, "research/a", "team-a", "plain")
    assert_charged(node, "research/urgent", "team-a", "urgent", "--labels mete/queue=urgent")


def follow_gpus(node):
    with Page("pod-gpus") as page:
        assert "4 of nvidia.com/gpu count as gpu/a100, for pods" in node.run(page.script())
        node.run(page.script())
    assert "delete the plugin's pod on that node" in node.run("! mete kube check")


def test_mete_is_installed_configured_and_removed(node):
    # The manifests take the scheduler's image from its pod, which kubeadm would have made.
    node.until("kubectl -n kube-system get serviceaccount default")
    once = "--restart Never -- --version"
    node.run(f"kubectl -n kube-system run kube-scheduler --image {IMAGES['SCHEDULER_IMAGE']} {once}")
    with Page("pods") as page:
        node.run(f"{EXPORT}; {page.script()}")
        assert_charged(node, "web", "web", "first")
        helm = page.script({"m1": node.address})

        advertise_gpus(node)
        follow_queues(node)
        follow_gpus(node)

        node.run(page.script({"rm": "rm --yes"}))
        assert "kubernetes" not in node.run("mete framework list")
        assert "Running" in node.run("kubectl -n web get pod first")

        node.run(f"{EXPORT} TOKEN=$(mete token create framework --name kubernetes --privileged); {helm}")
        node.until(HEALTHY)
        assert_charged(node, "web", "web", "second")


def test_pod_runs_on_a_virtual_node(host):
    install_open(host)
    with Page("virtual-nodes") as page:
        quota, manifests, *configure, start = page.lines()
        host.run(f"{quota}\n{manifests}")
        host.run("""cp .kube/config /etc/mete/kubeconfig
            install -D .kube/config /etc/kubernetes/scheduler.conf
            token=$(kubectl -n kube-system create token mete)
            export KUBECONFIG=/etc/mete/kubeconfig
            kubectl config set-credentials mete --token $token; kubectl config set-context test --user mete""")
        host.run("\n".join(configure))
        host.daemon("kube", start, "kube serves")
    host.daemon(
        "scheduler", f"kube-scheduler {CONTROLLER} --config /etc/kubernetes/mete.yaml", "Starting Kubernetes Scheduler"
    )
    assert_charged(host, "kubernetes", "default", "first")
