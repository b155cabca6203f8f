"""Runs all kinds of work under one event. `test_matrix.py` starts it in private namespaces."""

import json
import os
import sys
import time

import kinds
import kubelets
import machine
from daemons import (
    HAS_STEPS,
    MASTERS,
    NODE_CPUS,
    NODE_MEMORY,
    Cluster,
    each,
    install,
    items,
    mete,
)
from events import EVENTS
from judge import Judge
from kinds import WIDTH, Pods
from ledger import Ledger
from mete.testing import CommandError, wait_until

HAS_PODS = not HAS_STEPS and not kubelets.MISSING
KINDS = kinds.STEP_KINDS if HAS_STEPS else [it for it in kinds.KINDS if HAS_PODS or not isinstance(it, Pods)]
STARTED = time.monotonic()
TIMEOUT, POLL_INTERVAL = 90, 1


def log(text):
    sys.stdout.write(f"{time.monotonic() - STARTED:6.1f} {text}\n")
    sys.stdout.flush()


def first_faults(checks, kind):
    """Stops at the first check that fails, since most checks cost a command."""
    try:
        return next(filter(None, (list(check(kind)) for check in checks)), [])
    except CommandError as error:
        return [str(error)]


class Scenario:
    def __init__(self, event, cgroup):
        self.event, self.cgroup = event, cgroup
        for name in list(MASTERS)[event.masters :]:
            del MASTERS[name]
        self.faults = {"status": [], **{it.name: [] for it in KINDS}}
        self.ledger = Ledger(log)
        install(event.release)
        cluster = kubelets.KubernetesCluster if HAS_PODS else Cluster
        self.cluster = cluster(["batch", *(it.name for it in KINDS)], cgroup)
        self.n1 = self.cluster.nodes[0]
        self.judge = Judge(self.ledger, event)
        self._fillers = []

    @property
    def kinds(self):
        """Those without a fault so far. Nothing waits for the others."""
        return [it for it in KINDS if not self.faults[it.name]]

    def run(self):
        self.event.happen(self)
        self.expect(self.running, self.judge.reports, self.judge.tasks)
        self.expect_status(healthy=True)
        self.expect(self._finishing, self.judge.outcomes, self.judge.reports, self.judge.tasks, self.judge.charges)
        for kind in KINDS:
            self.faults[kind.name] += self.judge.history(kind)

    def expect(self, *checks):
        """Wait until no check yields a fault for any kind, and record those that remain at the deadline."""
        log(f"expecting {', '.join(it.__name__ for it in checks)}")
        remaining = self.kinds
        deadline = time.monotonic() + TIMEOUT
        while remaining:
            polled = time.monotonic()
            for kind, faults in each(lambda it: (it, first_faults(checks, it)), remaining):
                if faults and polled < deadline and not any(self.judge.history(kind)):
                    continue
                remaining.remove(kind)
                if faults:
                    self.faults[kind.name] += dict.fromkeys(faults + first_faults([self.judge.reports], kind))
                    log(f"{kind.name}: {self.faults[kind.name]}")
            if remaining:
                time.sleep(POLL_INTERVAL)

    def expect_status(self, *, healthy, naming=""):
        log(f"expecting status --check to {'pass' if healthy else 'fail'}")
        results = []

        def poll():
            results.append(it := mete("status --check --timeout 5s", check=False))
            return it.returncode in ((0,) if healthy else (4, 7, 9)) and naming in it.stderr

        try:
            wait_until(poll, timeout=TIMEOUT)
        except TimeoutError:
            wanted = "pass" if healthy else f"fail and name {naming!r}"
            self.faults["status"].append(f"should {wanted}, but exits {results[-1].returncode}: {results[-1].stderr}")

    def last(self, seconds, since=None):
        """Let a state of the cluster last, where its duration is part of the event."""
        time.sleep(max(0, (since or time.monotonic()) + seconds - time.monotonic()))

    def start(self):
        """Submit all work while other jobs fill n3 and the memory of n2, so that every kind meets n1."""
        self._fillers = [self.occupy("n2", f"--memory {NODE_MEMORY}"), self.occupy("n3", f"--cpus {NODE_CPUS}")]
        each(lambda it: it.start(self.cluster, self.event.limit), reversed(KINDS))  # The scripts take longest.

    def occupy(self, node, flags):
        job = mete(f"submit -q --constraint node={node} {flags} -- sleep infinity", user="user1").stdout.strip()
        wait_until(lambda: items(f"batch show {job}")[0]["running"], f"a job on {node}")
        return job

    def free_other_nodes(self):
        mete(f"batch cancel {' '.join(self._fillers)}")

    def warm_up(self):
        """Give each kind a finished unit, two that run on n1, and two that wait."""

        def on_n1(kind):
            if sum(it.node == "n1" for it in self.ledger.live(kind)) != WIDTH:
                yield "the work does not run on n1"

        self.start()
        self.expect(self.running)
        self.finish_one()
        self.expect(self.running, on_n1)
        self.free_other_nodes()
        self.expect_status(healthy=True)

    def running(self, kind):
        live = self.ledger.live(kind)
        units = len({it.index for it in live})
        # A retiring worker finishes its calls while its replacement takes new ones.
        if len(live) != units * kind.ranks or units < WIDTH or (units > WIDTH and not kind.moves):
            yield f"{WIDTH} units should run, but the ledger has {list(map(str, live))}"

    def finish_one(self, unless=lambda kind: False, choose=min):
        """Let a running unit of each kind finish, by default the first."""
        runs = []
        for kind in self.kinds:
            if not kind.endless and not unless(kind) and (live := self.ledger.live(kind)):
                runs += self.ledger.live(kind, choose(it.index for it in live))
        for run in runs:
            run.finish()
        wait_until(lambda: all(it.ended for it in runs), "units to finish")

    def _finishing(self, kind):
        if kind.endless:
            yield from self.running(kind)
            return
        for run in self.ledger.live(kind):
            run.finish()
            yield f"{run} does not finish"


def main(name, directory, cgroup):
    event = next(it for it in EVENTS if it.name == name)
    programs = {"current/mete": "METE_BINARY", "earlier/mete": "METE_EARLIER", "bin/array": "METE_ARRAY_EXAMPLE"}
    mounts = {"logs": directory} | {path: os.environ[it] for path, it in programs.items() if it in os.environ}
    mounts["bin/add-cpus"] = machine.HERE.parent / "slurm/four-cpus"
    if HAS_PODS:
        mounts |= {kubelets.BIN / name: path for name, path in kubelets.PROGRAMS.items()}
    machine.prepare(mounts)
    scenario = Scenario(event, cgroup)
    scenario.run()
    if any(scenario.faults.values()):
        for line in ("task list -o wide", "node list", "ps -A"):
            log(mete(line, check=False).stdout)
        if HAS_PODS:
            log(kubelets.kubectl("get nodes,pods,events -A -o wide", check=False).stdout)
    (machine.ROOT / "logs/faults.json").write_text(json.dumps(scenario.faults))


if __name__ == "__main__":
    main(*sys.argv[1:])
