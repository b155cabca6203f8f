"""The kinds of work. Each runs `UNITS` units, `WIDTH` at a time, in a role of its own name."""

import json
import re
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

from daemons import Daemon, call, items, mete
from kubelets import NAMESPACE, apply, kubectl
from machine import IMAGE, USERS, clock_offset, home

UNITS, WIDTH = 5, 2
CPUS = 0.04  # of each process


@dataclass(frozen=True)
class Report:
    """What the user is told about one process of a unit."""

    index: int
    state: str
    node: str | None = None
    started: float | None = None
    detail: str = ""


@dataclass(eq=False)
class Kind:
    name: str
    user: str
    line: str
    # The processes of a unit, each on another node.
    ranks: int = 1
    # Its units neither finish nor have a time limit.
    endless: bool = False
    # On a notice, it starts a unit elsewhere before the old run has ended.
    moves: bool = False
    # A result reaches the user only through the node's agent, and is never stored.
    needs_agent: bool = False
    # It needs neither the node's home directories nor its users.
    self_contained: bool = False
    cpus: float = CPUS

    def expand(self, **values):
        return self.line.format(role=self.name, home=home(self.user), **values)


class Array(Kind):
    """One job with an element for each unit. `line` has the arguments of `mete submit`."""

    def start(self, cluster, limit):
        self.jobs = [self.submit(limit, f"--array 0-{UNITS - 1}%{WIDTH} {self.expand()}")]

    def submit(self, limit, flags):
        line = f"submit -q --name {self.name} --role {self.name} --cpus {CPUS} --time {limit}s {flags}"
        return mete(line, user=self.user).stdout.strip()

    def reports(self):
        for number, job in enumerate(self.jobs):
            elements = items(f"batch show {job}", user=self.user)[0]["elements_list"]
            # With a launcher, the other elements only hold their nodes.
            for it in elements[:1] if "--launcher" in self.line else elements:
                index = it["index"] if len(self.jobs) == 1 else number
                started = it["started"] and datetime.fromisoformat(it["started"]).timestamp()
                yield Report(index, it["state"].lower(), it["node"], started, f"{it['reason']}: {it['message']}")


class Jobs(Array):
    """A job for each unit."""

    def start(self, cluster, limit):
        self.jobs = []
        for index in range(UNITS):
            after = f"-d afterany:{self.jobs[-WIDTH]}" if index >= WIDTH else ""
            self.jobs.append(self.submit(limit, f"{after} {self.expand()} {index}"))


class Scripts(Jobs):
    """A job from `sbatch` for each unit. `line` is its script, without the unit's index."""

    def start(self, cluster, limit):
        self.jobs = []
        for index in range(UNITS):
            after = f"-d afterany:{self.jobs[-WIDTH]}" if index >= WIDTH else ""
            flags = f"--parsable -N {self.ranks} -A {self.name} -t {limit // 60} {after}".split()
            script = f"{self.expand()} {index}"
            self.jobs.append(call("mete", "slurm", "sbatch", *flags, "--wrap", script, user=self.user).stdout.strip())


class Script(Kind):
    """A user's program, which prints `INDEX OUTCOME` when a unit has ended."""

    def start(self, cluster, limit):
        self.daemon = Daemon(self.name, self.expand(args=f"{self.name} {UNITS} {limit}"), user=self.user)

    def reports(self):
        lines = re.findall(r"^(\d+) (completed|timeout|failed)(.*)", self.daemon.log.read_text(), re.MULTILINE)
        return [Report(int(index), state, detail=detail) for index, state, detail in lines]


class Framework(Script):
    """A script that continues its work when it is restarted."""

    def start(self, cluster, limit):
        super().start(cluster, limit)
        cluster.frameworks.append(self.daemon)


