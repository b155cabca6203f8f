"""Converts arguments to the protocol's units. Every error names the argument."""

import math
import re
from collections.abc import Iterable, Mapping
from datetime import timedelta
from fractions import Fraction
from typing import Any

from mete._errors import invalid

Duration = float | timedelta | str
"""Seconds, a timedelta, or text such as "1h30m"."""
Size = int | str
"""Bytes, or text such as "4GiB"."""

NUMBER = r"(\d+(?:\.\d+)?)"
MILLISECONDS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
BYTES: dict[str, int] = {"": 1, "B": 1} | {
    prefix + suffix: base**power
    for power, prefix in enumerate("KMGTP", 1)
    for suffix, base in (("B", 1000), ("iB", 1024), ("i", 1024), ("", 1024))
}
MIB = 1 << 20
MAX_AMOUNT = 2**53
MAX_ID_BYTES = 253


def whole(value: int, field: str, low: int = 0, high: int = 2**32 - 1) -> int:
    if isinstance(value, bool) or not hasattr(value, "__index__") or not low <= value <= high:
        raise invalid(field, f"expected a whole number from {low} to {high}, not {value!r}")
    return int(value)


def milli(value: float, field: str) -> int:
    """Thousandths. A positive value never rounds to 0, which often means "unlimited"."""
    if isinstance(value, bool) or not hasattr(value, "__float__") or not 0 <= value * 1000 <= MAX_AMOUNT:
        raise invalid(field, f"expected a finite number of at least 0, not {value!r}")
    return max(round(float(value) * 1000), int(value > 0))


def milliseconds(value: Duration, field: str) -> int:
    if isinstance(value, str):
        if re.fullmatch(NUMBER, value):
            raise invalid(field, f"{value!r} has no unit; for seconds, write '{value}s' or the number {value}")
        part = f"{NUMBER}({'|'.join(MILLISECONDS)})"
        if not re.fullmatch(f"(?:{part})+", value):
            raise invalid(field, f"expected seconds or a duration such as '1h30m', not {value!r}")
        value = sum(float(number) * MILLISECONDS[unit] for number, unit in re.findall(part, value)) / 1000
    return milli(value.total_seconds() if isinstance(value, timedelta) else value, field)


def optional_ms(value: Duration | None, field: str) -> int | None:
    return None if value is None else milliseconds(value, field)


def optional_seconds(value: Duration | None, field: str) -> float | None:
    return None if value is None else milliseconds(value, field) / 1000


def size_bytes(value: Size, field: str) -> int:
    if isinstance(value, str):
        match = re.fullmatch(rf"{NUMBER} ?([A-Za-z]*)", value)
        if not match or match[2] not in BYTES:
            raise invalid(field, f"expected a size such as '512MiB' or '4GB', not {value!r}")
        value = math.ceil(Fraction(match[1]) * BYTES[match[2]])
    return whole(value, field, high=MAX_AMOUNT)


def memory_bytes(value: Size, field: str) -> int:
    if 0 < (size := size_bytes(value, field)) < MIB:
        raise invalid(field, f"{size} bytes is too little; give a unit, as in '512MiB'")
    return size


def enum_value(enum: Any, name: str | None, field: str) -> Any:
    """The number of a protobuf enum value, by its name without the prefix; 0 for None."""
    prefix = enum.Name(0).removesuffix("UNSPECIFIED")
    values = {key.removeprefix(prefix).lower(): number for key, number in enum.items() if number}
    if name is not None and name not in values:
        raise invalid(field, f"expected one of {', '.join(values)}, not {name!r}")
    return values.get(name, 0)


def strings(value: str | Iterable[str]) -> list[str]:
    return [value] if isinstance(value, str) else list(value)


def string_map(value: Mapping[str, str] | None, field: str) -> dict[str, str]:
    result = dict(value or {})
    for key, item in result.items():
        if not isinstance(key, str) or not isinstance(item, str):
            raise invalid(f"{field}[{key!r}]", "names and values must be strings")
    return result


def task_id(value: str, field: str) -> str:
    is_word = isinstance(value, str) and value.isprintable() and re.fullmatch(r"[^\s#]+", value)
    if not is_word or len(value.encode()) > MAX_ID_BYTES:
        raise invalid(field, f"expected 1 to {MAX_ID_BYTES} printable bytes without spaces or '#', not {value!r}")
    return value


def policy_names(value: str | Iterable[str], field: str) -> str:
    """Joins the names of partitions or of a QOS with commas."""
    given = strings(value) if isinstance(value, Iterable) else [value]
    names = [name.strip() for text in given for name in (text.split(",") if isinstance(text, str) else [""])]
    if not names or not all(names):
        raise invalid(field, f"expected a name from the site policy, not {value!r}")
    return ",".join(names)
