"""Checks the names of partitions and QOS, which a cluster without them would ignore."""

from mete._connection import Connection
from mete._errors import MeteError, error
from mete.admin.v1.policy_pb2 import GetPolicyRequest, GetPolicyResponse
from mete.types.v1 import policy_pb2


def require_in_policy(connection: Connection, partitions: list[str], qos: str) -> None:
    try:
        tables = connection.call(GetPolicyRequest(), GetPolicyResponse).policy.tables
    except MeteError as refusal:
        if refusal.code != "UNSUPPORTED":
            raise
        raise error("UNSUPPORTED", "the masters are too old for partition and qos; upgrade them") from None
    for rule, kind, names in (
        ("partition", policy_pb2.POLICY_SCOPE_KIND_PARTITION, partitions),
        ("qos", policy_pb2.POLICY_SCOPE_KIND_QOS, [qos]),
    ):
        known = sorted(it.scope.name for it in tables if it.scope.kind == kind)
        for name in sorted({*names} - {"", *known}):
            detail = f"the site policy has no {rule} {name!r}; it has: {', '.join(known) or 'none'}"
            raise error("POLICY", detail, {"table": rule, "name": name, "rule": rule})
