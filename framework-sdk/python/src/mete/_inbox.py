"""Events that wait for their handlers, in the master's order. Callers hold the session's lock."""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterable
from typing import Any, NamedTuple

from mete.framework.v1 import framework_pb2 as pb
from mete.types.v1 import types_pb2


class Event(NamedTuple):
    handler: str
    arguments: tuple[Any, ...] = ()


class Inbox:
    def __init__(self) -> None:
        self.events: deque[Event] = deque()
        # When `connected` is due. No other handler runs until it has succeeded.
        self.connect_at: float | None = None
        # By number, which is unique on one stream, with the time of expiry.
        self._offers: dict[int, tuple[pb.Offer, float]] = {}
        self._queued_once: set[str] = set()

    def push(self, handler: str, *arguments: object) -> None:
        self.events.append(Event(handler, arguments))

    def push_once(self, handler: str) -> None:
        if handler not in self._queued_once:
            self._queued_once.add(handler)
            self.push(handler)

    def pop(self) -> Event:
        event = self.events.popleft()
        self._queued_once.discard(event.handler)
        return event

    def connected(self) -> None:
        self.connect_at = 0
        # These describe the previous stream.
        self.events = deque(it for it in self.events if it.handler not in ("disconnected", "waiting"))

    def disconnected(self, reason: str) -> None:
        self._offers.clear()
        self.push("disconnected", reason)

    def offer(self, offers: Iterable[pb.Offer]) -> None:
        now = time.monotonic()
        self._offers.update((it.id.number, (it, now + it.expires_in_ms / 1000)) for it in offers)
        self.push_once("offers")

    def rescind(self, offers: Iterable[types_pb2.OfferId]) -> None:
        for offer in offers:
            self._offers.pop(offer.number, None)

    def take_offers(self) -> list[pb.Offer]:
        """Removes the valid offers. A bundle stays until all its parts have arrived."""
        now = time.monotonic()
        self._offers = {number: it for number, it in self._offers.items() if it[1] > now}
        offers = [offer for offer, _ in self._offers.values()]
        parts = Counter(it.bundle.number for it in offers if it.HasField("bundle"))
        ready = [it for it in offers if parts[it.bundle.number] >= it.bundle_offers]
        self.rescind(it.id for it in ready)
        return ready
