"""Offers and waiting reasons, as a client with only the generated stubs sees them."""

import itertools

import grpc
import pytest

from mete.framework.v1 import framework_pb2 as fw
from mete.framework.v1.framework_pb2_grpc import FrameworkServiceStub
from mete.testing import Cluster, wait_until

GPU = {
    "cores": 2,
    "memory_bytes": 1 << 20,
    "devices": [{"class": "gpu", "count": 1, "milli": 1000}],
}
CPU = {"cpu_milli": 100}
SPEC = {"command": ["sleep", "600"], "fake": {"run_ms": 600_000}}
ON_FIRST = {"constraints": {"nodes": ["node=f00001"]}}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(agents=0, fake=12, fake_size="cpu=8,mem=16GiB,gpu/a100=3") as cluster:
        yield cluster


class Client:
    def __init__(self, channel, name):
        self.stub = FrameworkServiceStub(channel)
        self.name = name
        self.versions = itertools.count(1)
        self.subscribe(describe_slots=True, report_waiting=True)

    def subscribe(self, **options):
        request = fw.SubscribeRequest(name=self.name, roles=["dev"], **options)
        self.events = self.stub.Subscribe(request, timeout=120)
        hello = next(self.events).subscribed
        self.header = {
            "framework_id": hello.framework_id,
            "incarnation": hello.incarnation,
        }

    def want(self, shape, count=1, **terms):
        claim = {
            "id": "c",
            "role": "dev",
            "shape": shape,
            "count": count,
            "terms": terms,
        }
        version = next(self.versions)
        self.stub.UpdateDemand(fw.UpdateDemandRequest(header=self.header, version=version, upsert=[claim]))

    def offers(self):
        return next(event.offers.offers for event in self.events if event.HasField("offers"))

    def reason(self):
        return next(reason for event in self.events for reason in event.waiting)

    def accept(self, offer, *launches, call=0, spec=SPEC, **options):
        header = self.header | {"call": call}
        request = fw.AcceptRequest(header=header, offers=[offer.id], launches=launches, specs=[spec], **options)
        return list(self.stub.Accept(request).launches)

    def runs(self):
        return self.stub.Reconcile(fw.ReconcileRequest(header=self.header)).runs


@pytest.fixture
def client(cluster, request):
    with grpc.insecure_channel(cluster.masters[0]) as channel:
        client = Client(channel, request.node.originalname)
        yield client
        client.stub.Teardown(fw.TeardownRequest(header=client.header))
    live = "--state=staging,starting,running,finishing"
    wait_until(lambda: not cluster.json("task", "list", live), "the tasks to end")


def launch(task, **fields):
    return fw.Launch(run={"task": task, "attempt": 1}, claim="c", **fields)


def codes(launches):
    return [launch.verdict.code for launch in launches]


def test_picked_slots_are_the_described_ones_and_a_retry_changes_nothing(client):
    client.want(GPU | {"counted": [{"kind": "ports", "amount": 2}]}, 3, **ON_FIRST)
    (offer,) = client.offers()
    slots = [group.resources for group in offer.slot_groups]
    assert len({it.cores for it in slots}) == len({it.devices[0].id for it in slots}) == 3
    assert len({it.ports for it in slots}) == 3
    launches = launch("b"), launch("a", resources=slots[0]), launch("c"), launch("d")
    first, again = (client.accept(offer, *launches, call=1, mode=fw.ACCEPT_MODE_EACH) for _ in range(2))
    assert codes(first) == codes(again) == ["OK", "OK", "OK", "NOT_OFFERED"]
    assert first[:3] == again[:3]
    assert [run.resources for run in client.runs()] == slots


def test_equal_slots_form_one_group_and_only_on_request(client):
    client.want(CPU, 50, **ON_FIRST)
    (offer,) = client.offers()
    assert [(it.count, it.resources.cpu_milli) for it in offer.slot_groups] == [(50, 100)]
    client.subscribe()
    assert not client.offers()[0].slot_groups


def test_the_master_places_a_gang_on_its_bundle(client):
    client.want(GPU, 5, min=5)
    offers = client.offers()
    named = launch("e", agent_id=offers[0].agent_id)
    assert codes(client.accept(offers[0], *map(launch, "abcd"), named)) == ["OK"] * 5
    assert len({(run.node, run.resources.devices[0].id) for run in client.runs()}) == 5


def test_the_master_picks_for_a_direct_grant(client):
    agent = client.stub.View(fw.ViewRequest(header=client.header)).agents[0].agent_id
    client.want(GPU, 4)
    launches = [launch(task, agent_id=agent) for task in "abcd"]
    grant = fw.GrantRequest(
        header=client.header,
        role="dev",
        launches=launches,
        specs=[SPEC],
        mode=fw.ACCEPT_MODE_EACH,
    )
    assert codes(client.stub.Grant(grant).launches) == ["OK", "OK", "OK", "NOT_ENOUGH"]
    assert len({run.resources.devices[0].id for run in client.runs()}) == 3


def test_a_launch_without_its_claims_devices_gets_a_warning(client):
    client.want(GPU)
    (offer,) = client.offers()
    for _ in range(2):
        (answer,) = client.accept(offer, launch("a", resources=CPU), call=1)
        assert answer.verdict.code == "OK"
        assert "without the gpu and exclusive cores" in answer.verdict.detail


def test_a_refused_accept_ends_its_offer(client):
    client.want(CPU, **ON_FIRST)
    good = launch("a", resources=CPU)
    (offer,) = client.offers()
    assert codes(client.accept(offer, launch("a", resources={"cpu_milli": 999}))) == ["NOT_OFFERED"]
    assert codes(client.accept(offer, good)) == ["OFFER_RESCINDED"]
    (offer,) = client.offers()
    with pytest.raises(grpc.RpcError, match="command"):
        client.accept(offer, good, spec={})
    assert codes(client.accept(offer, good)) == ["OFFER_RESCINDED"]
    assert codes(client.accept(client.offers()[0], good)) == ["OK"]


def test_reasons_follow_the_claim_and_agree_with_why(client, cluster):
    def expect(code, infeasible, text):
        reason = client.reason()
        assert (reason.claim, reason.code, reason.infeasible) == ("c", code, infeasible)
        why = " ".join(cluster.run("why", "claim", f"{client.name}/c").stdout.split())
        assert code in why
        assert text in why
        assert text in reason.detail

    client.want(CPU, constraints={"nodes": ["rack=r9"]})
    expect("INFEASIBLE", True, "no node matches the constraint `rack=r9`")
    client.subscribe(incarnation=client.header["incarnation"], report_waiting=True)
    expect("INFEASIBLE", True, "rack=r9")
    cluster.run("node", "deactivate", "f00001")
    client.want(GPU, 37, min=37)
    expect("INFEASIBLE", True, "37 tasks must start together")
    client.want(GPU, 36, min=36)
    expect("NO_AGENTS", False, "f00001: deactivated")
    client.want(CPU, **ON_FIRST)
    expect("NO_AGENTS", False, "f00001: deactivated")
    cluster.run("node", "reactivate", "f00001")
    assert client.reason().code == ""
