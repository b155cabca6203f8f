"""Tests that take `new_pool` also run on `ProcessPoolExecutor`, which is the reference."""

import functools
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import threading
from concurrent import futures

import pytest

from mete import UnavailableError
from mete.admin import Admin
from mete.batch import Batch, Executor, Job, WorkerLostError
from mete.testing import wait_until


@pytest.fixture(params=["mete", "reference"])
def new_pool(request, cluster):
    spawn = multiprocessing.get_context("spawn")
    yield Executor if request.param == "mete" else functools.partial(futures.ProcessPoolExecutor, mp_context=spawn)
    wait_for_no_jobs()


def wait_for_no_jobs():
    wait_until(lambda: not Batch().jobs(state=["pending", "running"]), "the workers' end")


def block(pool, gate):
    """Starts a call that runs until the file `gate` is removed."""
    future = pool.submit(os.system, f"touch {gate}; timeout 200 sh -c 'while [ -e {gate} ]; do sleep 0.05; done'")
    wait_until(gate.exists, "the call's start")
    return future


def test_results_and_exceptions(new_pool):
    with new_pool(2, initializer=os.chdir, initargs=["/usr"]) as pool:
        assert pool.submit(dict, fn=1, self=2).result() == {"fn": 1, "self": 2}
        assert pool.submit(os.getcwd).result() == "/usr"
        assert list(pool.map(pow, range(10), range(99), chunksize=3)) == [it**it for it in range(10)]
        large = os.urandom(8 << 20)
        assert pool.submit(bytes, large).result() == large
        raised = pool.submit(os.makedirs, "/usr").exception()
        assert isinstance(raised, FileExistsError) and "in makedirs" in str(raised.__cause__)
        assert pool.submit(sys.exit, 3).exception().code == 3
        for unpicklable in (pool.submit(id, threading.Lock()), pool.submit(threading.Lock)):
            assert "cannot pickle" in str(unpicklable.exception())
        with pytest.raises(ValueError, match="chunksize"):
            pool.map(abs, [], chunksize=0)
    with pytest.raises(RuntimeError, match="after shutdown"):
        pool.submit(int)


def test_limit_cancellation_and_shutdown(new_pool, tmp_path):
    pool = new_pool(2)
    running = [block(pool, tmp_path / name) for name in "ab"]
    try:
        queued = [pool.submit(int) for _ in range(20)]
        with pytest.raises(futures.TimeoutError):
            next(pool.map(abs, [1], timeout=0.5))
        assert len(Batch().jobs(state=["pending", "running"])) <= 2
        assert queued[-1].cancel() and not running[0].cancel()
        pool.shutdown(wait=False, cancel_futures=True)
        wait_until(queued[-2].cancelled, "the cancellation")
    finally:
        for gate in tmp_path.iterdir():
            gate.unlink()
    assert [it.result() for it in running] == [0, 0]


def test_failed_initializer_breaks_the_pool(new_pool):
    with new_pool(1, initializer=int, initargs=["x"]) as pool:
        assert isinstance(pool.submit(int).exception(), futures.BrokenExecutor)
        with pytest.raises(futures.BrokenExecutor):
            pool.submit(int)


def test_script_finishes_its_calls_at_exit(cluster):
    script = """if True:
        from mete.batch import Executor
        class Point: x = 2
        def scale(factor): return lambda: (Point(), factor * Point.x)
        pool = Executor()
        assert isinstance(pool.submit(scale(1)).result()[0], Point)
        pool.submit(scale(21)).add_done_callback(lambda it: print(it.result()[1]))
    """
    assert cluster.spawn(sys.executable, "-c", script, stdout=subprocess.PIPE).communicate()[0] == "42\n"
    assert Batch().jobs()[0].completed == 1


def test_calls_see_the_globals_of_the_initializer(cluster):
    script = {"__name__": "script"}
    exec("n = 0\ndef load(): global n; n = 40\ndef count(_): global n; n += 1; return n", script)  # noqa: S102
    with Executor(1, initializer=script["load"]) as pool:
        assert list(pool.map(script["count"], "ab")) == [41, 42]


def test_cached_script_functions_keep_their_cache_in_the_worker(cluster):
    script = """if True:
        import functools, os
        from mete.batch import Executor
        @functools.lru_cache
        def fib(n): return n if n < 2 else fib(n - 1) + fib(n - 2)
        @functools.cache
        def load(): return os.urandom(8)
        class Model:
            @functools.cache
            def size(self): return 3
        with Executor(1) as pool:
            assert list(pool.map(fib, [10, 60])) == [55, 1548008755920]
            assert pool.submit(load).result() == pool.submit(lambda: load()).result() != load()
            assert pool.submit(Model).result().size() == 3
    """
    assert cluster.spawn(sys.executable, "-c", script).wait() == 0


def test_lazy_annotations_and_imports_of_a_script(cluster):
    script = """if True:
        import threading, typing
        from dataclasses import dataclass
        from mete.batch import Executor
        lazy import json
        lazy import xml.dom.minidom
        lazy from fractions import Fraction
        if typing.TYPE_CHECKING:
            from decimal import Decimal
        lock = threading.Lock()
        @dataclass
        class Node:
            value: Decimal
            next: Node | None = None
            def last(self, *, skip: Decimal = 0) -> Node: return self.next.last() if self.next else self
        def build(count: Decimal = 2): return Node(count, build(count - 1) if count else None)
        def format(): return json.dumps(Fraction(4, 2).numerator), xml.dom.minidom.Element("a").toxml()
        with Executor(1) as pool:
            assert pool.submit(build).result().last() == Node(0)
            assert pool.submit(format).result() == ("2", "<a/>")
    """
    assert cluster.spawn(sys.executable, "-c", script).wait() == 0


