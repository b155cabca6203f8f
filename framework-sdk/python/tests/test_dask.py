"""MeteCluster with real masters, agents and Dask workers."""

import asyncio
import contextlib
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import dask
import pages
import pytest
from distributed import Client, Event, Security
from tornado.iostream import IOStream, StreamClosedError

import mete
from mete.dask import MeteCluster, WorkerError
from mete.testing import Cluster, wait_until

TIMEOUT = 240
long = pytest.mark.long


def manager(cluster, n_workers=0, **options):
    defaults = {"memory": "400MiB", "claim_options": {"cpus": 0.5}, "death_timeout": TIMEOUT}
    return MeteCluster(n_workers, masters=cluster.address, credentials=cluster.credentials, **(defaults | options))


def tasks(cluster, name):
    return {task["task"] for task in cluster.json("task", "list") if task["framework"] == name and not task["ended"]}


def frameworks(cluster):
    return {it["name"] for it in cluster.json("framework", "list") if it["state"] != "torn_down"}


def until(condition, what):
    return wait_until(condition, what, timeout=TIMEOUT)


def restore(cluster, backup):
    cluster.kill("m1")
    shutil.rmtree(cluster._state / "m1")
    cluster.run("admin", "snapshot", "restore", backup, "--state-dir", cluster._state / "m1")
    cluster.restart("m1")


def test_computation_survives_the_reclaim_of_half_the_workers(cluster):
    # The grace outlasts the test, so only an early release lets the owner's job run.
    cluster.run("quota", "set", "batch", "--guarantee", "cpu=1", "--grace", "1h")
    with manager(cluster, 4) as dasks, Client(dasks) as client:
        client.wait_for_workers(4, TIMEOUT)
        first = dasks.observed
        # Every worker holds data that has no copy and cannot be computed again.
        parts = [client.scatter([range(n, 1000, 4)], workers=[name])[0] for n, name in enumerate(first)]
        sums = [client.submit(lambda part: Event("go").wait() * sum(part), part) for part in parts]
        until(lambda: all(client.processing().values()), "work on every worker")

        job = ["sh", "-c", "touch started; until [ -e stop ]; do sleep 0.2; done"]
        flags = ["--role=batch", "--cpus=1", "--memory=64MiB"]
        owner = cluster.spawn("mete", "run", *flags, "--", *job, cwd=cluster.directory)
        until((cluster.directory / "started").exists, "the owner's job")
        assert len(tasks(cluster, dasks.name) & first) == 2
        Event("go").set()
        assert client.submit(sum, sums).result(TIMEOUT) == sum(range(1000))

        (cluster.directory / "stop").touch()
        assert owner.wait(TIMEOUT) == 0
        client.wait_for_workers(4, TIMEOUT)
        assert "is reclaimed" in dasks.get_logs()["Cluster"]
    assert dasks.name not in frameworks(cluster)


def test_page(cluster):
    (block,) = pages.blocks("docs/develop/dask.md", "python")
    script = cluster.spawn(sys.executable, "-c", block.text, stdout=subprocess.PIPE)
    assert (script.communicate(timeout=TIMEOUT)[0], script.returncode) == ("328350\n", 0)


def test_workers_that_can_never_fit_fail_the_computation(cluster):
    with manager(cluster, 1, gpus=1) as dasks, Client(dasks) as client:
        with pytest.raises(WorkerError, match="(?i)can never run.*gpu"):
            client.wait_for_workers(1, TIMEOUT)
        with pytest.raises(WorkerError, match="can never run"):
            client.submit(sum, client.map(abs, range(20))).result(TIMEOUT)


def test_scheduler_refuses_clients_without_the_key(cluster):
    with manager(cluster) as dasks:
        other = Security.temporary()
        other.tls_ca_file = dasks.security.tls_ca_file
        plain = dasks.scheduler_address.replace("tls:", "tcp:")
        for address, security in [(plain, None), (dasks.scheduler_address, other)]:
            with pytest.raises((OSError, asyncio.TimeoutError)):
                Client(address, security=security, timeout=1)
        assert dasks.scheduler.http_server.address == "127.0.0.1"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
def test_dashboard_serves_only_its_owner(cluster):
    with manager(cluster) as dasks:
        page = f"http://127.0.0.1:{dasks.scheduler.http_server.port}/json/identity.json"
        fetch = ["curl", "-fsS", "--noproxy", "*", page]
        assert dasks.scheduler.id in subprocess.check_output(fetch, text=True)
        other = subprocess.run(fetch, user=65534, capture_output=True, check=False)
        assert (other.returncode != 0, other.stdout) == (True, b"")