class Pods(Kind):
    """An Indexed Job, whose pods the kubelets run. `line` is the path of their script."""

    def start(self, cluster, limit):
        # Kubernetes takes exit code 0 for success, even from a pod that it evicts.
        env = {"METE_ROLE": self.name, "EXIT_ON_TERM": "143"}
        container = {
            "name": "unit",
            "image": IMAGE,
            "command": ["/bin/bash", "-c", Path(self.expand()).read_text(), "unit", "$(JOB_COMPLETION_INDEX)"],
            "env": [{"name": name, "value": value} for name, value in env.items()],
            "resources": {"requests": {"cpu": str(CPUS), "memory": "64Mi"}},
        }
        pod = {
            "containers": [container],
            "activeDeadlineSeconds": limit,
            "automountServiceAccountToken": False,
            "hostNetwork": True,
            "restartPolicy": "Never",
            "securityContext": {"runAsUser": USERS[self.user]},
        }
        # Only a disruption or a reboot earns a retry. containerd reports 255 for a container that it has lost.
        retries = [
            {"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]},
            {"action": "Ignore", "onExitCodes": {"operator": "In", "values": [255]}},
        ]
        spec = {
            "completionMode": "Indexed",
            "completions": UNITS,
            "parallelism": WIDTH,
            "backoffLimitPerIndex": 0,
            "podFailurePolicy": {"rules": retries},
            "template": {"spec": pod},
        }
        metadata = {"name": self.name, "namespace": NAMESPACE}
        apply("job.json", json.dumps({"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}))

    def reports(self):
        job, *pods = json.loads(kubectl(f"-n {NAMESPACE} get jobs,pods -o json").stdout)["items"]
        pods.sort(key=lambda it: it["metadata"]["creationTimestamp"])
        newest = {int(it["metadata"]["labels"]["batch.kubernetes.io/job-completion-index"]): it for it in pods}
        for index in range(UNITS):
            pod = newest.get(index, {"spec": {}, "status": {}})
            status, state, started = pod["status"], "pending", None
            container = status.get("containerStatuses", [{}])[0].get("state", {})
            if index in indexes(job["status"].get("completedIndexes", "")):
                state = "completed"
            elif index in indexes(job["status"].get("failedIndexes", "")):
                state = "timeout" if status.get("reason") == "DeadlineExceeded" else "failed"
            elif "running" in container:
                # Kubernetes reads the true clock.
                started = datetime.fromisoformat(container["running"]["startedAt"]).timestamp() + clock_offset()
                state = "running"
            messages = [it["message"] for it in [status, *status.get("conditions", [])] if "message" in it]
            yield Report(index, state, pod["spec"].get("nodeName"), started, f"{container} {messages}")


def indexes(text):
    """Expands a list such as `0-2,4`."""
    ranges = [it.split("-") for it in text.split(",") if it]
    return [index for it in ranges for index in range(int(it[0]), int(it[-1]) + 1)]


# Work that requests memory starts on n1; see `Scenario.start`.
UNIT = "--memory 64MiB -- {home}/unit"
SERVICE = f"mete service start --count {WIDTH} --cpus {CPUS}"

KINDS = [
    Jobs("job", "user1", UNIT),
    Array("array", "user2", UNIT),
    Array("reuse", "user3", f"--reuse {WIDTH} {UNIT}"),
    Jobs("gang", "user1", "--gang 2 --spread node:1 -- {home}/unit", ranks=2),
    Array("container", "user2", f"--image {IMAGE} --mount {{home}} {UNIT}"),
    Framework("service", "user3", f"{SERVICE} {UNIT}", endless=True, moves=True),
    Script("executor", "user1", "./python calls.py executor {args}", needs_agent=True),
    Script("dask", "user2", "./python calls.py dask {args}", moves=True),
    Framework("python", "user3", "./python framework.py {args} {home}/unit"),
    Framework("rust", "user1", "array {args} {home}/unit"),
    Pods(NAMESPACE, "user2", "{home}/unit", self_contained=True),
]

MPIRUN = "mpirun.openmpi --bind-to none --mca oob_tcp_if_include lo"

STEP_KINDS = [
    Scripts("srun", "user1", "srun {home}/unit", ranks=2, cpus=1),
    Script("salloc", "user2", "./python salloc.py {args}", ranks=2, cpus=1, needs_agent=True),
    Jobs("mpirun", "user3", f"--gang 2 --launcher --spread node:1 -- {MPIRUN} {{home}}/unit", ranks=2),
]
