"""Workers retire before they are stopped, and their clients wait out passing failures."""

import asyncio
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import BrokenExecutor, ThreadPoolExecutor

import pytest
from distributed import Client

from mete.admin import Admin
from mete.batch import Batch, Executor
from mete.dask import MeteCluster, WorkerError
from mete.testing import Cluster, wait_until

TIMEOUT = 120
long = pytest.mark.long


@pytest.fixture
def cluster():
    with Cluster(batch=True, memory="2GiB") as cluster:
        yield cluster


@pytest.fixture
def new_pool(cluster):
    """Kills its pools at the end, so that a failed test does not wait for their calls."""
    pools = []

    def create(size=1, **options):
        pools.append(Executor(size, cwd=cluster.directory, **options))
        return pools[-1]

    yield create
    for pool in pools:
        pool.kill_workers()


def wait_for_no_jobs():
    wait_until(lambda: not Batch().jobs(state=["pending", "running"]), "the workers' end")


def python_unless(cluster, condition):
    path = cluster.directory / "python"
    path.write_text(f'#!/bin/sh\nif {condition}; then exit 127; fi\nexec {sys.executable} "$@"\n')
    path.chmod(0o755)
    return path


@pytest.mark.parametrize("reaction", ["exit", pytest.param("return", marks=long), pytest.param("asyncio", marks=long)])
def test_evicted_call_repeats(cluster, new_pool, reaction):
    mark = cluster.directory / "mark"

    async def wait_in_loop():
        stopped = asyncio.Event()
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
        mark.touch()
        await stopped.wait()

    def train():
        if mark.exists():
            return "trained"
        if reaction == "asyncio":
            return asyncio.run(wait_in_loop())
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0) if reaction == "exit" else None)
        mark.touch()
        return signal.pause()

    future = new_pool().submit(train)
    wait_until(mark.exists, "the call's start")
    cluster.add_agent()
    Admin().drain("n1", deadline=1)
    assert (future.exception(TIMEOUT) or future.result()) == "trained"


def test_drained_workers_retire(cluster, new_pool):
    busy, idle = new_pool(), new_pool()
    idle.submit(int).result()
    first = busy.submit(os.system, 'mkdir once && until [ -e "$METE_RECLAIM_FILE" ]; do sleep 0.05; done')
    second = busy.submit(os.getenv, "METE_GRANT_FILE")
    wait_until((cluster.directory / "once").exists, "the call's start")
    cluster.add_agent()
    Admin().drain("n1", deadline="1h")
    Admin().wait_drained("n1", timeout=40)
    assert first.result() == 0 and "/n2/" in second.result(TIMEOUT)


def test_avoids_bad_node(cluster, new_pool, caplog):
    cluster.add_agent()
    # Whichever node gets the first worker is the bad one.
    is_bad = 'node=${METE_GRANT_FILE%/tasks/*}; [ -e bad ] || echo $node >bad; grep -qx "$node" bad'
    pool = new_pool(python=python_unless(cluster, is_bad))
    assert list(pool.map(abs, [-1, -2], timeout=TIMEOUT)) == [1, 2]
    (failed,) = Batch().jobs(state="failed")
    assert f"on {Batch().job(failed.job).elements()[0].node} ended" in caplog.text


def test_exit_is_no_kill(new_pool):
    assert new_pool().submit(os._exit, 0).exception().code == "EXIT_CODE"


def test_worker_starts_at_exit(cluster):
    script = "import mete.batch as b; b.Executor(1).submit(abs, -7).add_done_callback(lambda it: print(it.result()))"
    child = cluster.spawn(sys.executable, "-c", script, stdout=subprocess.PIPE)
    assert (child.communicate(timeout=TIMEOUT)[0], child.returncode) == ("7\n", 0)


@long
def test_retires_before_limit(cluster, new_pool):
    calls = ["echo >>starts; sleep 3"] * 6
    assert list(new_pool(time_limit=10).map(os.system, calls, timeout=TIMEOUT)) == [0] * 6
    assert (cluster.directory / "starts").read_text() == "\n" * 6


@long
def test_call_gets_whole_limit(new_pool):
    pool = new_pool(time_limit=12)
    *_, fits, too_long = (pool.submit(time.sleep, it) for it in (1, 1, 1, 1, 1, 8, 99))
    assert (fits.exception(TIMEOUT), too_long.exception(TIMEOUT).code) == (None, "TIME_LIMIT")


