"""What preempting a task would cost."""

from __future__ import annotations

import re
from dataclasses import dataclass
from datetime import datetime

from mete._errors import invalid
from mete._units import Duration, optional_ms, whole
from mete.types.v1 import types_pb2

MAX_GROUP_BYTES = 256


@dataclass(frozen=True, kw_only=True)
class PreemptionCost:
    """Advice for the masters' choice of victims.

    Attributes:
        protected: The task would not run again, or must not be disrupted now. It still yields to owners.
        priority: Lower goes first. Priorities compare only within a role.
        group: The live tasks of one framework and role that name the same group end together.
        keeps_work: Ending the task loses none of the work that it has done.
        checkpoint_interval: The task saves its state this often, counted from its start or from `saved_at`.
        saved_at: When it last saved its state.
        suspendable: The task can be suspended instead of ended, unless the site policy forbids that.
    """

    protected: bool = False
    priority: int = 0
    group: str | None = None
    keeps_work: bool = False
    checkpoint_interval: Duration | None = None
    saved_at: datetime | None = None
    suspendable: bool = False

    def __post_init__(self) -> None:
        whole(self.priority, "priority", -(2**31), 2**31 - 1)
        optional_ms(self.checkpoint_interval, "checkpoint_interval")
        if not isinstance(self.saved_at, datetime | None):
            raise invalid("saved_at", f"expected a datetime, not {self.saved_at!r}")
        if self.group is not None and not _is_group(self.group):
            raise invalid("group", f"expected text of 1 to {MAX_GROUP_BYTES} bytes without control characters")


def _is_group(name: object) -> bool:
    return (
        isinstance(name, str)
        and 0 < len(name.encode()) <= MAX_GROUP_BYTES
        and not re.search(r"[\x00-\x1f\x7f-\x9f]", name)
    )


def write_cost(cost: PreemptionCost) -> types_pb2.PreemptionCost:
    if not isinstance(cost, PreemptionCost):
        raise invalid("preemption_cost", f"expected a mete.PreemptionCost, not {cost!r}")
    return types_pb2.PreemptionCost(
        protected=cost.protected,
        priority=cost.priority,
        group=cost.group,
        keeps_work=cost.keeps_work,
        suspendable=cost.suspendable,
        checkpoint_interval_ms=optional_ms(cost.checkpoint_interval, "checkpoint_interval"),
        saved_at_ms=max(round(cost.saved_at.timestamp() * 1000), 0) if cost.saved_at else 0,
    )
