"""What a task learns of its own end."""

import os
import sys
import time

import pytest

import mete
from mete.admin import Admin
from mete.batch import Batch
from mete.testing import Cluster, wait_until


class Watcher:
    """A job that keeps copying one of its notice files."""

    def __init__(self, cluster, variable, **options):
        self.copy = cluster.directory / os.urandom(4).hex()
        script = f'while :; do cat "${variable}" >$0.new; mv $0.new $0; sleep 0.1; done 2>/dev/null'
        self.job = Batch(cluster.masters).submit(["sh", "-c", script, self.copy], **options)
        wait_until(self.copy.exists, "the job's start")

    def expect(self, at=None, *words):
        def matches():
            seen = self.copy.read_text().split()
            return seen and abs(int(seen[0]) - at) < 30 and seen[1:] == list(words) if at else not seen

        wait_until(matches, f"the notice {at} {words}")


@pytest.mark.parametrize("options", [{}, {"array": "0-0", "reuse": 1}], ids=["job", "reuse"])
def test_deadline_follows_limit(cluster, options):
    watcher = Watcher(cluster, "METE_DEADLINE_FILE", time_limit="1h", **options)
    started, number = time.time(), watcher.job.id.rpartition("-")[2]
    watcher.expect(started + 3600)
    for limit, deadline in [("120", started + 7200), ("UNLIMITED", None), ("30", started + 1800)]:
        cluster.run("slurm", "scontrol", "update", f"JobId={number}", f"TimeLimit={limit}")
        watcher.expect(deadline)
    watcher.job.cancel()


def test_deadline_precedes_command(cluster):
    Batch().submit(["sh", "-c", 'read at <"$METE_DEADLINE_FILE"'], time_limit="1h", array="1-20").wait(120)


def test_preemption_is_withdrawn():
    with Cluster(batch=True, roles=["owner"]) as cluster:
        watcher = Watcher(cluster, "METE_RECLAIM_FILE", cpus=1)
        cluster.run("quota", "set", "owner", "--guarantee=cpu=1", "--grace=1h")
        owner = Batch(cluster.masters).submit(["true"], cpus=1, role="owner")
        watcher.expect(time.time() + 3600, "R1")
        owner.cancel()
        watcher.expect(None)


def test_python_reads_notices(cluster):
    assert (mete.deadline(), mete.reclaim_notice()) == (None, None)
    script = """if True:
        import mete, mete.testing, time
        print(round((mete.deadline() - time.time()) / 3600), mete.reclaim_notice())
        notice = mete.testing.wait_until(mete.reclaim_notice)
        print(round((notice.time - time.time()) / 3600), notice.cause)
    """
    lines = Batch().submit([sys.executable, "-uc", script], time_limit="2h").follow()
    assert next(lines) == "2 None"
    Admin().drain("n1", deadline="1h")
    try:
        assert list(lines) == ["1 DRAIN"]
    finally:
        Admin().cancel_drain("n1")


@pytest.mark.long
def test_notice_survives_restarts():
    with Cluster(masters=3, batch=True) as cluster:
        watcher = Watcher(cluster, "METE_RECLAIM_FILE")
        cluster.kill("batch")
        cluster.kill("n1")
        cluster.run("node", "drain", "n1", "--deadline=1h")
        eviction = time.time() + 3600
        cluster.restart(cluster.kill_leader())
        cluster.restart("n1")
        watcher.expect(eviction, "DRAIN")

        cluster.restart(cluster.kill_leader())
        cluster.run("node", "drain", "n1", "--deadline=30m")
        watcher.expect(eviction - 1800, "DRAIN")

        cluster.kill("n1")
        Admin(cluster.masters).cancel_drain("n1")
        cluster.restart("n1")
        watcher.expect(None)


@pytest.mark.long
def test_reused_executor_retires():
    with Cluster(batch=True) as cluster:
        # The first element ends while the framework is down.
        script = """echo $METE_INDEX >>starts; mkdir first || exit 0
            until [ -e "$METE_RECLAIM_FILE" ]; do sleep 0.1; done; touch end"""
        job = Batch(cluster.masters).submit(["sh", "-c", script], array="0-2", reuse=1, cwd=cluster.directory)
        wait_until((cluster.directory / "first").exists, "the first element")
        cluster.kill("batch")
        cluster.add_agent()
        cluster.run("node", "drain", "n1", "--deadline=1h")
        wait_until((cluster.directory / "end").exists, "the notice")
        cluster.restart("batch")
        job.wait(120)
        assert [it.node for it in job.elements()][1:] == ["n2", "n2"]
        assert (cluster.directory / "starts").read_text().split() == ["0", "1", "2"]


@pytest.mark.long
def test_session_executor_retires(cluster):
    program = """echo '{"ready":true}'; while read -r _; do echo >>starts; sleep 3; echo '{"ok":true}'; done"""
    (cluster.directory / "inputs.jsonl").write_text("1\n" * 5)
    session = cluster.run("batch", "session", "start", "s", "--max=1", "--", "sh", "-c", program)
    cluster.run("batch", "set", session.stdout.strip(), "--time=8s")
    job = cluster.run("submit", "--session", session.stdout.strip(), "inputs.jsonl")
    Batch().job(job.stdout.strip()).wait(120)
    assert (cluster.directory / "starts").read_text() == "\n" * 5
