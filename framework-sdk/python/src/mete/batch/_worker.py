"""The client's side of one executor worker: its job, and a tunnel to it through its agent."""

import contextlib
import hashlib
import inspect
import logging
import os
import pickle
import queue
import re
import secrets
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from mete._connection import Backoff, Endpoint
from mete._errors import DeniedError, MeteError, UnavailableError, error
from mete._units import Duration
from mete.admin._resume import deadline_after
from mete.admin.v1 import admin_pb2
from mete.batch import _worker_main
from mete.batch._client import Batch
from mete.batch._job import ACTIVE, Job, describe_end
from mete.batch._spec import job_spec
from mete.batch._worker_main import BANNER, HEADER, PYTHON, RETIRING, SECRET_BYTES, is_agent_down
from mete.batch.v1 import batch_pb2
from mete.explain.v1 import explain_pb2
from mete.node.v1 import node_pb2

log = logging.getLogger("mete.batch")

LEASE = 60
"""The seconds without contact after which a worker and its client give each other up, unless the agent is down."""

REPORT_WAIT_AFTER = 10
CHUNK_BYTES = 64 << 10

NEW_FOR = 2
"""For this many seconds after its start, an unused worker has as much time left as any can have."""


class WorkerLostError(MeteError):
    """A worker ended during a call. `code` is the reason, such as `OUT_OF_MEMORY` or `SIGNAL`."""


class InfeasibleError(MeteError):
    """No node or quota limit fits a worker."""


class RetiringError(Exception):
    """A worker declined a call, because it will be stopped soon."""


class RemoteTraceback(Exception):
    """The `__cause__` of an exception from a worker."""


def decode(trace: bytes, pickled: bytes) -> tuple[Any, BaseException | None]:
    """The value of a reply, or its exception."""
    try:
        value = pickle.loads(pickled)
    except BaseException as cause:  # noqa: BLE001
        value = pickle.UnpicklingError(f"cannot unpickle what the call {'raised' if trace else 'returned'}: {cause!r}")
        value.__cause__ = cause
    else:
        if not trace:
            return value, None
    raised = value if isinstance(value, BaseException) else RuntimeError(value)
    if trace:
        object.__setattr__(raised, "__cause__", RemoteTraceback("\n" + trace.decode().rstrip()))
    return None, raised


def worker_spec(python: str | os.PathLike[str] | None, options: Mapping[str, Any], secure: bool) -> batch_pb2.JobSpec:
    python = python or ("python3" if options.get("image") else sys.executable)
    command = [python, "-uc", "import os; exec(os.environ.pop('METE_WORKER'))", PYTHON]
    spec = job_spec(command, {"name": "executor", **options, "requeue": False}, secure=secure)
    # Its pool waits for it, and replaces it if it ends.
    spec.ends.no_suspend = True
    spec.environment["METE_WORKER"] = inspect.getsource(_worker_main)
    path = sys.path if os.fspath(python) == sys.executable else []
    spec.environment["METE_WORKER_PATH"] = os.pathsep.join(map(os.path.abspath, path))
    return spec


class Tunnel:
    """A byte stream to a port of a task."""

    def __init__(self, agent: Endpoint, begin: node_pb2.ForwardBegin) -> None:
        self._outgoing: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._incoming = bytearray()
        self.was_closed = False
        method = "mete.node.v1.NodeService.Forward"
        self._stream = agent.stream(self._requests(begin), node_pb2.ForwardOutput, method=method)

    def _requests(self, begin: node_pb2.ForwardBegin) -> Iterator[node_pb2.ForwardRequest]:
        yield node_pb2.ForwardRequest(begin=begin)
        for data in iter(self._outgoing.get, None):
            for start in range(0, len(data), CHUNK_BYTES):
                yield node_pb2.ForwardRequest(data=data[start : start + CHUNK_BYTES])
            del data

    def receive(self) -> None:
        """Waits for a message. The first confirms the connection."""
        output = next(self._stream, None)
        if output is None or output.WhichOneof("what") in ("end", "end_of_data"):
            self.was_closed = True
            raise error("UNREACHABLE", "the worker closed the connection")
        self._incoming += output.data

    def read(self, size: int) -> bytes:
        while len(self._incoming) < size:
            self.receive()
        data = bytes(memoryview(self._incoming)[:size])
        del self._incoming[:size]
        return data

    def write(self, data: bytes) -> None:
        self._outgoing.put(data)

    def close(self) -> None:
        self._stream.cancel()
        self._outgoing.put(None)