def test_worker_names_the_wrong_python(cluster, tmp_path):
    python = tmp_path / "python"
    other = "import sys; sys.implementation.name = 'other'; sys.modules['cloudpickle'] = None"
    python.write_text(f'#!/bin/sh\ncode=$2; shift 2\nexec {sys.executable} -c "{other}; $code" "$@"\n')
    python.chmod(0o755)
    with (
        Executor(1, python=str(python)) as pool,
        pytest.raises(futures.BrokenExecutor, match="the worker runs other 3"),
    ):
        pool.submit(abs, 1).result()


def test_a_lost_worker_fails_only_its_call(cluster):
    class Odd(Exception):
        def __init__(self, _first, _second):
            super().__init__("odd")

    def fail():
        raise Odd(1, 2)

    with Executor(1) as pool:
        crash, name = pool.submit(signal.raise_signal, signal.SIGKILL), pool.submit(os.getenv, "METE_JOB")
        assert isinstance(crash.exception(), WorkerLostError) and crash.exception().code == "SIGNAL"
        idle = Batch().job(name.result())
        idle.cancel()
        idle.wait(check=False)
        assert "Odd: odd" in str(pool.submit(fail).exception().__cause__)


def test_starting_worker_waits_out_an_outage(cluster, monkeypatch):
    get = Job._get

    def fail_once(*_, **__):
        monkeypatch.setattr(Job, "_get", get)
        raise UnavailableError("FRAMEWORK_AWAY", "the batch framework is not connected")

    monkeypatch.setattr(Job, "_get", fail_once)
    with Executor(1) as pool:
        assert pool.submit(abs, -1).result() == 1


def test_worker_needs_its_secret_and_ends_on_interrupt(cluster, tmp_path):
    with pytest.raises(KeyboardInterrupt), Executor(1) as pool:
        port = Batch().job(pool.submit(os.getenv, "METE_JOB").result()).logs().split()[-1]
        with socket.create_connection(("127.0.0.1", int(port))) as client:
            client.sendall(bytes(48))
            assert client.recv(1) == b""
        running, queued = block(pool, tmp_path / "gate"), pool.submit(int)
        raise KeyboardInterrupt
    assert queued.cancelled() and isinstance(running.exception(), futures.BrokenExecutor)
    wait_for_no_jobs()


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"gpus": 1}, "INFEASIBLE"),
        ({"where": "rack=none"}, "INFEASIBLE"),
        ({"memory": "1500MiB"}, "QUOTA_LIMIT"),
        ({"python": "/no/python"}, "EXEC_FAILED"),
        ({"python": "/no/python", "where": "node=n1"}, "on n1.*EXEC_FAILED"),
        ({"env": {"PYTHONHOME": "/none"}}, "encodings"),
    ],
)
def test_reports_why_no_worker_starts(cluster, options, reason):
    Admin().set_quota("batch", limit={"memory": "1GiB"})
    with Executor(start_timeout=60, **options) as pool, pytest.raises(futures.BrokenExecutor, match=reason):
        list(pool.map(abs, [1, 2]))
    wait_for_no_jobs()


@pytest.mark.long
def test_retries_a_call_that_runs_out_of_memory(cluster):
    if Admin().node("n1").enforcement["memory"] != 1:
        pytest.skip("the agent cannot enforce memory limits")
    with Executor(1, name="oom", memory="64MiB", retries=1) as pool:
        assert pool.submit(lambda: len(b"x" * (256 << 20))).exception().code == "OUT_OF_MEMORY"
        assert pool.submit(len, bytes(128 << 20)).exception().code == "OUT_OF_MEMORY"
    assert len(Batch().jobs(state="out_of_memory")) == 4


@pytest.mark.long
def test_preempted_call_runs_again_unless_forbidden(cluster, tmp_path):
    admin = Admin()
    with Executor(1) as pool, Executor(1, requeue=False) as strict:
        again, once = block(pool, tmp_path / "a"), block(strict, tmp_path / "b")
        admin.drain("n1", deadline=0)
        admin.wait_drained("n1")
        (tmp_path / "a").unlink()
        late = Executor(start_timeout=1).submit(int).exception()
        admin.cancel_drain("n1")
        wait_until((tmp_path / "a").exists, "the second run")
        (tmp_path / "a").unlink()
        assert (again.result(), once.exception().code, late.__cause__.code) == (0, "EVICTED", "TIMED_OUT")


@pytest.mark.long
def test_idle_and_orphaned_workers_exit(cluster):
    with Executor(idle_timeout=0.1) as pool:
        pool.submit(int).result()
        wait_for_no_jobs()
        assert pool.submit(int).result() == 0
    script = "import os, mete.batch as b; p = b.Executor(); b._worker.LEASE = 10; p.submit(int).result(); os._exit(0)"
    assert cluster.spawn(sys.executable, "-c", script).wait() == 0
    wait_for_no_jobs()
