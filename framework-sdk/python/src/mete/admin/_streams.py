"""Paged lists, and the positions from which a watch and an event stream resume."""

import collections
import dataclasses
from collections.abc import Iterable, Iterator
from typing import Any

from mete._connection import Connection, Stream
from mete._errors import MeteError, UnavailableError
from mete.admin._warnings import warn
from mete.admin.v1 import admin_pb2
from mete.events.v1 import events_pb2


@dataclasses.dataclass(frozen=True)
class Change[Row]:
    """An object's new value, or its last known value if it was removed or no longer matches."""

    key: str
    object: Row
    removed: bool = False


def key_of(row: Any) -> str:
    """The row's `ObjectKey.key`."""
    match row:
        case admin_pb2.Node():
            return row.name
        case admin_pb2.Role():
            return row.path
        case admin_pb2.ClaimRow():
            return f"{row.framework_id}/{row.status.claim.id}"
        case admin_pb2.Task():
            return f"{row.framework_id}/{row.run.task}#{row.run.attempt}"
    return str(row.id)


def names_of(row: Any) -> list[str]:
    match row:
        case admin_pb2.Node():
            return [row.name, row.agent_id]
        case admin_pb2.Framework():
            return [row.name, row.id]
        case admin_pb2.ClaimRow():
            own = [row.status.claim.id]
        case admin_pb2.Task():
            own = [row.run.task, f"{row.run.task}#{row.run.attempt}"]
        case _:
            return [key_of(row)]
    return [owner + name for owner in ("", f"{row.framework}/", f"{row.framework_id}/") for name in own]


def rows_of(objects: Iterable[admin_pb2.Object]) -> Iterator[Any]:
    """Unwraps objects."""
    return (getattr(it, it.WhichOneof("object") or "") for it in objects)


def pages(
    connection: Connection, kind: str, where: admin_pb2.Filter, timeout: float | None = None
) -> Iterator[admin_pb2.ListResponse]:
    request = admin_pb2.ListRequest(kind=kind, filter=where)
    while True:
        page = connection.call(request, admin_pb2.ListResponse, timeout=timeout)
        # A caller that gets a prefix match has asked for one.
        warn(it for it in page.warnings if not it.startswith("filter.name:"))
        yield page
        if not page.next_page_token:
            return
        request.page_token, request.min_revision = page.next_page_token, page.revision


class Informer:
    """List and watch, as in Kubernetes: lists again if the master has dropped the changes since."""

    def __init__(self, connection: Connection, kind: str, where: admin_pb2.Filter, existing: bool) -> None:
        self.connection, self.kind, self.where = connection, kind, where
        self.known: dict[str, Any] = {}
        self.changes: collections.deque[Change[Any]] = collections.deque()
        self.revision: int | None = self.relist(None)
        if not existing:
            self.changes.clear()

    def relist(self, timeout: float | None) -> int:
        listed = list(pages(self.connection, self.kind, self.where, timeout))
        rows = {key_of(row): row for page in listed for row in rows_of(page.objects)}
        self.apply(rows.values(), self.known.keys() - rows.keys())
        return listed[0].revision

    def apply(self, put: Iterable[Any], removed: Iterable[str]) -> None:
        for key in removed:
            if key in self.known:
                self.changes.append(Change(key, self.known.pop(key), removed=True))
        for row in put:
            key = key_of(row)
            if self.known.get(key) != row:
                # A copy, because a row keeps its whole response in memory.
                self.known[key] = type(row).FromString(row.SerializeToString())
                self.changes.append(Change(key, row))

    def open(self, timeout: float) -> Stream[admin_pb2.WatchResponse]:
        if self.revision is None:
            self.revision = self.relist(timeout)
        request = admin_pb2.WatchRequest(kinds=[self.kind], filter=self.where, from_revision=self.revision)
        return self.connection.stream(request, admin_pb2.WatchResponse, timeout=timeout)

    def read(self, stream: Iterator[admin_pb2.WatchResponse]) -> Iterator[Change[Any]]:
        while True:
            while self.changes:
                yield self.changes.popleft()
            try:
                response = next(stream, None)
            except MeteError as error:
                # After a restore, the revision may also lie in the future.
                if error.code != "COMPACTED" and "from_revision" not in error.fields:
                    raise
                self.revision = response = None
            if response is None:
                raise UnavailableError("UNREACHABLE", "the master closed the watch")
            self.apply(rows_of(response.put), (it.key for it in response.removed))
            self.revision = response.revision


class EventReader:
    """Resumes before the last revision, which may have been cut short, and skips the repeats."""

    def __init__(self, connection: Connection, request: events_pb2.WatchRequest) -> None:
        self.connection, self.request = connection, request
        self.last = (0, -1)

    def open(self, timeout: float) -> Stream[events_pb2.Event]:
        return self.connection.stream(self.request, events_pb2.Event, timeout=timeout)

    def read(self, stream: Iterator[events_pb2.Event]) -> Iterator[events_pb2.Event]:
        for event in stream:
            if (event.revision, event.number) > self.last:
                self.last = (event.revision, event.number)
                self.request = events_pb2.WatchRequest(from_revision=event.revision - 1, follow=self.request.follow)
                yield event
        if self.request.follow:
            raise UnavailableError("UNREACHABLE", "the master closed the event stream")
