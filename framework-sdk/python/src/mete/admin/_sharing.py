"""Converts the role settings for defaults, owned nodes and usage."""

from collections.abc import Iterable, Mapping
from typing import Any

from mete._errors import invalid
from mete._units import enum_value, milli, milliseconds, strings, whole
from mete.admin._quota import add_amounts, kind_of, switch
from mete.types.v1 import types_pb2

INHERITABLE = ("reclaim", "grace", "max_band")


def sharing_settings(
    defaults: Mapping[str, object] | None, inherit: str | Iterable[str] | None, **settings: Any
) -> types_pb2.SharingSettings | None:
    """None keeps a setting and "none" unsets it. Within `defaults`, both unset."""
    if not isinstance(defaults, Mapping | None):
        raise invalid("defaults", "expected a mapping, such as {'reclaim': 'never'}")
    for name, default in (defaults or {}).items():
        if name not in INHERITABLE:
            raise invalid("defaults", f"expected reclaim, grace or max_band, not {name!r}")
        settings[f"defaults.{name}"] = "none" if default is None else default
    message = types_pb2.SharingSettings(inherit=strings(inherit or ()))
    for key, value in settings.items():
        if value is None:
            continue
        part = types_pb2.SharingSettings(**({} if value == "none" else fields_of(key, value)))
        message.MergeFrom(part)
        if not part.ListFields():
            message.unset.append(key)
    return message if message.ListFields() else None


def fields_of(key: str, value: Any) -> dict[str, Any]:
    field = key.replace("defaults.", "default_")
    if key in ("defaults.reclaim", "defaults.max_band"):
        return {field: enum_value(types_pb2.ReclaimPolicy if key == "defaults.reclaim" else types_pb2.Band, value, key)}
    if key in ("nodes", "pool", "topology"):
        if not isinstance(value, Iterable) or isinstance(value, Mapping):
            raise invalid(key, f"expected a list of strings, not {value!r}")
        return {field: [item for text in strings(value) for item in text.split(",")]}
    if key == "pool_nodes":
        return {field: whole(value, key)}
    if key == "export_all":
        return {field: switch(value, key)}
    if key == "keep_per_gpu":
        quota = types_pb2.RoleQuota()
        add_amounts(quota, "reserve", value)
        if quota.reserve_percent:
            raise invalid(key, "expected amounts, not percentages")
        return {field: [it for it in quota.reserve if it.amount]}
    if key == "usage_weights":
        return {field: [types_pb2.Amount(kind=kind_of(name), amount=milli(it, key)) for name, it in value.items()]}
    return {f"{field}_ms": milliseconds(value, key)}
