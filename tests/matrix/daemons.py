"""A secure cluster: three masters, the batch framework, and three nodes with root agents and containerd."""

import json
import os
import signal
import subprocess
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from machine import COVER, IMAGE, ROOT, USERS, home, remove_cgroups
from mete.testing import CommandError, wait_until

MASTERS = {f"m{it}": f"127.0.0.1:740{it}" for it in (1, 2, 3)}
NODES = ("n1", "n2", "n3")
# The kinds with job steps take whole CPUs, so they get a scenario of their own with larger nodes.
HAS_STEPS = "MATRIX_STEPS" in os.environ
NODE_CPUS, NODE_MEMORY = 6 if HAS_STEPS else 2, "4GiB"

CONTAINERD = f"""\
version = 2
root = "{{directory}}/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
containerd.snapshotter = "native"
cni.conf_dir = "/run/cni"
"""


def as_user(user):
    """Options for `subprocess`."""
    env = {
        "PATH": f"{ROOT}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
        "HOME": str(home(user)),
        "METE_MASTER": ",".join(MASTERS.values()),
    }
    uid = USERS.get(user, 0)
    identity = {"user": uid, "group": uid, "extra_groups": []}
    return {"env": env, "cwd": home(user) if uid else "/", "stdin": subprocess.DEVNULL, **identity}


def call(*command, user="root", check=True):
    args = list(map(str, command))
    result = subprocess.run(args, capture_output=True, text=True, timeout=360, check=False, **as_user(user))
    if check and result.returncode:
        raise CommandError(result.returncode, args, result.stdout, result.stderr)
    return result


def mete(line, **options):
    return call("mete", *line.split(), **options)


def items(line, **options):
    return json.loads(mete(f"-o json {line}", **options).stdout)["items"]


def each(function, values):
    """`map`, a few at a time, for functions that wait for commands."""
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(function, values))


def install(release):
    """Make `current` or `earlier` the `mete` of all hosts. Running daemons keep theirs."""
    (ROOT / "bin/next").symlink_to(ROOT / release / "mete")
    (ROOT / "bin/next").replace(ROOT / "bin/mete")


def join(member, flags):
    mete(f"join {mete(f'token create -q {member}').stdout} {flags}")


class Daemon:
    """A program that can be restarted. `ready` is what it logs when it has started."""

    def __init__(self, name, line, ready="", user="root"):
        self.name, self._line, self._ready, self._user = name, line, ready, user
        self.log = ROOT / f"logs/{name}.log"
        self.start()

    def start(self):
        with self.log.open("ab") as log:
            offset = log.tell()
            self.process = subprocess.Popen(self._line.split(), stdout=log, stderr=log, **as_user(self._user))

        def is_ready():
            assert self.process.poll() is None, f"{self.name} exited: {self.log.read_text()[-2000:]}"
            return self._ready.encode() in self.log.read_bytes()[offset:]

        wait_until(is_ready, f"{self.name} to start")

    def stop(self, how=signal.SIGTERM):
        self.process.send_signal(how)
        self.process.wait(120)


