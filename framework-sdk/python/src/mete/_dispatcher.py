"""The loop that calls a framework's handlers, acknowledges updates and redelivers failed ones."""

from __future__ import annotations

import heapq
import logging
import math
import shlex
import time
from collections import deque
from dataclasses import replace

from mete._connection import Backoff
from mete._errors import ClosedError, DeniedError, InvalidError
from mete._events import Run, Update
from mete._framework import Framework
from mete._inbox import Event
from mete._offers import Launcher, Offers
from mete._session import Session

log = logging.getLogger("mete")

MISTAKES = (InvalidError, DeniedError, TypeError, NameError, AttributeError, ImportError, NotImplementedError)
MAX_RETRY_DELAY = 5
# A signal that another thread receives does not interrupt a wait.
MAX_WAIT = 1
IGNORED_OFFERS_WARNING = 3


class Dispatcher:
    def __init__(self, framework: Framework, session: Session, tick: float | None) -> None:
        self._framework = framework
        self._session = session
        self._link, self._view, self._inbox = session._link, session._view, session._inbox
        self._launcher = Launcher(self._link, self._view, self._inbox, session._calls)
        self._tick = tick or math.inf
        self._tick_at = time.monotonic() + self._tick
        self._connect_backoff = Backoff(MAX_RETRY_DELAY)
        # A run's failed update and those after it, and a heap of the times to retry them.
        self._held: dict[Run, tuple[deque[Update], Backoff]] = {}
        self._retries: list[tuple[float, Run]] = []
        self._has_connected = False
        self._ignored_offers = 0

    def run(self) -> None:
        """Returns when the session ends or is asked to. Raises a handler's mistake."""
        while event := self._next():
            match event.handler:
                case "connected":
                    self._connected()
                case "offers":
                    self._offers()
                case "update":
                    self._update(*event.arguments)
                case "retry":
                    self._deliver(*event.arguments)
                case _:
                    self._call(event.handler, *event.arguments)

    def _next(self) -> Event | None:
        inbox = self._inbox
        with self._link.lock:
            while not (self._link.end or self._session._stopping):
                now = time.monotonic()
                while self._retries and self._retries[0][0] <= now:
                    inbox.push("retry", heapq.heappop(self._retries)[1])
                if self._tick_at <= now:
                    self._tick_at = now + self._tick
                    inbox.push_once("tick")
                due = inbox.connect_at
                if due is None:
                    if inbox.events:
                        return inbox.pop()
                    due = min(self._tick_at, self._retries[0][0] if self._retries else math.inf)
                elif due <= now:
                    inbox.connect_at = None
                    return Event("connected")
                self._link.lock.wait(min(due - now, MAX_WAIT))
        return None

    def _call(self, handler: str, *arguments: object) -> bool:
        try:
            getattr(self._framework, handler)(self._session, *arguments)
        except MISTAKES:
            raise
        except Exception as failure:
            if not self._link.end:
                log.exception("the %s handler failed; the framework continues", handler)
            elif not isinstance(failure, ClosedError):
                raise
            return False
        return True

    def _connected(self) -> None:
        if self._call("connected"):
            self._connect_backoff = Backoff(MAX_RETRY_DELAY)
            if not self._has_connected:
                self._has_connected = True
                self._warn_if_used_up()
        else:
            with self._link.lock:
                self._inbox.connect_at = time.monotonic() + self._connect_backoff.next()

    def _warn_if_used_up(self) -> None:
        session = self._session
        if session.claims and session.idle and not (session.closed or session._stopping):
            log.warning(
                "framework %s has no runs and gets no offers, because an earlier process used up its claims; "
                "raise their counts, or start over with `mete framework rm %s`",
                session.name,
                shlex.quote(session.name),
            )

    def _offers(self) -> None:
        offers = self._launcher.open()
        try:
            if offers:
                if not self._call("offers", offers):
                    offers.decline("the framework's handler failed")
                self._warn_if_ignored(offers)
        finally:
            self._launcher.submit()

    def _warn_if_ignored(self, offers: Offers) -> None:
        if self._ignored_offers == IGNORED_OFFERS_WARNING:
            return
        self._ignored_offers = 0 if offers._answered else self._ignored_offers + 1
        if self._ignored_offers == IGNORED_OFFERS_WARNING:
            log.warning(
                "the offers handler keeps ignoring the slots of claim %s; "
                "call `slot.launch`, `offers.decline` or `session.withdraw`",
                offers.slots()[0].claim,
            )

    def _update(self, update: Update) -> None:
        updates, _ = self._held.setdefault(update.run, (deque(), Backoff(MAX_RETRY_DELAY)))
        updates.append(update)
        if len(updates) == 1:
            self._deliver(update.run)

    def _deliver(self, run: Run) -> None:
        """Hands over the run's oldest update."""
        updates, backoff = self._held[run]
        with self._link.lock:
            update = replace(updates[0], run=self._view.amend(run, phase=updates[0].phase))
            self._view.ending = run if update.terminal else None
        handled = self._call("update", update)
        with self._link.lock:
            self._view.ending = None
            if handled:
                updates.popleft()
                if update.sequence:
                    self._session._calls.acknowledge(run, update.sequence)
                if update.terminal:
                    self._view.forget(run)
        if updates:
            heapq.heappush(self._retries, (time.monotonic() + (0 if handled else backoff.next()), run))
        else:
            del self._held[run]
