"""An executor's queue of calls, and the threads that feed them to workers: one thread per worker.

Promise: while a call is queued, at least one thread exists, and a thread resolves or requeues every
call that it takes. Futures are resolved outside the lock, because that runs their callbacks.
"""

import collections
import dataclasses
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import BrokenExecutor, Future
from typing import Any

from mete.batch._starts import StartPolicy
from mete.batch._worker import RetiringError, Worker, WorkerLostError, decode

log = logging.getLogger("mete.batch")

MAX_REQUEUES = 10
"""Lost nodes per call. Preemptions are not counted."""

IDLE_CHECK_INTERVAL = 1.0
"""How often an idle worker is asked whether it must retire."""


def is_exiting() -> bool:
    return not threading.main_thread().is_alive()


@dataclasses.dataclass
class Call:
    future: Future[Any]
    pickles: list[bytes]
    failures: int = 0
    requeues: int = 0
    needs_new_worker: bool = False

    def begin(self) -> bool:
        """Marks the future as running, unless it was cancelled."""
        return self.future.running() or self.future.set_running_or_notify_cancel()


class Pool:
    def __init__(
        self,
        new_worker: Callable[[], Worker],
        on_end: Callable[[], None],
        *,
        size: int,
        idle_timeout: float,
        start_timeout: float | None,
        retries: int,
        requeue: bool,
    ) -> None:
        self._new_worker = new_worker
        self._on_end = on_end
        self._size = size
        self._idle_timeout = idle_timeout
        self._retries = retries
        self._requeue = requeue
        self._changed = threading.Condition()
        self._queue: collections.deque[Call] = collections.deque()
        self._threads: dict[Worker, threading.Thread] = {}
        self._started: set[Worker] = set()
        self._unavailable: set[Worker] = set()  # Busy or stopping.
        self._starts = StartPolicy(start_timeout)
        self._reported = ""
        self._closed = False
        self._broken: BaseException | None = None

    def put(self, pickles: list[bytes]) -> Future[Any]:
        call = Call(Future(), pickles)
        with self._changed:
            self.check_open()
            self._queue.append(call)
            self._changed.notify()
        self._grow()
        return call.future

    def check_open(self) -> None:
        if self._broken is not None:
            raise self._broken_error()
        # In an atexit handler, the interpreter no longer waits for threads.
        if self._closed or (threading.current_thread() is threading.main_thread() and is_exiting()):
            raise RuntimeError("cannot schedule new futures after shutdown")

    def close(self, *, cancel: bool = False) -> None:
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            calls = list(self._queue) if cancel else []
            has_ended = not self._threads and not self._queue
        for call in calls:
            call.future.cancel()
        if has_ended:
            self._on_end()

    def abandon(self) -> None:
        """Closes the pool without taking a lock, as a finalizer must."""
        self._closed = True

    def join(self) -> None:
        while True:
            with self._changed:
                threads = list(self._threads.values())
            # A callback that waited here would wait for itself.
            if not threads or threading.current_thread() in threads:
                return
            for thread in threads:
                thread.join()

    def abort(self, cause: BaseException) -> None:
        """Fails every unfinished call and kills the workers."""
        with self._changed:
            self._broken = self._broken or cause
            calls, self._queue = self._queue, collections.deque()
            workers = list(self._threads)
            self._changed.notify_all()
        for worker in workers:
            worker.interrupt()
        for call in calls:
            if call.begin():
                call.future.set_exception(self._broken_error())

    def _broken_error(self) -> BrokenExecutor:
        error = BrokenExecutor(f"the executor cannot run calls: {self._broken}")
        error.__cause__ = self._broken
        return error

    def _grow(self) -> None:
        try:
            with self._changed:
                wanted = min(self._size, len(self._unavailable) + len(self._queue))
                while len(self._threads) < wanted:
                    worker = self._new_worker()
                    thread = threading.Thread(target=self._run, args=(worker,), name="mete-executor", daemon=False)
                    thread.start()
                    self._threads[worker] = thread
        except RuntimeError as error:  # No thread can be started.
            if not self._threads:
                self.abort(error)

    def _start_failed(self, worker: Worker, error: BaseException) -> None:
        with self._changed:
            if self._broken is not None:
                return
            self._unavailable.add(worker)
            fatal = self._starts.failed(error, worker.failed_on)
            # Failing is faster than starting, so a worker that has a node gets its chance.
            has_others = self._started or any(it.is_placed for it in self._threads.keys() - self._unavailable)
        if fatal is not None and not has_others:
            log.error("cannot start a worker: %s", fatal)
            self.abort(fatal)
        else:
            log.warning("cannot add a worker, and will try again: %s", error)

    def _report_wait(self, code: str, detail: str) -> None:
        if not self._started and code != self._reported:
            self._reported = code
            log.warning("the executor waits for a worker: %s (code %s)", detail, code)

    def _run(self, worker: Worker) -> None:
        try:
            if self._start(worker):
                while self._serve(worker):
                    pass
        except WorkerLostError as error:
            if not worker.is_blameless:
                self._start_failed(worker, error)
        except BaseException as error:  # noqa: BLE001
            self._start_failed(worker, error)
        finally:
            with self._changed:
                self._started.discard(worker)
                self._unavailable.add(worker)
            try:
                worker.stop()
            finally:
                self._remove(worker)

    def _start(self, worker: Worker) -> bool:
        since = time.monotonic()
        with self._changed:
            while (pause := self._starts.retry_at - time.monotonic()) > 0 and self._is_needed(since):
                self._changed.wait(min(pause, 0.25))
            if not self._is_needed(since):
                return False
            avoid = self._starts.nodes_to_avoid()
            require_feasible = bool(avoid) or not self._starts.has_worked
        if not worker.start(
            lambda: self._is_needed(since), self._report_wait, avoid, require_feasible=require_feasible
        ):
            return False
        with self._changed:
            self._started.add(worker)
            self._starts.started()
            self._reported = ""
        return True

    def _remove(self, worker: Worker) -> None:
        with self._changed:
            del self._threads[worker]
            self._unavailable.discard(worker)
            self._grow()  # Under the lock, so that `join` sees the replacement.
            if self._started or not self._queue:
                self._starts.reset_timeout()
            if self._closed and not self._threads:
                self._on_end()

    def _is_needed(self, idle_since: float) -> bool:
        with self._changed:
            while self._queue and self._queue[0].future.cancelled():
                self._queue.popleft().begin()
            if self._queue:
                return True
        is_ending = self._closed or self._broken or is_exiting()
        return not is_ending and time.monotonic() - idle_since < self._idle_timeout

    def _take(self, worker: Worker) -> Call | None:
        since = checked = time.monotonic()
        while self._is_needed(since):
            with self._changed:
                if not self._queue:
                    self._changed.wait(0.25)  # The end of the main thread wakes no waiter.
                if self._queue and (call := self._queue.popleft()).begin():
                    self._unavailable.add(worker)
                    return call
            if time.monotonic() - checked > IDLE_CHECK_INTERVAL:
                if worker.is_retiring():
                    break
                checked = time.monotonic()
        return None

    def _serve(self, worker: Worker) -> bool:
        """Runs the next call. Returns whether the worker continues."""
        call = self._take(worker)
        if call is None:
            return False
        self._grow()
        was_new = worker.is_new
        try:
            if call.needs_new_worker and not was_new:
                raise RetiringError
            reply = worker.call(call.pickles)
        except RetiringError:
            if not self._put_back(call):
                call.future.set_exception(self._broken_error())
            return False
        except BaseException as error:  # noqa: BLE001
            if not (isinstance(error, WorkerLostError) and self._retry(call, worker, error, was_new=was_new)):
                call.future.set_exception(self._broken_error() if self._broken else error)
            return False
        with self._changed:
            self._unavailable.discard(worker)
        value, raised = decode(*reply)
        if raised is None:
            call.future.set_result(value)
        else:
            call.future.set_exception(raised)
        return True

    def _retry(self, call: Call, worker: Worker, error: WorkerLostError, *, was_new: bool) -> bool:
        if worker.is_blameless or not worker.may_have_call:
            call.requeues += error.code != "EVICTED"
            again = call.requeues <= MAX_REQUEUES and (self._requeue or not worker.may_have_call)
        elif error.code == "TIME_LIMIT" and not was_new and self._requeue:
            again = call.needs_new_worker = True  # It had only a part of the limit.
        else:
            call.failures += 1
            again = call.failures <= self._retries
        if again:
            log.info("running a call again: %s", error)
        return again and self._put_back(call)

    def _put_back(self, call: Call) -> bool:
        with self._changed:
            if self._broken:
                return False
            self._queue.appendleft(call)
            self._changed.notify()
        return True
