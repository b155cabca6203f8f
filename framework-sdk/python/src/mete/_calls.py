"""Sends a session's calls.

Changes are numbered and repeated under their number until answered, so each takes effect once and
in order, even if its caller stops waiting. Reads and acknowledgements need no number.
"""

from __future__ import annotations

import itertools
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, cast

import grpc
from google.protobuf.message import Message

from mete._connection import Backoff
from mete._errors import ClosedError, MeteError, UnavailableError, error, from_rpc, from_verdict
from mete._events import Run, write_run
from mete._link import EventStream, Link
from mete.framework.v1 import framework_pb2 as pb

log = logging.getLogger("mete")

REPLY_TIMEOUT = 30
WINDOW = 32
ACKS_PER_CALL = 4096
ACK_RETRY = 1
# If one of these is overtaken by a later call and refused, the master makes a new offer.
PIPELINED = (pb.AcceptRequest, pb.DeclineRequest)


@dataclass(eq=False)
class Call:
    """`outcome` is the response or a MeteError. `settle` receives it under the session's lock."""

    request: Any
    response: Any
    settle: Callable[[Any], None] | None = None
    outcome: Any = None


class Calls:
    def __init__(self, link: Link) -> None:
        self._link = link
        self._queue: deque[Call] = deque()
        self._numbers = itertools.count(1)
        self._answered = 0
        self._acks: dict[Run, int] = {}

    def start(self) -> None:
        self._link.spawn("calls", self._send_changes)
        self._link.spawn("acks", self._send_acks)

    def submit[R: Message](
        self, request: Any, response: type[R], settle: Callable[[R | MeteError], None] | None = None
    ) -> Call:
        """Queues a change."""
        call = Call(request, response, settle)
        with self._link.lock:
            self._link.check()
            request.header.call = next(self._numbers)
            self._queue.append(call)
            self._link.lock.notify_all()
        return call

    def change[R: Message](
        self, request: Any, response: type[R], apply: Callable[[], None] | None = None, timeout: float | None = None
    ) -> R:
        """Waits for a change. On success, `apply` runs before any later call is settled."""

        def settle(outcome: R | MeteError) -> None:
            if apply and not isinstance(outcome, MeteError):
                apply()

        call = self.submit(request, response, settle)
        if not self._link.wait(lambda: call.outcome is not None, timeout):
            late = error("UNKNOWN", f"no master answered within {timeout} s")
            late.may_have_applied = True
            raise late
        return cast(R, _result(call))

    def read[R: Message](self, request: Any, response: type[R]) -> R:
        call = Call(request, response)
        self._complete(deque([call]))
        return cast(R, _result(call))

    def acknowledge(self, run: Run, sequence: int) -> None:
        with self._link.lock:
            if not self._acks:
                self._link.lock.notify_all()
            self._acks[run] = max(sequence, self._acks.get(run, 0))

    def flush(self, timeout: float) -> None:
        with self._link.lock:
            self._link.lock.wait_for(lambda: self._link.end or not (self._queue or self._acks), timeout)

    def _send_changes(self) -> None:
        while self._link.wait(lambda: self._queue):
            self._complete(self._queue)

    def _send_acks(self) -> None:
        link = self._link
        while link.wait(lambda: self._acks):
            with link.lock:
                batch = list(itertools.islice(self._acks.items(), ACKS_PER_CALL))
            items = [pb.RunSequence(run=write_run(run), sequence=sequence) for run, sequence in batch]
            try:
                verdicts = self.read(pb.AcknowledgeRequest(items=items), pb.AcknowledgeResponse).items
                for refusal in map(from_verdict, verdicts):
                    if isinstance(refusal, UnavailableError):
                        raise refusal
            except MeteError as failure:
                link.check()
                log.warning("cannot acknowledge status updates yet: %s", failure)
                link.ended.wait(ACK_RETRY)
                continue
            with link.lock:
                for run, sequence in batch:
                    if self._acks[run] == sequence:
                        del self._acks[run]
                link.lock.notify_all()

    def _complete(self, calls: deque[Call]) -> None:
        """Sends calls until all are settled."""
        link, backoff, window = self._link, Backoff(), WINDOW
        while calls:
            with link.lock:
                link.wait(lambda: link.stream)
                stream = cast(EventStream, link.stream)
                head = itertools.islice(calls, window)
                batch = list(itertools.takewhile(lambda it: isinstance(it.request, PIPELINED), head)) or [calls[0]]
            try:
                for call, future in [(call, self._begin(stream, call)) for call in batch]:
                    outcome = self._finish(future)
                    with link.lock:
                        # A reply on a lost stream could be newer than the snapshot being read.
                        if link.stream is not stream:
                            break
                        calls.popleft().outcome = outcome
                        self._answered = max(self._answered, call.request.header.call)
                        if call.settle:
                            call.settle(outcome)
                        link.lock.notify_all()
                backoff, window = Backoff(), WINDOW
            except UnavailableError as failure:
                window = 1
                self._pause(stream, failure, backoff)

    def _pause(self, stream: EventStream, failure: MeteError, backoff: Backoff) -> None:
        log.debug("retrying a call: %s", failure)
        if failure.code == "NOT_LEADER":
            self._link.drop(stream, failure)
        self._link.wait(lambda: self._link.stream is not stream, max(backoff.next(), failure.retry_after))

    def _begin(self, stream: EventStream, call: Call) -> Any:
        link, header = self._link, call.request.header
        header.framework_id, header.incarnation = link.framework_id, link.registration.incarnation
        header.answered = self._answered
        future = stream.endpoint.begin(call.request, call.response, REPLY_TIMEOUT)
        with link.lock:
            link.in_flight = {future, *(it for it in link.in_flight if not it.done())}
            if link.stream is not stream:
                future.cancel()
        return future

    def _finish(self, future: Any) -> Any:
        """Returns the response or a final refusal, and raises if the call must be repeated."""
        try:
            return future.result()
        except grpc.FutureCancelledError:
            raise error("UNREACHABLE", "the event stream was lost") from None
        except grpc.RpcError as status:
            failure = from_rpc(status)
        if isinstance(failure, UnavailableError):
            raise failure
        if isinstance(failure, ClosedError):
            self._link.close(failure)
        return failure


def _result(call: Call) -> Any:
    if isinstance(call.outcome, MeteError):
        raise call.outcome
    return call.outcome