@long
def test_pool_outlasts_failures(cluster, new_pool, caplog):
    broken = cluster.directory / "broken"
    pool = new_pool(batch=Batch(timeout=3), idle_timeout=0.1, python=python_unless(cluster, "[ -e broken ]"))
    pool.submit(int).result()

    def limit(cpus):
        return lambda: cluster.run("quota", "set", "batch", f"--limit=cpu={cpus}")

    for fail, warning, repair in [
        (lambda: cluster.kill("batch"), "waits for a worker", lambda: cluster.restart("batch")),
        (limit(0), "QUOTA_LIMIT", limit(1)),
        (broken.touch, "INFEASIBLE", broken.unlink),
    ]:
        wait_for_no_jobs()
        fail()
        future = pool.submit(int)
        wait_until(lambda text=warning: text in caplog.text, warning)
        repair()
        assert future.result(TIMEOUT) == 0


@long
def test_start_timeout_ends_retries(cluster, new_pool):
    pool = new_pool(idle_timeout=0.1, start_timeout=8, python=python_unless(cluster, "! mkdir once"))
    pool.submit(int).result()
    wait_for_no_jobs()
    with pytest.raises(BrokenExecutor, match="on n1.*127"):
        pool.submit(int).result(TIMEOUT)


@long
def test_follow_waits_for_agent(cluster, caplog):
    script = "echo a; until [ -e go ]; do sleep 0.05; done; echo b"
    lines = Batch().submit(["sh", "-c", script], cwd=cluster.directory).follow()
    assert next(lines) == "a"
    cluster.kill("n1")
    (cluster.directory / "go").touch()
    with ThreadPoolExecutor() as threads:
        rest = threads.submit(list, lines)
        wait_until(lambda: "waiting for the agent" in caplog.text or rest.done(), "the warning")
        cluster.restart("n1")
        assert rest.result() == ["b"]


def dask_cluster(workers, **options):
    return MeteCluster(workers, memory="400MiB", claim_options={"cpus": 0.5}, **options)


@long
@pytest.mark.parametrize("workers", [1, 2], ids=["room", "full"])
def test_dask_outlives_limit(cluster, workers):
    with dask_cluster(workers, task_options={"time_limit": 105}) as dasks, Client(dasks) as client:
        client.wait_for_workers(workers, TIMEOUT)
        # The cluster object learns of workers after the client.
        wait_until(lambda: len(dasks.observed) == workers, "the workers' names")
        first = dasks.observed
        parts = [client.scatter(n, workers=[name]) for n, name in enumerate(first)]
        if workers == 1:
            until_late = 'sleep $(($(cat "$METE_DEADLINE_FILE") - $(date +%s) - 10))'
            assert client.submit(os.system, f"mkdir {cluster.directory}/once && {until_late}").result(TIMEOUT) == 0
        wait_until(lambda: not first & dasks.observed, "the workers' end", timeout=TIMEOUT)
        assert client.gather(parts) == list(range(workers))


@long
def test_dask_outlasts_quota(cluster):
    with dask_cluster(1, start_timeout=15) as dasks, Client(dasks) as client:

        def submit_without_quota():
            dasks.scale(0)
            wait_until(lambda: not dasks.observed, "the worker's end")
            cluster.run("quota", "set", "dev", "--limit=cpu=0")
            dasks.scale(1)
            return client.submit(int, pure=False)

        client.wait_for_workers(1, TIMEOUT)
        future = submit_without_quota()
        wait_until(lambda: "can never run" in dasks.get_logs(workers=False)["Cluster"], "the warning")
        cluster.run("quota", "set", "dev", "--limit=cpu=1")
        assert future.result(TIMEOUT) == 0
        with pytest.raises(WorkerError, match="can never run"):
            submit_without_quota().result(TIMEOUT)


@long
def test_dask_inherits_variables(cluster, monkeypatch):
    monkeypatch.setenv("USER", "tester")
    names = ["PATH", "HOME", "USER"]
    with dask_cluster(1) as dasks, Client(dasks) as client:
        assert client.gather(client.map(os.getenv, names)) == list(map(os.getenv, names))
