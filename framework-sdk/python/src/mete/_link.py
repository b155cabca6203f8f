"""The connection state that a session's threads share, and the one lock that guards all its state."""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable
from typing import Any

from mete._connection import Connection, Stream
from mete._errors import MeteError
from mete.framework.v1 import framework_pb2 as pb

EventStream = Stream[pb.Event]


class Link:
    """Calls go to the master of `stream`, which is set once that stream's snapshot is applied."""

    def __init__(self, connection: Connection, registration: pb.SubscribeRequest) -> None:
        self.connection = connection
        self.registration = registration
        self.lock = threading.Condition()
        self.framework_id = ""
        self.stream: EventStream | None = None
        self.in_flight: set[Any] = set()
        self.last_failure: MeteError | None = None
        self.end: BaseException | None = None
        self.ended = threading.Event()
        self.threads: list[threading.Thread] = []

    def spawn(self, name: str, target: Callable[[], None]) -> threading.Thread:
        """Starts a thread whose failure ends the session."""

        def guarded() -> None:
            try:
                target()
            except BaseException as failure:  # noqa: BLE001
                self.close(failure)

        thread = threading.Thread(target=guarded, name=f"mete-{name}", daemon=True)
        thread.start()
        self.threads.append(thread)
        return thread

    def wait(self, condition: Callable[[], object], timeout: float | None = None) -> bool:
        """Returns whether the condition came true. Raises if the session ends first."""
        with self.lock:
            self.lock.wait_for(lambda: condition() or self.end, timeout)
            if condition():
                return True
            self.check()
            return False

    def check(self) -> None:
        if isinstance(self.end, MeteError):
            raise copy.copy(self.end)
        if self.end:
            raise self.end

    def drop(self, stream: EventStream, failure: MeteError) -> None:
        """Abandons a stream and the calls to its master, so that the session reconnects."""
        with self.lock:
            self.connection.failed(stream.endpoint.address, failure)
            self.last_failure = failure
            stream.cancel()
            if stream is self.stream:
                self._down()

    def close(self, end: BaseException) -> None:
        with self.lock:
            self.end = self.end or end
            self.ended.set()
            self._down()
        self.connection.close()

    def _down(self) -> None:
        self.stream = None
        while self.in_flight:
            self.in_flight.pop().cancel()
        self.lock.notify_all()
