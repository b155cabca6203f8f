"""Reports handler calls to `mete framework test`, which checks them and makes some fail."""

from __future__ import annotations

import dataclasses
import json
import os
import socket
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from mete import Framework, Offers, Run, Session, Update

# A run's name, and the fields that may change at any time.
_UNCHECKED = {"task", "attempt", "phase", "agent_condition", "replaceable"}


class Witness:
    def __init__(self, framework: Framework, address: str) -> None:
        host, _, port = address.rpartition(":")
        self._framework = framework
        with socket.create_connection((host, int(port))) as connection:
            self._stream = connection.makefile("rw")  # keeps the socket open

    def __getattr__(self, name: str) -> Any:
        return getattr(self._framework, name)

    def connected(self, session: Session) -> None:
        for run in session.runs:
            self._report_fields("snapshot", run)
        self._report("before connected")
        self._framework.connected(session)

    def offers(self, session: Session, offers: Offers) -> None:
        self._report("before offers")
        self._framework.offers(session, offers)
        self._report("after offers")

    def update(self, session: Session, update: Update) -> None:
        state = "terminal" if update.terminal else "live"
        line = f"update {update.run.task}#{update.run.attempt} {update.sequence} {state}"
        self._report(f"before {line}")
        self._framework.update(session, update)
        self._report(f"after {line}")
        for run in session.runs:
            if run == update.run:
                self._report_fields("known", run)

    def _report_fields(self, source: str, run: Run) -> None:
        if "METE_TEST_WITNESS_FIELDS" not in os.environ or run.phase.name == "STAGING":
            return
        fields = dataclasses.asdict(run) | {"replaces": str(run.replaces)}
        for name in sorted(fields.keys() - _UNCHECKED):
            self._report(f"{source} {run} {name} {json.dumps(fields[name], sort_keys=True)}")

    def _report(self, line: str) -> None:
        print(line, file=self._stream, flush=True)
        if self._stream.readline() != "ok\n":
            raise RuntimeError("failure injected by mete framework test")


def watch(framework: Framework, address: str) -> Framework:
    return cast("Framework", Witness(framework, address))
