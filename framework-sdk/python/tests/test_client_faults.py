"""The admin and batch clients and the executor while daemons fail, and in a secure cluster."""

import os
import shutil
import socket
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import cloudpickle
import pytest

import mete
from mete.admin import Admin
from mete.admin.v1 import admin_pb2
from mete.batch import Batch, Executor
from mete.testing import Cluster, wait_until

pytestmark = pytest.mark.long


def bare_python(home):
    """Executor options for a copy of Python that any user can run, with only cloudpickle."""
    stdlib = Path(sysconfig.get_path("stdlib"))
    copy = home / stdlib.parent.name / stdlib.name
    shutil.copytree(stdlib, copy, ignore=shutil.ignore_patterns("*-packages", "test", "config-*", "__pycache__"))
    shutil.copytree(Path(cloudpickle.__file__).parent, copy / "cloudpickle")
    for library in stdlib.parent.glob("libpython*.so.*"):
        shutil.copy(library, home)
    env = {"PYTHONHOME": str(home), "LD_LIBRARY_PATH": str(home)}
    return {"python": shutil.copy(sys.executable, home), "env": env, "cwd": home}


@pytest.mark.parametrize("secure", [False, True])
def test_clients_survive_the_loss_of_every_daemon(secure, capfd):
    with ThreadPoolExecutor() as threads, Cluster(masters=3, cpus=2, batch=True, secure=secure) as cluster:
        home, access = cluster.directory, {"credentials": cluster.credentials, "timeout": 120}
        admin, batch = Admin(cluster.masters, **access), Batch(cluster.masters, **access)
        events, roles = admin.events(timeout=300), admin.watch("role", prefix="r", timeout=300)
        names = (it.object for it in events if it.kind == "role_set")
        gate = "until [ -e go ]; do sleep 0.05; done"
        job = batch.submit(["sh", "-c", f"echo a; {gate}; echo b"], cwd=home)
        ended, lines = threads.submit(job.wait, 300), job.follow()
        assert next(lines) == "a"
        pool = Executor(1, batch=batch, **bare_python(home))
        results = pool.map(os.system, [f"echo private-payload >> runs; {gate}"], timeout=300)
        wait_until((home / "runs").exists, "the call's start")

        for role in ("r1", "r2", "r3"):
            leader = cluster.kill_leader()
            admin.set_quota(role)
            assert next(roles).key == role and next(names).endswith(role)
            cluster.restart(leader)
        cluster.kill("batch")
        late = threads.submit(batch.submit, ["true"], cwd=home)
        cluster.restart("n1")
        cluster.restart("batch")
        (home / "go").touch()
        assert "fork()" not in capfd.readouterr().err, "gRPC's fork handlers can crash the child"

        assert list(results) == [0] and list(lines) == ["b"]
        assert ended.result().completed == late.result().wait().completed == 1
        pool.shutdown()
        assert (home / "runs").read_text() == "private-payload\n"
        assert (
            "private-payload"
            not in batch.job(next(it.job for it in batch.jobs() if it.job.startswith("executor"))).logs()
            + cluster.logs()
        )
        assert len(batch.jobs()) == len(batch.jobs(state="completed", user="tester" if secure else "")) == 3
        if secure:
            cluster.run("access", "grant", "user", "--user", "other")
            cluster._join(home / "other", ["user", "--name", "other"])
            theirs = Batch(cluster.masters, credentials=home / "other").job(job.id)
            assert theirs.status().redacted
            for forbidden in (theirs.logs, theirs.requeue):
                with pytest.raises(mete.DeniedError):
                    forbidden()


def test_watch_lists_again_when_changes_are_no_longer_kept():
    with Cluster(agents=0, roles=["old"], settings={"changes.most": 10_000}) as cluster:
        admin = Admin(cluster.masters)
        roles, events = admin.watch("role", prefix="o", existing=False, timeout=120), admin.events(timeout=120)
        admin.remove_role("old")
        admin.set_quota("other")
        for weight in range(1, 23):
            many = [{"path": f"r{it}", "quota": {"weight_milli": weight}} for it in range(500)]
            admin.call(admin_pb2.ChangeRolesRequest(roles=many), admin_pb2.ChangeRolesResponse)
        assert [(it.key, it.removed) for it in (next(roles), next(roles))] == [("old", True), ("other", False)]
        with pytest.raises(mete.MeteError, match="COMPACTED"):
            next(events)


@pytest.mark.filterwarnings("ignore:node n1 is unreachable")
def test_call_moves_away_from_an_unreachable_node(monkeypatch):
    monkeypatch.setattr("mete.batch._worker.LEASE", 15)
    with Cluster(batch=True) as cluster, Executor(1, batch=Batch(cluster.masters), cwd=cluster.directory) as pool:
        future = pool.submit(os.system, "if mkdir first; then sleep 300; exit 1; fi")
        wait_until((cluster.directory / "first").exists, "the call's start")
        host, port = Admin(cluster.masters).node("n1").node_address.split(":")
        cluster.kill("n1")
        # With its backlog full, the port answers as little as a host that is down.
        with socket.create_server((host, int(port)), backlog=0), socket.create_connection((host, int(port))):
            cluster.add_agent()
            assert future.result() == 0


def test_call_outlasts_a_stopped_agent(monkeypatch):
    monkeypatch.setattr("mete.batch._worker.LEASE", 10)
    with Cluster(batch=True) as cluster, Executor(1, batch=Batch(cluster.masters), cwd=cluster.directory) as pool:
        future = pool.submit(os.system, "mkdir first && until [ -e go ]; do sleep 0.1; done")
        wait_until((cluster.directory / "first").exists, "the call's start")
        job = Batch(cluster.masters).job("1")
        cluster.kill("n1")
        # That takes longer than the lease.
        wait_until(lambda: job.why().code == "NODE_UNREACHABLE", "the node to be unreachable")
        with pytest.warns(UserWarning, match="unknown whether the job still runs"):
            assert job.state() == "running"
        cluster.restart("n1")
        (cluster.directory / "go").touch()
        assert future.result() == 0


def test_clients_with_earlier_release():
    binary = os.environ.get("METE_EARLIER") or pytest.skip("METE_EARLIER is not set")
    with Cluster(agents=0, batch=True, roles=["etl", "etl-prod"], binary=binary) as cluster:
        cluster.binary = os.environ["METE_BINARY"]
        cluster.add_agent()
        assert [it.path for it in Admin(cluster.masters).roles(name="etl")] == ["etl"]
        with Executor(batch=Batch(cluster.masters)) as pool:
            assert pool.submit(abs, -1).result() == 1