def test_broken_connection_leaves_the_others_open(cluster):
    async def break_one_of_two(server_context, client_context):
        """Return whether the other connection is still open."""
        pairs = [socket.socketpair() for _ in range(2)]
        servers = [IOStream(it).start_tls(True, server_context) for it, _ in pairs]
        clients = [IOStream(it).start_tls(False, client_context) for _, it in pairs]
        broken, other, peer, other_peer = await asyncio.gather(*servers, *clients)
        peer.close()
        with contextlib.suppress(StreamClosedError):
            await broken.write(b"x")
        assert broken.closed()
        try:
            other.read_bytes(1)
            return not other.closed()
        finally:
            other.close()
            other_peer.close()

    def survives(security):
        contexts = security.get_listen_args("worker"), security.get_connection_args("worker")
        return asyncio.run(break_one_of_two(*(it["ssl_context"] for it in contexts)))

    preload = {"preload": "import os; os.environ['OWN'] = 'kept'", "preload_argv": [[]]}
    with manager(cluster, 1, worker_options=preload) as dasks, Client(dasks) as client:
        assert survives(dasks.security)
        assert client.submit(survives, dasks.security).result(TIMEOUT)
        assert client.submit(os.getenv, "OWN").result(TIMEOUT) == "kept"


def test_bad_arguments_leave_no_framework(cluster):
    before = frameworks(cluster)
    for options, error, text in [
        ({"memory": "16MiB"}, ValueError, "at least 128MiB"),
        ({"cores": 0.5}, ValueError, "cores"),
        ({"worker_options": {"name": "w"}}, ValueError, "name"),
        ({"role": "absent"}, mete.MeteError, "absent"),
        ({"scheduler_options": {"interface": "absent"}}, RuntimeError, "absent"),
    ]:
        with pytest.raises(error, match=text):
            manager(cluster, **options)
    assert frameworks(cluster) <= before


@long
@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"python": "/absent/python"}, "/absent/python"),
        ({"worker_options": {"preload": "absent"}}, "No module named 'absent'"),
    ],
    ids=["python", "preload"],
)
def test_workers_that_cannot_start_report_why(cluster, options, text):
    start = time.monotonic()
    with manager(cluster, 1, **options) as dasks, pytest.raises(WorkerError, match=text):
        dasks.wait_for_workers(1, 3 * TIMEOUT)
    assert time.monotonic() - start >= 1 + 2, "no backoff"


