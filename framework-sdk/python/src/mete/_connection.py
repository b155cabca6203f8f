"""The connection to a cluster: leader discovery and retries by reason code. Thread-safe."""

from __future__ import annotations

import os
import random
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress

from google.protobuf.message import Message

from mete._discovery import discover
from mete._endpoint import Endpoint, Stream
from mete._errors import MeteError, UnavailableError, error

__all__ = ["Backoff", "Connection", "Endpoint", "Stream"]


PROBE_TIMEOUT = 1.0
MAX_PROBE_TIMEOUT = 8.0
MAX_REDIRECTS = 3
IDLE_ENDPOINTS = 64
# Codes that leave open whether a request took effect.
NO_REPLY = ("UNREACHABLE", "UNKNOWN")


class Backoff:
    """Exponential backoff with jitter."""

    def __init__(self, limit: float = 2.0) -> None:
        self._ceiling = 0.025
        self._limit = limit

    def next(self) -> float:
        self._ceiling = min(self._ceiling * 2, self._limit)
        return random.uniform(self._ceiling / 2, self._ceiling)


class Connection:
    """Connects on first use. `framework` selects the credentials that were stored under that name."""

    def __init__(
        self,
        masters: str | Sequence[str] | None = None,
        *,
        context: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        framework: str | None = None,
        timeout: float = 30.0,
    ) -> None:
        self._given, self._credentials = discover(masters, context, credentials, framework)
        self.secure = self._credentials is not None
        self.timeout = timeout
        self._lock = threading.Lock()
        self._order = list(self._given)
        self._endpoints: weakref.WeakValueDictionary[tuple[str, str], Endpoint] = weakref.WeakValueDictionary()
        self._recent: deque[Endpoint] = deque(maxlen=IDLE_ENDPOINTS)
        self._was_reached = False
        self._closed = threading.Event()

    @property
    def masters(self) -> list[str]:
        """The configured and the discovered masters, the presumed leader first."""
        with self._lock:
            return list(self._order)

    def at(self, address: str, kind: str = "master") -> Endpoint:
        with self._lock:
            if self._closed.is_set():
                raise error("CLOSED", "the connection is closed")
            tls = self._credentials.tls if self._credentials else None
            endpoint = self._endpoints.setdefault((address, kind), Endpoint(address, kind, tls))
            if endpoint not in self._recent:
                self._recent.append(endpoint)
            return endpoint

    def call[R: Message](
        self,
        request: Message,
        response: type[R],
        *,
        change: bool = False,
        timeout: float | None = None,
        method: str = "",
    ) -> R:
        """Calls the leader, with retries. A repeated `change` can fail because of its first attempt."""
        reply_lost = False

        def attempt(master: Endpoint, _leader: str, remaining: float) -> R:
            nonlocal reply_lost
            try:
                return master.call(request, response, timeout=remaining, method=method)
            except UnavailableError as failure:
                reply_lost |= failure.code in NO_REPLY
                raise

        try:
            return self._retry(attempt, self.timeout if timeout is None else timeout)
        except MeteError as failure:
            failure.may_have_applied = change and reply_lost
            raise

    def stream[R: Message](
        self, request: Message, response: type[R], *, method: str = "", wait: bool = True, timeout: float | None = None
    ) -> Stream[R]:
        """Opens a stream at the leader. With `wait`, the leader has the request on return."""

        def attempt(master: Endpoint, leader: str, _remaining: float) -> Stream[R]:
            if leader != master.address:
                code = "NOT_LEADER" if leader else "NO_LEADER"
                raise error(code, f"{master.address} is not the leader", {"leader_address": leader})
            stream = master.stream(request, response, method=method)
            if wait:
                stream.wait_until_open()
            return stream

        return self._retry(attempt, self.timeout if timeout is None else timeout)

    def failed(self, address: str, failure: MeteError) -> None:
        """Chooses the next master after a failure at `address`."""
        with self._lock:
            if leader := failure.facts.get("leader_address"):
                self._order = list(dict.fromkeys([leader, *self._order]))
            elif failure.code != "BUSY":
                self._order.sort(key=lambda it: it == address)

    def learn(self, masters: Iterable[str]) -> None:
        """Adopts the leader's list of masters, in addition to the configured ones."""
        if listed := [it for it in masters if it]:
            with self._lock:
                known = [*listed, *self._given]
                self._order = list(dict.fromkeys([it for it in self._order if it in known] + known))
                if self._credentials:
                    self._credentials.masters = list(self._order)

    def other_leader(self, silent: str) -> str | None:
        """Asks the other masters whether `silent` has been replaced."""
        for address in self.masters:
            with suppress(MeteError):
                if address != silent and (leader := self._probe(self.at(address), PROBE_TIMEOUT)) not in ("", silent):
                    return leader
        return None

    def close(self) -> None:
        with self._lock:
            self._closed.set()
            endpoints = list(self._endpoints.values())
        for endpoint in endpoints:
            endpoint.close()

    def _probe(self, master: Endpoint, timeout: float) -> str:
        """Returns the leader that a master names, or "". A hung master would swallow the real call."""
        # Imported here because the `mete.admin` package imports this module.
        from mete.admin.v1 import admin_pb2

        try:
            raft = master.call(admin_pb2.GetRaftRequest(), admin_pb2.GetRaftResponse, timeout=timeout)
        except MeteError as failure:
            if failure.code in ("UNREACHABLE", "CLOSED"):
                raise
            return master.address  # The real call reports the refusal, if it applies there too.
        if raft.leader == raft.answered_by:
            self.learn(it.address for it in raft.masters)
            return master.address
        return next((it.address for it in raft.masters if it.id == raft.leader), "")

    def _retry[T](self, attempt: Callable[[Endpoint, str, float], T], timeout: float) -> T:
        deadline = time.monotonic() + timeout
        backoff, probe_timeout, redirects = Backoff(), PROBE_TIMEOUT, 0
        refused: set[str] = set()
        while True:
            master, started = self.at(self.masters[0]), time.monotonic()
            try:
                leader = self._probe(master, min(probe_timeout, deadline - started))
                self._was_reached = True
                return attempt(master, leader, deadline - time.monotonic())
            except UnavailableError as failure:
                self.failed(master.address, failure)
                if time.monotonic() - started > probe_timeout / 2:
                    probe_timeout = min(probe_timeout * 2, MAX_PROBE_TIMEOUT)
                else:
                    refused.add(master.address)
                redirects = redirects + 1 if failure.facts.get("leader_address") else 0
                delay = 0 if 0 < redirects <= MAX_REDIRECTS else max(backoff.next(), failure.retry_after)
                # A wrong address fails at once, while a cluster that has answered gets time to return.
                is_absent = not self._was_reached and refused >= set(self.masters)
                if is_absent or time.monotonic() + delay >= deadline:
                    if failure.code == "UNREACHABLE":
                        where = ", ".join(sorted(self.masters)) + (" with TLS" if self.secure else "")
                        failure.detail = f"no master answers at {where}: {failure.detail}"
                    raise
            self._closed.wait(delay)
