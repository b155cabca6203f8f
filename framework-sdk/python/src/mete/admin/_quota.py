"""Converts role settings from the spellings of `mete quota set`."""

import re
from collections.abc import Mapping

from mete._errors import invalid
from mete._units import memory_bytes, milli, size_bytes
from mete.admin.v1 import admin_pb2
from mete.types.v1 import types_pb2

Amounts = Mapping[str, float | str | None]

KINDS = {
    **dict.fromkeys(("cpu", "cpus", "vcpu", "vcpus"), "cpu"),
    **dict.fromkeys(("mem", "memory", "ram"), "mem"),
    **dict.fromkeys(("disk", "disks"), "disk"),
    **dict.fromkeys(("xcpu", "xcpus", "cores"), "xcpu"),
}


def kind_of(name: str) -> str:
    head, slash, rest = name.partition("/")
    if head.lower() in ("gpu", "gpus"):
        return f"dev/gpu{slash}{rest}"
    if slash and head in ("dev", "count"):
        return name
    if name.lower() not in KINDS:
        raise invalid(name, "unknown resource; use cpu, memory, disk, cores, gpu[/MODEL], dev/CLASS or count/NAME")
    return KINDS[name.lower()]


def add_amounts(quota: types_pb2.RoleQuota, setting: str, amounts: Amounts | None) -> None:
    for name, value in (amounts or {}).items():
        kind, field, target = kind_of(name), f"{setting}[{name}]", setting
        if value is None:
            amount = None
        elif isinstance(value, str) and value.endswith("%"):
            amount, target = milli(number(value[:-1], field), field), f"{setting}_percent"
        elif kind in ("mem", "disk"):
            convert = memory_bytes if kind == "mem" else size_bytes
            amount = convert(value if isinstance(value, str) else whole(value, field), field)
        elif kind == "cpu" or kind.startswith("dev/"):
            amount = milli(number(value, field), field)
        else:
            amount = whole(number(value, field), field)
        getattr(quota, target).add(kind=kind, amount=amount)


def counted(counts: Mapping[str, int | None] | None) -> list[types_pb2.Amount]:
    amounts = []
    for name, value in (counts or {}).items():
        field = f"count[{name}]"
        amount = None if value is None else whole(number(value, field), field)
        amounts.append(types_pb2.Amount(kind=f"count/{name.removeprefix('count/')}", amount=amount))
    return amounts


def switch(value: object, field: str) -> bool | None:
    if value is None or isinstance(value, bool):
        return value
    raise invalid(field, f"expected True or False, not {value!r}")


def change_request(
    role: str, quota: types_pb2.RoleQuota, root: types_pb2.RootQuota, dry_run: bool
) -> admin_pb2.ChangeRolesRequest:
    """Builds the request for a role or the root, and refuses the settings of the other."""
    if role != "/":
        if root.ListFields():
            raise invalid("count" if root.counted else "overcommit", "applies only to the root, '/'")
        return admin_pb2.ChangeRolesRequest(roles=[types_pb2.RoleChange(path=role, quota=quota)], dry_run=dry_run)
    for field, _ in quota.ListFields():
        argument = re.sub(r"_(ms|milli|percent)$", "", field.name)
        raise invalid(argument, "needs a role; the root takes reclaim, grace and max_band in defaults")
    return admin_pb2.ChangeRolesRequest(root=root, dry_run=dry_run)


def number(value: float | str, field: str) -> float:
    try:
        return float(value)
    except ValueError:
        raise invalid(field, f"{value!r} is not a number") from None


def whole(value: float, field: str) -> int:
    if value < 0 or value % 1:
        raise invalid(field, f"{value!r} is not a whole number of at least 0")
    return int(value)
