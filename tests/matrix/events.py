"""The events. Each takes a `Scenario`, starts the work, disturbs it, and leaves the cluster repaired."""

import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM

from daemons import NODE_CPUS, NODES, install, items, mete
from kinds import WIDTH, Array
from machine import ROOT, set_clock_offset, starved
from mete.testing import wait_until


@dataclass(frozen=True)
class Event:
    name: str
    happen: Callable
    # The nodes on which it may end running work.
    interrupts: tuple[str, ...] = ()
    # The time limit of all work, in seconds.
    limit: int = 1800
    # The release that the cluster starts with.
    release: str = "current"
    masters: int = 3


def restart(select, how, s):
    s.warm_up()
    daemons, naming = select(s.cluster)
    for daemon in daemons:
        daemon.stop(how)
    s.finish_one()
    s.expect_status(healthy=False, naming=naming)
    for daemon in daemons:
        daemon.start()


def stopped_agent(s):
    """Its host still answers, and the stop outlasts every timeout for a host that does not."""
    s.warm_up()
    s.n1.stop()
    stopped = time.monotonic()
    s.finish_one()
    s.expect_status(healthy=False, naming="unreachable")
    s.last(340, since=stopped)
    s.n1.start()


def upgrade(s):
    s.warm_up()
    install("current")
    for daemon in [*s.cluster.masters.values(), *s.cluster.nodes, *s.cluster.frameworks]:
        daemon.stop()
        if daemon is s.n1:
            s.finish_one()
        daemon.start()
        mete("admin upgrade wait")


def drain(s):
    def moved(kind):
        for run in s.ledger.runs(kind):
            if run.node == "n1" and (run.started > noticed or not run.ended):
                yield f"{run} ignored the drain"

    s.warm_up()
    mete("node drain n1 --deadline 20s --yes")
    s.expect_status(healthy=False, naming="drain")
    s.last(5)
    noticed = time.monotonic()
    s.finish_one(unless=lambda kind: kind.moves)
    mete("node drain n1 --wait --yes --timeout 2m")
    s.expect(moved, s.running)
    mete("node drain n1 --cancel")


def choose_suspension(value):
    (ROOT / "policy.toml").write_text(f"[cluster]\nsuspend = {value}\n")
    mete(f"policy apply -f {ROOT}/policy.toml --yes")


def preemption(s):
    def yielded(kind):
        return [f"{it} shares the owner's node" for it in s.ledger.live(kind) if it.node == "n1"]

    choose_suspension("false")
    s.warm_up()
    mete(f"quota set batch --guarantee cpu={NODE_CPUS} --grace 5s")
    s.occupy("n1", f"--cpus {NODE_CPUS}")
    s.expect(yielded)


def suspension(s, names=("job", "array")):
    """Processes that run by themselves are frozen, and go on after a restart of their agent. The rest is evicted."""

    def yielded(kind):
        tasks = [it for it in items(f"task list --role {kind.name}") if it["node"] == "n1" and not it["ended"]]
        yield from (f"{it['name']} shares the owner's node" for it in tasks if not it["suspended_since"])
        if len(tasks) != (WIDTH if kind.name in frozen else 0):
            yield f"{len(tasks)} tasks are suspended"

    def resumed(kind):
        yield from (f"{it['name']} is suspended" for it in items(f"task list --role {kind.name}") if it["suspended_since"])
        yield from (f"{it} has lost its work" for it in frozen.get(kind.name, []) if it.ended)

    s.warm_up()
    frozen = {kind.name: s.ledger.live(kind) for kind in s.kinds if kind.name in names}
    mete(f"quota set batch --guarantee cpu={NODE_CPUS} --grace 5s")
    s.last(10)  # A task that waits 16 times as long as it has run restarts elsewhere.
    owner = s.occupy("n1", f"--cpus {NODE_CPUS}")
    s.expect(yielded)
    s.n1.stop(SIGKILL)
    s.n1.start()
    mete(f"batch cancel {owner}")
    s.expect(resumed)


def chosen_suspension(s):
    choose_suspension("true")
    suspension(s, ("job", "array", "executor"))


def time_limit(s):
    """One unit outlasts the limit. Another starts halfway, perhaps in an old worker, and is owed its own."""

    def stopped(kind):
        return [f"{it} is not stopped" for it in s.ledger.live(kind) if it.started < halfway and not kind.endless]

    s.warm_up()
    s.last(s.event.limit / 2, since=max(it.started for kind in s.kinds for it in s.ledger.runs(kind)))
    halfway = time.monotonic()
    s.finish_one()
    s.expect(stopped)


def bad_node(damage, repair, s):
    def tried_n1(kind):
        tasks = items(f"task list --role {kind.name}")
        if not kind.self_contained and not any(it["node"] == "n1" and it["ended"] for it in tasks):
            yield "no start failed on n1"

    s.n1.shell(damage)
    s.start()
    s.expect(tried_n1)
    s.free_other_nodes()
    s.expect(s.running)
    s.expect_status(healthy=False, naming="n1")
    s.finish_one()
    s.expect(s.running)
    s.n1.shell(repair)
    mete("node reactivate n1")


def outage(damage, repair, s):
    """All nodes have the fault for a minute. The judge finds any waiting unit that fails."""
    s.warm_up()
    for node in s.cluster.nodes:
        node.shell(damage)
    since = time.monotonic()
    s.finish_one()
    s.expect_status(healthy=False, naming="cannot start")
    s.last(60, since=since)
    for node in s.cluster.nodes:
        node.shell(repair)


