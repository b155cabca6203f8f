"""The kinds of work. Each runs `UNITS` units, `WIDTH` at a time, in a role of its own name."""

import re
from dataclasses import dataclass
from datetime import datetime

from daemons import Daemon, items, mete
from machine import IMAGE, home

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
            for it in items(f"batch show {job}", user=self.user)[0]["elements_list"]:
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
]
