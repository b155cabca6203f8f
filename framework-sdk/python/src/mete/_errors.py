"""Exceptions, and their construction from gRPC statuses and verdicts."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping
from typing import Any

import grpc
from google.protobuf.duration_pb2 import Duration
from google.protobuf.empty_pb2 import Empty
from google.protobuf.unknown_fields import UnknownFieldSet

from mete.types.v1 import types_pb2


class MeteError(Exception):
    """A request failed.

    Attributes:
        code: The stable reason code, such as `"NOT_FOUND"`.
        detail: The explanation in words.
        facts: Machine-readable details.
        fields: What is wrong with each invalid field.
        retry_after: The seconds that the server asks to wait before a retry.
        may_have_applied: A reply was lost, so the change may have taken effect.
    """

    def __init__(self, code: str, detail: str, facts: Mapping[str, str] | None = None) -> None:
        super().__init__(code, detail)
        self.code = code
        self.detail = detail
        self.facts = dict(facts or {})
        self.fields: dict[str, str] = {}
        self.retry_after = 0.0
        self.may_have_applied = False

    def __str__(self) -> str:
        parts = [self.detail, *(f"{name}: {fault}" for name, fault in self.fields.items() if fault not in self.detail)]
        if self.may_have_applied:
            parts.append("the change may have taken effect")
        return f"{'; '.join(parts)} (code {self.code})"


class InvalidError(MeteError, ValueError):
    """An argument is invalid, so a retry cannot succeed."""


class DeniedError(MeteError):
    """The caller lacks credentials or permission."""


class PolicyError(DeniedError):
    """The site's policy or its submit hook refuses a request. `facts["rule"]` names the rule."""


class HookFailedError(MeteError):
    """The site's submit hook failed, so nothing was submitted or changed."""


class HistoryUnavailableError(MeteError):
    """The answer needs jobs that have left the queue, and the history database cannot be read. Try later."""


class NotFoundError(MeteError):
    """The named object does not exist."""


class ConflictError(MeteError):
    """A conditional write found another revision, and wrote nothing."""


class UnavailableError(MeteError):
    """The server cannot be reached or cannot answer now. A retry may succeed."""


class ClosedError(MeteError):
    """The session or client has ended."""


class SupersededError(ClosedError):
    """A newer process with the same name has taken over the framework and its tasks."""


class RestoredError(ClosedError):
    """The cluster was restored from a backup. Discard all state in memory and start again."""


class TornDownError(ClosedError):
    """The framework was removed, with its tasks and its store."""


CLASSES: dict[str, type[MeteError]] = {
    "INVALID": InvalidError,
    "DENIED": DeniedError,
    "POLICY": PolicyError,
    "HOOK_FAILED": HookFailedError,
    "HISTORY_UNAVAILABLE": HistoryUnavailableError,
    "NOT_FOUND": NotFoundError,
    "CONFLICT": ConflictError,
    "CLOSED": ClosedError,
    "STALE_INCARNATION": SupersededError,
    "RESTORED": RestoredError,
    "TORN_DOWN": TornDownError,
    "FRAMEWORK_AWAY": UnavailableError,
    **dict.fromkeys(["NOT_LEADER", "NO_LEADER", "BUSY", "CALL_GAP", "UNKNOWN", "UNREACHABLE"], UnavailableError),
}

# Reason codes for statuses that come from the transport or a proxy.
TRANSPORT_CODES = {
    **dict.fromkeys(["UNAVAILABLE", "UNKNOWN", "INTERNAL", "CANCELLED", "ABORTED", "DEADLINE_EXCEEDED"], "UNREACHABLE"),
    **dict.fromkeys(["INVALID_ARGUMENT", "OUT_OF_RANGE"], "INVALID"),
    **dict.fromkeys(["PERMISSION_DENIED", "UNAUTHENTICATED"], "DENIED"),
    "UNIMPLEMENTED": "UNSUPPORTED",
}


def error(code: str, detail: str, facts: Mapping[str, str] | None = None) -> MeteError:
    return CLASSES.get(code, MeteError)(code, detail, facts)


def invalid(field: str, fault: str) -> InvalidError:
    result = InvalidError("INVALID", f"{field}: {fault}")
    result.fields[field] = fault
    return result


def from_verdict(verdict: types_pb2.Verdict) -> MeteError | None:
    return None if verdict.code == "OK" else error(verdict.code, verdict.detail, verdict.facts)


def from_rpc(status: grpc.RpcError) -> MeteError:
    trailers: Any = status.trailing_metadata()
    metadata = dict(trailers or ())
    packed = map(_fields, _fields(metadata.get("grpc-status-details-bin", b""))[3])
    details = defaultdict(bytes, {_text(it[1]).rpartition(".")[2]: b"".join(it[2]) for it in packed})
    info, name = _fields(details["ErrorInfo"]), status.code().name
    result = error(_text(info[1]) or TRANSPORT_CODES.get(name, name), status.details() or name, _pairs(info[3]))
    result.fields = _pairs(_fields(details["BadRequest"])[1])
    result.retry_after = Duration.FromString(b"".join(_fields(details["RetryInfo"])[1])).ToMilliseconds() / 1000
    if leader := metadata.get("leader-addr"):
        result.facts["leader_address"] = leader
    return result


def _fields(encoded: bytes) -> defaultdict[int, list[Any]]:
    """Decodes a google.rpc message by field number; the package with its classes pins protobuf."""
    fields = defaultdict(list)
    unknown: Any = UnknownFieldSet(Empty.FromString(encoded))
    for field in unknown:
        fields[field.field_number].append(field.data)
    return fields


def _text(values: list[bytes]) -> str:
    return b"".join(values).decode(errors="replace")


def _pairs(entries: list[bytes]) -> dict[str, str]:
    return {_text(entry[1]): _text(entry[2]) for entry in map(_fields, entries)}
