"""Builds calendar entries."""

import time as clock
from collections.abc import Iterable
from datetime import datetime, time
from typing import Literal, TypedDict

from mete._errors import invalid
from mete._units import Duration, milliseconds, strings
from mete.types.v1 import calendar_pb2

DAY_MS = 86_400_000
DAYS = ("monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday")
DAY_BITS = {"daily": 0x7F, "weekdays": 0x1F, "weekends": 0x60} | {
    name: 1 << bit for bit, day in enumerate(DAYS) for name in (day, day[:3])
}


class EntryOptions(TypedDict, total=False):
    """`start` and `end` are times of day with `repeat`, and otherwise dates or durations from now."""

    start: datetime | time | Duration
    end: datetime | time | Duration
    duration: Duration
    repeat: str | Iterable[str]
    until: datetime | Duration
    time_zone: str
    running: Literal["refuse", "keep", "evict"]
    comment: str
    groups: str | Iterable[str]
    roles: str | Iterable[str]
    dry_run: bool


def moment_ms(value: datetime | time | Duration, field: str, options: EntryOptions) -> int:
    if isinstance(value, time):
        raise invalid(field, "a time of day needs repeat")
    if not isinstance(value, datetime):
        return int(clock.time() * 1000) + milliseconds(value, field)
    if value.tzinfo is None and "time_zone" in options:
        raise invalid(field, "with time_zone, a datetime needs a tzinfo")
    return max(1, int(value.timestamp() * 1000))


def time_of_day_ms(value: object, field: str) -> int:
    try:
        parsed = time.fromisoformat(str(value).zfill(5))
    except ValueError:
        raise invalid(field, f"with repeat, expected a time of day such as '20:00', not {value!r}") from None
    return ((parsed.hour * 60 + parsed.minute) * 60 + parsed.second) * 1000


def read_repeat(options: EntryOptions) -> calendar_pb2.CalendarRepeat:
    if not options.get("time_zone"):
        raise invalid("time_zone", "repeat needs one, such as 'Europe/Berlin'")
    repeat = calendar_pb2.CalendarRepeat(time_ms=time_of_day_ms(options.get("start"), "start"))
    for name in ",".join(strings(options["repeat"])).lower().split(","):
        if name.strip() not in DAY_BITS:
            raise invalid("repeat", f"expected daily, weekdays, weekends or days such as mon, not {name!r}")
        repeat.days |= DAY_BITS[name.strip()]
    if "duration" in options:
        repeat.length_ms = milliseconds(options["duration"], "duration")
    else:
        repeat.length_ms = (time_of_day_ms(options["end"], "end") - repeat.time_ms) % DAY_MS or DAY_MS
    return repeat


def add_options(entry: calendar_pb2.CalendarEntry, options: EntryOptions) -> None:
    if unknown := options.keys() - EntryOptions.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    if ("end" in options) == ("duration" in options):
        raise invalid("end", "give either an end or a duration; the end may be 'never'")
    entry.time_zone = options.get("time_zone", "")
    entry.running = options.get("running", "")
    entry.comment = options.get("comment", "")
    entry.groups.extend(strings(options.get("groups", ())))
    entry.roles.extend(strings(options.get("roles", ())))
    if "repeat" in options:
        entry.repeat.CopyFrom(read_repeat(options))
        entry.end_ms = moment_ms(options["until"], "until", options) if "until" in options else 0
        return
    if "until" in options:
        raise invalid("until", "needs repeat; a single window has an end")
    entry.start_ms = moment_ms(options.get("start", 0), "start", options)
    if "duration" in options:
        entry.end_ms = entry.start_ms + milliseconds(options["duration"], "duration")
    elif options["end"] != "never":
        entry.end_ms = moment_ms(options["end"], "end", options)
