"""The handle through which a framework reads its state and calls the master."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Literal, final

from mete._calls import Calls
from mete._claim import Claim
from mete._cost import PreemptionCost, write_cost
from mete._demand import Demand
from mete._errors import MeteError, TornDownError, error, from_verdict
from mete._events import ClaimStatus, Reclaim, Run, read_run, write_run
from mete._inbox import Inbox
from mete._link import Link
from mete._logs import read_logs
from mete._store import Store
from mete._units import Duration, enum_value, optional_ms, optional_seconds, strings, whole
from mete._view import View
from mete.framework.v1 import framework_pb2 as pb
from mete.node.v1 import node_pb2
from mete.types.v1 import types_pb2

log = logging.getLogger("mete")

RUNS_PER_CALL = 4096
STOP_TIMEOUT = 5


@final
class Session:
    """A framework's connection, from `mete.run` or `mete.start`. Any thread may use it.

    Calls take effect once and in order. They wait while no master answers, and raise `ClosedError`
    once the session has ended.
    """

    def __init__(self, link: Link) -> None:
        self._link = link
        self._view = View()
        self._inbox = Inbox()
        self._calls = Calls(link)
        self._demand = Demand(link, self._view, self._calls)
        self._stopping = False
        self._tearing_down = False
        self._handler_thread: threading.Thread | None = None
        self._finished = threading.Event()
        self._failure: BaseException | None = None
        self._failure_seen = False
        self.store = Store(self._calls)

    def __enter__(self) -> Session:
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        self.close()
        if kind is None and self._failure and not self._failure_seen:
            raise self._failure

    @property
    def name(self) -> str:
        return self._link.registration.name

    @property
    def framework_id(self) -> str:
        return self._link.framework_id

    @property
    def incarnation(self) -> int:
        """The number of this process among the framework's processes, from 1."""
        return self._link.registration.incarnation

    @property
    def masters(self) -> list[str]:
        return self._link.connection.masters

    @property
    def runs(self) -> list[Run]:
        """The runs whose last update is still to come, including launches in flight."""
        with self._link.lock:
            return list(self._view.live())

    @property
    def claims(self) -> dict[str, ClaimStatus]:
        with self._link.lock:
            return self._view.statuses.copy()

    @property
    def wanted(self) -> int:
        """The number of tasks that the claims still ask for."""
        with self._link.lock:
            return self._view.wanted

    @property
    def idle(self) -> bool:
        """Whether nothing runs and nothing is wanted."""
        with self._link.lock:
            return not any(self._view.live()) and not self.wanted

    @property
    def closed(self) -> bool:
        return self._link.end is not None

    def want(self, id: str, claim: Claim) -> None:
        """Declares or updates a claim. Repeating it has no effect, even after a restart.

        If it asks for something else, its open offers are rescinded and new ones follow.
        """
        self._demand.change([self._demand.build(id, claim)])

    def want_all(self, claims: Mapping[str, Claim]) -> None:
        """Declares several claims atomically."""
        self._demand.change([self._demand.build(id, claim) for id, claim in claims.items()])

    def want_more(self, id: str, more: int = 1) -> None:
        """Raises the count of a declared claim."""
        self._demand.add(id, whole(more, "more"))

    def want_remaining(self, id: str, claim: Claim, remaining: int) -> None:
        """Asks for `remaining` tasks beyond those launched or in flight; `claim.count` is ignored."""
        self._demand.set_remaining(self._demand.build(id, claim), whole(remaining, "remaining"))

    def withdraw(self, *ids: str) -> None:
        """Removes claims, if they exist, with their counts. Their tasks keep running."""
        self._demand.change(remove=ids)

    def kill(self, *runs: Run, grace: Duration | None = None, reason: str = "") -> dict[Run, MeteError]:
        """Asks to kill runs; their ends arrive as updates. Returns those that are unknown or over.

        `grace` is the time from SIGTERM to SIGKILL, by default the task's `kill_grace`.
        """
        grace_ms = optional_ms(grace, "grace")
        sent = []
        with self._link.lock:
            for run in [write_run(run) for run in runs]:
                if (deferred := self._view.unsent.get(read_run(run))) is None:
                    sent.append(run)
                else:
                    deferred.append(pb.KillRequest(runs=[run], grace_ms=grace_ms, reason=reason))
        misses = {}
        for at in range(0, len(sent), RUNS_PER_CALL):
            request = pb.KillRequest(runs=sent[at : at + RUNS_PER_CALL], grace_ms=grace_ms, reason=reason)
            for run, verdict in zip(request.runs, self._calls.change(request, pb.KillResponse).runs, strict=True):
                if refusal := from_verdict(verdict):
                    misses[read_run(run)] = refusal
        return misses

    def suppress(self, *roles: str) -> None:
        """Stops offers for these roles, or for all, until `revive` or the next process."""
        current = self._link.registration

        def apply() -> None:
            current.suppressed_roles[:] = sorted({*current.suppressed_roles, *(roles or current.roles)})

        self._calls.change(pb.SuppressRequest(roles=roles), pb.SuppressResponse, apply)

    def revive(self, *roles: str) -> None:
        """Resumes offers for these roles, or for all, including the declined ones."""
        current = self._link.registration

        def apply() -> None:
            current.suppressed_roles[:] = [it for it in current.suppressed_roles if roles and it not in roles]

        if self._calls.change(pb.ReviveRequest(roles=roles), pb.ReviveResponse, apply).suppressed_by_operator:
            log.warning("offers to %s stay suppressed until an operator revives them", self.name)

    def update_roles(self, *roles: str) -> None:
        """Replaces the framework's roles. Tasks of a removed role keep running."""
        current = self._link.registration
        with self._link.lock:
            request = pb.UpdateFrameworkRequest(
                roles=roles,
                suppressed_roles=[it for it in current.suppressed_roles if it in roles],
                failover_timeout_ms=current.failover_timeout_ms or None,
                labels=current.labels,
                service_address=current.service_address,
            )

        def apply() -> None:
            current.roles[:], current.suppressed_roles[:] = request.roles, request.suppressed_roles

        self._calls.change(request, pb.UpdateFrameworkResponse, apply)

    def set_preemption_cost(self, runs: Iterable[Run], cost: PreemptionCost | None) -> None:
        """Replaces the cost of those of `runs` that are live; `None` withdraws it.

        Fails with the code `UNSUPPORTED` until every master has a release that knows costs.
        """
        ids = [write_run(run) for run in runs]
        stated = None if cost is None else write_cost(cost)
        for start in range(0, len(ids), RUNS_PER_CALL):
            request = pb.SetPreemptionCostRequest(runs=ids[start : start + RUNS_PER_CALL], cost=stated)
            self._calls.change(request, pb.SetPreemptionCostResponse)

    def answer_reclaim(self, notice: Reclaim, runs: Iterable[Run] = ()) -> list[Run]:
        """Names other victims on the same nodes, or accepts the suggested ones. Returns the victims.

        Raises `InvalidError` if they free too little, and `NotFoundError` if the preemption is over.
        """
        victims = pb.ReclaimRuns(runs=[write_run(run) for run in runs])
        return self._answer(pb.AnswerReclaimRequest(ticket=notice.ticket, accept=victims))

    def counter_reclaim(self, notice: Reclaim, agent_ids: Iterable[str]) -> list[Run]:
        """Proposes to preempt on other agents. Returns the victims."""
        agents = pb.ReclaimAgents(agent_ids=strings(agent_ids))
        return self._answer(pb.AnswerReclaimRequest(ticket=notice.ticket, counter=agents))

    def decline_reclaim(self, notice: Reclaim, reason: str) -> list[Run]:
        """Records an objection for `mete ticket show`. Returns the victims, which do not change."""
        return self._answer(pb.AnswerReclaimRequest(ticket=notice.ticket, decline=reason))

    def _answer(self, request: pb.AnswerReclaimRequest) -> list[Run]:
        victims = self._calls.change(request, pb.AnswerReclaimResponse).runs
        with self._link.lock:
            return [self._view.amend(read_run(run)) for run in victims]

    def logs(
        self,
        run: Run,
        *,
        stream: Literal["stdout", "stderr"] | None = None,
        tail: int | None = None,
        follow: bool = False,
        container: str = "",
    ) -> Iterator[str]:
        """Reads a run's output from its agent, as lines without newlines; also after its end."""
        request = node_pb2.LogsRequest(
            run=types_pb2.RunRef(framework_id=self.framework_id, run=write_run(run)),
            stream=enum_value(node_pb2.LogStream, stream, "stream"),
            tail_lines=None if tail is None else whole(tail, "tail"),
            follow=follow,
            container=container,
        )

        def current_address() -> str:
            # The agent may have restarted on another port since the launch.
            current = self._calls.read(pb.ReconcileRequest(runs=[request.run.run]), pb.ReconcileResponse).runs
            return next((it.node_address for it in current), "") or run.node_address

        if not (address := current_address()):
            raise error("NOT_FOUND", f"no node is known to have the log of {run}")
        return read_logs(
            self._link.connection, address, request, lambda: current_address() if run in self.runs else None
        )

    def wake(self) -> None:
        """Makes the `tick` handler run soon."""
        with self._link.lock:
            self._inbox.push_once("tick")
            self._link.lock.notify_all()

    def teardown(self, timeout: Duration | None = None) -> None:
        """Removes the framework: kills its tasks, deletes its store and ends the session.

        After `timeout` it raises `UnavailableError`, and the session keeps trying until closed.
        """
        seconds, self._tearing_down = optional_seconds(timeout, "timeout"), True
        with suppress(TornDownError):
            self._calls.change(pb.TeardownRequest(), pb.TeardownResponse, timeout=seconds)
        self._link.close(error("TORN_DOWN", "the framework was torn down"))

    def close(self) -> None:
        """Ends the session after the current handler, or within 5 s. Tasks keep running."""
        with self._link.lock:
            self._stopping = True
            self._link.lock.notify_all()
        if threading.current_thread() is not self._handler_thread:
            self._finished.wait(STOP_TIMEOUT)
            self._link.close(error("CLOSED", "the session is closed"))

    def wait(self, timeout: Duration | None = None) -> None:
        """Waits for the session's end, and raises what `mete.run` would raise, or `TimeoutError`."""
        if threading.current_thread() is self._handler_thread:
            raise error("INVALID", "a handler cannot wait for its own session")
        if not self._finished.wait(optional_seconds(timeout, "timeout")):
            raise TimeoutError(f"framework {self.name} is still running")
        failure, self._failure_seen = self._failure, True
        if failure:
            raise failure
