"""A handle to one batch job."""

import contextlib
import dataclasses
import time
from collections.abc import Generator, Iterable, Iterator
from datetime import datetime
from typing import Literal

from mete._connection import Backoff, Stream
from mete._errors import MeteError, NotFoundError, UnavailableError, error, from_verdict, invalid
from mete._logs import read_logs
from mete._units import Duration, enum_value, policy_names
from mete.admin._resume import Subscription, deadline_after
from mete.admin._warnings import warn
from mete.batch._service import Service
from mete.batch.v1 import batch_pb2 as pb
from mete.explain.v1 import explain_pb2
from mete.node.v1 import node_pb2
from mete.types.v1 import types_pb2

ACTIVE = (pb.JOB_STATE_PENDING, pb.JOB_STATE_RUNNING)
# Seconds between the checks of `wait` for an infeasible job, and for each answer.
FIRST_CHECK = 2
CHECK_INTERVAL = 60
CHECK_TIMEOUT = 2
Output = Literal["stdout", "stderr"] | None


class JobFailedError(MeteError):
    """A job ended in another state than `completed`. `code` is the reason, such as `EXIT_CODE`."""


def is_unreachable(row: pb.JobRow) -> bool:
    return row.state == pb.JOB_STATE_RUNNING and row.reason == "NODE_UNREACHABLE"


def state_name(state: int) -> str:
    return str(pb.JobState.Name(state)).removeprefix("JOB_STATE_").lower()


def has_failed(element: pb.Element) -> bool:
    return element.state not in (*ACTIVE, pb.JOB_STATE_COMPLETED, pb.JOB_STATE_CANCELLED)


def describe_end(name: str, element: pb.Element) -> str:
    how = {"code": f" with exit code {element.exit.code}", "signal": f" with signal {element.exit.signal}"}
    text = f"{name} ended as {state_name(element.state)}{how.get(element.exit.WhichOneof('how') or '', '')}"
    return f"{text}: {element.message}" if element.message not in text else text


def check(verdicts: Iterable[types_pb2.Verdict], *, ignore: str = "") -> None:
    for verdict in verdicts:
        refusal = from_verdict(verdict)
        if refusal is None:
            warn(filter(None, [verdict.detail]))
        elif refusal.code != ignore:
            raise refusal


