"""Reads the site policy for a framework: its default role, and the names of partitions and QOS."""

from mete._connection import Connection
from mete._errors import MeteError, error
from mete.access.v1.access_pb2 import WhoAmIRequest, WhoAmIResponse
from mete.admin.v1.policy_pb2 import GetPolicyRequest, GetPolicyResponse
from mete.types.v1 import types_pb2


def default_role(connection: Connection, local_user: str, partition: str) -> str | None:
    """The caller's `default_role`. In an open cluster, the caller is `local_user`."""
    try:
        tables = connection.call(GetPolicyRequest(), GetPolicyResponse).policy.tables
    except MeteError as refusal:
        if refusal.code != "UNSUPPORTED":
            raise
        return None
    user = connection.call(WhoAmIRequest(), WhoAmIResponse).rights.user if connection.secure else local_user
    if not user:  # A framework's token has its own roles.
        return None
    rules = {(it.scope.kind, it.scope.name): it.rules for it in tables}

    def first(key: str, *scopes: tuple[types_pb2.PolicyScopeKind, str]) -> str | None:
        return next((rules[it][key].name for it in scopes if key in rules.get(it, ())), None)

    own, cluster = (types_pb2.POLICY_SCOPE_KIND_USER, user), (types_pb2.POLICY_SCOPE_KIND_CLUSTER, "")
    partition = partition or first("default_partition", own, cluster) or ""
    return first("default_role", own, (types_pb2.POLICY_SCOPE_KIND_PARTITION, partition), cluster)


def require_in_policy(connection: Connection, partitions: list[str], qos: str) -> None:
    """Checks names that a cluster without them would ignore."""
    tables = connection.call(GetPolicyRequest(), GetPolicyResponse).policy.tables
    for rule, kind, names in (
        ("partition", types_pb2.POLICY_SCOPE_KIND_PARTITION, partitions),
        ("qos", types_pb2.POLICY_SCOPE_KIND_QOS, [qos]),
    ):
        known = sorted(it.scope.name for it in tables if it.scope.kind == kind)
        for name in sorted({*names} - {"", *known}):
            detail = f"the site policy has no {rule} {name!r}; it has: {', '.join(known) or 'none'}"
            raise error("POLICY", detail, {"table": rule, "name": name, "rule": rule})
