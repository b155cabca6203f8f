"""Decides what a pool does after a worker has failed to start: try another node, wait, or give up."""

import math
import time

from mete._connection import Backoff
from mete._errors import UnavailableError
from mete.batch._worker import InfeasibleError

MAX_BAD_NODES = 5
"""After failures on this many nodes, the worker is more likely at fault than they are."""

AVOID_NODE_FOR = 600.0
MAX_BACKOFF = 30.0


class StartPolicy:
    """Its pool's lock protects it.

    Attributes:
        has_worked: A worker has started, so later failures are expected to pass.
        retry_at: The `time.monotonic` before which no worker is submitted.
    """

    def __init__(self, timeout: float | None) -> None:
        self.has_worked = False
        self.retry_at = 0.0
        self._timeout = math.inf if timeout is None else timeout
        self._give_up_at = math.inf
        self._bad_nodes: dict[str, float] = {}
        self._node_error: BaseException | None = None
        self._backoff = Backoff(MAX_BACKOFF)

    def nodes_to_avoid(self) -> list[str]:
        if self.has_worked:
            self._bad_nodes = {node: until for node, until in self._bad_nodes.items() if until > time.monotonic()}
        return list(self._bad_nodes)

    def started(self) -> None:
        self.has_worked, self._backoff = True, Backoff(MAX_BACKOFF)
        self.reset_timeout()

    def reset_timeout(self) -> None:
        self._give_up_at = math.inf

    def failed(self, error: BaseException, node: str) -> BaseException | None:
        """Records a failure, which happened on `node` if that is set. Returns a reason to give up, if any."""
        now = time.monotonic()
        self._give_up_at = min(self._give_up_at, now + self._timeout)
        if node:
            self._bad_nodes[node], self._node_error = now + AVOID_NODE_FOR, error
            may_pass = self.has_worked or len(self._bad_nodes) < MAX_BAD_NODES
        elif isinstance(error, InfeasibleError):  # No node is left to try.
            error, may_pass = self._node_error or error, self.has_worked
            if may_pass:
                self._bad_nodes.clear()
        else:
            may_pass = isinstance(error, UnavailableError)
        # Workers that fail together share one pause.
        if now >= self.retry_at:
            self.retry_at = now + self._backoff.next()
        if not may_pass or now >= self._give_up_at:
            return error
        self.retry_at = min(self.retry_at, self._give_up_at)
        return None
