"""Changes a session's claims, one change at a time."""

from __future__ import annotations

import copy
import threading
from collections.abc import Sequence

from mete._calls import Calls
from mete._claim import MAX_COUNT, Claim
from mete._errors import MeteError, error, invalid
from mete._link import Link
from mete._policy import require_in_policy
from mete._units import MAX_ID_BYTES
from mete._view import View
from mete.framework.v1 import framework_pb2 as pb
from mete.types.v1 import types_pb2


class Demand:
    def __init__(self, link: Link, view: View, calls: Calls) -> None:
        self._link = link
        self._view = view
        self._calls = calls
        self._changing = threading.RLock()
        self._checked = {("", "")}

    def build(self, id: str, claim: Claim) -> types_pb2.Claim:
        if not isinstance(id, str) or not isinstance(claim, Claim):
            raise invalid("claim", f"expected an id and a mete.Claim, not {id!r} and a {type(claim).__name__}")
        if id.split() != [id] or len(id.encode()) > MAX_ID_BYTES:
            raise invalid("id", f"expected a claim id of 1 to {MAX_ID_BYTES} bytes without white space, not {id!r}")
        with self._link.lock:
            roles = list(self._link.registration.roles)
        if not claim.role and len(roles) > 1:
            raise invalid("role", f"claim {id} needs one, because the framework has {len(roles)} roles")
        message = copy.copy(claim._message)
        self._check_names(message.terms.job.partition, message.terms.job.qos)
        message.id, message.role = id, claim.role or roles[0]
        return message

    def _check_names(self, partition: str, qos: str) -> None:
        if (partition, qos) in self._checked:
            return
        # The masters apply the policy to a framework only if they know whose it is.
        if not self._link.connection.secure:
            detail = "a claim can name a partition or a QOS only in a secure cluster; select nodes with `where`"
            raise error("UNSUPPORTED", detail)
        require_in_policy(self._link.connection, [partition], qos)
        self._checked.add((partition, qos))

    def add(self, id: str, more: int) -> None:
        with self._changing:
            with self._link.lock:
                if id not in self._view.claims:
                    raise error("NOT_FOUND", f"no claim {id!r}; declare it with `want`")
                claim = copy.copy(self._view.claims[id].claim)
            claim.count += more
            self.change([claim])

    def set_remaining(self, claim: types_pb2.Claim, remaining: int) -> None:
        with self._changing:
            with self._link.lock:
                claim.count = self._view.status(claim.id).launched + remaining
            if not 0 < claim.count <= MAX_COUNT:
                self.change(remove=[claim.id])
                claim.count = min(remaining, MAX_COUNT)
            if claim.count:
                self.change([claim])

    def change(self, upsert: Sequence[types_pb2.Claim] = (), remove: Sequence[str] = ()) -> None:
        view = self._view

        def apply() -> None:
            for claim in upsert:
                launched = view.claims[claim.id].launched if claim.id in view.claims else 0
                view.claims[claim.id] = types_pb2.ClaimStatus(claim=claim, launched=launched)
                view.recount(claim.id)
            for id in remove:
                view.claims.pop(id, None)
                view.recount(id)

        with self._changing:
            with self._link.lock:
                self._link.check()
                upsert = [it for it in upsert if it.id not in view.claims or view.claims[it.id].claim != it]
                remove = [id for id in dict.fromkeys(remove) if id in view.claims]
            step = 1
            while upsert or remove:
                with self._link.lock:
                    view.demand_version += step
                    request = pb.UpdateDemandRequest(version=view.demand_version, upsert=upsert, remove=remove)
                try:
                    self._calls.change(request, pb.UpdateDemandResponse, apply)
                    return
                except MeteError as failure:
                    if failure.code != "STALE_DEMAND":
                        raise
                    step *= 2