def reboot(s):
    s.warm_up()
    s.n1.stop()
    s.finish_one(unless=lambda kind: kind.needs_agent)
    s.last(5)
    s.n1.power_off()
    s.expect_status(healthy=False, naming="unreachable")
    s.n1.boot()


def clock_step(s):
    """All clocks jump past a drain's deadline and the time limits, and are then corrected."""

    def has_followed():
        return datetime.fromisoformat(items("usage report")[0]["until"]).timestamp() > time.time() + step - 60

    step = 45 * 60
    s.warm_up()
    mete("node drain n2 --deadline 20m --yes")
    set_clock_offset(step)
    wait_until(has_followed, "the cluster's time to follow")
    s.expect(s.running, s.judge.reports)
    mete("node drain n2 --cancel")
    s.finish_one()
    s.expect(s.running, s.judge.reports)
    set_clock_offset(0)
    s.expect_status(healthy=False, naming="clock")
    mete("admin clock sync --yes")


def long_shutdown(s):
    """The manual's procedure, with ten days between stop and start. Users' scripts keep waiting."""
    s.warm_up()
    for node in reversed(NODES):
        mete(f"node drain {node} --deadline 2s --yes")
    for node in NODES:
        mete(f"node drain {node} --wait --yes --timeout 2m")
    for daemon in [*s.cluster.frameworks, *s.cluster.nodes]:
        daemon.stop()
    s.expect_status(healthy=False, naming="batch")
    for node in s.cluster.nodes:
        node.power_off()
    for master in s.cluster.masters.values():
        master.stop()
    s.expect_status(healthy=False)
    set_clock_offset(10 * 86400)
    for master in s.cluster.masters.values():
        master.start()
    s.cluster.leader()
    elected = time.monotonic()
    for node in s.cluster.nodes:
        node.boot()
    s.last(25, since=elected)  # A new leader expires nothing in its first 15 s.
    for framework in s.cluster.frameworks:
        framework.start()
    for node in NODES:
        mete(f"node drain {node} --cancel")


def frozen_master(s):
    s.warm_up()
    master, frozen = s.cluster.leader().process, time.monotonic()
    master.send_signal(SIGSTOP)
    s.finish_one()
    s.expect_status(healthy=False)
    s.last(120, since=frozen)
    master.send_signal(SIGCONT)


def starved_masters(s):
    s.warm_up()
    with starved([it.process.pid for it in s.cluster.masters.values()], f"{s.cgroup}-masters"):
        since = time.monotonic()
        s.finish_one()
        s.expect_status(healthy=False)
        s.last(90, since=since)


def restore(s):
    """The manual's procedure. After the backup, a unit of each kind finishes. In arrays, one also starts and finishes."""
    s.warm_up()
    mete(f"admin snapshot save {ROOT}/backup")
    s.finish_one()
    s.expect(s.running)
    s.finish_one(unless=lambda kind: type(kind) is not Array, choose=max)
    s.expect(s.running, s.judge.reports)
    masters = list(s.cluster.masters.values())
    for master in masters:
        master.stop(SIGKILL)
        shutil.rmtree(ROOT / master.name)
    mete(f"admin snapshot restore {ROOT}/backup --state-dir {ROOT}/m1 --hold")
    masters[0].start()
    wait_until(lambda: all(it["state"] == "ready" for it in items("node list")), "the nodes to be back")
    for framework in s.cluster.frameworks:
        if framework.name in ("python", "rust"):
            framework.stop(SIGKILL)
            framework.start()
    s.expect_status(healthy=False, naming="batch")
    for framework in items("framework list"):
        mete(f"framework set {framework['id']} --revive")


HIDE_HOMES = f"mount -t tmpfs -o mode=755 empty {ROOT}/home", f"umount {ROOT}/home"
HIDE_USERS = "head -1 /etc/passwd >/run/passwd; mount --bind /run/passwd /etc/passwd", "umount /etc/passwd"

EVENTS = [
    Event("agent_restart", partial(restart, lambda it: (it.nodes[:1], "unreachable"), SIGTERM)),
    Event("stopped_agent", stopped_agent),
    Event("framework_restart", partial(restart, lambda it: (it.frameworks, "batch"), SIGKILL)),
    Event("leader_restart", partial(restart, lambda it: ([it.leader()], "master"), SIGKILL)),
    Event("upgrade", upgrade, release="earlier"),
    Event("drain", drain, interrupts=("n1",)),
    Event("preemption", preemption, interrupts=("n1",)),
    Event("suspension", suspension, interrupts=("n1",)),
    Event("chosen_suspension", chosen_suspension, interrupts=("n1",)),
    Event("time_limit", time_limit, interrupts=NODES, limit=120),
    Event("missing_mount", partial(bad_node, *HIDE_HOMES)),
    Event("missing_user", partial(bad_node, *HIDE_USERS)),
    Event("mount_outage", partial(outage, *HIDE_HOMES)),
    Event("user_outage", partial(outage, *HIDE_USERS)),
    Event("reboot", reboot, interrupts=("n1",)),
    Event("clock_step", clock_step),
    Event("long_shutdown", long_shutdown, interrupts=NODES),
    Event("frozen_master", frozen_master, masters=1),
    Event("starved_masters", starved_masters),
    Event("restore", restore, interrupts=NODES),
]
