"""Spare threads for Python 3.12.0 to 3.12.2, which start no thread once the main thread has ended.

An executor finishes its calls in that phase, and gRPC starts threads for each stream. So threads are
started early, and each runs a `Thread` that Python has refused. Other releases are not touched.
"""

import _thread
import functools
import os
import queue
import sys
import threading
from typing import Any

IS_AFFECTED = sys.implementation.name == "cpython" and (3, 12, 0) <= sys.version_info[:3] < (3, 12, 3)

SPARES_PER_WORKER = 6
"""One to feed the worker and two for its tunnel, and as many for its replacement."""


class Spares:
    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)
        self._start_normally = vars(threading)["_start_new_thread"]
        vars(threading)["_start_new_thread"] = self._start

    def _reset(self) -> None:
        self._count = 0
        self._idle = threading.Semaphore(0)
        self._refused: queue.SimpleQueue[Any] = queue.SimpleQueue()

    def grow_to(self, count: int) -> None:
        while self._count < count:
            try:
                _thread.start_new_thread(self._serve, ())
            except RuntimeError:
                return
            self._count += 1
            self._idle.release()

    def _start(self, bootstrap: Any, arguments: tuple[()]) -> None:
        try:
            self._start_normally(bootstrap, arguments)
        except RuntimeError:
            if sys.is_finalizing() or not self._idle.acquire(blocking=False):
                raise
            self._refused.put(bootstrap)

    def _serve(self) -> None:
        while True:
            bootstrap = self._refused.get()
            bootstrap()
            self._idle.release()
            # `join` waits for this lock, which the end of the native thread would release.
            bootstrap.__self__._tstate_lock.release()


spares = functools.cache(Spares)


def reserve_for(feeder: threading.Thread) -> None:
    """Keeps spares for the thread of a new worker, and for the running threads of the same name."""
    if IS_AFFECTED:
        workers = 1 + sum(it.name == feeder.name for it in threading.enumerate())
        spares().grow_to(SPARES_PER_WORKER * workers)
