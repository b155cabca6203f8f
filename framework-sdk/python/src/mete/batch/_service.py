"""Finds the batch framework through the masters, and finds it again after it restarts."""

import os
import time

from google.protobuf.message import Message

from mete._connection import Backoff, Connection, Endpoint
from mete._errors import UnavailableError
from mete.admin._streams import pages
from mete.admin.v1 import admin_pb2
from mete.batch.v1 import batch_pb2

CLUSTER_PRINCIPAL = "local"
READS = (
    batch_pb2.GetRequest,
    batch_pb2.ListRequest,
    batch_pb2.QueryRequest,
    batch_pb2.AnswersRequest,
    batch_pb2.GetQueueStatusRequest,
)


def is_idempotent(request: Message) -> bool:
    if isinstance(request, batch_pb2.SubmitRequest):
        return bool(request.key or request.dry_run)
    return not isinstance(request, batch_pb2.RequeueRequest | batch_pb2.SignalRequest)


class Service:
    def __init__(self, connection: Connection, name: str | None) -> None:
        self.connection = connection
        self._name = name
        self._endpoint: Endpoint | None = None

    def find(self, timeout: float) -> Endpoint:
        listed = pages(
            self.connection, "KIND_FRAMEWORK", admin_pb2.Filter(states=["connected", "disconnected"]), timeout
        )
        serving = {
            row.name: row
            for row in (it.framework for page in listed for it in page.objects)
            # A user's own framework must not receive the jobs of others.
            if row.service_address and row.principal == CLUSTER_PRINCIPAL and "serves" not in row.labels
        }
        # The choice is final, because the same ids name other jobs in another framework.
        if self._name is None:
            own = os.environ.get("METE_FRAMEWORK") if "METE_JOB" in os.environ else None
            connected = (name for name, row in serving.items() if row.state == "connected")
            self._name = next((name for name in (own, "batch", *connected) if name in serving), None)
        row = serving.get(self._name or "")
        if row is None or row.state != "connected":
            detail = f"the batch framework '{self._name or 'batch'}' is not connected; start it with: mete batch start"
            raise UnavailableError("FRAMEWORK_AWAY", detail)
        endpoint = self._endpoint = self.connection.at(row.service_address, "framework")
        return endpoint

    def call[Response: Message](
        self, request: Message, response: type[Response], timeout: float | None = None
    ) -> Response:
        timeout = timeout or self.connection.timeout
        deadline, backoff, is_doubtful = time.monotonic() + timeout, Backoff(), False
        if not is_idempotent(request):
            # It gets one attempt, so first wait until the framework answers.
            self.call(batch_pb2.ListRequest(page_size=1), batch_pb2.ListResponse, timeout)
        while True:
            endpoint, left = None, max(0.5, deadline - time.monotonic())
            try:
                endpoint = self._endpoint or self.find(left)
                return endpoint.call(request, response, timeout=min(left, timeout / 2))
            except UnavailableError as error:
                self._endpoint = None
                is_doubtful |= endpoint is not None and error.code != "BUSY" and not isinstance(request, READS)
                delay = backoff.next()
                if time.monotonic() + delay >= deadline or (is_doubtful and not is_idempotent(request)):
                    error.may_have_applied = is_doubtful
                    raise
            time.sleep(delay)
