"""The framework's replicated key-value store."""

from __future__ import annotations

from collections.abc import ItemsView, Iterator, Mapping, MutableMapping, ValuesView

from mete._calls import Calls
from mete._errors import from_verdict, invalid
from mete.framework.v1 import framework_pb2 as pb


class Store(MutableMapping[str, bytes]):
    """A dictionary that the masters keep until the teardown. Do not put secrets in it.

    Every access is a call to the leader. Strings are stored as UTF-8 and read back as bytes.
    """

    def __init__(self, calls: Calls) -> None:
        self._calls = calls

    def read(self, key: str) -> tuple[bytes | None, int]:
        """The value and its revision, or `(None, 0)`."""
        [item] = self._calls.read(pb.StoreGetRequest(keys=[_encode(key, "key")]), pb.StoreGetResponse).items
        return (item.value, item.revision) if item.found else (None, 0)

    def scan(self, prefix: str = "") -> dict[str, bytes]:
        """All records under a prefix, in key order."""
        return dict(self._list(pb.StoreListRequest(prefix=_encode(prefix, "prefix"))))

    def write(self, changes: Mapping[str, bytes | str | None], *, expected: Mapping[str, int] | None = None) -> int:
        """Writes records atomically, deletes those set to None, and returns their new revision.

        Raises `ConflictError` unless the keys in `expected` have those revisions; 0 means absent.
        """
        request, expected = pb.StoreWriteRequest(), expected or {}
        if unchanged := expected.keys() - changes.keys():
            raise invalid("expected", f"{sorted(unchanged)} are not among the changes")
        for key, value in changes.items():
            if value is None:
                request.deletes.add(key=_encode(key, "key"), expected=expected.get(key))
            else:
                request.puts.add(key=_encode(key, "key"), value=_encode(value, "value"), expected=expected.get(key))
        reply = self._calls.change(request, pb.StoreWriteResponse)
        if refusal := from_verdict(reply.verdict):
            raise refusal
        return reply.revision

    def items(self) -> ItemsView[str, bytes]:
        return self.scan().items()

    def values(self) -> ValuesView[bytes]:
        return self.scan().values()

    def __getitem__(self, key: str) -> bytes:
        value, _ = self.read(key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: str, value: bytes | str) -> None:
        self.write({key: _encode(value, "value")})

    def __delitem__(self, key: str) -> None:
        if key not in self:
            raise KeyError(key)
        self.write({key: None})

    def __iter__(self) -> Iterator[str]:
        return (key for key, _ in self._list(pb.StoreListRequest(keys_only=True)))

    def __len__(self) -> int:
        return sum(1 for _ in self)

    def _list(self, request: pb.StoreListRequest) -> Iterator[tuple[str, bytes]]:
        while True:
            page = self._calls.read(request, pb.StoreListResponse)
            yield from ((item.key.decode(errors="surrogateescape"), item.value) for item in page.items)
            if not page.next_page_token:
                return
            request.page_token = page.next_page_token


def _encode(value: str | bytes, field: str) -> bytes:
    if not isinstance(value, (str, bytes)):
        raise invalid(f"store {field}", f"expected str or bytes, not {type(value).__name__}")
    return value.encode(errors="surrogateescape") if isinstance(value, str) else value
