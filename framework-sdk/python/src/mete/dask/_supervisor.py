"""Decides which workers to start, replace, retire and release. Runs in the scheduler's event loop."""

from __future__ import annotations

import asyncio
import logging
import math
import pickle
import time
from collections import deque
from collections.abc import Callable, Collection, Coroutine

from distributed import Scheduler
from distributed.scheduler import WorkerState

import mete
from mete.dask._tasks import FailedStarts, Worker, WorkerTasks

logger = logging.getLogger("mete.dask")

RETRY_INTERVAL = 5.0
CALL_POLL_INTERVAL = 1.0
LAUNCH_TIME = 2.0
"""A replacement that is not launched within this time is assumed to lack room."""


class WorkerError(RuntimeError):
    """Workers cannot start, or fit no node or quota limit."""


class Supervisor:
    def __init__(
        self,
        scheduler: Scheduler,
        session: mete.Session,
        subscribe: Callable[[], mete.Session],
        tasks: WorkerTasks,
        death_timeout: float,
        start_timeout: float,
    ) -> None:
        self.error: str | None = None
        self.log: deque[str] = deque(maxlen=1000)
        self._scheduler = scheduler
        self._session = session
        self._subscribe = subscribe
        self._reconnection: asyncio.Task[None] | None = None
        self._refusal: str | None = None
        self._tasks = tasks
        self._workers = tasks.workers
        self._death_timeout = death_timeout
        self._start_timeout = start_timeout
        self._has_worked = False
        self._give_up_at = math.inf
        self._problem: str | None = None
        self._wait_reason: mete.Waiting | None = None
        self._retirements: set[asyncio.Task[None]] = set()

    def needs_replacement(self, name: str) -> bool:
        """Check a planned worker. If it is lost, reclaimed or expiring, the caller plans another instead."""
        worker = self._workers.get(name)
        if not worker or not (run := worker.run):
            return False
        if worker.reclaimed:
            self._report(logging.WARNING, f"{name} on {run.node} {worker.reclaimed}")
            return True
        if not (loss := worker.ended or self._check_connection(name, worker)):
            if is_expiring := worker.is_expiring:
                self._report(logging.INFO, f"{name} on {run.node} nears its time limit")
            return is_expiring
        message = f"{name} on {run.node} {loss}"
        self._report(logging.WARNING, message)
        self._tasks.back_off(run.node)
        if not worker.joined:
            self._tasks.failed_starts.add(run.node, message)
        return True

    def apply(self, plan: Collection[str]) -> None:
        """Request the planned workers, and release the others once their data has moved."""
        self._has_worked |= bool(self._scheduler.workers)
        before = set(self._workers)
        self._workers.update({name: Worker() for name in plan if name not in before})
        self._shrink_to(plan)
        if set(self._workers) != before and not self._session.closed:
            self._session.wake()
        if not plan:
            self._tasks.failed_starts = FailedStarts()
        self._report_problems()

    def stop(self) -> None:
        for retirement in self._retirements:
            retirement.cancel()
        if self._reconnection:
            self._reconnection.cancel()

    async def _reconnect(self) -> None:
        """Take over the framework again, before its failover timeout ends all workers."""
        launched = {name: worker for name, worker in self._workers.items() if worker.run}
        while True:
            try:
                self._session = await asyncio.to_thread(self._subscribe)
                break
            except mete.UnavailableError as error:
                self._report(logging.WARNING, f"cannot reconnect yet: {error}")
            except mete.MeteError as error:  # An administrator may yet add the role or the grant.
                self._refusal = f"framework {self._session.name} cannot reconnect: {error}"
            await asyncio.sleep(RETRY_INTERVAL)
        self._report(logging.WARNING, f"framework {self._session.name} has reconnected")
        for name in launched.keys() - {run.task for run in self._session.runs}:
            launched[name].ended = launched[name].ended or "is unknown to the masters, as after a restore"
        self._reconnection = self._refusal = None

    def _check_connection(self, name: str, worker: Worker) -> str | None:
        if state := self._state_of(name):
            if not worker.joined:
                self._tasks.failed_starts = FailedStarts()
                self._give_up_at = math.inf
                self._tasks.joined(worker, float(state.extra.get("mete_deadline", math.inf)))
            worker.joined, worker.absent_since = True, None
        elif worker.absent_since is None:
            worker.absent_since = time.monotonic()
        elif time.monotonic() - worker.absent_since > self._death_timeout:
            address = self._scheduler.contact_address or self._scheduler.address
            return f"has had no connection to the scheduler at {address} for {self._death_timeout:g} s"
        return None

    def _shrink_to(self, plan: Collection[str]) -> None:
        connected = {state.name: state for state in self._scheduler.workers.values()}
        has_recipient = any(state.name in plan for state in self._scheduler.running)
        leaving = {}
        for name in self._workers.keys() - plan:
            worker, state = self._workers[name], connected.get(name)
            is_empty = not (state and (state.has_what or (worker.is_expiring and state.processing)))
            if not state or worker.ended or (state.has_what and not plan):
                del self._workers[name]
            # Without a recipient it keeps working: a replacement may arrive before its deadline.
            elif not worker.retiring and (has_recipient or is_empty or self._must_make_room(worker, plan)):
                worker.retiring = True
                if worker.is_expiring:
                    self._spawn(self._retire({name: worker}, finish_calls=True))
                else:
                    leaving[name] = worker
        if leaving:
            self._spawn(self._retire(leaving, finish_calls=False))

    def _must_make_room(self, worker: Worker, plan: Collection[str]) -> bool:
        """If all workers expire and no replacement fits, one must pass its data to the others."""
        requested_at = worker.expires_at - worker.lead_time
        if time.monotonic() < requested_at + LAUNCH_TIME or len(self._scheduler.running) < 2:
            return False
        return not any(it.retiring or (name in plan and it.run) for name, it in self._workers.items())

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        retirement = asyncio.create_task(work)
        self._retirements.add(retirement)
        retirement.add_done_callback(self._retirements.discard)

    async def _finish_calls(self, name: str, worker: Worker) -> None:
        """Start no more calls on a worker, and copy its data to others until the running ones end."""
        while worker.is_expiring and name in self._scheduler.aliases:
            await self._scheduler.retire_workers(names=[name], close_workers=False, remove=False)
            since = time.time()
            await asyncio.sleep(CALL_POLL_INTERVAL)
            # Only a heartbeat updates `executing`.
            while (state := self._state_of(name)) and state.processing and state.last_seen < since:
                await asyncio.sleep(CALL_POLL_INTERVAL)
            if not (state and state.processing and state.executing):
                return

    def _state_of(self, name: str) -> WorkerState | None:
        return self._scheduler.workers.get(self._scheduler.aliases.get(name, ""))

    async def _retire(self, workers: dict[str, Worker], *, finish_calls: bool) -> None:
        try:
            if finish_calls:
                for name, worker in workers.items():
                    await self._finish_calls(name, worker)
            retired = await self._scheduler.retire_workers(names=list(workers), close_workers=True)
            for identity in retired.values():
                self._report(logging.INFO, f"{identity['name']} is retired")
        except Exception:
            logger.exception("cannot retire %s", ", ".join(workers))
        await asyncio.sleep(RETRY_INTERVAL)
        for worker in workers.values():
            worker.retiring = False

    def _report_problems(self) -> None:
        waiting = self._tasks.wait_reason
        if waiting and waiting != self._wait_reason:
            self._report(logging.INFO, f"workers wait with {waiting.code}: {waiting.detail}")
        self._wait_reason = waiting
        previous, self.error = self.error, self._find_error()
        if self.error and self.error != previous:
            self._report(logging.ERROR, self.error)
        if self.error and not self._scheduler.workers:
            self._fail_computations(WorkerError(self.error))

    def _find_error(self) -> str | None:
        if self._session.closed:
            try:
                self._session.wait(0)
            except TimeoutError:
                return None
            # After a restore, the masters answer DENIED if the backup lacks the role or the grant.
            except mete.RestoredError, mete.DeniedError:
                self._reconnection = self._reconnection or asyncio.create_task(self._reconnect())
                if not self._reconnection.done():
                    return self._refusal
                return f"framework {self._session.name} cannot reconnect: {self._reconnection.exception()}"
            except Exception as error:  # noqa: BLE001 - reported to the user as a WorkerError
                return f"framework {self._session.name} has ended: {error}"
            return f"framework {self._session.name} has ended"
        problem = self._find_start_problem()
        if not problem or not self._has_worked:
            return problem
        # The same workers have run before, so the problem is likely to pass.
        self._give_up_at = min(self._give_up_at, time.monotonic() + self._start_timeout)
        if time.monotonic() >= self._give_up_at:
            return problem
        if problem != self._problem:
            self._problem = problem
            self._report(logging.WARNING, f"waiting for this to change: {problem}")
        return None

    def _find_start_problem(self) -> str | None:
        missing = [worker for worker in self._workers.values() if not worker.joined]
        if not missing:
            self._give_up_at, self._problem = math.inf, None
        if not missing or any(worker.run for worker in missing):
            return None
        if self._tasks.policy_refusal:
            return f"the site policy refuses the workers: {self._tasks.policy_refusal}"
        if self._wait_reason and self._wait_reason.infeasible:
            return f"workers can never run ({self._wait_reason.code}): {self._wait_reason.detail}"
        if self._tasks.failed_starts.is_hopeless:
            return f"workers cannot start: {self._tasks.failed_starts.last_message}"
        return None

    def _fail_computations(self, error: WorkerError) -> None:
        """Fail the Dask tasks that would otherwise wait for a worker forever."""
        scheduler, stimulus = self._scheduler, f"mete-no-workers-{time.time()}"
        exception, follow_ups = pickle.dumps(error), {}
        for task in [*scheduler.unrunnable, *scheduler.queued]:
            follow_ups.update(scheduler.transition(task.key, "erred", stimulus, exception=exception, cause=task.key))
        scheduler.transitions(follow_ups, stimulus)

    def _report(self, level: int, message: str) -> None:
        logger.log(level, "%s", message)
        self.log.append(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {message}")
