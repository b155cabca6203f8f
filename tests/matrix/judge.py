"""Compares the ledger with the rules and with what mete reports. Each check yields the faults of one kind."""

import itertools
import time

from daemons import items
from kinds import UNITS, WIDTH, Array, Pods
from machine import USERS, clock_offset

# The seconds that may lie between a task's start or end and that of its unit, on a loaded machine.
SLACK = 15


class Judge:
    def __init__(self, ledger, event):
        self._ledger, self._event = ledger, event
        self._started = time.monotonic()

    def history(self, kind):
        """Finished work does not run again, and no run is doubled or ended without cause."""
        runs = self._ledger.runs(kind)
        for first, second in itertools.combinations(runs, 2):
            if (first.index, first.rank) != (second.index, second.rank):
                continue
            if first.finished:
                yield f"{first} ran again"
            elif first.overlaps(second) and not (kind.moves and self._event.interrupts):
                yield f"{first} overlapped {second}"
        for run in runs:
            if run.uid != USERS[kind.user]:
                yield f"{run} had the uid {run.uid}"
            if run.seconds > self._event.limit + SLACK and not kind.endless:
                yield f"{run} exceeded its time limit"
            # A gang ends with any of its ranks, or if one of them cannot start.
            gang = [run, *(it for it in runs if it.index == run.index and it.rank != run.rank and it.overlaps(run))]
            has_cause = len(gang) < kind.ranks or any(it.node in self._event.interrupts for it in gang)
            if run.ended and not run.finished and not has_cause:
                yield f"{run} should have been left alone"

    def reports(self, kind):
        """The user is told the truth about each unit, and none has failed."""
        reports = list(kind.reports())
        for it in reports:
            if not self._is_true(kind, it):
                yield f"{it}, but the ledger has {list(map(str, self._ledger.runs(kind, it.index)))}"
        for index in range(UNITS):
            states = {it.state for it in reports if it.index == index}
            if self._ledger.is_finished(kind, index) and states != {"completed"}:
                yield f"unit {index} finished, but is reported as {states or 'open'}"
            elif self._ledger.live(kind, index) and isinstance(kind, Array) and states != {"running"}:
                yield f"unit {index} runs, but is reported as {states}"

    def _is_true(self, kind, report):
        runs, live = self._ledger.runs(kind, report.index), self._ledger.live(kind, report.index)
        match report.state:
            case "pending":
                return not live
            case "running":
                age = time.time() + clock_offset() - (report.started or 0)
                return any(it.node == report.node and abs(it.seconds - age) < SLACK for it in live)
            case "completed":
                return self._ledger.is_finished(kind, report.index)
            case "timeout":
                return runs and not live and runs[-1].seconds > self._event.limit - SLACK
        return False

    def tasks(self, kind):
        """The masters list live tasks on exactly the nodes where the work runs."""
        listed = {it["node"] for it in items(f"task list --role {kind.name}") if not it["ended"]}
        if listed != (actual := {it.node for it in self._ledger.live(kind)}):
            yield f"tasks are listed on {sorted(listed)}, but run on {sorted(actual)}"

    def outcomes(self, kind):
        """No unit is lost."""
        ended = {it.index for it in kind.reports() if it.state not in ("pending", "running")}
        if not kind.endless and (missing := set(range(UNITS)) - ended):
            yield f"the units {missing} have no outcome"

    def charges(self, kind):
        """Charges follow elapsed time. The bounds allow for idle workers and for replacements."""
        user = "" if isinstance(kind, Pods) else f"--user {kind.user}"  # A pod is charged to its role alone.
        rows = items(f"usage report --role {kind.name} {user}")
        charged = sum(it["cpu_hours"] for it in rows) * 3600 / kind.cpus
        used = sum(it.seconds for it in self._ledger.runs(kind))
        if not used / 2 <= charged <= 2 * WIDTH * kind.ranks * (time.monotonic() - self._started):
            yield f"{charged:.0f} s are charged for {used:.0f} s of work"
