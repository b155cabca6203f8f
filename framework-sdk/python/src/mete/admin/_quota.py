"""Converts quota amounts from the spellings of `mete quota set`."""

from collections.abc import Mapping

from mete._errors import invalid
from mete._units import memory_bytes, milli, size_bytes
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


def number(value: float | str, field: str) -> float:
    try:
        return float(value)
    except ValueError:
        raise invalid(field, f"{value!r} is not a number") from None


def whole(value: float, field: str) -> int:
    if value < 0 or value % 1:
        raise invalid(field, f"{value!r} is not a whole number of at least 0")
    return int(value)
