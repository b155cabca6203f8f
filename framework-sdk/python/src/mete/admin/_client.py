"""The admin client. Results are the API's protobuf messages."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, Self, TypedDict, Unpack, overload

from google.protobuf.message import Message

from mete._connection import Connection, Stream
from mete._errors import MeteError, error, from_verdict, invalid
from mete._units import Duration, enum_value, milli, milliseconds, optional_ms, strings, whole
from mete.admin._calendar import EntryOptions, add_options
from mete.admin._policy import Lists, Rule, Table, edits_of, scope_of
from mete.admin._quota import Amounts, add_amounts, change_request, counted, switch
from mete.admin._resume import Subscription, deadline_after
from mete.admin._sharing import sharing_settings
from mete.admin._streams import Change, EventReader, Informer, key_of, names_of, pages, rows_of
from mete.admin._warnings import warn
from mete.admin.v1 import accounting_pb2, policy_pb2
from mete.admin.v1 import admin_pb2 as pb
from mete.events.v1 import events_pb2
from mete.explain.v1 import explain_pb2
from mete.types.v1 import calendar_pb2, types_pb2
from mete.types.v1.policy_pb2 import Policy

READS = ("Get", "List", "Explain", "Preview", "Check", "Plan", "WhoAmI")
"""Prefixes of the requests that change nothing."""

WATCHED = ("node", "framework", "role", "claim", "task", "ticket")


class Filter(TypedDict, total=False):
    name: str
    prefix: str
    state: str | Iterable[str]
    role: str
    framework: str
    node: str
    labels: Mapping[str, str]


class WatchOptions(Filter, total=False):
    existing: bool
    timeout: Duration | None


def filters(
    *,
    name: str | None = None,
    prefix: str = "",
    state: str | Iterable[str] = (),
    role: str = "",
    framework: str = "",
    node: str = "",
    labels: Mapping[str, str] | None = None,
) -> pb.Filter:
    if name == "" or (name and prefix):
        raise invalid("name", "must not be empty or combined with prefix")
    states = [it.lower() for it in strings(state)]
    return pb.Filter(
        name=name or prefix, exact=bool(name), states=states, role=role, framework=framework, node=node, labels=labels
    )


def past_ms(value: datetime | Duration | None, field: str) -> int | None:
    if isinstance(value, datetime):
        return int(value.timestamp() * 1000)
    return None if value is None else max(0, int(time.time() * 1000) - milliseconds(value, field))


def not_named(kind: str, name: str, similar: str) -> MeteError:
    return error("NOT_FOUND", f"no {kind} is called {name!r}; did you mean {similar!r}?")


class Admin:
    """A thread-safe client that finds the masters and credentials as the `mete` command does.

    Each call follows the leader and is retried for `timeout`. Lists take the filters `name`,
    `prefix`, `state`, `role`, `framework`, `node` and `labels`. Names and ids must match in full.
    """

    def __init__(
        self,
        masters: str | Sequence[str] | None = None,
        *,
        context: str | None = None,
        credentials: str | os.PathLike[str] | None = None,
        timeout: Duration = 30,
    ) -> None:
        seconds = milliseconds(timeout, "timeout") / 1000
        self._connection = Connection(masters, context=context, credentials=credentials, timeout=seconds)

    def close(self) -> None:
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def call[Response: Message](self, request: Message, response: type[Response]) -> Response:
        """Makes any unary call of the masters. The type of the request selects the RPC."""
        change = not request.DESCRIPTOR.name.startswith(READS)
        answer = self._connection.call(request, response, change=change)
        # The warnings of a status describe the cluster, not the call.
        if not isinstance(request, pb.GetStatusRequest):
            warn(getattr(answer, "warnings", ()))
        return answer

    def stream[Response: Message](self, request: Message, response: type[Response]) -> Stream[Response]:
        """Opens any server stream at the leader. It raises `UnavailableError` if it breaks."""
        return self._connection.stream(request, response)

    def status(self) -> pb.GetStatusResponse:
        return self.call(pb.GetStatusRequest(), pb.GetStatusResponse)

    def _rows(self, kind: str, where: Filter) -> Iterator[Any]:
        wanted = filters(**where)
        for page in pages(self._connection, kind, wanted):
            yield from rows_of(page.objects)

    def _get(self, kind: str, name: str) -> pb.Object:
        """Finds an object by its full name or id. The master would also accept a prefix."""
        found = self.call(pb.GetRequest(kind=kind, name=name), pb.GetResponse).object
        field = kind.removeprefix("KIND_").lower()
        if name not in (names := names_of(getattr(found, field))):
            raise not_named(field, name, names[0])
        return found

    def nodes(self, **where: Unpack[Filter]) -> list[pb.Node]:
        return list(self._rows("KIND_NODE", where))

    def frameworks(self, **where: Unpack[Filter]) -> list[pb.Framework]:
        return list(self._rows("KIND_FRAMEWORK", where))

    def roles(self, **where: Unpack[Filter]) -> list[pb.Role]:
        return list(self._rows("KIND_ROLE", where))

    def claims(self, **where: Unpack[Filter]) -> list[pb.ClaimRow]:
        return list(self._rows("KIND_CLAIM", where))

    def tasks(self, **where: Unpack[Filter]) -> list[pb.Task]:
        return list(self._rows("KIND_TASK", where))

    def offers(self, **where: Unpack[Filter]) -> list[pb.OfferRow]:
        return list(self._rows("KIND_OFFER", where))

    def tickets(self, **where: Unpack[Filter]) -> list[pb.Ticket]:
        return list(self._rows("KIND_TICKET", where))

    def node(self, name: str) -> pb.Node:
        return self._get("KIND_NODE", name).node

    def framework(self, name: str) -> pb.Framework:
        return self._get("KIND_FRAMEWORK", name).framework

    def role(self, name: str) -> pb.Role:
        return self._get("KIND_ROLE", name).role

    def claim(self, name: str) -> pb.ClaimRow:
        return self._get("KIND_CLAIM", name).claim

    def task(self, name: str) -> pb.Task:
        return self._get("KIND_TASK", name).task

    def ticket(self, name: str) -> pb.Ticket:
        return self._get("KIND_TICKET", name).ticket

    @overload
    def watch(self, kind: Literal["node"], **options: Unpack[WatchOptions]) -> Subscription[Change[pb.Node]]: ...
    @overload
    def watch(
        self, kind: Literal["framework"], **options: Unpack[WatchOptions]
    ) -> Subscription[Change[pb.Framework]]: ...
    @overload
    def watch(self, kind: Literal["role"], **options: Unpack[WatchOptions]) -> Subscription[Change[pb.Role]]: ...
    @overload
    def watch(self, kind: Literal["claim"], **options: Unpack[WatchOptions]) -> Subscription[Change[pb.ClaimRow]]: ...
    @overload
    def watch(self, kind: Literal["task"], **options: Unpack[WatchOptions]) -> Subscription[Change[pb.Task]]: ...
    @overload
    def watch(self, kind: Literal["ticket"], **options: Unpack[WatchOptions]) -> Subscription[Change[pb.Ticket]]: ...
    def watch(
        self, kind: str, *, existing: bool = True, timeout: Duration | None = None, **where: Any
    ) -> Subscription[Change[Any]]:
        """Yields the matching objects, unless `existing` is false, and then their changes.

        Changes in quick succession are merged. The latest value always arrives.
        """
        if kind not in WATCHED:
            raise invalid("kind", f"cannot watch {kind!r}; use one of {', '.join(WATCHED)}")
        deadline = deadline_after(timeout)
        informer = Informer(self._connection, f"KIND_{kind.upper()}", filters(**where), existing)
        return Subscription(informer.open, informer.read, deadline, f"the {kind} watch timed out")

    def events(
        self,
        *,
        since: Duration | None = None,
        after_revision: int | None = None,
        follow: bool = True,
        timeout: Duration | None = None,
    ) -> Subscription[events_pb2.Event]:
        """Yields each event once and in order, from now by default. A gap raises `COMPACTED`."""
        deadline = deadline_after(timeout)
        if since is not None and after_revision is not None:
            raise invalid("since", "cannot be combined with after_revision")
        if since is None and after_revision is None and not follow:
            raise invalid("follow", "must be true unless since or after_revision is given")
        now = self.status().revision
        request = events_pb2.WatchRequest(
            from_revision=now if after_revision is None else after_revision, follow=follow
        )
        if since is not None:
            # An age would name another starting point on each reconnection.
            recent = events_pb2.WatchRequest(since_ms_ago=milliseconds(since, "since"))
            probe = EventReader(self._connection, recent)
            with Subscription(probe.open, probe.read, deadline, "the event stream timed out") as events:
                if first := next(events, None):
                    request.from_revision = first.revision - 1
        reader = EventReader(self._connection, request)
        return Subscription(reader.open, reader.read, deadline, "the event stream timed out")

    def explain(
        self, subject: Literal["job", "task", "framework", "role", "node", "claim"], name: str, *, nodes: bool = False
    ) -> explain_pb2.ExplainResponse:
        """Explains an object's state, as `mete why` does. The main reason comes first."""
        kind = enum_value(explain_pb2.Subject, subject, "subject")
        if subject != "job":
            self._get(f"KIND_{subject.upper()}", name)
        return self.call(explain_pb2.ExplainRequest(subject=kind, name=name, nodes=nodes), explain_pb2.ExplainResponse)

    def usage(
        self,
        *,
        since: datetime | Duration | None = None,
        until: datetime | Duration | None = None,
        user: str | None = None,
        role: str = "",
        by_user: bool = True,
        by_role: bool = True,
        by_partition: bool = False,
        by_qos: bool = False,
    ) -> accounting_pb2.GetUsageResponse:
        """Sums CPU, memory, GPU and billed hours. A duration counts back from now."""
        request = accounting_pb2.GetUsageRequest(
            since_ms=past_ms(since, "since"),
            until_ms=past_ms(until, "until"),
            user=user,
            role=role,
            by_user=by_user,
            by_role=by_role,
            by_partition=by_partition,
            by_qos=by_qos,
        )
        return self.call(request, accounting_pb2.GetUsageResponse)

    def budgets(self, *users: str, role: str = "") -> list[policy_pb2.Budget]:
        """The balances of the budgets that these users and this role draw on; by default of all."""
        request = policy_pb2.GetSharesRequest(users=users, role=role, only_budgets=True)
        return list(self.call(request, policy_pb2.GetSharesResponse).budgets)

    def quota(self, role: str) -> types_pb2.RoleQuota:
        """A role's settings. `role(name).numbers` has its usage, and `role("/").root` the root's settings."""
        return self.role(role).quota

    def set_quota(
        self,
        role: str,
        *,
        guarantee: Amounts | None = None,
        reserve: Amounts | None = None,
        limit: Amounts | None = None,
        weight: float | None = None,
        tier: int | None = None,
        grace: Duration | None = None,
        reclaim: Literal["never", "guarantee", "fair"] | None = None,
        max_band: str | None = None,
        min_runtime: Duration | None = None,
        strict_owner: bool | None = None,
        movable: bool | None = None,
        limit_delay: Duration | None = None,
        starve_after: Duration | None = None,
        reserve_depth: int | None = None,
        overcommit: bool | None = None,
        count: Mapping[str, int | None] | None = None,
        defaults: Mapping[str, Duration | None] | None = None,
        inherit: str | Iterable[str] | None = None,
        nodes: str | Iterable[str] | None = None,
        pool_nodes: int | None = None,
        pool: str | Iterable[str] | None = None,
        protect_for: Duration | None = None,
        usage_half_life: Duration | None = None,
        usage_weights: Mapping[str, float] | Literal["none"] | None = None,
        topology: str | Iterable[str] | None = None,
        keep_per_gpu: Amounts | Literal["none"] | None = None,
        idle_gpu_warn: Duration | None = None,
        idle_gpu_preempt: Duration | None = None,
        export_all: bool | Literal["none"] | None = None,
        dry_run: bool = False,
    ) -> pb.ChangeRolesResponse:
        """Creates a role or changes the given settings: `limit={"cpu": 8, "memory": "50%", "gpu": None}`.

        The root, `"/"`, takes only `overcommit`, `count`, `defaults`, and the settings from
        `protect_for` on. `"none"` unsets those, a default, `nodes` or `pool`.
        """
        quota = types_pb2.RoleQuota(
            weight_milli=None if weight is None else milli(weight, "weight"),
            tier=tier,
            grace_ms=optional_ms(grace, "grace"),
            reclaim=enum_value(types_pb2.ReclaimPolicy, reclaim, "reclaim"),
            max_band=enum_value(types_pb2.Band, max_band, "max_band"),
            min_runtime_ms=optional_ms(min_runtime, "min_runtime"),
            strict_owner=switch(strict_owner, "strict_owner"),
            movable=switch(movable, "movable"),
            limit_delay_ms=optional_ms(limit_delay, "limit_delay"),
            starve_after_ms=optional_ms(starve_after, "starve_after"),
            reserve_depth=None if reserve_depth is None else whole(reserve_depth, "reserve_depth"),
        )
        for setting, amounts in (("guarantee", guarantee), ("reserve", reserve), ("limit", limit)):
            add_amounts(quota, setting, amounts)
        root = types_pb2.RootQuota(overcommit=switch(overcommit, "overcommit"), counted=counted(count))
        sharing = sharing_settings(
            defaults,
            inherit,
            nodes=nodes,
            pool_nodes=pool_nodes,
            pool=pool,
            protect_for=protect_for,
            usage_half_life=usage_half_life,
            usage_weights=usage_weights,
            topology=topology,
            keep_per_gpu=keep_per_gpu,
            idle_gpu_warn=idle_gpu_warn,
            idle_gpu_preempt=idle_gpu_preempt,
            export_all=export_all,
        )
        if sharing is not None:
            (root.sharing if role == "/" else quota.sharing).CopyFrom(sharing)
        return self.call(change_request(role, quota, root, dry_run), pb.ChangeRolesResponse)

    def remove_role(self, role: str, *, dry_run: bool = False) -> None:
        self.call(pb.RemoveRoleRequest(path=self.role(role).path, dry_run=dry_run), pb.RemoveRoleResponse)

    def policy(self) -> policy_pb2.GetPolicyResponse:
        """The site's `policy`, and the `revision` of its last change."""
        return self.call(policy_pb2.GetPolicyRequest(), policy_pb2.GetPolicyResponse)

    def set_policy(self, policy: Policy, *, revision: int | None = None, dry_run: bool = False) -> int:
        """Replaces the whole policy and returns its revision. A change since `revision` raises `ConflictError`."""
        request = policy_pb2.SetPolicyRequest(policy=policy, expected_revision=revision, dry_run=dry_run)
        return self.call(request, policy_pb2.SetPolicyResponse).revision

    def edit_policy(self, *edits: policy_pb2.TableEdit, dry_run: bool = False) -> policy_pb2.EditPolicyResponse:
        """Makes all the edits or none, and keeps what others change meanwhile."""
        return self.call(policy_pb2.EditPolicyRequest(edits=edits, dry_run=dry_run), policy_pb2.EditPolicyResponse)

    def add_to_policy(
        self, kind: Table, name: str, /, *, role: str | None = None, dry_run: bool = False, **rules: Rule
    ) -> policy_pb2.EditPolicyResponse:
        """Adds a user to a `role`, or adds a role with its account, a partition or a QOS."""
        if kind == "user" and role is None:
            raise invalid("role", "must be given for a user")
        scope = scope_of(kind, name, role)
        creation = policy_pb2.TableEdit(scope=scope, action=policy_pb2.EDIT_ACTION_CREATE)
        return self.edit_policy(creation, *edits_of(scope, rules), dry_run=dry_run)

    def remove_from_policy(
        self, kind: Table, name: str, /, *, role: str | None = None, dry_run: bool = False
    ) -> policy_pb2.EditPolicyResponse:
        """Removes a user from one `role` or all, or removes a role with its descendants, a partition or a QOS."""
        deletion = policy_pb2.TableEdit(scope=scope_of(kind, name, role), action=policy_pb2.EDIT_ACTION_DELETE)
        return self.edit_policy(deletion, dry_run=dry_run)

    def set_rules(
        self,
        kind: Table,
        name: str = "",
        /,
        *,
        role: str | None = None,
        add: Lists = None,
        remove: Lists = None,
        dry_run: bool = False,
        **rules: Rule,
    ) -> policy_pb2.EditPolicyResponse:
        """Changes the given keys and measures of one table: `max_time="2d", cap={"cpu": 8, "gpu": None}`.

        `None` unsets one. `add={"allow_qos": ["debug"]}` and `remove` change lists.
        """
        return self.edit_policy(*edits_of(scope_of(kind, name, role), rules, add, remove), dry_run=dry_run)

    def shares(self, *users: str, role: str = "") -> policy_pb2.GetSharesResponse:
        """The recent usage of roles and users, and the use of the policy's caps."""
        return self.call(policy_pb2.GetSharesRequest(users=users, role=role), policy_pb2.GetSharesResponse)

    def calendar(self) -> list[calendar_pb2.CalendarEntry]:
        """The bookings and maintenance windows that have not ended."""
        return list(self.call(pb.GetCalendarRequest(), pb.GetCalendarResponse).entries)

    def book(
        self,
        name: str,
        role: str = "",
        *,
        guarantee: Amounts | None = None,
        nodes: str | Iterable[str] = (),
        from_role: str = "",
        exclusive: bool = False,
        by_name: bool = False,
        users: str | Iterable[str] = (),
        **options: Unpack[EntryOptions],
    ) -> None:
        """Adds or replaces a booking. A `ConflictError` names the earliest start that fits.

        Without a `role`, it keeps its nodes for the jobs of `users`, `groups` and `roles`.
        """
        quota = types_pb2.RoleQuota()
        add_amounts(quota, "guarantee", guarantee)
        if quota.guarantee_percent:
            raise invalid("guarantee", "a booking takes amounts, not percentages")
        entry = calendar_pb2.CalendarEntry(
            name=name,
            role=role,
            guarantee=quota.guarantee,
            nodes=strings(nodes),
            from_role=from_role,
            exclusive=exclusive,
            by_name=by_name,
            users=strings(users),
        )
        self._put_entry(entry, options)

    def maintain(
        self, name: str, nodes: str | Iterable[str], *, users: str | Iterable[str] = (), **options: Unpack[EntryOptions]
    ) -> None:
        """Adds or replaces a maintenance window for these nodes, or for `"all"`.

        Jobs of `users`, `groups` and `roles` can run in it if they name it as their `reservation`.
        """
        if not (names := strings(nodes)):
            raise invalid("nodes", "must not be empty; 'all' takes every node")
        entry = calendar_pb2.CalendarEntry(name=name, maintenance=True, nodes=[] if nodes == "all" else names)
        entry.users.extend(strings(users))
        self._put_entry(entry, options)

    def _put_entry(self, entry: calendar_pb2.CalendarEntry, options: EntryOptions) -> None:
        add_options(entry, options)
        change = calendar_pb2.CalendarChange(put=[entry])
        self.call(pb.ChangeRolesRequest(calendar=change, dry_run=options.get("dry_run", False)), pb.ChangeRolesResponse)

    def remove_calendar_entry(self, name: str, *, dry_run: bool = False) -> None:
        if all(it.name != name for it in self.calendar()):
            raise error("NOT_FOUND", f"the calendar has no entry {name!r}")
        change = calendar_pb2.CalendarChange(remove=[name])
        self.call(pb.ChangeRolesRequest(calendar=change, dry_run=dry_run), pb.ChangeRolesResponse)

    def drain(
        self, node: str, *, deadline: Duration | None = None, grace: Duration = "10s", dry_run: bool = False
    ) -> pb.DrainNodeResponse:
        """Stops placing tasks on a node, and evicts those left `deadline` after the drain's start.

        Without a deadline, jobs finish, and replicas and pods move.
        """
        # For 0, a master sets no deadline, and one of an earlier release evicts at once.
        within = max(1, milliseconds("3650d" if deadline is None else deadline, "deadline"))
        grace_ms = max(1, milliseconds(grace, "grace"))
        request = pb.DrainNodeRequest(
            node=self.node(node).agent_id, within_ms=within, kill_grace_ms=grace_ms, dry_run=dry_run
        )
        answer = self.call(request, pb.DrainNodeResponse)
        if answer.evicts_at_once and within > 1:
            warn([f"the deadline of the drain of {node} has already passed, so its tasks are evicted at once"])
        return answer

    def wait_drained(self, node: str, timeout: Duration | None = None) -> None:
        """Waits for a drain to finish. Fails if it is cancelled or the node is lost."""
        deadline = deadline_after(timeout)
        while (row := self.node(node)).state != "drained":
            if row.state in ("gone", "unreachable"):
                raise error("NODE_UNREACHABLE", f"node {node} is {row.state}")
            if not row.HasField("drain_deadline_ms"):
                raise error("CONFLICT", f"node {node} is not being drained")
            if row.tasks == row.tasks_staying:
                return
            if time.monotonic() >= deadline:
                raise TimeoutError(f"node {node} still has {row.tasks} tasks")
            time.sleep(0.2)

    def cancel_drain(self, node: str) -> None:
        self.call(pb.DrainNodeRequest(node=self.node(node).agent_id, cancel=True), pb.DrainNodeResponse)

    def deactivate(self, node: str, reason: str = "") -> None:
        """Stops placing tasks on a node. Running tasks continue."""
        self.call(pb.DeactivateNodeRequest(node=self.node(node).agent_id, reason=reason), pb.DeactivateNodeResponse)

    def reactivate(self, node: str) -> None:
        self.call(pb.ReactivateNodeRequest(node=self.node(node).agent_id), pb.ReactivateNodeResponse)

    def remove_node(self, node: str, *, dry_run: bool = False) -> pb.RemoveNodeResponse:
        """Declares a node gone for good. Its tasks are lost."""
        # By id, so that a retry cannot remove a successor of the same name.
        agent = self.node(node).agent_id
        return self.call(pb.RemoveNodeRequest(node=agent, dry_run=dry_run), pb.RemoveNodeResponse)

    def suppress(self, framework: str, *roles: str) -> None:
        """Stops a framework's offers in these roles, by default in all, until `revive`."""
        found = self.framework(framework)
        request = pb.SetFrameworkRequest(framework=found.id, suppress=roles or found.roles)
        self.call(request, pb.SetFrameworkResponse)

    def revive(self, framework: str, *roles: str) -> None:
        found = self.framework(framework)
        request = pb.SetFrameworkRequest(framework=found.id, revive=roles or found.roles)
        self.call(request, pb.SetFrameworkResponse)

    def remove_framework(self, framework: str, *, dry_run: bool = False) -> pb.RemoveFrameworkResponse:
        """Kills a framework's tasks and deletes its store."""
        found = self.framework(framework).id
        return self.call(pb.RemoveFrameworkRequest(framework=found, dry_run=dry_run), pb.RemoveFrameworkResponse)

    def kill(self, *tasks: pb.Task | str, grace: Duration | None = None, reason: str = "") -> None:
        """Kills tasks, ignoring those that have ended. A refusal is raised after all were tried."""
        rows = [self.task(it) if isinstance(it, str) else it for it in tasks]
        refused: dict[str, MeteError] = {}
        for start in range(0, len(rows), 1000):
            part = rows[start : start + 1000]
            runs = [types_pb2.RunRef(framework_id=it.framework_id, run=it.run) for it in part]
            request = pb.KillTasksRequest(runs=runs, grace_ms=optional_ms(grace, "grace"), reason=reason)
            for row, verdict in zip(part, self.call(request, pb.KillTasksResponse).runs, strict=True):
                if (refusal := from_verdict(verdict)) and refusal.code != "ALREADY_TERMINAL":
                    refused[key_of(row)] = refusal
        for key, first in refused.items():
            raise error(first.code, f"cannot kill {len(refused)} of {len(rows)} tasks; {key}: {first.detail}")
