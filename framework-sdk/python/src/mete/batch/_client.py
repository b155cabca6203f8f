"""The batch client."""

from __future__ import annotations

import logging
import os
import re
import time
import uuid
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Self, Unpack

from google.protobuf.message import Message

from mete._connection import Connection
from mete._discovery import export_all
from mete._errors import MeteError, error, invalid
from mete._policy import require_in_policy
from mete._units import Duration, enum_value, milliseconds, strings
from mete.admin._client import not_named
from mete.admin._warnings import warn
from mete.admin.v1 import admin_pb2
from mete.batch._job import Job
from mete.batch._service import Service
from mete.batch._spec import JobOptions, dropped_variables, job_spec
from mete.batch.v1 import batch_pb2 as pb
from mete.explain.v1 import explain_pb2

log = logging.getLogger("mete.batch")

PAGE_SIZE = 1000


def describe_missing(period: pb.MissingPeriod) -> str:
    # The end is rounded up, because times are printed in whole minutes.
    bounds = (period.from_ms, period.until_ms + 60_000)
    start, end = (time.strftime("%Y-%m-%d %H:%M %Z", time.localtime(ms / 1000)) for ms in bounds)
    when = f"between {start} and {end}" if period.from_ms else f"before {end}"
    return f"jobs that ended {when} may be missing: {period.cause}"


class Batch:
    """A thread-safe client that finds the cluster and its batch framework as the `mete` command does.

    Each call is retried for `timeout`. `framework` selects one of several batch frameworks.
    """

    def __init__(
        self,
        masters: str | Sequence[str] | None = None,
        *,
        context: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        framework: str | None = None,
        timeout: Duration = 30,
    ) -> None:
        seconds = milliseconds(timeout, "timeout") / 1000
        self._connection = Connection(masters, context=context, credentials=credentials, timeout=seconds)
        self._service = Service(self._connection, framework)
        self._export_all = export_all(masters, context)
        self._has_noted = False
        self._advised: set[tuple[str, bytes]] = set()

    def close(self) -> None:
        """Closes the connections. Jobs continue."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call[Response: Message](self, request: Message, response: type[Response]) -> Response:
        """Makes any unary call of the batch API. A call that is not idempotent is sent once."""
        return self._service.call(request, response)

    def submit(
        self, command: Sequence[str | os.PathLike[str]] = (), *, key: str | None = None, **options: Unpack[JobOptions]
    ) -> Job:
        """Submits a job once, with the defaults of `mete submit`.

        A `key` that was used before returns the earlier job, or raises `ConflictError` if that has
        another command. The other arguments are not compared. Notes from the site's policy and its
        submit hook become warnings, and their refusals raise `PolicyError`. That the job will borrow is logged.
        """
        spec = job_spec(command, self._with_environment(options), secure=self._connection.secure)
        is_checked = spec.gang or spec.band or spec.partition or spec.qos or spec.reservation
        if is_checked:
            warn(self._check_quota(spec))
        job = self._submit(spec, key, advises=not is_checked)
        if key and (earlier := list(job._get().spec.command)) != list(spec.command):
            raise error("CONFLICT", f"key {key!r} belongs to job {job}, which has another command: {earlier}")
        return job

    def _with_environment(self, options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Adds the default of `export_all`. If there is none, logs once which variables a job lacks."""
        if options.get("export_all") is not None or options.get("image"):
            return options
        if self._export_all == "cluster":
            # Anyone can read the jobs of an open cluster.
            request = admin_pb2.GetStatusRequest()
            is_new = self._connection.secure and self._connection.call(request, admin_pb2.GetStatusResponse).is_new
            self._export_all = is_new or None
        if self._export_all is None and not self._has_noted and (names := dropped_variables(options.get("env"))):
            self._has_noted = True
            shown = ", ".join(names[:5]) + (f" and {len(names) - 5} more" if names[5:] else "")
            log.warning("the job does not get %s; pass export_all=True, or set METE_EXPORT_ALL to true or false", shown)
        return {**options, "export_all": self._export_all}

    def _submit(self, spec: pb.JobSpec, key: str | None = None, *, advises: bool = False) -> Job:
        request = pb.SubmitRequest(spec=spec, key=key or str(uuid.uuid4()))
        response = self.call(request, pb.SubmitResponse)
        warn(response.notes)
        # A loop that submits equal requests waits for the advice only once.
        wanted = (spec.role, spec.shape.SerializeToString(deterministic=True))
        if advises and response.HasField("claim") and wanted not in self._advised:
            self._advised.add(wanted)
            # The job exists, so missing advice must not fail the call.
            with suppress(MeteError):
                check = explain_pb2.CheckClaimRequest(claim=response.claim)
                for advice in self._connection.call(check, explain_pb2.CheckClaimResponse).warnings:
                    log.warning("job %s: %s", response.job, advice)
        return Job(response.job, self._service)

    def _check_quota(self, spec: pb.JobSpec) -> Sequence[str]:
        """Validates a job and returns the leader's warnings about its role's quota."""
        if spec.partition or spec.qos:
            require_in_policy(self._connection, spec.partition.split(","), spec.qos)
        claim = self.call(pb.SubmitRequest(spec=spec, dry_run=True), pb.SubmitResponse).claim
        request = explain_pb2.CheckClaimRequest(claim=claim)
        return self._connection.call(request, explain_pb2.CheckClaimResponse).warnings

    def job(self, name: str | int) -> Job:
        """Finds a job by its full id or its number."""
        row = Job(str(name), self._service).status()
        if "/" in str(name) or re.fullmatch(r"\d+_\d+", str(name)):
            raise invalid("name", f"{name} is an element; use {row.job} and pass the index to its methods")
        if str(name) not in (row.job, row.job.rpartition("-")[2]):
            raise not_named("job", str(name), row.job)
        return Job(row.job, self._service)

    def jobs(
        self, *, user: str = "", state: str | Iterable[str] = (), history: bool = False, limit: int | None = None
    ) -> list[pb.JobRow]:
        """Lists jobs, newest first: by default all in the queue, including recently ended ones.

        `history` adds the jobs that are only in the history database, which may be millions; `limit`
        returns only the newest. A period that the database lacks becomes a warning, and its outage
        raises `HistoryUnavailableError`.
        """
        if limit is not None and limit < 1:
            raise invalid("limit", "must be at least 1")
        states = [enum_value(pb.JobState, it, "state") for it in strings(state)]
        request = pb.ListRequest(user=user, states=states, history=history)
        rows: list[pb.JobRow] = []
        missing: dict[int, pb.MissingPeriod] = {}
        while True:
            request.page_size = min(limit - len(rows), PAGE_SIZE) if limit else PAGE_SIZE
            page = self.call(request, pb.ListResponse)
            rows += page.jobs
            for period in page.missing:
                if period.is_temporary:
                    raise error("HISTORY_UNAVAILABLE", describe_missing(period))
                missing[period.from_ms] = period
            if not page.next_page_token or len(rows) == limit:
                break
            request.page_token = page.next_page_token
        since_ms = rows[-1].submitted_ms if len(rows) == limit else 0
        warn([describe_missing(it) for it in missing.values() if it.until_ms >= since_ms])
        return rows
