"""Polling with a deadline."""

import time
from collections.abc import Callable

TIMEOUT = 120.0  # seconds; allows for a loaded machine


def wait_until[T](condition: Callable[[], T | None], what: str = "a condition", *, timeout: float = TIMEOUT) -> T:
    """Call `condition` until it returns a true value, and return that value.

    Raises `TimeoutError`, which mentions `what`, after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    interval = 0.02
    while not (value := condition()):
        if time.monotonic() >= deadline:
            raise TimeoutError(f"timed out after {timeout:g}s waiting for {what}")
        time.sleep(interval)
        interval = min(interval * 1.3, 0.5)
    return value