class Node:
    """Has its own host name, processes, mounts and boot id. Only its directory survives a reboot."""

    kubelet = "off"

    def __init__(self, name, cgroup):
        self.name = name
        self._cgroup = f"{cgroup}-{name}"
        self._directory = ROOT / name
        self._directory.mkdir()
        (self._directory / "containerd.toml").write_text(CONTAINERD.format(directory=self._directory))
        join("agent", f"--name {name} --state-dir {self._directory}/agent")
        self.boot()

    def boot(self):
        unshare = ["unshare", "--mount", "--uts", "--pid", "--mount-proc", "--kill-child"]
        init = ["sh", "-c", "echo; sleep infinity & wait"]  # reaps orphans
        self._unshare = subprocess.Popen([*unshare, *init], stdout=subprocess.PIPE, stderr=subprocess.STDOUT, cwd="/")
        assert (line := self._unshare.stdout.readline()) == b"\n", line
        self._init = child_of(self._unshare.pid)
        self._enter = f"nsenter --target {self._init} --mount --uts --pid"
        self.shell(f"hostname {self.name}; {COVER} -t tmpfs -o mode=755 run /run; echo {uuid.uuid4()} >/run/boot")
        self.shell("mount --bind /run/boot /proc/sys/kernel/random/boot_id; mount --make-rshared /")
        if len(os.sched_getaffinity(0)) < NODE_CPUS:
            self.shell(f"LAST_CPU={NODE_CPUS - 1} {ROOT}/bin/add-cpus /run/cpus true")
        self.start_services()
        self.start()

    def start_services(self):
        containerd = f"{self._enter} containerd --config {self._directory}/containerd.toml"
        Daemon(f"{self.name}-containerd", containerd, "successfully booted")
        self.shell(f"ctr -n k8s.io images import --snapshotter native {ROOT}/image.tar")

    def shell(self, line):
        call(*self._enter.split(), "sh", "-ec", line)

    def start(self):
        line = f"""{self._enter} mete agent start --state-dir {self._directory}/agent --cgroup-root /{self._cgroup}
            --listen 127.0.0.1:750{self.name[1]} --share {NODE_CPUS},{NODE_MEMORY} --container-mount ~
            --containers /run/containerd/containerd.sock --device-plugins off --kubelet {self.kubelet} --gpus off"""
        self._agent = Daemon(self.name, line, "is registered")

    def stop(self, how=signal.SIGTERM):
        """Stop the agent alone."""
        self._stop(self._agent, how)

    def _stop(self, daemon, how=signal.SIGTERM):
        os.kill(child_of(daemon.process.pid), how)
        daemon.process.wait(120)

    def power_off(self):
        """After `stop`, do as systemd: send SIGTERM to all of the tasks' cgroup, wait, and kill the rest."""
        for pid in self._task_processes():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGTERM)
        with suppress(TimeoutError):
            wait_until(lambda: not self._task_processes(), timeout=30)
        os.kill(self._init, signal.SIGKILL)
        self._unshare.wait(120)
        wait_until(lambda: remove_cgroups(self._cgroup), "the node's cgroups to be empty")

    def _task_processes(self):
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                # A sandbox's `sleep` has pid 1, and so ignores SIGTERM.
                if self._cgroup in (process / "cgroup").read_text() and (process / "comm").read_text() != "sleep\n":
                    found.append(int(process.name))
        return sorted(found)


def child_of(pid):
    return int(call("pgrep", "--parent", pid).stdout)


class Cluster:
    def __init__(self, roles, cgroup, node=Node):
        self.masters = {}
        cluster, key = "", "--new"
        for name, address in MASTERS.items():
            state = f"--state-dir {ROOT}/{name}"
            created = items(f"master init {state} --masters {','.join(MASTERS.values())} --node {name[1]} {cluster}")
            mete(f"master secure {state} {key} {ROOT}/ca-key")
            cluster, key = f"--cluster {created[0]['cluster_id']}", "--from"
            self.masters[address] = Daemon(name, f"mete master start {state} --listen {address}", "listens on")
        self.leader()
        each(mete, [f"quota set {it}" for it in roles])
        each(mete, [f"access grant user --everyone --role {it}" for it in roles])
        self.nodes = each(lambda name: node(name, cgroup), NODES)
        join("framework --name batch --run-as *", f"--state-dir {ROOT}/batch")
        line = f"env METE_CREDENTIALS={ROOT}/batch mete batch start --role {' --role '.join(roles)}"
        self.frameworks = [Daemon("batch", line)]
        wait_until(lambda: mete("ps", check=False).returncode == 0, "the batch framework")

    def leader(self):
        def find():
            with suppress(CommandError):
                return self.masters.get(items("status")[0]["leader_address"])

        return wait_until(find, "a leader")
