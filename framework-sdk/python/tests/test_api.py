"""The servers' answers to mistakes, as a client with only the generated stubs sees them."""

from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from mete.admin.v1 import admin_pb2, admin_pb2_grpc
from mete.batch.v1 import batch_pb2, batch_pb2_grpc
from mete.events.v1 import events_pb2, events_pb2_grpc
from mete.framework.v1 import framework_pb2, framework_pb2_grpc
from mete.testing import Cluster, wait_until

SIZE = {"cpu_milli": 10, "memory_bytes": 16 << 20}


class Service:
    def __init__(self, stub, messages, address):
        self.stub, self.messages = stub(grpc.insecure_channel(address)), messages

    def __call__(self, method, **fields):
        request = getattr(self.messages, f"{method}Request")(**fields)
        return getattr(self.stub, method)(request, timeout=120)


class Framework:
    def __init__(self, address):
        self.service = Service(framework_pb2_grpc.FrameworkServiceStub, framework_pb2, address)
        self.subscribe()

    def subscribe(self, **fields):
        self.events = self.service("Subscribe", name="raw", roles=["dev"], **fields)
        first = next(self.events).subscribed
        self.id, self.incarnation = first.framework_id, first.incarnation

    def __call__(self, method, call=0, **fields):
        header = {"framework_id": self.id, "incarnation": self.incarnation, "call": call}
        return self.service(method, header=header, **fields)

    def want(self):
        claim = {"id": "c", "role": "dev", "count": 1, "shape": SIZE}
        self("UpdateDemand", version=1, upsert=[claim])

    def offer(self):
        return next(event.offers.offers[0].id for event in self.events if event.offers.offers)

    def launch(self, *names):
        agent = wait_until(lambda: self("View").agents, "an agent")[0].agent_id
        runs = [{"task": name, "attempt": 1} for name in names]
        launches = [{"run": run, "agent_id": agent, "resources": SIZE} for run in runs]
        reply = self("Grant", role="dev", launches=launches, specs=[{"command": ["sleep", "900"]}])
        assert {it.verdict.code for it in reply.launches} == {"OK"}, reply.launches[0]
        return runs


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, fake=1, fake_size="cpu=512,mem=1TiB") as cluster:
        yield cluster


@pytest.fixture
def admin(cluster):
    return Service(admin_pb2_grpc.AdminServiceStub, admin_pb2, cluster.address)


@pytest.fixture
def framework(cluster):
    framework = Framework(cluster.address)
    yield framework
    cluster.run("framework", "rm", framework.id, "--yes", check=False)


def invalid(field):
    return pytest.raises(grpc.RpcError, match=f"(?s)INVALID_ARGUMENT.*{field}")


def codes(verdicts):
    return [verdict.code for verdict in verdicts]


def names(page):
    return [row.task.run.task for row in page.objects]


def test_only_an_operator_lifts_an_operators_suppression(cluster, admin, framework):
    def shown():
        return cluster.json("framework", "show", "raw")[0]

    cluster.run("framework", "set", "raw", "--suppress")
    framework.subscribe()
    assert shown()["suppressed_roles"] == ["dev"]
    framework("UpdateFramework", roles=["batch"])
    framework("UpdateFramework", roles=["dev"])
    assert framework("Revive").suppressed_by_operator
    framework.want()
    wait_until(lambda: shown()["claim_list"][0]["reason"] == "FRAMEWORK_AWAY", "a round")
    assert "an operator has suppressed" in cluster.run("why", "claim", "raw/c").stdout
    assert (shown()["suppressed_by_operator"], shown()["offers"]) == (["dev"], 0)
    cluster.run("framework", "set", "raw", "--revive")
    framework.offer()

    assert not admin("SetFramework", framework="raw", suppress=["dev"], until_restart=True).persists
    framework.subscribe()
    framework.offer()


@pytest.mark.parametrize("by", ["update", "operator"])
def test_reviving_clears_declines(admin, framework, by):
    framework.want()
    framework("Decline", offers=[framework.offer()], refuse={"duration_ms": 3_600_000})
    if by == "update":
        framework("Suppress")
        framework("UpdateFramework", roles=["dev"])
    else:
        admin("SetFramework", framework="raw", revive=["dev"])
    framework.offer()


def test_a_task_that_ends_between_pages_is_listed_once(admin, framework):
    first, _, last = framework.launch("a", "b", "c")
    request = {"kind": "KIND_TASK", "filter": {"framework": framework.id}}
    page = admin("List", page_size=1, **request)
    framework("Kill", runs=[first, last])

    def have_ended():
        live = framework("Reconcile").runs
        framework("Acknowledge", items=[{"run": r.run, "sequence": r.last_sequence} for r in live])
        return len(live) == 1

    wait_until(have_ended, "two tasks to enter the history")
    now = admin("GetStatus").revision
    rest = admin("List", page_token=page.next_page_token, min_revision=now, **request)
    assert names(page) + names(rest) == ["a", "b", "c"]


def test_filters(admin, framework):
    def tasks(**fields):
        return admin("List", kind="KIND_TASK", filter={"framework": framework.id, **fields})

    framework.launch("t1", "t10")
    wait_until(lambda: len(tasks(states=["running"]).objects) == 2, "running tasks")
    for states in (["RUNNING"], ["TASK_PHASE_RUNNING"], ["running", "ready"]):
        page = tasks(states=states)
        assert (names(page), len(page.warnings)) == (["t1", "t10"], len(states) - 1)
    assert tasks(name="t1").warnings
    for name in ("t1", "t1#1", "raw/t1"):
        page = tasks(name=name, exact=True)
        assert (names(page), page.warnings) == (["t1"], [])
    assert "'busy'" in next(admin("Watch", filter={"states": ["ready", "busy"]})).warnings[0]
    with invalid("filter.states"):
        tasks(states=["ready"])
    with invalid("filter.node"):
        admin("List", kind="KIND_CLAIM", filter={"node": "n1"})