@long
def test_workers_that_fail_on_the_only_idle_node_wait_for_another(tmp_path):
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\ncase $PWD in */n1/*) exit 1; esac\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    with Cluster(agents=2, cpus=1, batch=True) as cluster:
        job = cluster.run("submit", "-q", "--constraint=node=n2", "--cpus=1", "--", "sleep", "infinity").stdout.strip()
        until(lambda: tasks(cluster, "batch"), "n2 to be busy")
        with manager(cluster, 1, python=python) as dasks, Client(dasks) as client:
            future = client.submit(abs, -42)
            until(lambda: "worker-3 on n1 ended" in dasks.get_logs()["Cluster"], "a fourth failure")
            cluster.run("cancel", job)
            assert future.result(TIMEOUT) == 42

        options = {"python": python, "claim_options": {"cpus": 0.5, "where": "node=n1"}}
        with manager(cluster, 1, **options) as dasks, pytest.raises(WorkerError, match="workers cannot start"):
            dasks.wait_for_workers(1, TIMEOUT)


@long
def test_workers_that_fail_on_three_nodes_do_not_wait_for_a_fourth():
    with Cluster(agents=4, cpus=1, batch=True) as cluster:
        cluster.run("submit", "--constraint=node=n4", "--cpus=1", "--", "sleep", "infinity")
        until(lambda: tasks(cluster, "batch"), "n4 to be busy")
        with manager(cluster, 1, python="/absent/python") as dasks:
            with pytest.raises(WorkerError, match="workers cannot start"):
                dasks.wait_for_workers(1, TIMEOUT)
            assert all(f" on {node} ended" in dasks.get_logs()["Cluster"] for node in ("n1", "n2", "n3"))


@long
def test_workers_that_never_connect_are_given_up(cluster):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        options = {"contact_address": f"tls://127.0.0.1:{silent.getsockname()[1]}"}
        with manager(cluster, 1, scheduler_options=options, death_timeout=1) as dasks:
            with pytest.raises(WorkerError, match=f"no connection to the scheduler at {options['contact_address']}"):
                dasks.wait_for_workers(1, TIMEOUT)
            until(lambda: "worker-0" not in tasks(cluster, dasks.name), "the kill")


@long
def test_asynchronous_cluster_adapts_from_and_to_zero(cluster):
    async def main():
        async with manager(cluster, asynchronous=True) as dasks, Client(dasks, asynchronous=True) as client:
            dasks.adapt(maximum_cores=1, interval="200ms")
            for number in (1, 2):
                future = client.submit(abs, -number)
                assert await future.result(TIMEOUT) == number
                future.release()
                await asyncio.to_thread(until, lambda: not (dasks.plan or tasks(cluster, dasks.name)), "no workers")

    asyncio.run(main())


@long
def test_options_reach_the_worker_and_scaling_down_keeps_data(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "input").write_text("7")
    with dask.config.set({"test.value": 5}):
        dasks = manager(cluster, cores=2, env={"COLOUR": "red"}, worker_options={"resources": {"disk": 1}})

    def look():
        return dict(os.environ), dask.config.get("test.value"), int(Path("input").read_text())

    with dasks, Client(dasks) as client:
        with pytest.raises(asyncio.TimeoutError, match="0 are requested"):
            client.wait_for_workers(1, 0.1)
        dasks.scale(cores=4)
        client.wait_for_workers(2, TIMEOUT)
        parts = [client.scatter(n, workers=[name]) for n, name in enumerate(dasks.observed)]
        dasks.scale(1)
        until(lambda: len(tasks(cluster, dasks.name)) == 1, "one worker")
        assert client.gather(parts) == [0, 1]

        client.restart(timeout=TIMEOUT)
        env, *values = client.submit(look, resources={"disk": 1}).result(TIMEOUT)
        assert (env["COLOUR"], *values) == ("red", 5, 7)
        ((address, worker),) = client.scheduler_info()["workers"].items()
        assert (worker["nthreads"], worker["memory_limit"]) == (2, 400 << 20)
        assert [it.rpartition(":")[2] for it in (address, worker["nanny"])] == env["METE_PORTS"].split(",")
        assert address in dasks.get_logs()

        cluster.run("framework", "rm", dasks.name, "--yes")
        with pytest.raises(WorkerError, match="has ended"):
            client.wait_for_workers(2, TIMEOUT)


@long
def test_leader_failure_drain_and_lost_worker():
    with Cluster(masters=3) as cluster, manager(cluster, 1) as dasks, Client(dasks) as client:
        client.wait_for_workers(1, TIMEOUT)
        data = client.scatter(42)
        cluster.kill_leader()
        cluster.leader()

        # The only worker keeps its data until a replacement has somewhere to run.
        cluster.run("node", "drain", "n1", "--deadline=1h")
        until(lambda: "workers wait" in dasks.get_logs()["Cluster"].partition("is reclaimed")[2], "the notice")
        cluster.add_agent()
        until(lambda: tasks(cluster, dasks.name) == {"worker-1"}, "the move")
        assert data.result(TIMEOUT) == 42

        cluster.run("task", "kill", f"{dasks.name}/worker-1")
        until(lambda: dasks.observed == {"worker-2"}, "the replacement")


@long
def test_restore_keeps_earlier_workers_and_replaces_later_ones():
    with Cluster(cpus=2, memory="2GiB") as cluster, manager(cluster, 1) as dasks, Client(dasks) as client:
        client.wait_for_workers(1, TIMEOUT)
        data = client.scatter(42)
        cluster.run("admin", "snapshot", "save", "backup")
        dasks.scale(2)
        with manager(cluster, 1) as later:
            client.wait_for_workers(2, TIMEOUT)
            later.wait_for_workers(1, TIMEOUT)

            restore(cluster, "backup")
            until(lambda: dasks.observed == {"worker-0", "worker-2"}, "the later worker's replacement")
            until(lambda: later.observed == {"worker-1"}, "the later cluster's replacement")
        assert data.result(TIMEOUT) == 42
        assert tasks(cluster, dasks.name) == {"worker-0", "worker-2"}
        dasks.close()
        assert not frameworks(cluster)


@long
def test_reconnection_waits_for_a_master(monkeypatch):
    monkeypatch.setattr("mete.dask._cluster.CONNECT_TIMEOUT", 5)
    with Cluster() as cluster, manager(cluster) as dasks:
        start = mete.start

        def start_without_a_master(*args, **options):
            monkeypatch.setattr(mete, "start", start)
            cluster.kill("m1")
            return start(*args, **options)

        monkeypatch.setattr(mete, "start", start_without_a_master)
        cluster.run("admin", "snapshot", "save", "backup")
        restore(cluster, "backup")
        until(lambda: "cannot reconnect yet" in dasks.get_logs()["Cluster"], "a failed attempt")
        cluster.restart("m1")
        dasks.scale(1)
        dasks.wait_for_workers(1, TIMEOUT)


@long
def test_reconnection_waits_for_a_role_that_the_backup_lacks():
    with Cluster() as cluster:
        cluster.run("admin", "snapshot", "save", "backup")
        cluster.run("quota", "set", "ml")
        with manager(cluster, role="ml") as dasks, Client(dasks) as client:
            restore(cluster, "backup")
            with pytest.raises(WorkerError, match="cannot reconnect.*'ml'"):
                client.submit(abs, -42).result(TIMEOUT)
            cluster.run("quota", "set", "ml")
            dasks.scale(1)
            until(lambda: dasks.observed, "a worker")
            assert client.submit(abs, -7).result(TIMEOUT) == 7


@long
def test_second_restore_of_a_backup():
    with Cluster(cpus=2, batch=True) as cluster, manager(cluster, 1) as dasks:
        dasks.wait_for_workers(1, TIMEOUT)
        cluster.run("admin", "snapshot", "save", "backup")
        for _ in range(2):
            restore(cluster, "backup")
            earlier = dasks.observed
            dasks.scale(len(earlier) + 1)
            until(lambda earlier=earlier: dasks.observed - earlier, "a new worker")
            cluster.run("submit", "--wait", "--cpus=0.1", "--", "true")
            dasks.scale(1)
            until(lambda: len(dasks.observed) == 1, "its retirement")


@long
@pytest.mark.parametrize(
    ("end", "failover_timeout"), [("os.kill(os.getpid(), 9)", 20), ("pass", 3600)], ids=["killed", "exits"]
)
def test_ended_client_leaves_nothing(cluster, end, failover_timeout):
    program = f"""import os, mete.dask
dasks = mete.dask.MeteCluster(1, memory="400MiB", failover_timeout={failover_timeout})
dasks.wait_for_workers(1)
print(dasks.name, flush=True)
{end}"""
    script = cluster.spawn(sys.executable, "-c", program, stdout=subprocess.PIPE)
    (name,) = script.communicate(timeout=TIMEOUT)[0].split()
    until(lambda: not tasks(cluster, name) and name not in frameworks(cluster), "the end of the framework")


@long
def test_idle_timeout_closes_the_cluster(cluster):
    dasks = manager(cluster, scheduler_options={"idle_timeout": "5s"})
    until(lambda: dasks.name not in frameworks(cluster), "the end of the framework")
    dasks.close()


@long
def test_secure_cluster_runs_workers_and_returns_their_stderr():
    # Tasks run as another user there, who may have no access to this interpreter.
    with Cluster(secure=True) as cluster, manager(cluster, 1, python="/bin/sh") as dasks:
        with pytest.raises(WorkerError, match="(?i)syntax error"):
            dasks.wait_for_workers(1, TIMEOUT)
        assert "workers cannot start" in dasks.get_logs()["Cluster"]


@long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a network namespace")
def test_scheduler_listens_where_nodes_reach_it_although_the_master_is_on_loopback():
    program = """import mete.dask, mete.testing
with mete.testing.Cluster(agents=0) as cluster:
    cluster.add_agent("--listen=192.0.2.1:20000", "--insecure")
    with mete.dask.MeteCluster(1, memory="400MiB", masters=cluster.address) as dasks:
        dasks.wait_for_workers(1)
        for address in (dasks.scheduler_address, *dasks.scheduler_info["workers"], dasks.dashboard_link):
            print(address.rpartition(":")[0])"""
    network = 'ip link set lo up && ip address add 192.0.2.1 dev lo && exec "$@"'
    command = ["unshare", "--net", "sh", "-c", network, "sh", sys.executable, "-c", program]
    printed = subprocess.check_output(command, text=True, timeout=TIMEOUT)
    assert printed.split() == ["tls://192.0.2.1", "tls://192.0.2.1", "http://127.0.0.1"]


@long
def test_workers_import_the_clients_modules_or_report_why_not(cluster, tmp_path, monkeypatch):
    for name in ("helper", "removed_helper"):
        (tmp_path / f"{name}.py").write_text("def answer(): return 42")
    monkeypatch.syspath_prepend(tmp_path)
    helper, removed = __import__("helper"), __import__("removed_helper")
    os.remove(removed.__file__)
    with manager(cluster, 1) as dasks, Client(dasks) as client:
        assert client.submit(helper.answer).result(TIMEOUT) == 42
        future = client.submit(removed.answer)
        until(lambda: "worker-0" not in dasks.plan, "the worker's end")
        future.cancel()
        log = dasks.get_logs(workers=False)["Cluster"]
        assert "ended: exit code 0" in log
        assert "No module named 'removed_helper'" in log
