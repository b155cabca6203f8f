"""The framework that runs one task for each worker in a table, and kills all others.

Its handlers run in the session's thread. The supervisor edits the table from Dask's event loop and
never waits for a master, so computations continue while there is no leader.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import dataclass, replace

from distributed.deploy.spec import ProcessInterface

import mete
from mete._units import optional_seconds, strings

CLAIM = "workers"
OTHER_NODE_CLAIM = "worker-on-other-node"
"""Excludes the nodes where starts keep failing. Its wait reason tells whether another could run a worker."""
MAX_FAILED_STARTS = 3
MAX_BACKOFF = 60.0
BACKOFF_RESET = 300.0
MAX_HANDOVER = 300.0
"""A worker is replaced in the last third of its time limit, but at most this long before the end."""


class Worker(ProcessInterface):
    """A requested worker. Its name is its task's id and is never used again."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        # Written by the framework.
        self.run: mete.Run | None = None
        self.launched_at = 0.0
        self.started_at = math.inf
        self.started_on_node = 0.0
        self.reclaimed: str | None = None
        self.ended: str | None = None
        # Written by the supervisor.
        self.joined = False
        self.absent_since: float | None = None
        self.retiring = False
        self.startup_time = 0.0
        self.deadline_on_node = math.inf
        self.stated_limit: float | None = None

    @property
    def time_limit(self) -> float:
        """The stated limit, or else the one that the masters have filled in, if any."""
        return self.stated_limit or self.deadline_on_node - self.started_on_node

    @property
    def expires_at(self) -> float:
        return self.started_at + self.time_limit - min(self.time_limit / 3, MAX_HANDOVER)

    @property
    def lead_time(self) -> float:
        """Its replacement will take as long to start, so it is requested that much earlier."""
        return min(self.startup_time, self.time_limit / 6)

    @property
    def is_expiring(self) -> bool:
        """It nears its time limit, and nobody waits for its resources."""
        return self.joined and not self.reclaimed and time.monotonic() >= self.expires_at - self.lead_time


@dataclass(frozen=True)
class Backoff:
    delay: float = 0.0
    until: float = 0.0


@dataclass
class FailedStarts:
    """The workers in a row that were lost before they connected."""

    # Written by the supervisor.
    count: int = 0
    nodes: frozenset[str] = frozenset()
    last_message: str = ""
    # Written by the framework.
    other_node_fits: bool = True

    def add(self, node: str, message: str) -> None:
        self.count += 1
        self.nodes |= {node}
        self.last_message = message

    @property
    def suspect_nodes(self) -> list[str]:
        return sorted(self.nodes) if self.count >= MAX_FAILED_STARTS else []

    @property
    def is_hopeless(self) -> bool:
        """A broken node is often the only idle one, so its failures alone say nothing about the workers."""
        return len(self.nodes) >= MAX_FAILED_STARTS or not self.other_node_fits


class WorkerTasks(mete.Framework):
    def __init__(self, claim: mete.Claim, task: mete.Task) -> None:
        self.workers: dict[str, Worker] = {}
        self.task = task
        self.wait_reason: mete.Waiting | None = None
        self.policy_refusal: str | None = None
        self.failed_starts = FailedStarts()
        self._claim = claim
        self._time_limit = optional_seconds(task.time_limit, "time_limit")
        self._backoffs: dict[str, Backoff] = {}
        self._killed: set[mete.Run] = set()

    def back_off(self, node: str) -> None:
        """Avoid a node for twice as long as last time, so that other nodes get a chance."""
        now, last = time.monotonic(), self._backoffs.get(node, Backoff())
        if now >= last.until:
            is_recent = last.delay and now < last.until + BACKOFF_RESET
            delay = min(2 * last.delay, MAX_BACKOFF) if is_recent else 1.0
            self._backoffs[node] = Backoff(delay, now + delay)

    def joined(self, worker: Worker, deadline: float) -> None:
        """A worker has connected, and has reported the end of its time limit on its node's clock."""
        worker.startup_time = time.monotonic() - worker.launched_at
        worker.stated_limit, worker.deadline_on_node = self._time_limit, deadline

    def tick(self, session: mete.Session) -> None:
        missing, suspects, claims = len(self._unlaunched()), self.failed_starts.suspect_nodes, session.claims
        try:
            if missing != (claims[CLAIM].remaining if CLAIM in claims else 0):
                session.want_remaining(CLAIM, self._claim, missing)
                self.policy_refusal = None
            if missing and suspects:
                where = [*strings(self._claim.where), *(f"node!={node}" for node in suspects)]
                session.want_remaining(OTHER_NODE_CLAIM, replace(self._claim, where=where), 1)
            else:
                session.withdraw(OTHER_NODE_CLAIM)
        except mete.PolicyError as error:
            self.policy_refusal = error.detail
        released = {run for run in session.runs if run.task not in self.workers}
        if new := released - self._killed:
            session.kill(*new, reason="the Dask cluster released this worker")
        self._killed = released

    def offers(self, session: mete.Session, offers: mete.Offers) -> None:
        now, slots, delays = time.monotonic(), [], []
        for slot in offers.slots():
            if (delay := self._backoffs.get(slot.node, Backoff()).until - now) > 0:
                delays.append(delay)
            else:
                slots.append(slot)
        for (name, worker), slot in zip(self._unlaunched(), slots, strict=False):
            worker.run, worker.launched_at = slot.launch(self.task, id=name), now
        if delays:
            offers.decline("a Dask worker failed on this node", duration=max(min(delays), 1.0))

    def refused(self, session: mete.Session, run: mete.Run, error: mete.MeteError) -> None:
        if worker := self.workers.get(run.task):
            worker.run = None
        # A new policy must not end the session, and with it the running workers.
        if isinstance(error, mete.PolicyError):
            self.policy_refusal = error.detail
            self.back_off(run.node)
        else:
            super().refused(session, run, error)

    def update(self, session: mete.Session, update: mete.Update) -> None:
        worker = self.workers.get(update.run.task)
        if update.phase == mete.Phase.RUNNING:
            self.policy_refusal = None
        if worker and update.phase == mete.Phase.RUNNING and worker.started_at == math.inf:
            # The update may be late, and the node's clock may be wrong.
            worker.started_on_node = update.time
            worker.started_at = max(worker.launched_at, time.monotonic() - max(time.time() - update.time, 0))
        if worker and update.terminal:
            reason = f" with {update.reason}" if update.reason else ""
            lines = [f"ended{reason}: {update.message or f'exit code {update.exit_code}'}"]
            # A Dask worker exits with 0 even after an error.
            if update.phase in (mete.Phase.FAILED, mete.Phase.FINISHED):
                with suppress(mete.MeteError):
                    lines += session.logs(update.run, stream="stderr", tail=20)
            worker.ended = "\n".join(lines)

    def reclaim(self, session: mete.Session, notice: mete.Reclaim) -> None:
        for run in notice.runs:
            if worker := self.workers.get(run.task):
                worker.reclaimed = f"is reclaimed within {notice.within:.0f} s ({notice.ticket}): {notice.because}"

    def waiting(self, session: mete.Session, waiting: mete.Waiting) -> None:
        if waiting.claim == CLAIM:
            self.wait_reason = waiting if waiting.code else None
        elif (failed := self.failed_starts).suspect_nodes:
            failed.other_node_fits = not waiting.infeasible

    def connected(self, session: mete.Session) -> None:
        self.wait_reason = None

    def _unlaunched(self) -> list[tuple[str, Worker]]:
        return [(name, worker) for name, worker in self.workers.copy().items() if not worker.run]
