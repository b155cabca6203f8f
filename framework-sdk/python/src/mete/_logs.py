"""Reads a task's output from its agent. A broken stream resumes without loss or duplicates."""

import copy
import logging
import time
from collections import defaultdict
from collections.abc import Callable, Iterator

from mete._connection import Backoff, Connection
from mete._errors import UnavailableError, error
from mete.node.v1 import node_pb2

log = logging.getLogger("mete")

MAX_ATTEMPTS = 8

Locate = Callable[[], str | None]
"""Returns the address of a run's agent, or `None` if the run has ended."""


def read_logs(connection: Connection, address: str, request: node_pb2.LogsRequest, locate: Locate) -> Iterator[str]:
    """Yields whole lines, without their newlines. A follower waits for the agent while the run is live."""
    partial: defaultdict[int, bytearray] = defaultdict(bytearray)
    for line in _entries(connection, address, copy.copy(request), locate):
        partial[line.stream] += line.text
        if not line.partial:
            yield partial.pop(line.stream).decode(errors="replace")
    yield from (rest.decode(errors="replace") for rest in partial.values())


def _entries(
    connection: Connection, address: str, request: node_pb2.LogsRequest, locate: Locate
) -> Iterator[node_pb2.LogLine]:
    failures, limit, backoff = 0, MAX_ATTEMPTS, Backoff(5)
    while True:
        agent = connection.at(address, "agent")
        try:
            with agent.stream(request, node_pb2.LogChunk) as chunks:
                for chunk in chunks:
                    if chunk.HasField("end"):
                        if chunk.end.incomplete:
                            task = request.run.run.task
                            raise error("LOG_INCOMPLETE", f"the log of {task} is incomplete: {chunk.end.incomplete}")
                        return
                    failures, limit, backoff = 0, MAX_ATTEMPTS, Backoff(5)
                    yield from chunk.lines.lines
                    if chunk.position:
                        request.resume = chunk.position
                        request.ClearField("tail_lines")
            raise error("UNREACHABLE", f"the agent at {address} closed the log stream early")
        except UnavailableError as failure:
            failures += 1
            if request.follow and (current := _live_address(locate, address)):
                address, limit = current, max(MAX_ATTEMPTS, failures + 2)
            if failures >= limit:
                raise
            if failures == MAX_ATTEMPTS:
                log.warning("waiting for the agent of %s: %s", request.run.run.task, failure)
            agent.reset()
            time.sleep(max(backoff.next(), failure.retry_after))


def _live_address(locate: Locate, last: str) -> str | None:
    try:
        return locate()
    except UnavailableError:
        return last
