"""`MeteCluster`: Dask's cluster interface on top of the supervisor."""

# SpecCluster has no annotations, and `untyped_calls_exclude` does not cover super().
# mypy: allow-untyped-calls

from __future__ import annotations

import asyncio
import atexit
import base64
import inspect
import itertools
import logging
import math
import os
import secrets
import site
import sys
import sysconfig
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from datetime import timedelta
from importlib.resources import files
from typing import Any

import cloudpickle
import dask
from dask.utils import parse_bytes, parse_timedelta
from distributed import Scheduler, Security, SpecCluster
from distributed.core import Status
from distributed.deploy.cluster import Cluster
from distributed.utils import Log, format_dashboard_link
from tornado.ioloop import IOLoop, PeriodicCallback

import mete
from mete._connection import Connection
from mete._policy import default_role
from mete._task import inherited_variables
from mete.batch._spec import user_name
from mete.dask import _tls_errors
from mete.dask._address import reachable_host
from mete.dask._dashboard import PrivateScheduler
from mete.dask._supervisor import Supervisor, WorkerError, logger
from mete.dask._tasks import CLAIM, WorkerTasks

POLL_INTERVAL = 0.2
CONNECT_TIMEOUT = 60.0
TEARDOWN_TIMEOUT = 30.0
MIN_MEMORY = 128 << 20
# Dask's HTTP servers authenticate no caller.
LOCAL_HTTP = {"dashboard_address": "127.0.0.1:0"}
NO_WORKER_PAGES: dict[str, Any] = {"distributed": {"worker": {"http": {"routes": []}}}}


