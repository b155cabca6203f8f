"""Lets code inside a task read when the task will be stopped."""

import os
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True)
class ReclaimNotice:
    """A pending eviction of this task.

    Attributes:
        time: When it gets SIGTERM, as a value of `time.time`.
        cause: As in `Reclaim`, such as "DRAIN".
    """

    time: float
    cause: str


def deadline() -> float | None:
    """When this task's time limit ends, as a value of `time.time`; `None` without a limit or outside a task."""
    words = _read("METE_DEADLINE_FILE")
    return float(words[0]) if words else None


def reclaim_notice() -> ReclaimNotice | None:
    """This task's pending preemption or drain; `None` if there is none or it was withdrawn."""
    words = _read("METE_RECLAIM_FILE")
    return ReclaimNotice(float(words[0]), words[1]) if words else None


def _read(variable: str) -> list[str]:
    try:
        return Path(os.environ[variable]).read_text().split()
    except KeyError, FileNotFoundError:
        return []
