"""Keeps a session's event stream open, and feeds the view and the inbox from it.

It never waits for a handler, so a handler can wait for a call across a change of leader.
"""

from __future__ import annotations

import copy
import logging
import time

from mete._connection import Backoff
from mete._errors import ClosedError, UnavailableError, error
from mete._events import AgentChange, Reclaim, Waiting, read_run
from mete._inbox import Inbox
from mete._link import EventStream, Link
from mete._view import CONDITIONS, View
from mete.framework.v1 import framework_pb2 as pb

log = logging.getLogger("mete")

# Seconds of silence before the other masters are asked who leads, and before reconnecting.
LEADER_CHECK = 4
HEARTBEAT_TIMEOUT = 10
FIRST_WARNING = 3
WARNING_INTERVAL = 60


class Subscription:
    def __init__(self, link: Link, view: View, inbox: Inbox) -> None:
        self._link = link
        self._view = view
        self._inbox = inbox
        self._reading: EventStream | None = None
        # Counted in watchdog rounds, so that a pause of this process is not blamed on the master.
        self._silence = 0

    def start(self) -> None:
        self._link.spawn("events", self._run)
        self._link.spawn("watchdog", self._watch)

    def _run(self) -> None:
        link, backoff, warn_at = self._link, Backoff(), time.monotonic() + FIRST_WARNING
        while not link.end:
            with link.lock:
                request = copy.copy(link.registration)
            was_connected = False
            try:
                self._reading = stream = link.connection.stream(request, pb.Event, wait=False)
                self._silence, link.last_failure = 0, None
                self._read_snapshot(stream)
                was_connected = True
                while True:
                    event = self._next(stream)
                    with link.lock:
                        self._apply(event)
                        link.lock.notify_all()
            except UnavailableError as failure:
                with link.lock:
                    link.check()
                    link.last_failure = failure
                    if self._reading:
                        link.drop(self._reading, failure)
                        self._reading = None
                    if was_connected:
                        self._inbox.disconnected(str(failure))
                        link.lock.notify_all()
                        backoff, warn_at = Backoff(), time.monotonic() + FIRST_WARNING
                if time.monotonic() >= warn_at:
                    log.warning("framework %s is not connected and keeps trying: %s", request.name, failure)
                    warn_at = time.monotonic() + WARNING_INTERVAL
                link.ended.wait(max(backoff.next(), failure.retry_after))

    def _watch(self) -> None:
        link = self._link
        while not link.ended.wait(1):
            stream = self._reading
            self._silence = self._silence + 1 if stream else 0
            if stream and self._silence > LEADER_CHECK:
                leader = link.connection.other_leader(stream.endpoint.address)
                if self._silence > (LEADER_CHECK if leader else HEARTBEAT_TIMEOUT):
                    stream.endpoint.reset()
                    link.drop(stream, error("UNREACHABLE", "heartbeat timeout", {"leader_address": leader or ""}))

    def _next(self, stream: EventStream) -> pb.Event:
        event = next(stream, None)
        self._silence = 0
        if event is None:
            raise self._link.last_failure or error("UNREACHABLE", "the master ended the stream")
        if event.HasField("moved"):
            moved = event.moved
            failure = error(moved.code, moved.detail)
            if not isinstance(failure, ClosedError):
                failure = UnavailableError(moved.code, moved.detail, {"leader_address": moved.leader_address})
                failure.retry_after = moved.retry_after_ms / 1000
            raise failure
        return event

    def _read_snapshot(self, stream: EventStream) -> None:
        link, snapshot = self._link, pb.Snapshot()
        while not (event := self._next(stream)).HasField("snapshot_end"):
            if event.HasField("subscribed"):
                self._identify(stream, event.subscribed)
            snapshot.MergeFrom(event.snapshot)
        with link.lock:
            link.check()
            self._inbox.connected()
            for update in self._view.restore(snapshot):
                self._inbox.push("update", update)
            link.stream = stream
            link.lock.notify_all()

    def _identify(self, stream: EventStream, subscribed: pb.Subscribed) -> None:
        link = self._link
        identity = (subscribed.framework_id, subscribed.incarnation)
        with link.lock:
            if link.framework_id and identity != (link.framework_id, link.registration.incarnation):
                raise ClosedError("INTERNAL", "the master reports another identity for this process; restart it")
            link.framework_id, link.registration.incarnation = identity
        link.connection.learn(subscribed.masters)

    def _apply(self, event: pb.Event) -> None:
        view, inbox = self._view, self._inbox
        for waiting in event.waiting:
            inbox.push("waiting", Waiting(waiting.claim, waiting.code, waiting.detail, waiting.infeasible))
        for mark in event.ownership:
            owner = mark.ownership.owner
            view.amend(read_run(mark.run), owner=owner, borrowed=not owner if mark.HasField("ownership") else None)
        match event.WhichOneof("event"):
            case "offers":
                inbox.offer(event.offers.offers)
            case "rescinded":
                inbox.rescind(event.rescinded.offers)
            case "status":
                if update := view.receive(event.status):
                    inbox.push("update", update)
            case "heartbeat":
                view.demand_version = max(view.demand_version, event.heartbeat.demand_version)
            case "agent_changed":
                change = event.agent_changed
                condition = CONDITIONS.get(change.condition, "unspecified")
                for run in view.live():
                    if run.agent_id == change.agent_id:
                        view.amend(run, agent_condition=condition, replaceable=run.replaceable and condition != "ready")
                inbox.push("agent_changed", AgentChange(change.agent_id, change.node, condition, change.deactivated))
            case "runs_replaceable":
                runs = [view.amend(read_run(it), replaceable=True) for it in event.runs_replaceable.runs]
                inbox.push("replaceable", runs)
            case "reclaim":
                notice = event.reclaim
                victims = tuple(view.amend(read_run(it)) for it in notice.runs)
                deadline = time.monotonic() + notice.within_ms / 1000
                inbox.push("reclaim", Reclaim(notice.ticket, notice.cause, notice.because, victims, deadline))