class MeteCluster(SpecCluster):
    """A Dask scheduler in this process, with workers that run as mete tasks.

    Args:
        n_workers: The initial number of workers. The constructor does not wait for them.
        cores: The CPUs and threads of each worker.
        memory: The memory of each worker.
        gpus: The GPUs of each worker, also offered as the Dask resource `GPU`.
        role: The role that is charged. `None` takes the site policy's `default_role`, or else "dev".
        partition, qos: A partition and a QOS of the site policy; only in a secure cluster.
        env: Environment variables for the workers, besides those that jobs inherit.
        python: The workers' interpreter, which needs the same Dask version. By default this one.
        worker_options: Arguments of `distributed.Nanny`.
        scheduler_options: Arguments of `distributed.Scheduler`, such as `host` or `interface`.
        claim_options: Arguments of `mete.Claim`, such as `where`.
        task_options: Arguments of `mete.Task`, such as `time_limit`.
        security: By default, mutual TLS with a temporary key. With `False`, any user who reaches
            the scheduler or a worker can run code as you.
        death_timeout: A worker that has no connection to the scheduler for this long is replaced.
        failover_timeout: The masters end all workers when this process is away for this long.
        start_timeout: Once a worker has run, how long to wait while no other can start; forever by default.
        name: The framework's name, which gets a random suffix.
        masters, context, credentials: As for `mete.run`.
        asynchronous, loop, silence_logs: As for `distributed.LocalCluster`.
    """

    scheduler: Scheduler

    def __init__(
        self,
        n_workers: int = 0,
        *,
        cores: int = 1,
        memory: int | str = "2GiB",
        gpus: int = 0,
        role: str | None = "dev",
        partition: str | None = None,
        qos: str | None = None,
        env: Mapping[str, str] | None = None,
        python: str | os.PathLike[str] = sys.executable,
        worker_options: Mapping[str, Any] | None = None,
        scheduler_options: Mapping[str, Any] | None = None,
        claim_options: Mapping[str, Any] | None = None,
        task_options: Mapping[str, Any] | None = None,
        security: Security | bool = True,
        death_timeout: float | str | timedelta = 120,
        failover_timeout: float | str | timedelta = 120,
        start_timeout: float | str | timedelta | None = None,
        name: str = "dask",
        masters: str | Sequence[str] | None = None,
        context: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        asynchronous: bool = False,
        loop: IOLoop | None = None,
        silence_logs: int = logging.WARNING,
    ) -> None:
        _check_count("n_workers", n_workers, 0)
        _check_count("cores", cores, 1)
        if (memory := parse_bytes(memory)) < MIN_MEMORY:
            raise ValueError(f"memory is {memory} bytes, but a Dask worker needs at least 128MiB")
        self._death_timeout = parse_timedelta(death_timeout)
        if self._death_timeout <= 0:
            raise ValueError("death_timeout must be positive")
        self._start_timeout = math.inf if start_timeout is None else parse_timedelta(start_timeout)
        if self._start_timeout < 0:
            raise ValueError("start_timeout must not be negative")
        _reject("worker_options", worker_options, "name", "port", "worker_port", "security")
        _reject("scheduler_options", scheduler_options, "security")
        _reject("claim_options", claim_options, "count", "gang", "sets", "role", "ports", "fixed_ports")
        protocol = "tcp" if security is False else "tls"
        if not isinstance(security, Security):
            security = Security() if security is False else Security.temporary()

        worker: dict[str, Any] = {"nthreads": cores, "memory_limit": memory, **LOCAL_HTTP, **(worker_options or {})}
        if gpus:
            worker["resources"] = {"GPU": gpus, **worker.get("resources", {})}
        scheduler = {"protocol": protocol, "security": security, "port": 0, **LOCAL_HTTP, **(scheduler_options or {})}
        shape: dict[str, Any] = {"cpus": cores, "memory": memory, "gpus": gpus, "partition": partition, "qos": qos}
        shape["image"] = (task_options or {}).get("image")
        self._claim = mete.Claim(ports=2, **{**shape, **(claim_options or {})})
        task = _task(python, {**worker, "security": security}, env or {}, task_options or {})
        self._tasks = WorkerTasks(self._claim, task)

        # A second framework with the same name would take over this one's tasks.
        name = f"{name}-{secrets.token_hex(4)}"
        self._target: dict[str, Any] = {"masters": masters, "context": context, "credentials": credentials}
        self._framework: dict[str, Any] = {"name": name, "role": role, "failover_timeout": failover_timeout}
        self._session: mete.Session | None = None
        self._supervisor: Supervisor | None = None
        self._numbers = itertools.count()
        self._plan_lock = threading.Lock()
        self._start_lock = asyncio.Lock()
        spec = {"options": worker}
        is_public = "dashboard_address" in (scheduler_options or {})
        try:
            super().__init__(
                workers={self._next_name(): spec for _ in range(n_workers)},
                worker=spec,
                scheduler={"cls": Scheduler if is_public else PrivateScheduler, "options": scheduler},
                security=security,
                name=name,
                asynchronous=asynchronous,
                loop=loop,
                silence_logs=silence_logs,
            )
        except BaseException:
            if hasattr(self, "status"):
                self.close()
            raise
        self._name = type(self).__name__
        self.workers = self._tasks.workers

    def scale(self, n: int = 0, memory: int | str | None = None, cores: int | None = None) -> Any:
        """Keep `n` workers, or enough for this much memory or this many cores. Does not wait."""
        _check_count("n", n, 0)
        if self.status == Status.closed:
            raise RuntimeError("the cluster is closed")
        with self._plan_lock:
            return super().scale(n, memory=memory, cores=cores)

    scale_up = scale

    async def scale_down(self, workers: Iterable[str]) -> None:
        """Retire the workers with these names, without replacing them."""
        with self._plan_lock:
            for name in workers:
                self.worker_spec.pop(name, None)
        await self._correct_state()

    def new_worker_spec(self) -> dict[str, Any]:
        return {self._next_name(): self.new_spec}

    @property
    def dashboard_link(self) -> str:
        server = self.scheduler.services.get("dashboard") if self.status == Status.running else None
        if server and server.address == "127.0.0.1":
            return str(format_dashboard_link(server.address, server.port))
        return str(super().dashboard_link)

    def _next_name(self) -> str:
        return f"worker-{next(self._numbers)}"

    def _connect(self) -> mete.Session:
        options = self.scheduler_spec["options"]
        if not (options.get("host") or options.get("interface")):
            options["host"] = reachable_host(**self._target)
        if self._framework["role"] is None:
            with closing(Connection(**self._target)) as connection:
                role = default_role(connection, user_name(), self._claim._message.terms.job.partition)
            self._framework["role"] = role or "dev"
        session = self._subscribe()
        # Report an unknown partition now, not when the first worker is wanted.
        session._demand.build(CLAIM, self._claim)
        return session

    def _subscribe(self) -> mete.Session:
        session = mete.start(self._tasks, tick=1, connect_timeout=CONNECT_TIMEOUT, **self._framework, **self._target)
        self._session = session
        # Dask closes the cluster later at exit, and needs the session for the teardown.
        atexit.unregister(session.close)
        if self.status not in (Status.created, Status.running):  # The cluster was closed meanwhile.
            _tear_down(session)
        return session

    async def _start(self) -> None:
        async with self._start_lock:
            if self.status != Status.created:
                return
            session = await asyncio.to_thread(self._connect)
            self.periodic_callbacks["supervise"] = PeriodicCallback(self._correct_state, POLL_INTERVAL * 1000)
            await super()._start()
            task, address = self._tasks.task, self.scheduler.contact_address or self.scheduler.address
            self._tasks.task = replace(task, command=[*task.command, address])
            self._supervisor = Supervisor(
                self.scheduler, session, self._subscribe, self._tasks, self._death_timeout, self._start_timeout
            )

    async def _correct_state(self) -> None:
        if not self._supervisor or self.status != Status.running:
            return
        if self.scheduler.status != Status.running:  # Its idle timeout, or a client, shut it down.
            self.shutdown_scheduler = False
            await self._close()
            return
        with self._plan_lock:
            for name in list(filter(self._supervisor.needs_replacement, self.worker_spec)):
                self.worker_spec[self._next_name()] = self.worker_spec.pop(name)
            self._supervisor.apply(self.worker_spec)

    def _update_worker_status(self, op: str, msg: Any) -> None:
        # Skips SpecCluster's own handling of lost workers.
        Cluster._update_worker_status(self, op, msg)

    async def _wait_for_workers(self, n_workers: int = 0, timeout: float | str | None = None) -> None:
        deadline = time.monotonic() + (parse_timedelta(timeout) or math.inf)
        await self
        while (running := min(len(self.scheduler.running), len(self.observed))) < n_workers:
            if not self._supervisor or self.status != Status.running:
                raise RuntimeError("the cluster is closed")
            if self._supervisor.error:
                raise WorkerError(self._supervisor.error)
            if time.monotonic() > deadline:
                waiting = self._tasks.wait_reason
                reason = f"{waiting.code}: {waiting.detail}" if waiting else f"{len(self.worker_spec)} are requested"
                raise TimeoutError(f"only {running} of {n_workers} workers are running; {reason}")
            await asyncio.sleep(POLL_INTERVAL / 2)

    async def _get_logs(self, cluster: bool = True, scheduler: bool = True, workers: Any = True) -> Any:
        logs = await super()._get_logs(cluster, scheduler, workers)
        if cluster and self._supervisor:
            logs["Cluster"] = Log("\n".join(self._supervisor.log))
        return logs

    async def _close(self) -> None:
        if self._supervisor:
            self._supervisor.stop()
        try:
            await super()._close()
        finally:
            self._tasks.workers.clear()
            session, self._session = self._session, None
            if session and threading.main_thread().is_alive():
                await asyncio.to_thread(_tear_down, session)
            elif session:  # Thread pools accept no work at exit.
                _tear_down(session)


