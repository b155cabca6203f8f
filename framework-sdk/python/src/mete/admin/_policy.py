"""Builds edits of the site policy. The masters parse their values, as in a policy file."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from typing import Literal

from mete._errors import invalid
from mete.admin.v1 import policy_pb2 as pb
from mete.types.v1.types_pb2 import PolicyScope

Table = Literal["cluster", "partition", "qos", "role", "user"]
Rule = str | float | timedelta | Mapping[str, float | str | None] | Iterable[str] | None
Lists = Mapping[str, str | Iterable[str]] | None


def scope_of(kind: Table, name: str, role: str | None) -> PolicyScope:
    if kind not in ("cluster", "partition", "qos", "role", "user"):
        raise invalid("kind", f"expected cluster, partition, qos, role or user, not {kind!r}")
    if role is None:
        return PolicyScope(kind=f"POLICY_SCOPE_KIND_{kind.upper()}", name=name)
    if kind != "user":
        raise invalid("role", "is only for a user")
    return PolicyScope(kind="POLICY_SCOPE_KIND_ROLE_USER", name=role, user=name)


def text_of(value: str | float | timedelta | Iterable[str]) -> str:
    if isinstance(value, timedelta):
        return f"{round(value.total_seconds())}s"
    return str(value) if isinstance(value, str | int | float) else ",".join(value) or "[]"


def edits_of(
    scope: PolicyScope, rules: Mapping[str, Rule], add: Lists = None, remove: Lists = None
) -> Iterator[pb.TableEdit]:
    for key, value in rules.items():
        if value is None:
            yield pb.TableEdit(scope=scope, action=pb.EDIT_ACTION_UNSET, key=key)
        elif isinstance(value, Mapping):
            for measure, amount in value.items():
                if amount is None:
                    yield pb.TableEdit(scope=scope, action=pb.EDIT_ACTION_REMOVE, key=key, text=measure)
                else:
                    yield pb.TableEdit(scope=scope, action=pb.EDIT_ACTION_ADD, key=key, text=f"{measure}={amount}")
        else:
            yield pb.TableEdit(scope=scope, action=pb.EDIT_ACTION_SET, key=key, text=text_of(value))
    for action, lists in ((pb.EDIT_ACTION_ADD, add), (pb.EDIT_ACTION_REMOVE, remove)):
        for key, names in (lists or {}).items():
            yield pb.TableEdit(scope=scope, action=action, key=key, text=text_of(names))