class Worker:
    """Belongs to one thread; others may only call `interrupt` and read `is_placed`.

    Attributes:
        is_blameless: It was preempted or lost with its node.
        may_have_call: The last call may have reached it.
        failed_on: The node on which it failed to start, if it got that far.
    """

    def __init__(
        self, batch: Batch, spec: batch_pb2.JobSpec, initializer: bytes, start_timeout: Duration | None
    ) -> None:
        self.is_blameless = False
        self.may_have_call = False
        self.failed_on = ""
        self._batch = batch
        self._secret = secrets.token_bytes(SECRET_BYTES)
        self._spec = batch_pb2.JobSpec.FromString(spec.SerializeToString())
        self._spec.command.extend([hashlib.sha256(self._secret).hexdigest(), str(LEASE)])
        self._initializer = initializer
        self._start_timeout = start_timeout
        self._job: Job | None = None
        self._element = batch_pb2.Element(state=batch_pb2.JOB_STATE_PENDING)
        self._port = 0
        self._tunnel: Tunnel | None = None
        self._calls = 0
        self._ready_at = 0.0
        self._interrupted = threading.Event()

    @property
    def is_placed(self) -> bool:
        return self._element.state == batch_pb2.JOB_STATE_RUNNING

    @property
    def is_new(self) -> bool:
        return self._calls == 1 and time.monotonic() - self._ready_at < NEW_FOR

    def start(
        self,
        is_needed: Callable[[], bool],
        report_wait: Callable[[str, str], None],
        avoid: Sequence[str],
        *,
        require_feasible: bool,
    ) -> bool:
        """Starts the job on a node outside `avoid` and initializes it. Gives up if it is no longer needed."""
        if avoid:
            self._spec.constraints.nodes.append(f"node!={'|'.join(avoid)}")
        try:
            if not self._wait_for_port(is_needed, report_wait, require_feasible):
                return False
            _, raised = decode(*self.call([self._initializer]))
        except WorkerLostError:
            if self._element.state != batch_pb2.JOB_STATE_CANCELLED:
                self.failed_on = self._element.node
            raise
        if raised is not None:
            self.failed_on = self._element.node
            raise RuntimeError(f"the initializer failed on {self.failed_on}: {raised!r}") from raised
        self._ready_at = time.monotonic()
        return True

    def _wait_for_port(
        self, is_needed: Callable[[], bool], report_wait: Callable[[str, str], None], require_feasible: bool
    ) -> bool:
        begun, deadline = time.monotonic(), deadline_after(self._start_timeout)
        key, detail = secrets.token_hex(16), "it is queued"
        while True:
            waited = time.monotonic() - begun
            try:
                job = self._job = self._job or self._batch._submit(self._spec, key)
                self._require_alive()
                if self.is_placed and self._element.node_address:
                    detail = f"it is starting on {self._element.node}"
                    self._read_port(job)
                elif waited > 0.5:
                    reason = self._why(job, require_feasible=require_feasible)
                    detail = reason.detail
                    if waited > REPORT_WAIT_AFTER:
                        report_wait(reason.code, detail)
            except UnavailableError as failure:
                detail = failure.detail
                report_wait(failure.code, detail)
            if self._port:
                return True
            if time.monotonic() > deadline:
                name = f"worker {self._job}" if self._job else "a worker"
                raise error("TIMED_OUT", f"{name} did not start within start_timeout: {detail}")
            if self._interrupted.wait(min(0.05 + waited / 10, 2)) or not is_needed():
                return False

    def _read_port(self, job: Job) -> None:
        try:
            output = "\n".join(job._read(self._element, "stdout", None, follow=False))
        except UnavailableError as failure:
            raise self._unreachable(failure) from None
        if found := re.search(rf"{BANNER}(\d+)", output):
            self._port = int(found[1])

    def _node(self) -> admin_pb2.Node:
        request = admin_pb2.GetRequest(kind="KIND_NODE", name=self._element.agent_id)
        return self._batch._connection.call(request, admin_pb2.GetResponse).object.node

    def _unreachable(self, failure: MeteError) -> WorkerLostError:
        # If the masters reach the node but this client never has, another worker would fare no better.
        self.is_blameless = self._calls > 1 or not self._node().connected
        where = f"{self._element.node} ({self._element.node_address})"
        return WorkerLostError("NODE_UNREACHABLE", f"cannot reach worker {self._job} on {where}: {failure.detail}")

    def _why(self, job: Job, *, require_feasible: bool) -> explain_pb2.Reason:
        if self._element.agent_id and not self._node().node_address:
            raise error("UNSUPPORTED", f"node {self._element.node} is simulated or has no node API")
        reason = job.why()
        if not require_feasible:
            return reason
        warnings = self._batch._check_quota(self._spec) if reason.code == "QUOTA_LIMIT" else []
        if reason.code == "INFEASIBLE" or any("cannot start" in it for it in warnings):
            raise InfeasibleError(reason.code, f"worker {job} can never start: {reason.detail}")
        return reason

    def _require_alive(self, timeout: float | None = None) -> None:
        assert self._job
        element = self._element = self._job._get(timeout=timeout).elements[0]
        if element.state in ACTIVE:
            return
        self.is_blameless = element.state in (batch_pb2.JOB_STATE_EVICTED, batch_pb2.JOB_STATE_NODE_FAIL)
        detail = describe_end(f"worker {self._job}" + (f" on {element.node}" if element.node else ""), element)
        if element.state == batch_pb2.JOB_STATE_FAILED:
            with contextlib.suppress(MeteError):
                detail = "\n".join([detail, *self._job._read(element, "stderr", 10, follow=False)])
        has_exited = element.state == batch_pb2.JOB_STATE_COMPLETED
        raise WorkerLostError(element.reason or ("EXIT_CODE" if has_exited else "KILLED_BY_FRAMEWORK"), detail)

    def call(self, pickles: list[bytes]) -> tuple[bytes, bytes]:
        """Runs a call once, reconnecting as needed, and returns the reply."""
        self._calls += 1
        self.may_have_call = False
        contact, backoff = time.monotonic(), Backoff()
        while True:
            was_reached = False
            try:
                tunnel = self._tunnel or self._connect()
                if self._interrupted.is_set():
                    break
                tunnel.write(b"".join([HEADER.pack(self._calls, sum(map(len, pickles))), *pickles]))
                if tunnel.read(1) == RETIRING:
                    raise RetiringError
                self.may_have_call = was_reached = True
                trace_size, value_size = HEADER.unpack(tunnel.read(HEADER.size))
                return tunnel.read(trace_size), tunnel.read(value_size)
            except DeniedError:
                raise
            except MeteError as cause:
                failure = cause
            if self._tunnel:
                # Without an orderly close, the ack may have been lost after the call started.
                self.may_have_call |= not self._tunnel.was_closed
            self._disconnect()
            if was_reached or self._awaits_agent():
                contact = time.monotonic()
            if self._interrupted.wait(backoff.next()):
                break
            with contextlib.suppress(UnavailableError):
                self._require_alive(timeout=5)
            if time.monotonic() - contact > LEASE:
                raise self._unreachable(failure)
        raise WorkerLostError("CLOSED", "the worker was killed")

    def _awaits_agent(self) -> bool:
        # A firewall may refuse connections too, but then the masters still reach the node.
        try:
            return is_agent_down(self._element.node_address) and not self._node().connected
        except UnavailableError:
            return True

    def is_retiring(self) -> bool:
        """Asks an idle worker whether it would decline a call. An outage is left to the next call."""
        try:
            tunnel = self._tunnel or self._connect()
            tunnel.write(HEADER.pack(self._calls + 1, 0))
            return tunnel.read(1) == RETIRING
        except MeteError:
            self._disconnect()
            return False

    def _disconnect(self) -> None:
        if self._tunnel:
            self._tunnel.close()
            self._tunnel = None

    def _connect(self) -> Tunnel:
        agent = self._batch._connection.at(self._element.node_address, "agent")
        tunnel = Tunnel(agent, node_pb2.ForwardBegin(run=self._element.run, port=self._port))
        tunnel.write(self._secret)
        try:
            tunnel.receive()
        except MeteError:
            tunnel.close()
            raise
        self._tunnel = tunnel
        return tunnel

    def interrupt(self) -> None:
        self._interrupted.set()
        if tunnel := self._tunnel:
            tunnel.close()

    def stop(self) -> None:
        """Lets an idle worker exit, so that its job counts as completed, and cancels any other."""
        if self._job is None or self._element.state not in ACTIVE:
            return
        if self._tunnel and not self._interrupted.is_set():
            with contextlib.closing(self._tunnel), contextlib.suppress(MeteError, TimeoutError):
                self._tunnel.write(HEADER.pack(0, 0))
                self._tunnel.read(1)
                self._job.wait(10, check=False)
                return
        self.interrupt()
        try:
            self._job.cancel()
        except MeteError as failure:
            log.warning("cannot cancel worker %s, which will exit by itself: %s", self._job, failure)
