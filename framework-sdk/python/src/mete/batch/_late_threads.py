"""Lets threads start while Python 3.12.0 to 3.12.2 waits for other threads at exit.

Only those releases refuse that. An executor finishes its calls in this phase, and gRPC starts
threads for each stream. The C API has no such check.
"""

import functools
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any


@functools.cache
def allow_late_threads() -> None:
    if sys.implementation.name != "cpython" or not (3, 12, 0) <= sys.version_info[:3] < (3, 12, 3):
        return
    import ctypes

    start_normally = vars(threading)["_start_new_thread"]
    targets: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
    entry = ctypes.CFUNCTYPE(None, ctypes.c_void_p)(lambda _: targets.get()())
    signature = ctypes.PYFUNCTYPE(ctypes.c_long, type(entry), ctypes.c_void_p)
    start_natively = signature(("PyThread_start_new_thread", ctypes.pythonapi))

    def start(function: Callable[..., object], arguments: tuple[Any, ...]) -> Any:
        try:
            return start_normally(function, arguments)
        except RuntimeError:
            if sys.is_finalizing() or (identifier := start_natively(entry, None)) == -1:
                raise
        targets.put(functools.partial(function, *arguments))
        return identifier

    vars(threading)["_start_new_thread"] = start
