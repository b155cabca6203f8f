"""Frameworks under failures of real masters and agents."""

import os
import shutil
import signal
import sys
from contextlib import closing
from pathlib import Path

import pytest
from recorder import Recorder, running, small

import mete
from mete._connection import Connection
from mete.admin.v1 import admin_pb2
from mete.testing import Cluster, wait_until

HELLO = Path(__file__).parents[1] / "examples/hello.py"


def test_hello_survives_a_leader_kill_and_its_own():
    assert len(HELLO.read_text().splitlines()) <= 30
    # The agent has room for one task. Each waits until the test lets it end.
    with Cluster(masters=3, cpus=1) as cluster:
        script = (
            "cd $0; echo $METE_TASK >> started; until [ -e $METE_TASK ]; do sleep 0.05; done; echo $METE_TASK >> ended"
        )
        command = (sys.executable, HELLO, "sh", "-c", script, cluster.directory)

        def lines(name, count):
            path = cluster.directory / name
            wait_until(lambda: path.exists() and len(path.read_text().split()) >= count, f"{count} tasks {name}")
            return path.read_text().split()

        def finish(number):
            (cluster.directory / lines("started", number)[-1]).touch()
            lines("ended", number)

        # It knows only the leader, and must learn the others from it.
        hello = cluster.spawn(*command, env={"METE_MASTER": cluster.masters[int(cluster.leader()[1:]) - 1]})
        lines("started", 1)
        cluster.kill_leader()
        finish(1)
        lines("started", 2)
        hello.kill()
        finish(2)
        hello = cluster.spawn(*command)
        finish(3)
        assert hello.wait(120) == 0
        assert lines("started", 3) == lines("ended", 3)
        assert len(set(lines("ended", 3))) == len(lines("ended", 3)) == 3


@pytest.mark.long
def test_leaves_a_hung_leader_and_applies_a_call_once():
    recorder = Recorder()
    with Cluster(masters=3) as cluster, running(recorder, masters=cluster.masters) as session:
        session.want("c", small())
        recorder.reached("running")
        leader_first = session.masters
        cluster._daemons[cluster.leader()].send_signal(signal.SIGSTOP)
        session.store.write({"once": "1"}, expected={"once": 0})
        session.want_more("c")
        recorder.reached("running", 2)
        assert recorder.connections > 1 and session.claims["c"].launched == 2
        with closing(Connection(leader_first, timeout=120)) as connection:
            assert connection.call(admin_pb2.GetRaftRequest(), admin_pb2.GetRaftResponse).voters == 3


@pytest.mark.long
def test_replaces_a_run_on_an_unreachable_agent():
    class Replacing(Recorder):
        def replaceable(self, session, runs):
            session.want_more("c", len(runs))

        def offers(self, session, offers):
            for slot in offers:
                slot.launch(self.task, replaces=next((run for run in session.runs if run.replaceable), None))

    recorder = Replacing(mete.Task("t", ["sleep", "600"], replace_after=1))
    cluster = Cluster(agents=2, settings={"liveness.silence": "6s"})
    with cluster, running(recorder, masters=cluster.masters) as session:
        session.want("c", small())
        old = recorder.reached("running")[0].run
        cluster.kill(old.node)
        assert recorder.reached("running", 2)[1].run.replaces == old
        assert session.runs[0].agent_condition == "unreachable"
        cluster.restart(old.node)
        [end] = recorder.reached("killed")
        assert (end.run, end.reason) == (old, "REPLACED")


@pytest.mark.long
def test_outage_then_restore():
    with Cluster(agents=0) as cluster, running(Recorder(), masters=cluster.masters) as session:
        cluster.run("admin", "snapshot", "save", "backup")
        with mete.start(Recorder(), name="impatient", role="dev", masters=cluster.masters) as impatient:
            cluster.kill("m1")
            with pytest.raises(mete.UnavailableError):
                impatient.teardown(timeout=0.1)
        with pytest.raises(mete.UnavailableError, match=cluster.address):
            mete.run(Recorder(), name="late", role="dev", masters=cluster.masters, connect_timeout=1)
        shutil.rmtree(cluster._state / "m1")
        cluster.run("admin", "snapshot", "restore", "backup", "--state-dir", cluster._state / "m1")
        cluster.restart("m1")
        with pytest.raises(mete.RestoredError):
            session.wait(120)


@pytest.mark.long
def test_framework_with_earlier_release():
    binary = os.environ.get("METE_EARLIER") or pytest.skip("METE_EARLIER is not set")
    with (
        Cluster(agents=0, binary=binary) as cluster,
        mete.start(Recorder(), name="new", role="dev", masters=cluster.masters),
    ):
        assert cluster.json("framework", "show", "new")[0]["state"] == "connected"