def _task(
    python: str | os.PathLike[str], nanny: Mapping[str, Any], env: Mapping[str, str], options: Mapping[str, Any]
) -> mete.Task:
    """A worker's task, except for the last argument: the scheduler's address."""
    config = {key: value for key, value in dask.config.config.items() if key not in ("scheduler", "pool")}
    if nanny["dashboard_address"] == LOCAL_HTTP["dashboard_address"]:
        config = dask.config.merge(config, NO_WORKER_PAGES)
    variables = {
        "DASK_INTERNAL_INHERIT_CONFIG": dask.config.serialize(config),
        "METE_DASK_MAIN": files("mete.dask").joinpath("_worker_main.py").read_text(),
        "METE_DASK_TLS": inspect.getsource(_tls_errors),
        "METE_DASK_DIRECTORY": "." if options.get("cwd") else os.getcwd(),
        "METE_DASK_PATH": os.pathsep.join(_import_path()),
        # This holds the TLS key. Other users can read a process's arguments, but not its environment.
        "METE_DASK_OPTIONS": base64.b64encode(cloudpickle.dumps(nanny)).decode(),
    }
    inherited = {} if options.get("image") else inherited_variables()
    if options.get("user"):
        inherited = {name: value for name, value in inherited.items() if name not in ("HOME", "USER")}
    command = [os.fspath(python), "-c", "import os; exec(os.environ.pop('METE_DASK_MAIN'))"]
    return mete.Task("worker", command, env={**inherited, **variables, **env}, **options)


def _import_path() -> list[str]:
    """`sys.path` without this interpreter's libraries, because the workers may run another one."""
    libraries = (sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages())
    return [path for path in map(os.path.abspath, sys.path) if not path.startswith(libraries)]


def _tear_down(session: mete.Session) -> None:
    try:
        if not session.closed:
            session.teardown(timeout=TEARDOWN_TIMEOUT)
    except mete.MeteError as error:
        logger.warning("framework %s remains until its failover timeout: %s", session.name, error)
    finally:
        session.close()


def _check_count(name: str, value: int, minimum: int) -> None:
    if not hasattr(value, "__index__") or value < minimum:
        raise ValueError(f"{name} must be an integer of at least {minimum}, not {value!r}")


def _reject(name: str, options: Mapping[str, Any] | None, *reserved: str) -> None:
    if found := [key for key in reserved if key in (options or {})]:
        raise ValueError(f"{name} must not set {', '.join(found)}, which MeteCluster controls")