def test_a_watch_that_can_deliver_nothing_is_refused(cluster, admin):
    events = Service(events_pb2_grpc.EventServiceStub, events_pb2, cluster.address)
    future = {"from_revision": 1 << 40}
    for stream in (admin("Watch", **future), events("Watch", **future), events("Watch")):
        with invalid("from_revision"):
            next(stream, None)


def test_a_malformed_item_fails_alone(admin, framework):
    (good,) = framework.launch("a")
    bad = {"task": "not valid", "attempt": 1}
    runs = [bad, good, bad, {"task": "unknown", "attempt": 1}]
    wanted = ["INVALID", "OK", "INVALID", "NOT_FOUND"]
    page = framework("Reconcile", runs=runs, page_size=2)
    assert (len(page.runs), [it.run.task for it in page.misses]) == (1, ["not valid"])
    page = framework("Reconcile", runs=runs, page_token=page.next_page_token)
    assert codes(it.verdict for it in page.misses) == wanted[2:]
    assert codes(framework("Acknowledge", items=[{"run": it} for it in runs]).items) == wanted
    references = [{"framework_id": framework.id, "run": run} for run in runs]
    assert codes(admin("KillTasks", runs=references, dry_run=True).runs) == wanted
    assert codes(framework("Kill", runs=runs).runs) == wanted
    with invalid("runs"):
        framework("Kill", runs=[bad])
    framework.want()
    assert codes(framework("Decline", offers=[{}, framework.offer()]).offers) == wanted[:2]


def test_a_call_number_serves_one_change(framework):
    def write(value, call=1):
        return framework("StoreWrite", call=call, puts=[{"key": b"k", "value": value}])

    first = write(b"old")
    with invalid("header.call"):
        write(b"new")
    with invalid("header.call"):
        framework("Suppress", call=1)
    assert write(b"old") == first

    with ThreadPoolExecutor(8) as pool:
        racing = {b"%d" % n: pool.submit(write, b"%d" % n, 2) for n in range(8)}
    written = [value for value, future in racing.items() if not future.exception()]
    assert written == [framework("StoreGet", keys=[b"k"]).items[0].value]


def test_a_drain_without_notice_warns(cluster, framework):
    framework.launch("a")
    drain = ("node", "drain", cluster.json("node", "list")[0]["name"], "--dry-run")
    assert "at once" in cluster.run(*drain, "--deadline=0s").stderr
    assert "at once" not in cluster.run(*drain).stderr


def test_abbreviated_removal_warns(cluster, admin, framework):
    for name, expanded in (("ra", "raw"), ("raw", ""), (framework.id, "")):
        assert admin("RemoveFramework", framework=name, dry_run=True).expanded_name == expanded
        assert ("warning" in cluster.run("framework", "rm", name, "--dry-run").stderr) == bool(expanded)


def test_former_name_abbreviates_nothing(cluster, admin, framework):
    next(framework.service("Subscribe", name="r", roles=["dev"]))
    admin("RemoveFramework", framework="r")
    with pytest.raises(grpc.RpcError, match="NOT_FOUND"):
        admin("RemoveFramework", framework="r")
    assert "was removed" in cluster.run("framework", "rm", "r", "--yes", check=False).stderr


def test_suggestions_quote_names(cluster, framework):
    framework.launch('a<b&"c')
    assert """mete task logs 'raw/a<b&"c#1'""" in cluster.run("why", "task", 'raw/a<b&"c').stdout


def test_submit_names_missing_fields(admin):
    address = admin("Get", kind="KIND_FRAMEWORK", name="batch").object.framework.service_address
    batch = Service(batch_pb2_grpc.BatchServiceStub, batch_pb2, address)
    for spec, field in ((None, "spec"), ({"name": "j", "command": ["x"]}, "spec.shape"), ({"shape": SIZE}, "name")):
        with pytest.raises(grpc.RpcError) as error:
            batch("Submit", spec=spec)
        assert field in error.value.details()


def test_job_lists_fit_in_a_message(admin):
    address = admin("Get", kind="KIND_FRAMEWORK", name="batch").object.framework.service_address
    batch = Service(batch_pb2_grpc.BatchServiceStub, batch_pb2, address)
    spec = {"name": "j", "role": "batch", "command": ["x" * 60_000], "shape": SIZE}
    spec["conditions"] = {"held": True}
    jobs = [batch("Submit", spec=spec, key=str(n)).job for n in range(75)]
    page = batch("List")
    rest = batch("List", page_token=page.next_page_token)
    assert [row.job for row in (*page.jobs, *rest.jobs)] == jobs[::-1]
    with invalid("state"):
        batch("List", states=[99])


@pytest.mark.long
def test_a_large_teardown_reports_its_total(cluster, framework):
    for part in range(20):
        framework.launch(*(f"{part}-{n:0230}" for n in range(1000)))
    (planned,) = cluster.json("framework", "rm", "raw", "--dry-run")
    reply = framework("Teardown")
    assert 0 < len(reply.killing) == len(planned["killing"]) < 20_000
    assert reply.killing_total == planned["killing_total"] == 20_000


def test_a_removed_node_returns_deactivated():
    with Cluster() as cluster:

        def state():
            return cluster.json("node", "show", "n1")[0]["state"]

        cluster.run("node", "rm", "n1", "--yes")
        wait_until(lambda: state() != "gone", "the agent to register again")
        assert state() == "deactivated"
        cluster.run("node", "reactivate", "n1")
        cluster.restart("n1")
        assert state() == "ready"
