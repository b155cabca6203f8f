"""The handlers that a framework implements."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from mete._errors import DeniedError, InvalidError, MeteError
from mete._events import AgentChange, Reclaim, Run, Update, Waiting

if TYPE_CHECKING:
    from mete._offers import Offers
    from mete._session import Session

log = logging.getLogger("mete")

LIKELY_MISTAKES = ("UNSUPPORTED", "ALREADY_EXISTS", "GANG_BELOW_MINIMUM", "BUNDLE_SPLIT", "OFFER_EXPIRED")


class Framework:
    """Subclass this and pass an instance to `mete.run`. Handlers run one at a time, on one thread.

    An exception in a handler is logged, and the framework continues. One that a retry cannot fix
    ends `mete.run` instead: `InvalidError`, `DeniedError`, `TypeError`, `NameError`,
    `AttributeError`, `ImportError` or `NotImplementedError`. Tasks keep running either way, unless
    the framework is ephemeral and ends.
    """

    def connected(self, session: Session, /) -> None:
        """Runs after every connection. Recover from `session.runs` and declare claims here.

        After an exception it runs again, and no other handler runs until it has succeeded.
        """

    def offers(self, session: Session, offers: Offers, /) -> None:
        """Launches tasks in slots. The launches are sent when it returns or raises."""
        raise NotImplementedError(f"{type(self).__name__} declares claims but has no `offers` handler")

    def update(self, session: Session, update: Update, /) -> None:
        """Handles a status update; they arrive at least once, and in order for each run.

        Returning acknowledges it. After an exception it is delivered again, which does not delay
        other runs.
        """

    def refused(self, session: Session, run: Run, error: MeteError, /) -> None:
        """A launch did not happen. It does not count against its claim, and a new offer follows.

        By default, a launch that is invalid or not permitted ends `mete.run` with the error.
        """
        if isinstance(error, (InvalidError, DeniedError)):
            raise error
        level = logging.WARNING if error.code in LIKELY_MISTAKES else logging.INFO
        log.log(level, "launch %s was refused: %s", run, error)

    def waiting(self, session: Session, waiting: Waiting, /) -> None:
        """The reason why a claim waits has changed. Reasons that hold are repeated after `connected`.

        By default it is logged, as a warning if the claim cannot run.
        """
        if waiting.infeasible or waiting.code == "NO_AGENTS":
            verb = "cannot run" if waiting.infeasible else "waits"
            log.warning("claim %s %s: %s (code %s)", waiting.claim, verb, waiting.detail, waiting.code)
        elif waiting.code:
            log.info("claim %s waits: %s (code %s)", waiting.claim, waiting.detail, waiting.code)

    def reclaim(self, session: Session, notice: Reclaim, /) -> None:
        """Runs are being preempted. By default they continue until the deadline.

        Notices that still hold are repeated after `connected`.
        """

    def replaceable(self, session: Session, runs: list[Run], /) -> None:
        """These runs may be replaced now. In `connected`, check `Run.replaceable` for earlier ones."""

    def agent_changed(self, session: Session, change: AgentChange, /) -> None:
        """An agent with tasks of this framework is unreachable, has returned or is gone."""

    def disconnected(self, session: Session, reason: str, /) -> None:
        """The connection was lost. The session reconnects, and tasks keep running."""
        log.info("framework %s reconnects: %s", session.name, reason)

    def tick(self, session: Session, /) -> None:
        """Runs at the `tick` interval of `mete.run`, and soon after `Session.wake`."""
