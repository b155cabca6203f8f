"""An iterator over a server stream that is reopened whenever it breaks."""

import logging
import math
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from mete._connection import Backoff, Stream
from mete._errors import MeteError, UnavailableError
from mete._units import Duration, milliseconds

log = logging.getLogger("mete")


def deadline_after(timeout: Duration | None, field: str = "timeout") -> float:
    return math.inf if timeout is None else time.monotonic() + milliseconds(timeout, field) / 1000


class Subscription[T]:
    """An iterator that waits out failovers. It raises `TimeoutError` when its timeout has passed."""

    def __init__(
        self,
        open_stream: Callable[[float], Stream[Any]],
        read: Callable[[Stream[Any]], Iterable[T]],
        deadline: float,
        timeout_message: str,
    ) -> None:
        self._closed = threading.Event()
        self._streams: list[Stream[Any]] = []
        # The generator has no reference to `self`, so dropping the subscription cancels the stream.
        self._items = _resume(open_stream, read, deadline, timeout_message, self._closed, self._streams)

    def __iter__(self) -> Iterator[T]:
        return self

    def __next__(self) -> T:
        if self._closed.is_set():
            raise StopIteration
        return next(self._items)

    def close(self) -> None:
        """Ends the iteration. Any thread may call it."""
        self._closed.set()
        for stream in self._streams:
            stream.cancel()

    def __enter__(self) -> Subscription[T]:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _resume[T](
    open_stream: Callable[[float], Stream[Any]],
    read: Callable[[Stream[Any]], Iterable[T]],
    deadline: float,
    timeout_message: str,
    closed: threading.Event,
    current: list[Stream[Any]],
) -> Iterator[T]:
    backoff, failures = Backoff(), 0
    while not closed.is_set():
        timer, failure = None, None
        try:
            with open_stream(max(0.1, min(deadline - time.monotonic(), 10))) as stream:
                current[:] = [stream]
                if closed.is_set():
                    return
                if deadline < math.inf:
                    timer = threading.Timer(deadline - time.monotonic(), stream.cancel)
                    timer.daemon = True
                    timer.start()
                for item in read(stream):
                    backoff, failures = Backoff(), 0
                    yield item
        except MeteError as error:
            failure = error
        finally:
            if timer:
                timer.cancel()
        if closed.is_set():
            return
        if time.monotonic() >= deadline:
            raise TimeoutError(timeout_message) from failure
        if failure is None:
            return
        if not isinstance(failure, UnavailableError):
            raise failure
        failures += 1
        if failures == 5:
            log.warning("still trying to reconnect: %s", failure)
        closed.wait(min(backoff.next(), deadline - time.monotonic()))