@dataclasses.dataclass(frozen=True)
class Job:
    """A job from `Batch.submit` or `Batch.job`. Every method asks the cluster."""

    id: str
    _service: Service = dataclasses.field(repr=False, compare=False)

    def __str__(self) -> str:
        return self.id

    def _name(self, index: int | None) -> str:
        return self.id if index is None else f"{self.id}/{index}"

    def _get(self, index: int | None = None, timeout: float | None = None) -> pb.GetResponse:
        return self._service.call(pb.GetRequest(job=self._name(index), page_size=1), pb.GetResponse, timeout)

    def status(self) -> pb.JobRow:
        """The job's times, exit code and element counts."""
        return self._get().row

    def state(self) -> str:
        """`pending`, `running`, `completed`, `failed`, `cancelled` or another Slurm state.

        A job on an unreachable node has not ended, so it is `running`, with a warning.
        """
        row = self.status()
        if is_unreachable(row):
            self._warn(self._why(row))
        return state_name(row.state)

    def _warn(self, reason: explain_pb2.Reason) -> None:
        subject = f"job {self.id} cannot run on the current nodes: " if reason.code == "INFEASIBLE" else ""
        warn([f"{subject}{reason.detail} (code {reason.code})"])

    def expected_start(self) -> datetime | None:
        """When its next element will start, if all jobs use their time limits. None if that is unknown."""
        request = pb.EstimateStartsRequest(jobs=[self.id], wait_ms=CHECK_TIMEOUT * 1000)
        starts = self._service.call(request, pb.EstimateStartsResponse).starts
        return datetime.fromtimestamp(starts[0].start_ms / 1000).astimezone() if starts else None

    def elements(self) -> list[pb.Element]:
        return list(self._elements(None))

    def _elements(self, index: int | None) -> Iterator[pb.Element]:
        request = pb.GetRequest(job=self._name(index))
        while True:
            page = self._service.call(request, pb.GetResponse)
            yield from page.elements
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token

    def _watch(self, deadline: float) -> Subscription[pb.JobRow]:
        def open_stream(timeout: float) -> Stream[pb.WatchResponse]:
            return self._service.find(timeout).stream(pb.WatchRequest(job=self.id), pb.WatchResponse)

        def read(stream: Iterable[pb.WatchResponse]) -> Iterator[pb.JobRow]:
            yield from (response.row for response in stream)
            raise UnavailableError("FRAMEWORK_AWAY", "the batch framework closed the watch")

        return Subscription(open_stream, read, deadline, f"job {self.id} has not ended")

    def wait(self, timeout: Duration | None = None, *, check: bool = True) -> pb.JobRow:
        """Waits for the job to end, through outages of any length.

        Raises `TimeoutError`, or with `check`, `JobFailedError` if the job did not complete.
        Warns once if no node can run the job, or its node is unreachable. Returns the final `status()`,
        whose `state` is a `batch_pb2.JobState` number; `state()` gives its name.
        """
        row = self._wait(deadline_after(timeout))
        if check and row.state != pb.JOB_STATE_COMPLETED:
            reason = self._end_reason(row)
            raise JobFailedError(reason.code, reason.detail)
        return row

    def _wait(self, deadline: float) -> pb.JobRow:
        interval, has_warned = FIRST_CHECK, False
        while True:
            with contextlib.suppress(TimeoutError), self._watch(min(deadline, time.monotonic() + interval)) as rows:
                return next(row for row in rows if row.state not in ACTIVE)
            try:  # A short timeout may pass before the first answer.
                row = self._get(timeout=CHECK_TIMEOUT).row
                if row.state not in ACTIVE:
                    return row
                reason = self._why(row, CHECK_TIMEOUT)
            except MeteError as failure:
                reason = explain_pb2.Reason(code=failure.code, detail=failure.detail)
            if time.monotonic() >= deadline:
                raise TimeoutError(f"job {self.id} has not ended: {reason.detail} (code {reason.code})")
            if reason.code in ("INFEASIBLE", "NODE_UNREACHABLE") and not has_warned:
                has_warned = True
                self._warn(reason)
            interval = min(2 * interval, CHECK_INTERVAL)

    def _end_reason(self, row: pb.JobRow) -> explain_pb2.Reason:
        if row.state == pb.JOB_STATE_COMPLETED:
            return explain_pb2.Reason(code="OK", detail=f"{self.id} completed")
        element = next((it for it in self._elements(None) if it.state == row.state), pb.Element(state=row.state))
        code = element.reason or row.reason or state_name(row.state).upper()
        return explain_pb2.Reason(
            code=code, detail=describe_end(self._name(element.index if row.array else None), element)
        )

    def why(self) -> explain_pb2.Reason:
        """The main reason why the job waits or has ended, with a `code` and a `detail`."""
        return self._why(self.status())

    def _why(self, row: pb.JobRow, timeout: float | None = None) -> explain_pb2.Reason:
        if row.state not in ACTIVE:
            return self._end_reason(row)
        if is_unreachable(row):
            detail = f"a node of job {self.id} is unreachable: it is unknown whether the job still runs there"
            return explain_pb2.Reason(code=row.reason, detail=detail)
        if not row.pending:
            return explain_pb2.Reason(code="NOTHING_WAITS", detail=f"{self.id} is running")
        if row.waits:
            return explain_pb2.Reason(code=row.waits, detail=row.waits_detail)
        if 0 < row.throttle <= row.running:
            return explain_pb2.Reason(code="THROTTLED", detail=f"the job's throttle is {row.throttle}")
        request = explain_pb2.ExplainRequest(subject="SUBJECT_JOB", name=row.in_session or row.job)
        try:
            reason = self._service.connection.call(request, explain_pb2.ExplainResponse, timeout=timeout).reasons[0]
        except NotFoundError:
            return explain_pb2.Reason(code="NOT_DECIDED", detail="the job has not asked for resources yet")
        if reason.code == "NOTHING_WAITS" and row.started_ms and row.pending == row.elements:
            return explain_pb2.Reason(code="BEGIN_TIME", detail="the job waits for a retry")
        if row.avoids:
            reason.detail += f"; it avoids {row.avoids}"
        return reason

    def logs(self, index: int | None = None, *, stream: Output = None, tail: int | None = None) -> str:
        """The output so far of the latest attempt: of one element, or of all in index order.

        Like `follow`, it raises `LOG_INCOMPLETE` if any of the output that it asks for is missing.
        """
        self._require_logs()
        lines = (line for it in self._elements(index) for line in self._read(it, stream, tail, follow=False))
        return "".join(f"{line}\n" for line in lines)

    def follow(self, index: int | None = None, *, stream: Output = None) -> Iterator[str]:
        """Yields output lines until the job ends, through retries and outages. Elements come in index order."""
        self._require_logs()
        for element in self._elements(index):
            seen, backoff = 0, Backoff()
            while True:
                is_unread = not seen or element.run.run.attempt > seen
                if is_unread and (yield from self._read(element, stream, None, follow=True)):
                    seen, backoff = element.run.run.attempt, Backoff()
                if element.state not in ACTIVE:
                    break
                time.sleep(backoff.next())
                with contextlib.suppress(UnavailableError):
                    element = self._get(element.index).elements[0]

    def _require_logs(self) -> None:
        job = self._get()
        if job.row.in_session:
            raise error("UNSUPPORTED", f"{self.id} writes to the logs of {job.row.in_session}")
        if job.spec.files.output:
            warn([f"{self.id} writes its output to {job.spec.files.output} on its node"])

    def _read(
        self, element: pb.Element, stream: Output, tail: int | None, *, follow: bool
    ) -> Generator[str, None, bool]:
        """Yields the lines of an attempt, and returns whether it has a log yet."""
        if element.details_dropped:
            raise error("LOG_INCOMPLETE", f"the node of {self._name(element.index)} is no longer recorded")
        which = enum_value(node_pb2.LogStream, stream, "stream")
        request = node_pb2.LogsRequest(run=element.run, stream=which, tail_lines=tail, follow=follow)
        if not element.node_address:
            return False
        latest = element

        def locate() -> str | None:
            nonlocal latest
            latest = self._get(element.index).elements[0]
            return latest.node_address if latest.run == element.run and latest.state == pb.JOB_STATE_RUNNING else None

        try:
            yield from read_logs(self._service.connection, element.node_address, request, locate)
        except UnavailableError as failure:
            if not follow or (latest.run == element.run and latest.state not in ACTIVE):
                raise
            warn([f"cannot read the rest of attempt {element.run.run.attempt} of {self.id}: {failure}"])
        except NotFoundError:
            if element.started_ms and element.state not in ACTIVE:
                raise
            return False  # The task has not reached its agent.
        return True

    def cancel(self, index: int | None = None) -> None:
        """Cancels the job or one element, unless it has ended."""
        request = pb.CancelRequest(jobs=[self._name(index)])
        check(self._service.call(request, pb.CancelResponse).jobs, ignore="ALREADY_TERMINAL")

    def hold(self, *, owner_may_release: bool = False) -> None:
        """Starts no more elements until `release`. By default, an operator's hold binds the job's owner."""
        self._change(pb.Changes(held=True, owner_may_release=owner_may_release))

    def release(self) -> None:
        self._change(pb.Changes(held=False))

    def move(self, *, partition: str | Iterable[str] | None = None, qos: str | None = None) -> None:
        """Changes the partitions or the QOS of the elements that have not started."""
        if partition is None and qos is None:
            raise invalid("partition", "give a partition, a qos or both")
        changes = pb.Changes(
            partition=None if partition is None else policy_names(partition, "partition"),
            qos=None if qos is None else policy_names(qos, "qos"),
        )
        self._change(changes)

    def _change(self, changes: pb.Changes) -> None:
        check(self._service.call(pb.ChangeRequest(jobs=[self.id], changes=changes), pb.ChangeResponse).jobs)

    def failed(self) -> list[pb.Element]:
        """The elements that have ended, and neither completed nor were cancelled."""
        return [it for it in self._elements(None) if has_failed(it)]

    def requeue(self, index: int | None = None, *, failed: bool = False) -> None:
        """Runs the job or one element again. With `failed`, only what has failed; a gang runs as a whole."""
        name = self._name(index)
        if failed:
            indices = [str(it.index) for it in self._elements(index) if has_failed(it)]
            if not indices:
                raise error("NOT_FOUND", f"no element of {name} has failed")
            if self.status().array:
                name = f"{self.id}/{','.join(indices)}"
        check(self._service.call(pb.RequeueRequest(jobs=[name]), pb.RequeueResponse).jobs)

    def saved(self, index: int | None = None) -> None:
        """Records that the job or one element has just saved its state."""
        request = pb.RecordCheckpointRequest(jobs=[self._name(index)])
        check(self._service.call(request, pb.RecordCheckpointResponse).jobs)

    def signal(self, signal: int, index: int | None = None) -> None:
        check(self._service.call(pb.SignalRequest(jobs=[self._name(index)], signal=signal), pb.SignalResponse).jobs)
